//! Runs a search, and reports its progress and result.

use std::fmt;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model};

use crate::{
    bounds::Bounds,
    model::{Action, Group, SOMETIMES},
    rules::Rule,
};

/// The order in which states are explored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Depth first, which needs little memory.
    Depth,
    /// Breadth first, which finds a shortest counterexample.
    Breadth,
}

/// The result of a search.
#[derive(Debug)]
pub struct Verdict {
    /// The bounds of the search.
    pub bounds: Bounds,
    /// The number of visited states, including repeat visits.
    pub state_count: usize,
    /// The number of distinct states, up to symmetry.
    pub unique_count: usize,
    /// The number of steps in the longest explored run.
    pub depth: usize,
    /// The numbers of distinct server states, messages and single-server steps.
    pub local_counts: [usize; 3],
    /// The duration of the search.
    pub elapsed: Duration,
    /// Whether every state within the bounds was explored.
    pub exhausted: bool,
    /// The first violated rule and its counterexample, with one step per line.
    pub violated: Option<(Rule, Vec<String>)>,
    /// The reachability properties that were never satisfied.
    pub missing: Vec<&'static str>,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.exhausted { "exhausted" } else { "NOT exhausted" };
        let [nodes, messages, steps] = self.local_counts;
        writeln!(f, "bounded: {}", self.bounds)?;
        writeln!(
            f,
            "{how}: {} states, {} unique, depth {}, {:.1} s; distinct per server: {nodes} states, \
             {messages} messages, {steps} steps",
            self.state_count,
            self.unique_count,
            self.depth,
            self.elapsed.as_secs_f64()
        )?;
        for name in &self.missing {
            writeln!(f, "never: {name}")?;
        }
        if let Some((rule, steps)) = &self.violated {
            writeln!(f, "BROKEN: {}", rule.name())?;
            for (number, step) in (1..).zip(steps) {
                writeln!(f, "  {number:2}. {step}")?;
            }
        }
        Ok(())
    }
}

/// Explores every state within `bounds`, until a rule is violated or `time_limit` elapses.
pub fn explore(
    bounds: Bounds,
    order: Order,
    time_limit: Duration,
    progress: impl FnMut(String),
) -> Verdict {
    let checker = Group::new(bounds).checker().finish_when(HasDiscoveries::AnyFailures);
    let start = Instant::now();
    match order {
        Order::Depth => watch(checker.spawn_dfs(), bounds, start, time_limit, progress),
        Order::Breadth => watch(checker.spawn_bfs(), bounds, start, time_limit, progress),
    }
}

fn watch(
    mut checker: impl Checker<Group>,
    bounds: Bounds,
    start: Instant,
    time_limit: Duration,
    mut progress: impl FnMut(String),
) -> Verdict {
    let handles = checker.handles();
    let mut reported_at = start;
    let mut stopped = false;
    while !handles.iter().all(JoinHandle::is_finished) {
        std::thread::sleep(POLL_INTERVAL);
        if time_limit < start.elapsed() {
            stopped = true;
            checker.model().stop(true);
        }
        if reported_at.elapsed() > PROGRESS_INTERVAL {
            reported_at = Instant::now();
            progress(format_progress(&checker, start));
        }
    }
    for handle in handles {
        handle.join().expect("panics in production code are caught, and the model does not panic");
    }
    let elapsed = start.elapsed();
    // Enable transitions again, because reporting a counterexample replays its path.
    checker.model().stop(false);
    let mut found = checker.discoveries();
    let violated = Rule::ALL.iter().find_map(|rule| Some((*rule, found.remove(rule.name())?)));
    let exhausted = violated.is_none() && !stopped;
    let missing = SOMETIMES.into_iter().filter(|name| !found.contains_key(name)).collect();
    let group = checker.model();
    let format = |action: &Action| group.format_action(action);
    Verdict {
        bounds,
        state_count: checker.state_count(),
        unique_count: checker.unique_state_count(),
        depth: checker.max_depth(),
        local_counts: group.counts(),
        elapsed,
        exhausted,
        violated: violated
            .map(|(rule, path)| (rule, path.into_actions().iter().map(format).collect())),
        missing,
    }
}

fn format_progress(checker: &impl Checker<Group>, start: Instant) -> String {
    let elapsed = start.elapsed();
    let states = checker.state_count();
    let unique = checker.unique_state_count();
    let rate = states as u128 * 1000 / elapsed.as_millis().max(1);
    let [nodes, messages, _] = checker.model().counts();
    format!(
        "{:6} s  {states} states, {unique} unique, {rate}/s, depth {}; distinct per server: {nodes} \
         states, {messages} messages",
        elapsed.as_secs(),
        checker.max_depth()
    )
}

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
