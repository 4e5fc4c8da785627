//! Keeps the earlier observations with which the rules compare the current ones.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use crate::{Observation, Report, rules::Cluster};

/// The least time between two observations that are compared.
pub(crate) const COMPARISON_INTERVAL: Duration = Duration::from_secs(2);

/// Examines one cluster, once or repeatedly.
#[derive(Debug)]
pub struct Examiner {
    endpoints: Vec<String>,
    /// Earlier observations and the times by which they were complete, oldest first. At most the
    /// first is older than [`COMPARISON_INTERVAL`].
    history: VecDeque<(Instant, Vec<Observation>)>,
}

impl Examiner {
    /// Suggested commands get `endpoints` as a flag, unless the list is empty.
    #[must_use]
    pub fn new(endpoints: Vec<String>) -> Self {
        Self { endpoints, history: VecDeque::new() }
    }

    /// Applies the rules to one observation of each member. The requests for them started at
    /// `began`, and have just completed.
    pub fn examine(&mut self, began: Instant, members: Vec<Observation>) -> Report {
        let is_old = |(at, _): &(Instant, _)| *at + COMPARISON_INTERVAL <= began;
        while self.history.get(1).is_some_and(is_old) {
            self.history.pop_front();
        }
        let first = self.history.front();
        let earlier = first.map_or(&members, |(_, earlier)| earlier);
        let report =
            Cluster::new(&members, earlier, first.is_some_and(is_old), &self.endpoints).report();
        self.history.push_back((Instant::now(), members));
        report
    }
}
