//! Initial members that start with a root password, and race to enable authentication.
//!
//! Every process repeats the setup, as after a crash before the password's file was deleted.

use std::collections::BTreeSet;

use kvraft_base::{MemberId, Prng};
use kvraft_kv::{AuthRequest, Request, Requester};
use kvraft_replica::{Outcome, policy::root_user_requests};

use super::process::Process;
use crate::{
    checks::RootReport,
    plan::directive::RootPassword,
    types::{Counter, Draft},
    world::{Actor, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        world.plan.last::<RootPassword>()?;
        Some(Box::new(RootSetup { begun: BTreeSet::new(), prng: world.root.fork("root setup") }))
    },
    draw: Some(Draw::of::<RootPassword>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.config.accounts && prng.chance(1, 2) {
        draft.add(RootPassword {});
    }
}

struct RootSetup {
    begun: BTreeSet<Process>,
    prng: Prng,
}

impl Actor for RootSetup {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        // Without `accounts`, the plan's clients have no users.
        if !matches!(signal, Signal::Tick) || !world.config.accounts {
            return;
        }
        for id in (1..=world.config.servers).map(MemberId) {
            if let Some(process) = Process::of(world, id).filter(|it| self.begun.insert(*it)) {
                read(world, process);
            }
        }
    }
}

fn read(world: &mut World, process: Process) {
    if world.stage > Stage::Faults {
        return;
    }
    process.read_login(world, "root".into(), true, move |it: &mut RootSetup, world, found| {
        let Some((root, index)) = found else { return retry(world, process) };
        let token_key = it.prng.next_u64().to_string().into();
        let requests = root_user_requests(&root, RootReport::HASH.into(), token_key);
        if requests.is_some() {
            world.report(&RootReport::Proposing(process.id, index));
        }
        propose(world, process, requests.into_iter().flatten().rev().collect());
    });
}

/// Proposes the requests anonymously, from the last to the first.
fn propose(world: &mut World, process: Process, mut requests: Vec<AuthRequest>) {
    let Some(request) = requests.pop() else {
        world.counts.add(Counter::RootPasswordSetUp, 1);
        return world.report(&RootReport::Serving(process.id));
    };
    let write = (Request::Auth(request), Requester::default());
    process.propose(world, write, move |_: &mut RootSetup, world, reply| {
        let is_done = reply.is_some_and(|it| matches!(it.outcome, Outcome::Done(Ok(_))));
        if is_done && world.stage == Stage::Faults {
            propose(world, process, requests);
        } else {
            retry(world, process);
        }
    });
}

fn retry(world: &mut World, process: Process) {
    world.after(world.config.election_timeout, move |world| read(world, process));
}
