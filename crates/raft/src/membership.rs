//! Membership changes (Raft §6), on the leader and on removed servers.
//!
//! A configuration takes effect when it is appended, not when it is committed. Every server then
//! uses the last configuration in its own log, and majorities of consecutive configurations always
//! overlap.
//!
//! Invariants:
//! - a change is appended only when the previous one is committed and not joint;
//! - no change is appended before the leader has committed an entry of its own term, or two leaders
//!   could build on configurations that the other does not know (Ongaro 2015);
//! - any leader leaves a committed joint configuration automatically;
//! - a leader without applied state changes nothing, because it may know only the member ids;
//! - a leader that removes itself stops counting itself, commits its removal, transfers leadership
//!   and stops;
//! - a removed server may campaign until it knows that its removal is committed, because its log
//!   may be the only one that can win;
//! - a learner may also campaign if a candidate with a shorter log counts it as a voter. It does
//!   not count itself towards a quorum, and transfers leadership after committing an entry of its
//!   term.
//!
//! Leaving a joint configuration manually is not supported.

use std::sync::Arc;

use kvraft_base::{EntryKind, Index, MemberId, Members, Position, limits};

use crate::{
    Body, Change, Event, Refusal,
    change::{change, leave},
    core::Core,
    leader::Leader,
    progress::{Progress, State},
    raft::{Raft, Role},
};

/// A server's current configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Membership {
    /// The index of the configuration's log entry. If it was loaded at a restart or from a
    /// snapshot, the applied index at that time.
    pub index: Index,
    /// The members, in an `Arc` so that reading the status does not copy their names and addresses.
    pub members: Arc<Members>,
    /// Whether the entry is known to be committed. Otherwise it may still be truncated.
    pub committed: bool,
}

impl Membership {
    /// Whether the configuration is uncommitted or joint.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        !self.committed || self.members.is_joint()
    }
}

impl Leader {
    /// Appends the configuration that `changes` lead to.
    pub(crate) fn change_members(
        &mut self,
        core: &mut Core,
        changes: &[Change],
    ) -> Result<Position, Refusal> {
        self.check_can_append(core)?;
        if core.is_state_missing() {
            // Without its applied state, this leader may lack the members' names and addresses. A
            // configuration that it appends would erase them on the other servers.
            return Err(Refusal::Busy);
        }
        if !self.has_committed(core) {
            return Err(Refusal::TermNotCommitted);
        }
        if core.members_index() <= core.commit && !core.members().is_joint() {
            let next = change(core.members(), changes, |id| self.is_up_to_date(core, id));
            return Ok(self.append_members(core, &next.map_err(Refusal::Change)?));
        }
        Err(Refusal::ChangePending { index: core.members_index() })
    }

    fn append_members(&mut self, core: &mut Core, members: &Members) -> Position {
        let before = core.members().clone();
        let position = self.append(core, EntryKind::Config, members.encode());
        self.track_members(core, &before);
        // The read lease no longer holds: only a majority of the old configuration confirmed it.
        self.read_lease.invalidate();
        position
    }

    /// Tracks the progress of all members of the new configuration. Removed members keep receiving
    /// entries until they have learned of their removal.
    fn track_members(&mut self, core: &Core, before: &Members) {
        let last = core.log.last();
        let send_until = core.now + core.config.election_timeout * 2;
        for (id, progress) in &mut self.progress {
            if !core.members().contains(*id) && progress.send_until.is_none() {
                progress.send_until = Some(send_until);
            }
        }
        for id in core.members().ids() {
            if id != core.id() {
                let progress = self.progress.entry(id);
                let progress = progress.or_insert_with(|| Progress::new(last, core.now));
                // A new voter gets a full election timeout before it counts as unresponsive.
                if !before.is_voter(id) {
                    progress.last_contact = core.now;
                }
            }
        }
    }

    /// Whether `id` can vote without slowing commits: it is connected, replicating, and has durably
    /// stored the log as of the second-to-last regular heartbeat.
    pub(crate) fn is_up_to_date(&self, core: &Core, id: MemberId) -> bool {
        self.progress.get(&id).is_some_and(|progress| {
            matches!(progress.state, State::Replicate { .. })
                && self.first_of_term <= progress.matched.index
                && self.up_to_date_from <= progress.matched.index
                && !core.down.contains(&id)
        })
    }

    /// Handles a campaign by a non-member. A removed member that campaigns has not learned of its
    /// removal, so the leader resumes replicating to it until it receives the entry that removes
    /// it.
    ///
    /// A member that would need a snapshot is left alone. A probe would make it follow this leader,
    /// and only a server without a leader asks its peers whether it was replaced.
    pub(crate) fn notify_removed(&mut self, core: &Core, id: MemberId, last: Position) {
        let released = core.log.released();
        if last.index < released.index || last.term < released.term {
            return;
        }
        let removed = self.progress.values().filter(|progress| progress.send_until.is_some());
        if core.members().has_removed(id) && removed.count() < limits::VOTERS_MAX {
            let mut progress = Progress::new(core.log.last(), core.now);
            progress.send_until = Some(core.now + core.config.election_timeout * 2);
            self.progress.entry(id).or_insert(progress);
        }
    }

    /// Makes the automatic changes: leaving a joint configuration and promoting learners.
    pub(crate) fn tick_members(&mut self, core: &mut Core) {
        self.progress
            .retain(|_, progress| progress.send_until.is_none_or(|until| core.now < until));
        let settled = core.members_index() <= core.commit && core.transfer.is_none();
        if core.is_state_missing() || !settled || !self.has_committed(core) {
            return;
        }
        if core.members().is_joint() {
            let members = leave(core.members());
            self.append_members(core, &members);
            return;
        }
        // A leader that is about to step down leaves promotions to its successor.
        if self.is_dismissed(core) {
            return;
        }
        let ready = |id: &MemberId| self.is_up_to_date(core, *id);
        let promoted = core.members().learners().iter().filter(|learner| learner.promote);
        let promoted: Vec<MemberId> = promoted.map(|learner| learner.id).filter(ready).collect();
        // Promote one learner at a time, which needs no joint configuration. No client is waiting
        // for these promotions.
        if let Some(id) = promoted.first()
            && let Ok(members) = change(core.members(), &[Change::Promote { id: *id }], |_| true)
        {
            core.event(Event::LearnerPromoted { id: *id });
            self.append_members(core, &members);
        }
    }

    /// Stops tracking removed members once they have the current configuration and have been
    /// notified that it is committed.
    pub(crate) fn forget_notified_members(&mut self, core: &Core) {
        let index = core.members_index();
        self.progress
            .retain(|_, progress| progress.send_until.is_none() || progress.sent_commit < index);
    }

    /// Whether this leader must step down because a committed configuration does not list it as a
    /// voter. Always false until the leader has committed an entry of its own term, so that a
    /// learner that won an election replicates its log before it steps down.
    pub(crate) fn is_dismissed(&self, core: &Core) -> bool {
        let has_no_vote =
            !core.members().is_voter(core.id()) && core.members_index() <= core.commit;
        has_no_vote && self.has_committed(core)
    }
}

impl Raft {
    pub(crate) fn change_members(&mut self, changes: &[Change]) -> Result<Position, Refusal> {
        let Role::Leader(leader) = &mut self.role else { return Err(self.not_leader()) };
        leader.change_members(&mut self.core, changes)
    }

    /// Whether a message from this sender is processed. Requests from leaders and candidates are
    /// accepted even from outside the local configuration, which may be stale (Raft §6). A response
    /// from a non-member is never accepted if it has a later term, so it cannot depose the leader.
    pub(crate) fn accepts_sender(&self, from: MemberId, body: &Body, is_later: bool) -> bool {
        if from == self.core.id() || from == MemberId::ZERO {
            return false;
        }
        if self.core.members().contains(from) {
            return true;
        }
        match body {
            Body::PreVoteRequest { .. }
            | Body::VoteRequest { .. }
            | Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::CommitNotice { .. }
            | Body::SnapshotNotice { .. }
            | Body::TimeoutNow => true,
            Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. } | Body::SnapshotWanted => {
                !is_later && self.as_leader().is_some_and(|it| it.progress.contains_key(&from))
            }
            Body::ReadAnswer { .. } => !is_later && self.leader() == Some(from),
            Body::PreVoteAnswer { .. } | Body::VoteAnswer { .. } | Body::ReadRequest { .. } => {
                false
            }
        }
    }
}
