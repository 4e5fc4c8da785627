//! Starts flight recordings at random events, so that they cover the inputs of rare situations.

use kvraft_base::Prng;

use crate::{
    plan::Words,
    world::{Actor, Milestone, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let line = world.plan.lines("record-flights").last()?;
        let left = parse(line).expect("the plan was validated");
        Some(Box::new(Flights { left, prng: world.root.fork("flights") }))
    },
    forms: &["record-flights N"],
    validate: |line| parse(line).map(drop),
    draw: |draft, prng| draft.lines.extend(prng.chance(1, 4).then(|| "record-flights 6".into())),
    ..Registration::EMPTY
};

const TURN_COUNT_MAX: u64 = 300;

fn parse(line: &str) -> Result<u64, String> {
    let mut words = Words::after_keyword(line);
    let count = words.bounded("count", 1_000)?;
    words.end().map(|()| count)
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
