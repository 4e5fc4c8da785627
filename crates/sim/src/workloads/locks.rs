//! Clients that hold locks. A lock is a lease with a well-known id, so only one client's grant can
//! succeed. A holder renews its lock in time, late, or not at all.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, LeaseId, Prng};
use kvraft_kv::Request;
use kvraft_replica::{LeaseRequest, Outcome};

use super::endpoints;
use crate::{
    types::Counter,
    world::{Actor, Call, CallRequest, Registration, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let holders = Holders { prng: world.root.fork("lock holders"), held: BTreeMap::new() };
        (world.config.holders > 0).then(|| Box::new(holders) as _)
    },
    ..Registration::EMPTY
};

/// The number of locks that holders compete for.
pub(super) const LOCK_COUNT: i64 = 2;

/// Shortest and longest time to live, in seconds.
const TTL_S: (u64, u64) = (1, 6);

/// One in this many keep-alives is sent late, so that it arrives after the leader has written a
/// shorter remaining TTL to the Raft log.
const LATE_ONE_IN: u64 = 4;

/// Before each keep-alive, a holder abandons its lock with a probability of one in this many.
const SILENT_ONE_IN: u64 = 12;

/// A lock, its TTL, and the time until which its holder may rely on it.
type Held = (LeaseId, Duration, Instant);

struct Holders {
    prng: Prng,
    held: BTreeMap<u64, Held>,
}

impl Actor for Holders {
    fn start(&mut self, world: &mut World) {
        (0..world.config.holders).for_each(|holder| self.on_wake(world, holder));
    }
}

impl Holders {
    fn on_wake(&mut self, world: &mut World, holder: u64) {
        let Some(&server) = self.prng.pick(&world.servers_in_use()) else { return };
        if world.stage >= Stage::Recovery {
            return;
        }
        let sent = world.now;
        let held = self.held.get(&holder).filter(|(.., until)| sent < *until);
        let (lease, ttl, ask) = if let Some(&(lease, ttl, _)) = held {
            (lease, ttl, CallRequest::Lease(LeaseRequest { lease, renew: true }))
        } else {
            let lease = LeaseId(self.prng.between(1, LOCK_COUNT.unsigned_abs()).cast_signed());
            let ttl_s = self.prng.between(TTL_S.0, TTL_S.1);
            (
                lease,
                Duration::from_secs(ttl_s),
                CallRequest::Write(Request::GrantLease { lease, ttl_s: ttl_s.cast_signed() }),
            )
        };
        let pause = match held {
            Some(_) if self.prng.chance(1, SILENT_ONE_IN) => ttl,
            Some(_) if self.prng.chance(1, LATE_ONE_IN) => {
                self.prng.duration(ttl * 3 / 5, ttl * 9 / 10)
            }
            _ => self.prng.duration(ttl / 6, ttl / 3),
        };
        let client = endpoints::LOCKS + holder;
        let timeout = world.config.request_time_max();
        world.call(
            Call { client, server, user: None, ask, timeout },
            move |it: &mut Self, world, outcome| {
                if let Some(outcome @ (Outcome::Done(Ok(_)) | Outcome::Lease(Some(_)))) = outcome {
                    world.counts.add(
                        Counter::LocksAcquired,
                        u64::from(matches!(outcome, Outcome::Done(_))),
                    );
                    it.held.insert(holder, (lease, ttl, sent + ttl));
                }
            },
        );
        world.later(pause, move |it: &mut Self, world| it.on_wake(world, holder));
    }
}
