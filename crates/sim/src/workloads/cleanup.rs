//! Makes a healthy cluster writable again with the documented procedure: disarming alarms,
//! removing prefix quotas, deleting keys and compacting.
//!
//! Keys are deleted in every run with a quota, a small disk or a flood, and with a `reclaim` line.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Prng, Revision};
use kvraft_kv::{CompactRequest, DeleteRangeRequest, Request, RequestError, Response};
use kvraft_replica::{LaneIn, Outcome, TableIn};

use super::{flood, put, root_call};
use crate::{
    checks::{Reclaimed, exemptions, may_be_low, may_exceed_quota},
    model::{Model, State},
    plan::directive::{Flood, Reclaim},
    types::Draft,
    wording::brief,
    world::{Actor, CallRequest, Draw, LANE_DELAY, Registration, Signal, Stage, TICK, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| Some(Box::new(Cleanup::new(world))),
    draw: Some(Draw::of::<Reclaim>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.data_bytes > 0 || prng.chance(1, 6) {
        draft.add(Reclaim { is_defragmented: prng.one_of(&[false, true]) });
    }
}

const ALL_KEYS: (&str, &str) = ("\0", "\0");

struct Cleanup {
    prng: Prng,
    /// The keys to delete.
    range: Option<Reclaimed>,
    /// The part of them that a rejection has named as small enough.
    part: Option<(Bytes, Bytes)>,
    /// Whether a deletion has succeeded since the last compaction.
    has_deleted: bool,
    is_done: bool,
    last_outcome: String,
}

impl Actor for Cleanup {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        if let Signal::Stage(Stage::Quorum) = signal {
            world.later(Duration::ZERO, Self::step);
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        (world.stage == Stage::Cleanup && !self.is_done).then_some("the operator cannot free space")
    }

    /// Any of a few requests may be lost on the way to the leader.
    fn time_needed(&self, world: &World) -> Duration {
        world.config.request_time_max() * if world.config.network.loss_ppm > 0 { 12 } else { 2 }
    }

    fn describe(&self) -> String {
        format!("the last outcome was {}", self.last_outcome)
    }
}

impl Cleanup {
    fn new(world: &World) -> Self {
        let line = world.plan.last::<Reclaim>();
        let is_limited = world.config.quota > 0 || world.conditions().capacity_bytes.is_some();
        let range = match world.plan.last::<Flood>() {
            Some(_) => Some(flood::RANGE),
            None if is_limited => Some(ALL_KEYS),
            None => line.map(|_| ("/", "0")),
        };
        let is_defragmented = line.is_some_and(|line| line.is_defragmented);
        let range = range.map(|(key, end)| Reclaimed {
            key: key.into(),
            range_end: end.into(),
            is_defragmented,
        });
        let prng = world.root.fork("cleanup");
        let last_outcome = String::new();
        Self { prng, range, part: None, has_deleted: false, is_done: false, last_outcome }
    }

    /// The next deletion or compaction, according to the store's current state.
    fn next_request(&self, model: &Model) -> Option<Request> {
        let state = model.newest();
        let Reclaimed { key, range_end, .. } = self.range.clone()?;
        let first = model.pairs(&key, &range_end, i64::MAX).first().copied();
        if state.compacted < state.revision && (self.has_deleted || first.is_none()) {
            return Some(Request::Compact(CompactRequest {
                revision: Revision(state.revision),
                physical: false,
            }));
        }
        let (key, range_end) = first.map(|_| self.part.clone().unwrap_or((key, range_end)))?;
        Some(Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }))
    }

    fn step(&mut self, world: &mut World) {
        let request = match unblock(world.ledger.model.newest()) {
            _ if world.stage > Stage::Cleanup => return,
            Some(request) => Some(request),
            // A follower without space cannot catch up before the keys are deleted.
            None if world.conditions().capacity_bytes.is_some() && has_full_member(world) => {
                match self.next_request(&world.ledger.model).or_else(|| next_write(world)) {
                    None => return world.later(TICK, Self::step),
                    request => request,
                }
            }
            // Let other workloads finish their writes first.
            None if world.stage < Stage::Cleanup
                || world.actors().any(|it| it.awaits(world).is_some()) =>
            {
                return world.later(TICK, Self::step);
            }
            None => self.next_request(&world.ledger.model),
        };
        let Some(request) = request else { return self.finish(world) };
        let call = root_call(world, &mut self.prng, CallRequest::Write(request));
        world.call(call, |it: &mut Self, world, outcome| {
            it.last_outcome = brief(&outcome);
            match outcome {
                Some(Outcome::Done(Ok(response))) => {
                    it.part = None;
                    it.has_deleted = matches!(response, Response::DeleteRange(_));
                }
                Some(Outcome::Done(Err(RequestError::DeletionTooLarge { key, range_end }))) => {
                    it.part = Some((key, range_end))
                }
                _ => {}
            }
            world.later(world.config.heartbeat_interval, Self::step);
        });
    }

    fn finish(&mut self, world: &mut World) {
        if let Some(range) =
            self.range.as_mut().filter(|it| it.key != ALL_KEYS.0 && may_exceed_quota(world))
        {
            range.key = ALL_KEYS.0.into();
            range.range_end = ALL_KEYS.1.into();
            return world.later(TICK, Self::step);
        }
        self.is_done = true;
        let Some(reclaimed) = &self.range else { return };
        if reclaimed.is_defragmented {
            // A server defragments only what it has applied.
            if !world.members_in_use().into_iter().all(|id| world.has_applied_all(id)) {
                self.is_done = false;
                return world.later(TICK, Self::step);
            }
            for id in world.members_in_use() {
                world.deliver_to(id, LANE_DELAY, LaneIn::Table(TableIn::Defragment));
            }
        }
        world.report(reclaimed);
    }
}

/// Whether a member has no space to catch up. A removed server receives no more deletions.
fn has_full_member(world: &World) -> bool {
    let lacks_space = |id| world.servers.lanes(id).is_some_and(|it| it.table.lacks_space());
    world.members_in_use().into_iter().any(|id| lacks_space(id) && may_be_low(world, id))
}

/// An application's next write, if the tombstones alone are too large for a single small disk. The
/// cluster accepts it, and keeps the tombstones for watchers until a later revision is compacted.
fn next_write(world: &mut World) -> Option<Request> {
    let conditions = world.conditions();
    let capacity_bytes = conditions.small_server.and(conditions.capacity_bytes)?;
    let table_bytes = world.servers.lanes(world.leader()?)?.table.space().in_use_bytes;
    // Reclaiming tombstones takes several times their size.
    let is_needed = table_bytes * 8 + world.config.disk_reserve > capacity_bytes;
    world.counts.add_if(exemptions::KEPT_TOMBSTONES, is_needed);
    is_needed.then(|| Request::Put(put(flood::RANGE.0, "")))
}

/// The request that removes the next alarm or prefix quota.
fn unblock(state: &State) -> Option<Request> {
    let disarm = state.alarms.first().map(|&alarm| Request::SetAlarm { alarm, is_raised: false });
    disarm.or_else(|| {
        Some(Request::SetQuota {
            prefix: state.quotas.keys().next()?.clone(),
            size_bytes_max: None,
        })
    })
}
