//! Runs the fair [`Scheduler`] for this server's clients, and exchanges its reports with the peers.
//!
//! Invariant: a request that is dropped at any point leaves the queue and no longer counts against
//! the window, the scheduler's limit on the cost of requests in flight.
//!
//! A report holds the load of the sender's lightest client or flow. Its frame is little-endian:
//! kind (1 byte), load (8 bytes). Earlier builds drop this frame.

use std::{
    cmp::Reverse,
    sync::{Arc, OnceLock},
    time::{Duration, Instant as StdInstant},
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Writer};
use kvraft_replica::policy::fairness::{
    Class, FlowId, Job, Permit, Place, Scheduler, SchedulerOptions, Submitted, TICK_INTERVAL,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::peers::{ConnectionKind, PeerNet};

/// The frame kind. No replica frame, traced frame or token frame starts with this byte.
const KIND_REPORT: u8 = 0xf7;

/// The delay before the first report after an idle time. It lets a client's first burst arrive, so
/// that a heavy client is not reported as light.
const FIRST_REPORT_DELAY: Duration = Duration::from_millis(5);

/// The origin of a queued request, as shown to operators.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    /// The address of the connection.
    pub(crate) address: Arc<str>,
    /// Empty without authentication.
    pub(crate) user: Bytes,
    pub(crate) prefix: Bytes,
}

struct Waiter {
    requester: Requester,
    since: StdInstant,
    start: oneshot::Sender<Permit>,
}

/// The queued requests of one connection, prefix and class.
#[derive(Clone, Debug)]
pub(crate) struct QueueStatus {
    pub(crate) requester: Requester,
    pub(crate) class: Class,
    pub(crate) count: usize,
    /// How long the oldest request has waited.
    pub(crate) waited: Duration,
}

/// The state of the scheduler, for metrics and `kvraft top`.
#[derive(Clone, Debug)]
pub(crate) struct SchedulerStatus {
    pub(crate) is_low_latency: bool,
    pub(crate) windows: [(Class, u64); 3],
    /// The longest queue first.
    pub(crate) queues: Vec<QueueStatus>,
}

/// The scheduler of one server.
pub(crate) struct RequestScheduler {
    scheduler: Mutex<Scheduler<Waiter>>,
    origin: StdInstant,
    /// Notified when an idle scheduler gets a request.
    activated: Notify,
}

/// The decision on a new request.
pub(crate) enum Admission<'a> {
    Started(InFlight<'a>),
    Queued(Queued<'a>),
    Rejected,
}

/// A started request. It counts against the scheduler's in-flight limit until this guard is
/// dropped.
pub(crate) struct InFlight<'a> {
    scheduler: &'a RequestScheduler,
    permit: Option<Permit>,
    /// The request's actual cost, computed from its result. `None` unless the request was executed.
    pub(crate) cost: Option<u64>,
}

/// A queued request. Dropping it removes the request from the queue.
pub(crate) struct Queued<'a> {
    scheduler: &'a RequestScheduler,
    /// `None` once the request has started.
    place: Option<Place>,
    start: oneshot::Receiver<Permit>,
}

impl RequestScheduler {
    pub(crate) fn new(options: SchedulerOptions) -> Self {
        let scheduler = Mutex::new(Scheduler::new(options));
        Self { scheduler, origin: StdInstant::now(), activated: Notify::new() }
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.origin.elapsed()
    }

    /// Starts, queues or rejects a request that arrived at `since`. `requester` is called only if
    /// it is queued.
    pub(crate) fn submit(
        &self,
        since: StdInstant,
        flow: FlowId,
        job: Job,
        requester: impl FnOnce() -> Requester,
    ) -> Admission<'_> {
        let now = Instant::ZERO + (since - self.origin);
        let mut receiver = None;
        let mut scheduler = self.scheduler.lock();
        if scheduler.is_idle() {
            self.activated.notify_one();
        }
        let submitted = scheduler.submit(now, flow, job, || {
            let (start, started) = oneshot::channel();
            receiver = Some(started);
            Waiter { requester: requester(), since, start }
        });
        drop(scheduler);
        match (submitted, receiver) {
            (Submitted::Started(permit), _) => Admission::Started(self.in_flight(permit)),
            (Submitted::Queued(place), Some(start)) => {
                Admission::Queued(Queued { scheduler: self, place: Some(place), start })
            }
            (Submitted::Queued(_) | Submitted::Rejected, _) => Admission::Rejected,
        }
    }

    fn in_flight(&self, permit: Permit) -> InFlight<'_> {
        InFlight { scheduler: self, permit: Some(permit), cost: None }
    }

    /// Applies `change` to the scheduler, and then starts every queued request that may now run.
    fn update<R>(&self, change: impl FnOnce(&mut Scheduler<Waiter>, Instant) -> R) -> R {
        let now = self.now();
        let mut scheduler = self.scheduler.lock();
        let result = change(&mut scheduler, now);
        while let Some((waiter, permit)) = scheduler.start_next(now) {
            // The send fails if the caller has stopped waiting.
            if let Err(permit) = waiter.start.send(permit) {
                scheduler.finish(now, permit, None);
            }
        }
        result
    }

    /// Handles a peer's report. Returns false for any other frame.
    pub(crate) fn on_frame(&self, peer: MemberId, frame: &[u8]) -> bool {
        let Some((&KIND_REPORT, content)) = frame.split_first() else { return false };
        // Later builds may append fields.
        if let Some(load) = content.first_chunk().copied().map(u64::from_le_bytes) {
            self.update(|scheduler, now| scheduler.on_report(now, peer, load));
        }
        true
    }

    /// Ticks the scheduler and sends its reports to `peers`, while it has clients. Never returns.
    pub(crate) async fn report_to(&self, peers: &OnceLock<PeerNet>) {
        loop {
            self.activated.notified().await;
            tokio::time::sleep(FIRST_REPORT_DELAY).await;
            while let Some(load) = self.update(Scheduler::tick) {
                if let Some(peers) = peers.get() {
                    broadcast(peers, load);
                }
                tokio::time::sleep(TICK_INTERVAL).await;
            }
        }
    }

    pub(crate) fn status(&self) -> SchedulerStatus {
        let scheduler = self.scheduler.lock();
        let queues = scheduler.backlogs().map(|backlog| QueueStatus {
            requester: backlog.oldest.requester.clone(),
            class: backlog.class,
            count: backlog.count,
            waited: backlog.oldest.since.elapsed(),
        });
        let mut status = SchedulerStatus {
            is_low_latency: scheduler.is_low_latency(),
            windows: Class::ALL.map(|class| (class, scheduler.window(class))),
            queues: queues.collect(),
        };
        drop(scheduler);
        status.queues.sort_by_key(|queue| Reverse(queue.count));
        status
    }
}

fn broadcast(peers: &PeerNet, load: u64) {
    let mut frame = Writer::new();
    frame.u8(KIND_REPORT).u64(load);
    let frame = frame.finish();
    for (peer, _) in peers.counts().into_iter().filter(|(_, counts)| counts.connected) {
        // Reports repeat, so a lost one does no harm.
        let _ = peers.send(peer, ConnectionKind::Control, frame.clone());
    }
}

impl<'a> Queued<'a> {
    /// Waits until the request may start.
    pub(crate) async fn started(mut self) -> InFlight<'a> {
        let permit = (&mut self.start)
            .await
            .expect("a queued request gets a permit unless its `Queued` is dropped");
        self.place = None;
        self.scheduler.in_flight(permit)
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let Some(place) = self.place else { return };
        self.scheduler.update(|scheduler, now| {
            // If the request is no longer queued, it has been started, so release its permit. The
            // permit is already in the channel, because permits are sent under this lock.
            if scheduler.cancel(place).is_none()
                && let Ok(permit) = self.start.try_recv()
            {
                scheduler.finish(now, permit, None);
            }
        });
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            self.scheduler.update(|scheduler, now| scheduler.finish(now, permit, self.cost));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Submits a request so costly that all later ones are queued while it is in flight.
    fn submit(scheduler: &RequestScheduler) -> Admission<'_> {
        let job = Job { class: Class::Write, cost: 1 << 30, size_bytes: 1 };
        let requester =
            || Requester { address: "a".into(), user: Bytes::new(), prefix: "p/".into() };
        scheduler.submit(StdInstant::now(), FlowId::new(b"", 1, b"p/k"), job, requester)
    }

    #[test]
    fn request_that_is_dropped_before_or_after_its_start_frees_the_window() {
        let scheduler = RequestScheduler::new(SchedulerOptions::default());
        let [first, second, third, fourth] = [(); 4].map(|()| submit(&scheduler));
        let count = || scheduler.status().queues.iter().map(|queue| queue.count).sum::<usize>();
        assert_eq!(count(), 3);
        drop(third);
        assert_eq!(count(), 2);
        drop(first);
        assert_eq!(count(), 1, "the second request has started, but was never polled");
        drop(second);
        let Admission::Queued(fourth) = fourth else { panic!("it was not queued") };
        drop(fourth.started().now_or_never().expect("the window is free"));
        assert!(matches!(submit(&scheduler), Admission::Started(_)));
    }

    #[test]
    fn only_a_complete_report_changes_the_mode() {
        let scheduler = RequestScheduler::new(SchedulerOptions::default());
        let _heavy = submit(&scheduler);
        let report = [[KIND_REPORT].as_slice(), &1_u64.to_le_bytes()].concat();
        for size in 0..=report.len() {
            assert_eq!(scheduler.on_frame(MemberId(2), &report[..size]), size > 0);
            assert_eq!(scheduler.status().is_low_latency, size == report.len());
        }
    }
}
