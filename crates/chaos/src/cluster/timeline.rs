//! The clock of a run, and the record of its faults and server states.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use kvraft_net::control::ServerState;
use parking_lot::Mutex;

/// An event on the timeline.
#[derive(Clone, Debug)]
pub(crate) enum TimelineEvent {
    /// A fault or repair was injected.
    Fault(String),
    /// A server's process exited by itself.
    Exit { server: u64 },
    /// A fault or repair changed the state of a server's process.
    Process { server: u64, state: ServerState },
    /// A server reported a new term or role.
    Role { server: u64, term: u64, is_leader: bool },
    /// The blocked peer links, from now on.
    Blocked(Vec<(u64, u64)>),
}

/// A shared, chronological list of events.
#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    origin: Instant,
    events: Arc<Mutex<Vec<(Duration, TimelineEvent)>>>,
    disturbances: Arc<Mutex<Vec<Range<Duration>>>>,
}

impl Timeline {
    pub(crate) fn new() -> Self {
        Self { origin: Instant::now(), events: Arc::default(), disturbances: Arc::default() }
    }

    /// The time since the cluster became ready.
    pub(crate) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    pub(crate) fn record(&self, event: TimelineEvent) {
        let mut events = self.events.lock();
        events.push((self.now(), event));
    }

    pub(crate) fn record_fault(&self, text: String) {
        self.record(TimelineEvent::Fault(text));
    }

    /// The intervals in which a cluster fault was active. An open one ends at `Duration::MAX`.
    pub(crate) fn disturbances(&self) -> Vec<Range<Duration>> {
        self.disturbances.lock().clone()
    }

    /// Records the start of a period with an active fault, unless one is in progress.
    pub(crate) fn start_disturbance(&self) {
        let mut all = self.disturbances.lock();
        if all.last().is_none_or(|last| last.end != Duration::MAX) {
            all.push(self.now()..Duration::MAX);
        }
    }

    /// If a period with an active fault is in progress, sets its end to `remaining` from now.
    pub(crate) fn end_disturbance(&self, remaining: Duration) {
        if let Some(open) = self.disturbances.lock().last_mut().filter(|it| it.end == Duration::MAX)
        {
            open.end = self.now() + remaining;
        }
    }

    /// The time at which the last fault was injected, or ends. That may be in the future.
    pub(crate) fn last_fault_at(&self) -> Option<Duration> {
        let is_fault = |it: &&(_, TimelineEvent)| matches!(it.1, TimelineEvent::Fault(_));
        let injected = self.events.lock().iter().rfind(is_fault).map(|(at, _)| *at);
        injected.max(self.disturbances.lock().last().map(|last| last.end))
    }

    pub(crate) fn events(&self) -> Vec<(Duration, TimelineEvent)> {
        self.events.lock().clone()
    }
}
