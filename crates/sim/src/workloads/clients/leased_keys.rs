//! Keys attached to leases: a put of `lock-1` attaches the key to the lease of lock 1, and the key
//! is deleted when that lease ends.
//!
//! The history records the deletion as an operation of client 0, at the moment when the first
//! server applies the end of the lease. No client can have observed the deletion earlier, and every
//! later request must observe it.

use bytes::Bytes;
use kvraft_base::{Index, LeaseId};
use kvraft_history::{Action, Answer, OpName, Operation, Outcome, Seen};
use kvraft_kv::Request;

use crate::plan::Intent;
use crate::{types::config::ClusterConfig, workloads::locks::LOCK_COUNT, world::World};

/// The key prefix before a lock's number.
const PREFIX: &[u8] = b"lock-";

/// The client id of the cluster itself in a history. Real clients start at 1.
pub(crate) const CLUSTER_CLIENT: u64 = 0;

/// The leases that one log entry expired or revoked.
#[derive(Debug)]
pub(crate) struct LeaseEnd {
    pub(crate) index: Index,
    pub(crate) leases: Vec<LeaseId>,
    /// The store's revision after the entry.
    pub(crate) revision: i64,
    /// The keys deleted with the leases.
    pub(crate) deleted: Vec<Bytes>,
}

/// The key of a lock.
pub(crate) fn key_of(lease: LeaseId) -> Bytes {
    [PREFIX, lease.to_string().as_bytes()].concat().into()
}

/// The lease that a put of this key uses, or 0 for none.
pub(crate) fn lease_of(key: &[u8]) -> LeaseId {
    (1..=LOCK_COUNT).map(LeaseId).find(|lease| key_of(*lease) == key).unwrap_or(LeaseId::NONE)
}

/// Attaches the lease to a put of a leased key.
pub(crate) fn attach(request: &mut Request) {
    if let Request::Put(put) = request {
        put.lease = lease_of(&put.key);
    }
}

/// Fails if a transaction puts a leased key, because the branch taken would determine whether the
/// key has a lease.
pub(crate) fn validate(intent: &Intent) -> Result<(), String> {
    if let Intent::One(_) = intent {
        return Ok(());
    }
    let is_leased = |action: &Action| matches!(action, Action::Put { key, .. } if lease_of(key) != LeaseId::NONE);
    if !intent.actions().iter().any(is_leased) {
        return Ok(());
    }
    Err("with `lock-holders`, keys such as `lock-1` are attached to leases: put them outside \
         transactions"
        .to_owned())
}

impl ClusterConfig {
    /// Whether some keys have leases. False in runs with authentication, where using a lease would
    /// require permission for all its keys.
    pub(crate) fn has_leased_keys(&self) -> bool {
        self.holders > 0 && !self.accounts
    }
}

impl World {
    pub(crate) fn on_lease_end(&mut self, end: &LeaseEnd) {
        let locks = end.leases.iter().copied().filter(|lease| lease.0 <= LOCK_COUNT);
        let keys: Vec<Bytes> = locks.map(key_of).collect();
        if !self.config.has_leased_keys() || keys.is_empty() {
            return;
        }
        self.sometimes.leased_keys_ended += end.deleted.len() as u64;
        let answer = |key| Answer::Deleted(i64::from(end.deleted.contains(key)));
        let answers = keys.iter().map(answer).collect();
        let mut actions: Vec<Action> =
            keys.into_iter().map(|key| Action::Delete { key, end: None }).collect();
        let operation = match actions.pop() {
            Some(action) if actions.is_empty() => Operation::One(action),
            last => {
                actions.extend(last);
                Operation::Txn { conditions: Vec::new(), then: actions, otherwise: Vec::new() }
            }
        };
        let name = OpName { client: CLUSTER_CLIENT, op: end.index.0 };
        let seen = Seen { revision: end.revision, succeeded: true, answers };
        self.evidence.history.invoke(self.now, name, operation);
        self.evidence.history.complete(self.now, name, Outcome::Ok(seen));
        self.evidence.lease_ends.insert(end.index, name);
    }
}
