//! Aggregate results of a sweep.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_history::Searched;
use kvraft_replica::TransientState;

use super::SeedResult;
use crate::{
    checks::exemptions,
    plan::TimedFault,
    run::Report,
    trace::digest,
    types::{Counted, Counter, Counts, RequestKind, Rule},
};

/// The overall result of a sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No seed failed.
    Clean,
    /// No rule was violated, but two runs of a seed differed.
    Nondeterministic,
    /// A rule was violated.
    Violated,
}

/// The seeds in which a coverage counter was nonzero.
#[derive(Clone, Copy, Debug)]
pub struct Coverage {
    /// The number of such seeds.
    pub seeds: u64,
    /// Sort key of the best example run: whether it has too few servers to be instructive, its
    /// event count, its seed, and its server count.
    best: (bool, u64, u64, u64),
}

impl Coverage {
    /// Returns the seed and the server count of a short run in which the counter was nonzero.
    #[must_use]
    pub fn example(&self) -> (u64, u64) {
        (self.best.2, self.best.3)
    }
}

/// Totals over the seeds whose plan contained a given kind of fault.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct FaultTotals {
    /// The number of such seeds.
    pub seeds: u64,
    /// The number of seeds with this fault that violated a rule.
    pub violations: u64,
}

/// The number of seeds for each value of a counter.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Distribution {
    /// The number of seeds, by value.
    pub seeds: BTreeMap<u64, u64>,
}

impl Distribution {
    /// Returns the value of the median seed.
    #[must_use]
    pub fn median(&self) -> u64 {
        let half = self.seeds.values().sum::<u64>() / 2;
        let mut seen = 0;
        let middle = self.seeds.iter().find(|(_, count)| {
            seen += **count;
            seen > half
        });
        middle.map_or(0, |(value, _)| *value)
    }
}

/// Aggregate results of the completed seeds.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Totals {
    /// Completed seeds.
    pub seeds: u64,
    /// Events handled.
    pub events: u64,
    /// Client operations invoked.
    pub operations: u64,
    /// Total virtual time.
    pub virtual_time: Duration,
    /// Total real time, summed over all threads, without retries and repetitions.
    pub real_time: Duration,
    /// Sums of the counters.
    pub counts: Counts,
    /// The nonzero coverage counters, by name.
    pub coverage: BTreeMap<&'static str, Coverage>,
    /// Histories that were searched for a linearization.
    pub searched: u64,
    /// Searches that exhausted their budget.
    pub search_unknown: u64,
    /// Seeds that ran twice.
    pub repeated: u64,
    /// Seeds whose two runs differed, with the first differing event.
    pub differing: Vec<(u64, String)>,
    /// The number of violations, by check name.
    pub violations: BTreeMap<&'static str, u64>,
    /// Totals by the fault's keyword in plan files.
    pub faults: BTreeMap<String, FaultTotals>,
    /// The runs whose violation counts as a failure, in order of completion.
    pub failures: Vec<Report>,
    /// The combined trace hash, independent of the order in which seeds ran.
    pub trace_hash: u64,
    /// How the seeds are distributed over acknowledged writes, crashes and elections.
    pub per_seed: BTreeMap<&'static str, Distribution>,

    /// For each seed, the virtual time that it simulated per second of real time.
    speeds: Vec<Duration>,
}

impl Totals {
    pub(super) fn add(&mut self, result: SeedResult, is_failure: &dyn Fn(Rule) -> bool) {
        let SeedResult { report, elapsed, is_repeated, difference } = result;
        let seed = report.scenario.seed;
        let servers = report.scenario.config.servers;
        self.seeds += 1;
        self.events += report.event_count;
        self.operations += report.operation_count;
        self.virtual_time += report.virtual_time;
        self.real_time += elapsed;
        self.counts.add_all(&report.counts);
        self.repeated += u64::from(is_repeated);
        self.differing.extend(difference.map(|text| (seed, text)));
        self.searched += u64::from(report.searched.is_some());
        self.search_unknown += u64::from(report.searched == Some(Searched::Unknown));
        let run = [seed, report.trace_hash].map(u64::to_le_bytes).concat();
        self.trace_hash = self.trace_hash.wrapping_add(digest(&run));
        let speed_us = report.virtual_time.as_nanos() * 1_000_000 / elapsed.as_nanos().max(1);
        self.speeds.push(Duration::from_micros(u64::try_from(speed_us).unwrap_or(u64::MAX)));

        for (name, counter) in [
            ("acknowledged_writes", Counter::WriteAcknowledged),
            ("crashes", Counter::Crashes),
            ("leaders", Counter::LeaderElected),
        ] {
            let value = report.counts[counter];
            *self.per_seed.entry(name).or_default().seeds.entry(value).or_default() += 1;
        }

        let example = (servers < 3, report.event_count, seed, servers);
        for (name, _) in report.counts.rows().filter(|(_, count)| *count > 0) {
            let seen = self.coverage.entry(name).or_insert(Coverage { seeds: 0, best: example });
            seen.seeds += 1;
            seen.best = seen.best.min(example);
        }
        let check = report.violation.as_ref().map(|violation| violation.check);
        for fault in report.scenario.plan.faults().iter().map(keyword).collect::<BTreeSet<_>>() {
            let totals = self.faults.entry(fault).or_default();
            totals.seeds += 1;
            totals.violations += u64::from(check.is_some());
        }
        if let Some(check) = check {
            *self.violations.entry(check.name()).or_default() += 1;
            self.failures.extend(is_failure(check).then_some(report));
        }
    }

    /// Returns the number of seeds that failed or were nondeterministic.
    #[must_use]
    pub fn failure_count(&self) -> u64 {
        (self.failures.len() + self.differing.len()) as u64
    }

    /// Returns the overall result.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        match (self.failures.is_empty(), self.differing.is_empty()) {
            (true, true) => Verdict::Clean,
            (true, false) => Verdict::Nondeterministic,
            (false, _) => Verdict::Violated,
        }
    }

    /// Returns the name and sum of every coverage counter.
    #[must_use]
    pub fn counters(&self) -> Vec<(&'static str, u64)> {
        self.counts.rows().collect()
    }

    /// Returns how often each exemption relaxed a check or held back a fault.
    #[must_use]
    pub fn exemptions(&self) -> Vec<(&'static str, u64)> {
        exemptions::ALL.iter().map(|&exemption| (exemption.0, self.counts.get(exemption))).collect()
    }

    /// Returns every pair of a server's transient state and a kind of request, with the number of
    /// such requests that have reached a server in that state.
    #[must_use]
    pub fn pairs(&self) -> Vec<(&'static str, &'static str, u64)> {
        let mut pairs = Vec::new();
        for &state in TransientState::ALL {
            for &kind in RequestKind::ALL {
                let count = self.counts.get(Counted::Pair(state, kind));
                pairs.push((state.name(), kind.name(), count));
            }
        }
        pairs
    }

    /// Returns the names of the coverage counters that stayed at zero.
    #[must_use]
    pub fn uncovered(&self) -> Vec<&'static str> {
        self.counters().into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    /// Returns the virtual time that the median seed simulated per second of real time.
    #[must_use]
    pub fn median_speed(&self) -> Duration {
        let mut speeds = self.speeds.clone();
        speeds.sort_unstable();
        speeds.get(speeds.len() / 2).copied().unwrap_or_default()
    }
}

fn keyword(timed: &TimedFault) -> String {
    timed.fault.to_string().split_whitespace().next().unwrap_or_default().to_owned()
}
