//! Runs each server's fair scheduler in front of its lanes.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId, Ticket};
use kvraft_kv::Command;
use kvraft_replica::{
    ClientRequest, Failure, LaneIn, NodeIn, Outcome, Reply,
    policy::fairness::{
        FlowId, Job, Permit, Place, Scheduler, SchedulerOptions, Submitted, TICK_INTERVAL,
        WindowOptions, cost_of_outcome, key_of_query, key_of_write,
    },
};

use crate::{
    network::Endpoint,
    types::Counter,
    world::{LANE_DELAY, World, observers::Notice},
};

/// Scheduler options that allow only a few requests in flight, so that a burst of a few dozen is
/// queued. The capacity reserved for light clients is unlimited, so their requests must never wait.
pub(crate) const SCHEDULER_OPTIONS: SchedulerOptions = SchedulerOptions {
    low_latency: WindowOptions {
        cost_min: 8 << 10,
        cost_max: 16 << 10,
        delay: Duration::from_millis(4),
    },
    high_throughput: WindowOptions {
        cost_min: 32 << 10,
        cost_max: 64 << 10,
        delay: Duration::from_millis(60),
    },
    overdue_after: Duration::from_millis(500),
    reserve_cost: u64::MAX,
    queued_size_bytes_max: 256 << 10,
};

/// The client that sends a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sender {
    pub(crate) user: Bytes,
    pub(crate) connection: u64,
    /// The prefix of the request's key, if its client uses several.
    pub(crate) prefix: &'static str,
    /// Whether the client sends one small request at a time.
    pub(crate) is_light: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum SchedulerEvent<'a> {
    /// A request arrives. It has no job if it is exempt from scheduling.
    Submitted { ticket: Ticket, sender: &'a Sender, job: Option<Job>, is_started: bool },
    /// A queued request starts.
    Started(Ticket),
    /// A request ends, with its actual cost if that is known.
    Ended(Ticket, Option<u64>),
    /// No further queued request can start.
    Settled,
    /// The scheduler sends a load report to its peers.
    Reporting,
    /// A peer's report arrives, which it sent at this time of the world.
    Reported(MemberId, Instant),
}

/// The scheduler of one server process.
#[derive(Debug)]
pub(crate) struct Scheduling {
    scheduler: Scheduler<(Ticket, ClientRequest)>,
    queued: BTreeMap<Ticket, Place>,
    in_flight: BTreeMap<Ticket, Permit>,
}

/// Returns a request's scheduling properties (class and cost) and its key, as the server's API
/// layer determines them.
fn job_of(request: &ClientRequest) -> Option<(Job, Bytes)> {
    let (job, key) = match request {
        ClientRequest::Propose(payload) => {
            let request = Command::decode(payload.clone()).ok()?.request;
            (Job::of_write(&request, payload.len()), key_of_write(&request).cloned())
        }
        ClientRequest::Query { query, linearizable } => {
            (Job::of_query(query, *linearizable), key_of_query(query).cloned())
        }
        _ => return None,
    };
    Some((job?, key.unwrap_or_default()))
}

impl World {
    pub(crate) fn has_schedulers(&self) -> bool {
        self.config.greedy_clients > 0 || self.config.schedules_fairly
    }

    /// The scheduler of a running server and its local time, if the run has schedulers.
    fn scheduling_of(&mut self, id: MemberId) -> Option<(&mut Scheduling, Instant)> {
        let now = self.has_schedulers().then(|| self.local_time(id))?;
        let scheduling = self.servers.lanes_mut(id)?.scheduling.get_or_insert_with(|| Scheduling {
            scheduler: Scheduler::new(SCHEDULER_OPTIONS),
            queued: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        });
        Some((scheduling, now))
    }

    /// Submits a request to the server's fair scheduler, if any, which delivers, queues or rejects
    /// it.
    pub(in crate::world) fn schedule_request(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        sender: Option<Sender>,
        request: ClientRequest,
    ) {
        let Some((sender, (it, now))) = sender.zip(self.scheduling_of(id)) else {
            return self.deliver_request(id, ticket, request);
        };
        let job = job_of(&request);
        let mut is_started = true;
        let mut is_rejected = false;
        if let Some((job, key)) = &job {
            let flow = FlowId::new(&sender.user, sender.connection, key);
            match it.scheduler.submit(now, flow, *job, || (ticket, request.clone())) {
                Submitted::Started(permit) => drop(it.in_flight.insert(ticket, permit)),
                Submitted::Queued(place) => {
                    it.queued.insert(ticket, place);
                    self.counts.add(Counter::QueuedFairly, 1);
                    is_started = false;
                }
                Submitted::Rejected => {
                    is_started = false;
                    is_rejected = true;
                }
            }
        }
        let job = job.map(|(job, _)| job);
        let event = SchedulerEvent::Submitted { ticket, sender: &sender, job, is_started };
        self.publish(&Notice::Scheduler(id, now, event));
        if is_started {
            self.deliver_request(id, ticket, request);
        } else if is_rejected {
            let outcome = Outcome::Failed(Failure::Busy);
            self.on_reply(id, Reply { ticket, outcome, index: Index::ZERO });
        }
    }

    fn deliver_request(&mut self, id: MemberId, ticket: Ticket, request: ClientRequest) {
        self.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Client { ticket, request }));
    }

    /// Removes a request from the scheduler, and starts any queued requests that now fit. `outcome`
    /// is `None` if the request was cancelled.
    pub(in crate::world) fn end_scheduled(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        outcome: Option<&Outcome>,
    ) {
        let Some((it, now)) = self.scheduling_of(id) else { return };
        let cost = outcome.and_then(cost_of_outcome);
        if let Some(permit) = it.in_flight.remove(&ticket) {
            it.scheduler.finish(now, permit, cost);
        } else if let Some(place) = it.queued.remove(&ticket) {
            it.scheduler.cancel(place);
        }
        self.publish(&Notice::Scheduler(id, now, SchedulerEvent::Ended(ticket, cost)));
        self.start_queued(id);
    }

    fn start_queued(&mut self, id: MemberId) {
        while let Some((it, now)) = self.scheduling_of(id) {
            let Some(((ticket, request), permit)) = it.scheduler.start_next(now) else {
                return self.publish(&Notice::Scheduler(id, now, SchedulerEvent::Settled));
            };
            it.queued.remove(&ticket);
            it.in_flight.insert(ticket, permit);
            let is_held_back = it.scheduler.is_low_latency();
            self.counts.add_if(Counter::HeavyClientThrottled, is_held_back);
            self.publish(&Notice::Scheduler(id, now, SchedulerEvent::Started(ticket)));
            self.trace_server(id, "schedule", ticket.0, || format!("starts ticket {ticket}"));
            self.deliver_request(id, ticket, request);
        }
    }

    pub(in crate::world) fn start_schedulers(&mut self) {
        if self.has_schedulers() {
            self.after(TICK_INTERVAL, Self::tick_schedulers);
        }
    }

    /// Ticks the schedulers of all running servers, and sends their reports.
    fn tick_schedulers(&mut self) {
        let ids = self.server_ids();
        let sent_at = self.now;
        for &from in &ids {
            let is_paused = self.servers[&from].paused;
            let Some((it, now)) = self.scheduling_of(from) else { continue };
            if is_paused {
                continue;
            }
            let load = it.scheduler.tick(now);
            self.start_queued(from);
            let Some(load) = load else { continue };
            self.publish(&Notice::Scheduler(from, now, SchedulerEvent::Reporting));
            for &to in ids.iter().filter(|to| **to != from) {
                let Some(delay) = self.send(Endpoint::Server(from), Endpoint::Server(to)) else {
                    continue;
                };
                self.after(delay, move |world| {
                    let Some((it, now)) = world.scheduling_of(to) else { return };
                    it.scheduler.on_report(now, from, load);
                    world.publish(&Notice::Scheduler(
                        to,
                        now,
                        SchedulerEvent::Reported(from, sent_at),
                    ));
                });
            }
        }
        self.after(TICK_INTERVAL, Self::tick_schedulers);
    }
}
