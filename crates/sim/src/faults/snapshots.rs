//! With `interrupt-snapshots`, cuts the power of servers while they receive a snapshot.

use kvraft_base::Prng;

use crate::{
    plan::Milestone,
    world::{Actor, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let it = Interruptions {
            prng: world.root.fork("snapshot faults"),
            left: INTERRUPTION_COUNT_MAX,
        };
        world.config.interrupts_snapshots.then(|| Box::new(it) as _)
    },
    ..Registration::EMPTY
};

/// The receiver loses power after one in this many chunks.
const INTERRUPTED_ONE_IN: u64 = 12;

/// The maximum number of such power losses per run, so that transfers complete.
const INTERRUPTION_COUNT_MAX: u64 = 4;

struct Interruptions {
    prng: Prng,
    left: u64,
}

impl Actor for Interruptions {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        if let Signal::Milestone(id, Milestone::Chunk) = *signal
            && self.left > 0
            && world.stage == Stage::Faults
            && self.prng.chance(1, INTERRUPTED_ONE_IN)
        {
            self.left -= 1;
            world.crash(id);
            world.restart_later(id);
        }
    }
}
