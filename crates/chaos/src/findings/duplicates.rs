//! Detects writes that took effect twice because they were retried after a lost response.
//!
//! A retry looks like a new write. So the writes that follow a client's lost responses are compared
//! with those that follow its acknowledged ones, and count as retries only if chance cannot explain
//! the difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use super::{
    Cases, Evidence, Ignored, Offence, Outcome,
    coverage::Obstacle,
    keys::{directory, pattern, quoted},
    log::{Call, Log, LogEnd, Put, Reply},
    updates::{Update, is_number},
};

/// Maximum undisturbed time from a lost response to its retry.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(6);

/// Maximum number of writes from a lost response to its retry. Other threads may write in between.
const RETRY_DISTANCE_MAX: usize = 8;

/// Minimum number of acknowledged writes that show how a client normally behaves.
const SAMPLE_COUNT_MIN: usize = 4;

/// With this many acknowledged writes, more of them are not awaited.
const SAMPLE_COUNT_WANTED: usize = 12;

/// The highest probability of a coincidence at which repeated updates count as retries.
const CHANCE_MAX: f64 = 0.001;

/// Shorter intervals between writes depend on the machine's load more than on the program.
const INTERVAL_MIN: Duration = Duration::from_millis(20);

/// An applied call with puts.
struct Write<'a> {
    call: &'a Call,
    reply: Reply,
    /// The update of each key. A new key is named by the pattern of its directory.
    updates: Vec<(Vec<u8>, i64, Update)>,
    /// Whether the call creates a key, and whether it updates one that the client has read.
    creates: bool,
    modifies: bool,
}

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    let is_lost = |call: &Call| call.reply.is_some_and(|reply| reply.is_lost);
    let mut outcomes = Vec::new();
    if log.calls.iter().any(is_lost) {
        let lost = log.calls.iter().filter(|call| is_lost(call));
        outcomes.extend(lost.filter_map(|call| overwrite(log, call)).map(Outcome::Failed));
        let all = series(log);
        let series = all.values().map(|writes| Series { log, writes, ignored });
        outcomes.extend(series.filter_map(|series| series.judge()));
    }
    let obstacle = match log.calls.iter().any(|call| !call.puts.is_empty()) {
        true => Obstacle::NoFault("no response to a put was lost", "lose-response"),
        false => Obstacle::Unused("put no key"),
    };
    Cases { outcomes, obstacle }
}

/// Groups the writes by their client and by the keys that they write.
fn series(log: &Log) -> BTreeMap<impl Ord, Vec<Write<'_>>> {
    let mut applied = Vec::new();
    let mut fetched = BTreeSet::new();
    for call in &log.calls {
        let client = log.processes.instance(call.sender.process);
        let ranges = call.reads.iter().map(|it| &it.range);
        let ranges = ranges.chain(call.comparisons.iter().map(|it| &it.range));
        fetched.extend(ranges.filter(|it| it.is_single_key()).map(|it| (client, &it.start)));
        if let Some(reply) = call.applied()
            && !call.puts.is_empty()
        {
            let was_read: Vec<_> =
                call.puts.iter().map(|it| fetched.remove(&(client, &it.key))).collect();
            applied.push((client, call, reply, was_read));
        }
    }
    applied.sort_by_key(|it| it.2.revision);
    // A server that deduplicates a retry repeats the first response.
    applied.dedup_by_key(|it| it.2.revision);
    let mut values = BTreeMap::<&Bytes, &Bytes>::new();
    let mut changes = log.changes.iter().peekable();
    let mut series = BTreeMap::<_, Vec<_>>::new();
    let mut numbered_directories = BTreeSet::new();
    for (client, call, reply, was_read) in applied {
        while let Some(change) = changes.next_if(|change| change.revision < reply.revision) {
            match change.is_delete {
                true => values.remove(&change.key),
                false => values.insert(&change.key, &change.value),
            };
        }
        let mut write = Write { call, reply, updates: Vec::new(), creates: false, modifies: false };
        for (Put { key, value, lease }, was_read) in call.puts.iter().zip(was_read) {
            let old = values.insert(key, value);
            let update = match old {
                Some(old) if was_read => Update::between(old, value),
                _ => None,
            };
            write.creates |= old.is_none();
            write.modifies |= update.is_some();
            let name = if old.is_some() { key.to_vec() } else { pattern(directory(key)) };
            write.updates.push((name, *lease, update.unwrap_or_else(|| Update::store(value))));
        }
        let keys: BTreeSet<_> = match &call.puts[..] {
            [put] if write.modifies => BTreeSet::from([pattern(&put.key)]),
            puts => puts.iter().map(|put| pattern(directory(&put.key))).collect(),
        };
        // Overwriting `jobs/last` does not show that `jobs/17` is one of a fixed set of keys.
        let key = &call.puts[0].key;
        let is_numbered = key[directory(key).len()..].iter().any(u8::is_ascii_digit);
        if is_numbered {
            numbered_directories.insert(directory(key));
        }
        let is_marker = !(is_numbered || write.creates || write.modifies)
            && numbered_directories.contains(directory(key));
        series.entry((client, keys, write.modifies, is_marker)).or_default().push(write);
    }
    series
}

/// One client's writes of one kind, in order of revision.
struct Series<'a> {
    log: &'a Log,
    writes: &'a [Write<'a>],
    ignored: Ignored<'a>,
}

/// The positions of a write whose response was lost, and of the next write with the same update.
type Repetition = (usize, usize);

impl Series<'_> {
    /// Returns `None` if no response was lost.
    fn judge(&self) -> Option<Outcome> {
        let Self { log, writes, ignored } = *self;
        let lost: Vec<_> = (0..writes.len()).filter(|at| writes[*at].reply.is_lost).collect();
        lost.first()?;
        // Storing a value again in the same key, or in one of a fixed set of keys, is idempotent.
        if !writes.iter().all(|write| write.modifies) && !writes.iter().all(|it| it.creates) {
            return Some(Outcome::Passed);
        }
        let last = writes.last()?;
        let idle = log.undisturbed(last.call.sender.process, last.reply.at..log.end);
        let is_active = idle < RETRY_DELAY_MAX;
        let repetitions: Vec<_> = lost.iter().filter_map(|at| self.repetition(*at)).collect();
        let is_awaited = is_active && lost.last() == Some(&(writes.len() - 1));
        let case_count = lost.iter().filter(|at| **at + 1 < writes.len()).count();
        if repetitions.len() * 2 <= case_count {
            return Some(if is_awaited { Outcome::Pending } else { Outcome::Passed });
        }
        let samples: Vec<_> = writes.iter().filter(|write| !write.reply.is_lost).collect();
        let hasty = self.hasty(&repetitions);
        let is_chance = |chance: f64, count: usize| {
            let ways = (0..count).map(|it| (case_count - it) as f64 / (it + 1) as f64);
            ways.map(|ways| ways * chance).product::<f64>() > CHANCE_MAX
        };
        let chance = self.repetition_chance(&samples, &repetitions);
        let pace_chance = 1.0 / (self.intervals().len() + 1) as f64;
        let is_proven = !is_chance(chance, repetitions.len())
            || (hasty.len() > 1 && !is_chance(pace_chance, hasty.len()));
        // A value with more than a number may hold the id of its operation.
        let is_counter = matches!(&last.call.puts[..], [put] if is_number(&put.value));
        let has_failed = log.ending == LogEnd::Failed;
        let is_suspicious = (is_counter && hasty.len() == case_count)
            || (has_failed && (is_counter || chance < 0.5));
        let failure = |is_proven| {
            let mut offences = repetitions.iter().map(|it| self.offence(is_proven, *it));
            offences.find(|it| !ignored.contains(&it.key)).map_or(Outcome::Passed, Outcome::Failed)
        };
        Some(if samples.len() >= SAMPLE_COUNT_MIN && is_proven {
            failure(true)
        } else if is_active && samples.len() < SAMPLE_COUNT_WANTED && !has_failed {
            Outcome::Pending
        } else if is_suspicious {
            failure(false)
        } else {
            Outcome::Undecided(Obstacle::UniformWrites)
        })
    }

    /// Finds the write that repeats the update of the lost one at `at`, unless the client undid it.
    fn repetition(&self, at: usize) -> Option<Repetition> {
        let log = self.log;
        let lost = &self.writes[at];
        let process = lost.call.sender.process;
        // The subshells of a script are separate workers, but a restarted process is the same one.
        let is_same_worker = |other| {
            log.processes.is_same_client(process, other)
                || log.processes.owner(process) != log.processes.owner(other)
        };
        let mut later = self.writes.iter().enumerate().skip(at + 1).take(RETRY_DISTANCE_MAX);
        let (index, retry) = later.find(|(_, it)| {
            it.updates == lost.updates
                && (lost.modifies || it.call.puts != lost.call.puts)
                && it.call.sent_at >= lost.reply.at
                && is_same_worker(it.call.sender.process)
        })?;
        // A consumer also deletes the keys of acknowledged writes, and a cleanup does not.
        let is_deleted = |write: &Write<'_>| {
            let mut calls = log.calls_of(process, write.call.sent_at);
            calls.any(|call| write.call.puts.iter().any(|put| call.deletes(&put.key)))
        };
        let samples = self.writes.iter().filter(|write| !write.reply.is_lost);
        let is_undone = is_deleted(lost) && !samples.take(SAMPLE_COUNT_MIN).any(is_deleted);
        let delay = log.undisturbed(process, lost.reply.at..retry.call.sent_at);
        (delay <= RETRY_DELAY_MAX && !is_undone).then_some((at, index))
    }

    /// Estimates the probability that a new operation repeats an update as closely as a retry did.
    fn repetition_chance(&self, samples: &[&Write<'_>], repetitions: &[Repetition]) -> f64 {
        let mut counts = BTreeMap::<_, usize>::new();
        for write in samples {
            *counts.entry(&write.updates).or_default() += 1;
        }
        let pairs = |count: usize| (count * count.saturating_sub(1) / 2) as f64;
        let equal: f64 = counts.values().copied().map(pairs).sum();
        let is_text =
            |write: &Write<'_>| write.updates.iter().any(|it| !matches!(it.2, Update::Add(_)));
        if equal == 0.0 && repetitions.iter().all(|(lost, _)| is_text(&self.writes[*lost])) {
            // Texts that never recur identify their operation, which small amounts do not.
            return 0.0;
        }
        let adjacent = samples.windows(2).filter(|pair| pair[0].updates == pair[1].updates).count();
        let distance = repetitions.iter().map(|(lost, retry)| retry - lost).max().unwrap_or(1);
        let random = (equal + 1.0) / (pairs(samples.len()) + 1.0) * distance as f64;
        random.max(adjacent as f64 / samples.len().max(1) as f64).min(1.0)
    }

    /// The time from the write at `at` to the next one.
    fn interval(&self, at: usize) -> Duration {
        self.writes[at + 1].call.sent_at.saturating_sub(self.writes[at].call.sent_at)
    }

    /// The intervals after acknowledged writes.
    fn intervals(&self) -> Vec<Duration> {
        let positions = 0..self.writes.len().saturating_sub(1);
        positions.filter(|at| !self.writes[*at].reply.is_lost).map(|at| self.interval(at)).collect()
    }

    /// The repeated updates that came clearly sooner than any write after an acknowledged one.
    fn hasty(&self, repetitions: &[Repetition]) -> Vec<Repetition> {
        let intervals = self.intervals();
        if intervals.len() < SAMPLE_COUNT_MIN {
            return Vec::new();
        }
        let usual = intervals.iter().min();
        let Some(usual) = usual.copied().filter(|usual| *usual >= INTERVAL_MIN) else {
            return Vec::new();
        };
        // A single short interval needs a wider margin to stand out from random pauses.
        let limit = if repetitions.len() > 1 { usual * 17 / 20 } else { usual / 4 };
        let is_hasty = |(lost, retry): &Repetition| {
            *retry == lost + 1
                && self.writes[*lost].modifies
                && self.interval(*lost) < limit
                && !self.is_allocation(&self.writes[*retry])
        };
        repetitions.iter().copied().filter(is_hasty).collect()
    }

    /// Whether the client names a key after the counter's new value. Skipping an id is harmless.
    fn is_allocation(&self, write: &Write<'_>) -> bool {
        let counter = &write.call.puts[0];
        let later = self.log.calls_of(write.call.sender.process, write.reply.at);
        let next = later.flat_map(|call| &call.puts).next();
        next.is_some_and(|put| put.key != counter.key && put.key.ends_with(&counter.value))
    }

    fn offence(&self, is_proven: bool, (lost, retry): Repetition) -> Offence {
        let lost = self.writes[lost].call;
        let retry = self.writes[retry].call;
        let moved = lost.puts.iter().zip(&retry.puts).find(|(lost, retry)| lost.key != retry.key);
        let (put, _) = moved.unwrap_or((&lost.puts[0], &retry.puts[0]));
        let harm = match moved {
            Some(_) => {
                format!("the value {} was stored again under a second key", quoted(&put.value))
            }
            None => format!(
                "the same update of {} was applied again on top of its result",
                quoted(&put.key)
            ),
        };
        Offence {
            is_proven,
            process: lost.sender.process,
            key: put.key.clone(),
            summary: format!("After a lost response, {harm}."),
            evidence: vec![lost.evidence(self.log), retry.evidence(self.log)],
            culprit: retry.evidence(self.log),
        }
    }
}

/// Finds a blind retry of `lost` that undid a newer write. That is harmful only if a client saw the
/// first attempt; otherwise the outcome is that of one slow put.
fn overwrite(log: &Log, lost: &Call) -> Option<Offence> {
    let first = lost.applied()?;
    let process = lost.sender.process;
    let put = lost.puts.first().filter(|put| put.lease == 0 && !lost.is_guarded())?;
    let is_retry = |it: &&Call| it.puts == lost.puts && !it.is_guarded();
    let mut later = log.calls_of(process, first.at).filter(is_retry);
    let (retry, second) = later.find_map(|call| Some((call, call.applied()?)))?;
    let writes = log.calls.iter().filter_map(|call| {
        Some((call, call.applied()?, &call.puts.iter().find(|it| it.key == put.key)?.value))
    });
    let acknowledged: Vec<_> = writes.clone().filter(|it| !it.1.is_lost).map(|it| it.2).collect();
    let is_repeating = acknowledged.iter().collect::<BTreeSet<_>>().len() < acknowledged.len();
    let delay = log.undisturbed(process, first.at..retry.sent_at);
    if is_repeating || acknowledged.len() < SAMPLE_COUNT_MIN || delay > RETRY_DELAY_MAX {
        return None;
    }
    let between =
        writes.filter(|it| (first.revision + 1..second.revision).contains(&it.1.revision));
    let (newer, replaced, _) =
        between.filter(|it| *it.2 != put.value).min_by_key(|it| it.1.revision)?;
    let visible = first.revision..replaced.revision;
    let reader = log.calls.iter().find(|call| {
        let mut reads = call.reads.iter().filter(|read| read.range.contains(&put.key));
        reads.any(|read| call.revision_of(read).is_some_and(|it| visible.contains(&it)))
    });
    let event = log.watches.iter().filter(|it| it.range.contains(&put.key)).find_map(|watch| {
        let client = log.processes.label(watch.sender.process);
        let text = format!("{client}: received the event of revision {}", first.revision);
        Some(Evidence { at: *watch.delivered.get(&first.revision)?, text })
    });
    let mut evidence = vec![reader.map(|call| call.evidence(log)).or(event)?];
    evidence.extend([lost, newer, retry].map(|call| call.evidence(log)));
    let summary = format!(
        "After a lost response, a retried put of {} replaced a newer value with one that had \
         already been seen.",
        quoted(&put.key)
    );
    Some(Offence {
        is_proven: true,
        process,
        key: put.key.clone(),
        summary,
        evidence,
        culprit: retry.evidence(log),
    })
}
