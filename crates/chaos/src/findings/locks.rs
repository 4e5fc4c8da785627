//! Detects unguarded writes of a lock holder whose lease had expired.
//!
//! Requests do not name their sender. A write is attributed to a holder if the program writes that
//! key only under the lock, if no successor can have known of its turn when the write was sent, and
//! if the holder released the lock just after the response.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Evidence, Finding, Mistake,
    log::{Call, Change, Log, directory, quoted},
};

/// The longest time from the response to a holder's last write until its release of the lock.
const RELEASE_DELAY_MAX: Duration = Duration::from_secs(1);

/// Other holders that must have written a key to prove that the lock protects it.
const HOLDER_COUNT_MIN: usize = 2;

/// Bounds the analysis, which scans the calls for each expired holder of a lock.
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

/// The name of a lock. In etcd's recipe, each contender has a key that ends with its lease.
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
    let is_own = |call: &&Call| {
        last_holder(tenures, call.revision_seen).is_some_and(|it| it.revisions == holder.revisions)
    };
    let later = log.calls_since(holder.request.sent_at).iter();
    let later = later.filter(|call| call.revision_seen >= holder.revisions.start);
    // If all holders use one key, a deletion that succeeds is the release of a successor.
    let is_successors = |call: &Call| {
        let ends = |revision| tenures.iter().any(|it| it.revisions.end == revision);
        call.revoked_lease.is_none() && call.applied().is_some_and(|it| ends(it.revision))
    };
    let release =
        later.clone().find(|it| it.releases(holder.key, holder.lease) && !is_successors(it))?;
    let writes = later.take_while(|call| call.sent_at < release.sent_at).filter(is_own);
    let writes: Vec<_> = writes.filter(|it| it.lock.is_none() && !it.puts.is_empty()).collect();
    // A holder that guards some of its writes has left the others unguarded on purpose.
    if writes.iter().any(|call| call.is_guarded) {
        return None;
    }
    let last = writes.last()?.applied()?;
    release.sent_at.checked_sub(last.at).filter(|delay| *delay <= RELEASE_DELAY_MAX)?;
    let stale = writes.iter().find(|call| {
        // An unrelated loop of writes also continues after the expiry, but writes its key often.
        let is_only_write =
            || writes.iter().filter(|it| it.puts[0].key == call.puts[0].key).count() == 1;
        call.applied().is_some_and(|reply| reply.revision > holder.revisions.end)
            && call.puts[0].lease == 0
            && (call.is_delayed_past_expiry || is_only_write())
    })?;
    judge(log, tenures, holder, stale, release.sent_at)
}

/// Reports a stale write, unless the program also writes its key without the lock.
fn judge(
    log: &Log,
    tenures: &[Tenure<'_>],
    holder: &Tenure<'_>,
    stale: &Call,
    released_at: Duration,
) -> Option<Finding> {
    let (key, stale_revision) = (&stale.puts[0].key, stale.applied()?.revision);
    let (mut holders, mut overwritten) = (BTreeSet::new(), None);
    let writes = log.calls.iter().filter(|call| call.puts.iter().any(|put| put.key == key));
    for (index, (call, reply)) in writes.filter_map(|it| Some((it, it.applied()?))).enumerate() {
        let writer = match last_holder(tenures, call.revision_seen) {
            // One write before the first holder initializes the key.
            None if index == 0 => continue,
            writer => writer?,
        };
        if writer.revisions == holder.revisions && call.sent_at < released_at {
            continue;
        }
        if !writer.revisions.contains(&call.revision_seen) {
            return None;
        }
        holders.insert(writer.revisions.start);
        if (holder.revisions.end..stale_revision).contains(&reply.revision) {
            overwritten = Some(call);
        }
    }
    let (key, lock) = (quoted(key), quoted(lock_name(holder.key, holder.lease)));
    let harm = if overwritten.is_some() { ", and overwrote the next holder's value" } else { "" };
    let summary = format!("The program wrote {key} after it had lost the lock {lock}{harm}.");
    let text = format!(
        "lease {:x} expired, which released the lock at revision {}",
        holder.lease, holder.revisions.end
    );
    let expiry = Evidence { at: holder.deletion?.at, text };
    let mut evidence = vec![holder.request.evidence(), stale.evidence(), expiry];
    evidence.extend(overwritten.map(Call::evidence));
    let is_proven = overwritten.is_some() && holders.len() >= HOLDER_COUNT_MIN;
    Some(Mistake::UnfencedLock.finding(is_proven, summary, evidence))
}
