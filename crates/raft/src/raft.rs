//! The public interface of one Raft server.
//!
//! Invariants:
//! - the state is a function of the configuration, the start state, the seed and the timed inputs;
//! - pending messages are handled before expired deadlines;
//! - no message from a peer makes an assertion fail.
//!
//! Message validation is in `receive`, role changes are in `roles`, and membership changes are in
//! `membership`.

use bytes::Bytes;
use kvraft_base::{EntryKind, Index, Instant, MemberId, Members, Position, Term, Ticket, WriteId};
use serde::{Deserialize, Serialize};

use crate::{
    Config, Input, Output, Refusal, RoleName, Start, StartError, Status, candidate::Campaign,
    core::Core, follower::Follower, leader::Leader, log::Log, reads::Reader,
};

/// One server of a Raft group, without IO.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Raft {
    pub(crate) core: Core,
    pub(crate) role: Role,
}

/// A server's current role, with that role's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Role {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Leader),
}

impl Raft {
    /// Starts from the recovered state, as a follower without a leader. `seed` determines all
    /// random delays, and must differ for each process run.
    ///
    /// # Errors
    /// [`StartError`] if the configuration is invalid or the start state is inconsistent.
    pub fn new(config: Config, start: Start, seed: u64, now: Instant) -> Result<Self, StartError> {
        config.validate()?;
        start.validate(config.id)?;
        let mut core = Core::new(config, start, seed, now);
        let timeout = core.draw_timeout();
        let mut follower = Follower::new(None, now, timeout);
        if core.is_alone() {
            follower.deadline = now;
        } else if core.config.defers_to_coordinator {
            // The coordinator chooses the first leader only once the slowest server has started.
            follower.deadline = follower.deadline + core.config.election_timeout;
        }
        Ok(Self { core, role: Role::Follower(follower) })
    }

    /// Stops this server from voting and responding until [`Raft::admit`]. Its disk is empty and
    /// may have been wiped, in which case it has lost earlier votes and acknowledged entries.
    pub fn await_admission(&mut self) {
        assert!(self.core.term == Term::ZERO, "only a server in term 0 may await admission");
        self.core.awaits_admission = true;
    }

    /// Lets this server participate, after its peers have confirmed that it is a new member, not
    /// one with a wiped disk.
    pub fn admit(&mut self) {
        self.core.awaits_admission = false;
        if let Role::Follower(follower) = &mut self.role
            && self.core.is_alone()
        {
            follower.deadline = self.core.now;
        }
        if !self.core.connected_at.is_empty() {
            self.campaign_early();
        }
    }

    /// The end of the log.
    #[must_use]
    pub fn last(&self) -> Position {
        self.core.log.last()
    }

    /// Whether this server knows that it has lost part of its log, or is installing a snapshot.
    #[must_use]
    pub fn is_log_incomplete_or_replaced(&self) -> bool {
        self.core.is_log_incomplete() || self.core.installing.is_some()
    }

    /// Whether the disk has stalled for so long that this server cannot serve clients.
    #[must_use]
    pub fn disk_hangs(&self) -> bool {
        self.core.disk_hangs()
    }

    /// The size of the log entries in memory.
    #[must_use]
    pub fn window_size_bytes(&self) -> usize {
        self.core.log.window_size_bytes()
    }

    /// Whether the log already has this entry of a leader, or has committed its index.
    #[must_use]
    pub fn has_entry(&self, position: Position) -> bool {
        position.index <= self.core.commit || self.core.log.contains(position)
    }

    /// Whether the entries that are not yet durable take more than `size_bytes`.
    #[must_use]
    pub fn unsynced_exceeds(&self, size_bytes: usize) -> bool {
        let log = &self.core.log;
        // The first comparison usually avoids a walk over the entries.
        log.window_size_bytes() > size_bytes
            && log.exceeds(self.core.disk_progress.durable().next(), size_bytes)
    }

    /// The lower of the limits on a follower's unacknowledged entries and on uncommitted entries.
    #[must_use]
    pub fn backlog_bytes_max(&self) -> usize {
        self.core.config.inflight_bytes_max.min(self.core.config.uncommitted_bytes_max)
    }

    /// The configured election timeout.
    #[must_use]
    pub fn election_timeout(&self) -> std::time::Duration {
        self.core.config.election_timeout
    }

    /// Whether this server waits for [`Raft::admit`].
    #[must_use]
    pub fn awaits_admission(&self) -> bool {
        self.core.awaits_admission
    }

    /// Handles one input. Its effects are returned by the next call of [`Raft::finish`].
    ///
    /// # Panics
    /// If an input other than a peer's message contradicts this server's state. Local components
    /// are trusted.
    pub fn step(&mut self, now: Instant, input: Input) {
        self.advance_clock(now);
        match input {
            Input::Receive(message) => self.on_message(message),
            Input::Propose { ticket, kind, payload } => {
                let result = self.propose(kind, payload);
                self.core.outbox.proposed.push((ticket, result));
            }
            Input::Read { ticket } => self.on_read(ticket),
            Input::Durable { write } => self.on_durable(write),
            Input::Applied { index } => self.core.on_applied(index),
            Input::Released { position } => self.core.on_released(position),
            Input::Fetched { id, entries } => {
                self.core.on_fetched(id);
                if let Role::Leader(leader) = &mut self.role {
                    leader.on_fetched(&mut self.core, id, entries);
                }
            }
            Input::SnapshotInstalling { position } => {
                assert!(
                    self.core.commit < position.index || self.core.keeps_log(position),
                    "an unexpected snapshot is being installed"
                );
                self.core.installing = Some(position);
                self.core.disk_progress.stop_at_written();
            }
            Input::SnapshotInstalled { position, members } => self.on_installed(position, members),
            Input::SnapshotAbandoned => self.core.installing = None,
            Input::SnapshotReport { to, position } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.on_snapshot_report(&mut self.core, to, position);
                }
            }
            Input::Connected { peer } => self.on_connected(peer),
            Input::Disconnected { peer } => self.on_connection_lost(peer, false),
            Input::Silent { peer } => self.on_connection_lost(peer, true),
            Input::ChangeMembers { ticket, changes } => {
                let result = self.change_members(&changes);
                self.core.outbox.proposed.push((ticket, result));
            }
            Input::Transfer { ticket, to } => self.on_transfer(ticket, to),
            Input::CoordinatorLostLeader => self.on_coordinator_lost_leader(),
            Input::LeaderSuspected => self.on_leader_suspected(),
        }
    }

    /// Ends a batch of inputs: fires expired deadlines, builds the Appends and the write, and moves
    /// all effects to `out`.
    ///
    /// # Panics
    /// If an invariant is violated, which is a bug.
    pub fn finish(&mut self, now: Instant, out: &mut Output) {
        self.advance_clock(now);
        self.fire_deadlines();
        match &mut self.role {
            Role::Leader(leader) => leader.finish(&mut self.core),
            Role::Follower(follower) => follower.forward_reads(&mut self.core),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        self.stop_if_dismissed();
        self.hand_over_if_state_missing();
        self.hand_over_if_disk_hangs();
        assert!(out.write.is_none(), "the caller must take the previous write first");
        out.write = self.core.issue_write();
        let promises = self.core.disk_progress.take_due_promises();
        self.core.outbox.messages.extend(promises);
        let core = &mut self.core;
        out.messages.append(&mut core.outbox.messages);
        out.proposed.append(&mut core.outbox.proposed);
        out.reads.append(&mut core.outbox.reads);
        out.transfers.append(&mut core.outbox.transfers);
        out.fetches.append(&mut core.outbox.fetches);
        out.snapshots.append(&mut core.outbox.snapshots);
        out.events.append(&mut core.outbox.events);
        core.deliver_committed(&mut out.committed);
        let lowest_match = match &self.role {
            Role::Leader(leader) => leader.progress.values().map(|it| it.matched.index).min(),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        core.evict_applied(lowest_match.unwrap_or(core.commit));
        if let Some(membership) = core.take_membership() {
            out.members = Some(membership);
            self.prune_peers();
        }
        self.check();
    }

    /// Supplies the wall clock before a batch of inputs. It can only end a read lease, after a
    /// suspend that the monotonic clock has not counted.
    pub fn observe_wall_clock(&mut self, now: Instant, wall_ms: u64) {
        if let Role::Leader(leader) = &mut self.role {
            leader.read_lease.compare_clocks(now, wall_ms);
        }
    }

    /// Advances the time, and invalidates a leader's read lease if the clock is unreliable. That is
    /// the case if it went backwards, or if more than two heartbeat intervals have passed since the
    /// last call: the process was then paused, and its clock may have stopped too.
    fn advance_clock(&mut self, now: Instant) {
        let pause = now.since(self.core.now);
        let jumps = now < self.core.now || self.core.config.heartbeat_interval * 2 < pause;
        if let Role::Leader(leader) = &mut self.role
            && jumps
        {
            leader.read_lease.invalidate();
        }
        self.core.now = self.core.now.max(now);
    }

    /// Copies this server for a recording, with zeroes in place of the payloads of applied
    /// commands. Consensus uses only their length.
    #[must_use]
    pub fn with_blank_payloads(&mut self) -> Self {
        // Move the log out before cloning, because the copy gets a log with zeroed payloads
        // instead.
        let log = std::mem::replace(&mut self.core.log, Log::at(Position::ZERO));
        let mut copy = self.clone();
        copy.core.log = log.with_blank_payloads(self.core.applied);
        self.core.log = log;
        copy
    }

    /// Recomputes the checksums that [`Raft::with_blank_payloads`] zeroed, so that the copy can
    /// send those entries to followers.
    pub fn recompute_checksums(&mut self) {
        self.core.log.recompute_checksums(self.core.applied);
    }

    /// Replaces the payloads of unapplied commands with others of the same length. Together with
    /// [`Raft::with_blank_payloads`], this removes all client data from a copy.
    pub fn replace_commands(&mut self, replace: &mut dyn FnMut(&Bytes) -> Bytes) {
        // Roles store no entries, so only `core` has payloads.
        let Self { core, role: _ } = self;
        core.replace_commands(replace);
    }

    /// A cheap, partial fingerprint of the state.
    #[must_use]
    pub fn digest_parts(&self) -> [u64; 9] {
        let core = &self.core;
        [
            core.term.0,
            core.vote.map_or(0, |vote| vote.0),
            self.role.name() as u64,
            self.leader().map_or(0, |leader| leader.0),
            core.log.last().index.0,
            core.commit.0,
            core.disk_progress.durable().0,
            core.applied.0,
            self.deadline().0,
        ]
    }

    /// When to call [`Raft::finish`] if nothing happens before.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let role = match &self.role {
            Role::Follower(follower) => follower.deadline(&self.core),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.deadline,
            Role::Leader(leader) => leader.deadline(&self.core),
        };
        self.core.transfer.as_ref().map_or(role, |transfer| role.min(transfer.deadline))
    }

    /// The current status.
    #[must_use]
    pub fn status(&self) -> Status {
        let peers =
            self.as_leader().map_or_else(Vec::new, |leader| leader.peer_statuses(&self.core));
        Status { peers, ..self.own_status() }
    }

    /// Like [`Raft::status`], but leaves `peers` empty to avoid an allocation.
    #[must_use]
    pub fn own_status(&self) -> Status {
        let core = &self.core;
        let lease_holder = self.as_leader().filter(|leader| leader.holds_read_lease(core));
        Status {
            id: core.id(),
            term: core.term,
            vote: core.vote,
            role: self.role.name(),
            leader: self.leader(),
            last: core.log.last(),
            commit: core.commit,
            durable: core.disk_progress.durable(),
            applied: core.applied,
            released: core.log.released(),
            log_incomplete: core.is_log_incomplete(),
            state_missing: core.is_state_missing(),
            membership: core.membership(),
            transfer: core.transfer.as_ref().map(|transfer| transfer.to),
            lease_until: lease_holder.map(|leader| leader.read_lease.until()),
            peers: Vec::new(),
        }
    }

    /// The current configuration: the last one in the log, committed or not.
    #[must_use]
    pub fn members(&self) -> &Members {
        self.core.members()
    }

    /// Whether a snapshot from this leader and term is needed, because it has entries or applied
    /// state that this server lacks. Call this before every chunk, and before
    /// [`Input::SnapshotInstalling`].
    #[must_use]
    pub fn expects_snapshot(&self, from: MemberId, term: Term, position: Position) -> bool {
        let Role::Follower(follower) = &self.role else { return false };
        follower.leader == Some(from) && self.wants_snapshot(term, position)
    }

    /// Whether a partly received snapshot from a leader of `term` is still useful, even if that
    /// leader is not currently known.
    #[must_use]
    pub fn wants_snapshot(&self, term: Term, position: Position) -> bool {
        let core = &self.core;
        // If the log contains the snapshot's last entry, the snapshot is not needed, and would
        // discard later entries that may have been acknowledged.
        let replaces = position.term <= core.term
            && core.commit < position.index
            && !core.log.contains(position);
        core.term == term
            && (replaces || core.keeps_log(position))
            && position.index <= INDEX_MAX
            && core.installing.is_none_or(|installing| installing == position)
    }

    /// Whether installing the expected snapshot at `position` replaces only the applied state.
    /// Otherwise the journal must be reset, too.
    #[must_use]
    pub fn keeps_log(&self, position: Position) -> bool {
        self.core.keeps_log(position)
    }

    /// The known leader, which may be this server.
    #[must_use]
    pub fn leader(&self) -> Option<MemberId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.core.id()),
        }
    }

    pub(crate) fn as_leader(&self) -> Option<&Leader> {
        if let Role::Leader(leader) = &self.role { Some(leader) } else { None }
    }

    fn propose(&mut self, kind: EntryKind, payload: Bytes) -> Result<Position, Refusal> {
        let Role::Leader(leader) = &mut self.role else { return Err(self.not_leader()) };
        leader.propose(&mut self.core, kind, payload)
    }

    /// The rejection for a request that only a leader can serve.
    pub(crate) fn not_leader(&self) -> Refusal {
        match self.leader() {
            None if self.core.is_log_incomplete() => Refusal::LogIncomplete,
            leader => Refusal::NotLeader { leader },
        }
    }

    fn on_read(&mut self, ticket: Ticket) {
        let refusal = match &mut self.role {
            Role::Leader(leader) if leader.reads.has_room() => {
                leader.reads.push(Reader::Local(ticket));
                return;
            }
            Role::Follower(follower) if follower.leader.is_some() && follower.reads.has_room() => {
                follower.reads.push(ticket);
                return;
            }
            Role::Leader(_) | Role::Follower(Follower { leader: Some(_), .. }) => Refusal::Busy,
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => self.not_leader(),
        };
        self.core.outbox.reads.push((ticket, Err(refusal)));
    }

    fn on_durable(&mut self, write: WriteId) {
        let was_vote_pending = !self.core.disk_progress.hard_state_is_durable();
        let sync_time = self.core.on_durable(write);
        if was_vote_pending {
            self.core.voted_at = self.core.voted_at.and(Some(self.core.now));
            // An election takes two syncs in sequence, the candidate's and a voter's. Neither may
            // count towards its timeout, and the other server's disk is probably as slow.
            self.delay_election(sync_time * 2);
        }
        match &mut self.role {
            Role::Leader(leader) => leader.advance_commit(&mut self.core),
            Role::Candidate(_) => self.count_own_vote(),
            Role::Follower(_) | Role::PreCandidate(_) => {}
        }
    }

    fn check(&self) {
        self.core.check();
        if let Role::Leader(leader) = &self.role {
            leader.check(&self.core);
        }
    }
}

impl Role {
    pub(crate) fn name(&self) -> RoleName {
        match self {
            Self::Follower(_) => RoleName::Follower,
            Self::PreCandidate(_) => RoleName::PreCandidate,
            Self::Candidate(_) => RoleName::Candidate,
            Self::Leader(_) => RoleName::Leader,
        }
    }
}

/// The highest term accepted from a peer. A higher one must be corrupt, since reaching it takes
/// 100,000 years at a million elections a second. The limit keeps arithmetic on received terms from
/// overflowing.
pub(crate) const TERM_MAX: Term = Term(1 << 62);

/// The highest index accepted from a peer; see [`TERM_MAX`].
pub(crate) const INDEX_MAX: Index = Index(1 << 62);
