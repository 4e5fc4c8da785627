//! Detects a put that was computed from a read, and overwrote a write that the read had missed.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::{
    Cases, Ignored, Offence, Outcome,
    coverage::Obstacle,
    derivation::{self, Derivation, Step},
    keys::{pattern, quoted},
    locks::Claims,
    log::{Call, Change, Log, LogEnd, WriteBack},
};

/// Maximum number of overwrites that are checked per key pattern. Each check scans the recorded
/// locks and watches.
const CHECK_COUNT_MAX: usize = 50;

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let obstacle = if log.write_backs.is_empty() {
        Obstacle::Unused("put no key that it had read")
    } else if log.is_blind {
        Obstacle::NoHistory
    } else if log.write_backs.iter().any(|it| it.is_delayed) {
        Obstacle::NoRival
    } else {
        Obstacle::NoFault("no key changed between a read and a put", "write-race")
    };
    let mut outcomes = races(log, Cause::ConcurrentWrite, ignored);
    // A lock passes the test by keeping the other writers out during the delay.
    if log.write_backs.iter().any(|it| it.is_delayed && it.is_locked) {
        outcomes.push(Outcome::Passed);
    }
    Cases { outcomes, obstacle }
}

/// The reason why a read missed a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    ConcurrentWrite,
    /// The write was complete, so a linearizable read would have returned it.
    StaleRead,
}

/// Judges each write-back whose read missed a write because of `cause`.
pub(super) fn races(log: &Log, cause: Cause, ignored: Ignored<'_>) -> Vec<Outcome> {
    let history = History::new(log);
    let mut families = BTreeMap::<_, Vec<_>>::new();
    for write_back in log.write_backs.iter().filter(|it| !ignored.contains(&it.key)) {
        families.entry(pattern(&write_back.key)).or_default().push(write_back);
    }
    let mut claims = None;
    let mut outcomes = Vec::new();
    for family in families.values() {
        let races = family.iter().filter_map(|it| history.race(it));
        let races = races.filter(|race| race.cause() == cause);
        let (guarded, overwrites): (Vec<_>, Vec<_>) = races.partition(Race::is_guarded);
        outcomes.extend(guarded.first().map(|_| Outcome::Passed));
        if overwrites.is_empty() {
            continue;
        }
        let claims = claims.get_or_insert_with(|| Claims::new(log));
        let derivation = derivation::infer(&history.steps(family));
        let checked = overwrites.iter().take(CHECK_COUNT_MAX);
        outcomes.extend(checked.filter_map(|race| race.judge(claims, derivation)));
    }
    outcomes
}

/// The changes of the keys that were written back, and the calls that made them.
struct History<'a> {
    log: &'a Log,
    changes: BTreeMap<&'a Bytes, Vec<&'a Change>>,
    writers: BTreeMap<i64, &'a Call>,
}

impl<'a> History<'a> {
    fn new(log: &'a Log) -> Self {
        let mut changes: BTreeMap<_, _> =
            log.write_backs.iter().map(|it| (&it.key, Vec::new())).collect();
        for change in &log.changes {
            if let Some(of_key) = changes.get_mut(&change.key) {
                of_key.push(change);
            }
        }
        Self { log, changes, writers: log.writers() }
    }

    /// The put that gave `key` the value that it had at `revision`.
    fn put_at(&self, key: &Bytes, revision: i64) -> Option<&'a Change> {
        let changes = self.changes.get(key)?;
        let count = changes.partition_point(|change| change.revision <= revision);
        changes[..count].last().copied().filter(|change| !change.is_delete)
    }

    /// Returns `None` if the put was not applied.
    fn step(&self, write_back: &WriteBack) -> Option<Step<'a>> {
        let revision = self.log.calls[write_back.write_index].applied()?.revision;
        let written =
            self.put_at(&write_back.key, revision).filter(|it| it.revision == revision)?;
        let read = self.put_at(&write_back.key, write_back.read_revision);
        Some(Step { read: read.map(|it| &it.value[..]), written: &written.value, previous: None })
    }

    fn steps(&self, family: &[&WriteBack]) -> Vec<Step<'a>> {
        let mut last_values = BTreeMap::new();
        let mut steps = Vec::new();
        for write_back in family {
            let Some(step) = self.step(write_back) else { continue };
            let process = self.log.calls[write_back.write_index].sender.process;
            let writer = self.log.processes.worker(process);
            let previous = last_values.insert((writer, &write_back.key), step.written);
            steps.push(Step { previous, ..step });
        }
        steps
    }

    fn race(&self, write_back: &WriteBack) -> Option<Race<'a>> {
        let log = self.log;
        let write = &log.calls[write_back.write_index];
        let reply = write.reply?;
        let missed = self.put_at(&write_back.key, reply.revision - i64::from(reply.has_written))?;
        if missed.revision <= write_back.read_revision {
            return None;
        }
        let rival = self.writers.get(&missed.revision)?;
        let read = &log.calls[write_back.read_index];
        Some(Race { log, read, rival, write, missed, step: self.step(write_back) })
    }
}

/// A write-back whose key `rival` changed after the revision that was read.
struct Race<'a> {
    log: &'a Log,
    read: &'a Call,
    rival: &'a Call,
    write: &'a Call,
    missed: &'a Change,
    step: Option<Step<'a>>,
}

impl Race<'_> {
    fn cause(&self) -> Cause {
        match self.read.is_serializable() && self.missed.revision <= self.read.revision_seen {
            true => Cause::StaleRead,
            false => Cause::ConcurrentWrite,
        }
    }

    /// Whether a comparison rejected the put, or confirmed the state that its client expected.
    fn is_guarded(&self) -> bool {
        let mut comparisons = self.write.comparisons.iter();
        self.step.is_none()
            || comparisons.any(|it| it.is_exact && it.range.contains(&self.missed.key))
    }

    /// Whether a watch delivered the rival's write before the client sent its own.
    fn is_informed(&self) -> bool {
        let mut watches = self.log.watches_of(self.write.sender.process, Duration::ZERO);
        watches.any(|watch| watch.has_delivered_before(self.missed, self.write.sent_at))
    }

    /// Returns `None` if the client may have known the rival's value, or relied on a lock. The
    /// latter is a case of `unfenced-lock`.
    fn judge(&self, claims: &Claims<'_>, derivation: Derivation) -> Option<Outcome> {
        let Self { log, read, rival, write, missed, .. } = *self;
        let step = self.step?;
        let is_concurrent = self.cause() == Cause::ConcurrentWrite;
        let is_locked = is_concurrent && claims.covers(log, read) && claims.covers(log, write);
        if is_locked || self.is_informed() || step.read == Some(&missed.value) {
            return None;
        }
        let is_same_value = step.written == missed.value;
        // The threads of one process look like a single writer that continues its own value.
        let is_between_threads = is_concurrent && rival.sender.process == write.sender.process;
        let is_proven = match derivation {
            Derivation::Counter => step.read.is_some() || !is_same_value,
            Derivation::Collection => derivation::reverts_entry(step, &missed.value),
            _ => false,
        };
        // A list also returns keys that its client has no interest in.
        let is_incidental = step.read.is_some() && !read.fetches(&missed.key);
        let is_suspicious = match derivation {
            Derivation::PossibleCounter => step.read.is_some(),
            Derivation::Heartbeat => is_between_threads && !is_same_value,
            _ => !is_same_value && !is_incidental,
        };
        Some(match is_proven || is_suspicious || log.ending == LogEnd::Failed {
            true => Outcome::Failed(self.offence(is_proven)),
            false => Outcome::Undecided(Obstacle::PlausibleOverwrite),
        })
    }

    fn offence(&self, is_proven: bool) -> Offence {
        let key = quoted(&self.missed.key);
        let cause = match self.cause() {
            Cause::ConcurrentWrite => "that was written after its read",
            Cause::StaleRead => "that its serializable read had missed",
        };
        Offence {
            is_proven,
            process: self.write.sender.process,
            key: self.missed.key.clone(),
            summary: format!("The program read {key}, and then overwrote a value {cause}."),
            evidence: [self.read, self.rival, self.write].map(|it| it.evidence(self.log)).into(),
            culprit: self.write.evidence(self.log),
        }
    }
}
