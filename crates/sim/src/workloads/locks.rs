//! Clients that hold locks. A lock is a lease with a well-known id, so only one client's grant can
//! succeed.
//!
//! Two rules are checked: a lease never ends while its holder may still rely on it, and it expires
//! without keep-alives. The store therefore never grants one lock to two clients at once.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, LeaseId, MemberId, Prng, Ticket};
use kvraft_kv::{LeaseTime, Request, VERSION_LEASES};
use kvraft_replica::{ClientRequest, LeaseRequest, Outcome, Reply};

use super::late_renewals::{LateRenewer, Renewal};

use crate::network::Endpoint;
use crate::{
    checks::states::States,
    types::{sometimes::Sometimes, violation::Check},
    workloads::clients::leased_keys::LeaseEnd,
    world::{Event, LANE_DELAY, World, server::Waiter},
};

/// The first client endpoint number reserved for lock holders.
const ENDPOINT_FIRST: u64 = 3_000;
/// The number of locks that holders compete for.
pub(crate) const LOCK_COUNT: i64 = 2;
/// Shortest and longest time to live, in seconds.
const TTL_S: (u64, u64) = (1, 6);
/// One in this many keep-alives is sent late, so that it arrives after the leader has written a
/// shorter remaining TTL to the Raft log.
const LATE_ONE_IN: u64 = 4;
/// Before each keep-alive, a holder abandons its lock with a probability of one in this many.
const SILENT_ONE_IN: u64 = 12;

#[derive(Debug)]
pub(crate) enum HolderEvent {
    /// A holder wakes to acquire or renew a lock.
    Wake { holder: usize },
    /// A holder's [`LateRenewer`] is due to send a lease grant or a keep-alive.
    Renew { holder: usize, renewal: Renewal },
    /// A request arrives at its server.
    Request { holder: usize, number: u64, server: MemberId, request: HolderRequest },
    /// A response arrives at a holder.
    Response { holder: usize, number: u64, is_held: bool },
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum HolderRequest {
    Acquire { lock: LeaseId, ttl_s: i64 },
    Keep { lock: LeaseId, ttl_s: i64 },
}

/// A client that acquires locks.
#[derive(Debug)]
struct Holder {
    prng: Prng,
    lock: LeaseId,
    ttl_s: i64,
    /// The simulation time until which the holder may rely on its lock.
    until: Option<Instant>,
    /// The time at which the holder acquired the lock. Keep-alives sent before then concern an
    /// earlier lease, and their responses are ignored.
    since: Instant,
    /// Whether the holder has abandoned the lock by stopping its keep-alives.
    is_silent: bool,
    /// Whether the holder delays its next keep-alive until most of the TTL has passed.
    is_late: bool,
    /// The pending requests, with their send times.
    sent: BTreeMap<u64, (Instant, HolderRequest)>,
    renewer: LateRenewer,
}

impl Holder {
    fn new(id: u64, prng: &Prng) -> Self {
        let prng = prng.fork(&format!("holder {id}"));
        let sent = BTreeMap::new();
        Self {
            renewer: LateRenewer::new(LeaseId(LOCK_COUNT + 1 + id.cast_signed()), &prng),
            prng,
            lock: LeaseId(1),
            ttl_s: 1,
            until: None,
            since: Instant::ZERO,
            is_silent: false,
            is_late: false,
            sent,
        }
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl_s.unsigned_abs())
    }

    /// Returns the next keep-alive, unless the holder has abandoned the lock.
    fn keep(&mut self) -> Option<HolderRequest> {
        self.is_silent |= self.prng.chance(1, SILENT_ONE_IN);
        self.is_late = !self.is_silent && self.prng.chance(1, LATE_ONE_IN);
        (!self.is_silent).then_some(HolderRequest::Keep { lock: self.lock, ttl_s: self.ttl_s })
    }

    fn pause(&mut self) -> Duration {
        let ttl = self.ttl();
        match self.is_late {
            true => self.prng.duration(ttl * 3 / 5, ttl * 9 / 10),
            false => self.prng.duration(ttl / 6, ttl / 3),
        }
    }

    fn relies_on(&self, lock: LeaseId, now: Instant) -> bool {
        self.lock == lock && self.until.is_some_and(|until| now < until)
    }
}

/// A holder's next action.
struct Turn {
    /// The request to send, as (request number, target server, request).
    request: Option<(u64, MemberId, HolderRequest)>,
    /// The delay until the next wake-up.
    pause: Duration,
}

/// All lock holders, and the history of their leases.
#[derive(Debug)]
pub(crate) struct Holders {
    all: Vec<Holder>,
    request_count: u64,
    /// The time by which all leases must have ended. Set when the holders stop.
    expiry_deadline: Option<Instant>,
    /// The time at which each lease last expired or was revoked.
    ends: BTreeMap<LeaseId, Instant>,
    /// Whether clock drift exceeded its bound, which voids the lease guarantees.
    has_drifted: bool,
}

impl Holders {
    pub(crate) fn new(count: u64, prng: &Prng) -> Self {
        Self {
            all: (0..count).map(|id| Holder::new(id, prng)).collect(),
            request_count: 0,
            expiry_deadline: None,
            ends: BTreeMap::new(),
            has_drifted: false,
        }
    }

    /// Stops all holders. Every lease must then expire by `expiry_deadline`.
    pub(crate) fn dismiss(&mut self, expiry_deadline: Instant) {
        self.expiry_deadline = Some(expiry_deadline);
    }

    /// Records that a clock drifts more than leases allow.
    pub(crate) fn on_drift(&mut self) {
        self.has_drifted = true;
    }

    fn wake(&mut self, holder: usize, now: Instant, servers: &[MemberId]) -> Turn {
        let it = &mut self.all[holder];
        if it.until.is_some_and(|until| until <= now) {
            it.until = None;
        }
        let request = if it.until.is_none() {
            (it.is_silent, it.is_late) = (false, false);
            it.lock = LeaseId(1 + it.prng.below(LOCK_COUNT.unsigned_abs()).cast_signed());
            it.ttl_s = it.prng.between(TTL_S.0, TTL_S.1).cast_signed();
            Some(HolderRequest::Acquire { lock: it.lock, ttl_s: it.ttl_s })
        } else {
            it.keep()
        };
        let pause = it.pause();
        let server = it.prng.pick(servers).copied();
        let request = request.zip(server).map(|(request, server)| {
            self.request_count += 1;
            it.sent.insert(self.request_count, (now, request));
            (self.request_count, server, request)
        });
        Turn { request, pause }
    }

    /// Fails if the response violates a lease guarantee.
    fn on_response(
        &mut self,
        holder: usize,
        number: u64,
        is_held: bool,
        now: Instant,
        sometimes: &mut Sometimes,
    ) -> Result<(), String> {
        let it = &mut self.all[holder];
        let Some((sent, request)) = it.sent.remove(&number) else { return Ok(()) };
        if matches!(request, HolderRequest::Keep { .. }) && sent < it.since {
            return Ok(()); // The response concerns an earlier lease of this holder.
        }
        let (HolderRequest::Acquire { lock, ttl_s } | HolderRequest::Keep { lock, ttl_s }) =
            request;
        let until = sent + Duration::from_secs(ttl_s.unsigned_abs());
        // Lease ids are reused, so a response that arrives after the holder's TTL has run out may
        // refer to the next holder's lease.
        let is_relied_on = it.relies_on(lock, now);
        let has_won = matches!(request, HolderRequest::Acquire { .. }) && it.until.is_none();
        if !is_held {
            if is_relied_on && matches!(request, HolderRequest::Keep { .. }) {
                return Err(format!("holder {holder} lost lock {lock} before its expiry"));
            }
            return Ok(());
        }
        if until <= now || !(is_relied_on || has_won) {
            return Ok(());
        }
        let is_other = |(other, it): (usize, &Holder)| other != holder && it.relies_on(lock, now);
        if has_won && let Some(other) = self.all.iter().enumerate().position(is_other) {
            return Err(format!("holder {holder} acquired lock {lock}, held by holder {other}"));
        }
        let it = &mut self.all[holder];
        (it.lock, it.ttl_s) = (lock, ttl_s);
        if has_won {
            it.since = now;
        }
        it.until = it.until.max(Some(until));
        sometimes.locks_acquired += u64::from(has_won);
        sometimes.locks_kept += u64::from(!has_won);
        // A keep-alive must not succeed if the lease ended between the request and this response.
        // An acquire is exempt, because it may have waited for the previous lease to end.
        if !has_won && self.ends.get(&lock).is_some_and(|end| sent <= *end) {
            return Err(format!("holder {holder} renewed lock {lock} although it had expired"));
        }
        Ok(())
    }

    /// Checks that the remaining TTL in the log covers the time promised to the holder, because a
    /// new leader restarts the lease from that TTL. The check runs on every response, because few
    /// runs change leader at the moment that would expose a shortfall.
    fn check_log(&self, holder: usize, now: Instant, states: &States) -> Result<(), String> {
        let Holder { lock, until: Some(until), .. } = self.all[holder] else { return Ok(()) };
        let Some(LeaseTime { left_ms, .. }) = states.lease(lock) else { return Ok(()) };
        let promised = until.since(now);
        if u128::from(left_ms) < promised.as_millis() {
            return Err(format!(
                "holder {holder} has lock {lock} for {promised:?} more, but the log records a \
                 remaining TTL of only {left_ms} ms"
            ));
        }
        Ok(())
    }

    /// Records that a lease has ended. Fails if a holder still relies on the lease, or if the lease
    /// outlived `expiry_deadline`.
    fn end(&mut self, lease: LeaseId, now: Instant) -> Result<(), String> {
        self.ends.insert(lease, now);
        if let Some(late) = self.expiry_deadline.filter(|by| *by < now).map(|by| now.since(by)) {
            return Err(format!("lock {lease} expired {late:?} too late"));
        }
        self.all.iter_mut().try_for_each(|holder| holder.renewer.on_expired(lease, now))?;
        match self.all.iter().position(|holder| holder.relies_on(lease, now)) {
            None => Ok(()),
            Some(holder) => {
                let until = self.all[holder].until;
                Err(format!("lock {lease} expired, but holder {holder} holds it until {until:?}"))
            }
        }
    }
}

fn endpoint(holder: usize) -> Endpoint {
    Endpoint::Client(ENDPOINT_FIRST + holder as u64)
}

impl World {
    pub(crate) fn start_holders(&mut self) {
        for holder in 0..self.holders.all.len() {
            self.after(LANE_DELAY, Event::Holder(HolderEvent::Wake { holder }));
            self.schedule_renewals(holder, [(LANE_DELAY, Renewal::FIRST)]);
        }
    }

    pub(crate) fn on_holder_event(&mut self, event: HolderEvent) {
        match event {
            HolderEvent::Wake { holder } => self.on_holder_wake(holder),
            HolderEvent::Renew { holder, renewal } => self.on_renewal(holder, renewal),
            HolderEvent::Request { holder, number, server, request } => {
                self.on_holder_request(holder, number, server, request);
            }
            HolderEvent::Response { holder, number, is_held } => {
                self.on_holder_response(holder, number, is_held);
            }
        }
    }

    fn on_holder_wake(&mut self, holder: usize) {
        if self.holders.expiry_deadline.is_some() {
            return;
        }
        let servers = self.servers_in_use();
        let Turn { request, pause } = self.holders.wake(holder, self.now, &servers);
        if let Some((number, server, request)) = request {
            self.send_holder_request(holder, number, server, request);
        }
        self.after(pause, Event::Holder(HolderEvent::Wake { holder }));
    }

    fn on_renewal(&mut self, holder: usize, renewal: Renewal) {
        if self.holders.expiry_deadline.is_some() {
            return;
        }
        let (servers, leader) = (self.servers_in_use(), self.leader());
        self.holders.request_count += 1;
        let number = self.holders.request_count;
        let renewer = &mut self.holders.all[holder].renewer;
        let Some(request) = renewer.request(renewal, number, self.now) else { return };
        if let Some(server) = renewer.pick_server(&servers, leader) {
            self.send_holder_request(holder, number, server, request);
        }
        self.schedule_renewals(holder, renewal.retry());
    }

    fn schedule_renewals(
        &mut self,
        holder: usize,
        steps: impl IntoIterator<Item = (Duration, Renewal)>,
    ) {
        for (delay, renewal) in steps {
            self.after(delay, Event::Holder(HolderEvent::Renew { holder, renewal }));
        }
    }

    fn send_holder_request(
        &mut self,
        holder: usize,
        number: u64,
        server: MemberId,
        request: HolderRequest,
    ) {
        for at in self.send(endpoint(holder), Endpoint::Server(server)) {
            let event = HolderEvent::Request { holder, number, server, request };
            self.heap.push(at, Event::Holder(event));
        }
    }

    fn on_holder_request(
        &mut self,
        holder: usize,
        number: u64,
        id: MemberId,
        request: HolderRequest,
    ) {
        let Some(lanes) = self.servers.lanes(id) else { return };
        // Skip the request until the cluster version supports leases. In production, the API layer
        // makes this check.
        if lanes.machine.kv().cluster_version() < VERSION_LEASES {
            return;
        }
        let ticket = self.server(id).ticket(Waiter::Holder(holder, number));
        let request = match request {
            HolderRequest::Acquire { lock, ttl_s } => {
                self.own_proposal(id, ticket, Request::GrantLease { lease: lock, ttl_s })
            }
            HolderRequest::Keep { lock, .. } => {
                ClientRequest::Lease(LeaseRequest { lease: lock, renew: true })
            }
        };
        let node = Some(endpoint(holder));
        self.trace.record(self.now, node, "lock", ticket.0, || format!("{request:?}"));
        self.submit_request(id, ticket, request);
    }

    pub(crate) fn answer_holder(
        &mut self,
        id: MemberId,
        (holder, number): (usize, u64),
        reply: &Reply,
    ) {
        let Ticket(digest) = reply.ticket;
        self.trace_server(id, "lock", digest, || format!("{:?}", reply.outcome));
        let is_held = match &reply.outcome {
            Outcome::Done(result) => result.is_ok(),
            Outcome::Lease(time) => time.is_some(),
            // `MachineLane` may still respond after `Node` has reported an unknown outcome, so
            // remember the request id to permit that second response.
            Outcome::Unknown(_) => {
                self.server(id).released.insert(reply.ticket);
                return;
            }
            // Send no response for other outcomes. The holder's next keep-alive shows whether its
            // lease exists.
            _ => return,
        };
        if is_held {
            let drift_ppm = self.config.clock_drift_ppm_max();
            let renewer = &mut self.holders.all[holder].renewer;
            let exists = self.states.lease(renewer.lease()).is_some();
            match renewer.on_acknowledged(number, exists, drift_ppm) {
                Ok(steps) => self.schedule_renewals(holder, steps),
                Err(detail) => self.check_lease(Err(detail)),
            }
        }
        for at in self.send(Endpoint::Server(id), endpoint(holder)) {
            self.heap.push(at, Event::Holder(HolderEvent::Response { holder, number, is_held }));
        }
    }

    fn on_holder_response(&mut self, holder: usize, number: u64, is_held: bool) {
        let heard =
            self.holders.on_response(holder, number, is_held, self.now, &mut self.sometimes);
        let heard = heard.and_then(|()| self.holders.check_log(holder, self.now, &self.states));
        self.check_lease(heard);
    }

    /// Handles leases that expired or were revoked. Called when the first server applies the entry
    /// that ends them.
    pub(crate) fn on_leases_ended(&mut self, ends: &[LeaseEnd]) {
        for end in ends {
            self.on_lease_end(end);
            for lease in &end.leases {
                self.sometimes.leases_ended += 1;
                let ended = self.holders.end(*lease, self.now);
                self.check_lease(ended);
            }
        }
    }

    fn check_lease(&mut self, result: Result<(), String>) {
        if let Err(detail) = result
            && !self.holders.has_drifted
        {
            self.checks.fail(Check::LeaseLivesItsTime, detail);
        }
    }
}
