//! Checks the decisions of one server's scheduler against a model of its requests.
//!
//! The model knows only when requests arrive, start and end. It shares none of the scheduler's
//! internal state, such as client loads and in-flight limits.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_replica::policy::fairness::{Class, Job};

use crate::types::violation::{Check, Violation};

/// The scheduler's highest limit on the total cost of requests in flight while the cluster has a
/// light client.
pub(crate) const LOW_LATENCY_COST_MAX: u64 = 16 << 10;

/// A client counts as heavy if its queued and running requests together cost at least this much.
const HEAVY_COST: u64 = 64 << 10;

/// A scheduler must keep its in-flight limit low for this long after a request from the light
/// client, or after a peer reports that it has such a client.
const MEMORY_MIN: Duration = Duration::from_millis(900);

/// The origin of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sender {
    pub(crate) user: Bytes,
    pub(crate) connection: u64,
    /// The prefix of the request's key, if its client uses several.
    pub(crate) prefix: &'static str,
    /// Whether the sender is the light client, which sends one small request at a time.
    pub(crate) is_light: bool,
}

/// A user, or a connection without a user.
type ClientName = (Bytes, u64);

/// A party that is owed an equal share: a client, or a connection and prefix of that client.
type Party = (Class, ClientName, Option<(u64, &'static str)>);

impl Sender {
    fn client(&self) -> ClientName {
        (self.user.clone(), if self.user.is_empty() { self.connection } else { 0 })
    }

    fn parties(&self, class: Class) -> [Party; 2] {
        [None, Some((self.connection, self.prefix))].map(|flow| (class, self.client(), flow))
    }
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
    Queued,
    StartedAtOnce,
    StartedFromQueue,
}

/// A failed check, without the server's name.
#[derive(Debug)]
pub(crate) struct Unfair(Check, String);

impl Unfair {
    pub(crate) fn at(self, id: MemberId) -> Violation {
        Violation::new(self.0, format!("server {id}: {}", self.1))
    }
}

#[derive(Debug, Default)]
pub(crate) struct FairShares {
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
    pub(crate) fn on_submit(
        &mut self,
        now: Instant,
        ticket: Ticket,
        (sender, job): (Sender, Job),
        is_started: bool,
    ) -> Result<(), Unfair> {
        let is_owed_a_start = sender.is_light && self.has_heavy_client();
        self.light_at = sender.is_light.then_some(now).or(self.light_at);
        self.cost_max = self.cost_max.max(job.cost);
        if !is_started {
            for party in sender.parties(job.class) {
                self.waiting.entry(party).or_default().0 += 1;
            }
        }
        let state = if is_started { State::StartedAtOnce } else { State::Queued };
        self.requests.insert(ticket, (sender, job, state));
        if is_owed_a_start && !is_started {
            let detail =
                format!("the light client's request {ticket} is queued behind a heavy client");
            return Err(Unfair(Check::LightClientsDoNotWait, detail));
        }
        Ok(())
    }

    /// Checks a request that starts after it was queued.
    pub(crate) fn on_start(&mut self, now: Instant, ticket: Ticket) -> Result<(), Unfair> {
        let Some((sender, job, State::Queued)) = self.requests.get(&ticket).cloned() else {
            let detail = format!("the scheduler dequeued request {ticket}, which was not queued");
            return Err(Unfair(Check::SharesAreFair, detail));
        };
        self.check_window(now, job.class)?;
        for party in sender.parties(job.class) {
            self.check_turn(&party, job.cost)?;
            self.waiting.entry(party.clone()).or_default().1.clear();
            self.leave_queue(&party);
        }
        self.requests.insert(ticket, (sender, job, State::StartedFromQueue));
        Ok(())
    }

    /// Checks that `served` does not exceed its fair share. While a competing party waits, `served`
    /// may start requests worth the cost of that party's previous request, plus one more request.
    fn check_turn(&mut self, served: &Party, cost: u64) -> Result<(), Unfair> {
        for (party, (_, passed)) in self.waiting.iter_mut().filter(|it| are_rivals(it.0, served)) {
            let passed = passed.entry(served.clone()).or_default();
            *passed += cost;
            let allowed = 2 * self.cost_max + self.underpaid.get(party).unwrap_or(&0);
            if *passed > allowed {
                let detail = format!(
                    "{served:?} has started requests of cost {passed} while {party:?} waited; its \
                     share allows {allowed}"
                );
                return Err(Unfair(Check::SharesAreFair, detail));
            }
        }
        Ok(())
    }

    fn check_window(&self, now: Instant, class: Class) -> Result<(), Unfair> {
        let is_reported = self.reported_at.values().any(|at| is_recent(*at, now));
        let requests = self.requests.values().filter(|(_, job, _)| job.class == class);
        let started = requests.filter(|(.., state)| *state == State::StartedFromQueue);
        let cost: u64 = started.map(|(_, job, _)| job.cost).sum();
        let has_light = is_reported || self.has_light_client(now);
        if has_light && cost >= LOW_LATENCY_COST_MAX && self.has_heavy_client() {
            let detail = format!(
                "the scheduler started a queued request although requests of cost {cost} are \
                 in flight, which reaches the limit for a cluster with a light client"
            );
            return Err(Unfair(Check::LightClientsDoNotWait, detail));
        }
        Ok(())
    }

    /// Checks that a request stays queued only while another request of the same class is in
    /// flight.
    pub(crate) fn check_is_busy(&self) -> Result<(), Unfair> {
        let is_busy = |class| {
            let mut requests = self.requests.values();
            requests.any(|(_, job, state)| job.class == class && *state != State::Queued)
        };
        let Some(party) = self.waiting.keys().find(|party| !is_busy(party.0)) else {
            return Ok(());
        };
        Err(Unfair(Check::SharesAreFair, format!("{party:?} waits, but no request is in flight")))
    }

    /// Removes a request that has ended. `cost` is its actual cost according to its result, which
    /// may exceed the estimate.
    pub(crate) fn on_end(&mut self, ticket: Ticket, cost: Option<u64>) {
        let Some((sender, job, state)) = self.requests.remove(&ticket) else { return };
        for party in sender.parties(job.class) {
            if state == State::Queued {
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

    pub(crate) fn on_report(&mut self, now: Instant, peer: MemberId, has_light: bool) {
        self.reported_at.insert(peer, has_light.then_some(now));
    }

    pub(crate) fn has_light_client(&self, now: Instant) -> bool {
        is_recent(self.light_at, now)
    }

    fn has_heavy_client(&self) -> bool {
        let mut costs = BTreeMap::<ClientName, u64>::new();
        for (sender, job, _) in self.requests.values() {
            *costs.entry(sender.client()).or_default() += job.cost;
        }
        costs.values().any(|cost| *cost >= HEAVY_COST)
    }
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now.since(at) < MEMORY_MIN)
}
