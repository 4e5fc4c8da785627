//! Detects unguarded writes of a lock holder whose lease had expired.
//!
//! Requests do not name their sender, so a write could come from an unrelated part of the program.
//! A write is attributed to a holder only if it was sent before the next holder can have learned
//! that it had acquired the lock, if the holder tried to release the lock afterwards, and if one of
//! these is true:
//! - several holders wrote the key, never without the lock, and the release followed at once;
//! - the program made all its writes under the lock, and did not request the lock again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Evidence, Finding, Mistake,
    log::{Call, Change, Log, Put, directory, quoted},
};

/// The longest time from the response to a holder's write until its release of the lock.
const RELEASE_DELAY_MAX: Duration = Duration::from_millis(250);

/// Minimum number of other lock holders that must have written a key before the lock is assumed to
/// protect that key.
const HOLDER_COUNT_MIN: usize = 2;

/// Maximum number of expired holders that are checked per lock. Each check scans the recorded
/// calls.
const EXPIRY_COUNT_MAX: usize = 20;

/// The period in which one client held a lock.
struct Tenure<'a> {
    request: &'a Call,
    key: &'a Bytes,
    lease: i64,
    revisions: Range<i64>,
    deletion: Option<&'a Change>,
}

pub(super) fn detect(log: &Log) -> Vec<Finding> {
    let written: BTreeSet<i64> =
        log.calls.iter().filter_map(Call::applied).map(|reply| reply.revision).collect();
    let has_expired =
        |it: &&Tenure<'_>| it.deletion.is_some() && !written.contains(&it.revisions.end);
    let mut findings = Vec::new();
    for tenures in tenures_by_lock(log).values() {
        let expired = tenures.iter().filter(has_expired).take(EXPIRY_COUNT_MAX);
        findings.extend(expired.filter_map(|holder| check(log, tenures, holder)));
    }
    findings
}

/// Returns the name of the lock that `key` belongs to. In etcd's recipe, each contender's key is
/// `NAME/` followed by its lease id. Any other key is itself the name.
fn lock_name(key: &[u8], lease: i64) -> &[u8] {
    if key.ends_with(format!("{lease:x}").as_bytes()) { directory(key) } else { key }
}

/// The holders of each lock, in order. The oldest key of a lock holds it.
fn tenures_by_lock(log: &Log) -> BTreeMap<&[u8], Vec<Tenure<'_>>> {
    let mut requests: BTreeMap<_, Vec<&Call>> = BTreeMap::new();
    for call in &log.calls {
        if let Some((key, lease)) = &call.lock {
            requests.entry((key, *lease)).or_default().push(call);
        }
    }
    let (mut contenders, mut live) = (Vec::<Tenure<'_>>::new(), BTreeMap::<_, usize>::new());
    for change in &log.changes {
        let Change { key, lease, revision, .. } = change;
        if change.is_delete {
            if let Some(index) = live.remove(key) {
                contenders[index].revisions.end = *revision;
                contenders[index].deletion = Some(change);
            }
        } else if !live.contains_key(key)
            && let Some(calls) = requests.get(&(key, *lease))
        {
            let count = calls.partition_point(|call| call.revision_seen < *revision);
            let (request, revisions) = (calls[count.saturating_sub(1)], *revision..i64::MAX);
            live.insert(key, contenders.len());
            contenders.push(Tenure { request, key, lease: *lease, revisions, deletion: None });
        }
    }
    let mut locks: BTreeMap<_, Vec<Tenure<'_>>> = BTreeMap::new();
    for mut tenure in contenders {
        let tenures = locks.entry(lock_name(tenure.key, tenure.lease)).or_default();
        let free_from = tenures.last().map_or(0, |it| it.revisions.end);
        tenure.revisions.start = tenure.revisions.start.max(free_from);
        if !tenure.revisions.is_empty() {
            tenures.push(tenure);
        }
    }
    locks
}

/// The last client that had obtained the lock at `revision`, even if it had lost it again.
fn last_holder<'a, 'b>(tenures: &'a [Tenure<'b>], revision: i64) -> Option<&'a Tenure<'b>> {
    tenures[..tenures.partition_point(|it| it.revisions.start <= revision)].last()
}

fn check(log: &Log, tenures: &[Tenure<'_>], holder: &Tenure<'_>) -> Option<Finding> {
    // A client that never learned that it held the lock did not rely on it.
    holder.request.reply.filter(|reply| !reply.is_lost)?;
    let is_own = |call: &&Call| {
        last_holder(tenures, call.revision_seen).is_some_and(|it| it.revisions == holder.revisions)
    };
    let later = log.calls_since(holder.request.sent_at).iter();
    let later = later.filter(|call| call.revision_seen >= holder.revisions.start);
    // All holders may use the same lock key. This holder's key has already expired, so a successful
    // deletion is a later holder's release, not this holder's.
    let is_successors = |call: &Call| {
        let ends = |revision| tenures.iter().any(|it| it.revisions.end == revision);
        call.revoked_lease.is_none() && call.applied().is_some_and(|it| ends(it.revision))
    };
    let release =
        later.clone().find(|it| it.releases(holder.key, holder.lease) && !is_successors(it))?;
    let writes = later.take_while(|call| call.sent_at < release.sent_at).filter(is_own);
    let writes: Vec<_> = writes.filter(|it| it.lock.is_none() && !it.puts.is_empty()).collect();
    // If the holder guards some of its writes with a comparison, assume that it has left the others
    // unguarded on purpose.
    if writes.iter().any(|call| call.is_guarded) {
        return None;
    }
    let stale = writes.iter().find(|call| {
        // Require that a fault delayed this write, or that it is the holder's only one. Any other
        // write may come from an unrelated loop that keeps running after the lease has expired.
        (call.is_delayed_past_expiry || writes.len() == 1)
            && call.applied().is_some_and(|reply| reply.revision > holder.revisions.end)
            && call.puts[0].lease == 0
    })?;
    let suspect = Suspect { log, tenures, holder, stale, released_at: release.sent_at };
    suspect.judge()
}

/// A write that was applied after its presumed sender had lost the lock.
struct Suspect<'a> {
    log: &'a Log,
    tenures: &'a [Tenure<'a>],
    holder: &'a Tenure<'a>,
    stale: &'a Call,
    released_at: Duration,
}

impl Suspect<'_> {
    /// Returns the selected writes of other lock holders, each with the revision at which its
    /// sender acquired the lock. Returns `None` if a selected write was sent without holding the
    /// lock.
    fn locked_writes(&self, is_selected: impl Fn(&Put) -> bool) -> Option<Vec<(i64, &Call)>> {
        let (mut writes, mut initialized) = (Vec::new(), BTreeSet::new());
        for call in self.log.calls.iter().filter(|call| call.applied().is_some()) {
            let Some(put) = call.puts.iter().find(|put| is_selected(put)) else { continue };
            let writer = match last_holder(self.tenures, call.revision_seen) {
                // Allow one write per key before the lock is first acquired, to initialize it.
                None if initialized.insert(&put.key) => continue,
                writer => writer?,
            };
            if writer.revisions == self.holder.revisions && call.sent_at < self.released_at {
                continue;
            }
            writer.revisions.contains(&call.revision_seen).then_some(())?;
            writes.push((writer.revisions.start, call));
        }
        Some(writes)
    }

    fn judge(&self) -> Option<Finding> {
        let Self { log, holder, stale, released_at, .. } = *self;
        let (key, reply) = (&stale.puts[0].key, stale.applied()?);
        let (name, delay) =
            (lock_name(holder.key, holder.lease), released_at.checked_sub(reply.at)?);
        let others = self.locked_writes(|put| put.key == key)?;
        let holders: BTreeSet<_> = others.iter().map(|(holder, _)| holder).collect();
        let is_protected = holders.len() >= HOLDER_COUNT_MIN && delay <= RELEASE_DELAY_MAX;
        if !is_protected {
            let mut locks = log.calls_since(released_at).iter().filter_map(|it| it.lock.as_ref());
            if locks.any(|(key, lease)| lock_name(key, *lease) == name) {
                return None;
            }
            self.locked_writes(|put| put.lease == 0).filter(|_| self.tenures.len() <= 2)?;
        }
        let between = holder.revisions.end..reply.revision;
        let is_between = |call: &&Call| call.reply.is_some_and(|it| between.contains(&it.revision));
        let overwritten = others.iter().map(|(_, call)| *call).rfind(is_between);
        let harm =
            if overwritten.is_some() { ", and overwrote the next holder's value" } else { "" };
        let (key, lock) = (quoted(key), quoted(name));
        let summary = format!("The program wrote {key} after it had lost the lock {lock}{harm}.");
        let (lease, revision) = (holder.lease, holder.revisions.end);
        let text =
            format!("lease {lease:x} expired, which released the lock at revision {revision}");
        let expiry = Evidence { at: holder.deletion?.at, text };
        let mut evidence = vec![holder.request.evidence(), stale.evidence(), expiry];
        evidence.extend(overwritten.map(Call::evidence));
        Some(Mistake::UnfencedLock.finding(
            is_protected && overwritten.is_some(),
            summary,
            evidence,
        ))
    }
}
