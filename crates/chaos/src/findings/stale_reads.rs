//! Detects serializable reads that missed a completed write, and were taken as current.
//!
//! A cache may be stale, so such a read alone is no finding. Only an update that it loses is
//! proven. Other signs that the client relied on it are suspicious.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Cases, Evidence, Ignored, Offence, Outcome, RETRY_TIME_MAX,
    coverage::Obstacle,
    keys::{pattern, quoted},
    log::{Call, Change, Log, LogEnd},
    lost_updates::{self, Cause},
};

/// Maximum number of stale reads that are checked per key pattern. Each check scans the calls.
const CHECK_COUNT_PER_PATTERN_MAX: usize = 30;

/// The same, for the whole run.
const CHECK_COUNT_MAX: usize = 200;

/// Maximum number of changes that are searched for one that a read has missed.
const LAG_CHANGE_COUNT_MAX: usize = 1000;

/// Maximum time from a response to a write or an exit that it has caused.
const REACTION_TIME_MAX: Duration = Duration::from_millis(500);

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    if !log.calls.iter().any(Call::is_serializable) {
        let obstacle = Obstacle::Unused("sent no serializable read");
        return Cases { outcomes: Vec::new(), obstacle };
    }
    let writers = log.writers();
    let reads = log.calls.iter().filter_map(|call| StaleRead::new(log, call, &writers, ignored));
    let reads: Vec<_> = reads.collect();
    let routine = routine_writes(log, &reads);
    let mut counts = BTreeMap::<_, usize>::new();
    let checked = reads.iter().filter(|read| {
        let count = counts.entry(pattern(read.call.first_key())).or_default();
        *count += 1;
        *count <= CHECK_COUNT_PER_PATTERN_MAX
    });
    let mut outcomes = lost_updates::races(log, Cause::StaleRead, ignored);
    outcomes.extend(checked.take(CHECK_COUNT_MAX).map(|read| read.judge(&routine)));
    // Followers also lag without a fault, so new cases would keep extending the run.
    if outcomes.iter().any(|it| matches!(it, Outcome::Failed(_))) {
        outcomes.retain(|it| !matches!(it, Outcome::Pending));
    }
    Cases { outcomes, obstacle: obstacle(log) }
}

fn obstacle(log: &Log) -> Obstacle {
    let servers: BTreeSet<_> = log.calls.iter().map(|call| call.sender.server).collect();
    if log.is_blind {
        Obstacle::NoHistory
    } else if servers.len() == 1 {
        Obstacle::Unused("used only one server, which never lags behind its own responses")
    } else {
        Obstacle::NoFault("no serializable read missed a write", "stale-read")
    }
}

/// An approximation of the place in a program that sends a write.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WriteKind {
    pattern: Vec<u8>,
    is_delete: bool,
}

impl WriteKind {
    fn of(call: &Call) -> Option<Self> {
        call.applied()?;
        Some(Self { pattern: pattern(call.first_key()), is_delete: call.puts.is_empty() })
    }
}

/// The kinds of writes that the program also sends when its last read was not stale.
fn routine_writes(log: &Log, reads: &[StaleRead<'_>]) -> BTreeSet<WriteKind> {
    let mut stale_calls = reads.iter().map(|read| read.call).peekable();
    let mut misled_clients = BTreeSet::new();
    let mut routine = BTreeSet::new();
    for call in &log.calls {
        let client = log.processes.owner(call.sender.process);
        if stale_calls.next_if(|it| std::ptr::eq(*it, call)).is_some() {
            misled_clients.insert(client);
        } else if !misled_clients.remove(&client) {
            routine.extend(WriteKind::of(call));
        }
    }
    routine
}

/// A serializable read that missed a change which the program had already seen.
struct StaleRead<'a> {
    log: &'a Log,
    call: &'a Call,
    answered_at: Duration,
    missed: &'a Change,
    /// `None` if no request made the change, as when a lease expires.
    writer: Option<&'a Call>,
}

impl<'a> StaleRead<'a> {
    fn new(
        log: &'a Log,
        call: &'a Call,
        writers: &BTreeMap<i64, &'a Call>,
        ignored: Ignored<'_>,
    ) -> Option<Self> {
        let reply = call.reply?;
        if !call.is_serializable() {
            return None;
        }
        let later = log.changes_from(reply.revision.saturating_add(1)).iter();
        let lag =
            later.take(LAG_CHANGE_COUNT_MAX).take_while(|it| it.revision <= call.revision_seen);
        let missed = lag.filter(|it| call.reveals(&it.key) && !ignored.contains(&it.key));
        let cases = missed.map(|missed| {
            let writer = writers.get(&missed.revision).copied();
            Self { log, call, answered_at: reply.at, missed, writer }
        });
        cases.max_by_key(Self::misses_own_write)
    }

    fn misses_own_write(&self) -> bool {
        self.writer.is_some_and(|writer| {
            self.log.processes.is_same_client(writer.sender.process, self.call.sender.process)
                && writer.reply.is_some_and(|it| !it.is_lost && it.at <= self.call.sent_at)
        })
    }

    fn judge(&self, routine: &BTreeSet<WriteKind>) -> Outcome {
        let Self { log, call, answered_at, missed, .. } = *self;
        let process = call.sender.process;
        // A watch brings a list up to date, and `watch-gap` checks where it starts.
        if log.watches_of(process, answered_at).any(|it| it.range.contains(&missed.key)) {
            return Outcome::Passed;
        }
        let deadline = answered_at + REACTION_TIME_MAX;
        let next = log.calls_of(process, answered_at).next().filter(|it| it.sent_at < deadline);
        if let Some(next) = next {
            if next.reveals(&missed.key) && !next.is_serializable() && next.reply.is_some() {
                return Outcome::Passed;
            }
            if WriteKind::of(next).is_some_and(|kind| !routine.contains(&kind)) {
                let sign = "the program then sent a write that follows only stale reads";
                return self.suspect(sign, Some(next));
            }
        }
        let has_exited = next.is_none() && log.exit(process).is_some_and(|at| at < deadline);
        match log.ending {
            LogEnd::Failed => self.suspect("the run then failed", None),
            LogEnd::Interrupted if has_exited => self.suspect("the program then exited", None),
            _ if self.misses_own_write() => self.judge_read_back(),
            _ => Outcome::Passed,
        }
    }

    /// Judges a client that has not found its own write. If it expects lag, it reads again.
    fn judge_read_back(&self) -> Outcome {
        let Self { log, call, answered_at, missed, .. } = *self;
        let process = call.sender.process;
        let key = &missed.key[..];
        // A list may include the client's own heartbeat only incidentally.
        let is_targeted = call.reads.iter().any(|read| read.range.is_single_key());
        let replaces = |it: &Call| is_targeted && (it.puts_key(key) || it.deletes(key));
        let next = log.calls_of(process, answered_at).find(|it| it.reveals(key) || replaces(it));
        let has_ended = log.departure(call.sender).is_some() || log.ending != LogEnd::Interrupted;
        let waited = log.undisturbed(process, answered_at..log.end);
        match next {
            Some(next) if next.reveals(key) => Outcome::Passed,
            None if has_ended && !is_targeted => Outcome::of_departure(log),
            None if !has_ended && waited < RETRY_TIME_MAX => Outcome::Pending,
            _ => self.suspect("the client that had made that change did not read again", next),
        }
    }

    fn suspect(&self, sign: &str, reaction: Option<&Call>) -> Outcome {
        let Self { log, call, missed, writer, .. } = *self;
        let key = quoted(&missed.key);
        let change = match writer {
            Some(writer) => writer.evidence(log),
            None => Evidence {
                at: missed.at.min(call.sent_at),
                text: format!("{key} changed at revision {}", missed.revision),
            },
        };
        let mut evidence = vec![change, call.evidence(log)];
        evidence.extend(reaction.map(|it| it.evidence(log)));
        Outcome::Failed(Offence {
            is_proven: false,
            process: call.sender.process,
            key: missed.key.clone(),
            summary: format!("A serializable read missed an earlier change of {key}, and {sign}."),
            evidence,
            culprit: call.evidence(log),
        })
    }
}
