//! What the core thread says about itself, for everyone at the edge to read.
//!
//! Invariant: what is read here may be old by the time it is looked at. Whoever decides by it must be
//! right with an old value, too.

use std::sync::{
    Condvar, Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use kvraft_base::{Index, Position};
use kvraft_kv::{AuthStatus, RequestLimits};
use kvraft_raft::{Membership, RoleName};
use kvraft_replica::Stall;
use kvraft_store::{Directories, Space};
use tokio::{sync::watch, time::Instant};

use crate::driver::{Condition, ServerStatus};

/// The newest published state.
#[derive(Default)]
pub(crate) struct Board {
    snapshot: Mutex<Option<ServerStatus>>,
    first: Condvar,
    /// Changes only while `snapshot` is locked.
    publish_count: AtomicU64,
    /// A copy of the snapshot's condition, for tasks that wait for a change.
    condition: watch::Sender<Condition>,
    /// Apart from the rest, since every response's header carries it.
    term: AtomicU64,
    /// Whether authentication is on (the lowest bit), and the revision of users and roles.
    auth: AtomicU64,
    /// Copies of the request limits, which every write reads.
    request_size_bytes_max: AtomicUsize,
    txn_ops_max: AtomicUsize,
    /// Whether a leader is known: what health is about.
    led: watch::Sender<bool>,
    /// When the last leader was lost, or the start; `None` while one is known.
    leaderless_since: Mutex<Option<Instant>>,
    /// One was known at some time since the start.
    has_been_led: AtomicBool,
    members: watch::Sender<KnownMembers>,
    /// This server is no member any more, and so cannot do anything for anybody.
    removed: AtomicBool,
    /// What the table takes.
    space: Mutex<Space>,
    /// The founding id and the directories of the peers that were met.
    lineage: Mutex<(u64, Directories)>,
}

/// Who takes part, as far as this server knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownMembers {
    /// In force, and perhaps not for long.
    in_force: Option<Membership>,
    /// The newest that is known to be committed: this one stays.
    committed: Option<Membership>,
    /// The newest that was committed and not joint: whoever is not in it and was once is gone.
    settled: Option<Membership>,
}

impl KnownMembers {
    /// The configuration in force; it may yet be undone.
    pub(crate) fn in_force(&self) -> &Membership {
        self.in_force.as_ref().expect(MEMBERS_ARE_KNOWN)
    }

    /// The newest that will not be undone. Until one is known, the one that this server has begun
    /// with.
    pub(crate) fn committed(&self) -> &Membership {
        self.committed.as_ref().expect(MEMBERS_ARE_KNOWN)
    }

    /// The newest by which somebody may be parted with: agreed on, and no change under way. `None`
    /// until one is known.
    pub(crate) fn settled(&self) -> Option<&Membership> {
        self.settled.as_ref()
    }

    fn enter(&mut self, membership: &Membership) {
        if membership.committed || self.committed.is_none() {
            self.committed = Some(membership.clone());
        }
        // The configuration that a server begins with was not agreed on by anybody.
        if !membership.is_pending() && Index::ZERO < membership.index {
            self.settled = Some(membership.clone());
        }
        self.in_force = Some(membership.clone());
    }
}

const MEMBERS_ARE_KNOWN: &str = "members are told before anything is served";

impl Board {
    /// Keeps how much room the table takes.
    pub(crate) fn set_space(&self, space: Space) {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner) = space;
    }

    /// How much room the table takes.
    pub(crate) fn space(&self) -> Space {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the result of [`Node::lineage`](kvraft_replica::Node::lineage).
    pub(crate) fn set_lineage(&self, (founding, directories): (u64, &Directories)) {
        let mut known = self.lineage.lock().unwrap_or_else(PoisonError::into_inner);
        if (known.0, &known.1) != (founding, directories) {
            *known = (founding, directories.clone());
        }
    }

    pub(crate) fn lineage(&self) -> (u64, Directories) {
        self.lineage.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces what was there.
    pub(crate) fn publish(&self, snapshot: ServerStatus) {
        self.term.store(snapshot.raft.term.0, Ordering::Relaxed);
        self.request_size_bytes_max.store(snapshot.limits.size_bytes_max, Ordering::Release);
        self.txn_ops_max.store(snapshot.limits.txn_ops_max, Ordering::Release);
        let led = snapshot.raft.leader.is_some();
        self.has_been_led.fetch_or(led, Ordering::Relaxed);
        let mut since = self.leaderless_since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = if led { None } else { since.or_else(|| Some(Instant::now())) };
        drop(since);
        self.led.send_if_modified(|known| std::mem::replace(known, led) != led);
        let mut published = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        self.publish_count.fetch_add(1, Ordering::Relaxed);
        if published.as_ref().is_none_or(|before| before.condition != snapshot.condition) {
            self.set_condition(snapshot.condition);
        }
        let before = published.replace(snapshot);
        drop(published);
        // Each call takes a system call, and there are many turns.
        if before.is_none() {
            self.first.notify_all();
        }
    }

    pub(crate) fn publish_count(&self) -> u64 {
        self.publish_count.load(Ordering::Relaxed)
    }

    /// Reports a blocked core, unless it has published again since `publish_count`.
    pub(crate) fn mark_core_blocked(&self, publish_count: u64) {
        let mut published = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(status) = published.as_mut() else { return };
        if self.publish_count() != publish_count {
            return;
        }
        // A blocked core sends no heartbeats, so any other voters have elected a new leader.
        (status.raft.role, status.raft.leader) = (RoleName::Follower, None);
        status.condition.stall = Some(Stall::Core);
        status.condition.is_stepping_aside = true;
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

    /// Returns as soon as this server steps aside for a cause that `is_relevant` accepts.
    pub(crate) async fn stepping_aside(&self, is_relevant: impl Fn(Stall) -> bool) -> Stall {
        let cause =
            |it: &Condition| it.stall.filter(|stall| it.is_stepping_aside && is_relevant(*stall));
        let mut condition = self.condition.subscribe();
        let found = condition.wait_for(|it| cause(it).is_some()).await;
        found.ok().and_then(|it| cause(&it)).expect("the board outlives this call")
    }

    /// The newest published state.
    pub(crate) fn snapshot(&self) -> ServerStatus {
        let snapshot = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        snapshot.clone().expect("the core publishes before anything is served")
    }

    /// Returns when the core has published for the first time, which is the first thing it does.
    pub(crate) fn wait_for_first(&self) {
        let guard = self.snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        let published = self.first.wait_while(guard, |snapshot| snapshot.is_none());
        drop(published.unwrap_or_else(PoisonError::into_inner));
    }

    /// Users or roles have changed. Called before anything that came after is answered or told.
    pub(crate) fn set_auth_status(&self, status: AuthStatus) {
        self.auth.store(status.revision << 1 | u64::from(status.enabled), Ordering::Release);
    }

    /// Whether authentication is on, and at which revision users and roles are. What this server
    /// answers or tells is never newer than that.
    pub(crate) fn auth_status(&self) -> AuthStatus {
        let auth = self.auth.load(Ordering::Acquire);
        AuthStatus { enabled: auth & 1 == 1, revision: auth >> 1 }
    }

    /// Returns the request limits of the cluster.
    pub(crate) fn request_limits(&self) -> RequestLimits {
        RequestLimits {
            size_bytes_max: self.request_size_bytes_max.load(Ordering::Acquire),
            txn_ops_max: self.txn_ops_max.load(Ordering::Acquire),
        }
    }

    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// Keeps the newest configuration; `removed` says that this server is not in it for good.
    pub(crate) fn set_members(&self, membership: &Membership, removed: bool) {
        self.removed.fetch_or(removed, Ordering::Relaxed);
        self.members.send_modify(|known| known.enter(membership));
    }

    /// Whether this server is no member any more.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Returns when this server is no member any more.
    pub(crate) async fn removed(&self) {
        // An error means that the board is gone, and nobody waits then.
        drop(self.members().wait_for(|_| self.is_removed()).await);
    }

    /// Keeps the configuration that a server begins with, unless a newer one has come already.
    pub(crate) fn set_first_members(&self, membership: &Membership) {
        self.members.send_if_modified(|known| {
            let first = known.in_force.is_none();
            if first {
                known.enter(membership);
            }
            first
        });
    }

    /// The configuration in force and the newest committed one, now and whenever they change.
    pub(crate) fn members(&self) -> watch::Receiver<KnownMembers> {
        self.members.subscribe()
    }

    /// Whether a leader is known.
    pub(crate) fn is_led(&self) -> bool {
        *self.led.borrow()
    }

    /// Since when no leader is known; `None` while one is.
    pub(crate) fn leaderless_since(&self) -> Option<Instant> {
        *self.leaderless_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a leader was known at some time since the start.
    pub(crate) fn has_been_led(&self) -> bool {
        self.has_been_led.load(Ordering::Relaxed)
    }

    /// Whether this server has joined a cluster and knows nothing of its state yet: whoever joins
    /// begins as a learner, and the first servers of a cluster as voters.
    pub(crate) fn awaits_first_state(&self) -> bool {
        let raft = self.snapshot().raft;
        raft.applied == Index::ZERO && raft.membership.members.learner(raft.id).is_some()
    }

    /// Whether this server is among the first of a cluster, and has nothing in its log yet.
    pub(crate) fn is_new_founder(&self) -> bool {
        let raft = self.snapshot().raft;
        raft.last == Position::ZERO && raft.membership.members.is_voter(raft.id)
    }

    /// Tells when a leader becomes known or unknown.
    pub(crate) fn led(&self) -> watch::Receiver<bool> {
        self.led.subscribe()
    }
}
