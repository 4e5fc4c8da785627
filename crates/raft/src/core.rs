//! The state that all roles share: term, vote, log, disk progress, commit index and configuration.
//!
//! Each role keeps its own fields private. Shared state changes only through the methods here,
//! which maintain the invariants.
//!
//! Invariants: `applied <= delivered <= commit <= last` and `durable <= last`. The term never
//! decreases, there is one vote per term, and committed entries are never truncated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{
    Entry, EntryKind, HardState, Index, Instant, MemberId, Members, Position, Prng, Term, Write,
    WriteId,
};
use serde::{Deserialize, Serialize};

use crate::{
    Body, Config, Event, IgnoreReason, Membership, Message, Output, Start,
    disk_progress::DiskProgress, log::Log, lost_tail::LostTail, transfer::Transfer,
};

/// The state that all roles share.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Core {
    pub(crate) config: Config,
    pub(crate) prng: Prng,
    /// The time of the current call.
    pub(crate) now: Instant,
    pub(crate) term: Term,
    pub(crate) vote: Option<MemberId>,
    pub(crate) log: Log,
    pub(crate) disk_progress: DiskProgress,
    /// The start of the current wait for the disk, for stall detection. Reset when a write or fetch
    /// completes, and by the first request to an idle disk.
    disk_silent_since: Instant,
    pub(crate) commit: Index,
    /// The last entry delivered to the state machine.
    delivered: Index,
    pub(crate) applied: Index,
    /// The total size of the entries that were delivered to the state machine but are not yet
    /// applied.
    unapplied_size_bytes: usize,
    /// Whether the state machine's data (the table) is missing, so the log cannot be applied. Until
    /// a snapshot arrives, `applied` and `delivered` stay at the start of the log.
    state_missing: bool,
    /// Configurations by entry index. The last one takes effect when it is appended (Raft §6).
    /// Invariant: never empty, and the first is at or before `applied`.
    configurations: Vec<(Index, Arc<Members>)>,
    /// Whether the configuration, or its commit status, has changed since it was last reported.
    members_changed: bool,
    /// Whether this server has an empty disk, and its peers have not yet confirmed that it is a new
    /// member, not one with a wiped disk.
    pub(crate) awaits_admission: bool,
    /// Set if recovery found that durable entries were lost. This server neither votes nor
    /// campaigns until its log is durable up to this index again.
    pub(crate) repair_until: Option<Index>,
    /// Set while the log may lack an unknown number of acknowledged entries.
    pub(crate) lost_tail: Option<LostTail>,
    /// The snapshot being installed. The log must not change meanwhile.
    pub(crate) installing: Option<Position>,
    /// Peers whose connection has closed, and that have sent no message since.
    pub(crate) down: BTreeSet<MemberId>,
    /// Until this time the leader is presumed dead, so failed elections are retried quickly.
    pub(crate) fail_over_until: Instant,
    /// Until this time the server casts no vote, even for itself, because a leader may hold a read
    /// lease. It is kept across role changes and restarts.
    pub(crate) read_lease_bound_until: Instant,
    /// The pending leadership transfer. It is kept across role changes until a leader is known.
    pub(crate) transfer: Option<Transfer>,
    next_fetch: u64,
    /// The id of the last completed fetch (a read of old entries from the journal). Equals
    /// `next_fetch` if none is outstanding.
    completed_fetch: u64,
    next_context: u64,
    /// The time at which each peer last connected.
    pub(crate) connected_at: BTreeMap<MemberId, Instant>,
    /// The time at which this process cast or synced its vote, until a leader is known.
    pub(crate) voted_at: Option<Instant>,
    /// Until this time, failed [early campaigns](crate::early) are retried quickly.
    early_until: Instant,
    /// Until this time, this server is the [coordinator's choice](crate::hint) for the next leader.
    pub(crate) chosen_until: Instant,
    /// Whether the coordinator has lost the leader, and no leader has sent a message since.
    pub(crate) has_coordinator_lost_leader: bool,
    /// The effects of the current batch of inputs. `Raft::finish` empties it.
    #[serde(skip)]
    pub(crate) outbox: Output,
}

impl Core {
    pub(crate) fn new(config: Config, start: Start, seed: u64, now: Instant) -> Self {
        // Servers given the same or related seeds must not draw the same delays.
        let prng = Prng::new(seed).fork(&format!("member {}", config.id));
        // Read request ids start at a random value, so that a response to a request from before a
        // restart does not match a new request.
        let next_context = (Prng::new(seed ^ now.0).fork("contexts").next_u64() >> 1) + 1;
        let repair = start.attested.max(start.hard_state.commit);
        let base = start.base();
        let commit = start.hard_state.commit.min(start.last.index).max(base.index);
        // If the startup configuration may be outdated, the index of its log entry is unknown. Use
        // zero for that, since no entry has index zero.
        let members_from = if start.members_are_old { Index::ZERO } else { base.index };
        let mut core = Self {
            config,
            prng,
            now,
            term: start.hard_state.term,
            vote: start.hard_state.vote,
            disk_progress: DiskProgress::new(start.last.index),
            disk_silent_since: now,
            commit,
            delivered: base.index,
            applied: base.index,
            unapplied_size_bytes: 0,
            state_missing: start.applied.index < start.released.index,
            configurations: vec![(members_from, Arc::new(start.members))],
            members_changed: true,
            awaits_admission: false,
            repair_until: (start.last.index < repair).then_some(repair),
            lost_tail: None,
            installing: None,
            down: BTreeSet::new(),
            fail_over_until: Instant::ZERO,
            read_lease_bound_until: Instant::ZERO,
            transfer: None,
            next_fetch: 1,
            completed_fetch: 1,
            next_context,
            connected_at: BTreeMap::new(),
            voted_at: None,
            early_until: Instant::ZERO,
            chosen_until: Instant::ZERO,
            has_coordinator_lost_leader: false,
            outbox: Output::default(),
            log: Log::new(start.released, base, start.tail),
        };
        if core.term > Term::ZERO {
            core.bind_to_read_lease();
        }
        let mut index = core.applied.next();
        while let Some(entry) = core.log.entry(index).cloned() {
            core.adopt_members(&entry);
            index = index.next();
        }
        core
    }

    /// See [`crate::Raft::replace_commands`]. All fields are listed, so that a new field fails to
    /// compile until it has been checked for payloads.
    pub(crate) fn replace_commands(&mut self, replace: &mut dyn FnMut(&Bytes) -> Bytes) {
        let Self {
            config: _,
            prng: _,
            now: _,
            term: _,
            vote: _,
            log,
            disk_progress,
            disk_silent_since: _,
            commit: _,
            delivered: _,
            applied,
            unapplied_size_bytes: _,
            state_missing: _,
            configurations: _,
            members_changed: _,
            awaits_admission: _,
            repair_until: _,
            lost_tail: _,
            installing: _,
            down: _,
            fail_over_until: _,
            read_lease_bound_until: _,
            transfer: _,
            next_fetch: _,
            completed_fetch: _,
            next_context: _,
            connected_at: _,
            voted_at: _,
            early_until: _,
            chosen_until: _,
            has_coordinator_lost_leader: _,
            outbox: _,
        } = self;
        log.replace_commands(*applied, replace);
        disk_progress.replace_commands(replace);
    }

    pub(crate) fn id(&self) -> MemberId {
        self.config.id
    }

    /// The current configuration.
    pub(crate) fn members(&self) -> &Members {
        &self.last_configuration().1
    }

    pub(crate) fn members_index(&self) -> Index {
        self.last_configuration().0
    }

    pub(crate) fn membership(&self) -> Membership {
        let (index, members) = self.last_configuration();
        let committed = *index <= self.commit;
        Membership { index: *index, members: Arc::clone(members), committed }
    }

    fn last_configuration(&self) -> &(Index, Arc<Members>) {
        self.configurations.last().expect("the list of configurations is never empty")
    }

    /// Whether this server alone is a quorum.
    pub(crate) fn is_alone(&self) -> bool {
        self.members().is_quorum(|voter| voter == self.id())
    }

    /// The other voters, in order of id.
    pub(crate) fn other_voters(&self) -> Vec<MemberId> {
        let members = self.members();
        let is_voter = |id: &MemberId| *id != self.id() && members.is_voter(*id);
        members.ids().into_iter().filter(is_voter).collect()
    }

    pub(crate) fn is_log_incomplete(&self) -> bool {
        self.awaits_repair() || self.lost_tail.is_some()
    }

    /// Whether the log lacks entries that are known to have been durable.
    pub(crate) fn awaits_repair(&self) -> bool {
        self.repair_until.is_some()
    }

    /// Blocks voting for an election timeout, to protect the leader's read lease. Called for each
    /// message from the leader, and at startup, in case such a message arrived just before a crash.
    pub(crate) fn bind_to_read_lease(&mut self) {
        if self.config.lease.is_some() {
            self.read_lease_bound_until = self.now + self.config.election_timeout;
        }
    }

    /// Whether a leader may hold a read lease that this server has confirmed.
    pub(crate) fn is_bound_by_read_lease(&self) -> bool {
        self.now < self.read_lease_bound_until
    }

    /// The last committed configuration and all later ones. Any of them may become the current one,
    /// because uncommitted entries can be truncated.
    pub(crate) fn open_configurations(&self) -> impl Iterator<Item = &Members> {
        let committed = self.configurations.partition_point(|(at, _)| *at <= self.commit);
        let open = &self.configurations[committed.saturating_sub(1)..];
        open.iter().map(|(_, members)| &**members)
    }

    /// Whether the state machine waits for a snapshot. The log is complete, so votes and
    /// acknowledgements are valid, but the server cannot serve clients.
    pub(crate) fn is_state_missing(&self) -> bool {
        self.state_missing
    }

    /// Whether a snapshot at `position` only restores the missing applied state, so the log is
    /// kept.
    pub(crate) fn keeps_log(&self, position: Position) -> bool {
        self.state_missing
            && position.index <= self.disk_progress.durable()
            && self.log.contains(position)
    }

    /// Draws a random wait of one to two election timeouts (Raft §5.2).
    pub(crate) fn draw_timeout(&mut self) -> Duration {
        let timeout = self.config.election_timeout;
        self.prng.duration(timeout, timeout * 2)
    }

    /// Draws a random delay before retrying a failed election. It is short while the leader is
    /// presumed dead, and after a new connection.
    pub(crate) fn draw_retry(&mut self) -> Duration {
        if !self.retries_quickly() {
            return self.draw_timeout();
        }
        let least = self.config.fail_over_jitter_max.max(self.config.heartbeat_interval / 4);
        self.prng.duration(least, least * 4)
    }

    /// Draws a random timeout for a candidate that waits for votes.
    pub(crate) fn draw_campaign(&mut self) -> Duration {
        if !self.is_failing_over() {
            return self.draw_timeout();
        }
        self.config.election_timeout / 2 + self.draw_retry()
    }

    pub(crate) fn is_failing_over(&self) -> bool {
        self.now < self.fail_over_until
    }

    pub(crate) fn retries_quickly(&self) -> bool {
        self.is_failing_over() || self.now < self.early_until
    }

    /// Retries failed campaigns quickly for an election timeout, counted from when this server may
    /// vote.
    pub(crate) fn begin_early_retries(&mut self) {
        let start = self.now.max(self.read_lease_bound_until);
        self.early_until = start + self.config.election_timeout;
    }

    /// Ends the waits and quick retries of an election, because a leader is known.
    pub(crate) fn end_election(&mut self) {
        self.fail_over_until = Instant::ZERO;
        self.early_until = Instant::ZERO;
        self.chosen_until = Instant::ZERO;
        self.has_coordinator_lost_leader = false;
        self.voted_at = None;
    }

    pub(crate) fn draw_jitter(&mut self) -> Duration {
        self.prng.duration(Duration::ZERO, self.config.fail_over_jitter_max)
    }

    pub(crate) fn next_fetch(&mut self) -> u64 {
        if self.is_disk_idle() {
            self.disk_silent_since = self.now;
        }
        self.next_fetch += 1;
        self.next_fetch
    }

    /// Records that the journal has completed fetch `id` and all earlier ones.
    pub(crate) fn on_fetched(&mut self, id: u64) {
        self.disk_silent_since = self.now;
        self.completed_fetch = self.completed_fetch.max(id);
    }

    /// Whether no write or fetch is outstanding. Fetches count because a leader without writes
    /// still reads its disk to serve lagging followers.
    fn is_disk_idle(&self) -> bool {
        self.disk_progress.is_idle() && self.completed_fetch >= self.next_fetch
    }

    pub(crate) fn next_context(&mut self) -> u64 {
        self.next_context += 1;
        self.next_context
    }

    /// Sends a message with the next output, without waiting for the disk.
    pub(crate) fn send(&mut self, to: MemberId, body: Body) {
        assert!(to != self.id(), "a server must not send a message to itself");
        self.outbox.messages.push(Message { from: self.id(), to, term: self.term, body });
    }

    /// Sends a promise: a message that waits until term, vote and the log up to `last` are durable.
    pub(crate) fn promise(&mut self, to: MemberId, body: Body, last: Index) {
        assert!(to != self.id(), "a server must not send a message to itself");
        assert!(last <= self.log.last().index, "a message acknowledges entries past the log's end");
        self.disk_progress.hold_back(Message { from: self.id(), to, term: self.term, body }, last);
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.outbox.events.push(event);
    }

    pub(crate) fn ignore(&mut self, from: MemberId, message: &'static str, reason: IgnoreReason) {
        self.event(Event::Ignored { from, message, reason });
    }

    /// Enters a later term without a vote, and drops the unsent votes and acknowledgements of the
    /// earlier term.
    pub(crate) fn set_term(&mut self, term: Term) {
        assert!(self.term < term, "the term must increase");
        self.term = term;
        self.vote = None;
        self.disk_progress.hard_state_changed(true);
    }

    pub(crate) fn set_vote(&mut self, candidate: MemberId) {
        if self.vote == Some(candidate) {
            return;
        }
        assert!(self.vote.is_none(), "one vote per term");
        assert!(!self.awaits_repair(), "a server with an incomplete log must not vote");
        assert!(!self.awaits_admission, "a server must not vote before it is admitted");
        self.vote = Some(candidate);
        self.voted_at = Some(self.now);
        self.disk_progress.hard_state_changed(false);
        self.event(Event::VoteGranted { term: self.term, candidate });
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        assert!(entry.term <= self.term, "an entry is from a future term");
        assert!(self.installing.is_none(), "the log changed during a snapshot installation");
        self.adopt_members(&entry);
        self.log.append(entry);
    }

    fn adopt_members(&mut self, entry: &Entry) {
        if entry.kind == EntryKind::Config {
            let members = Members::decode(entry.payload.clone())
                .expect("configurations are decoded before they are appended");
            self.configurations.push((entry.index, Arc::new(members)));
            self.report_members_changed();
        }
    }

    fn report_members_changed(&mut self) {
        self.members_changed = true;
        self.event(Event::MembersChanged { index: self.members_index() });
    }

    /// Removes the entries from `first` on, which conflict with the leader's log.
    pub(crate) fn truncate(&mut self, first: Index) {
        assert!(self.commit < first, "committed entries must not be truncated");
        assert!(self.installing.is_none(), "the log changed during a snapshot installation");
        self.log.truncate(first);
        let promises_dropped = self.disk_progress.truncate(first);
        self.event(Event::LogTruncated { first, promises_dropped });
        let count = self.configurations.len();
        self.configurations.retain(|(index, _)| *index < first);
        if self.configurations.len() < count {
            self.report_members_changed();
        }
    }

    pub(crate) fn advance_commit(&mut self, commit: Index) {
        assert!(commit <= self.log.last().index, "the commit index is past the end of the log");
        if commit <= self.commit {
            return;
        }
        let index = self.members_index();
        let members_committed = self.commit < index && index <= commit;
        self.commit = commit;
        self.event(Event::CommitAdvanced { commit });
        if members_committed {
            self.members_changed = true;
            self.event(Event::MembersCommitted { index });
        }
    }

    /// Records that the state machine has applied entries up to `index`.
    pub(crate) fn on_applied(&mut self, index: Index) {
        assert!(self.applied <= index, "the applied index must not decrease");
        assert!(
            index <= self.delivered,
            "the applied index is past the last entry delivered to the state machine"
        );
        while self.applied < index {
            self.applied = self.applied.next();
            let entry = self.log.entry(self.applied).expect("unapplied entries are in memory");
            self.unapplied_size_bytes -= entry.size_bytes();
        }
        let base = self.configurations.partition_point(|(at, _)| *at <= index).saturating_sub(1);
        self.configurations.drain(..base);
    }

    /// Records that the journal has released entries up to `position`.
    pub(crate) fn on_released(&mut self, position: Position) {
        assert!(position.index <= self.applied, "unapplied entries must not be released");
        self.log.release(position);
    }

    /// Records that `write` and all earlier writes are durable. Returns the duration of that sync,
    /// up to the stall timeout.
    pub(crate) fn on_durable(&mut self, write: WriteId) -> Duration {
        let began = std::mem::replace(&mut self.disk_silent_since, self.now);
        self.disk_progress.complete(write);
        self.check_repair();
        self.now.since(began).min(self.stall_timeout())
    }

    fn stall_timeout(&self) -> Duration {
        self.config.election_timeout * DISK_STALL_ELECTION_TIMEOUTS
    }

    /// Whether the disk has stalled. The server then applies nothing and cannot serve clients.
    pub(crate) fn disk_hangs(&self) -> bool {
        !self.is_disk_idle() && self.stall_timeout() <= self.now.since(self.disk_silent_since)
    }

    /// Whether the disk has stalled for [`PERSISTENT_STALL_ELECTION_TIMEOUTS`].
    pub(crate) fn disk_hangs_persistently(&self) -> bool {
        let timeout = self.config.election_timeout * PERSISTENT_STALL_ELECTION_TIMEOUTS;
        self.disk_hangs() && timeout <= self.now.since(self.disk_silent_since)
    }

    /// Ends the log repair once the lost entries are durable again.
    pub(crate) fn check_repair(&mut self) {
        let durable = self.disk_progress.durable();
        let was_incomplete = self.is_log_incomplete();
        self.repair_until.take_if(|until| *until <= durable);
        self.lost_tail.take_if(|lost| self.log.term_at(durable) > Some(lost.term_max));
        if was_incomplete && !self.is_log_incomplete() {
            self.event(Event::LogRepaired { durable });
        }
    }

    /// Completes a snapshot installation that replaced only the applied state. Applying resumes
    /// after `position`.
    pub(crate) fn install_keeping_log(&mut self, position: Position, members: Members) {
        assert!(self.keeps_log(position), "an unexpected snapshot is being installed");
        let before = self.members().clone();
        self.configurations.retain(|(index, _)| position.index < *index);
        self.configurations.insert(0, (position.index, Arc::new(members)));
        self.finish_install(position, &before);
    }

    /// Completes a snapshot installation that replaced the applied state and the journal, as if
    /// restarting from `position`.
    pub(crate) fn install_replacing_log(&mut self, position: Position, members: Members) {
        assert!(self.commit < position.index, "the snapshot must be past the commit index");
        self.log = Log::at(position);
        self.disk_progress.restart(position.index);
        self.unapplied_size_bytes = 0;
        let before = self.members().clone();
        self.configurations = vec![(position.index, Arc::new(members))];
        self.finish_install(position, &before);
        self.check_repair();
    }

    /// Resumes applying after `position`. `before` is the configuration before the installation.
    fn finish_install(&mut self, position: Position, before: &Members) {
        // A snapshot holds only committed entries, but a kept log may be committed further.
        self.commit = self.commit.max(position.index);
        self.applied = position.index;
        self.delivered = position.index;
        self.state_missing = false;
        self.installing = None;
        self.event(Event::SnapshotInstalled { position });
        self.members_changed = true;
        if self.members() != before {
            self.report_members_changed();
        }
    }

    /// Whether the in-memory log is at its size limit while entries wait to be persisted or
    /// applied. If the entries only wait for a quorum, it never counts as full: the leader already
    /// limits their size, and they may be unable to commit until later entries are accepted.
    pub(crate) fn window_is_full(&self) -> bool {
        let catching_up =
            self.applied < self.commit || self.disk_progress.durable() < self.log.last().index;
        let limit = self.config.window_bytes_max.saturating_mul(2);
        catching_up && limit <= self.log.window_size_bytes()
    }

    /// Returns the single journal write for the current batch of inputs, if one is due.
    pub(crate) fn issue_write(&mut self) -> Option<Write> {
        if self.is_disk_idle() {
            self.disk_silent_since = self.now;
        }
        // No entries are appended while the journal is being replaced.
        let (last, due) = if self.installing.is_some() {
            (self.disk_progress.written(), self.disk_progress.issue_hard_state()?)
        } else {
            let last = self.log.last().index;
            (last, self.disk_progress.issue(last)?)
        };
        // Cap the persisted commit index at the last written entry. Beyond it, the journal may
        // still hold truncated entries, which must not count as committed after a crash.
        let commit = self.commit.min(last);
        let hard_state = HardState { term: self.term, vote: self.vote, commit };
        let entries = if due.first <= last {
            self.log.slice(due.first, last, usize::MAX)
        } else {
            Vec::new()
        };
        Some(Write { id: due.id, hard_state, truncate_from: due.truncate_from, entries })
    }

    /// Returns the current configuration if it has changed since the last call.
    pub(crate) fn take_membership(&mut self) -> Option<Membership> {
        std::mem::take(&mut self.members_changed).then(|| self.membership())
    }

    /// Delivers committed, locally durable entries to the state machine, up to `apply_bytes_max`.
    pub(crate) fn deliver_committed(&mut self, committed: &mut Vec<Entry>) {
        if self.state_missing {
            return;
        }
        // A quorum of other servers can commit an entry before it is durable here. Applying it then
        // could leave the table ahead of the journal after a crash.
        let end = self.commit.min(self.disk_progress.durable());
        while self.delivered < end && self.unapplied_size_bytes < self.config.apply_bytes_max {
            let index = self.delivered.next();
            let entry = self.log.entry(index).expect("unapplied entries are in memory").clone();
            self.unapplied_size_bytes += entry.size_bytes();
            self.delivered = index;
            committed.push(entry);
        }
    }

    /// Evicts applied entries from memory. No follower needs those up to `replicated`.
    pub(crate) fn evict_applied(&mut self, replicated: Index) {
        if !self.state_missing {
            let floor = self.applied.min(self.disk_progress.durable());
            self.log.evict(self.config.window_bytes_max / APPLIED_DIVISOR, floor);
            self.log.evict(REPLICATED_SIZE_BYTES_MAX, floor.min(replicated));
        }
    }

    pub(crate) fn check(&self) {
        let last = self.log.last();
        self.disk_progress.check(last.index);
        assert!(
            self.applied <= self.delivered,
            "the applied index is past the last entry delivered to the state machine"
        );
        assert!(self.delivered <= self.commit, "an uncommitted entry was delivered to be applied");
        assert!(
            self.delivered <= self.disk_progress.durable(),
            "an entry was delivered to be applied before it was durable"
        );
        assert!(self.commit <= last.index, "the commit index is past the end of the log");
        assert!(last.term <= self.term, "an entry is from a future term");
        assert!(
            self.log.released().index <= self.applied,
            "the journal was compacted past the applied index"
        );
    }
}

/// Applied entries may fill `1 / APPLIED_DIVISOR` of the in-memory log window, so that slightly
/// lagging followers are served without disk reads.
const APPLIED_DIVISOR: usize = 4;

/// The limit for applied entries that no follower needs. They save a new leader some disk reads.
const REPLICATED_SIZE_BYTES_MAX: usize = 1 << 20;

/// A disk has stalled if it completes no write for this many election timeouts.
const DISK_STALL_ELECTION_TIMEOUTS: u32 = 2;
/// Long enough that a slow sync does not depose a leader that the quorum needs.
const PERSISTENT_STALL_ELECTION_TIMEOUTS: u32 = 10;
