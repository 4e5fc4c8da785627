//! Detects changes that a watch skipped, and compaction errors that were not handled.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Evidence, Finding, Mistake, RECOVERY_TIME,
    log::{Call, Change, Interruption, KeyRange, Log, Watch, quoted},
};

/// Maximum time from a range read to a watch of that range, for the watch to be expected to
/// continue from the read's revision.
const AFTER_LIST_MAX: Duration = Duration::from_secs(2);

/// Maximum time from a watch's interruption to a new watch, for the new one to count as its
/// resumption.
const AFTER_INTERRUPTION_MAX: Duration = Duration::from_secs(5);

/// How long a program may take to read the range after starting a watch, before a skipped change is
/// reported. Watching first and reading afterwards misses no change.
const LIST_AFTER_WATCH_TIME: Duration = Duration::from_millis(500);

/// Minimum number of rejected retries of one compacted revision that counts as a retry loop.
const REJECTION_COUNT_MIN: usize = 3;

pub(super) fn detect(log: &Log) -> Vec<Finding> {
    let mut by_range: BTreeMap<&KeyRange, Vec<&Watch>> = BTreeMap::new();
    for watch in &log.watches {
        by_range.entry(&watch.range).or_default().push(watch);
    }
    let mut findings = Vec::new();
    for watches in by_range.values() {
        let gaps = (0..watches.len()).filter_map(|at| gap(log, &watches[..at], watches[at]));
        findings.extend(gaps.take(super::COUNT_PER_MISTAKE_MAX));
        findings.extend(compaction_loop(log, watches).or_else(|| abandoned(log, watches)));
    }
    findings
}

impl Watch {
    /// The first revision that the watch covers, if known.
    fn first_revision(&self) -> Option<i64> {
        let next = self.created.map(|(_, revision)| revision + 1);
        if self.start_revision > 0 { Some(self.start_revision) } else { next }
    }

    fn compacted(&self) -> Option<(Duration, i64)> {
        match self.interrupted? {
            (at, Interruption::Compacted(revision)) => Some((at, revision)),
            (_, Interruption::Broken) => None,
        }
    }

    fn evidence(&self) -> Evidence {
        let start = match (self.start_revision, self.first_revision()) {
            (0, Some(first)) => format!("without a revision, so from {first}"),
            (0, None) => "without a revision".to_owned(),
            (start, _) => format!("from revision {start}"),
        };
        let end = match self.interrupted {
            Some((_, Interruption::Compacted(at))) => format!(": compacted up to revision {at}"),
            Some((at, Interruption::Broken)) => format!(": broken at {:.3}s", at.as_secs_f64()),
            None => String::new(),
        };
        let text = format!("watch {} on server {} {start}{end}", self.range, self.server);
        Evidence { at: self.sent_at, text }
    }
}

/// The earlier request from whose revision a watch should continue: a read of the same range (a
/// list), or an interrupted watch of it.
struct Predecessor {
    ended_at: Duration,
    /// The first revision of which the program needs the events.
    next_revision: i64,
    interruption: Option<Interruption>,
    evidence: Evidence,
}

fn predecessor(log: &Log, earlier: &[&Watch], watch: &Watch) -> Option<Predecessor> {
    let is_recent =
        |at: Duration, limit| watch.sent_at.checked_sub(at).is_some_and(|it| it <= limit);
    let calls = log.calls_since(watch.sent_at.saturating_sub(AFTER_INTERRUPTION_MAX)).iter();
    let lists = calls.take_while(|call| call.sent_at <= watch.sent_at).filter_map(|call| {
        let reply = call.reply.filter(|it| !it.is_lost && is_recent(it.at, AFTER_LIST_MAX))?;
        let (_, requested) = call.reads.iter().find(|(range, _)| *range == watch.range)?;
        Some((call, reply.at, if *requested > 0 { *requested } else { reply.revision }))
    });
    let list = lists.last().map(|(call, ended_at, revision)| Predecessor {
        ended_at,
        next_revision: revision + 1,
        interruption: None,
        evidence: call.evidence(),
    });
    // Skip earlier watches that failed before the server had chosen their first revision.
    let previous = earlier.iter().rev().find_map(|it| Some((it, it.first_revision()?)));
    let interrupted = previous.and_then(|(previous, next_revision)| {
        let (ended_at, cause) = previous.interrupted?;
        is_recent(ended_at, AFTER_INTERRUPTION_MAX).then(|| Predecessor {
            ended_at,
            next_revision,
            interruption: Some(cause),
            evidence: previous.evidence(),
        })
    });
    list.into_iter().chain(interrupted).max_by_key(|it| it.ended_at)
}

/// Returns the changes that `watch` skipped: the last change of each key after `before` and below
/// the revision `first`, unless some watch delivered it.
fn skipped<'a>(log: &'a Log, before: &Predecessor, watch: &Watch, first: i64) -> Vec<&'a Change> {
    let from = log.changes.partition_point(|change| change.revision < before.next_revision);
    let between = log.changes[from..].iter().take_while(|change| change.revision < first);
    let last: BTreeMap<_, _> =
        between.filter(|it| watch.range.contains(&it.key)).map(|it| (&it.key, it)).collect();
    // Exclude the program's own writes between its range read and its watch, because it knows about
    // them without a watch event.
    let calls = log.calls_since(before.evidence.at).iter();
    let own: BTreeSet<i64> = calls
        .take_while(|call| before.interruption.is_none() && call.sent_at <= watch.sent_at)
        .filter_map(Call::applied)
        .filter(|reply| reply.at <= watch.sent_at)
        .map(|reply| reply.revision)
        .collect();
    let is_skipped = |change: &&Change| {
        let is_omitted = if change.is_delete { watch.omits_deletes } else { watch.omits_puts };
        let is_delivered = log.delivered.contains(&(change.revision, change.key.clone()));
        !is_omitted && !is_delivered && !own.contains(&change.revision)
    };
    last.into_values().filter(is_skipped).collect()
}

/// Returns the first read since `since` that returned the change `of` to the program, or that has
/// no recorded response and so might have.
fn first_read<'a>(log: &'a Log, since: Duration, watch: &Watch, of: &Change) -> Option<&'a Call> {
    log.calls_since(since).iter().find(|call| {
        let is_late_enough =
            call.reply.map_or(call.sent_at >= watch.sent_at, |it| it.revision >= of.revision);
        is_late_enough && call.reads.iter().any(|(range, _)| range.contains(&of.key))
    })
}

fn gap(log: &Log, earlier: &[&Watch], watch: &Watch) -> Option<Finding> {
    let (created_at, _) = watch.created.filter(|_| watch.compacted().is_none())?;
    let before = predecessor(log, earlier, watch)?;
    let since = before.evidence.at.saturating_sub(AFTER_LIST_MAX);
    let changes = skipped(log, &before, watch, watch.first_revision()?);
    let (change, read) = changes.into_iter().find_map(|change| {
        let read = first_read(log, since, watch, change);
        let is_missed = match read {
            Some(read) => log.undisturbed(created_at..read.sent_at) >= RECOVERY_TIME,
            None => log.undisturbed(created_at..log.end) >= LIST_AFTER_WATCH_TIME,
        };
        is_missed.then_some((change, read))
    })?;
    let (mistake, cause) = match before.interruption {
        None => (Mistake::WatchGap, "between its list and its watch"),
        Some(Interruption::Broken) => (Mistake::WatchGap, "while its watch was reconnecting"),
        Some(Interruption::Compacted(_)) => {
            (Mistake::UnhandledCompaction, "in compacted revisions that its next watch skipped")
        }
    };
    let (key, revision) = (quoted(&change.key), change.revision);
    let verb = if read.is_some() { "saw only in a much later read" } else { "never saw" };
    let summary = format!("The program {verb} a change of {key} that happened {cause}.");
    let kind = if change.is_delete { "deleted" } else { "written" };
    let text = format!("{key} was {kind} at revision {revision}; no watch delivered that");
    // `change.at` can be too late, because the proxy's own watch can lag. Cap it at the creation of
    // the program's watch, which the change is known to precede.
    let changed = Evidence { at: change.at.min(created_at), text };
    let mut evidence = vec![before.evidence, changed, watch.evidence()];
    evidence.extend(read.map(Call::evidence));
    Some(mistake.finding(read.is_none(), summary, evidence))
}

/// Finds repeated requests for a revision that the server has reported as compacted.
fn compaction_loop(log: &Log, watches: &[&Watch]) -> Option<Finding> {
    let mut by_start: BTreeMap<i64, Vec<&Watch>> = BTreeMap::new();
    for watch in watches.iter().filter(|it| it.compacted().is_some()) {
        by_start.entry(watch.start_revision).or_default().push(watch);
    }
    // Several correct watchers of the range may each be rejected once when they resume after a
    // broken stream. So allow one extra rejection per broken watch.
    let is_broken = |it: &&&Watch| matches!(it.interrupted, Some((_, Interruption::Broken)));
    let count_min = REJECTION_COUNT_MIN + watches.iter().filter(is_broken).count();
    let is_blind_retry = |pair: &&[&Watch]| {
        // Count only compactions that a fault caused. A program that compacts the history itself
        // may request a compacted revision on purpose.
        let rejection = pair[0].compacted().filter(|it| log.compactions.contains(&it.1));
        rejection.is_some_and(|(at, _)| {
            // The retry is not blind if the program read the range again in between: a lagging
            // server may have returned the same old revision.
            let between = log.calls_since(at).iter().take_while(|it| it.sent_at <= pair[1].sent_at);
            let mut reads = between.flat_map(|call| &call.reads);
            pair[1].sent_at >= at && !reads.any(|(range, _)| range.overlaps(&pair[1].range))
        })
    };
    let (start, rejected) = by_start
        .into_iter()
        .find(|(_, rejected)| rejected.windows(2).filter(is_blind_retry).count() >= count_min)?;
    let summary = format!(
        "The program requested the compacted revision {start} of {} {} times.",
        rejected[0].range,
        rejected.len()
    );
    let evidence = rejected.iter().take(REJECTION_COUNT_MIN).map(|it| it.evidence()).collect();
    Some(Mistake::UnhandledCompaction.finding(true, summary, evidence))
}

/// Finds a compaction error after which the program neither listed nor watched the range again.
fn abandoned(log: &Log, watches: &[&Watch]) -> Option<Finding> {
    let watch = watches.last()?;
    let (at, _) = watch.compacted().filter(|it| log.compactions.contains(&it.1))?;
    let until = log.alive_until(watch.connection);
    let mut reads = log.calls_since(at).iter().flat_map(|call| &call.reads);
    let mut later = log.watches.iter().filter(|it| it.sent_at >= at);
    if log.undisturbed(at..until) < RECOVERY_TIME
        || reads.any(|(range, _)| range.overlaps(&watch.range))
        || later.any(|it| it.range.overlaps(&watch.range))
        // A client that watches a lock key is waiting for the lock, and may legitimately give up.
        || log.is_lock_key(&watch.range.start)
    {
        return None;
    }
    let summary = format!(
        "After a compaction error, the program neither listed nor watched {} again.",
        watch.range
    );
    let end = Evidence { at: until, text: "no list or watch since then".to_owned() };
    Some(Mistake::UnhandledCompaction.finding(false, summary, vec![watch.evidence(), end]))
}
