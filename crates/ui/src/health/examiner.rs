//! Keeps the earlier observations with which the rules compare the current ones.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use crate::health::{LocalCluster, Observation, Report, rules::Cluster};

/// The least time between two observations that are compared.
pub(crate) const COMPARISON_INTERVAL: Duration = Duration::from_secs(2);

/// The flags that direct suggested commands at the examined cluster. Each follows a space, and is
/// quoted for a shell.
#[derive(Clone, Debug, Default)]
pub struct ConnectionFlags {
    pub(crate) kvraft: String,
    pub(crate) etcdctl: String,
}

impl ConnectionFlags {
    /// Takes the flags for each program. They differ, because only kvraft reads its variables.
    #[must_use]
    pub fn new(kvraft: String, etcdctl: String) -> Self {
        Self { kvraft, etcdctl }
    }
}

/// Examines one cluster, once or repeatedly.
#[derive(Debug)]
pub struct Examiner {
    flags: ConnectionFlags,
    local: Option<LocalCluster>,
    /// Earlier observations and the times by which they were complete, oldest first. At most the
    /// first is older than [`COMPARISON_INTERVAL`].
    history: VecDeque<(Instant, Vec<Observation>)>,
}

impl Examiner {
    /// Suggested client commands end with `flags`.
    #[must_use]
    pub fn new(flags: ConnectionFlags) -> Self {
        Self { flags, local: None, history: VecDeque::new() }
    }

    /// Sets the `kvraft cluster` whose commands the following findings may suggest.
    pub fn set_local_cluster(&mut self, local: Option<LocalCluster>) {
        self.local = local;
    }

    /// Applies the rules to one observation of each member. The requests for them started at
    /// `began`, and have just completed.
    pub fn examine(&mut self, began: Instant, members: Vec<Observation>) -> Report {
        let is_old = |(at, _): &(Instant, _)| *at + COMPARISON_INTERVAL <= began;
        // Compare with the newest observations that are old enough.
        while self.history.get(1).is_some_and(is_old) {
            self.history.pop_front();
        }
        let first = self.history.front();
        let earlier = first.map_or(&members, |(_, earlier)| earlier);
        let is_comparable = first.is_some_and(is_old);
        let local = self.local.as_ref();
        let report = Cluster::new(&members, earlier, is_comparable, &self.flags, local).report();
        self.history.push_back((Instant::now(), members));
        report
    }
}
