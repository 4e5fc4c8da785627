//! Detects keys that expired with a lease that a client was renewing, and did not return.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use super::{
    Cases, Evidence, Ignored, Offence, Outcome, RECOVERY_TIME, RESPONSE_TIME_MAX,
    clients::ProcessId,
    coverage::Obstacle,
    keys::{directory, pattern, quoted},
    locks::Claims,
    log::{Call, Lease, Log, Put, Sender},
};

/// Some clients check their key only once per TTL. They are assumed to do so at least this often,
/// or with each keep-alive.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(8);

/// A revocation or deletion this soon after the client could know of a lease's loss is a cleanup,
/// not a deregistration.
const CLEANUP_TIME: Duration = Duration::from_secs(1);

/// Maximum number of lost leases, and of keys per lease, that are checked. Each check scans the
/// recorded calls.
const CHECK_COUNT_MAX: usize = 50;

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let claims = Claims::new(log);
    let mut keys: BTreeMap<i64, BTreeMap<&Bytes, (&Call, &Put)>> = BTreeMap::new();
    for call in log.calls.iter().filter(|call| call.applied().is_some_and(|it| !it.is_lost)) {
        for put in call.puts.iter().filter(|put| put.lease != 0 && !claims.is_exclusive(call, put))
        {
            keys.entry(put.lease).or_default().insert(&put.key, (call, put));
        }
    }
    let renewed = keys.iter().filter_map(|(id, keys)| {
        Some((log.leases.get(id).filter(|lease| lease.last_request.is_some())?, keys))
    });
    let obstacle = match renewed.clone().next() {
        Some(_) => Obstacle::NoFault("no lease of a registered key expired", "expire-lease"),
        None => Obstacle::Unused("renewed no lease of a key, except for locks"),
    };
    let is_pending = renewed.clone().any(|(lease, keys)| may_be_abandoned(log, lease, keys));
    let (injected, others): (Vec<_>, Vec<_>) =
        renewed.partition(|(lease, _)| lease.expired_at.is_some());
    let leases = injected.into_iter().chain(others);
    let mut losses = leases.filter_map(|(lease, keys)| Some((Loss::new(log, lease, keys)?, keys)));
    let mut outcomes = Vec::new();
    for (mut loss, keys) in losses.by_ref().take(CHECK_COUNT_MAX) {
        let keys =
            keys.values().filter(|(_, put)| !ignored.contains(&put.key)).take(CHECK_COUNT_MAX);
        outcomes.extend(keys.filter_map(|(call, put)| loss.judge(call, put)));
    }
    outcomes.extend(losses.next().map(|_| Outcome::Undecided(Obstacle::TooManyCases)));
    outcomes.extend(is_pending.then_some(Outcome::Pending));
    Cases { outcomes, obstacle }
}

/// Whether the last keep-alive of a running client has failed, and its lease has yet to expire.
fn may_be_abandoned(log: &Log, lease: &Lease, keys: &BTreeMap<&Bytes, (&Call, &Put)>) -> bool {
    let Some((sent_at, renewer)) = lease.last_request else { return false };
    let has_failed = sent_at > lease.renewed_at && sent_at + RESPONSE_TIME_MAX < log.end;
    has_failed
        && !lease.is_lost()
        && log.departure(renewer).is_none()
        && keys.values().take(CHECK_COUNT_MAX).any(|(call, put)| is_present(log, call, put))
}

/// How long a client may take to recover once it can know that `lease` is lost.
pub(super) fn patience(lease: &Lease) -> Duration {
    let interval = lease.interval.unwrap_or(lease.ttl / 2).min(lease.ttl);
    RECOVERY_TIME + interval.max(lease.ttl.min(CHECK_INTERVAL_MAX))
}

/// The expiry of a lease whose last keep-alive failed.
struct Loss<'a> {
    log: &'a Log,
    lease: &'a Lease,
    renewer: Sender,
    /// The process that is responsible for the lease's keys.
    owner: ProcessId,
    lost_at: Duration,
    /// The new keys that already count as the replacement of a lost one.
    replacements: BTreeSet<&'a Bytes>,
}

impl<'a> Loss<'a> {
    fn new(log: &'a Log, lease: &'a Lease, keys: &BTreeMap<&Bytes, (&Call, &Put)>) -> Option<Self> {
        let (_, renewer) = lease.last_request.filter(|(at, _)| *at > lease.renewed_at)?;
        let rejected_at = lease.rejected.as_ref().map(|rejected| rejected.start);
        let expiry = || keys.values().find_map(|(call, put)| expiry(log, call, put));
        let lost_at = lease.expired_at.into_iter().chain(rejected_at).min().or_else(expiry)?;
        let users = lease.users.iter().copied();
        let owner = log.processes.common_ancestor(users).unwrap_or(renewer.process);
        let owner = log.processes.owner(owner);
        Some(Self { log, lease, renewer, owner, lost_at, replacements: BTreeSet::new() })
    }

    fn is_own(&self, call: &Call) -> bool {
        self.log.processes.descends_from(call.sender.process, self.owner)
    }

    /// Returns `None` if the client no longer wanted the key when its lease expired.
    fn judge(&mut self, call: &'a Call, put: &'a Put) -> Option<Outcome> {
        let Self { log, lease, owner, lost_at, .. } = *self;
        let known_at = lease.known_lost_at().max(lost_at);
        let release = log.calls_since(call.sent_at).iter().find(|it| {
            let is_cleanup =
                call.claim.is_none() && (known_at..known_at + CLEANUP_TIME).contains(&it.sent_at);
            it.releases(&put.key, put.lease) && !is_cleanup && !std::ptr::eq(*it, call)
        });
        if release.is_some_and(|it| it.sent_at < lost_at) {
            return None;
        }
        let text = format!("lease {:x} expired while the program was renewing it", put.lease);
        let mut evidence = vec![call.evidence(log), Evidence { at: lost_at, text }];
        let mut since = known_at;
        let mut last = (call, put);
        while let Some((call, put)) = self.successor(last) {
            // A key that returns on a lease that is never renewed expires again.
            let is_renewed = log.leases.get(&put.lease).is_none_or(|it| it.last_request.is_some());
            if is_renewed {
                return Some(Outcome::Passed);
            }
            let Some(at) = expiry(log, call, put) else {
                let is_doomed = is_present(log, call, put) && self.end().is_none();
                return Some(if is_doomed { Outcome::Pending } else { Outcome::Passed });
            };
            since = at;
            last = (call, put);
            let text = format!("lease {:x} expired without any keep-alive", put.lease);
            evidence.truncate(2);
            evidence.extend([call.evidence(log), Evidence { at, text }]);
        }
        let end = self.end().into_iter().chain(release.map(|it| it.sent_at)).min();
        let until = end.unwrap_or(log.end);
        let key = quoted(&last.1.key);
        if log.undisturbed(self.renewer.process, since..until) < patience(lease) {
            return Some(match (release, end) {
                (Some(_), _) => Outcome::Passed,
                (None, Some(_)) => Outcome::of_departure(log),
                (None, None) => Outcome::Pending,
            });
        }
        let rejected = lease.rejected.as_ref().filter(|it| it.end > it.start + CLEANUP_TIME);
        let summary = if let Some(rejected) = rejected {
            let text = format!("keep-alive for lease {:x}: TTL 0", put.lease);
            evidence.push(Evidence { at: rejected.end, text });
            format!("The program kept renewing an expired lease, and {key} stayed missing.")
        } else {
            format!("The program kept running after its lease expired, but {key} stayed missing.")
        };
        evidence.push(Evidence { at: until, text: format!("{key} is still missing") });
        let key = put.key.clone();
        Some(Outcome::Failed(Offence {
            is_proven: true,
            process: owner,
            key,
            summary,
            evidence,
            culprit: last.0.evidence(log),
        }))
    }

    /// The time at which the client exited or closed its connection, if it did.
    fn end(&self) -> Option<Duration> {
        match self.owner == self.renewer.process {
            true => self.log.departure(self.renewer),
            false => self.log.exit(self.owner),
        }
    }

    /// Finds the put that restored a lost key. Any client may put the same key again. The owner may
    /// also choose a new one, because many libraries put the lease's id into the key.
    fn successor(&mut self, (call, lost): (&Call, &Put)) -> Option<(&'a Call, &'a Put)> {
        let log = self.log;
        let later = log.calls_since(call.sent_at).iter().filter(|it| it.sent_at > call.sent_at);
        let puts = later.flat_map(|call| call.puts.iter().map(move |put| (call, put)));
        let mut puts =
            puts.filter(|(call, put)| put.lease != lost.lease && is_stored(log, call, put));
        let is_new = |call: &Call, key: &Bytes| {
            let mut earlier = log.calls.iter().take_while(|it| it.sent_at < call.sent_at);
            !earlier.any(|it| it.applied().is_some() && it.puts.iter().any(|put| put.key == key))
        };
        let is_similar = |put: &Put| {
            put.value == lost.value
                || directory(&put.key) == directory(&lost.key)
                || pattern(&put.key) == pattern(&lost.key)
        };
        let same = puts.clone().find(|(_, put)| put.key == lost.key);
        let found = same.or_else(|| {
            puts.find(|(call, put)| {
                put.lease != 0
                    && call.sent_at > self.lease.renewed_at
                    && self.is_own(call)
                    && is_similar(put)
                    && !self.replacements.contains(&put.key)
                    && is_new(call, &put.key)
            })
        })?;
        self.replacements.insert(&found.1.key);
        Some(found)
    }
}

/// Whether the put took effect, even if the call has no response.
fn is_stored(log: &Log, call: &Call, put: &Put) -> bool {
    let mut later = log.changes_from(call.revision_seen).iter();
    call.applied().is_some()
        || (call.reply.is_none() && later.any(|it| it.key == put.key && it.lease == put.lease))
}

/// Whether the key is still attached to the lease of this put.
fn is_present(log: &Log, call: &Call, put: &Put) -> bool {
    let last = log.changes_from(call.revision_seen).iter().rfind(|it| it.key == put.key);
    last.is_some_and(|change| !change.is_delete && change.lease == put.lease)
}

/// The time at which the key of this put was deleted, unless a request deleted or replaced it.
fn expiry(log: &Log, call: &Call, put: &Put) -> Option<Duration> {
    let changes = log.changes_from(call.revision_seen).iter().filter(|it| it.key == put.key);
    let mut changes = changes.skip_while(|it| it.lease != put.lease);
    let end = changes.find(|it| it.is_delete || it.lease != put.lease).filter(|it| it.is_delete)?;
    let mut calls = log.calls_since(call.sent_at).iter().take_while(|it| it.sent_at < end.at);
    (!calls.any(|it| it.releases(&put.key, put.lease))).then_some(end.at)
}
