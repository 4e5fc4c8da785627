//! Leadership transfer (Ongaro 2014, §3.10), before a planned stop or on request.
//!
//! If the leader just stopped, the others would wait for an election timeout. Instead it pauses
//! proposals, brings its successor up to date, and asks it to campaign immediately.
//!
//! Invariants:
//! - the leader's log does not grow during a transfer, so the successor catches up;
//! - the successor's election is a normal one, except that it has no pre-vote and voters with a
//!   live leader still vote. Safety depends on neither;
//! - a transfer ends when another server leads, when the successor's connection closes, or after
//!   one election timeout. The leader then resumes, unless it is not a voter, lacks its applied
//!   state, or has a stalled disk.
//!
//! A transfer cannot be cancelled.

use kvraft_base::{Instant, MemberId, Ticket};
use serde::{Deserialize, Serialize};

use crate::{
    Body, Event, Refusal,
    core::Core,
    eligibility::Eligibility,
    leader::Leader,
    progress::State,
    raft::{Raft, Role},
};

/// A pending transfer that this server started as leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Transfer {
    /// The request that waits for the result.
    ticket: Option<Ticket>,
    pub(crate) to: MemberId,
    /// The time at which the transfer fails.
    pub(crate) deadline: Instant,
    /// Whether the successor was asked to campaign.
    timeout_now_sent: bool,
}

/// The reason why a leadership transfer was rejected or failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TransferError {
    /// The successor must be another server.
    #[error("member {0:x} is already the leader")]
    AlreadyLeads(MemberId),
    /// The successor must be a voter. If a client names it, it must remain one after any pending
    /// membership change.
    #[error("member {0:x} is not a voter, or is being removed or demoted")]
    NotAVoter(MemberId),
    /// The successor's connection is closed.
    #[error("member {0:x} cannot be reached")]
    Unreachable(MemberId),
    /// The leader has not yet found where the successor's log matches its own, or the successor
    /// needs a snapshot.
    #[error("member {0:x} is too far behind")]
    Behind(MemberId),
    /// There is no other voter that could lead.
    #[error("no other voter can take over leadership")]
    Nobody,
    /// Another transfer is in progress.
    #[error("leadership is being transferred to member {0:x}")]
    Pending(MemberId),
    /// The transfer timed out, or another server became leader.
    #[error("member {0:x} did not take over leadership")]
    Failed(MemberId),
}

impl Leader {
    /// The eligible successor with the highest match index. The lower id wins a tie.
    fn best_successor(&self, core: &Core) -> Option<MemberId> {
        self.successors(core).max_by_key(|id| {
            let matched = self.progress.get(id).map(|progress| progress.matched.index);
            (matched, std::cmp::Reverse(*id))
        })
    }

    /// The voters that could take over immediately.
    pub(crate) fn successors(&self, core: &Core) -> impl Iterator<Item = MemberId> {
        let others = core.members().voters().iter().copied().filter(|id| *id != core.id());
        others.filter(|id| self.check_successor(core, *id).is_none())
    }

    fn check_successor(&self, core: &Core, to: MemberId) -> Option<TransferError> {
        if to == core.id() {
            return Some(TransferError::AlreadyLeads(to));
        }
        // The caller may name an outgoing voter, because the change may need a snapshot that this
        // leader cannot send.
        if !core.members().is_voter(to) {
            return Some(TransferError::NotAVoter(to));
        }
        if core.down.contains(&to) {
            return Some(TransferError::Unreachable(to));
        }
        let state = self.progress.get(&to).map(|progress| &progress.state);
        let near = matches!(state, Some(State::Replicate { .. }));
        (!near).then_some(TransferError::Behind(to))
    }

    /// Asks the successor to campaign once it has the whole log. `again` repeats the request, at
    /// each regular heartbeat, in case it was lost.
    pub(crate) fn push_transfer(&mut self, core: &mut Core, again: bool) {
        let last = core.log.last();
        let Some(transfer) = &mut core.transfer else { return };
        let to = transfer.to;
        let has_all = self.progress.get(&to).is_some_and(|progress| progress.matched == last);
        if has_all && (again || !transfer.timeout_now_sent) {
            transfer.timeout_now_sent = true;
            // Voters accept this campaign despite the lease, and the message may arrive arbitrarily
            // late.
            self.read_lease.disable();
            core.send(to, Body::TimeoutNow);
        }
    }
}

impl Raft {
    /// Starts a leadership transfer to `to`, or to the most up-to-date voter that is reachable.
    pub(crate) fn on_transfer(&mut self, ticket: Ticket, to: Option<MemberId>) {
        if let Err(refusal) = self.begin_transfer(Some(ticket), to) {
            self.core.outbox.transfers.push((ticket, Err(refusal)));
        }
    }

    fn begin_transfer(
        &mut self,
        ticket: Option<Ticket>,
        to: Option<MemberId>,
    ) -> Result<(), Refusal> {
        let Role::Leader(leader) = &self.role else { return Err(self.not_leader()) };
        if let Some(transfer) = &self.core.transfer {
            return Err(TransferError::Pending(transfer.to).into());
        }
        let best = || leader.best_successor(&self.core).ok_or(TransferError::Nobody);
        let to = to.map_or_else(best, Ok)?;
        if let Some(error) = leader.check_successor(&self.core, to) {
            return Err(error.into());
        }
        let deadline = self.core.now + self.core.config.election_timeout;
        self.core.transfer = Some(Transfer { ticket, to, deadline, timeout_now_sent: false });
        self.core.event(Event::TransferBegun { to });
        Ok(())
    }

    /// Ends the pending transfer and reports its result. `leader` is the new leader, or `None`
    /// after a timeout.
    pub(crate) fn end_transfer(&mut self, leader: Option<MemberId>) {
        let Some(transfer) = self.core.transfer.take() else { return };
        let to = transfer.to;
        let done = leader == Some(to);
        let event = if done { Event::TransferDone { to } } else { Event::TransferFailed { to } };
        self.core.event(event);
        if let Some(ticket) = transfer.ticket {
            let result = if done { Ok(to) } else { Err(TransferError::Failed(to).into()) };
            self.core.outbox.transfers.push((ticket, result));
        }
    }

    /// Transfers leadership once the leader's own removal or demotion is committed. The leader
    /// steps down if there is no successor or the transfer has failed.
    pub(crate) fn stop_if_dismissed(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.is_dismissed(&self.core) || self.core.transfer.is_some() {
            return;
        }
        // A transfer saves an election timeout. Try only one, so that an unreachable successor
        // cannot keep a non-voter in the leader's role.
        let first = !std::mem::replace(&mut leader.handover_tried, true);
        if first && self.try_transfer(None) {
            return;
        }
        self.core.event(Event::Dismissed { term: self.core.term });
        self.become_follower(self.core.term, None);
    }

    /// Transfers leadership if the disk has stalled, or steps down if there is no successor. Such a
    /// leader still sends heartbeats, so it would otherwise never be replaced.
    pub(crate) fn hand_over_if_disk_hangs(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        // Voters that cannot reach this leader may still reach each other.
        let may_be_replaced = || self.core.members().is_quorum(|id| id != self.core.id());
        let due = (self.core.disk_hangs() && leader.has_quorum_without_self(&self.core))
            || (self.core.disk_hangs_persistently() && may_be_replaced());
        if !due || self.core.transfer.is_some() {
            return;
        }
        self.core.event(Event::DiskHangs { term: self.core.term });
        if !self.try_transfer(None) {
            self.become_follower(self.core.term, None);
        }
    }

    /// Ends a transfer whose successor has timed out or disconnected.
    pub(crate) fn fail_transfer(&mut self) {
        self.end_transfer(None);
        let leads = matches!(self.role, Role::Leader(_));
        if leads && (self.core.is_state_missing() || self.core.disk_hangs()) {
            // This leader cannot serve clients, so it steps down. A majority usually has its log by
            // now, so a healthy server can win the election. If none can, this server may be
            // elected again and retry the transfer in a later term.
            self.become_follower(self.core.term, None);
        }
    }

    /// Starts a transfer that no client waits for. Returns whether it has started.
    pub(crate) fn try_transfer(&mut self, to: Option<MemberId>) -> bool {
        let started = self.begin_transfer(None, to).is_ok();
        if started && let Role::Leader(leader) = &mut self.role {
            leader.push_transfer(&mut self.core, false);
        }
        started
    }

    /// Campaigns at the leader's request. A pre-vote would fail, since the voters have a live
    /// leader.
    pub(crate) fn on_timeout_now(&mut self) {
        if self.core.eligibility() == Eligibility::Always {
            self.become_candidate(true);
        }
    }
}
