//! Finds a small run with the same failure, trying candidates in parallel.
//!
//! The search removes whole parts of the run first, then ever smaller chunks of lines, then
//! settings, and finally simplifies single lines. If much remains, the failure depends on a
//! coincidence, and the search restarts with another seed that also fails.
//!
//! Invariants:
//! - the result violates the same check and rule, and a panic has the same location;
//! - unless the search is cancelled, the result does not depend on threads or real time.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::{Executor, lock};
use crate::{
    run::{Failure, Horizon, Report, Scenario},
    search::smaller::{Family, cuts},
    shrink::{Judged, Shrink as _, shrink},
    trace::digest,
    types::Rule,
};

/// The families of requests and faults, in the order of their removal.
const FAMILIES: [Family; 5] =
    [Family::Api, Family::Operation, Family::TriggeredFault, Family::TimedFault, Family::Feature];

/// A run with at most this many requests and faults keeps its `on` lines, which survive changes of
/// timing better than `at` lines.
const SMALL_SIZE: usize = 12;

/// While the result has more requests and faults than this, the search restarts with other seeds.
const PAGE_SIZE: usize = 20;
const OTHER_SEED_COUNT: u64 = 16;
const RESTART_COUNT_MAX: usize = 3;

/// The result of [`minimize`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Minimized {
    /// The smallest failing run that was found.
    pub scenario: Scenario,
    /// Whether no single step reduces it further. False if the search was cancelled, or the
    /// failure did not recur.
    pub is_minimal: bool,
    /// The number of candidates tried.
    pub tried_count: u64,
}

/// Shrinks a failing run until it is minimal or the executor is cancelled. Returns `None` if the
/// run has no violation.
///
/// `on_progress` receives the smallest run so far and the number of candidates tried.
pub fn minimize(
    report: &Report,
    executor: &dyn Executor,
    mut on_progress: impl FnMut(&Scenario, u64),
) -> Option<Minimized> {
    let violation = report.violation.as_ref()?;
    let mut scenario = report.scenario.clone();
    scenario.check = Some(violation.check);
    scenario.rule = violation.narrow_rule();
    scenario.config.trace_line_count = 0;
    // A report lacks the stage of its violation, so repeat the run.
    let horizon = Horizon::of_events(report.event_count);
    let repeated = Failure::find(&scenario, horizon, &|| !executor.is_cancelled());
    let Some(smallest) = repeated.filter(|it| scenario.expects(&it.violation)) else {
        return Some(Minimized { scenario, is_minimal: false, tried_count: 1 });
    };
    let location = executor.panic_location();
    let mut search = Search {
        best: smallest.clone(),
        smallest,
        location: if violation.check == Rule::NoPanic { location } else { None },
        passed: BTreeSet::new(),
        tried_count: 1,
        executor,
        on_progress: &mut on_progress,
    };
    let is_minimal = search.run().is_some();
    Some(Minimized { scenario: search.best.scenario, is_minimal, tried_count: search.tried_count })
}

/// A search in progress. Its methods return `None` once the executor is cancelled.
struct Search<'a> {
    /// The smallest run since the last restart.
    smallest: Failure,
    /// The smallest run across all restarts.
    best: Failure,
    /// The location of the panic, if the failure is one.
    location: Option<String>,
    /// The digests of the candidates that did not reproduce the failure.
    passed: BTreeSet<u64>,
    tried_count: u64,
    executor: &'a dyn Executor,
    on_progress: &'a mut dyn FnMut(&Scenario, u64),
}

impl Search<'_> {
    fn run(&mut self) -> Option<()> {
        let whole = self.smallest.clone();
        self.reduce()?;
        let with_seed = |seed| Scenario { seed, ..whole.scenario.clone() };
        let mut others: Vec<_> = (0..OTHER_SEED_COUNT).map(with_seed).collect();
        for _ in 0..RESTART_COUNT_MAX {
            if self.best.scenario.item_count() <= PAGE_SIZE {
                break;
            }
            // With another seed, the violation may occur at any time.
            let time = whole.scenario.config.faults_until;
            self.smallest = Failure { time, event_count: whole.event_count * 4, ..whole.clone() };
            let Judged::Fails(index, _) = self.judge(&others) else { break };
            others.drain(..=index);
            self.reduce()?;
        }
        self.smallest = self.best.clone();
        self.simplify_lines()
    }

    fn reduce(&mut self) -> Option<()> {
        self.remove_unused()?;
        let mut part_count = 2;
        let mut structure_size = usize::MAX;
        while part_count <= self.size() * 2 {
            let before = self.size();
            // A cut that lost the failure may keep it in a much smaller run.
            if before <= structure_size {
                self.remove_structure()?;
                structure_size = before * 2 / 3;
            }
            self.remove_parts(part_count)?;
            if part_count >= 4 && self.size() > SMALL_SIZE {
                self.apply(cuts::timed_triggers)?;
            }
            // Do this before the slowest rounds, which may reach the time limit.
            if part_count == 16 {
                self.reset_settings()?;
            }
            if self.size() > before / 3 {
                part_count *= 2;
            }
        }
        self.reset_settings()?;
        if self.size() <= PAGE_SIZE * 2 {
            self.simplify_lines()?;
        }
        Some(())
    }

    fn simplify_lines(&mut self) -> Option<()> {
        let start = self.smallest.scenario.clone();
        shrink(start, |candidates| self.judge(candidates), |_| {}).is_minimal.then_some(())
    }

    /// The number of requests and faults.
    fn size(&self) -> usize {
        self.smallest.scenario.item_count()
    }

    fn count(&self, family: Family) -> usize {
        cuts::indexes(&self.smallest.scenario, family).len()
    }

    fn remove_structure(&mut self) -> Option<()> {
        self.apply(|it| cuts::background(&it.scenario))?;
        self.apply(|it| cuts::servers(&it.scenario))?;
        for family in FAMILIES {
            self.apply(|it| cuts::chunks(&it.scenario, family, usize::MAX))?;
        }
        self.apply(|it| cuts::activities(&it.scenario))
    }

    /// Divides the run into about `part_count` parts in several ways, and removes them one by one.
    fn remove_parts(&mut self, part_count: usize) -> Option<()> {
        self.apply(|it| cuts::periods(it, u32::try_from(part_count).unwrap_or(u32::MAX)))?;
        let size_min = (self.size() / part_count / 2).max(3);
        self.apply(|it| cuts::kinds(&it.scenario, size_min))?;
        for family in FAMILIES {
            let size = self.count(family).div_ceil(part_count);
            self.apply(|it| cuts::chunks(&it.scenario, family, size))?;
        }
        if self.count(Family::TriggeredFault) <= 2 {
            self.apply(|it| cuts::earlier_triggers(&it.scenario))?;
        }
        Some(())
    }

    fn reset_settings(&mut self) -> Option<()> {
        self.apply(cuts::first_phase)?;
        for size in [usize::MAX, 24, 8, 3] {
            self.apply(|it| cuts::settings(&it.scenario, size))?;
        }
        Some(())
    }

    fn remove_unused(&mut self) -> Option<()> {
        (self.judge(&cuts::unused(&self.smallest)) != Judged::Stop).then_some(())
    }

    /// Tries each candidate of a cut. After a success, continues at the same place in the new list.
    fn apply(&mut self, cut: impl Fn(&Failure) -> Vec<Scenario>) -> Option<()> {
        let mut first = 0;
        loop {
            match self.judge(cut(&self.smallest).get(first..).unwrap_or_default()) {
                Judged::Fails(index, _) => first += index,
                Judged::NoneFails => return Some(()),
                Judged::Stop => return None,
            }
            self.remove_unused()?;
        }
    }

    /// Accepts the first candidate that reproduces the failure.
    fn judge(&mut self, candidates: &[Scenario]) -> Judged<Scenario> {
        let runs = Mutex::new(Vec::new());
        let Self { smallest, location, passed, executor, .. } = &*self;
        let reproduce = |&(index, candidate): &(usize, &Scenario)| {
            let digest = digest(candidate.to_string().as_bytes());
            if passed.contains(&digest) || !may_replace(&smallest.scenario, candidate) {
                return None;
            }
            lock(&runs).push((index, digest));
            let failure =
                Failure::find(candidate, smallest.horizon(), &|| !executor.is_cancelled())?;
            let is_same = failure.violation.check == smallest.violation.check
                && failure.violation.rule == smallest.violation.rule
                && (location.is_none() || *location == executor.panic_location());
            is_same.then_some(failure)
        };
        let numbered: Vec<_> = candidates.iter().enumerate().collect();
        let (end, judged) = match first_failing(&numbered, *executor, &reproduce) {
            Judged::Fails(index, failure) => {
                if failure.scenario.item_count() <= self.best.scenario.item_count() {
                    self.best = failure.clone();
                }
                self.smallest = failure;
                (index, Judged::Fails(index, self.smallest.scenario.clone()))
            }
            Judged::NoneFails => (candidates.len(), Judged::NoneFails),
            Judged::Stop => (0, Judged::Stop),
        };
        let runs = lock(&runs);
        self.tried_count += runs.len() as u64;
        // Do not cache later candidates: whether they ran depends on thread scheduling.
        self.passed.extend(runs.iter().filter(|(index, _)| *index < end).map(|(_, it)| it));
        (self.on_progress)(&self.best.scenario, self.tried_count);
        judged
    }
}

/// Outside the simulator's assumptions any check may fail, which would mask the original bug.
fn may_replace(current: &Scenario, candidate: &Scenario) -> bool {
    candidate != current
        && candidate.validate().is_ok()
        && candidate.beyond_assumptions().len() <= current.beyond_assumptions().len()
}

/// Picks the first failing candidate in list order, not in completion order, so that the result is
/// independent of the thread count.
pub(super) fn first_failing<C: Sync, T: Send>(
    candidates: &[C],
    executor: &dyn Executor,
    reproduce: &(dyn Fn(&C) -> Option<T> + Sync),
) -> Judged<T> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::<(usize, Option<T>)>::new());
    executor.run_workers(&|| {
        // Candidates start in list order, so once one has failed, no unstarted candidate can be the
        // first failure.
        while lock(&results).iter().all(|(_, failing)| failing.is_none()) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(candidate) = candidates.get(index) else { break };
            if executor.is_cancelled() {
                break;
            }
            let failing = reproduce(candidate);
            lock(&results).push((index, failing));
        }
    });
    let results = std::mem::take(&mut *lock(&results));
    let failures = results.into_iter().filter_map(|(index, failing)| Some((index, failing?)));
    match failures.min_by_key(|(index, _)| *index) {
        Some((index, failing)) => Judged::Fails(index, failing),
        None if executor.is_cancelled() => Judged::Stop,
        None => Judged::NoneFails,
    }
}
