//! Users that renew leases with attached keys, while their permissions for those keys change.
//!
//! A server that lags delegates such a check to its leader, but rarely lags for long. The users
//! therefore send a request to each lagging server in every tick.

use kvraft_base::{LeaseId, MemberId, Prng};
use kvraft_kv::{PutRequest, Request};
use kvraft_replica::LeaseRequest;

use super::{administrator::user_of, endpoints, put, root_call};
use crate::{
    plan::directive,
    types::Draft,
    world::{Actor, Call, CallRequest, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let is_used = world.config.accounts && world.plan.has::<directive::LeaseUsers>();
        is_used.then(|| Box::new(LeaseUsers(world.root.fork("lease users"))) as _)
    },
    draw: Some(Draw::of::<directive::LeaseUsers>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.config.accounts && draft.config.servers > 1 && prng.chance(2, 3) {
        draft.add(directive::LeaseUsers {});
    }
}

/// The ids follow those of the `api` workload.
const LEASES: [LeaseId; 2] = [LeaseId(31), LeaseId(32)];

/// Users start with permission for the first key, and may gain it for the others.
const KEYS: [&str; 3] = ["/a/leased", "/b/leased", "/c/leased"];

const TTL_S: i64 = 6;

struct LeaseUsers(Prng);

impl Actor for LeaseUsers {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match signal {
            Signal::Stage(Stage::Faults) => self.maintain(world),
            Signal::Tick if world.stage == Stage::Faults => {
                for server in world.servers_in_use() {
                    if world.gate_of(server).is_some_and(|gate| gate.delegate().is_some()) {
                        self.send(world, server);
                    }
                }
            }
            _ => {}
        }
    }
}

impl LeaseUsers {
    /// Grants a missing lease, or moves a key to an existing one.
    fn maintain(&mut self, world: &mut World) {
        if world.stage > Stage::Faults {
            return;
        }
        let lease = self.0.one_of(&LEASES);
        let request = if world.ledger.model.newest().leases.contains_key(&lease) {
            Request::Put(PutRequest { lease, ..put(self.0.one_of(&KEYS), "v") })
        } else {
            Request::GrantLease { lease, ttl_s: TTL_S }
        };
        let call = root_call(world, &mut self.0, CallRequest::Write(request));
        world.call(call, |_: &mut Self, _, _| {});
        world.later(world.config.election_timeout / 2, Self::maintain);
    }

    /// Sends a keep-alive, or a request for the remaining time. A separate check verifies the
    /// leader's decision.
    fn send(&mut self, world: &mut World, server: MemberId) {
        let request = LeaseRequest { lease: self.0.one_of(&LEASES), renew: self.0.chance(3, 4) };
        let call = Call {
            client: endpoints::LEASE_USERS,
            server,
            user: Some(user_of(self.0.next_u64())),
            ask: CallRequest::Lease(request),
            timeout: world.config.election_timeout,
        };
        world.call(call, |_: &mut Self, _, _| {});
    }
}
