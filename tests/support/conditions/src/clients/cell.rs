//! Condenses a program's transcript into one cell of the table.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

/// The timeout of all requests except patient writes, whose timeout outlasts the outage.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The lines by which the trial marks the outage in each transcript.
pub(super) const FAULT: &str = "fault";
pub(super) const REPAIR: &str = "repair";

/// The prefix of the requests before the fault. A program that has just started may be slow, so
/// they do not count.
pub(super) const WARM_UP: &str = "warm-up/";

/// The commands to a program and its output, each with its time.
pub(super) type Transcript = Vec<(Duration, String)>;

/// The cluster's keys at the end. Each write of a trial has a key of its own.
pub(super) type Store = BTreeMap<String, Stored>;

pub(super) struct Stored {
    pub(super) revision: i64,
    pub(super) write_count: i64,
}

/// The experience of one client with one system.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cell {
    /// The requests that were sent between the fault and the repair.
    pub(super) outage_requests: usize,
    pub(super) outage_failures: usize,
    /// The failures of the requests that were sent after the recovery.
    pub(super) later_failures: usize,
    /// The requests with the short timeout that failed before it.
    pub(super) early_failures: usize,
    /// The shortest time after which a patient write failed before the repair. Afterwards, chance
    /// decides which write an election interrupts.
    pub(super) patience: Option<Duration>,
    /// The writes that failed, and were applied nevertheless.
    pub(super) applied_failures: usize,
    pub(super) repeated_writes: usize,
    /// The writes that succeeded, and are not stored.
    pub(super) lost_writes: usize,
    pub(super) empty_responses: usize,
    /// The events that a watch had delivered already, that precede it, or that are out of order.
    pub(super) repeated_events: usize,
    /// The events that a watch skipped, or still lacks without having ended.
    pub(super) missed_events: usize,
    pub(super) ended_watches: usize,
    pub(super) lease: Lease,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Lease {
    /// The client has reported neither a renewal since the repair nor a loss.
    #[default]
    Silent,
    Kept,
    Lost,
}

pub(super) const HEADER: &str = "\
| row | failed in outage | failed afterwards | failed early | patient write fails after, s \
| failed but applied | repeated writes | empty responses | repeated events | missed events \
| ended watches | lease | verdict |\n|---|---|---|---|---|---|---|---|---|---|---|---|---|";

struct Request {
    is_write: bool,
    is_in_outage: bool,
    start: Duration,
    timeout: Duration,
}

#[derive(Default)]
struct Watch {
    revisions: BTreeSet<i64>,
    has_ended: bool,
}

impl Cell {
    /// Watches must begin at `first_revision`. Fails if a request has no result yet.
    pub(super) fn new(transcript: &Transcript, store: &Store, first_revision: i64) -> Result<Self> {
        let mut cell = Self::default();
        let mut pending = BTreeMap::new();
        let mut watches = BTreeMap::<&str, Watch>::new();
        let mut phase = "";
        for (time, line) in transcript {
            match *Vec::from_iter(line.split(' ')) {
                ["get" | "put" | "ok" | "failed", key, ..] if key.starts_with(WARM_UP) => {}
                [mark @ (FAULT | REPAIR)] => phase = mark,
                [command @ ("get" | "put"), key, seconds] => {
                    let request = Request {
                        is_write: command == "put",
                        is_in_outage: phase == FAULT,
                        start: *time,
                        timeout: Duration::from_secs(seconds.parse()?),
                    };
                    pending.insert(key, request);
                }
                [result @ ("ok" | "failed"), key, ..] => {
                    let request = pending.remove(key).with_context(|| line.clone())?;
                    let failure = (result == "failed").then(|| *time - request.start);
                    cell.count_request(&request, failure, store.get(key), phase);
                }
                ["watch", prefix, _] => drop(watches.insert(prefix, Watch::default())),
                ["event", prefix, revision] => {
                    let revision = revision.parse()?;
                    let revisions = &mut watches.entry(prefix).or_default().revisions;
                    let is_new = revision >= first_revision && revisions.insert(revision);
                    let is_in_order = revisions.last() == Some(&revision);
                    cell.repeated_events += usize::from(!is_new || !is_in_order);
                }
                ["empty", _] => cell.empty_responses += 1,
                ["ended", prefix, ..] => watches.entry(prefix).or_default().has_ended = true,
                ["renewed"] if phase == REPAIR && cell.lease == Lease::Silent => {
                    cell.lease = Lease::Kept
                }
                ["lost"] => cell.lease = Lease::Lost,
                ["renewed"] | ["watching", _] | ["lease", _, _] => {}
                _ => bail!("unknown line: {line}"),
            }
        }
        ensure!(pending.is_empty(), "requests have no result: {:?}", pending.keys());
        ensure!(cell.outage_requests > 0, "no request was sent during the outage");
        // A broken program would fail equally with both systems, and so pass each comparison.
        let has_succeeded = transcript.iter().any(|(_, line)| line.starts_with("ok "));
        ensure!(has_succeeded, "no request has succeeded, even before or after the outage");
        for (prefix, watch) in watches {
            let writes = store.iter().filter(|(key, _)| key.starts_with(prefix));
            let revisions = writes.map(|(_, stored)| stored.revision);
            cell.count_watch(&watch, revisions.filter(|revision| *revision >= first_revision));
        }
        Ok(cell)
    }

    /// `failure` is the time after which the request failed.
    fn count_request(
        &mut self,
        request: &Request,
        failure: Option<Duration>,
        stored: Option<&Stored>,
        phase: &str,
    ) {
        self.outage_requests += usize::from(request.is_in_outage);
        self.repeated_writes += usize::from(stored.is_some_and(|it| it.write_count > 1));
        let Some(time) = failure else {
            self.lost_writes += usize::from(request.is_write && stored.is_none());
            return;
        };
        self.later_failures += usize::from(!request.is_in_outage);
        self.outage_failures += usize::from(request.is_in_outage);
        self.applied_failures += usize::from(stored.is_some());
        if request.timeout == SHORT_TIMEOUT {
            // A busy machine only makes this time longer.
            self.early_failures += usize::from(time < SHORT_TIMEOUT * 9 / 10);
        } else if phase != REPAIR {
            self.patience = Some(self.patience.map_or(time, |shortest| shortest.min(time)));
        }
    }

    fn count_watch(&mut self, watch: &Watch, written: impl Iterator<Item = i64>) {
        let last = watch.revisions.last().copied().unwrap_or_default();
        let due = written.filter(|revision| !watch.has_ended || *revision < last);
        self.missed_events += due.filter(|revision| !watch.revisions.contains(revision)).count();
        self.ended_watches += usize::from(watch.has_ended);
    }

    /// Formats the values under [`HEADER`].
    pub(super) fn columns(&self) -> [String; 11] {
        [
            self.outage_failures.to_string(),
            self.later_failures.to_string(),
            self.early_failures.to_string(),
            self.patience.map_or_else(|| "never".into(), |it| format!("{:.1}", it.as_secs_f64())),
            self.applied_failures.to_string(),
            self.repeated_writes.to_string(),
            self.empty_responses.to_string(),
            self.repeated_events.to_string(),
            self.missed_events.to_string(),
            self.ended_watches.to_string(),
            format!("{:?}", self.lease).to_lowercase(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Condenses lines that are a second apart, after a successful read during the outage. Each
    /// stored key has its revision and number of writes. Watches begin at revision 10.
    fn condense(lines: &str, stored: &[(&str, i64, i64)]) -> Result<Cell> {
        let lines = format!("fault,get first 3,ok first,{lines}");
        let times = (0..).map(Duration::from_secs);
        let transcript = times.zip(lines.split(',').map(str::to_owned)).collect();
        let store = stored
            .iter()
            .map(|&(key, revision, write_count)| (key.into(), Stored { revision, write_count }));
        Cell::new(&transcript, &store.collect(), 10)
    }

    #[test]
    fn failures_are_classified_by_their_time_and_phase() {
        let lines =
            "get a 3,put b 90,get c 3,failed a,failed c why,failed b,repair,get d 3,failed d";
        let cell = condense(lines, &[]).unwrap();
        assert_eq!((cell.outage_requests, cell.outage_failures), (4, 3));
        assert_eq!((cell.later_failures, cell.early_failures), (1, 2));
        assert_eq!(cell.patience, Some(Duration::from_secs(4)));
        let cell = condense("put a 90,repair,failed a", &[]).unwrap();
        assert_eq!((cell.outage_failures, cell.patience), (1, None));
    }

    #[test]
    fn warm_up_does_not_count() {
        let cell = condense("get warm-up/a 3,failed warm-up/a", &[]).unwrap();
        assert_eq!((cell.outage_requests, cell.outage_failures), (1, 0));
    }

    #[test]
    fn writes_are_compared_with_the_store() {
        let lines = "put a 3,failed a,put b 3,ok b,put c 3,ok c,put d 3,failed d";
        let cell = condense(lines, &[("a", 10, 1), ("b", 12, 2)]).unwrap();
        assert_eq!((cell.applied_failures, cell.repeated_writes, cell.lost_writes), (1, 1, 1));
    }

    #[test]
    fn watch_owes_every_later_event_until_it_ends() {
        let stored = [("w0", 9, 1), ("w1", 10, 1), ("w2", 11, 1), ("w3", 12, 1), ("x", 13, 1)];
        let cell = condense("watch w 1,event w 9,event w 11,empty w,event w 11", &stored).unwrap();
        assert_eq!((cell.empty_responses, cell.repeated_events, cell.missed_events), (1, 2, 2));
        let cell = condense("watch w 1,event w 11,ended w why", &stored).unwrap();
        assert_eq!((cell.missed_events, cell.ended_watches), (1, 1));
        assert_eq!(condense("watch w 1", &stored).unwrap().missed_events, 3);
    }

    #[test]
    fn event_out_of_order_counts_as_repeated() {
        let stored = [("w1", 10, 1), ("w2", 11, 1)];
        let cell = condense("watch w 1,event w 11,event w 10", &stored).unwrap();
        assert_eq!((cell.repeated_events, cell.missed_events), (1, 0));
    }

    #[test]
    fn transcript_without_any_success_is_an_error() {
        let lines = ["fault", "get a 3", "failed a"];
        let transcript = Vec::from(lines.map(|line| (Duration::ZERO, line.to_owned())));
        assert!(Cell::new(&transcript, &Store::new(), 10).is_err());
    }

    #[test]
    fn lease_is_kept_only_if_renewed_after_the_repair() {
        assert_eq!(condense("repair,renewed", &[]).unwrap().lease, Lease::Kept);
        assert_eq!(condense("renewed,repair", &[]).unwrap().lease, Lease::Silent);
        assert_eq!(condense("lost,repair,renewed", &[]).unwrap().lease, Lease::Lost);
    }

    #[test]
    fn incomplete_or_malformed_transcript_is_an_error() {
        for lines in ["get a 3", "ok a", "panic"] {
            assert!(condense(lines, &[]).is_err(), "{lines}");
        }
        assert!(Cell::new(&Vec::new(), &Store::new(), 10).is_err());
    }
}
