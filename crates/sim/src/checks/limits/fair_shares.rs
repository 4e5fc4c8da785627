//! Checks the decisions of each server's scheduler against a model of its requests.
//!
//! The model knows only when requests arrive, start and end. It shares none of the scheduler's
//! internal state, such as client loads and in-flight limits.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_kv::{Action as AuthAction, Command, Query, Request};
use kvraft_replica::{
    ClientRequest,
    policy::fairness::{Class, Job},
};

use crate::{
    types::{Rule, Violation},
    wording::plain,
    world::{Findings, Notice, Observer, SCHEDULER_OPTIONS, SchedulerEvent, Sender, World},
};

/// A client counts as heavy if its queued and running requests together cost at least this much.
const HEAVY_COST: u64 = 64 << 10;

/// A scheduler must keep its in-flight limit low for this long after a request from the light
/// client, or after a peer reports that it has such a client.
const MEMORY_MIN: Duration = Duration::from_millis(900);

/// A user, or a connection without a user.
type ClientName = (Bytes, u64);

/// A party that is owed an equal share: a client, or a connection and prefix of that client.
type Party = (Class, ClientName, Option<(u64, &'static str)>);

fn client_of(sender: &Sender) -> ClientName {
    (sender.user.clone(), if sender.user.is_empty() { sender.connection } else { 0 })
}

fn parties_of(sender: &Sender, class: Class) -> [Party; 2] {
    [None, Some((sender.connection, sender.prefix))].map(|flow| (class, client_of(sender), flow))
}

/// Whether two parties compete for the same capacity. They do if they have the same request class,
/// and are either two clients, or two (connection, prefix) pairs of one client.
fn are_rivals(one: &Party, other: &Party) -> bool {
    let is_same_level = match (one.2, other.2) {
        (None, None) => true,
        (Some(_), Some(_)) => one.1 == other.1,
        _ => false,
    };
    one != other && one.0 == other.0 && is_same_level
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    QueuedSince(Instant),
    StartedAtOnce,
    StartedFromQueue,
}

#[derive(Debug, Default)]
pub(crate) struct Fairness {
    servers: BTreeMap<MemberId, FairShares>,
    /// The sender and time of each load report from a server with a light client.
    light_reports: BTreeSet<(MemberId, Instant)>,
    /// The last request that checks the permission for a keep-alive.
    keep_alive: Option<(MemberId, Ticket)>,
    /// The last request that reads or writes keys.
    key_request: Option<(MemberId, Ticket)>,
}

impl Observer for Fairness {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Ended(id) => drop(self.servers.remove(&id)),
            Notice::Request { id, ticket, request, .. } => {
                if let ClientRequest::Query { query, .. } = request
                    && let Query::OnBehalfOf { query, .. } = &**query
                    && let Query::CheckAccess(AuthAction::KeepAlive { .. }) = **query
                {
                    self.keep_alive = Some((id, ticket));
                } else if uses_keys(request) {
                    self.key_request = Some((id, ticket));
                }
            }
            Notice::Scheduler(id, now, event) => {
                let checked = self.on_event(world, (id, now), event);
                let with_server = |detail| format!("server {id}: {detail}");
                out.record(checked.map_err(|violation| violation.map_detail(with_server)));
            }
            _ => {}
        }
    }
}

fn uses_keys(request: &ClientRequest) -> bool {
    match request {
        ClientRequest::Propose(payload) => Command::decode(payload.clone()).is_ok_and(|it| {
            matches!(it.request, Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_))
        }),
        ClientRequest::Query { query, .. } => {
            let query = if let Query::OnBehalfOf { query, .. } = &**query { query } else { query };
            matches!(**query, Query::Range(_) | Query::RangePage(_) | Query::Txn(_))
        }
        _ => false,
    }
}

impl Fairness {
    fn on_event(
        &mut self,
        world: &World,
        (id, now): (MemberId, Instant),
        event: SchedulerEvent<'_>,
    ) -> Result<(), Violation> {
        let shares = self.servers.entry(id).or_default();
        match event {
            SchedulerEvent::Submitted { ticket, is_started: false, .. }
                if self.keep_alive == Some((id, ticket)) =>
            {
                let detail = "a keep-alive waits behind other requests";
                return Err(Violation::new(Rule::LightClientsDoNotWait, detail));
            }
            SchedulerEvent::Submitted { ticket, job: None, .. }
                if self.key_request == Some((id, ticket)) =>
            {
                let detail = "a request for keys bypasses the scheduler";
                return Err(Violation::new(Rule::SharesAreFair, detail));
            }
            SchedulerEvent::Submitted { ticket, sender, job: Some(job), is_started } => {
                shares.on_submit(now, ticket, (sender.clone(), job), is_started)?;
            }
            SchedulerEvent::Started(ticket) => shares.on_start(now, ticket)?,
            SchedulerEvent::Ended(ticket, cost) => shares.on_end(ticket, cost),
            SchedulerEvent::Settled => shares.check_is_busy()?,
            SchedulerEvent::Reporting if shares.has_light_client(now) => {
                _ = self.light_reports.insert((id, world.now))
            }
            SchedulerEvent::Reported(peer, at) => {
                shares.on_report(now, peer, self.light_reports.contains(&(peer, at)))
            }
            SchedulerEvent::Submitted { .. } | SchedulerEvent::Reporting => {}
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct FairShares {
    requests: BTreeMap<Ticket, (Sender, Job, State)>,
    /// For each party with queued requests: the number of those requests, and the total cost of the
    /// requests that each competing party has started since this party last started one.
    waiting: BTreeMap<Party, (usize, BTreeMap<Party, u64>)>,
    /// The cost by which each party's requests have exceeded their estimates.
    underpaid: BTreeMap<Party, u64>,
    cost_max: u64,
    /// `light_at` is the time of the light client's last request to this server. `reported_at`
    /// holds the time of each peer's last report, or `None` if that peer had no light client.
    light_at: Option<Instant>,
    reported_at: BTreeMap<MemberId, Option<Instant>>,
}

impl FairShares {
    fn on_submit(
        &mut self,
        now: Instant,
        ticket: Ticket,
        (sender, job): (Sender, Job),
        is_started: bool,
    ) -> Result<(), Violation> {
        let is_owed_a_start = sender.is_light && self.has_heavy_client();
        self.light_at = sender.is_light.then_some(now).or(self.light_at);
        self.cost_max = self.cost_max.max(job.cost);
        if !is_started {
            for party in parties_of(&sender, job.class) {
                self.waiting.entry(party).or_default().0 += 1;
            }
        }
        let state = if is_started { State::StartedAtOnce } else { State::QueuedSince(now) };
        self.requests.insert(ticket, (sender, job, state));
        if is_owed_a_start && !is_started {
            let detail =
                format!("the light client's request {ticket} is queued behind a heavy client");
            return Err(Violation::new(Rule::LightClientsDoNotWait, detail));
        }
        Ok(())
    }

    /// Checks a request that starts after it was queued.
    fn on_start(&mut self, now: Instant, ticket: Ticket) -> Result<(), Violation> {
        let Some((sender, job, State::QueuedSince(since))) = self.requests.get(&ticket).cloned()
        else {
            let detail = format!("the scheduler dequeued request {ticket}, which was not queued");
            return Err(Violation::new(Rule::SharesAreFair, detail));
        };
        self.check_window(now, job.class, now.since(since))?;
        for party in parties_of(&sender, job.class) {
            self.check_turn(&party, job.cost)?;
            self.waiting.entry(party.clone()).or_default().1.clear();
            self.leave_queue(&party);
        }
        self.requests.insert(ticket, (sender, job, State::StartedFromQueue));
        Ok(())
    }

    /// Checks that `served` does not exceed its fair share. While a competing party waits, `served`
    /// may start requests worth the cost of that party's previous request, plus one more request.
    fn check_turn(&mut self, served: &Party, cost: u64) -> Result<(), Violation> {
        for (party, (_, passed)) in self.waiting.iter_mut().filter(|it| are_rivals(it.0, served)) {
            let passed = passed.entry(served.clone()).or_default();
            *passed += cost;
            let allowed = 2 * self.cost_max + self.underpaid.get(party).unwrap_or(&0);
            if *passed > allowed {
                let detail = format!(
                    "{} has started requests of cost {passed} while {} waited; its \
                     share allows {allowed}",
                    plain(&served),
                    plain(&party)
                );
                return Err(Violation::new(Rule::SharesAreFair, detail));
            }
        }
        Ok(())
    }

    fn check_window(&self, now: Instant, class: Class, waited: Duration) -> Result<(), Violation> {
        let is_reported = self.reported_at.values().any(|at| is_recent(*at, now));
        let requests = self.requests.values().filter(|(_, job, _)| job.class == class);
        let started = requests.filter(|(.., state)| *state == State::StartedFromQueue);
        let cost: u64 = started.map(|(_, job, _)| job.cost).sum();
        let has_light = is_reported || self.has_light_client(now);
        let window = if class != Class::Write || waited < SCHEDULER_OPTIONS.overdue_after {
            SCHEDULER_OPTIONS.low_latency
        } else {
            SCHEDULER_OPTIONS.high_throughput
        };
        if has_light && cost >= window.cost_max && self.has_heavy_client() {
            let detail = format!(
                "the scheduler started a queued request although requests of cost {cost} are \
                 in flight, which reaches the limit for a cluster with a light client"
            );
            return Err(Violation::new(Rule::LightClientsDoNotWait, detail));
        }
        Ok(())
    }

    /// Checks that a request stays queued only while another request of the same class is in
    /// flight.
    fn check_is_busy(&self) -> Result<(), Violation> {
        let is_busy = |class| {
            let mut requests = self.requests.values();
            requests.any(|(_, job, state)| {
                job.class == class && !matches!(state, State::QueuedSince(_))
            })
        };
        let Some(party) = self.waiting.keys().find(|party| !is_busy(party.0)) else {
            return Ok(());
        };
        let detail = format!("{} waits, but no request is in flight", plain(&party));
        Err(Violation::new(Rule::SharesAreFair, detail))
    }

    /// Removes a request that has ended. `cost` is its actual cost according to its result, which
    /// may exceed the estimate.
    fn on_end(&mut self, ticket: Ticket, cost: Option<u64>) {
        let Some((sender, job, state)) = self.requests.remove(&ticket) else { return };
        for party in parties_of(&sender, job.class) {
            if let State::QueuedSince(_) = state {
                self.leave_queue(&party);
            }
            *self.underpaid.entry(party).or_default() += cost.unwrap_or(0).saturating_sub(job.cost);
        }
    }

    fn leave_queue(&mut self, party: &Party) {
        let (count, _) = self.waiting.get_mut(party).expect("the party has a queued request");
        *count -= 1;
        if *count == 0 {
            self.waiting.remove(party);
        }
    }

    fn on_report(&mut self, now: Instant, peer: MemberId, has_light: bool) {
        self.reported_at.insert(peer, has_light.then_some(now));
    }

    fn has_light_client(&self, now: Instant) -> bool {
        is_recent(self.light_at, now)
    }

    fn has_heavy_client(&self) -> bool {
        let mut costs = BTreeMap::<ClientName, u64>::new();
        for (sender, job, _) in self.requests.values() {
            *costs.entry(client_of(sender)).or_default() += job.cost;
        }
        costs.values().any(|cost| *cost >= HEAVY_COST)
    }
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now.since(at) < MEMORY_MIN)
}
