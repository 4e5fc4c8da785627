//! Logs slow requests with the time of each stage.
//!
//! Invariants: the stages of a request add up to its total time, and the log grows by at most
//! [`LINE_COUNT_MAX`] lines a second.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use kvraft_base::{Escaped, Index};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tonic::Code;

use super::metrics::Registry;

/// The maximum number of lines per [`PERIOD`]. Each is for a different client, so that a client
/// with many slow requests does not hide the others.
const LINE_COUNT_MAX: usize = 5;
const PERIOD: Duration = Duration::from_secs(1);

/// The number of commits whose time is kept.
const COMMIT_COUNT_MAX: usize = 1024;

/// A stage in the processing of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Receiving and decoding the message.
    Receive,
    /// Waiting for this server to catch up if it is new, then authenticating and validating.
    Admit,
    /// Waiting for the fair scheduler.
    Queue,
    /// Forwarding a write to the leader, and syncing it on a quorum and on this server.
    Replicate,
    /// Waiting for earlier committed entries, and applying the write.
    Apply,
    /// Executing a read, including the leadership confirmation if the read is linearizable.
    Read,
    /// Reserving memory for the response, and encoding it.
    Respond,
}

/// The time that a request has spent in each stage.
#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    began: Instant,
    stage: Stage,
    stage_began: Instant,
    spent: [Duration; 7],
    /// The index of an applied write, and the time at which its result arrived.
    applied: Option<(Index, Instant)>,
}

impl Timeline {
    pub(crate) fn new(now: Instant) -> Self {
        let spent = Default::default();
        Self { began: now, stage: Stage::Receive, stage_began: now, spent, applied: None }
    }

    pub(crate) fn enter(&mut self, stage: Stage, now: Instant) {
        self.spent[self.stage as usize] += now - self.stage_began;
        self.stage = stage;
        self.stage_began = now;
    }

    /// Ends a read or write. Replies in other stages, such as those to permission checks, count
    /// toward their stage.
    pub(crate) fn on_reply(&mut self, index: Index, now: Instant) {
        match self.stage {
            // A rejected write has index 0. It stays in this stage, because it may be retried.
            Stage::Replicate if index > Index::ZERO => self.applied = Some((index, now)),
            Stage::Read => {}
            _ => return,
        }
        self.enter(Stage::Respond, now);
    }
}

/// A finished request.
pub(crate) struct FinishedRequest<'a> {
    pub(crate) method: &'a str,
    pub(crate) client: &'a str,
    pub(crate) user: &'a [u8],
    pub(crate) prefix: &'a [u8],
    pub(crate) code: Code,
}

pub(crate) struct SlowRequests {
    /// The duration from which a request is logged as slow. Zero disables the log.
    threshold: Duration,
    count: Counter,
    /// The last index of each recent commit, and its time, in ascending order.
    commits: Mutex<VecDeque<(Index, Instant)>>,
    /// The start of the current period, and the clients that were logged in it.
    logged: Mutex<(Instant, Vec<String>)>,
}

impl SlowRequests {
    pub(crate) fn new(r: &mut Registry, threshold: Duration) -> Self {
        let help = "Requests that took longer than slow-request-time";
        Self {
            threshold,
            count: r.create("kvraft_slow_requests_total", help),
            commits: Mutex::default(),
            logged: Mutex::new((Instant::now(), Vec::new())),
        }
    }

    /// Records that the entries up to `index` are ready to be applied.
    pub(crate) fn on_committed(&self, index: Index, now: Instant) {
        let mut commits = self.commits.lock();
        if commits.len() == COMMIT_COUNT_MAX {
            commits.pop_front();
        }
        commits.push_back((index, now));
    }

    pub(crate) fn is_slow(&self, timeline: &Timeline, now: Instant) -> bool {
        !self.threshold.is_zero() && now - timeline.began >= self.threshold
    }

    /// Counts a slow request, and logs it unless the log is at its limit.
    pub(crate) fn record(&self, request: &FinishedRequest<'_>, timeline: Timeline, now: Instant) {
        self.count.inc();
        if !self.may_log(request.client, now) {
            return;
        }
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let total_ms = millis(now - timeline.began);
        let [receive_ms, admit_ms, queue_ms, replicate_ms, apply_ms, read_ms, respond_ms] =
            self.stages(timeline, now).map(millis);
        let user = (!request.user.is_empty()).then_some(Escaped(request.user));
        tracing::warn!(
            method = %request.method,
            client = %request.client,
            user = user.map(tracing::field::display),
            prefix = %Escaped(request.prefix),
            code = ?request.code,
            total_ms,
            receive_ms,
            admit_ms,
            queue_ms,
            replicate_ms,
            apply_ms,
            read_ms,
            respond_ms,
            "slow request"
        );
    }

    /// Returns the time spent in each stage. For a write, the time after its commit is moved from
    /// `Replicate` to `Apply`.
    fn stages(&self, mut timeline: Timeline, now: Instant) -> [Duration; 7] {
        timeline.enter(Stage::Respond, now);
        let mut spent = timeline.spent;
        if let Some((index, applied_at)) = timeline.applied {
            let commits = self.commits.lock();
            let commit = commits.get(commits.partition_point(|(last, _)| *last < index));
            let applying = commit.map_or(Duration::ZERO, |(_, at)| applied_at - *at);
            spent[Stage::Apply as usize] = applying.min(spent[Stage::Replicate as usize]);
            spent[Stage::Replicate as usize] -= spent[Stage::Apply as usize];
        }
        spent
    }

    /// Claims one of this period's lines for `client`. Returns false if it gets none.
    fn may_log(&self, client: &str, now: Instant) -> bool {
        let (period_began, clients) = &mut *self.logged.lock();
        if now - *period_began >= PERIOD {
            *period_began = now;
            *clients = Vec::new();
        }
        let may_log = clients.len() < LINE_COUNT_MAX && clients.iter().all(|it| it != client);
        if may_log {
            clients.push(client.to_owned());
        }
        may_log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_a_write_is_split_into_its_stages() {
        let log = SlowRequests::new(&mut Registry::default(), Duration::from_millis(63));
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let mut timeline = Timeline::new(began);
        timeline.enter(Stage::Admit, at(1));
        timeline.on_reply(Index(3), at(2));
        timeline.enter(Stage::Queue, at(3));
        timeline.enter(Stage::Replicate, at(7));
        for (index, ms) in [(4, 9), (6, 15), (7, 20)] {
            log.on_committed(Index(index), at(ms));
        }
        timeline.on_reply(Index(5), at(31));
        assert!(!log.is_slow(&timeline, at(62)) && log.is_slow(&timeline, at(63)));
        let stages = log.stages(timeline, at(63)).map(|time| time.as_millis());
        assert_eq!(stages, [1, 2, 4, 8, 16, 0, 32]);
    }

    #[test]
    fn each_client_is_logged_once_per_period_up_to_the_limit() {
        let log = SlowRequests::new(&mut Registry::default(), Duration::ZERO);
        let now = Instant::now() + PERIOD;
        let logged = ["a", "a", "b", "c", "d", "e", "f"].map(|client| log.may_log(client, now));
        assert_eq!(logged, [true, false, true, true, true, true, false]);
        assert!(log.may_log("a", now + PERIOD));
    }
}
