//! Clients that compete in one queue of the lock and election services, and one that observes it.
//!
//! A client may call several servers at once with one lease, cancel calls, and let its lease expire.
//! It never renews a lease, so every queue drains after the faults, and every waiter must wake up.

mod calls;

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{LeaseId, Prng, Revision};
use kvraft_kv::{Request, Requester};
use kvraft_replica::policy::lock_queue::QueueCall;

use self::calls::{Calls, Purpose};
use super::process::Process;
use crate::{
    checks::QueueReport,
    plan::directive,
    types::Draft,
    world::{Actor, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let count = world.plan.last::<directive::Contenders>()?.count;
        let mut prng = world.root.fork("contenders");
        let all = (0..count).map(|_| Contender::default()).collect();
        let calls = Calls::new(&mut prng);
        Some(Box::new(Contenders { all, calls, prng, last_lease: LEASE_BASE }))
    },
    draw: Some(Draw::of::<directive::Contenders>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if prng.chance(1, 6) {
        draft.add(directive::Contenders { count: prng.between(2, 4) });
    }
}

/// The other workloads use lower lease ids.
const LEASE_BASE: LeaseId = LeaseId(1 << 40);

/// The maximum number of concurrent calls of one client.
const CALL_COUNT_MAX: usize = 2;

#[derive(Clone, Debug, Default)]
enum State {
    #[default]
    Waiting,
    /// The client holds the key with this create revision.
    Holding(Bytes, Revision),
    /// The client repeats `Resign` with this create revision, or else `Unlock`, until it succeeds.
    Releasing(Bytes, Option<Revision>),
}

#[derive(Debug, Default)]
struct Contender {
    lease: LeaseId,
    state: State,
    /// The calls whose responses the client awaits. It abandons others without cancelling them.
    calls: Vec<u64>,
}

struct Contenders {
    all: Vec<Contender>,
    calls: Calls,
    prng: Prng,
    last_lease: LeaseId,
}

impl Actor for Contenders {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match signal {
            Signal::Stage(Stage::Faults) => {
                (0..self.all.len()).for_each(|client| self.on_wake(world, client));
            }
            Signal::Ended(_) => self.calls.forget_ended(world),
            Signal::Watch(_, stream, response) => {
                self.calls.on_watch(world, *stream, response.as_ref());
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        (world.stage == Stage::Service && self.calls.has_waiter(world))
            .then_some("a call of the lock or election service misses a deletion")
    }

    fn time_needed(&self, world: &World) -> Duration {
        world.config.request_time_max() * if world.stage == Stage::Service { 2 } else { 0 }
    }
}

impl Contenders {
    fn on_wake(&mut self, world: &mut World, client: usize) {
        if world.stage > Stage::Faults {
            return;
        }
        let Self { all, calls, prng, last_lease } = self;
        // Short pauses make a client's calls race with each other.
        let pause_max = world.config.election_timeout * 3 / prng.one_of(&[1, 1, 100]);
        let pause = prng.duration(Duration::ZERO, pause_max);
        world.later(pause, move |it: &mut Self, world| it.on_wake(world, client));
        let Some(process) = Process::draw(world, prng) else { return };
        let it = &mut all[client];
        calls.observe(world, process);
        if !world.ledger.model.newest().leases.contains_key(&it.lease) {
            last_lease.0 += 1;
            *it = Contender { lease: *last_lease, ..Contender::default() };
            let ttl_s =
                (world.config.election_timeout * prng.one_of(&[4, 12])).as_secs().clamp(1, 8);
            let grant = Request::GrantLease { lease: it.lease, ttl_s: ttl_s.cast_signed() };
            process.propose(world, (grant, Requester::server()), |_: &mut Self, _, _| ());
        }
        it.calls.retain(|number| calls.is_running(*number));
        if let State::Holding(key, created) = it.state.clone()
            && prng.chance(2, 3)
        {
            world.report(&QueueReport::Releasing(created));
            it.state = State::Releasing(key, prng.chance(1, 2).then_some(created));
        }
        let value = Bytes::from(prng.below(1_000).to_string());
        let (call, purpose) = match it.state.clone() {
            State::Holding(key, created) if prng.chance(2, 3) => {
                let lease = prng.one_of(&[it.lease, LeaseId::NONE]);
                (QueueCall::proclaim(key, created, lease, value.clone()), Purpose::Proclaim(value))
            }
            State::Waiting if it.calls.len() >= CALL_COUNT_MAX => return,
            State::Waiting | State::Holding(..) => {
                (QueueCall::acquire(QueueReport::NAME, it.lease, value), Purpose::Acquire)
            }
            State::Releasing(key, created) => {
                // A delayed `Unlock` would release the client's next lock.
                it.calls.drain(..).for_each(|number| calls.cancel(world, number));
                let resign = created.map(|created| QueueCall::resign(key.clone(), created));
                (resign.unwrap_or_else(|| QueueCall::unlock(key)), Purpose::Release)
            }
        };
        let number = calls.start(world, process, call, purpose);
        it.calls.push(number);
        if prng.chance(1, 3) {
            let timeout = prng.duration(Duration::ZERO, pause_max);
            world.later(timeout, move |it: &mut Self, world| it.calls.cancel(world, number));
        }
    }

    fn on_success(&mut self, world: &mut World, number: u64, (key, created): (Bytes, Revision)) {
        let Some(it) = self.all.iter_mut().find(|it| it.calls.contains(&number)) else { return };
        it.state = match it.state {
            State::Waiting => {
                world.report(&QueueReport::Holding(created));
                State::Holding(key, created)
            }
            State::Holding(..) => return,
            State::Releasing(..) => State::Waiting,
        };
        for other in it.calls.drain(..) {
            if self.prng.chance(2, 3) {
                self.calls.cancel(world, other);
            }
        }
    }
}
