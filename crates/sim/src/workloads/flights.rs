//! Starts flight recordings at random events, so that they cover the inputs of rare situations.

use kvraft_base::Prng;

use crate::{
    plan::Words,
    world::{Actor, Milestone, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let left = world.plan.parsed("record-flights", parse).pop()?;
        Some(Box::new(Flights { left, prng: world.root.fork("flights") }))
    },
    forms: &["record-flights N"],
    validate: |line| Words::validate(line, parse),
    draw: |draft, prng| draft.lines.extend(prng.chance(1, 4).then(|| "record-flights 6".into())),
};

const TURN_COUNT_MAX: u64 = 300;

fn parse(words: &mut Words<'_>) -> Result<u64, String> {
    words.bounded("count", 1_000)
}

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
