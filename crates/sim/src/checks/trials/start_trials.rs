//! Asks the [startup state machine](kvraft_replica::startup) how a server would start now, in every
//! role, and judges the decision by facts that the server cannot see.
//!
//! A trial receives the responses of the run's servers that its machine can reach during the
//! faults. It does not carry out the decision, so it never changes the run. The adoption of etcd's
//! data, a restore and the root password precede a cluster, so their trials have their own faults.
//!
//! Every seed can thus afford several trials. Except for `auto-rejoin`, the file operations of
//! these roles are tested only with real servers.

mod adoption;
mod etcd_cluster;
mod founders;
mod joiners;
mod restore;
mod root_password;
mod scene;
mod successors;

use std::collections::BTreeSet;

use kvraft_base::{MemberId, Prng};

use self::scene::Scene;
use crate::{
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, Stage, TICK, World},
};

/// A trial. The error describes a wrong decision.
type Trial = fn(&Scene<'_>, &mut Prng) -> Result<(), String>;

const TRIALS: [Trial; 7] = [
    founders::try_empty,
    founders::try_sole,
    founders::try_unlisted,
    founders::try_damaged,
    founders::try_forced,
    joiners::try_joining,
    joiners::try_readded,
];

/// The expected number of trials in one fault phase.
const TRIAL_COUNT: u128 = 12;

pub(crate) struct StartTrials {
    prng: Prng,
    successor_prng: Prng,
    /// The members that have ever written an entry.
    with_log: BTreeSet<MemberId>,
}

impl StartTrials {
    pub(crate) fn new(root: &Prng) -> Self {
        Self {
            prng: root.fork("start trials"),
            successor_prng: root.fork("successor trials"),
            with_log: BTreeSet::new(),
        }
    }

    fn is_due(&mut self, world: &World) -> bool {
        let tick_count = world.config.faults_until.as_millis() / TICK.as_millis();
        let one_in = u64::try_from(tick_count / TRIAL_COUNT).unwrap_or(u64::MAX);
        world.stage == Stage::Faults && self.prng.chance(1, one_in.max(1))
    }
}

impl Observer for StartTrials {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let result = match notice {
            Notice::Turn(turn) if turn.writes.iter().any(|it| !it.entries.is_empty()) => {
                self.with_log.insert(turn.status.id);
                return;
            }
            Notice::Tick if self.is_due(world) => {
                out.counts.add(Counter::TrialStart, 1);
                let scene = Scene::draw(world, &self.with_log, &mut self.prng);
                self.prng.one_of(&TRIALS)(&scene, &mut self.prng)
                    .and_then(|()| successors::try_returning(&scene, &mut self.successor_prng))
            }
            Notice::Stage(Stage::Quorum) => root_password::try_starts(&mut self.prng)
                .and_then(|()| adoption::try_adoption(&mut self.prng))
                .map(|is_adopted| {
                    out.counts.add(Counter::TrialAdoptionCompleted, is_adopted.into())
                })
                .and_then(|()| restore::try_restores(&mut self.prng))
                .map(|count| out.counts.add(Counter::TrialRestoreCompleted, count)),
            _ => return,
        };
        if let Err(detail) = result {
            out.fail(Rule::StartsAreSafe, detail);
        }
    }
}
