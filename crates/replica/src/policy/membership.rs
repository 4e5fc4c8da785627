//! Checks membership changes before they reach the leader, and decides on their retries.
//!
//! Raft enforces its own safety rules. These checks prevent operator mistakes, such as removing a
//! server that the quorum depends on. Like etcd's, they use the local server's current view, and
//! guarantee nothing about later states.
//!
//! A voter is added as a learner with automatic promotion. If it counted towards the quorum
//! immediately, it would be an unresponsive voter until it starts, and indistinguishable from one
//! that lost its disk.

#[cfg(test)]
mod tests;

use std::time::Duration;

use kvraft_base::{MemberId, MemberInfo, MemberRole, Members, limits, majority};
use kvraft_kv::VERSION_MEMBER_DIRECTORY;
use kvraft_raft::{Change, ChangeError, InfoUpdate, Refusal, TransferError};

/// Delay between attempts, unless the membership changes first.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum wait for a new cluster to raise its version. It exceeds one round of version
/// polling, after which the leader ignores initial members that never connected.
const FIRST_VERSION_WAIT_MAX: Duration = Duration::from_secs(3);

/// A membership request of etcd's API.
#[derive(Clone, Debug)]
pub enum MemberRequest {
    /// Adds a voter with these peer addresses.
    AddVoter(Vec<String>),
    /// Adds a learner with these peer addresses, which is promoted automatically if `true`.
    AddLearner(Vec<String>, bool),
    /// Removes a member.
    Remove(MemberId),
    /// Replaces a member's peer addresses.
    Update(MemberId, Vec<String>),
    /// Promotes a learner.
    Promote(MemberId),
}

/// The reason why an attempt to change the membership had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRejection {
    /// There is no such member.
    NotFound,
    /// The member to promote is not a learner.
    NotALearner,
    /// Another member has one of the peer addresses.
    AddressTaken,
    /// Too few of the resulting voters have ever started.
    NotEnoughStarted,
    /// Too few of the resulting voters are connected.
    Unhealthy,
    /// The resulting quorum would need this voter, which is degraded.
    NeedsDegradedVoter(MemberId),
    /// The leader rejected the change.
    Leader(Refusal),
}

impl MemberRejection {
    /// Whether a retry may succeed. `is_committed` is whether the configuration that the request
    /// was checked against is committed.
    #[must_use]
    pub fn is_transient(self, is_committed: bool) -> bool {
        let Self::Leader(refusal) = self else { return !is_committed };
        matches!(
            refusal,
            Refusal::Change(ChangeError::IdReused { .. } | ChangeError::AlreadyMember(_))
                | Refusal::NotLeader { .. }
                | Refusal::LogIncomplete
                | Refusal::LeaderChanged
                | Refusal::ChangePending { .. }
                | Refusal::TermNotCommitted
                | Refusal::Transferring { .. }
        )
    }
}

/// One server's view of the cluster.
pub struct MemberView<'a> {
    /// The configuration that is to be changed.
    pub members: &'a Members,
    /// Returns a member's name and addresses. A member that has ever started has a name.
    pub info: &'a dyn Fn(MemberId) -> MemberInfo,
    /// Whether a member is this server or is connected to it.
    pub reaches: &'a dyn Fn(MemberId) -> bool,
    /// The members that are stalled, or whose disks are nearly full.
    pub degraded_members: &'a [MemberId],
    /// The URL scheme of peer addresses that have none.
    pub peer_scheme: &'static str,
    /// The cluster version that this server has applied.
    pub cluster_version: u32,
}

impl MemberView<'_> {
    /// Returns the change to submit for a request.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn plan(&self, request: MemberRequest) -> Result<Change, MemberRejection> {
        match request {
            MemberRequest::AddVoter(addresses) => self.add(addresses, false, true),
            MemberRequest::AddLearner(addresses, promote) => self.add(addresses, true, promote),
            MemberRequest::Remove(id) => self.check_remove(id).map(|()| Change::Remove { id }),
            MemberRequest::Promote(id) => self.check_promote(id).map(|()| Change::Promote { id }),
            MemberRequest::Update(id, addresses) => {
                self.role(id)?;
                self.check_addresses(id, &addresses)?;
                let info = InfoUpdate { peer_addresses: Some(addresses), ..InfoUpdate::default() };
                Ok(Change::Update { id, info })
            }
        }
    }

    /// Plans the addition of a member. The connected voters must be a majority of the cluster
    /// enlarged by one voter: all of three, or four of five. A cluster with one voter is exempt. If
    /// the new member is a voter, the voters that have ever started must be such a majority too,
    /// unless it is the cluster's second voter.
    fn add(
        &self,
        peer_addresses: Vec<String>,
        is_learner: bool,
        promote: bool,
    ) -> Result<Change, MemberRejection> {
        let id = new_member_id(self.members, self.cluster_version);
        self.check_addresses(id, &peer_addresses)?;
        let (voters, started, running) = self.count_voters_except(id);
        let needed = majority(voters + 1);
        if !is_learner && started < needed.min(voters) {
            return Err(MemberRejection::NotEnoughStarted);
        }
        if voters > 1 && running < needed {
            return Err(MemberRejection::Unhealthy);
        }
        let info = MemberInfo { peer_addresses, ..MemberInfo::default() };
        // A new voter starts as a learner if the limits allow it, so that it does not count towards
        // the quorum before it has caught up.
        let can_be_promoted_later =
            voters < limits::VOTERS_MAX && self.members.learners().len() < limits::LEARNERS_MAX;
        Ok(if is_learner || can_be_promoted_later {
            Change::AddLearner { id, info, promote }
        } else {
            Change::AddVoter { id, info }
        })
    }

    /// Checks that no member other than `id` uses these addresses.
    fn check_addresses(&self, id: MemberId, addresses: &[String]) -> Result<(), MemberRejection> {
        let scheme = format!("{}://", self.peer_scheme);
        let others = self.members.ids().into_iter().filter(|other| *other != id);
        let mut taken = others.flat_map(|other| (self.info)(other).peer_addresses);
        let is_taken =
            taken.any(|taken| addresses.iter().any(|it| it == taken.trim_start_matches(&scheme)));
        if is_taken { Err(MemberRejection::AddressTaken) } else { Ok(()) }
    }

    /// Checks that a majority of the remaining voters has started and, unless `id` itself is down,
    /// is connected. Also checks that the new quorum needs no degraded voter.
    fn check_remove(&self, id: MemberId) -> Result<(), MemberRejection> {
        let (others, started, running) = self.count_voters_except(id);
        match self.role(id)? {
            MemberRole::Learner => Ok(()),
            _ if started < majority(others) => Err(MemberRejection::NotEnoughStarted),
            _ if (self.reaches)(id) && running < majority(others) => {
                Err(MemberRejection::Unhealthy)
            }
            _ => self.check_health_without(id),
        }
    }

    /// Checks that the healthy voters stay a majority without `id`. A degraded voter may be unable
    /// to commit anything, even the removal. If the quorum needs such a voter already, the removal
    /// is allowed, because it may be a part of the repair.
    fn check_health_without(&self, id: MemberId) -> Result<(), MemberRejection> {
        let voters = self.members.voters();
        let can_write = |voter| (self.reaches)(voter) && !self.degraded_members.contains(&voter);
        let writable_count = voters.iter().filter(|voter| can_write(**voter)).count();
        let loses_majority = can_write(id)
            && writable_count >= majority(voters.len())
            && writable_count - 1 < majority(voters.len() - 1);
        match voters.iter().find(|voter| (self.reaches)(**voter) && !can_write(**voter)) {
            Some(degraded) if loses_majority => Err(MemberRejection::NeedsDegradedVoter(*degraded)),
            _ => Ok(()),
        }
    }

    /// Checks that `id` is a learner, and that the started voters, including it, would be a
    /// majority.
    fn check_promote(&self, id: MemberId) -> Result<(), MemberRejection> {
        let (voters, started, _) = self.count_voters_except(id);
        match self.role(id)? {
            MemberRole::Learner if started + 1 >= majority(voters + 1) => Ok(()),
            MemberRole::Learner => Err(MemberRejection::NotEnoughStarted),
            _ => Err(MemberRejection::NotALearner),
        }
    }

    fn role(&self, id: MemberId) -> Result<MemberRole, MemberRejection> {
        self.members.role(id).ok_or(MemberRejection::NotFound)
    }

    /// Counts the voters other than `id`: all, those that have ever started, and those connected.
    fn count_voters_except(&self, id: MemberId) -> (usize, usize, usize) {
        let others = || self.members.voters().iter().copied().filter(move |other| *other != id);
        let started = others().filter(|other| !(self.info)(*other).name.is_empty());
        (others().count(), started.count(), others().filter(|other| (self.reaches)(*other)).count())
    }
}

/// The id for the next added member. Ids stay consecutive while an older build may lead, because it
/// would not reject a distant id that was chosen for a stale configuration.
pub(super) fn new_member_id(members: &Members, cluster_version: u32) -> MemberId {
    match cluster_version {
        VERSION_MEMBER_DIRECTORY.. => members.next_distinct_id(),
        _ => members.next_id(),
    }
}

/// The delay before a change or transfer is retried, or `None` if no time is left for that.
#[must_use]
pub fn retry_delay(time_left: Duration) -> Option<Duration> {
    (time_left > RETRY_INTERVAL).then_some(RETRY_INTERVAL)
}

/// Delays adding a member while a new cluster raises its version. Otherwise the cluster would stay
/// at version 1, which has no leases or users, until the added member starts.
#[must_use]
pub fn first_version_delay(cluster_version: u32, waited: Duration) -> Option<Duration> {
    (cluster_version <= 1 && waited < FIRST_VERSION_WAIT_MAX).then_some(RETRY_INTERVAL)
}

/// Whether `members` reflects the change, through this request or an equivalent one.
#[must_use]
pub fn is_in_effect(change: &Change, members: &Members) -> bool {
    let at = |id, addresses: &[String]| {
        members.info(id).is_some_and(|known| known.peer_addresses == addresses)
    };
    match change {
        Change::AddVoter { id, info } => members.is_voter(*id) && at(*id, &info.peer_addresses),
        Change::AddLearner { id, info, .. } => {
            members.contains(*id) && at(*id, &info.peer_addresses)
        }
        Change::Remove { id } => !members.contains(*id),
        Change::Promote { id } => members.is_voter(*id),
        Change::Demote { id } => members.learner(*id).is_some(),
        Change::Update { id, info } => members.info(*id).is_some_and(|known| {
            let mut updated = known.clone();
            info.apply(&mut updated);
            updated == *known
        }),
    }
}

/// The next step after a rejected leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferStep {
    /// The requested transfer has already happened.
    Done,
    /// The new leader is not known yet, the target is behind, or another transfer is pending.
    Retry,
    /// The rejection is final.
    Fail,
}

impl TransferStep {
    /// Classifies the rejection of a transfer to `to`, or to any voter if that is `None`.
    #[must_use]
    pub fn after(to: Option<MemberId>, refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotLeader { leader: Some(id) } if to.is_none_or(|to| to == id) => Self::Done,
            Refusal::NotLeader { leader: None }
            | Refusal::Transfer(TransferError::Behind(_) | TransferError::Pending(_)) => {
                Self::Retry
            }
            _ => Self::Fail,
        }
    }
}
