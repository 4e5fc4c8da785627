//! Derives the figures of one round from the prober's records.
//!
//! An attempt counts only if it started during or after the outage, because chance decides whether
//! one is in flight at that moment. A client's own timeout is not a response.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::{
    criteria,
    prober::{Attempt, CONNECTED, NEW, Record, series},
};
use crate::network::SUBNET;

/// The outcome of a probe that received no error, and had no gap of [`WAIT_TIME_MIN`].
const SERVED: &str = "served";

/// The outcome of a probe that received no error, but had such a gap.
const WAITS: &str = "waits";

const WAIT_TIME_MIN: Duration = Duration::from_secs(1);

/// The events of an outage, on the clock of the records.
pub(super) struct Timeline {
    pub(super) begin: Duration,
    /// The time at which a bad member died or reported its fault, if the [`criteria`] apply.
    pub(super) report: Option<Duration>,
    /// The start of the new client.
    pub(super) connection: Duration,
    /// The end of the fault or the start of the processes, if the clients depend on that.
    pub(super) repair: Option<Duration>,
    /// The end of the last action. Every probe must work again afterwards.
    pub(super) end: Duration,
    /// The endpoint on which the connected client's streams begin.
    pub(super) target: String,
    /// The period in which the target must accept no put, as evidence of the outage.
    pub(super) downtime: Range<Duration>,
    /// Whether the target may confirm keep-alives without a quorum.
    pub(super) has_stale_renewals: bool,
}

/// The experience of one probe on one client. Its *origin* is the beginning of the outage, or the
/// start of the new client. A wait that never ends counts until the last record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cell {
    /// The first error, [`WAITS`] or [`SERVED`].
    pub(super) outcome: String,
    /// The time from the origin to the first error or success.
    pub(super) response_time: Duration,
    /// The time from the repair to the next success. Without a repair, it equals `gap`.
    pub(super) recovery_time: Duration,
    /// The longest time without a success, from the origin on.
    pub(super) gap: Duration,
}

/// The measurements of one system in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Figures {
    /// The cells by client and probe. All of [`series`] are present.
    pub(super) cells: BTreeMap<String, BTreeMap<String, Cell>>,
    /// Whether each held lease was lost, by its TTL in seconds.
    pub(super) lease_losses: BTreeMap<u64, bool>,
    /// The connected client's puts and linearizable reads that started during the outage.
    pub(super) request_count: usize,
    /// The number of them that failed or timed out.
    pub(super) failure_count: usize,
    /// The probes that never worked again, the missed criteria, and the members that exited.
    pub(super) faults: Vec<String>,
}

impl Figures {
    /// Fails if records are missing, or if they show that the outage had no effect.
    pub(super) fn new(records: &[Record], timeline: &Timeline) -> Result<Self> {
        let mut figures = Self::default();
        let mut attempts = Vec::new();
        for record in records {
            match record {
                Record::Attempt(attempt) => attempts.push(attempt),
                Record::Lease { ttl_seconds, is_lost } => {
                    figures.lease_losses.insert(*ttl_seconds, *is_lost);
                }
            }
        }
        ensure!(!figures.lease_losses.is_empty(), "the prober reported no lease");
        attempts.sort_by_key(|attempt| attempt.end_us);
        verify_outage(&attempts, timeline)?;
        figures.count_requests(&attempts, timeline);
        if timeline.report.is_some() {
            figures.faults.extend(criteria::check_leases(&figures.lease_losses));
        }
        let horizon = attempts.last().map_or(timeline.end, |it| it.end().max(timeline.end));
        let quorum_time = timeline.repair.unwrap_or_else(|| first_commit_time(&attempts, timeline));
        for (client, probe) in series() {
            let mut own = attempts.clone();
            own.retain(|attempt| attempt.client == client && attempt.probe == probe);
            if !own.iter().any(|it| it.error.is_none() && it.start() >= timeline.end) {
                figures.faults.push(format!("{probe} of the {client} client never works again"));
            }
            if probe == "keep-alive" && timeline.has_stale_renewals {
                // etcd's isolated leader renews leases until it steps down. That is no sign of a
                // working cluster, and kvraft's leader waits for a majority on purpose.
                own.retain(|attempt| attempt.error.is_some() || attempt.end() >= quorum_time);
            }
            let origin = if client == NEW { timeline.connection } else { timeline.begin };
            if let Some(report) = timeline.report {
                let miss = if probe.ends_with("watch") {
                    criteria::check_watch(
                        Cell::new(&own, timeline, origin.max(report), horizon).gap,
                    )
                } else {
                    criteria::check_requests(&own, report, &timeline.target)
                };
                figures
                    .faults
                    .extend(miss.map(|it| format!("{probe} of the {client} client {it}")));
            }
            let cell = Cell::new(&own, timeline, origin, horizon);
            figures.cells.entry(client.to_owned()).or_default().insert(probe.to_owned(), cell);
        }
        Ok(figures)
    }

    fn count_requests(&mut self, attempts: &[&Attempt], timeline: &Timeline) {
        for attempt in attempts.iter().filter(|attempt| attempt.client == CONNECTED) {
            let is_counted = matches!(attempt.probe.as_str(), "put" | "linearizable read");
            if is_counted && (timeline.begin..timeline.end).contains(&attempt.start()) {
                self.request_count += 1;
                self.failure_count += usize::from(attempt.error.is_some());
            }
        }
    }
}

impl Cell {
    /// `attempts` are ordered by their end, and `horizon` is the end of the observation.
    fn new(
        attempts: &[&Attempt],
        timeline: &Timeline,
        origin: Duration,
        horizon: Duration,
    ) -> Self {
        let counts = |it: &&&Attempt| it.start() >= timeline.begin && !it.is_timeout;
        let observed = || attempts.iter().filter(counts).filter(|it| it.end() >= origin);
        let successes = observed().filter(|it| it.error.is_none());
        let ends: Vec<_> = successes.map(|it| it.end()).chain([horizon]).collect();
        let gaps = [origin].iter().chain(&ends).zip(&ends).map(|(from, to)| *to - *from).max();
        let gap = gaps.expect("the horizon ends a gap");
        let recovery = |repair| ends.iter().find_map(|end| end.checked_sub(repair));
        let error = observed().find_map(|it| Some((it.end(), it.error.as_deref()?)));
        let outcome = match error {
            Some((_, message)) => describe(message),
            None if gap >= WAIT_TIME_MIN => WAITS,
            None => SERVED,
        };
        Self {
            outcome: outcome.to_owned(),
            response_time: error.map_or(ends[0], |(end, _)| end.min(ends[0])) - origin,
            recovery_time: timeline.repair.and_then(recovery).unwrap_or(gap),
            gap,
        }
    }
}

/// The time at which a put first succeeded after the beginning of the outage.
fn first_commit_time(attempts: &[&Attempt], timeline: &Timeline) -> Duration {
    let mut puts = attempts.iter().filter(|it| it.probe == "put" && it.start() >= timeline.begin);
    puts.find(|put| put.error.is_none()).map_or(timeline.end, |put| put.end())
}

/// Reduces an error to a text that is equal in all rounds.
fn describe(message: &str) -> &str {
    if [SUBNET, "EOF", "connection reset"].iter().any(|text| message.contains(text)) {
        return "connection lost";
    }
    message.trim_start_matches("etcdserver: ")
}

fn verify_outage(attempts: &[&Attempt], timeline: &Timeline) -> Result<()> {
    let Range { start, end } = timeline.downtime;
    let puts = attempts.iter().filter(|it| it.endpoint.as_ref() == Some(&timeline.target));
    let mut during = puts.filter(|put| put.start() >= start && put.end() < end);
    ensure!(during.all(|put| put.error.is_some()), "a put succeeded during the outage");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn timeline(repair_ms: Option<u64>) -> Timeline {
        Timeline {
            begin: ms(1000),
            report: None,
            connection: ms(5000),
            repair: repair_ms.map(ms),
            end: ms(8000),
            target: "target".to_owned(),
            downtime: ms(1000)..ms(8000),
            has_stale_renewals: true,
        }
    }

    fn attempt(start_ms: u64, end_ms: u64, error: Option<&str>) -> Attempt {
        Attempt {
            client: CONNECTED.to_owned(),
            probe: "put".to_owned(),
            endpoint: None,
            start_us: 1000 * start_ms,
            end_us: 1000 * end_ms,
            error: error.map(str::to_owned),
            is_timeout: error == Some("timeout"),
        }
    }

    /// Returns the outcome, and the response time, recovery time and gap in milliseconds.
    fn measure(attempts: &[Attempt], repair_ms: Option<u64>) -> (String, [u128; 3]) {
        let attempts: Vec<_> = attempts.iter().collect();
        let cell = Cell::new(&attempts, &timeline(repair_ms), ms(1000), ms(9000));
        (cell.outcome, [cell.response_time, cell.recovery_time, cell.gap].map(|it| it.as_millis()))
    }

    #[test]
    fn timeouts_and_earlier_attempts_are_not_responses() {
        let mut attempts = vec![attempt(990, 1010, None), attempt(995, 1020, Some("EOF"))];
        attempts.push(attempt(1100, 2100, Some("timeout")));
        assert_eq!(measure(&attempts, Some(8000)), (WAITS.to_owned(), [8000, 1000, 8000]));
        attempts.push(attempt(1500, 4000, Some("etcdserver: no leader")));
        attempts.push(attempt(7900, 8300, None));
        assert_eq!(measure(&attempts, Some(8000)), ("no leader".to_owned(), [3000, 300, 7300]));
    }

    #[test]
    fn recovery_without_a_repair_is_the_longest_gap() {
        let mut attempts: Vec<_> = (10..90).map(|it| attempt(100 * it, 100 * it, None)).collect();
        assert_eq!(measure(&attempts, None), (SERVED.to_owned(), [0, 100, 100]));
        attempts.drain(20..35);
        assert_eq!(measure(&attempts, None), (WAITS.to_owned(), [0, 1600, 1600]));
    }

    #[test]
    fn renewal_before_the_repair_is_not_a_response() {
        let renewal =
            |start_ms| Attempt { probe: "keep-alive".into(), ..attempt(start_ms, start_ms, None) };
        let lease = Record::Lease { ttl_seconds: 5, is_lost: false };
        let records = [Record::Attempt(renewal(1100)), Record::Attempt(renewal(8100)), lease];
        let figures = Figures::new(&records, &timeline(Some(8000))).unwrap();
        assert_eq!(figures.cells[CONNECTED]["keep-alive"].response_time, ms(7100));
    }

    #[test]
    fn renewal_before_a_new_leader_commits_is_not_a_response() {
        let renewal =
            |start_ms| Attempt { probe: "keep-alive".into(), ..attempt(start_ms, start_ms, None) };
        let attempts = [renewal(1100), attempt(1200, 2000, None), renewal(2100)];
        let mut records = Vec::from(attempts.map(Record::Attempt));
        records.push(Record::Lease { ttl_seconds: 5, is_lost: false });
        let figures = Figures::new(&records, &timeline(None)).unwrap();
        assert_eq!(figures.cells[CONNECTED]["keep-alive"].response_time, ms(1100));
    }

    #[test]
    fn only_requests_that_start_during_the_outage_are_counted() {
        let puts = [(900, Some("EOF")), (1000, Some("timeout")), (7900, None), (8000, None)];
        let puts = puts.map(|(start_ms, error)| attempt(start_ms, 8100, error));
        let mut figures = Figures::default();
        figures.count_requests(&puts.each_ref(), &timeline(None));
        assert_eq!([figures.failure_count, figures.request_count], [1, 2]);
    }

    #[test]
    fn watch_must_resume_within_three_seconds_of_the_report() {
        let is_late = |resume_ms: u64| {
            let event = |ms| Attempt { probe: "watch".into(), ..attempt(ms, ms, None) };
            let mut records = vec![Record::Lease { ttl_seconds: 5, is_lost: false }];
            records.extend([resume_ms, 8000].map(event).map(Record::Attempt));
            let timeline = Timeline { report: Some(ms(3000)), ..timeline(None) };
            let faults = Figures::new(&records, &timeline).unwrap().faults;
            faults.iter().any(|fault| fault.starts_with("watch of the connected client"))
        };
        assert_eq!([6000, 6001].map(is_late), [false, true]);
    }

    #[test]
    fn put_during_the_outage_is_invalid_and_silent_probes_are_faults() {
        let figures = |put| {
            let records = [Record::Attempt(put), Record::Lease { ttl_seconds: 5, is_lost: false }];
            Figures::new(&records, &timeline(Some(8000)))
        };
        let endpoint = Some("target".to_owned());
        assert!(figures(Attempt { endpoint, ..attempt(2000, 2010, None) }).is_err());
        assert_eq!(figures(attempt(8100, 8110, None)).unwrap().faults.len(), series().count() - 1);
    }
}
