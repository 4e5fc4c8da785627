//! Detects changes that a client's watch skipped.
//!
//! A client that has read or watched a key, and then watches it, must learn of every change in
//! between: from the new watch, from another of its watches, or from a read.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Cases, Evidence, Ignored, Offence, Outcome, RECOVERY_TIME, abandoned,
    coverage::Obstacle,
    keys::{KeyRange, quoted},
    log::{Call, Change, Extent, Log, LogEnd, Read, Watch, WatchEnd},
};

/// Maximum undisturbed time from a read or a cancelled watch to a watch that continues it.
const CONTINUATION_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum time from a read to a watch that continues it, including faults.
const LOOKBACK_TIME: Duration = Duration::from_secs(15);

/// How long a client may take to read the range after starting a watch. Watching first and reading
/// afterwards misses no change.
const LIST_AFTER_WATCH_TIME: Duration = Duration::from_secs(2);

/// The same, for a client that then chose to exit.
const LIST_BEFORE_EXIT_TIME: Duration = Duration::from_millis(500);

/// Maximum time from an event to a read that the event has caused.
const REACTION_TIME_MAX: Duration = Duration::from_millis(500);

/// Maximum number of skipped keys that are checked per watch. Each check scans the client's calls.
const KEY_COUNT_MAX: usize = 16;

/// Maximum number of failed cases, after which further watches are not checked.
const FAILURE_COUNT_MAX: usize = 100;

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let mut outcomes = continuations(log, false, ignored);
    let is_broken = |it: &&Watch| matches!(it.ended, Some((_, WatchEnd::Broken)));
    let broken = log.watches.iter().filter(is_broken).filter(|it| it.created.is_some());
    outcomes.extend(broken.filter_map(|watch| abandoned::judge(log, watch, ignored)));
    let reason = "no key changed before a watch started or resumed";
    Cases { outcomes, obstacle: obstacle(log, Obstacle::NoFault(reason, "break-watch,list-gap")) }
}

/// Explains why no watch was tested. `otherwise` applies if the program and its keys are suitable.
pub(super) fn obstacle(log: &Log, otherwise: Obstacle) -> Obstacle {
    match &log.idle_range {
        _ if log.watches.is_empty() => Obstacle::Unused("started no watch"),
        _ if log.is_blind => Obstacle::NoHistory,
        Some(range) => Obstacle::NoChange(range.start.clone()),
        None => otherwise,
    }
}

/// Judges the start of each watch that follows a compaction error, or of each one that does not.
pub(super) fn continuations(
    log: &Log,
    is_after_compaction: bool,
    ignored: Ignored<'_>,
) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let mut failure_count = 0;
    for index in 0..log.watches.len() {
        let start = Start::new(log, index, ignored);
        let start = start.filter(|it| it.follows_compaction() == is_after_compaction);
        let Some(outcome) = start.and_then(|start| start.judge()) else { continue };
        failure_count += usize::from(matches!(outcome, Outcome::Failed(_)));
        outcomes.push(outcome);
        if failure_count == FAILURE_COUNT_MAX {
            break;
        }
    }
    outcomes
}

/// Whether the watch at `index` skipped a change that its client has not read so far.
pub(crate) fn has_open_gap(log: &Log, index: usize) -> bool {
    Start::new(log, index, Ignored::default()).is_some_and(|start| {
        start.skipped().iter().any(|(change, base)| start.first_read(change, base).is_none())
    })
}

/// An earlier request of a client, from whose revision its next watch must continue.
#[derive(Clone, Copy)]
struct Base<'a> {
    source: Source<'a>,
    sent_at: Duration,
    ended_at: Duration,
    /// The first revision that the request did not return for certain.
    next_revision: i64,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    List(&'a Call, &'a Read),
    Watch(&'a Watch, WatchEnd),
}

impl Base<'_> {
    fn covers(&self, key: &[u8]) -> bool {
        match self.source {
            Source::List(_, read) => returns(read, key),
            Source::Watch(watch, _) => watch.range.contains(key),
        }
    }
}

/// Whether the response to `read` shows the state of `key`.
pub(crate) fn returns(read: &Read, key: &[u8]) -> bool {
    read.range.contains(key)
        && match &read.extent {
            Extent::All => true,
            Extent::Until(last) => key <= &last[..],
            Extent::Selection => false,
        }
}

/// The start of a watch that the server accepted.
struct Start<'a> {
    log: &'a Log,
    watch: &'a Watch,
    created_at: Duration,
    /// The store's revision at `created_at`.
    revision: i64,
    /// The oldest comes first.
    bases: Vec<Base<'a>>,
    ignored: Ignored<'a>,
}

impl<'a> Start<'a> {
    fn new(log: &'a Log, index: usize, ignored: Ignored<'a>) -> Option<Self> {
        let watch = log.watches.get(index).filter(|it| it.compacted().is_none())?;
        let (created_at, revision) = watch.created?;
        let mut start = Self { log, watch, created_at, revision, bases: Vec::new(), ignored };
        start.bases = start.lists();
        start.bases.extend(start.previous_watch(&log.watches[..index]));
        start.bases.sort_by_key(|base| base.ended_at);
        (!start.bases.is_empty()).then_some(start)
    }

    fn is_recent(&self, time: Duration) -> bool {
        let process = self.watch.sender.process;
        let sent_at = self.watch.sent_at;
        self.log.undisturbed(process, time..sent_at) <= CONTINUATION_TIME_MAX
    }

    /// The client's last read of each range that lists the watched keys or a page of them.
    fn lists(&self) -> Vec<Base<'a>> {
        let Self { log, watch, created_at, .. } = *self;
        let is_list = |range: &KeyRange| match range.is_single_key() {
            true => *range == watch.range,
            false => range.overlaps(&watch.range),
        };
        let calls = log.calls_of(watch.sender.process, watch.sent_at.saturating_sub(LOOKBACK_TIME));
        let mut lists = BTreeMap::new();
        for call in calls.take_while(|call| call.sent_at < created_at + LIST_AFTER_WATCH_TIME) {
            let Some(reply) = call.reply.filter(|it| !it.is_lost) else { continue };
            // A later list matters only if a lagging server answered it.
            if reply.at > created_at && reply.revision >= self.revision {
                continue;
            }
            for read in call.reads.iter().filter(|read| is_list(&read.range)) {
                let next_revision = call.revision_of(read).unwrap_or_default().saturating_add(1);
                let source = Source::List(call, read);
                let sent_at = call.sent_at;
                let base = Base { source, sent_at, ended_at: reply.at, next_revision };
                lists.insert((&read.range, read.extent == Extent::All), base);
            }
        }
        lists.into_values().filter(|base| self.is_recent(base.ended_at)).collect()
    }

    /// The client's last watch of the same range that has ended.
    fn previous_watch(&self, earlier: &'a [Watch]) -> Option<Base<'a>> {
        let Self { log, watch, .. } = *self;
        let base = earlier.iter().rev().filter(|it| it.range == watch.range).find_map(|it| {
            let (ended_at, end) = it.ended.filter(|(at, _)| *at <= self.created_at)?;
            let source = Source::Watch(it, end);
            let next_revision = it.first_revision()?;
            let is_own = log.processes.is_same_client(it.sender.process, watch.sender.process);
            is_own.then_some(Base { source, sent_at: it.sent_at, ended_at, next_revision })
        })?;
        let is_cancelled = matches!(base.source, Source::Watch(_, WatchEnd::Cancelled));
        (!is_cancelled || self.is_recent(base.ended_at)).then_some(base)
    }

    /// Whether the client started this watch without a new list after a compaction error.
    fn follows_compaction(&self) -> bool {
        let is_page = |it: &Base<'_>| match it.source {
            Source::List(_, read) => read.extent != Extent::All,
            Source::Watch(..) => false,
        };
        let last = self.bases.iter().rfind(|base| !is_page(base));
        last.is_some_and(|it| matches!(it.source, Source::Watch(_, WatchEnd::Compacted(_))))
    }

    /// The last change of each key that happened after the key's base and before `end_revision`,
    /// unless the client has learned of it from an event or by making the change.
    fn unseen(&self, end_revision: i64) -> Vec<(&'a Change, Base<'a>)> {
        let from = self.bases.iter().map(|base| base.next_revision).min().unwrap_or(i64::MAX);
        let changes =
            self.log.changes_from(from).iter().take_while(|it| it.revision < end_revision);
        let last: BTreeMap<_, _> = changes
            .filter(|it| self.watch.range.contains(&it.key) && !self.ignored.contains(&it.key))
            .map(|it| (&it.key, it))
            .collect();
        let with_base =
            last.into_values().filter(|it| self.watch.selects(it)).filter_map(|change| {
                let base = *self.bases.iter().rfind(|base| base.covers(&change.key))?;
                (base.next_revision <= change.revision).then_some((change, base))
            });
        let is_known = |(change, base): &(&Change, Base<'_>)| {
            self.is_delivered(change, base) || self.is_own_write(change, base)
        };
        with_base.filter(|it| !is_known(it)).take(KEY_COUNT_MAX).collect()
    }

    fn skipped(&self) -> Vec<(&'a Change, Base<'a>)> {
        self.unseen(self.watch.first_revision().unwrap_or_default())
    }

    /// Whether another watch of the client delivered the change. An older watch that keeps running
    /// on another connection does not count, because it feeds a different consumer.
    fn is_delivered(&self, change: &Change, base: &Base<'_>) -> bool {
        let is_other_consumer = |other: &Watch| {
            other.sender.connection != self.watch.sender.connection
                && other.sent_at < base.ended_at
                && other.ended.is_none_or(|(at, _)| at > self.created_at + LIST_AFTER_WATCH_TIME)
        };
        if matches!(base.source, Source::Watch(it, _) if it.has_delivered(change)) {
            return true;
        }
        let mut watches = self.log.watches_of(self.watch.sender.process, Duration::ZERO);
        watches.any(|it| {
            !std::ptr::eq(it, self.watch) && it.has_delivered(change) && !is_other_consumer(it)
        })
    }

    /// Whether the client made the change before it sent the watch. After a failed watch, that does
    /// not count, because the client expected an event for its write.
    fn is_own_write(&self, change: &Change, base: &Base<'_>) -> bool {
        let has_failed = matches!(base.source, Source::Watch(_, end) if end != WatchEnd::Cancelled);
        let calls = self.log.calls_of(self.watch.sender.process, base.sent_at);
        let mut calls = calls.take_while(|call| call.sent_at <= self.watch.sent_at);
        let is_cause = |call: &Call| match call.reply {
            Some(reply) => {
                let has_changed = reply.has_written || call.revoked_lease.is_some();
                has_changed && reply.revision == change.revision && reply.at <= self.watch.sent_at
            }
            None => call.puts.iter().any(|put| put.key == change.key),
        };
        !has_failed && calls.any(is_cause)
    }

    /// The client's first call that returned the change, or that has no response and so might have.
    fn first_read(&self, change: &Change, base: &Base<'_>) -> Option<&'a Call> {
        let Self { log, watch, .. } = *self;
        let process = watch.sender.process;
        let key = &change.key[..];
        // A client that never reads the whole range needs only the part that it reads.
        let is_whole = |it: &Read| it.range == watch.range && it.extent == Extent::All;
        let is_next_page =
            |it: &Read| it.range.end == watch.range.end && it.range.start > watch.range.start;
        let mut reads = log.calls_of(process, Duration::ZERO).flat_map(|call| &call.reads);
        let needs_all = reads.any(|read| is_whole(read) || is_next_page(read));
        let shows = |read: &Read| match read.extent {
            Extent::Until(_) if needs_all => returns(read, key),
            _ => read.range.contains(key),
        };
        log.calls_of(process, base.sent_at.saturating_sub(LOOKBACK_TIME)).find(|call| {
            let is_late_enough = |revision: Option<i64>| {
                revision.map_or(call.sent_at >= watch.sent_at, |it| it >= change.revision)
            };
            let compares = call.comparisons.iter().any(|it| it.range.contains(key));
            call.reads.iter().any(|read| shows(read) && is_late_enough(call.revision_of(read)))
                || (compares && is_late_enough(call.reply.map(|reply| reply.revision)))
        })
    }

    /// Returns `None` if no change happened that the watch could have skipped.
    fn judge(&self) -> Option<Outcome> {
        let mut outcome = None;
        for (change, base) in self.skipped() {
            match self.judge_change(change, &base) {
                Outcome::Passed if outcome.is_some() => {}
                failed @ Outcome::Failed(_) => return Some(failed),
                other => outcome = Some(other),
            }
        }
        let is_tested = || !self.unseen(self.revision.saturating_add(1)).is_empty();
        outcome.or_else(|| is_tested().then_some(Outcome::Passed))
    }

    fn judge_change(&self, change: &Change, base: &Base<'_>) -> Outcome {
        let Self { log, watch, created_at, .. } = *self;
        let undisturbed = |until| log.undisturbed(watch.sender.process, created_at..until);
        let read = self.first_read(change, base);
        let exit = log.exit(watch.sender.process);
        let has_exited = exit.is_some() || log.ending != LogEnd::Interrupted;
        let patience = if has_exited { LIST_BEFORE_EXIT_TIME } else { LIST_AFTER_WATCH_TIME };
        let (is_proven, verb) = match read {
            Some(read) if undisturbed(read.sent_at) < RECOVERY_TIME => return Outcome::Passed,
            Some(read) if self.is_caused_by_event(read) => (true, "saw only after a later event"),
            Some(_) => (false, "saw only in a much later read"),
            None if undisturbed(exit.unwrap_or(log.end)) >= patience => (true, "never saw"),
            None if exit.is_some() => return Outcome::of_departure(log),
            None => return Outcome::Pending,
        };
        let (cause, before) = match base.source {
            Source::List(call, _) => ("between its list and its watch", call.evidence(log)),
            Source::Watch(it, WatchEnd::Cancelled) => ("between two watches", it.evidence(log)),
            Source::Watch(it, WatchEnd::Broken) => {
                ("while its watch was reconnecting", it.evidence(log))
            }
            Source::Watch(it, WatchEnd::Compacted(_)) => {
                ("in compacted revisions that its next watch skipped", it.evidence(log))
            }
        };
        let key = quoted(&change.key);
        let summary = format!("The program {verb} a change of {key} that happened {cause}.");
        // The proxy's own watch can lag, but the change is known to precede the watch's creation.
        let changed = Evidence { at: change.at.min(created_at), ..undelivered(change) };
        let mut evidence = vec![before, changed, watch.evidence(log)];
        evidence.extend(read.map(|call| call.evidence(log)));
        let process = watch.sender.process;
        let key = change.key.clone();
        Outcome::Failed(Offence {
            is_proven,
            process,
            key,
            summary,
            evidence,
            culprit: watch.evidence(log),
        })
    }

    /// Whether the client reads only when its watch delivers an event, so that it would have stayed
    /// stale without that event.
    fn is_caused_by_event(&self, read: &Call) -> bool {
        let first = self.watch.delivered.values().next();
        first.and_then(|at| read.sent_at.checked_sub(*at)).is_some_and(|it| it <= REACTION_TIME_MAX)
    }
}

pub(super) fn undelivered(change: &Change) -> Evidence {
    let Change { at, key, revision, is_delete, .. } = change;
    let key = quoted(key);
    let kind = if *is_delete { "deleted" } else { "written" };
    let text = format!("{key} was {kind} at revision {revision}; no watch delivered that");
    Evidence { at: *at, text }
}
