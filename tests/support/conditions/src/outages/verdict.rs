//! Compares the rounds of one outage, and decides whether its row fails.

use std::{collections::BTreeMap, time::Duration};

use super::{
    figures::{Cell, Figures},
    prober::{attempt_interval, series},
};
use crate::{
    report::TOLERANCE_POINTS,
    samples::{Comparison, Samples},
};

/// One of the times of a cell.
#[derive(Clone, Copy)]
pub(super) struct Measure {
    pub(super) name: &'static str,
    time: fn(&Cell) -> Duration,
}

pub(super) const RESPONSE: Measure =
    Measure { name: "first response", time: |cell| cell.response_time };
pub(super) const RECOVERY: Measure = Measure { name: "recovery", time: |cell| cell.recovery_time };
const GAP: Measure = Measure { name: "longest gap", time: |cell| cell.gap };

pub(super) const MEASURES: [Measure; 3] = [RESPONSE, RECOVERY, GAP];

/// The figures of all rounds of one outage. There is at least one round.
pub(super) struct Rounds {
    kvraft: Vec<Figures>,
    etcd: Vec<Figures>,
}

impl Rounds {
    pub(super) fn new(pairs: Vec<(Figures, Figures)>) -> Self {
        let (kvraft, etcd) = pairs.into_iter().unzip();
        Self { kvraft, etcd }
    }

    pub(super) fn compare(&self, client: &str, probe: &str, measure: Measure) -> Comparison {
        let time = |round: &Figures| (measure.time)(&round.cells[client][probe]);
        let [kvraft, etcd] = self.systems().map(|rounds| Samples::new(rounds.iter().map(time)));
        Comparison { kvraft, etcd, resolution: attempt_interval(probe) }
    }

    /// The most frequent outcome of a probe on kvraft and on etcd.
    pub(super) fn outcomes(&self, client: &str, probe: &str) -> [&str; 2] {
        self.systems().map(|rounds| {
            let outcomes = || rounds.iter().map(|it| it.cells[client][probe].outcome.as_str());
            let frequency = |outcome: &&str| outcomes().filter(|it| it == outcome).count();
            outcomes().max_by_key(frequency).expect("there is a round")
        })
    }

    /// The number of rounds in which kvraft and etcd lost each lease, by its TTL in seconds.
    pub(super) fn lease_losses(&self) -> BTreeMap<u64, [usize; 2]> {
        let mut counts = BTreeMap::<_, [usize; 2]>::new();
        for (system, rounds) in self.systems().into_iter().enumerate() {
            for (ttl, is_lost) in rounds.iter().flat_map(|round| &round.lease_losses) {
                counts.entry(*ttl).or_default()[system] += usize::from(*is_lost);
            }
        }
        counts
    }

    /// The share of failed requests in all rounds on kvraft and on etcd, in percent.
    pub(super) fn failure_percentages(&self) -> [f64; 2] {
        self.systems().map(|rounds| {
            let failure_count: usize = rounds.iter().map(|round| round.failure_count).sum();
            let request_count: usize = rounds.iter().map(|round| round.request_count).sum();
            100.0 * failure_count as f64 / request_count.max(1) as f64
        })
    }

    /// Describes every cause for which the row fails.
    pub(super) fn failures(&self) -> Vec<String> {
        let mut causes: Vec<_> = self.kvraft.iter().flat_map(|it| it.faults.clone()).collect();
        causes.sort();
        causes.dedup();
        let [kvraft, etcd] = self.failure_percentages();
        if kvraft > etcd + TOLERANCE_POINTS as f64 {
            causes.push(format!("{kvraft:.1} % of the requests fail, against {etcd:.1} %"));
        }
        let count = self.kvraft.len();
        for (ttl, [kvraft, etcd]) in self.lease_losses() {
            // If etcd loses the lease in some rounds, chance decides single rounds for both.
            let is_usually_worse = 2 * kvraft > count && 2 * etcd < count;
            if (kvraft > 0 && etcd == 0) || is_usually_worse {
                causes.push(format!(
                    "the lease of {ttl} s is lost in {kvraft} of {count} rounds, against {etcd}"
                ));
            }
        }
        for (client, probe) in series() {
            let late = MEASURES.into_iter().filter_map(|measure| {
                let comparison = self.compare(client, probe, measure);
                let [kvraft, etcd, noise] =
                    [comparison.kvraft.median(), comparison.etcd.median(), comparison.noise()]
                        .map(|time| time.as_secs_f64());
                let name = measure.name;
                let text = format!("{name} {kvraft:.2} s against {etcd:.2} (noise {noise:.2})");
                comparison.is_behind().then_some(text)
            });
            let late: Vec<_> = late.collect();
            if !late.is_empty() {
                causes.push(format!("{probe} of the {client} client: {}", late.join(", ")));
            }
        }
        causes
    }

    fn systems(&self) -> [&[Figures]; 2] {
        [&self.kvraft, &self.etcd]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five rounds in which both systems are equal, and keep their lease.
    fn equal_rounds() -> Rounds {
        let time = Duration::from_secs(1);
        let cell =
            Cell { outcome: String::new(), response_time: time, recovery_time: time, gap: time };
        let mut figures =
            Figures { lease_losses: [(5, false)].into(), request_count: 100, ..Figures::default() };
        for (client, probe) in series() {
            figures.cells.entry(client.into()).or_default().insert(probe.into(), cell.clone());
        }
        Rounds::new(vec![(figures.clone(), figures); 5])
    }

    #[test]
    fn late_time_fault_or_failed_request_fails_the_row_only_in_kvraft() {
        fn cell(figures: &mut Figures) -> &mut Cell {
            figures.cells.get_mut("new").unwrap().get_mut("lock").unwrap()
        }
        let changes: [fn(&mut Figures); 5] = [
            |it| it.failure_count = 6,
            |it| cell(it).response_time *= 2,
            |it| cell(it).recovery_time *= 2,
            |it| cell(it).gap *= 2,
            |it| it.faults.push("m1 exited".to_owned()),
        ];
        for change in changes {
            let mut rounds = equal_rounds();
            rounds.etcd.iter_mut().for_each(change);
            assert_eq!(rounds.failures(), [""; 0]);
            std::mem::swap(&mut rounds.kvraft, &mut rounds.etcd);
            assert_eq!(rounds.failures().len(), 1);
        }
    }

    #[test]
    fn lost_lease_fails_the_row_if_etcd_always_or_usually_keeps_it() {
        let fails = |(kvraft, etcd): (usize, usize)| {
            let mut rounds = equal_rounds();
            for round in rounds.kvraft[..kvraft].iter_mut().chain(&mut rounds.etcd[..etcd]) {
                round.lease_losses.insert(5, true);
            }
            !rounds.failures().is_empty()
        };
        assert_eq!([(1, 0), (5, 0), (3, 2)].map(fails), [true; 3]);
        assert_eq!([(0, 0), (0, 5), (2, 1), (5, 3)].map(fails), [false; 4]);
    }
}
