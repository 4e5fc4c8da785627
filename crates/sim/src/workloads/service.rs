//! A client that sends a write and a read to each repaired server: first while the other servers
//! stay broken, and again at the end.
//!
//! Other clients eventually give up, as real ones do. Without this client, a cluster that elects
//! and replicates but serves no requests would pass.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::MemberId;
use kvraft_kv::{DeleteRangeRequest, Query, RangeRequest, Request};
use kvraft_replica::Outcome;

use super::{endpoints, put};
use crate::{
    checks::{exemptions, may_exceed_quota, may_lack_space, round_time},
    wording::plain,
    world::{Actor, Call, CallRequest, Registration, Signal, Stage, TICK, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| world.config.probes_servers.then(|| Box::<Service>::default() as _),
    ..Registration::EMPTY
};

/// The number of attempts that the time limit allows for. Many may fail in a row: on a lossy
/// network, up to one in three forwarded requests is lost.
const ATTEMPT_COUNT: u32 = 16;

#[derive(Default)]
struct Service {
    /// The servers that have yet to serve a request, and whether that is the write.
    left: BTreeSet<(MemberId, bool)>,
    last_failure: String,
}

impl Actor for Service {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        let writes = match signal {
            Signal::Stage(Stage::Quorum) => true,
            Signal::Stage(Stage::Service) => !may_exceed_quota(world),
            _ => return,
        };
        world.counts.add(exemptions::TINY_QUOTA, u64::from(!writes));
        for id in world.members_in_use() {
            if world.repairs.is_repaired(id) {
                self.left.extend([(id, false), (id, writes)]);
                Self::send(world, id, writes);
            }
        }
    }

    fn awaits(&self, _: &World) -> Option<&'static str> {
        (!self.left.is_empty()).then_some("a healthy server does not serve a request")
    }

    fn time_needed(&self, world: &World) -> Duration {
        timeout(world) * if world.config.network.loss_ppm > 0 { ATTEMPT_COUNT } else { 2 }
    }

    fn describe(&self) -> String {
        self.last_failure.clone()
    }
}

fn must_serve(world: &World, id: MemberId) -> bool {
    let is_behind_one_way_link =
        world.repairs.is_partial && world.leader().is_some() && !world.reaches_leader(id);
    world.members_in_use().contains(&id) && !is_behind_one_way_link
}

fn timeout(world: &World) -> Duration {
    world.config.election_timeout * 2 + round_time(world) * 4
}

impl Service {
    fn send(world: &mut World, server: MemberId, is_write: bool) {
        // Before the cleanup, the store may be full, and then admits only deletions.
        let may_be_full = is_write && world.stage == Stage::Quorum && may_lack_space(world, server);
        let ask = if world.counts.add_if(exemptions::LOW_DISK, may_be_full) {
            CallRequest::Write(Request::DeleteRange(DeleteRangeRequest {
                key: "last".into(),
                ..DeleteRangeRequest::default()
            }))
        } else if is_write {
            CallRequest::Write(Request::Put(put("last", format!("s{server}"))))
        } else {
            CallRequest::Read {
                query: Query::Range(RangeRequest { key: "last".into(), ..RangeRequest::default() }),
                linearizable: true,
            }
        };
        let call =
            Call { client: endpoints::ROOT, server, user: None, ask, timeout: timeout(world) };
        world.call(call, move |it: &mut Self, world, outcome| {
            if let Some(Outcome::Done(Ok(_)) | Outcome::Answered(Ok(_))) = outcome {
                it.left.remove(&(server, is_write));
                if is_write {
                    Self::send(world, server, false);
                }
            } else if must_serve(world, server) {
                let what = if is_write { "write" } else { "read" };
                it.last_failure =
                    format!("server {server} fails a {what} with {}", plain(&outcome));
                world.after(TICK, move |world| Self::send(world, server, is_write));
            } else {
                it.left.retain(|(id, _)| *id != server);
            }
        });
    }
}
