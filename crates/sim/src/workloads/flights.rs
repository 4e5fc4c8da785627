//! Starts flight recordings at random events, so that they cover the inputs of rare situations.

use kvraft_base::Prng;

use crate::{
    plan::{Milestone, directive::RecordFlights},
    types::Draft,
    world::{Actor, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let left = world.plan.last::<RecordFlights>()?.count;
        Some(Box::new(Flights { left, prng: world.root.fork("flights") }))
    },
    draw: Some(Draw::of::<RecordFlights>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if prng.chance(1, 4) {
        draft.add(RecordFlights { count: 6 });
    }
}

const TURN_COUNT_MAX: u64 = 300;

struct Flights {
    left: u64,
    prng: Prng,
}

impl Actor for Flights {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Milestone(id, milestone) if self.left > 0 => {
                let one_in = match milestone {
                    Milestone::Commit | Milestone::Checkpoint | Milestone::Index => 128,
                    Milestone::Export | Milestone::Change | Milestone::Damage => 2,
                    _ => 16,
                };
                if self.prng.chance(1, one_in) {
                    self.left -= 1;
                    world.start_flight(id, self.prng.between(2, TURN_COUNT_MAX));
                }
            }
            Signal::Stage(Stage::Done) => {
                world.server_ids().into_iter().for_each(|id| world.end_flight(id));
            }
            _ => {}
        }
    }
}
