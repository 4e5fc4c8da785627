//! Judges a watch that failed and was never replaced.

use std::time::Duration;

use super::{
    Evidence, Ignored, Offence, Outcome, RETRY_TIME_MAX,
    keys::{KeyRange, directory},
    log::{Call, Change, Log, Watch, WatchEnd},
    watches::undelivered,
};

/// A client whose watch of a prefix has delivered this many revisions follows the prefix, and does
/// not just wait for one state of it.
const FOLLOWER_EVENT_COUNT_MIN: usize = 4;

/// Returns `None` if the client replaced the watch, or may no longer have needed it.
pub(super) fn judge(log: &Log, watch: &Watch, ignored: Ignored<'_>) -> Option<Outcome> {
    let (ended_at, end) = watch.ended?;
    let process = watch.sender.process;
    let range = &watch.range;
    let lock = log.lock_name(&range.start);
    let is_claim = |call: &Call| call.claim.iter().any(|(key, _)| log.lock_name(key) == lock);
    // A client that waits for a lock may give up.
    if is_replaced(log, watch, ended_at) || log.calls_of(process, Duration::ZERO).any(is_claim) {
        return None;
    }
    let is_list =
        |it: &KeyRange| it.overlaps(range) && (range.is_single_key() || !it.is_single_key());
    let list = log.calls_of(process, ended_at).rfind(|call| ranges(call).any(is_list));
    let earlier = || log.watches_of(process, Duration::ZERO);
    let event_count: usize =
        earlier().filter(|it| it.range == *range).map(|it| it.delivered.len()).sum();
    if list.is_some() && (range.is_single_key() || event_count < FOLLOWER_EVENT_COUNT_MIN) {
        return None;
    }
    let departure = log.departure(watch.sender);
    let since = list.map_or(ended_at, |it| it.sent_at);
    let until = departure.unwrap_or(log.end);
    if log.undisturbed(process, since..until) < RETRY_TIME_MAX {
        let is_polling = list.is_some_and(|it| it.sent_at > ended_at + RETRY_TIME_MAX);
        return Some(if is_polling {
            Outcome::Passed
        } else if departure.is_some() {
            Outcome::of_departure(log)
        } else {
            Outcome::Pending
        });
    }
    let is_seen = |change: &Change| {
        let shows = |call: &Call| {
            call.reply.is_some_and(|reply| reply.revision >= change.revision)
                && ranges(call).any(|it| it.contains(&change.key))
        };
        earlier().any(|it| it.has_delivered(change)) || log.calls_of(process, ended_at).any(shows)
    };
    // A client that waits once for a key may return the stream's error, and write the key later.
    let is_wait = end == WatchEnd::Broken && range.is_single_key() && event_count == 0;
    let is_own = |change: &Change| {
        let mut writes = log.calls_of(process, ended_at).filter_map(Call::applied);
        writes.any(|reply| reply.revision == change.revision)
    };
    let changes = log.changes_from(watch.first_revision()?).iter();
    let mut changes =
        changes.filter(|it| it.at < until && watch.selects(it) && !ignored.contains(&it.key));
    let missed = changes.find(|it| !(is_seen(it) || (is_wait && is_own(it))));
    if missed.is_none() && (end == WatchEnd::Broken || list.is_some()) {
        return None;
    }
    let failure = if end == WatchEnd::Broken { "its watch broke" } else { "a compaction error" };
    let summary = format!("After {failure}, the program stopped following {range}.");
    let silence = Evidence { at: until, text: "no list or new watch since then".to_owned() };
    let mut evidence = vec![watch.evidence(log), silence];
    evidence.extend(list.map(|call| call.evidence(log)).into_iter().chain(missed.map(undelivered)));
    let key = missed.map_or(&range.start, |change| &change.key).clone();
    let is_proven = missed.is_some() && !is_wait;
    Some(Outcome::Failed(Offence {
        is_proven,
        process,
        key,
        summary,
        evidence,
        culprit: watch.evidence(log),
    }))
}

/// The ranges whose state a call reveals.
fn ranges(call: &Call) -> impl Iterator<Item = &KeyRange> {
    call.reads.iter().map(|it| &it.range).chain(call.comparisons.iter().map(|it| &it.range))
}

/// Whether the client sent another watch, other than a retry of the same compacted revision.
fn is_replaced(log: &Log, watch: &Watch, ended_at: Duration) -> bool {
    let range = &watch.range;
    log.watches_of(watch.sender.process, ended_at).any(|it| {
        // A client that waits for one key may go on to wait for another one.
        let is_next = range.is_single_key()
            && it.range.start != range.start
            && directory(&it.range.start) == directory(&range.start);
        let is_rejected = it.start_revision == watch.start_revision
            && it.compacted().is_some()
            && watch.compacted().is_some();
        (is_next || it.range.overlaps(range)) && !is_rejected
    })
}
