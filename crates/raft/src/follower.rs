//! The follower role: appending and acknowledging entries, and forwarding reads.
//!
//! All input here comes from a peer, so it is validated before it changes the log. Messages that
//! contradict a committed entry are ignored.
//!
//! Invariants:
//! - an entry is acknowledged only once it is durable here;
//! - no message truncates or overrides a committed entry.

use std::time::Duration;

use kvraft_base::{Entry, EntryKind, Index, Instant, MemberId, Members, Position, Term, limits};
use serde::{Deserialize, Serialize};

use crate::{
    AppendOutcome, Body, Event, IgnoreReason, Refusal,
    core::Core,
    raft::{INDEX_MAX, Raft, Role},
    reads::ForwardedReads,
};

/// The state of a follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Follower {
    pub(crate) leader: Option<MemberId>,
    /// The time of the leader's last message.
    last_contact: Instant,
    /// Whether the leader's connection was closed only for its silence since that message.
    is_leader_silent: bool,
    /// The election timeout, drawn when this server became a follower.
    timeout: Duration,
    /// The time at which this server campaigns.
    pub(crate) deadline: Instant,
    /// The time until which this server has postponed its campaign for another candidate, if it has
    /// done so since the leader's last message.
    pub(crate) deferred_until: Option<Instant>,
    /// Whether a candidate with a shorter log has requested this server's vote while there is no
    /// leader. This allows a learner to campaign: the candidate counts it as a voter, and may be
    /// unable to win without its vote.
    pub(crate) is_ahead: bool,
    /// The highest index up to which this log is known to match the current leader's. These entries
    /// may not be durable yet.
    pub(crate) received: Index,
    pub(crate) reads: ForwardedReads,
}

impl Follower {
    pub(crate) fn new(leader: Option<MemberId>, now: Instant, timeout: Duration) -> Self {
        Self {
            leader,
            last_contact: now,
            is_leader_silent: false,
            timeout,
            deadline: now + timeout,
            deferred_until: None,
            is_ahead: false,
            received: Index::ZERO,
            reads: ForwardedReads::default(),
        }
    }

    pub(crate) fn record_contact(&mut self, now: Instant) {
        self.last_contact = now;
        self.is_leader_silent = false;
        self.deadline = now + self.timeout;
        self.deferred_until = None;
    }

    /// The time at which a silent leader stops counting as live. `None` without a connected leader.
    pub(crate) fn leader_live_until(&self, core: &Core) -> Option<Instant> {
        let is_connected = self.leader.is_some_and(|leader| !core.down.contains(&leader));
        let silence_max = core.config.heartbeat_interval * HEARTBEATS_MISSED_MAX;
        is_connected.then(|| self.last_contact + silence_max)
    }

    pub(crate) fn deadline(&self, core: &Core) -> Instant {
        self.deadline.min(self.reads.resend_at(core.config.heartbeat_interval))
    }

    /// Forwards new reads to the leader, and resends those that have no response.
    pub(crate) fn forward_reads(&mut self, core: &mut Core) {
        let Some(leader) = self.leader else {
            assert!(self.reads.is_empty(), "reads are pending without a known leader");
            return;
        };
        if self.reads.is_due(core.now, core.config.heartbeat_interval) {
            let context = core.next_context();
            self.reads.ask(core.now, context, core.commit);
            core.send(leader, Body::ReadRequest { context });
        }
    }
}

impl Raft {
    /// Records that a candidate with a shorter log than this server's has requested its vote. That
    /// allows this server to campaign even if it is a learner. Does nothing while a leader is
    /// known, since the candidate may catch up from that leader.
    pub(crate) fn record_shorter_log(&mut self) {
        if let Role::Follower(follower) = &mut self.role
            && follower.leader.is_none()
        {
            follower.is_ahead = true;
            // A server with leader priority 0 normally lets the other voters campaign first. Now it
            // campaigns soon, because the others may be unable to win with their shorter logs.
            if self.core.config.leader_priority == 0 {
                let soon = self.core.now + self.core.config.fail_over_jitter_max;
                follower.deadline = follower.deadline.min(soon);
            }
        }
    }

    pub(crate) fn restart_timer(&mut self) {
        let timeout = self.core.draw_timeout();
        if let Role::Follower(follower) = &mut self.role {
            follower.timeout = timeout;
            follower.deadline = self.core.now + timeout;
        }
    }

    /// Handles a closed peer connection. If the peer is the leader, it has probably crashed, unless
    /// it `is_silent`: a paused leader keeps its whole election timeout. If the peer is the target
    /// of a transfer, the transfer fails.
    pub(crate) fn on_connection_lost(&mut self, peer: MemberId, is_silent: bool) {
        self.core.down.insert(peer);
        self.prune_peers();
        if self.core.transfer.as_ref().is_some_and(|transfer| transfer.to == peer) {
            self.fail_transfer();
        }
        // All followers notice a crash at once, so the jitter prevents a split vote.
        let jitter = self.core.draw_jitter();
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.leader != Some(peer) {
            return;
        }
        follower.is_leader_silent = is_silent;
        if self.core.campaigns_on_connections() {
            let timeout = self.core.config.election_timeout;
            let expiry = if is_silent { follower.last_contact + timeout } else { Instant::ZERO };
            let start = expiry.max(self.core.now);
            self.core.fail_over_until = start + timeout * 2;
            follower.deadline = follower.deadline.min(start + jitter);
        }
    }

    /// Forgets the connections of peers that are neither members nor the leader.
    pub(crate) fn prune_peers(&mut self) {
        let mut down = std::mem::take(&mut self.core.down);
        down.retain(|peer| self.knows(*peer));
        self.core.down = down;
        let mut connected_at = std::mem::take(&mut self.core.connected_at);
        connected_at.retain(|peer, _| self.knows(*peer));
        self.core.connected_at = connected_at;
    }

    /// Whether this server is the leader or has a live one, and therefore rejects `candidate`
    /// (Ongaro 2014, §6.2, §9.6). A leader counts as live until its connection closes, its
    /// heartbeats stop, or it requests a vote itself. While it may hold a read lease, it always
    /// counts as live.
    pub(crate) fn has_leader_other_than(&self, candidate: MemberId) -> bool {
        let silence_max = self.core.config.heartbeat_interval * HEARTBEATS_MISSED_MAX;
        self.core.is_bound_by_read_lease()
            || matches!(self.role, Role::Leader(_))
            || self.follows_other_than(candidate, silence_max)
    }

    /// Whether this server follows a leader other than `candidate` that has not closed its
    /// connection, and whose last message arrived less than `silence_max` ago.
    pub(crate) fn follows_other_than(&self, candidate: MemberId, silence_max: Duration) -> bool {
        let Role::Follower(follower) = &self.role else { return false };
        follower.leader.is_some_and(|leader| {
            leader != candidate
                && (follower.is_leader_silent || !self.core.down.contains(&leader))
                && self.core.now.since(follower.last_contact) < silence_max
        })
    }

    /// Postpones this server's campaign once, so that another candidate can finish.
    pub(crate) fn defer_to_candidate(&mut self) {
        let wait = self.core.config.heartbeat_interval + self.core.config.fail_over_jitter_max;
        if let Role::Follower(follower) = &mut self.role
            && follower.deferred_until.is_none()
        {
            follower.deferred_until = Some(self.core.now + wait);
            follower.deadline = follower.deadline.max(self.core.now + wait);
        }
    }

    pub(crate) fn on_append(
        &mut self,
        from: MemberId,
        prev: Position,
        commit: Index,
        entries: Vec<Entry>,
    ) {
        if let Some(reason) = self.check_append(prev, &entries) {
            return self.core.ignore(from, "Append", reason);
        }
        // The leader has every committed entry (§5.4), so these match even if their terms are no
        // longer known here.
        let matches = prev.index <= self.core.commit || self.core.log.contains(prev);
        if !matches {
            return self.answer_conflict(from, prev);
        }
        // This Append proves a match only up to its own end. Later local entries may still differ.
        let end = entries.last().map_or(prev, Entry::position);
        self.append_entries(entries);
        self.answer_accepted(from, end, commit);
    }

    /// Returns the reason to ignore an Append that is invalid or cannot be accepted now.
    fn check_append(&self, prev: Position, entries: &[Entry]) -> Option<IgnoreReason> {
        let core = &self.core;
        if core.installing.is_some() {
            return Some(IgnoreReason::Installing);
        }
        if prev.index > INDEX_MAX || !entries_are_valid(prev, entries, core.term) {
            return Some(IgnoreReason::Malformed);
        }
        let positions = entries.iter().map(Entry::position);
        let committed = core.log.term_at(core.commit);
        let contradicts = std::iter::once(prev).chain(positions).any(|position| {
            let differs = match core.log.term_at(position.index) {
                Some(term) => term != position.term,
                // This server does not know the term at this index. It can still detect a
                // contradiction, because a committed entry cannot have a later term than the entry
                // at the commit index.
                None => committed.is_some_and(|term| term < position.term),
            };
            position.index <= core.commit && differs
        });
        if contradicts {
            return Some(IgnoreReason::ContradictsCommit);
        }
        let grows = entries.last().is_some_and(|entry| core.log.last().index < entry.index);
        let needs_room = grows || (core.log.last().index < prev.index && self.awaits_only_state());
        (needs_room && core.window_is_full()).then_some(IgnoreReason::WindowFull)
    }

    /// Whether the whole log matches the leader's, but cannot be applied until a snapshot arrives.
    /// With a full window, such a follower reports no gap: it would drop the retransmitted entries
    /// too, and they would delay the snapshot.
    fn awaits_only_state(&self) -> bool {
        let last = self.core.log.last().index;
        self.core.is_state_missing()
            && matches!(&self.role, Role::Follower(follower) if follower.received == last)
    }

    /// Appends the missing entries, after truncating any conflicting ones.
    fn append_entries(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            // Only a conflict truncates the log (§5.3). A delayed or repeated Append must not
            // remove later entries, which may be acknowledged already.
            if self.has_entry(entry.position()) {
                continue;
            }
            let core = &mut self.core;
            if entry.index <= core.log.last().index {
                core.truncate(entry.index);
                if let Role::Follower(follower) = &mut self.role {
                    follower.received = follower.received.min(entry.index.prev());
                }
            }
            core.append(entry);
        }
    }

    fn answer_accepted(&mut self, from: MemberId, end: Position, commit: Index) {
        let core = &mut self.core;
        // If the Append ends before the commit index, acknowledge up to the commit index anyway:
        // committed entries match every leader's log.
        let matched = match core.log.term_at(core.commit) {
            Some(term) if end.index < core.commit => Position::new(term, core.commit),
            Some(_) | None => end,
        };
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("a leader's message makes the receiver a follower")
        };
        follower.received = follower.received.max(matched.index);
        core.advance_commit(commit.min(matched.index).max(core.commit));
        let outcome = AppendOutcome::Accepted { matched };
        core.promise(from, Body::AppendAnswer { outcome }, matched.index);
    }

    fn answer_conflict(&mut self, from: MemberId, rejected: Position) {
        let core = &mut self.core;
        assert!(core.commit < rejected.index, "a committed entry conflicts with the leader");
        let bound = core.log.index_not_above(rejected.index.prev(), rejected.term);
        let index = bound.max(core.commit);
        let term = core
            .log
            .term_at(index)
            .expect("the term of every entry from the commit index on must be known");
        let hint = Position::new(term, index);
        core.event(Event::ConflictFound { rejected, hint });
        let last = core.log.last().index;
        let outcome = AppendOutcome::Conflict { rejected, hint, commit: core.commit, last };
        core.promise(from, Body::AppendAnswer { outcome }, Index::ZERO);
    }

    /// Adopts the leader's commit index, as far as the logs are known to match.
    pub(crate) fn on_leader_commit(&mut self, commit: Index) {
        let Role::Follower(follower) = &self.role else {
            unreachable!("a leader's message makes the receiver a follower")
        };
        let commit = commit.min(follower.received).max(self.core.commit);
        self.core.advance_commit(commit);
    }

    /// Responds to a heartbeat without waiting for the disk, since the response acknowledges only
    /// entries that are already durable.
    ///
    /// A server with a stalled disk does not respond. It cannot help to commit, so it must not
    /// count towards the leader's quorum check.
    pub(crate) fn answer_heartbeat(&mut self, from: MemberId, round: u64) {
        let core = &mut self.core;
        if core.disk_hangs() {
            return;
        }
        let received = match &self.role {
            Role::Follower(follower) if follower.leader == Some(from) => follower.received,
            _ => Index::ZERO,
        };
        let index = received.min(core.disk_progress.durable());
        let matched = match core.log.term_at(index) {
            Some(term) if core.disk_progress.hard_state_is_durable() => Position::new(term, index),
            Some(_) | None => Position::ZERO,
        };
        let last = core.log.last().index;
        core.send(from, Body::HeartbeatAnswer { round, received, last, matched });
        // The lost entries may extend past the leader's log, which does not grow while idle. That
        // log ends in the current term, so an earlier match leaves entries to replicate.
        if let Some(last) = core.repair_until
            && matched.term == core.term
        {
            core.send(from, Body::HeartbeatAnswer { round: 0, received, last, matched });
        }
    }

    /// Requests a snapshot at every heartbeat while the applied state is missing.
    pub(crate) fn request_missing_state(&mut self, from: MemberId) {
        if self.core.is_state_missing() && self.core.installing.is_none() {
            self.core.send(from, Body::SnapshotWanted);
        }
    }

    /// Handles the announcement of a snapshot. If the log already contains the snapshot's last
    /// entry, acknowledges that entry, so that the leader resumes sending Appends.
    pub(crate) fn on_snapshot_notice(&mut self, from: MemberId, position: Position) {
        if self.core.installing.is_none() && self.core.log.contains(position) {
            self.answer_accepted(from, position, position.index);
        }
    }

    pub(crate) fn on_installed(&mut self, position: Position, members: Members) {
        let keeps_log = self.core.keeps_log(position);
        if keeps_log {
            self.core.install_keeping_log(position, members);
        } else {
            self.core.install_replacing_log(position, members);
        }
        match &mut self.role {
            Role::Follower(follower) if keeps_log => {
                follower.received = follower.received.max(position.index);
            }
            Role::Follower(follower) => follower.received = position.index,
            Role::PreCandidate(_) | Role::Candidate(_) => {
                self.become_follower(self.core.term, None);
            }
            Role::Leader(_) => panic!("a leader must not install a snapshot"),
        }
        if let Some(leader) = self.leader() {
            let outcome = AppendOutcome::Accepted { matched: position };
            self.core.promise(leader, Body::AppendAnswer { outcome }, position.index);
        }
    }

    pub(crate) fn on_read_answer(&mut self, from: MemberId, context: u64, index: Option<Index>) {
        let Role::Follower(follower) = &mut self.role else {
            return self.core.ignore(from, "ReadAnswer", IgnoreReason::WrongRole);
        };
        if follower.leader != Some(from) {
            return self.core.ignore(from, "ReadAnswer", IgnoreReason::WrongRole);
        }
        if index.is_some_and(|index| index > INDEX_MAX) {
            return self.core.ignore(from, "ReadAnswer", IgnoreReason::Absurd);
        }
        // A valid read index is at least this server's commit index when it sent the request,
        // because a leader responds only after committing an entry of its own term.
        let known = follower.reads.commit_when_asked(context);
        if index.is_some_and(|index| index < known) {
            return self.core.ignore(from, "ReadAnswer", IgnoreReason::ContradictsCommit);
        }
        let result = index.ok_or(Refusal::LeaderChanged);
        for ticket in follower.reads.answer(context) {
            self.core.outbox.reads.push((ticket, result));
        }
    }
}

/// Whether the entries are intact and follow `prev` without a gap, with terms that never decrease
/// or exceed `term`.
pub(crate) fn entries_are_valid(prev: Position, entries: &[Entry], term: Term) -> bool {
    let mut before = prev;
    entries.iter().all(|entry| {
        let follows = entry.index == before.index.next() && before.term <= entry.term;
        before = entry.position();
        let readable = match entry.kind {
            EntryKind::Noop | EntryKind::Command => true,
            EntryKind::Config => Members::decode(entry.payload.clone()).is_ok(),
        };
        let fits = entry.payload.len() <= limits::ENTRY_SIZE_BYTES_CEILING;
        follows && readable && fits && entry.is_intact()
    }) && before.term <= term
}

/// Consecutive missed heartbeats after which a voter no longer considers its leader live.
const HEARTBEATS_MISSED_MAX: u32 = 3;

#[cfg(test)]
mod tests;
