//! Finds the smallest run with the same failure, trying candidates in parallel.

use std::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering},
};

use super::{Executor, lock};
use crate::{
    run::{Report, Scenario},
    search::smaller::Trial,
    shrink::{Judged, shrink},
    types::Check,
};

/// The result of [`minimize`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Minimized {
    /// The smallest failing run that was found.
    pub scenario: Scenario,
    /// Whether no single step reduces it further. False if the search was cancelled.
    pub is_minimal: bool,
    /// The number of candidates tried.
    pub tried_count: u64,
}

/// Shrinks a failing run until it is minimal or the executor is cancelled. Returns `None` if the
/// run has no violation. If the run failed with a panic, that must be the most recent panic on this
/// thread, because its location identifies the failure.
///
/// `on_progress` receives the smallest run so far and the number of candidates tried.
pub fn minimize(
    report: &Report,
    executor: &dyn Executor,
    mut on_progress: impl FnMut(&Scenario, u64),
) -> Option<Minimized> {
    let trial = Trial::of(report)?;
    // A panic at another location is a different failure.
    let location = executor.panic_location().filter(|_| trial.check == Check::NoPanic);
    let reproduce = |candidate: &Scenario| {
        let failing = trial.fails(candidate)?;
        (location.is_none() || location == executor.panic_location()).then_some(failing)
    };
    let mut smallest = report.scenario.clone();
    (smallest.check, smallest.config.trace_line_count) = (Some(trial.check), 0);
    let (start, mut tried_count) = (smallest.clone(), 0);
    let judge = |candidates: &[Scenario]| {
        let (judged, count) = first_failing(candidates, executor, &reproduce);
        tried_count += count as u64;
        if let Judged::Fails(_, smaller) = &judged {
            smallest.clone_from(smaller);
        }
        on_progress(&smallest, tried_count);
        judged
    };
    let shrunk = shrink(start, judge, |_| {});
    Some(Minimized { scenario: shrunk.smallest, is_minimal: shrunk.is_minimal, tried_count })
}

/// Picks the first failing candidate in list order, not in completion order, so that the result is
/// independent of the thread count. Also returns the number of candidates tried.
pub(super) fn first_failing<T: Send + Sync>(
    candidates: &[T],
    executor: &dyn Executor,
    reproduce: &(dyn Fn(&T) -> Option<T> + Sync),
) -> (Judged<T>, usize) {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::<(usize, Option<T>)>::new());
    executor.run_workers(&|| {
        // Candidates start in list order, so once one has failed, no unstarted candidate can be the
        // first failure.
        while lock(&results).iter().all(|(_, failing)| failing.is_none()) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(candidate) = candidates.get(index).filter(|_| !executor.is_cancelled()) else {
                break;
            };
            let failing = reproduce(candidate);
            lock(&results).push((index, failing));
        }
    });
    let results = std::mem::take(&mut *lock(&results));
    let tried_count = results.len();
    let failures = results.into_iter().filter_map(|(index, failing)| Some((index, failing?)));
    let judged = match failures.min_by_key(|(index, _)| *index) {
        Some((index, failing)) => Judged::Fails(index, failing),
        None if executor.is_cancelled() => Judged::Stop,
        None => Judged::NoneFails,
    };
    (judged, tried_count)
}
