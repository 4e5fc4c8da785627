//! An operator who holds the cluster version at that of the old build, and lifts the hold when all
//! servers are repaired.

use kvraft_base::MemberId;

use crate::{
    plan::{FaultKind, Target, Words},
    world::{Actor, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let held: Result<Vec<_>, _> = world.plan.lines("hold").map(parse).collect();
        let held = Some(held.expect("the plan was validated")).filter(|it| !it.is_empty())?;
        world.set_version_holds(held);
        Some(Box::new(Hold))
    },
    forms: &["hold SERVER|all"],
    validate: |line| parse(line).map(drop),
    draw: |draft, prng| {
        let one_in = if draft.kinds.has(FaultKind::Upgrade) { 4 } else { 16 };
        if draft.allows(FaultKind::Upgrade) && prng.chance(1, one_in) {
            let server = prng.between(1, draft.config.servers).to_string();
            draft.lines.push(format!("hold {}", prng.one_of(&["all", &server])));
        }
    },
    ..Registration::EMPTY
};

fn parse(line: &str) -> Result<Target, String> {
    let mut words = Words::after_keyword(line);
    let word = words.next("server or all")?;
    let target = match word.parse() {
        Ok(id @ 1..) => Target::Server(MemberId(id)),
        _ if word == "all" => Target::All,
        _ => return Err(format!("not a server or all: {word}")),
    };
    words.end().map(|()| target)
}

struct Hold;

impl Actor for Hold {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        let Signal::Stage(Stage::Recovery) = signal else { return };
        // The repair that follows starts these servers again.
        for id in world.server_ids() {
            if world.has_version_hold(id) {
                world.kill(id);
            }
        }
        world.set_version_holds(Vec::new());
    }
}
