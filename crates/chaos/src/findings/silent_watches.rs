//! Detects watches that stayed on a server that was cut off from its peers.
//!
//! The finding is never proven: the watch catches up after the repair, and requests do not show
//! how much delay the program tolerates.

use std::{ops::Range, time::Duration};

use super::{
    Cases, Evidence, Ignored, Offence, Outcome,
    coverage::Obstacle,
    keys::quoted,
    log::{Call, Change, CutOff, Log, LogEnd, Watch},
};

/// The time in which a server ends the watches that require a leader.
const DETECTION_TIME: Duration = Duration::from_secs(3);

/// The time in which a client's own health check must have moved the watch.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(11);

/// Maximum time from the end of a watch to the recorded exit of its process.
const EXIT_DELAY_MAX: Duration = Duration::from_secs(1);

/// Maximum number of watches that are checked per cut-off. Each check scans the recorded calls.
const CHECK_COUNT_MAX: usize = 50;

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let mut outcomes = Vec::new();
    for cut_off in &log.cut_offs {
        let mut watches: Vec<_> = log.watches.iter().filter(|it| cut_off.affects(it)).collect();
        watches.sort_by_key(|watch| watch.requires_leader);
        let checked = watches.into_iter().take(CHECK_COUNT_MAX);
        outcomes.extend(checked.map(|watch| Silence::new(log, cut_off, watch).judge(ignored)));
    }
    let obstacle = match log.watches.iter().all(|watch| watch.awaits_lock) {
        true => Obstacle::Unused("started no watch, except for locks"),
        false => Obstacle::NoCutOff,
    };
    Cases { outcomes, obstacle }
}

/// The time that one watch spent on a server that was cut off.
struct Silence<'a> {
    log: &'a Log,
    cut_off: &'a CutOff,
    watch: &'a Watch,
    period: Range<Duration>,
}

impl<'a> Silence<'a> {
    fn new(log: &'a Log, cut_off: &'a CutOff, watch: &'a Watch) -> Self {
        let start = cut_off.period.start.max(watch.sent_at);
        let end = watch.ended.map_or(log.end, |(at, _)| at).min(cut_off.period.end);
        Self { log, cut_off, watch, period: start..end }
    }

    fn judge(&self, ignored: Ignored<'_>) -> Outcome {
        let Self { log, cut_off, watch, ref period } = *self;
        if watch.requires_leader {
            return Outcome::Passed;
        }
        let length = period.end.saturating_sub(period.start);
        let missed = self.first_missed(ignored);
        let exit = log.exit(watch.sender.process);
        let has_exited = exit.is_some_and(|at| at < period.end + EXIT_DELAY_MAX);
        let has_failed = match log.ending {
            LogEnd::Failed => true,
            LogEnd::Interrupted => has_exited,
            LogEnd::Succeeded => false,
        };
        if has_failed && missed.is_some() && length >= DETECTION_TIME {
            return self.suspect(missed);
        }
        if self.has_other_source(missed) {
            return Outcome::Passed;
        }
        if length < SILENCE_TIME_MAX {
            return match watch.ended {
                _ if has_exited => Outcome::of_departure(log),
                _ if period.end == cut_off.period.end => Outcome::Undecided(Obstacle::ShortCutOff),
                Some(_) => Outcome::Passed,
                None => Outcome::Pending,
            };
        }
        // Keys that change at other times may only have paused because their writer was cut off.
        if missed.is_none() && (watch.delivered.is_empty() || self.has_ignored_change()) {
            return Outcome::Undecided(Obstacle::NoChange(watch.range.start.clone()));
        }
        self.suspect(missed)
    }

    fn has_ignored_change(&self) -> bool {
        self.first_missed(Ignored::default()).is_some()
    }

    fn first_missed(&self, ignored: Ignored<'_>) -> Option<&'a Change> {
        let Self { log, cut_off, watch, ref period } = *self;
        let first = watch.first_revision()?.max(cut_off.revision + 1);
        let mut changes = log.changes_from(first).iter().take_while(|it| it.at < period.end);
        changes.find(|change| {
            watch.selects(change)
                && !ignored.contains(&change.key)
                && !watch.has_delivered_before(change, period.end)
        })
    }

    /// Whether the client also polled the keys, or watched them on another server.
    fn has_other_source(&self, missed: Option<&Change>) -> bool {
        let Self { log, watch, ref period, .. } = *self;
        let process = watch.sender.process;
        let key = missed.map_or(&watch.range.start, |change| &change.key);
        // A linearizable read either returns the change, or fails and so reveals the outage.
        let is_poll = |call: &Call| {
            let is_informative =
                !call.is_serializable() || call.sender.server != watch.sender.server;
            is_informative && call.reads.iter().any(|read| read.range.contains(key))
        };
        let calls = log.calls_of(process, period.start + DETECTION_TIME);
        let mut calls = calls.take_while(|call| call.sent_at < period.end);
        let delivers =
            |it: &Watch| missed.is_some_and(|change| it.has_delivered_before(change, period.end));
        calls.any(is_poll) || log.watches_of(process, Duration::ZERO).any(delivers)
    }

    fn suspect(&self, missed: Option<&Change>) -> Outcome {
        let Self { log, cut_off, watch, ref period } = *self;
        let server = cut_off.server;
        let text = format!("server {server} was cut off from its peers");
        let mut evidence = vec![watch.evidence(log), Evidence { at: cut_off.period.start, text }];
        if let Some(Change { at, key, revision, .. }) = missed {
            let text =
                format!("{} changed at revision {revision} on the other servers", quoted(key));
            evidence.push(Evidence { at: *at, text });
        }
        let text = "the watch has received neither a new event nor an error".to_owned();
        evidence.push(Evidence { at: period.end, text });
        let summary = format!(
            "The watch of {} does not require a leader, and stayed silent for {} s on a server \
             that was cut off.",
            watch.range,
            period.end.saturating_sub(period.start).as_secs()
        );
        let key = missed.map_or(&watch.range.start, |change| &change.key).clone();
        let process = watch.sender.process;
        Outcome::Failed(Offence {
            is_proven: false,
            process,
            key,
            summary,
            evidence,
            culprit: watch.evidence(log),
        })
    }
}
