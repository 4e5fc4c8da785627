//! Checks the decisions of one server's scheduler against a model of its requests.
//!
//! The model knows only when requests arrive, start and end. It has no tags, loads or windows.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_replica::policy::fairness::{Class, Job};

use super::violation::{Check, Violation};

/// The largest window beside a light client.
pub(crate) const LOW_LATENCY_COST_MAX: u64 = 16 << 10;

/// A client with this much cost outstanding is heavy beside the light client.
const HEAVY_COST: u64 = 64 << 10;

/// A scheduler must remember the light client, and a peer's report of it, for this long.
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

/// Whether two parties share one window, or one client's share of it.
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
    /// For each party with queued requests: their number, and the cost that each rival has started
    /// since the party's last turn.
    waiting: BTreeMap<Party, (usize, BTreeMap<Party, u64>)>,
    /// The cost by which each party's requests have exceeded their estimates.
    underpaid: BTreeMap<Party, u64>,
    cost_max: u64,
    /// The last time that the light client sent a request to this server, and the last time that
    /// each peer reported it, unless a later report did not.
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
            let detail = format!("the light client's ticket {ticket} waits behind a heavy client");
            return Err(Unfair(Check::LightClientsDoNotWait, detail));
        }
        Ok(())
    }

    /// Checks a request that starts after it was queued.
    pub(crate) fn on_start(&mut self, now: Instant, ticket: Ticket) -> Result<(), Unfair> {
        let Some((sender, job, State::Queued)) = self.requests.get(&ticket).cloned() else {
            let detail = format!("ticket {ticket} starts, but it is not waiting");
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

    /// Between two turns of a waiting party, a rival may get only as much as that party's previous
    /// request cost, plus one request of its own.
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
                "starts a queued request with a cost of {cost} in flight, although the cluster has \
                 a light client"
            );
            return Err(Unfair(Check::LightClientsDoNotWait, detail));
        }
        Ok(())
    }

    /// Checks that requests wait only behind others of their class.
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

    /// Forgets a request. `cost` is the cost that its result revealed.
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
