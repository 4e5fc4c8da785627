//! The status that the core thread publishes for the server's IO layer.
//!
//! Invariant: any value read here may be stale. Decisions based on it must also be correct for a
//! stale value.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use kvraft_base::{Index, Position};
use kvraft_kv::RequestLimits;
use kvraft_raft::{Membership, RoleName};
use kvraft_replica::{Stall, Unavailability};
use kvraft_store::{Directories, Space};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::driver::{Condition, ServerStatus};

/// The newest published state.
#[derive(Default)]
pub(crate) struct StatusCache {
    snapshot: Mutex<Option<ServerStatus>>,
    /// How many times the core has published its status. Changes only while `snapshot` is locked.
    publish_count: AtomicU64,
    /// A copy of the condition in `snapshot`, for tasks that wait for it to change.
    condition: watch::Sender<Condition>,
    /// A copy of the Raft term that can be read without a lock, because every response header needs
    /// it.
    term: AtomicU64,
    /// Copies of the request limits, which every write reads.
    request_size_bytes_max: AtomicUsize,
    txn_ops_max: AtomicUsize,
    /// Whether a leader is known. Health checks depend on this.
    leader_known: watch::Sender<bool>,
    members: watch::Sender<KnownMembers>,
    /// Whether this server was removed from the cluster, and so cannot serve requests.
    removed: AtomicBool,
    space: Mutex<Space>,
    /// The id that the cluster got when it was founded, and the data directory ids of the peers
    /// that this server has contacted.
    lineage: Mutex<(u64, Directories)>,
}

/// This server's view of the cluster membership.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownMembers {
    /// The configuration in force, which may still be undone.
    in_force: Option<Membership>,
    /// The latest configuration known to be committed.
    committed: Option<Membership>,
    /// The latest committed, non-joint configuration. Former members that are not in it are
    /// permanently removed.
    settled: Option<Membership>,
}

impl KnownMembers {
    /// The configuration in force; it may yet be undone.
    pub(crate) fn in_force(&self) -> &Membership {
        self.in_force.as_ref().expect(MEMBERS_ARE_KNOWN)
    }

    /// The latest committed configuration, or the initial one until a committed one is known.
    pub(crate) fn committed(&self) -> &Membership {
        self.committed.as_ref().expect(MEMBERS_ARE_KNOWN)
    }

    /// The latest committed configuration with no change in progress. Members missing from it can
    /// be treated as removed. `None` until one is known.
    pub(crate) fn settled(&self) -> Option<&Membership> {
        self.settled.as_ref()
    }

    /// Records a configuration that has taken effect or was committed.
    fn enter(&mut self, membership: &Membership) {
        if membership.committed || self.committed.is_none() {
            self.committed = Some(membership.clone());
        }
        // Exclude the initial configuration (index 0), because it has not gone through consensus.
        if !membership.is_pending() && membership.index > Index::ZERO {
            self.settled = Some(membership.clone());
        }
        self.in_force = Some(membership.clone());
    }
}

const MEMBERS_ARE_KNOWN: &str = "the membership is published before serving starts";

impl StatusCache {
    pub(crate) fn set_space(&self, space: Space) {
        *self.space.lock() = space;
    }

    pub(crate) fn space(&self) -> Space {
        *self.space.lock()
    }

    /// Stores the cluster's founding id and the peers' data directory ids, as returned by
    /// [`Node::lineage`](kvraft_replica::Node::lineage).
    pub(crate) fn set_lineage(&self, (founding, directories): (u64, &Directories)) {
        let mut known = self.lineage.lock();
        if (known.0, &known.1) != (founding, directories) {
            *known = (founding, directories.clone());
        }
    }

    pub(crate) fn lineage(&self) -> (u64, Directories) {
        self.lineage.lock().clone()
    }

    /// Replaces the status and its copies, and wakes the tasks that wait for a part that has
    /// changed.
    pub(crate) fn publish(&self, snapshot: ServerStatus) {
        self.term.store(snapshot.raft.term.0, Ordering::Relaxed);
        self.request_size_bytes_max.store(snapshot.limits.size_bytes_max, Ordering::Release);
        self.txn_ops_max.store(snapshot.limits.txn_ops_max, Ordering::Release);
        // A woken task reads the status, so the lock must be held until that is replaced too.
        let mut published = self.snapshot.lock();
        let leader_known = snapshot.raft.leader.is_some();
        self.leader_known
            .send_if_modified(|known| std::mem::replace(known, leader_known) != leader_known);
        self.publish_count.fetch_add(1, Ordering::Relaxed);
        if published.as_ref().is_none_or(|before| before.condition != snapshot.condition) {
            self.set_condition(snapshot.condition);
        }
        *published = Some(snapshot);
    }

    pub(crate) fn publish_count(&self) -> u64 {
        self.publish_count.load(Ordering::Relaxed)
    }

    /// Marks the core as blocked in the cached status. Does nothing if the core has published a new
    /// status since the caller read `publish_count`.
    pub(crate) fn mark_core_blocked(&self, publish_count: u64) {
        let mut published = self.snapshot.lock();
        let Some(status) = published.as_mut() else { return };
        if self.publish_count() != publish_count {
            return;
        }
        // Report a follower without a leader: a blocked core sends no heartbeats, so the other
        // voters, if any, have elected a new leader.
        status.raft.role = RoleName::Follower;
        status.raft.leader = None;
        status.condition.stall = Some(Stall::Core);
        status.condition.unavailability = Some(Unavailability::Stalled(Stall::Core));
        self.set_condition(status.condition);
    }

    fn set_condition(&self, condition: Condition) {
        let before = *self.condition.borrow();
        if before != condition {
            self.condition.send_replace(condition);
            condition.log_change(before);
        }
    }

    pub(crate) fn stall(&self) -> Option<Stall> {
        self.condition.borrow().stall
    }

    pub(crate) fn unavailability(&self) -> Option<Unavailability> {
        self.condition.borrow().unavailability
    }

    pub(crate) fn is_redirecting_for_stall(&self) -> bool {
        self.condition.borrow().redirecting_stall().is_some()
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.unavailability() == Some(Unavailability::CutOff)
    }

    /// Waits until this server is unavailable for a relevant cause, and returns that.
    pub(crate) async fn wait_until_unavailable(
        &self,
        is_relevant: impl Fn(Unavailability) -> bool,
    ) -> Unavailability {
        self.wait_for(|it| it.unavailability.filter(|cause| is_relevant(*cause))).await
    }

    /// Like [`Self::wait_until_unavailable`], for stalls only.
    pub(crate) async fn wait_until_stalled(&self, is_relevant: impl Fn(Stall) -> bool) -> Stall {
        self.wait_for(|it| it.redirecting_stall().filter(|stall| is_relevant(*stall))).await
    }

    pub(crate) async fn wait_until_cut_off(&self) {
        self.wait_until_unavailable(|cause| cause == Unavailability::CutOff).await;
    }

    pub(crate) async fn wait_until_available(&self) {
        self.wait_for(|it| it.unavailability.is_none().then_some(())).await;
    }

    async fn wait_for<T>(&self, find: impl Fn(&Condition) -> Option<T>) -> T {
        let mut condition = self.condition.subscribe();
        let found = condition.wait_for(|it| find(it).is_some()).await;
        found.ok().and_then(|it| find(&it)).expect("the status cache outlives this call")
    }

    pub(crate) fn condition(&self) -> watch::Receiver<Condition> {
        self.condition.subscribe()
    }

    /// The newest published state.
    pub(crate) fn snapshot(&self) -> ServerStatus {
        self.try_snapshot().expect("the core publishes before anything is served")
    }

    /// As [`Self::snapshot`], or `None` before the core has started.
    pub(crate) fn try_snapshot(&self) -> Option<ServerStatus> {
        self.snapshot.lock().clone()
    }

    pub(crate) fn request_limits(&self) -> RequestLimits {
        RequestLimits {
            size_bytes_max: self.request_size_bytes_max.load(Ordering::Acquire),
            txn_ops_max: self.txn_ops_max.load(Ordering::Acquire),
        }
    }

    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Stores the latest configuration. `removed` means that this server is permanently removed.
    pub(crate) fn set_members(&self, membership: &Membership, removed: bool) {
        self.removed.fetch_or(removed, Ordering::Relaxed);
        self.members.send_modify(|known| known.enter(membership));
    }

    /// Whether this server was removed from the cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Waits until this server is removed from the cluster.
    pub(crate) async fn removed(&self) {
        // An error means that the status cache was dropped, in which case there are no waiters.
        drop(self.members().wait_for(|_| self.is_removed()).await);
    }

    /// Stores the initial configuration, unless a newer one is already set.
    pub(crate) fn set_first_members(&self, membership: &Membership) {
        self.members.send_if_modified(|known| {
            let is_first = known.in_force.is_none();
            if is_first {
                known.enter(membership);
            }
            is_first
        });
    }

    /// Subscribes to the configuration in force and the latest committed one.
    pub(crate) fn members(&self) -> watch::Receiver<KnownMembers> {
        self.members.subscribe()
    }

    /// Whether a leader is known.
    pub(crate) fn has_leader(&self) -> bool {
        *self.leader_known.borrow()
    }

    /// Whether this server is a founding member with an empty log.
    pub(crate) fn is_new_founder(&self) -> bool {
        let raft = self.snapshot().raft;
        raft.last == Position::ZERO && raft.membership.members.is_voter(raft.id)
    }

    /// Subscribes to whether a leader is known.
    pub(crate) fn leader_known(&self) -> watch::Receiver<bool> {
        self.leader_known.subscribe()
    }
}

#[cfg(test)]
mod tests;
