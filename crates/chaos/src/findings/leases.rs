//! Detects keys that expired with their lease and were not registered again.

use std::time::Duration;

use super::{
    Evidence, Finding, Mistake, RECOVERY_TIME,
    log::{Call, Lease, Log, Put, directory, quoted},
};

/// The time after a lease is lost within which all keep-alives that a fault had delayed are
/// rejected. A later rejection shows that the program is still renewing the lease.
const QUEUE_DRAIN_TIME: Duration = Duration::from_secs(2);

/// Maximum number of lost leases that are checked. Each check scans the recorded calls.
const LEASE_COUNT_MAX: usize = 100;

pub(super) fn detect(log: &Log) -> Vec<Finding> {
    let lost = log.leases.iter().filter(|(_, lease)| lease.lost.is_some());
    lost.take(LEASE_COUNT_MAX).filter_map(|(id, lease)| check(log, *id, lease)).collect()
}

fn check(log: &Log, id: i64, lease: &Lease) -> Option<Finding> {
    let (lost_at, connection) = lease.lost?;
    // Skip leases of locks and elections: a program is right not to recreate those keys.
    if log.calls.iter().any(|call| call.lock.as_ref().is_some_and(|lock| lock.1 == id)) {
        return None;
    }
    let (call, put) = log.calls.iter().find_map(|call| {
        call.applied().filter(|reply| !reply.is_lost)?;
        Some((call, call.puts.iter().find(|put| put.lease == id)?))
    })?;
    let later = log.calls_since(call.sent_at);
    if later.iter().any(|call| replaces(call, put, lease)) {
        return None;
    }
    let deregistered = later.iter().find(|call| call.releases(&put.key, id));
    let until = log.alive_until(connection).min(deregistered.map_or(log.end, |it| it.sent_at));
    // Allow an extra TTL for recovery, because some programs check only once per TTL that their key
    // still exists.
    if log.undisturbed(lost_at..until) < RECOVERY_TIME + lease.ttl {
        return None;
    }
    let key = quoted(&put.key);
    let text = format!("lease {id:x} expired while the program was renewing it");
    let mut evidence = vec![call.evidence(), Evidence { at: lost_at, text }];
    let renewed_in_vain = lease.rejected_at.filter(|at| *at >= lost_at + QUEUE_DRAIN_TIME);
    let summary = if let Some(at) = renewed_in_vain {
        evidence.push(Evidence { at, text: format!("keep-alive for lease {id:x}: TTL 0") });
        format!("The program kept renewing an expired lease, and never put {key} again.")
    } else {
        format!("The program kept running after its lease expired, but never put {key} again.")
    };
    evidence.push(Evidence { at: until, text: format!("{key} is still missing") });
    Some(Mistake::LostRegistration.finding(renewed_in_vain.is_some(), summary, evidence))
}

/// Whether a call tries to recreate `lost`, a key that expired with its lease. The new key may
/// differ, because many libraries put the lease's id into it.
fn replaces(call: &Call, lost: &Put, lease: &Lease) -> bool {
    call.puts.iter().filter(|put| put.lease != lost.lease).any(|put| {
        let is_new_sibling =
            directory(&put.key) == directory(&lost.key) && call.sent_at > lease.renewed_at;
        put.key == lost.key || (put.lease != 0 && (is_new_sibling || put.value == lost.value))
    })
}
