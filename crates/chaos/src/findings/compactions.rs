//! Judges how clients react when their watch is cancelled because its revision is compacted.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Cases, Ignored, Offence, Outcome, abandoned,
    coverage::Obstacle,
    log::{Log, Watch, WatchEnd},
    watches,
};

/// Minimum number of rejected retries of one compacted revision that counts as a retry loop.
const RETRY_COUNT_MIN: usize = 3;

/// Maximum number of compacted revisions that are checked. Each check scans the recorded calls.
const REVISION_COUNT_MAX: usize = 100;

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let mut rejections: BTreeMap<_, Vec<&Watch>> = BTreeMap::new();
    for watch in log.watches.iter().filter(|it| it.compacted().is_some()) {
        let client = log.processes.owner(watch.sender.process);
        rejections.entry((client, &watch.range, watch.start_revision)).or_default().push(watch);
    }
    let mut outcomes = watches::continuations(log, true, ignored);
    let involuntary = rejections.values().filter(|it| is_involuntary(log, it[0]));
    outcomes.extend(involuntary.take(REVISION_COUNT_MAX).map(|rejected| {
        let outcome =
            retry_loop(log, rejected).or_else(|| abandoned::judge(log, rejected[0], ignored));
        outcome.unwrap_or(Outcome::Passed)
    }));
    let reason = "no watch resumed at a compacted revision";
    Cases { outcomes, obstacle: watches::obstacle(log, Obstacle::NoFault(reason, "break-watch")) }
}

/// A program that compacts the history itself may request a compacted revision on purpose, as in a
/// test. It did not if it was resuming an earlier watch.
fn is_involuntary(log: &Log, rejected: &Watch) -> bool {
    rejected.compacted().is_some_and(|(_, revision)| log.compactions.contains(&revision))
        || broken_count(log, rejected) > 0
}

/// The number of watches of the same client and range that broke before `watch` was sent.
fn broken_count(log: &Log, watch: &Watch) -> usize {
    let is_broken = |it: &&Watch| matches!(it.ended, Some((_, WatchEnd::Broken)));
    let earlier = log.watches_of(watch.sender.process, Duration::ZERO);
    let earlier = earlier.take_while(|it| it.sent_at < watch.sent_at);
    earlier.filter(|it| it.range == watch.range && it.created.is_some()).filter(is_broken).count()
}

/// Finds repeated requests for a revision that the server has reported as compacted.
fn retry_loop(log: &Log, rejected: &[&Watch]) -> Option<Outcome> {
    let is_blind = |pair: &&[&Watch]| {
        let Some((at, compacted)) = pair[0].compacted() else { return false };
        // A lagging server may have answered a new list with the same old revision.
        let calls = log.calls_of(pair[1].sender.process, at);
        let mut between = calls.take_while(|call| call.sent_at <= pair[1].sent_at);
        pair[1].sent_at >= at
            && log.processes.is_same_client(pair[0].sender.process, pair[1].sender.process)
            && !between.any(|call| call.reply.is_some_and(|it| it.revision < compacted))
    };
    // Each of a client's watchers is rejected once when it resumes after a broken stream.
    let count_min = RETRY_COUNT_MIN + broken_count(log, rejected[0]).saturating_sub(1);
    rejected.windows(2).filter(is_blind).nth(count_min - 1)?;
    let Watch { sender, range, start_revision, .. } = rejected[0];
    let count = rejected.len();
    Some(Outcome::Failed(Offence {
        is_proven: true,
        process: sender.process,
        key: range.start.clone(),
        summary: format!(
            "The program requested the compacted revision {start_revision} of {range} \
             {count} times."
        ),
        evidence: rejected.iter().take(RETRY_COUNT_MIN).map(|it| it.evidence(log)).collect(),
        culprit: rejected[1].evidence(log),
    }))
}
