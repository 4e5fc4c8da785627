//! Detects keys that expired with their lease and were not registered again.

use std::time::Duration;

use super::{
    Evidence, Finding, Mistake, RECOVERY_TIME,
    log::{Call, Lease, Log, Put, directory, quoted},
};

/// Keep-alives that were queued during a delay are all rejected within this time.
const QUEUE_DRAIN_TIME: Duration = Duration::from_secs(2);

/// Bounds the analysis, which scans the calls for each lost lease.
const LEASE_COUNT_MAX: usize = 100;

pub(super) fn detect(log: &Log) -> Vec<Finding> {
    let lost = log.leases.iter().filter(|(_, lease)| lease.lost.is_some());
    lost.take(LEASE_COUNT_MAX).filter_map(|(id, lease)| check(log, *id, lease)).collect()
}

fn check(log: &Log, id: i64, lease: &Lease) -> Option<Finding> {
    let (lost_at, connection) = lease.lost?;
    // The keys of a former lock holder or leader must not come back.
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
    // Some programs only check their registration once per TTL.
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

/// Whether a call tries to register `lost` again. The new key may differ, because many libraries
/// put the lease's id into it.
fn replaces(call: &Call, lost: &Put, lease: &Lease) -> bool {
    call.puts.iter().filter(|put| put.lease != lost.lease).any(|put| {
        let is_new_sibling =
            directory(&put.key) == directory(&lost.key) && call.sent_at > lease.renewed_at;
        put.key == lost.key || (put.lease != 0 && (is_new_sibling || put.value == lost.value))
    })
}
