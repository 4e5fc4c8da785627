//! A client that writes large values to a healthy cluster. On a thin link, each takes longer than
//! an election timeout to cross, and must not delay the heartbeats.

use std::time::Duration;

use kvraft_base::Prng;
use kvraft_kv::Request;
use kvraft_replica::{Failure, Outcome};

use super::{put, root_call};
use crate::{
    checks::CalmLoad,
    plan::directive::{self, Condition},
    types::{Counter, Draft},
    world::{Actor, Call, CallRequest, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let line = world.plan.last::<directive::LargeValues>()?;
        let left = u32::try_from(line.count).ok()?;
        let size_bytes = usize::try_from(line.size_bytes).ok()?;
        Some(Box::new(LargeValues { left, size_bytes, prng: world.root.fork("large values") }))
    },
    draw: Some(Draw::of::<directive::LargeValues>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    let has_thin_link =
        draft.all().any(|condition| matches!(condition, &Condition::ThinLink { .. }));
    if has_thin_link && prng.chance(1, 2) {
        draft.expect_data(4 << 20);
        draft
            .add(directive::LargeValues { count: 5, size_bytes: prng.between(600_000, 1_000_000) });
    }
}

struct LargeValues {
    left: u32,
    size_bytes: usize,
    prng: Prng,
}

impl Actor for LargeValues {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        if let Signal::Stage(Stage::Cleanup) = signal {
            world.report(&CalmLoad);
            self.send(world);
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        (world.stage == Stage::Cleanup && self.left > 0).then_some("a large value is not written")
    }

    fn time_needed(&self, world: &World) -> Duration {
        self.timeout(world) * if world.stage == Stage::Cleanup { self.left } else { 0 }
    }
}

impl LargeValues {
    /// A value crosses two links if a follower forwards it, possibly behind the previous one.
    fn timeout(&self, world: &World) -> Duration {
        let crossing_ms =
            world.conditions().rate_bytes.map_or(0, |rate| self.size_bytes as u64 * 1_000 / rate);
        world.config.request_time_max() + Duration::from_millis(4 * crossing_ms)
    }

    fn send(&mut self, world: &mut World) {
        if self.left == 0 {
            return;
        }
        let ask = CallRequest::Write(Request::Put(put("/large", vec![0; self.size_bytes])));
        let call = Call { timeout: self.timeout(world), ..root_call(world, &mut self.prng, ask) };
        world.call(call, |it: &mut Self, world, outcome| {
            world.counts.add(
                Counter::LargeValueWritten,
                u64::from(matches!(outcome, Some(Outcome::Done(Ok(_))))),
            );
            it.left -= u32::from(matches!(
                outcome,
                Some(Outcome::Done(_) | Outcome::Failed(Failure::NoRoom))
            ));
            world.later(world.config.heartbeat_interval, Self::send);
        });
    }
}
