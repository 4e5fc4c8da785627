//! Runs each server's fair scheduler in front of its lanes, in runs with greedy clients.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId, Ticket};
use kvraft_kv::Command;
use kvraft_replica::{
    ClientRequest, Failure, NodeIn, Outcome, Reply,
    policy::fairness::{
        FlowId, Job, Permit, Place, Scheduler, SchedulerOptions, Submitted, WindowOptions,
        cost_of_outcome, key_of_query, key_of_write,
    },
};

use crate::{
    checks::fair_shares::{FairShares, LOW_LATENCY_COST_MAX, Sender},
    workloads::greedy::LoadEvent,
    world::{Event, LANE_DELAY, World},
};

use crate::network::Endpoint;
use crate::world::server::LaneIn;

/// Scheduler options that allow only a few requests in flight, so that a burst of a few dozen is
/// queued. The capacity reserved for light clients is unlimited, so their requests must never wait.
const OPTIONS: SchedulerOptions = SchedulerOptions {
    low_latency: WindowOptions {
        cost_min: 8 << 10,
        cost_max: LOW_LATENCY_COST_MAX,
        delay: Duration::from_millis(4),
    },
    high_throughput: WindowOptions {
        cost_min: 32 << 10,
        cost_max: 64 << 10,
        delay: Duration::from_millis(60),
    },
    reserve_cost: u64::MAX,
    queued_size_bytes_max: 256 << 10,
};

/// The scheduler of one server process.
#[derive(Debug)]
pub(crate) struct Scheduling {
    incarnation: u64,
    scheduler: Scheduler<(Ticket, ClientRequest)>,
    queued: BTreeMap<Ticket, Place>,
    in_flight: BTreeMap<Ticket, Permit>,
    model: FairShares,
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
    /// The scheduler of a running server and its local time, if the run has schedulers.
    fn scheduling_of(&mut self, id: MemberId) -> Option<(&mut Scheduling, Instant)> {
        let greedy = self.greedy.as_mut()?;
        let server = self.servers.get(&id).filter(|server| server.is_up())?;
        let incarnation = server.incarnation;
        let new = || Scheduling {
            incarnation,
            scheduler: Scheduler::new(OPTIONS),
            queued: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            model: FairShares::default(),
        };
        let scheduling = greedy.schedulers.entry(id).or_insert_with(new);
        if scheduling.incarnation != incarnation {
            *scheduling = new();
        }
        Some((scheduling, server.clock.monotonic(self.now)))
    }

    /// Submits a client's request to the server's fair scheduler, if any, which delivers, queues or
    /// rejects it. Returns whether the request was delivered immediately.
    pub(crate) fn schedule_request(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        sender: Sender,
        request: ClientRequest,
    ) -> bool {
        let job = self.greedy.as_ref().and_then(|_| job_of(&request));
        let (Some((job, key)), Some((it, now))) = (job, self.scheduling_of(id)) else {
            self.deliver_request(id, ticket, request);
            return true;
        };
        let flow = FlowId::new(&sender.user, sender.connection, &key);
        let submitted = it.scheduler.submit(now, flow, job, || (ticket, request.clone()));
        let is_started = matches!(submitted, Submitted::Started(_));
        let checked = it.model.on_submit(now, ticket, (sender, job), is_started);
        match submitted {
            Submitted::Started(permit) => {
                it.in_flight.insert(ticket, permit);
                self.deliver_request(id, ticket, request);
            }
            Submitted::Queued(place) => {
                it.queued.insert(ticket, place);
                self.sometimes.queued_fairly += 1;
            }
            Submitted::Rejected => {
                let outcome = Outcome::Failed(Failure::Busy);
                self.send_reply(id, Reply { ticket, outcome, index: Index::ZERO });
            }
        }
        self.checks.report(checked.map_err(|violation| violation.at(id)));
        is_started
    }

    fn deliver_request(&mut self, id: MemberId, ticket: Ticket, request: ClientRequest) {
        self.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Client { ticket, request }));
    }

    /// Removes a request from the scheduler, and starts any queued requests that now fit. `outcome`
    /// is `None` if the request was cancelled.
    pub(crate) fn end_scheduled(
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
        it.model.on_end(ticket, cost);
        self.start_queued(id);
    }

    fn start_queued(&mut self, id: MemberId) {
        while let Some((it, now)) = self.scheduling_of(id) {
            let Some(((ticket, request), permit)) = it.scheduler.start_next(now) else {
                let checked = it.model.check_is_busy();
                return self.checks.report(checked.map_err(|violation| violation.at(id)));
            };
            it.queued.remove(&ticket);
            it.in_flight.insert(ticket, permit);
            let checked = it.model.on_start(now, ticket);
            self.sometimes.held_back += u64::from(it.scheduler.is_low_latency());
            self.checks.report(checked.map_err(|violation| violation.at(id)));
            self.trace_server(id, "schedule", ticket.0, || format!("starts ticket {ticket}"));
            self.deliver_request(id, ticket, request);
        }
    }

    /// Ticks the schedulers of all running servers, and sends their reports.
    pub(crate) fn tick_schedulers(&mut self) {
        let ids = self.server_ids();
        for &from in &ids {
            let is_paused = self.servers[&from].paused;
            let Some((it, now)) = self.scheduling_of(from).filter(|_| !is_paused) else { continue };
            let (load, has_light) = (it.scheduler.tick(now), it.model.has_light_client(now));
            self.start_queued(from);
            let Some(load) = load else { continue };
            for &to in ids.iter().filter(|to| **to != from) {
                for at in self.send(Endpoint::Server(from), Endpoint::Server(to)) {
                    let report = LoadEvent::Report { from, to, load, has_light };
                    self.heap.push(at, Event::Load(report));
                }
            }
        }
    }

    pub(crate) fn on_load_report(&mut self, from: MemberId, to: MemberId, load: u64, light: bool) {
        if let Some((it, now)) = self.scheduling_of(to) {
            it.scheduler.on_report(now, from, load);
            it.model.on_report(now, from, light);
        }
    }
}
