//! Keys attached to leases: a put of `lock-1` attaches the key to the lease of lock 1, and the key
//! is deleted when that lease ends.

use bytes::Bytes;
use kvraft_base::LeaseId;
use kvraft_history::Action;
use kvraft_kv::Request;

use crate::{plan::Intent, types::ClusterConfig, workloads::locks::LOCK_COUNT};

/// The key of a lock.
pub(super) fn key_of(lease: LeaseId) -> Bytes {
    format!("lock-{lease}").into()
}

/// The lease that a put of this key uses, or 0 for none.
fn lease_of(key: &[u8]) -> LeaseId {
    (1..=LOCK_COUNT).map(LeaseId).find(|lease| key_of(*lease) == key).unwrap_or(LeaseId::NONE)
}

/// Attaches the lease to a put of a leased key.
pub(super) fn attach(request: &mut Request) {
    if let Request::Put(put) = request {
        put.lease = lease_of(&put.key);
    }
}

/// Fails if a transaction puts a leased key, because the branch taken would determine whether the
/// key has a lease.
pub(crate) fn validate_intent(intent: &Intent, config: &ClusterConfig) -> Result<(), String> {
    let is_leased = |action: &Action| matches!(action, Action::Put { key, .. } if lease_of(key) != LeaseId::NONE);
    if !config.has_leased_keys()
        || matches!(intent, Intent::One(_))
        || !intent.actions().iter().any(is_leased)
    {
        return Ok(());
    }
    Err("with `lock-holders`, keys such as `lock-1` are attached to leases: put them outside \
         transactions"
        .to_owned())
}
