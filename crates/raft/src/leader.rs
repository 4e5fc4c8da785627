//! The leader role: proposals, replication, commitment, heartbeats and reads.
//!
//! Messages are sent after a batch of inputs, so all proposals in the batch share one Append per
//! follower.
//!
//! Invariants:
//! - the leader's log only grows (Raft §5.3);
//! - only entries of the current term are committed by counting (§5.4.2), and the leader counts
//!   itself only for entries that are durable here;
//! - the commit index sent to a follower never exceeds its known match index;
//! - a leader without applied state sends its log but no snapshot, and then transfers leadership or
//!   steps down.
//!
//! Membership changes are in `membership`.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Index, Instant, MemberId, Position, limits};
use serde::{Deserialize, Serialize};

use crate::{
    AppendOutcome, Body, Event, IgnoreReason, PeerStatus, Refusal, SnapshotRequest,
    core::Core,
    follower::entries_are_valid,
    progress::{Delivery, Next, Progress, State},
    quorum,
    read_lease::ReadLease,
    reads::{LeaderReads, Reader},
    replicate::{move_probe, on_conflict, request_snapshot, send_appends, send_fetched},
};

/// The state of a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Leader {
    /// The other members, including recently removed ones.
    pub(crate) progress: BTreeMap<MemberId, Progress>,
    heartbeat_at: Instant,
    /// The number of the last heartbeat round.
    round: u64,
    pub(crate) reads: LeaderReads,
    pub(crate) read_lease: ReadLease,
    /// The index of the first entry that this leader appended in its term.
    pub(crate) first_of_term: Index,
    /// The last log index at the second-to-last regular heartbeat. A peer whose match index has
    /// reached it counts as up to date.
    pub(crate) up_to_date_from: Index,
    /// The last log index at the latest regular heartbeat. It becomes `up_to_date_from` at the next
    /// one.
    up_to_date_from_next: Index,
    /// Whether this leader, which is no longer a voter, has made its single attempt to transfer
    /// leadership.
    pub(crate) handover_tried: bool,
    /// Bytes of entries after the commit index.
    uncommitted_size_bytes: usize,
}

impl Leader {
    pub(crate) fn new(core: &Core) -> Self {
        let last = core.log.last();
        let progress = |peer| (peer, Progress::new(last, core.now));
        let others = core.members().ids().into_iter().filter(|id| *id != core.id());
        let uncommitted = core.log.entries_from(core.commit.next());
        Self {
            progress: others.map(progress).collect(),
            heartbeat_at: core.now + core.config.heartbeat_interval,
            round: 0,
            reads: LeaderReads::default(),
            read_lease: ReadLease::default(),
            handover_tried: false,
            first_of_term: last.index.next(),
            up_to_date_from: last.index.next(),
            up_to_date_from_next: last.index.next(),
            uncommitted_size_bytes: uncommitted.map(Entry::size_bytes).sum(),
        }
    }

    /// Appends a no-op, since earlier entries commit only with an entry of the current term (Raft
    /// §8).
    pub(crate) fn begin(&mut self, core: &mut Core) {
        self.append(core, EntryKind::Noop, Bytes::new());
    }

    pub(crate) fn append(&mut self, core: &mut Core, kind: EntryKind, payload: Bytes) -> Position {
        let entry = Entry::new(core.term, core.log.last().index.next(), kind, payload);
        let position = entry.position();
        self.uncommitted_size_bytes += entry.size_bytes();
        core.append(entry);
        position
    }

    pub(crate) fn propose(
        &mut self,
        core: &mut Core,
        kind: EntryKind,
        payload: Bytes,
    ) -> Result<Position, Refusal> {
        if kind == EntryKind::Config {
            return Err(Refusal::Unsupported);
        }
        if payload.len() > limits::ENTRY_SIZE_BYTES_CEILING {
            return Err(Refusal::TooLarge);
        }
        self.check_can_append(core)?;
        Ok(self.append(core, kind, payload))
    }

    /// Returns an error if no entry can be appended now.
    pub(crate) fn check_can_append(&self, core: &Core) -> Result<(), Refusal> {
        if let Some(transfer) = &core.transfer {
            return Err(Refusal::Transferring { to: transfer.to });
        }
        // Beyond its window, a follower accepts only one message per sync.
        let window_bytes = core.config.window_bytes_max.saturating_mul(2);
        let waiting =
            core.config.uncommitted_bytes_max.min(window_bytes) <= self.uncommitted_size_bytes;
        if waiting || core.window_is_full() {
            return Err(Refusal::Busy);
        }
        Ok(())
    }

    /// The time at which this leader steps down unless more followers respond (Ongaro 2014, §6.2).
    pub(crate) fn quorum_deadline(&self, core: &Core) -> Instant {
        let own = Instant::NEVER;
        let last_contact = self.reached(core, own, |progress| progress.last_contact);
        last_contact + core.config.election_timeout
    }

    /// Whether the responsive followers form a quorum without this server.
    pub(crate) fn has_quorum_without_self(&self, core: &Core) -> bool {
        let last_contact = self.reached(core, Instant::ZERO, |progress| progress.last_contact);
        core.now < last_contact + core.config.election_timeout
    }

    pub(crate) fn deadline(&self, core: &Core) -> Instant {
        self.heartbeat_at.min(self.quorum_deadline(core))
    }

    /// The highest value, such as a match index, that a quorum has reached. `own` is this server's
    /// value, and `of` returns a follower's.
    fn reached<T: Copy + Default + Ord>(
        &self,
        core: &Core,
        own: T,
        of: impl Fn(&Progress) -> T,
    ) -> T {
        let id = core.id();
        quorum::reached(core.members(), |voter| {
            if voter == id { own } else { self.progress.get(&voter).map_or_else(T::default, &of) }
        })
    }

    pub(crate) fn peer_statuses(&self, core: &Core) -> Vec<PeerStatus> {
        let status = |(id, progress): (&MemberId, &Progress)| PeerStatus {
            id: *id,
            role: core.members().role(*id),
            matched: progress.matched.index,
            next: progress.sent.index.next(),
            state: progress.peer_state(),
        };
        self.progress.iter().map(status).collect()
    }

    /// Commits the last entry that is durable on a majority, if it is of this term (Raft §5.4.2).
    pub(crate) fn advance_commit(&mut self, core: &mut Core) {
        // The leader writes in parallel with its followers, so it counts only what it has synced.
        let durable = core.disk_progress.durable();
        let reached = self.reached(core, durable, |progress| progress.matched.index);
        if reached <= core.commit || core.log.term_at(reached) != Some(core.term) {
            return;
        }
        let mut index = core.commit;
        while index < reached {
            index = index.next();
            let entry = core.log.entry(index).expect("unapplied entries are in memory");
            self.uncommitted_size_bytes -= entry.size_bytes();
        }
        core.advance_commit(reached);
    }

    pub(crate) fn is_heartbeat_due(&self, core: &Core) -> bool {
        self.heartbeat_at <= core.now
    }

    /// Sends the messages that are due after a batch of inputs.
    pub(crate) fn finish(&mut self, core: &mut Core) {
        let heartbeat_due = self.is_heartbeat_due(core);
        if heartbeat_due {
            // Extra heartbeats for reads do not reset this timer, because it also drives the
            // periodic work below.
            self.heartbeat_at = core.now + core.config.heartbeat_interval;
            self.retry_snapshots(core);
            self.up_to_date_from =
                std::mem::replace(&mut self.up_to_date_from_next, core.log.last().index);
        }
        self.tick_members(core);
        for (peer, progress) in &mut self.progress {
            send_appends(core, *peer, progress, self.round);
        }
        if self.holds_read_lease(core) {
            let index = core.commit;
            for reader in self.reads.take_waiting() {
                serve(core, reader, index);
            }
        }
        if heartbeat_due || (self.has_committed(core) && self.reads.wants_round()) {
            self.broadcast_heartbeat(core);
        }
        self.send_commit_notices(core);
        self.push_transfer(core, heartbeat_due);
        if heartbeat_due {
            self.forget_notified_members(core);
        }
    }

    /// Whether an entry of the current term, and thus every earlier entry, is committed.
    pub(crate) fn has_committed(&self, core: &Core) -> bool {
        self.first_of_term <= core.commit
    }

    /// Whether the read lease holds, so no other leader can have committed anything.
    pub(crate) fn holds_read_lease(&self, core: &Core) -> bool {
        core.now < self.read_lease.until() && self.has_committed(core) && core.transfer.is_none()
    }

    fn broadcast_heartbeat(&mut self, core: &mut Core) {
        self.round += 1;
        let round = self.round;
        // Until it commits an entry of its own term, a leader's commit index may be stale (§8).
        if self.has_committed(core) {
            self.reads.start_round(round, core.commit);
        }
        if core.config.lease.is_some() {
            self.read_lease.start_round(round, core.now);
        }
        for (peer, progress) in &mut self.progress {
            // A heartbeat has no consistency check, so it may commit only entries known to match.
            let commit = core.commit.min(progress.matched.index);
            progress.sent_commit = commit;
            core.send(*peer, Body::Heartbeat { round, commit });
        }
        self.confirm_reads(core);
    }

    /// Sends the new commit index, so that followers can apply without waiting for a heartbeat.
    fn send_commit_notices(&mut self, core: &mut Core) {
        for (peer, progress) in &mut self.progress {
            let commit = core.commit.min(progress.matched.index);
            if progress.sent_commit < commit {
                progress.sent_commit = commit;
                core.send(*peer, Body::CommitNotice { commit });
            }
        }
    }

    fn confirm_reads(&mut self, core: &mut Core) {
        let confirmed = self.reached(core, self.round, |progress| progress.answered_round);
        for (reader, index) in self.reads.confirm(confirmed) {
            serve(core, reader, index);
        }
        if let Some(length) = core.config.read_lease_duration() {
            self.read_lease.confirm(confirmed, length);
        }
    }

    /// Handles a follower's read index request of this term.
    pub(crate) fn on_read_request(&mut self, core: &mut Core, member: MemberId, context: u64) {
        let reader = Reader::Remote { member, context };
        // The request proves that its sender was still in this term after its reads had arrived,
        // just as a response to a heartbeat would.
        let is_confirmed =
            quorum::reached(core.members(), |voter| voter == core.id() || voter == member);
        if is_confirmed && self.has_committed(core) {
            serve(core, reader, core.commit);
        } else if self.reads.has_room() {
            self.reads.push(reader);
        } else {
            core.ignore(member, "ReadRequest", IgnoreReason::WindowFull);
        }
    }

    /// Sends entries that were read from the journal, if they still follow the last entry sent to
    /// the follower.
    pub(crate) fn on_fetched(&mut self, core: &mut Core, id: u64, entries: Option<Vec<Entry>>) {
        let asked = |progress: &Progress| match progress.state {
            State::Replicate { fetch, .. } => fetch == Some(id),
            _ => false,
        };
        // The follower's state may have changed during the read, which makes the result obsolete.
        let Some((peer, progress)) = self.progress.iter_mut().find(|(_, p)| asked(p)) else {
            return;
        };
        let State::Replicate { fetch, .. } = &mut progress.state else { return };
        *fetch = None;
        let prev = progress.sent;
        let entries = entries.unwrap_or_default();
        let follows = entries.first().is_none_or(|first| first.index == prev.index.next());
        if !follows {
            return;
        }
        let known = |entry: &Entry| core.log.term_at(entry.index).is_none_or(|t| t == entry.term);
        let whole = entries_are_valid(prev, &entries, core.term) && entries.iter().all(known);
        // The journal cannot supply these entries, so only a snapshot can close the gap.
        if entries.is_empty() || !whole {
            return request_snapshot(core, *peer, progress);
        }
        send_fetched(core, *peer, progress, entries, self.round);
    }

    /// Handles a follower that has its log but lacks the applied state. Replication to it
    /// continues. A leader without applied state cannot send a snapshot.
    pub(crate) fn on_snapshot_wanted(&mut self, core: &mut Core, from: MemberId) {
        if self.progress.contains_key(&from) && !core.is_state_missing() {
            let request = SnapshotRequest { to: from, term: core.term, state_only: true };
            core.outbox.snapshots.extend([request]);
        }
    }

    /// Retries failed snapshot transfers. A retry first probes the follower at the start of the
    /// journal, since the follower may no longer need a snapshot.
    fn retry_snapshots(&mut self, core: &mut Core) {
        let released = core.log.released();
        for progress in self.progress.values_mut() {
            if let State::Snapshot { retry_at: Some(at) } = progress.state
                && at <= core.now
            {
                progress.become_probing_at(released);
            }
        }
    }

    pub(crate) fn on_snapshot_report(
        &mut self,
        core: &mut Core,
        to: MemberId,
        position: Option<Position>,
    ) {
        let last = core.log.last().index;
        let Some(progress) = self.progress.get_mut(&to) else { return };
        let State::Snapshot { retry_at } = &mut progress.state else { return };
        match position {
            Some(position) => {
                assert!(position.index <= last, "a snapshot is past the end of the leader's log");
                progress.record_match(position, self.round);
                progress.become_replicating(progress.matched);
                self.advance_commit(core);
            }
            None => *retry_at = Some(core.now + core.config.election_timeout),
        }
    }

    /// Handles a new connection: messages in flight on the old one are lost, and a failed snapshot
    /// can be retried immediately. The bulk connection may have survived, so its Appends are only
    /// checked.
    pub(crate) fn on_connected(&mut self, core: &mut Core, peer: MemberId) {
        let Some(progress) = self.progress.get_mut(&peer) else { return };
        match &mut progress.state {
            State::Probe(search) => search.on_probe_lost(),
            State::Replicate { inflight, .. } if inflight.uses_bulk() => inflight.check_soon(),
            State::Replicate { inflight, .. } if !inflight.is_empty() => progress.become_probing(),
            State::Snapshot { retry_at: Some(at) } => *at = (*at).min(core.now),
            State::Replicate { .. } | State::Snapshot { retry_at: None } => {}
        }
        // Without a probe, the last heartbeat announces this leader, and its response reveals a
        // restart. Repeating it confirms no later round.
        if !matches!(progress.state, State::Probe(_)) {
            let commit = core.commit.min(progress.matched.index);
            core.send(peer, Body::Heartbeat { round: self.round, commit });
        }
    }

    /// Handles a follower's response to an Append or heartbeat of this term.
    pub(crate) fn on_answer(&mut self, core: &mut Core, from: MemberId, body: Body) {
        let name = body.name();
        let Some(progress) = self.progress.get_mut(&from) else {
            return core.ignore(from, name, IgnoreReason::UnknownMember);
        };
        let claimed = match &body {
            Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } }
            | Body::HeartbeatAnswer { matched, .. } => *matched,
            _ => Position::ZERO,
        };
        let known = core.log.term_at(claimed.index);
        if core.log.last().index < claimed.index || known.is_some_and(|t| t != claimed.term) {
            return core.ignore(from, name, IgnoreReason::Absurd);
        }
        progress.last_contact = core.now;
        match body {
            Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } } => {
                self.on_accepted(core, from, matched);
            }
            Body::AppendAnswer {
                outcome: AppendOutcome::Conflict { rejected, hint, commit, .. },
            } => on_conflict(core, from, progress, rejected, hint, commit),
            Body::HeartbeatAnswer { round, received, last, matched } => {
                if self.round < round {
                    return core.ignore(from, name, IgnoreReason::Absurd);
                }
                self.on_heartbeat_answer(core, from, round, received, last);
                if matched.index > Index::ZERO {
                    self.on_accepted(core, from, matched);
                }
                self.confirm_reads(core);
                // A follower with the whole log reports a later `last` only if it has lost entries.
                if matched == core.log.last() {
                    self.pad_log(core, from, last);
                }
            }
            _ => unreachable!("the caller passes only Append and heartbeat responses"),
        }
    }

    /// Appends no-ops towards `until`, the index from which a damaged follower may vote again.
    fn pad_log(&mut self, core: &mut Core, peer: MemberId, until: Index) {
        const NOOP_COUNT_MAX: u64 = 1024;
        let before = core.log.last().index;
        // `until` comes from a peer, so bound the work that one message can cause.
        let until = until.min(Index(before.0 + NOOP_COUNT_MAX));
        while core.log.last().index < until && self.check_can_append(core).is_ok() {
            self.append(core, EntryKind::Noop, Bytes::new());
        }
        let last = core.log.last().index;
        if last > before {
            core.event(Event::LogPadded { peer, first: before.next(), last });
        }
    }

    fn on_accepted(&mut self, core: &mut Core, from: MemberId, matched: Position) {
        let round = self.round;
        let progress = self.progress.get_mut(&from).expect("the caller has looked up the sender");
        progress.record_match(matched, round);
        match &mut progress.state {
            State::Probe(search) => {
                // Only a response to the current probe advances the search, not one to an earlier
                // Append.
                if progress.sent.index <= matched.index {
                    match search.on_match(matched.index) {
                        Next::Found => progress.become_replicating(progress.matched),
                        Next::Probe(target) => move_probe(core, from, progress, target),
                    }
                }
            }
            State::Replicate { inflight, .. } => {
                inflight.free(matched.index);
                if progress.sent.index < matched.index {
                    progress.become_replicating(matched);
                }
            }
            State::Snapshot { .. } => {
                if core.log.released().index <= matched.index {
                    progress.become_replicating(matched);
                }
            }
        }
        self.advance_commit(core);
    }

    /// Records the heartbeat round that a follower has acknowledged, and detects lost Appends.
    fn on_heartbeat_answer(
        &mut self,
        core: &mut Core,
        from: MemberId,
        round: u64,
        received: Index,
        last: Index,
    ) {
        let end = core.log.last();
        let progress = self.progress.get_mut(&from).expect("the caller has looked up the sender");
        progress.answered_round = progress.answered_round.max(round);
        let matched = progress.matched.index;
        if progress.matched_round < round && last < matched {
            core.event(Event::FollowerRegressed { peer: from, matched, last });
            return progress.reset(end);
        }
        // A restarted follower keeps its log, but forgets how much of it matches this leader's, so
        // it reports a `received` index below its match index.
        let restarted = progress.matched_round < round && received < matched;
        let delivery = match &mut progress.state {
            State::Probe(search) => return search.on_heartbeat_answer(round),
            State::Replicate { .. } if restarted => Delivery::Lost,
            State::Replicate { inflight, .. } => {
                inflight.on_heartbeat_answer(round, received, core.now, &core.config)
            }
            State::Snapshot { .. } => return,
        };
        match delivery {
            Delivery::OnTime => {}
            Delivery::Lost => {
                core.event(Event::AppendLost { peer: from, matched });
                progress.become_probing();
            }
            Delivery::NeedsCheck => {
                let prev = progress.sent;
                let commit = core.commit;
                core.send(from, Body::Append { prev, commit, entries: Vec::new() });
            }
        }
    }

    pub(crate) fn check(&self, core: &Core) {
        let last = core.log.last().index;
        assert!(
            core.log.term_at(last) == Some(core.term),
            "a leader's last entry must be of its term"
        );
        let members = core.members();
        for voter in members.voters().iter().chain(members.voters_outgoing()) {
            let known = *voter == core.id() || self.progress.contains_key(voter);
            assert!(known, "a leader must track the progress of every voter");
        }
        assert!(!self.progress.contains_key(&core.id()), "a leader must not track itself");
        for progress in self.progress.values() {
            assert!(progress.matched.index <= last, "a match index is past the end of the log");
            assert!(progress.sent.index <= last, "a sent index is past the end of the log");
        }
    }
}

fn serve(core: &mut Core, reader: Reader, index: Index) {
    match reader {
        Reader::Local(ticket) => core.outbox.reads.push((ticket, Ok(index))),
        Reader::Remote { member, context } => {
            core.send(member, Body::ReadAnswer { context, index: Some(index) });
        }
    }
}
