//! Aggregate results of a sweep, and their JSON output. `report` formats them as text.

mod report;
mod words;

use std::{collections::BTreeMap, time::Duration};

use kvraft_sim::{Choices, Report, Searched, Sometimes, digest};
use serde_json::{Value, json};

use super::{SimArgs, json_of, replay_command};

pub(super) use report::Asked;

/// The result of one seed.
pub(super) struct One {
    pub(super) report: Report,
    /// Real time of a single run.
    pub(super) took: Duration,
    pub(super) is_repeated: bool,
    pub(super) difference: Option<String>,
}

/// The seeds in which a counter was nonzero.
struct Seen {
    seeds: u64,
    /// Sort key of the best example run: whether it has too few servers to be instructive, its
    /// event count, its seed, and its server count.
    best: (bool, u64, u64, u64),
}

/// Aggregate results, shared by the sweep's threads.
#[derive(Default)]
pub(super) struct Totals {
    pub(super) seeds: u64,
    events: u64,
    operations: u64,
    virtual_time: Duration,
    sometimes: Sometimes,
    /// Occurrences by counter name.
    seen: BTreeMap<&'static str, Seen>,
    /// Number of histories searched, and of those that exhausted the search budget.
    searched: u64,
    search_unknown: u64,
    /// Seeds that were run twice.
    repeated: u64,
    /// Seeds whose two runs differed, with the first differing event.
    differing: Vec<(u64, String)>,
    /// Number of violations per check.
    broken: BTreeMap<&'static str, u64>,
    /// For each kind of fault, the number of seeds that had it, and of those with a violation.
    faults: BTreeMap<String, (u64, u64)>,
    pub(super) failures: Vec<Report>,
    /// Combined trace hash, independent of the order in which seeds ran.
    trace_hash: u64,
    /// Total real time of all counted runs.
    busy: Duration,
    /// Ratio of virtual to real time for each seed.
    speeds: Vec<f64>,
}

/// Performance figures of a sweep.
struct Speed {
    events_per_second: f64,
    operations_per_second: f64,
    /// Median ratio of virtual to real time.
    median: f64,
    /// Peak memory of the process, divided by the number of threads.
    job_size_bytes: Option<u64>,
}

impl Totals {
    pub(super) fn add(&mut self, one: One) {
        let One { report, took, is_repeated, difference } = one;
        self.seeds += 1;
        self.events += report.event_count;
        self.operations += report.operation_count;
        self.virtual_time += report.virtual_time;
        self.sometimes += report.sometimes;
        self.see(&report);
        self.repeated += u64::from(is_repeated);
        self.differing.extend(difference.map(|text| (report.scenario.seed, text)));
        self.searched += u64::from(report.searched.is_some());
        self.search_unknown += u64::from(report.searched == Some(Searched::Unknown));
        let run = [report.scenario.seed, report.trace_hash].map(u64::to_le_bytes).concat();
        self.trace_hash = self.trace_hash.wrapping_add(digest(&run));
        self.busy += took;
        self.speeds.push(report.virtual_time.as_secs_f64() / took.as_secs_f64().max(1e-9));
        let is_broken = report.violation.is_some();
        let mut faults: Vec<String> = report.scenario.plan.faults().iter().map(word_of).collect();
        faults.sort();
        faults.dedup();
        for fault in faults {
            let (seeds, broken) = self.faults.entry(fault).or_default();
            (*seeds, *broken) = (*seeds + 1, *broken + u64::from(is_broken));
        }
        if let Some(violation) = &report.violation {
            *self.broken.entry(violation.check.name()).or_default() += 1;
            self.failures.push(report);
        }
    }

    fn see(&mut self, report: &Report) {
        let Report { event_count, scenario, sometimes, .. } = report;
        let servers = scenario.config.servers;
        let run = (servers < 3, *event_count, scenario.seed, servers);
        for (name, _) in sometimes.rows().into_iter().filter(|(_, count)| 0 < *count) {
            let seen = self.seen.entry(name).or_insert(Seen { seeds: 0, best: run });
            seen.seeds += 1;
            seen.best = seen.best.min(run);
        }
    }

    pub(super) fn failure_count(&self) -> u64 {
        (self.failures.len() + self.differing.len()) as u64
    }

    /// Names of the counters that stayed at zero.
    pub(super) fn never(&self) -> Vec<&'static str> {
        let rows = self.sometimes.rows();
        rows.into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    fn speed(&self, jobs: usize) -> Speed {
        let busy = self.busy.as_secs_f64().max(1e-9);
        let mut speeds = self.speeds.clone();
        speeds.sort_by(f64::total_cmp);
        let peak = peak_size_bytes();
        Speed {
            events_per_second: self.events as f64 / busy,
            operations_per_second: self.operations as f64 / busy,
            median: speeds.get(speeds.len() / 2).copied().unwrap_or_default(),
            job_size_bytes: peak.map(|bytes| bytes / jobs.max(1) as u64),
        }
    }

    pub(super) fn json(
        &self,
        args: &SimArgs,
        choices: Choices,
        took: Duration,
        jobs: usize,
    ) -> Value {
        let failures = self
            .failures
            .iter()
            .map(|report| json_of(args, replay_command(choices, report.scenario.seed), report));
        let differing =
            self.differing.iter().map(|(seed, text)| json!({"seed": seed, "first": text}));
        let faults = self
            .faults
            .iter()
            .map(|(name, (seeds, broken))| (name, json!({"seeds": seeds, "broken": broken})));
        let mut value = json!({
            "seeds": self.seeds,
            "operations": self.operations,
            "events": self.events,
            "virtual_seconds": self.virtual_time.as_secs_f64(),
            "seconds": took.as_secs_f64(),
            "trace_hash": format!("{:016x}", self.trace_hash),
            "searched": self.searched,
            "search_unknown": self.search_unknown,
            "repeated": self.repeated,
            "differing": differing.collect::<Vec<_>>(),
            "sometimes": self.sometimes.rows().into_iter().collect::<BTreeMap<_, _>>(),
            "never": self.never(),
            "broken": self.broken,
            "faults": faults.collect::<BTreeMap<_, _>>(),
            "failures": failures.collect::<Vec<_>>(),
        });
        if args.stats {
            let speed = self.speed(jobs);
            value["stats"] = json!({
                "events_per_core_second": speed.events_per_second,
                "operations_per_core_second": speed.operations_per_second,
                "times_real_time_median": speed.median,
                "bytes_per_job": speed.job_size_bytes,
            });
        }
        value
    }

    pub(super) fn print_speed(&self, jobs: usize) {
        let speed = self.speed(jobs);
        println!(
            "for each second of a core: {:.0} events, {:.0} checked operations",
            speed.events_per_second, speed.operations_per_second,
        );
        println!("virtual time is {:.0} times real time in the median seed", speed.median);
        if let Some(bytes) = speed.job_size_bytes {
            println!("at most {} MB of memory for each job", bytes / 1_000_000);
        }
    }
}

/// The keyword of a fault in plan files.
fn word_of(timed: &kvraft_sim::TimedFault) -> String {
    timed.fault.to_string().split_whitespace().next().unwrap_or_default().to_owned()
}

/// The peak resident memory of this process, if available.
fn peak_size_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1_024)
}
