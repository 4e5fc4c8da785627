//! The figures of a run, the verdict on a row, and the Markdown table.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Measurement, starts::late_steps, workload::Tally};

/// The percentage points by which kvraft's share of successes may be below etcd's.
pub(crate) const TOLERANCE_POINTS: usize = 5;

pub(crate) const HEADER: &str = "\
| condition | successes, % | p99, ms | elections | forms, s | catches up, s | lost writes | exits \
| verdict |\n|---|--:|--:|--:|--:|--:|--:|--:|---|";

/// The measurements of one system in one run. `None` means that there is no measurement.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Figures {
    request_count: usize,
    success_count: usize,
    /// The 99th percentile of the latency of successful requests.
    p99: Option<Duration>,
    /// The number of failed requests, by error message.
    errors: BTreeMap<String, usize>,
    pub(crate) election_count: Option<u64>,
    pub(crate) form_time: Option<Duration>,
    pub(crate) catch_up_time: Option<Duration>,
    pub(crate) lost_count: Option<usize>,
    pub(crate) exits: Vec<String>,
    /// Other broken guarantees, such as a stale read.
    pub(crate) faults: Vec<String>,
}

impl Figures {
    pub(crate) fn add_requests(&mut self, mut tally: Tally) {
        tally.latencies.sort();
        self.success_count = tally.latencies.len();
        self.request_count = self.success_count + tally.errors.values().sum::<usize>();
        self.p99 = tally.latencies.get(self.success_count * 99 / 100).copied();
        self.errors = tally.errors;
    }

    /// The share of successful requests, in tenths of a percent.
    fn share(&self) -> usize {
        self.success_count * 1000 / self.request_count.max(1)
    }

    fn cells(&self) -> [Option<String>; 7] {
        let seconds = |time: Duration| format!("{:.2}", time.as_secs_f64());
        [
            Some(format!("{:.1}", self.share() as f64 / 10.0)),
            self.p99.map(|time| time.as_millis().to_string()),
            self.election_count.map(|count| count.to_string()),
            self.form_time.map(seconds),
            self.catch_up_time.map(seconds),
            self.lost_count.map(|count| count.to_string()),
            Some(self.exits.len().to_string()),
        ]
    }
}

/// One run of both systems.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) kvraft: Figures,
    pub(crate) etcd: Figures,
}

impl Run {
    fn is_below_etcd(&self) -> bool {
        self.kvraft.share() + 10 * TOLERANCE_POINTS < self.etcd.share()
    }

    /// Describes a failure that needs no repetition.
    fn failure(&self) -> Option<String> {
        let Figures { lost_count, exits, faults, success_count, .. } = &self.kvraft;
        let lost = lost_count.filter(|count| *count > 0).map(|it| format!("{it} lost writes"));
        let is_void = success_count + self.etcd.success_count == 0;
        let void = is_void.then(|| "neither system served a request".to_owned());
        lost.or_else(|| exits.iter().chain(faults).next().cloned()).or(void)
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.failure().is_none() && !self.is_below_etcd()
    }

    /// The published figures. The times of a start are published from several rounds instead.
    pub(crate) fn measurements(&self) -> Vec<Measurement> {
        let cells = [self.kvraft.cells(), self.etcd.cells()];
        let values = |at: usize| cells.each_ref().map(|it| it[at].clone().unwrap_or_default());
        let columns = [
            (0, "successes, %"),
            (1, "p99, ms"),
            (2, "elections"),
            (5, "lost writes"),
            (6, "exits"),
        ];
        columns.into_iter().map(|(at, name)| (name.to_owned(), values(at))).collect()
    }

    /// Formats a line of the table. Each cell is `kvraft / etcd`.
    pub(crate) fn line(&self, name: &str, verdict: &str) -> String {
        let text = |cell: Option<String>| cell.unwrap_or_else(|| "–".to_owned());
        let pairs = self.kvraft.cells().into_iter().zip(self.etcd.cells());
        let cells: Vec<_> = pairs.map(|(a, b)| format!("{} / {}", text(a), text(b))).collect();
        let late = late_steps(std::slice::from_ref(self));
        let notes: String = late.iter().map(|step| format!(", {step} later")).collect();
        format!("| `{name}` | {} | {verdict}{notes} |", cells.join(" | "))
    }
}

/// Judges a row by its runs so far. `None` means that it needs another run.
pub(crate) fn verdict(runs: &[Run]) -> Option<Result<(), String>> {
    if let Some(failure) = runs.iter().find_map(Run::failure) {
        return Some(Err(failure));
    }
    match (runs.iter().filter(|run| run.is_below_etcd()).count(), runs.len()) {
        (2.., count) => Some(Err(format!("fewer successes than etcd in 2 of {count} runs"))),
        (0, 1..) | (1, 3..) => Some(Ok(())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(kvraft: usize, etcd: usize) -> Run {
        let figures =
            |success_count| Figures { success_count, request_count: 100, ..Figures::default() };
        Run { kvraft: figures(kvraft), etcd: figures(etcd) }
    }

    #[test]
    fn row_fails_if_two_of_three_runs_are_more_than_five_points_below() {
        let passes = |shares: &[usize]| {
            let runs: Vec<_> = shares.iter().map(|share| run(*share, 100)).collect();
            verdict(&runs).map(|verdict| verdict.is_ok())
        };
        assert_eq!([passes(&[]), passes(&[94]), passes(&[94, 95])], [None; 3]);
        assert_eq!([passes(&[95]), passes(&[94, 95, 95])], [Some(true); 2]);
        assert_eq!([passes(&[94, 94]), passes(&[94, 95, 94])], [Some(false); 2]);
    }

    #[test]
    fn lost_write_exit_or_fault_fails_at_once_only_in_kvraft() {
        let changes: [fn(&mut Figures); 3] = [
            |it| it.lost_count = Some(1),
            |it| it.exits.push("m1 exited".to_owned()),
            |it| it.faults.push("stale read".to_owned()),
        ];
        for change in changes {
            let mut run = run(100, 100);
            change(&mut run.etcd);
            assert_eq!(verdict(&[run.clone()]), Some(Ok(())));
            change(&mut run.kvraft);
            assert!(matches!(verdict(&[run]), Some(Err(_))));
        }
    }

    #[test]
    fn row_without_any_success_fails() {
        assert!(matches!(verdict(&[run(0, 0)]), Some(Err(_))));
    }
}
