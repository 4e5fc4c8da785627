//! Requires a healthy cluster to serve requests within their round trips, without waiting for a
//! timer.
//!
//! Heartbeats and retries make up for almost any message that a server forgets to send, so such a
//! bug only adds latency. Single requests may be slow, because network delays have a long tail. The
//! stage therefore waits for a streak of fast requests, each at a random time between heartbeats.

use std::time::Duration;

use kvraft_base::{MemberId, Prng};
use kvraft_kv::{DeleteRangeRequest, Query, RangeRequest, Request};
use kvraft_replica::Outcome;

use super::endpoints;
use crate::{
    plan::directive::{Condition, ExpectLowLatency},
    types::{ClusterConfig, Counter, Draft, Rule, broadcast_time},
    wording::plain,
    world::{Actor, Call, CallRequest, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        world.plan.last::<ExpectLowLatency>()?;
        Some(Box::new(Latency { left: 0, miss: String::new(), prng: world.root.fork("latency") }))
    },
    draw: Some(Draw::of::<ExpectLowLatency>(draw)),
};

fn draw(draft: &mut Draft, _: &mut Prng) {
    let config = &draft.config;
    let network = &draft.config.network;
    let is_reliable = network.loss_ppm == 0 && network.corrupt_ppm == 0 && network.fifo;
    let is_measurable = latency_max(config) * 3 <= config.heartbeat_interval;
    if is_reliable && is_measurable && !draft.has::<Condition>() {
        draft.add(ExpectLowLatency {});
    }
}

/// The number of consecutive requests that must be fast.
const STREAK_COUNT: u32 = 16;

/// The number of streaks that the time limit allows for.
const ATTEMPT_COUNT: u32 = 32;

/// The round trips between client, follower, leader and quorum, and the hops between lanes.
fn latency_max(config: &ClusterConfig) -> Duration {
    broadcast_time(&config.network, true, 1) * 3 + Duration::from_micros(500)
}

struct Latency {
    /// The number of fast requests that the streak still needs.
    left: u32,
    /// A description of the last slow request.
    miss: String,
    prng: Prng,
}

impl Actor for Latency {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        if let Signal::Stage(Stage::Service) = signal {
            world.counts.add(Counter::LatencyMeasured, 1);
            self.left = STREAK_COUNT;
            self.send(world, MemberId(0));
        }
    }

    fn awaited_rule(&self) -> Option<Rule> {
        Some(Rule::RequestsWaitForNoTimer)
    }

    fn awaits(&self, _: &World) -> Option<&'static str> {
        (self.left > 0).then_some("latency does not settle")
    }

    fn time_needed(&self, world: &World) -> Duration {
        let count = if self.left > 0 { STREAK_COUNT * ATTEMPT_COUNT } else { 0 };
        world.config.heartbeat_interval * count
    }

    fn describe(&self) -> String {
        self.miss.clone()
    }
}

impl Latency {
    /// Sends a request to `server`, or to a random member if that is not one.
    fn send(&mut self, world: &mut World, server: MemberId) {
        let members = world.members_in_use();
        let server = match self.prng.pick(&members) {
            Some(&other) if !members.contains(&server) => other,
            _ => server,
        };
        let key = "absent".into();
        // A sync may take as long as a heartbeat interval.
        let (what, ask) = if world.config.free_disks && self.left.is_multiple_of(2) {
            let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
            ("write", CallRequest::Write(Request::DeleteRange(request)))
        } else {
            let query = Query::Range(RangeRequest { key, ..RangeRequest::default() });
            ("read", CallRequest::Read { query, linearizable: true })
        };
        let sent_at = world.now;
        let timeout = world.config.election_timeout;
        let call = Call { client: endpoints::ROOT, server, user: None, ask, timeout };
        world.call(call, move |it: &mut Self, world, outcome| {
            let latency = world.now.since(sent_at);
            let most = latency_max(&world.config);
            if latency <= most && matches!(outcome, Some(Outcome::Done(_) | Outcome::Answered(_))) {
                it.left -= 1;
            } else {
                it.left = STREAK_COUNT;
                it.miss = format!(
                    "a {what} on server {server} took {} of {}",
                    plain(&latency),
                    plain(&most)
                );
            }
            if it.left > 0 {
                let pause = it.prng.duration(Duration::ZERO, world.config.heartbeat_interval);
                world.later(pause, move |it: &mut Self, world| it.send(world, server));
            }
        });
    }
}
