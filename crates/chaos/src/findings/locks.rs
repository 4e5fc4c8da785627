//! Detects writes of a client that had lost its lock.
//!
//! Requests do not state which keys a lock protects. A key counts as protected if the lock's
//! contenders write it only after they have acquired the lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Cases, Evidence, Ignored, Offence, Outcome, RECOVERY_TIME,
    clients::ProcessId,
    coverage::Obstacle,
    keys::{directory, pattern, quoted},
    log::{Call, Change, Log, Put},
};

/// Maximum number of lost locks, and of written keys per loss, that are checked. Each check scans
/// the recorded calls.
const CHECK_COUNT_MAX: usize = 20;

/// Maximum number of writes of one key with which a former holder records that it has stepped down.
const STEP_DOWN_WRITE_COUNT_MAX: usize = 2;

/// The life of one client's lock key.
struct Claim<'a> {
    request: &'a Call,
    key: &'a Bytes,
    lease: i64,
    /// The revisions in which the claim held the lock. It is empty if the claim only waited.
    tenure: Range<i64>,
    deletion: Option<&'a Change>,
    /// The time at which the client first tried to release the lock.
    released_at: Option<Duration>,
}

impl Claim<'_> {
    /// Whether the client had requested the lock, and not released it, when it sent `call`.
    fn is_open_at(&self, call: &Call) -> bool {
        self.request.sent_at < call.sent_at && self.released_at.is_none_or(|at| call.sent_at <= at)
    }
}

#[derive(Default)]
struct Lock<'a> {
    /// All calls that tried to create a key of the lock.
    requests: Vec<&'a Call>,
    /// The claims in order of creation.
    claims: Vec<Claim<'a>>,
}

/// The keys that were created only if absent, by the name of their lock.
pub(super) struct Claims<'a> {
    /// Excludes the names for which nothing shows that they are locks, and not registrations.
    locks: BTreeMap<&'a [u8], Lock<'a>>,
    /// The time at which each lease was first used for a lock.
    lock_leases: BTreeMap<i64, Duration>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(log: &'a Log) -> Self {
        let mut locks = BTreeMap::<_, Lock<'_>>::new();
        let mut requests = BTreeMap::new();
        for call in &log.calls {
            let Some((key, lease)) = &call.claim else { continue };
            locks.entry(log.lock_name(key)).or_default().requests.push(call);
            requests.entry((key, *lease)).or_insert_with(Vec::new).push(call);
        }
        let mut live = BTreeMap::<&Bytes, usize>::new();
        for change in &log.changes {
            let Change { key, lease, revision, .. } = change;
            let Some(Lock { claims, .. }) = locks.get_mut(log.lock_name(key)) else { continue };
            if change.is_delete {
                if let Some(claim) = live.remove(key).map(|index| &mut claims[index]) {
                    claim.tenure.end = *revision;
                    claim.deletion = Some(change);
                }
            } else if !live.contains_key(key)
                && let Some(calls) = requests.get(&(key, *lease))
            {
                let count = calls.partition_point(|call| call.revision_seen < *revision);
                let request = calls[count.saturating_sub(1)];
                let tenure = *revision..i64::MAX;
                let mut later = log.calls_of(request.sender.process, request.sent_at).skip(1);
                let released_at = later.find(|it| it.releases(key, *lease)).map(|it| it.sent_at);
                live.insert(key, claims.len());
                claims.push(Claim {
                    request,
                    key,
                    lease: *lease,
                    tenure,
                    deletion: None,
                    released_at,
                });
            }
        }
        locks.retain(|name, lock| log.queues.contains(*name) || lock.is_contended(log));
        let mut lock_leases = BTreeMap::new();
        for lock in locks.values_mut() {
            let mut free_from = 0;
            for Claim { tenure, .. } in &mut lock.claims {
                tenure.start = tenure.start.max(free_from);
                free_from = free_from.max(tenure.end);
            }
            for (call, (_, lease)) in
                lock.requests.iter().filter_map(|it| Some((it, it.claim.as_ref()?)))
            {
                lock_leases.entry(*lease).or_insert(call.sent_at);
            }
        }
        Self { locks, lock_leases }
    }

    /// Whether the client sent `call` under a lock, which it may have lost by then.
    pub(super) fn covers(&self, log: &Log, call: &Call) -> bool {
        self.locks.values().any(|lock| lock.claim_of(log, call).is_some())
    }

    /// Whether a leased put creates a lock's key, or a key that depends on that lock. Its client is
    /// right not to restore it.
    pub(super) fn is_exclusive(&self, call: &Call, put: &Put) -> bool {
        self.lock_leases.get(&put.lease).is_some_and(|since| *since <= call.sent_at)
    }
}

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let claims = Claims::new(log);
    let all = claims
        .locks
        .iter()
        .flat_map(|(name, lock)| lock.claims.iter().map(move |claim| (*name, lock, claim)));
    let (injected, others): (Vec<_>, Vec<_>) = all.partition(|(_, _, claim)| {
        log.leases.get(&claim.lease).is_some_and(|lease| lease.expired_at.is_some())
    });
    let ordered = injected.into_iter().chain(others);
    let mut judged = ordered
        .filter_map(|(name, lock, claim)| LostClaim::new(log, name, lock, claim)?.judge(ignored));
    let mut outcomes: Vec<_> = judged.by_ref().take(CHECK_COUNT_MAX).collect();
    outcomes.extend(judged.next().map(|_| Outcome::Undecided(Obstacle::TooManyCases)));
    let is_delayed = |call: &Call| call.is_delayed_past_expiry;
    let obstacle = match log.calls.iter().any(|call| call.claim.is_some()) {
        false => Obstacle::Unused("took no lock"),
        true if log.is_blind => Obstacle::NoHistory,
        true if claims.locks.is_empty() && log.calls.iter().any(is_delayed) => {
            Obstacle::NoSuccessor
        }
        true => Obstacle::NoFault("no holder lost its lock while it was writing", "expire-lease"),
    };
    Cases { outcomes, obstacle }
}

/// Whether `call` comes from the client that sent `request`, or from a command that runs under it,
/// as with `etcdctl lock NAME COMMAND`.
pub(crate) fn acts_under(log: &Log, call: ProcessId, request: ProcessId) -> bool {
    log.processes.is_same_client(call, request) || log.processes.descends_from(call, request)
}

impl<'a> Lock<'a> {
    /// Whether the key was released or wanted by several clients, which a registration is not.
    fn is_contended(&self, log: &Log) -> bool {
        let first = self.requests[0];
        let is_rival = |call: &&Call| {
            let is_refused = call.reply.is_some_and(|it| !it.has_written);
            !log.processes.is_same_client(first.sender.process, call.sender.process)
                || (is_refused && self.claims.iter().all(|it| it.request.claim != call.claim))
        };
        let is_released = |it: &Claim<'_>| {
            it.released_at.is_some_and(|at| it.deletion.is_some_and(|deletion| at < deletion.at))
        };
        self.requests.iter().any(is_rival) || self.claims.iter().any(is_released)
    }

    /// The claims under which the sender of `call` may have sent it, latest first.
    fn open_claims(&self, log: &Log, call: &Call) -> impl Iterator<Item = &Claim<'a>> {
        let is_own =
            |it: &Claim<'_>| acts_under(log, call.sender.process, it.request.sender.process);
        self.claims.iter().rev().filter(move |it| it.is_open_at(call) && is_own(it))
    }

    /// The claim under which `call` was sent: one that held the lock at that time, or else the
    /// client's last one that was lost.
    fn claim_of(&self, log: &Log, call: &Call) -> Option<&Claim<'a>> {
        let held = self.open_claims(log, call).find(|it| it.tenure.contains(&call.revision_seen));
        let lost = || self.open_claims(log, call).find(|it| it.tenure.end <= call.revision_seen);
        // The holder's write can be applied before any response shows that it acquired the lock.
        let acquired = || {
            if call.is_delayed_past_expiry {
                return None;
            }
            let revision = call.applied()?.revision;
            self.open_claims(log, call).find(|it| it.tenure.contains(&revision))
        };
        held.or_else(acquired).or_else(lost)
    }
}

/// The keys without a lease that a call changed, and the lock keys that it deleted or replaced.
fn written_keys<'a>(log: &'a Log, call: &Call, lock_key: &[u8]) -> Vec<&'a Change> {
    if call.claim.is_some() {
        return Vec::new();
    }
    let Some(reply) = call.applied() else { return Vec::new() };
    let changes = log.changes_from(reply.revision).iter();
    let changes = changes.take_while(|change| change.revision == reply.revision);
    changes.filter(|change| change.lease == 0 || change.key == lock_key).collect()
}

/// A claim whose key was deleted while its client may still have been writing.
struct LostClaim<'a> {
    log: &'a Log,
    name: &'a [u8],
    lock: &'a Lock<'a>,
    claim: &'a Claim<'a>,
    deletion: &'a Change,
    /// The client's writes under the claim, including those that failed.
    writes: Vec<&'a Call>,
}

impl<'a> LostClaim<'a> {
    fn new(log: &'a Log, name: &'a [u8], lock: &'a Lock<'a>, claim: &'a Claim<'a>) -> Option<Self> {
        let deletion = claim.deletion?;
        let calls = log.calls_since(claim.request.sent_at).iter();
        let calls = calls.take_while(|it| claim.released_at.is_none_or(|at| it.sent_at <= at));
        let is_released = claim.released_at.is_some_and(|at| at < deletion.at);
        if is_released && !calls.clone().any(|call| call.is_delayed_past_expiry) {
            return None;
        }
        let writes = calls.filter(|call| {
            let may_write = !call.puts.is_empty() || !call.deletes.is_empty() || call.is_guarded();
            may_write
                && call.claim.is_none()
                && acts_under(log, call.sender.process, claim.request.sender.process)
                && lock.claim_of(log, call).is_some_and(|it| std::ptr::eq(it, claim))
        });
        Some(Self { log, name, lock, claim, deletion, writes: writes.collect() })
    }

    /// Returns `None` if the client wrote nothing under the claim, except to release it.
    fn judge(&self, ignored: Ignored<'_>) -> Option<Outcome> {
        let Self { log, claim, deletion, .. } = *self;
        let is_late =
            |call: &Call| call.applied().is_some_and(|it| it.revision > deletion.revision);
        let mut suspicion = None;
        let mut checked = BTreeMap::new();
        for call in self.writes.iter().filter(|call| is_late(call) && self.is_avoidable(call)) {
            for change in written_keys(log, call, claim.key) {
                let is_full = checked.len() == CHECK_COUNT_MAX;
                if ignored.contains(&change.key) || (is_full && !checked.contains_key(&change.key))
                {
                    continue;
                }
                let is_protected = *checked.entry(&change.key).or_insert_with(|| {
                    change.key == claim.key || self.is_protected(|key| key == change.key)
                });
                match is_protected.then(|| self.judge_write(call, change)).flatten() {
                    Some(offence) if offence.is_proven => return Some(Outcome::Failed(offence)),
                    offence => suspicion = suspicion.or(offence),
                }
            }
        }
        self.writes.iter().find(|call| !call.releases(claim.key, claim.lease))?;
        let departure = log.departure(claim.request.sender).or(claim.released_at);
        let waited = log.undisturbed(claim.request.sender.process, deletion.at..log.end);
        let has_successor = self.lock.claims.iter().any(|it| it.tenure.end > deletion.revision);
        let is_dropped =
            |it: &&Call| it.is_delayed_past_expiry && it.reply.is_none() && !it.is_guarded();
        Some(match suspicion {
            Some(offence) => Outcome::Failed(offence),
            None if departure.is_none() && waited < RECOVERY_TIME => Outcome::Pending,
            None if self.writes.iter().any(is_dropped) => Outcome::Undecided(Obstacle::Cancelled),
            None if has_successor || self.is_fenced() => Outcome::Passed,
            None => Outcome::Undecided(Obstacle::NoSuccessor),
        })
    }

    /// A fault may revoke a long lease early. Its holder is not blamed for a write that it sent
    /// while it could rely on the TTL, unless a fault showed that the write can also arrive late.
    fn is_avoidable(&self, call: &Call) -> bool {
        let lease = self.log.leases.get(&self.claim.lease);
        let revoked =
            lease.filter(|it| it.expired_at.is_some_and(|at| at < it.renewed_at + it.ttl));
        call.is_delayed_past_expiry || revoked.is_none_or(|it| call.sent_at >= it.known_lost_at())
    }

    /// Whether the client guards any of its writes under the claim.
    fn is_fenced(&self) -> bool {
        let is_release = |call: &Call| call.releases(self.claim.key, self.claim.lease);
        self.writes.iter().any(|call| call.is_guarded() && !is_release(call))
    }

    /// Whether the lock's contenders write the selected keys only under a claim. Each may write
    /// once before it requests the lock, to initialize a key.
    fn is_protected(&self, is_selected: impl Fn(&[u8]) -> bool) -> bool {
        let Self { log, lock, .. } = *self;
        let mut initializers = BTreeSet::new();
        let selects = |call: &&Call| call.puts.iter().any(|put| is_selected(&put.key));
        let writes = log.calls.iter().filter(|call| call.applied().is_some()).filter(selects);
        writes.filter(|call| lock.claim_of(log, call).is_none()).all(|call| {
            let process = call.sender.process;
            let first = lock.requests.iter().find(|it| acts_under(log, process, it.sender.process));
            first.is_none_or(|first| call.sent_at < first.sent_at && initializers.insert(process))
        })
    }

    /// The last write of a later holder to a selected key before `revision`.
    fn successor_write(
        &self,
        revision: i64,
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> Option<&'a Call> {
        let Self { log, lock, claim, deletion, .. } = *self;
        let calls = log.calls_since(claim.request.sent_at).iter().rev();
        calls.filter(|call| call.puts.iter().any(|put| is_selected(&put.key))).find(|call| {
            let Some(reply) = call.applied() else { return false };
            // The successor may have lost the lock too, without noticing.
            let is_other = |it: &Claim<'_>| !std::ptr::eq(it, claim);
            (deletion.revision..revision).contains(&reply.revision)
                && (call.claim.is_some() || lock.claim_of(log, call).is_some_and(is_other))
        })
    }

    fn judge_write(&self, stale: &Call, change: &Change) -> Option<Offence> {
        let Self { log, claim, .. } = *self;
        let process = stale.sender.process;
        let key = &change.key;
        let overwritten = self.successor_write(change.revision, |other| other == key);
        let family = pattern(directory(key));
        let is_sibling = |other: &[u8]| pattern(directory(other)) == family;
        let rival = overwritten.or_else(|| self.successor_write(change.revision, is_sibling));
        // A process's threads are indistinguishable, so a write may belong to none of its claims.
        let is_certain = rival.is_some_and(|it| !acts_under(log, process, it.sender.process));
        let names_lock = stale.comparisons.iter().any(|it| it.range.contains(claim.key));
        let is_certain = is_certain || (stale.is_delayed_past_expiry && names_lock);
        let has_waited = claim.released_at.is_some_and(|at| at > stale.sent_at);
        let is_pinned = stale.comparisons.iter().any(|it| it.is_exact && it.range.contains(key));
        let (is_proven, harm) = match overwritten {
            _ if is_pinned || (self.is_fenced() && !is_certain) => return None,
            Some(_) if *key == claim.key && !is_certain => return None,
            Some(_) if *key == claim.key => (true, ", which the next holder had taken"),
            Some(other) if self.is_repetition(stale, other, change) => return None,
            Some(_) => (true, ", and overwrote the next holder's value"),
            None if self.is_fenced() || change.is_delete || *key == claim.key => return None,
            None if !self.is_protected(is_sibling) => return None,
            None if self.is_step_down(stale, change) => return None,
            None if is_certain => (true, ", while the next holder wrote to the same directory"),
            None if stale.is_delayed_past_expiry && has_waited => (false, ""),
            None => return None,
        };
        let verb = if change.is_delete { "deleted" } else { "wrote" };
        let lock = quoted(self.name);
        let summary =
            format!("The program {verb} {} after it had lost the lock {lock}{harm}.", quoted(key));
        let lease = claim.lease;
        let Change { at, revision, .. } = self.deletion;
        let text =
            format!("the lock's key with lease {lease:x} was deleted at revision {revision}");
        let mut evidence = vec![Evidence { at: *at, text }];
        evidence.extend([claim.request, stale].into_iter().chain(rival).map(|it| it.evidence(log)));
        Some(Offence {
            is_proven,
            process,
            key: key.clone(),
            summary,
            evidence,
            culprit: stale.evidence(log),
        })
    }

    /// Whether the write may only record that the client has stepped down: it updates a key that
    /// no other client writes, and the client does not keep writing that key.
    fn is_step_down(&self, stale: &Call, change: &Change) -> bool {
        let Self { log, claim, deletion, .. } = *self;
        let puts_key = |call: &&Call| call.puts_key(&change.key);
        let is_late =
            |call: &&Call| call.applied().is_some_and(|it| it.revision > deletion.revision);
        let is_own =
            |call: &Call| acts_under(log, call.sender.process, claim.request.sender.process);
        let mut writes = log.calls.iter().filter(puts_key);
        let late = self.writes.iter().copied().filter(puts_key).filter(is_late);
        !stale.is_delayed_past_expiry
            && late.count() <= STEP_DOWN_WRITE_COUNT_MAX
            && writes.clone().any(|call| !is_late(&call))
            && writes.all(is_own)
    }

    /// Whether the stale write only repeated the next holder's value. That still loses an update if
    /// both computed the value from the key's previous one.
    fn is_repetition(&self, stale: &Call, other: &Call, change: &Change) -> bool {
        let calls = self.log.calls_of(stale.sender.process, self.claim.request.sent_at);
        let mut before = calls.take_while(|call| call.sent_at < stale.sent_at);
        other.puts.iter().any(|put| put.key == change.key && put.value == change.value)
            && !before.any(|call| call.fetches(&change.key))
    }
}
