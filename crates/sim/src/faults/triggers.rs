//! Injects faults at their times, and at events.
//!
//! A random time rarely falls into the few milliseconds after a vote or before a snapshot install.
//! `on vote 2 0s crash it then 1s restart it` aims at such a moment: `it` is the server on which
//! the second vote of the run is granted. A further `on` in the same line counts its events from
//! that moment.

pub(super) mod chains;
pub(super) mod recipes;

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Prng};

use crate::{
    plan::{
        Fault, FaultKind, Milestone, Plan, TimedFault,
        directive::{Chain, Trigger},
    },
    time::seconds,
    types::{Counter, Draft},
    world::{Actor, Draw, Registration, Signal, Stage, UNPLANNED, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let triggers = world.plan.all().map(|chain: &Chain| (chain.triggers.clone(), false));
        Some(Box::new(Triggers { waiting: triggers.collect() }))
    },
    draw: Some(Draw::of::<Chain>(draw)),
};

/// The faults that are drawn, each with the kind that enables it and its repair.
const DRAWN: [(FaultKind, &str, &str); 14] = [
    (FaultKind::Crash, "crash it", "restart it"),
    (FaultKind::Crash, "crash leader", "restart all"),
    (FaultKind::Power, "crash all", "restart all"),
    (FaultKind::Kill, "kill it", "restart it"),
    (FaultKind::Fuse, "fuse it 3", "restart it"),
    (FaultKind::Ambush, "ambush it sync 2", "restart it"),
    (FaultKind::Pause, "pause it", "resume it"),
    (FaultKind::Stall, "hang it", "unhang it"),
    (FaultKind::Partition, "isolate it", "heal"),
    (FaultKind::Partition, "partition deaf it", "heal"),
    (FaultKind::Disconnect, "disconnect it", "reconnect it"),
    (FaultKind::Transfer, "transfer any", "transfer it"),
    (FaultKind::Wipe, "kill 1 then 0.010s wipe 2", "restart all"),
    (FaultKind::Members, "change add-voter", "change remove:it"),
];

/// The faults of a plan that events may trigger, as if those were on server 1.
pub(crate) fn triggered_faults(plan: &Plan) -> impl Iterator<Item = Fault> {
    plan.all().flat_map(Chain::possible_faults)
}

fn draw(draft: &mut Draft, prng: &mut Prng) {
    recipes::draw(draft, &mut prng.fork("recipes"));
    chains::draw(draft, &mut prng.fork("chains"));
    let enabled: Vec<_> = DRAWN.iter().filter(|(kind, ..)| draft.kinds.has(*kind)).collect();
    let timeout = draft.config.election_timeout;
    if draft.allows(FaultKind::Kill) && draft.config.servers > 2 && prng.chance(1, 8) {
        // The cluster version rises only when all members respond, so the others first write data in
        // the oldest format, and must then migrate it.
        let lasts = seconds(timeout * prng.one_of(&[4, 8]));
        draft.add_line(&format!("on election 1 0.000s kill 1 then {lasts} restart 1"));
    }
    for _ in 0..prng.one_of(&[0, 2, 4, 8]) {
        let Some((_, fault, repair)) = prng.pick(&enabled) else { return };
        let milestone = prng.pick(Milestone::ALL).expect("there are milestones");
        let most = match milestone {
            Milestone::Commit => 100,
            Milestone::Checkpoint | Milestone::Index | Milestone::Chunk => 20,
            Milestone::Start | Milestone::Campaign | Milestone::Vote => 8,
            _ => 3,
        };
        let delay_max = prng.one_of(&[Duration::ZERO, timeout / 100, timeout / 10]);
        let delay = prng.duration(Duration::ZERO, delay_max);
        let lasts = prng.duration(timeout / 50, timeout * 3);
        let number = prng.between(1, most);
        let delay = seconds(delay);
        let lasts = seconds(lasts);
        draft.add_line(&format!("on {milestone} {number} {delay} {fault} then {lasts} {repair}"));
    }
}

struct Triggers {
    /// The remaining triggers of each line, and whether one has fired. Only the first counts events.
    waiting: Vec<(Vec<Trigger>, bool)>,
}

impl Triggers {
    fn on_milestone(&mut self, world: &mut World, id: MemberId, milestone: Milestone) {
        for (chain, has_fired) in &mut self.waiting {
            let Some(next) = chain.first_mut().filter(|it| it.milestone == milestone) else {
                continue;
            };
            next.number -= 1;
            if next.number > 0 {
                continue;
            }
            world.counts.add(Counter::FaultTriggered, 1);
            world
                .counts
                .add(Counter::ChainContinued, u64::from(std::mem::replace(has_fired, true)));
            let others = world.members_in_use().into_iter().filter(|other| *other != id);
            let other = others.min_by_key(|other| (*other < id, *other));
            let other = other.unwrap_or(MemberId(id.0 + 1));
            for (delay, fault) in chain.remove(0).faults([id, other]) {
                world.after(delay, |world| world.inject(UNPLANNED, fault));
            }
        }
    }
}

impl Actor for Triggers {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Stage(Stage::Faults) => {
                for (item, TimedFault { at, fault }) in
                    world.plan.faults().to_vec().into_iter().enumerate()
                {
                    world.after(at.since(Instant::ZERO), move |world| world.inject(item, fault));
                }
            }
            Signal::Milestone(id, milestone) if world.stage == Stage::Faults => {
                self.on_milestone(world, id, milestone);
            }
            Signal::Stage(Stage::Quorum) => {
                let count = self.waiting.iter().filter(|(_, has_fired)| !has_fired).count();
                let note = || {
                    format!(
                        "{count} `on` lines had no effect: their events did not occur in the first phase"
                    )
                };
                world.notes.set(("on", 0), (count > 0).then(note));
            }
            _ => {}
        }
    }
}
