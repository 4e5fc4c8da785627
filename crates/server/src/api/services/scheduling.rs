//! Passes a call's reads and writes through the fair scheduler, just before they reach the core.
//!
//! A call counts against the scheduler's in-flight limit only while the core works for it, and
//! never while it waits for a lock, for memory or for its client. Each batch of a large response is
//! scheduled separately.

use std::time::Duration;

use bytes::Bytes;
use kvraft_kv::{Answer, PairBatch, Query, RequestError};
use kvraft_replica::{
    ClientRequest, Failure, Outcome,
    policy::fairness::{FlowId, Job, cost_of_outcome, key_of_query, prefix_of},
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{
    LONG_READ_TIMEOUT, Service,
    errors::{self, Certainty},
    reply::outcome_by,
};
use crate::{
    api::call_context::CallContext,
    observe::slow_requests::Stage,
    runtime::{
        request_memory::Urgency,
        scheduler::{Admission, InFlight, Queued, Requester},
    },
};

/// A started request's share of the scheduler's in-flight limit. `None` if it bypassed the
/// scheduler.
pub(super) struct Slot<'a>(Option<InFlight<'a>>);

impl Slot<'_> {
    /// Releases the slot, and charges the client the request's actual cost, computed from
    /// `outcome`.
    pub(super) fn finish(mut self, outcome: &Outcome) {
        if let Some(in_flight) = &mut self.0 {
            in_flight.cost = cost_of_outcome(outcome);
        }
    }
}

impl Service {
    /// Waits until the scheduler lets `job` start, and then records that the call has entered
    /// `stage`. If `key` is `None`, the job is queued under the key prefix of the call's previous
    /// job.
    pub(super) async fn schedule(
        &self,
        job: Option<Job>,
        key: Option<&Bytes>,
        stage: Stage,
        until: Instant,
    ) -> Result<Slot<'_>, Status> {
        let Some(job) = job else { return Ok(Slot(None)) };
        let admission = CallContext::with(|call| {
            if let Some(key) = key {
                call.key = key.clone();
            }
            let requester = || Requester {
                address: call.account.address.clone(),
                user: call.user.clone(),
                prefix: Bytes::copy_from_slice(prefix_of(&call.key)),
            };
            let flow = FlowId::new(&call.user, call.account.connection, &call.key);
            // Bypass the scheduler while there is no leader. The request then waits in the core,
            // whose error names the real cause if it fails.
            let has_leader = self.status_cache().has_leader();
            let now = std::time::Instant::now();
            let admission =
                has_leader.then(|| self.0.edge.scheduler.submit(now, flow, job, requester));
            match admission {
                None | Some(Admission::Started(_)) => call.timeline.enter(stage, now),
                Some(Admission::Queued(_)) => call.timeline.enter(Stage::Queue, now),
                Some(Admission::Rejected) => {}
            }
            admission
        });
        let in_flight = match admission.flatten() {
            None => None,
            Some(Admission::Started(in_flight)) => Some(in_flight),
            // Boxed, so that the futures of requests that do not wait stay small.
            Some(Admission::Queued(queued)) => {
                let in_flight = Box::pin(self.wait_in_queue(queued, until)).await?;
                CallContext::enter(stage);
                Some(in_flight)
            }
            Some(Admission::Rejected) => {
                self.0.edge.metrics.queue_rejections.inc();
                return Err(errors::failed(Failure::Busy));
            }
        };
        Ok(Slot(in_flight))
    }

    async fn wait_in_queue<'a>(
        &self,
        queued: Queued<'a>,
        until: Instant,
    ) -> Result<InFlight<'a>, Status> {
        let began = Instant::now();
        let started = timeout_at(until, queued.started()).await;
        self.0.edge.metrics.queue_times.observe(began.elapsed());
        started.map_err(|_| errors::timed_out(Certainty::Failed))
    }

    /// Submits a query once the fair scheduler lets it start.
    pub(super) async fn schedule_query(
        &self,
        urgency: Urgency,
        query: Box<Query>,
        linearizable: bool,
        time_max: Duration,
    ) -> Result<Result<Answer, RequestError>, Status> {
        let job = Job::of_query(&query, linearizable);
        let until = Instant::now() + time_max;
        let slot = self.schedule(job, key_of_query(&query), Stage::Read, until).await?;
        let outcome = self.query_core(urgency, query, linearizable, until).await?;
        slot.finish(&outcome);
        answer_of(outcome)
    }

    /// Reads a batch of a large response once the fair scheduler lets it start. Only the pairs that
    /// are not in the table need the core.
    pub(super) async fn schedule_batch(
        &self,
        batch: PairBatch,
    ) -> Result<Result<Answer, RequestError>, Status> {
        let until = Instant::now() + LONG_READ_TIMEOUT;
        let slot = self.schedule(Some(Job::of_batch(&batch)), None, Stage::Read, until).await?;
        let (stored, rest) = self.0.driver.read_stored(batch).await;
        let mut outcome = Outcome::Answered(Ok(Answer::Pairs(Vec::new())));
        if let Some(rest) = rest {
            let by = kvraft_kv::Requester::server();
            let query = Box::new(Query::Pairs(rest));
            let query = Box::new(Query::OnBehalfOf { by, query });
            outcome = self.query_core(Urgency::Ordinary, query, false, until).await?;
        }
        if let Outcome::Answered(Ok(Answer::Pairs(rows))) = &mut outcome {
            *rows = stored.complete(std::mem::take(rows));
        }
        slot.finish(&outcome);
        answer_of(outcome)
    }

    /// Submits a query immediately, bypassing the fair scheduler.
    pub(super) async fn submit_query(
        &self,
        urgency: Urgency,
        query: Box<Query>,
        linearizable: bool,
        time_max: Duration,
    ) -> Result<Result<Answer, RequestError>, Status> {
        answer_of(self.query_core(urgency, query, linearizable, Instant::now() + time_max).await?)
    }

    async fn query_core(
        &self,
        urgency: Urgency,
        query: Box<Query>,
        linearizable: bool,
        until: Instant,
    ) -> Result<Outcome, Status> {
        let size_bytes = query.size_bytes();
        let has_passed_barrier = || CallContext::with(|call| call.has_passed_barrier) == Some(true);
        let linearizable = linearizable && !has_passed_barrier();
        let request = |_| ClientRequest::Query { query, linearizable };
        let pending = self.0.driver.request_or_wait(urgency, until, size_bytes, request).await;
        outcome_by(until, pending, Certainty::Failed).await
    }
}

fn answer_of(outcome: Outcome) -> Result<Result<Answer, RequestError>, Status> {
    match outcome {
        Outcome::Answered(result) => Ok(result),
        // A query has no effect, so an unknown outcome is simply a failure.
        Outcome::Failed(failure) | Outcome::Unknown(failure) => Err(errors::failed(failure)),
        _ => Err(errors::unexpected_reply()),
    }
}
