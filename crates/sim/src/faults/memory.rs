//! Memory pressure: during the faults, each server measures a changing part of a small limit.

use std::time::Duration;

use kvraft_base::Prng;

use crate::{
    plan::{FaultKind, directive::MemoryPressure},
    types::Draft,
    world::{Actor, Draw, Registration, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let limit_bytes = world.plan.last::<MemoryPressure>()?.limit_bytes;
        Some(Box::new(Pressure { limit_bytes, prng: world.root.fork("memory pressure") }))
    },
    draw: Some(Draw::of::<MemoryPressure>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.allows(FaultKind::Pause) && prng.chance(1, 12) {
        draft.add(MemoryPressure { limit_bytes: prng.one_of(&[4_000, 20_000, 1_000_000]) });
    }
}

/// The uses of the limit in percent, at and next to each threshold.
const PERCENTS: [u64; 7] = [10, 10, 74, 75, 84, 85, 99];

const INTERVAL_MAX: Duration = Duration::from_secs(3);

struct Pressure {
    limit_bytes: u64,
    prng: Prng,
}

impl Actor for Pressure {
    fn start(&mut self, world: &mut World) {
        self.measure(world);
    }
}

impl Pressure {
    fn measure(&mut self, world: &mut World) {
        if world.stage != Stage::Faults {
            return;
        }
        for id in world.server_ids() {
            let used_bytes = self.limit_bytes / 100 * self.prng.one_of(&PERCENTS);
            world.measure_memory(id, self.limit_bytes, used_bytes);
        }
        world.later(self.prng.duration(Duration::ZERO, INTERVAL_MAX), Self::measure);
    }
}
