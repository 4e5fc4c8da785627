//! Reads a server's whole state soon after it has recovered, installed, repaired or rewritten it.
//!
//! Other clients read only a few keys, so later writes and compactions often erase a mistake before
//! any request meets it. The checks compare each response with the model.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{MemberId, Prng, Revision};
use kvraft_kv::{DeleteRangeRequest, Query, RangeRequest};
use kvraft_replica::Outcome;

use super::endpoints;
use crate::{
    plan::{Milestone, directive::Audit},
    types::{Counter, Draft, near},
    world::{Actor, Call, CallRequest, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let left = world.plan.last::<Audit>()?.count;
        Some(Box::new(Audits { left, prng: world.root.fork("audits") }))
    },
    draw: Some(Draw::of::<Audit>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    // Audits fill caches and find damage, which hides other bugs. So many runs have none.
    if draft.data_bytes < 1 << 20 && prng.chance(1, 2) {
        draft.add(Audit { count: 8 });
    }
}

struct Audits {
    left: u64,
    prng: Prng,
}

impl Actor for Audits {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        let Signal::Milestone(id, milestone) = *signal else { return };
        let is_due = match milestone {
            Milestone::Install | Milestone::Restore | Milestone::Rewrite => true,
            // Restarts are frequent, and would use up all audits.
            Milestone::Start => world.servers[&id].incarnation > 1 && self.prng.chance(1, 3),
            _ => false,
        };
        if is_due && self.left > 0 {
            self.left -= 1;
            let delay = self.prng.duration(Duration::ZERO, world.config.election_timeout / 2);
            world.later(delay, move |it: &mut Self, world| {
                let queries = it.queries(world);
                read(world, id, queries);
            });
        }
    }
}

impl Audits {
    fn queries(&mut self, world: &World) -> Vec<Query> {
        let state = world.ledger.model.newest();
        let all = Bytes::from_static(b"\0");
        let range = |revision| {
            let key = all.clone();
            let range_end = all.clone();
            let revision = Revision(revision);
            Query::Range(RangeRequest { key, range_end, revision, ..RangeRequest::default() })
        };
        let oldest = state.compacted.max(1);
        let past = oldest + self.prng.between(0, state.revision.abs_diff(oldest)).cast_signed();
        let leases = state.leases.keys().take(3).map(|lease| Query::Lease { lease: *lease });
        let hash = Query::HashKv { revision: Revision(0) };
        let edge = range(near(&mut self.prng, oldest));
        let keys = DeleteRangeRequest { key: all.clone(), range_end: all.clone(), prev_kv: false };
        leases
            .chain([Query::KeysSize(keys), Query::Leases, hash, edge, range(past), range(0)])
            .collect()
    }
}

/// Sends the queries one at a time, from the last.
fn read(world: &mut World, server: MemberId, mut queries: Vec<Query>) {
    if world.stage != Stage::Faults {
        return;
    }
    let Some(query) = queries.pop() else { return };
    let ask = CallRequest::Read { query, linearizable: false };
    let timeout = world.config.election_timeout;
    let call = Call { client: endpoints::ROOT, server, user: None, ask, timeout };
    world.call(call, move |_: &mut Audits, world, outcome| {
        if let Some(Outcome::Answered(_)) = outcome {
            world.counts.add(Counter::AuditAnswered, 1);
            read(world, server, queries);
        }
    });
}
