//! Checks that a healthy cluster without clients becomes idle: for a while, it exchanges only
//! heartbeats, writes nothing to disk, and keeps no lane busy.
//!
//! Upkeep that never ends, or a report that is repeated forever, changes no response.
//!
//! Not covered: clusters that have periodic work, because they lose frames, lack a member or an
//! upgrade, or may be short of space.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_kv::RequestLimits;
use kvraft_raft::{Body, Message};
use kvraft_replica::{Frame, LaneId, LaneOutput};

use crate::{
    checks::exemptions,
    plan::{Build, directive::ExpectRest},
    types::{Counter, Draft, Rule},
    wording::brief,
    world::{Draw, Findings, Notice, Observer, Registration, Stage, World},
};

pub(crate) const REGISTRATION: Registration =
    Registration { draw: Some(Draw::of::<ExpectRest>(draw)), ..Registration::EMPTY };

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if prng.chance(1, 2) {
        draft.add(ExpectRest {});
    }
}

/// The minimum idle period. It exceeds the interval of the servers' status reports.
const REST_MIN: Duration = Duration::from_millis(1_200);

/// The time within which the idle period must be complete, in multiples of its length. Until then,
/// leases and sessions expire, and each expiry may be followed by a compaction and a checkpoint.
const ATTEMPT_COUNT: u32 = 100;

#[derive(Debug, Default)]
pub(crate) struct Quiescence {
    /// Set while the check waits for the idle period.
    deadline: Option<Instant>,
    /// The time of the last work, and its description.
    work: (Instant, String),
    /// The steps of each lane since then.
    step_counts: BTreeMap<(MemberId, LaneId), u128>,
    change_counts: BTreeMap<MemberId, u64>,
}

fn rest_time(world: &World) -> Duration {
    REST_MIN.max(world.config.election_timeout)
}

fn has_periodic_work(world: &World) -> bool {
    let config = &world.config;
    let (_, members) = world.ledger.committed_members();
    let is_settled = |id| {
        let server = world.servers.get(&id);
        server.is_some_and(|it| it.build == Build::New && !it.disk.trouble().is_bounded)
            && !world.is_lost(id)
    };
    config.quota > 0
        || config.network.loss_ppm + config.network.corrupt_ppm > 0
        || !members.ids().into_iter().all(is_settled)
        || world.servers.running().any(|(id, _)| !members.contains(id))
}

impl Observer for Quiescence {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match (*notice, self.deadline) {
            (Notice::Stage(Stage::Drain), _)
                if !out.counts.add_if(exemptions::PERIODIC_WORK, has_periodic_work(world)) =>
            {
                self.deadline = Some(world.now + rest_time(world) * ATTEMPT_COUNT);
                self.work.0 = world.now;
            }
            (Notice::Stepped { id, lane, outputs }, Some(_)) => {
                if let Some(work) = self.find_work(world, id, lane, outputs) {
                    self.work = (world.now, format!("server {id} {work}"));
                    self.step_counts.clear();
                }
            }
            (Notice::Tick, Some(_)) if world.now.since(self.work.0) >= rest_time(world) => {
                out.counts.add(Counter::ClusterRested, 1);
                self.deadline = None;
            }
            (Notice::Tick, Some(deadline)) if world.now >= deadline => {
                out.fail(Rule::IdleClusterRests, &self.work.1);
            }
            _ => {}
        }
    }

    fn awaits(&self, _: &World) -> Option<(Rule, &'static str)> {
        self.deadline.map(|_| (Rule::IdleClusterRests, "the work does not end"))
    }

    fn time_needed(&self, world: &World) -> Duration {
        self.deadline.map_or(Duration::ZERO, |_| rest_time(world) * ATTEMPT_COUNT)
    }
}

impl Quiescence {
    fn find_work(
        &mut self,
        world: &World,
        id: MemberId,
        lane: LaneId,
        outputs: &[LaneOutput],
    ) -> Option<String> {
        let count = world.servers[&id].disk.stats().change_count;
        if self.change_counts.insert(id, count).is_some_and(|before| before != count) {
            return Some(format!("keeps changing its disk in the {} lane", lane.name()));
        }
        // Heartbeats and their responses may be duplicated, and lanes have timers of their own.
        let interval = world.config.heartbeat_interval.min(Duration::from_millis(20));
        let beat_count = rest_time(world).as_nanos() / interval.as_nanos();
        let step_count = self.step_counts.entry((id, lane)).or_default();
        *step_count += 1;
        if *step_count > (beat_count + 2) * (4 * world.servers.running().count() as u128 + 8) {
            return Some(format!("keeps its {} lane busy", lane.name()));
        }
        outputs.iter().find_map(|output| {
            let LaneOutput::Peer { to, frame, .. } = output else { return None };
            match Frame::decode(frame.clone()).ok()? {
                Frame::Raft(messages) if messages.iter().all(is_heartbeat) => None,
                // Members compare their hashes at the scrub interval.
                Frame::Integrity(_) if !world.config.scrub_interval.is_zero() => None,
                // Followers keep reporting the settings that differ from the defaults.
                Frame::Priority { .. } if !world.config.leader_priorities.is_empty() => None,
                Frame::Limits(limits) if limits != RequestLimits::DEFAULT => None,
                frame => Some(format!("keeps sending {} to server {to}", brief(&frame))),
            }
        })
    }
}

fn is_heartbeat(message: &Message) -> bool {
    matches!(message.body, Body::Heartbeat { .. } | Body::HeartbeatAnswer { .. })
}
