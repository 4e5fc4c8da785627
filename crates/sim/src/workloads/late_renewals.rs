//! Clients that renew or replace a short lease at the moment of its expiry.
//!
//! Lock holders renew in time or not at all, so their keep-alives almost never arrive while an
//! expiry is being committed. These clients aim at that window, each with a lease of its own.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{LeaseId, Prng};
use kvraft_kv::Request;
use kvraft_replica::{LeaseRequest, Outcome};

use super::{endpoints, locks::LOCK_COUNT};
use crate::world::{Actor, Call, CallRequest, Registration, Stage, World};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| (world.config.holders > 0).then(|| Box::new(LateRenewers::new(world)) as _),
    ..Registration::EMPTY
};

/// The lease TTLs, in seconds. Most are 1 s, because the leader writes the remaining TTL of longer
/// leases to the Raft log, which makes their keep-alives wait for a commit.
const TTLS_S: [i64; 5] = [1, 1, 1, 2, 3];

/// Keep-alives sent around one expiry.
const KEEP_ALIVE_COUNT: usize = 3;

/// Choices for the maximum time between a keep-alive and the expiry, in microseconds. They span the
/// range of commit latencies.
const SPREADS_US: [u64; 4] = [300, 2_000, 10_000, 50_000];

/// Time between the expected expiry and the next grant.
const GRANT_DELAY: Duration = Duration::from_millis(100);

const GRANT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct LateRenewers {
    prng: Prng,
    /// The round of each lease. Each acknowledgement starts a new round, and requests of earlier
    /// rounds are dropped.
    rounds: BTreeMap<LeaseId, u64>,
}

/// A request that is scheduled in some round.
#[derive(Clone, Copy)]
struct Renewal {
    lease: LeaseId,
    ttl_s: i64,
    round: u64,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Grant,
    KeepAlive,
    /// A revocation, directly followed by a grant of the same id.
    Replace,
}

impl Actor for LateRenewers {
    fn start(&mut self, world: &mut World) {
        for number in 1..=world.config.holders.cast_signed() {
            let lease = LeaseId(LOCK_COUNT + number);
            let ttl_s = self.prng.one_of(&TTLS_S);
            schedule(world, Duration::ZERO, Renewal { lease, ttl_s, round: 0, kind: Kind::Grant });
        }
    }
}

fn schedule(world: &mut World, delay: Duration, renewal: Renewal) {
    world.later(delay, move |it: &mut LateRenewers, world| it.send(world, renewal));
}

impl LateRenewers {
    fn new(world: &World) -> Self {
        Self { prng: world.root.fork("late renewals"), rounds: BTreeMap::new() }
    }

    fn send(&mut self, world: &mut World, renewal: Renewal) {
        let Renewal { lease, ttl_s, round, kind } = renewal;
        if *self.rounds.entry(lease).or_default() != round || world.stage >= Stage::Recovery {
            return;
        }
        // Prefer the leader, because forwarding makes the arrival time less predictable.
        let server = match world.leader() {
            Some(leader) if self.prng.chance(1, 2) => Some(leader),
            _ => self.prng.pick(&world.servers_in_use()).copied(),
        };
        let Some(server) = server else { return };
        let grant = CallRequest::Write(Request::GrantLease { lease, ttl_s });
        let ask = match kind {
            Kind::Grant => {
                schedule(world, GRANT_RETRY_INTERVAL, renewal);
                grant
            }
            Kind::KeepAlive => CallRequest::Lease(LeaseRequest { lease, renew: true }),
            Kind::Replace if world.servers[&server].is_up() => {
                let ticket = world.ticket(server, |_, _| ());
                world.propose(server, ticket, Request::RevokeLease { lease });
                grant
            }
            Kind::Replace => return,
        };
        let client = endpoints::LOCKS + 100 + lease.0.unsigned_abs();
        let timeout = world.config.request_time_max();
        world.call(
            Call { client, server, user: None, ask, timeout },
            move |it: &mut Self, world, outcome| {
                if let Some(Outcome::Done(Ok(_)) | Outcome::Lease(Some(_))) = outcome {
                    it.begin_round(world, renewal);
                }
            },
        );
    }

    fn begin_round(&mut self, world: &mut World, Renewal { lease, ttl_s, .. }: Renewal) {
        let round = *self.rounds.entry(lease).and_modify(|round| *round += 1).or_default();
        let ttl = Duration::from_secs(ttl_s.unsigned_abs());
        let network = world.config.network;
        // The leader adds twice the drift bound to a lease's TTL, and the response took some time.
        let expiry = ttl + ttl * world.config.clock_drift_ppm_max() * 2 / 1_000_000;
        let expiry = expiry.saturating_sub(network.delay_min + network.delay_extra_mean);
        schedule(world, expiry + GRANT_DELAY, Renewal { lease, ttl_s, round, kind: Kind::Grant });
        let kind = if self.prng.chance(1, 4) { Kind::Replace } else { Kind::KeepAlive };
        for _ in 0..KEEP_ALIVE_COUNT {
            let spread = Duration::from_micros(self.prng.one_of(&SPREADS_US));
            let delay = match kind {
                Kind::Replace => self
                    .prng
                    .duration(expiry.saturating_sub(spread + network.delay_min * 3), expiry),
                _ => self.prng.duration(expiry.saturating_sub(spread / 4), expiry + spread),
            };
            schedule(world, delay, Renewal { lease, ttl_s, round, kind });
        }
    }
}
