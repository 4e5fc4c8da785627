//! Starts a copy of a server's data directory beside the cluster, at another address.
//!
//! On every tick, the copy and the original claim their id at each peer that they reach, and that
//! peer's production [`Arbiter`] decides between them. The copy exits when it learns that it is a
//! duplicate.
//!
//! Not covered: the frames of a copy that was accepted as a moved server.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_replica::{Arbiter, Claim, ClaimError, Occupant};

use crate::{
    checks::ClaimDecided,
    network::Endpoint,
    plan::{FaultKind, Milestone, directive::StartCopy},
    types::{Counter, Draft},
    world::{Actor, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let copies: Vec<_> = world.plan.all().map(StartedCopy::new).collect();
        (!copies.is_empty()).then(|| {
            Box::new(Copies { copies, started_at: BTreeMap::new(), views: BTreeMap::new() }) as _
        })
    },
    draw: Some(Draw::of::<StartCopy>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.allows(FaultKind::Replace) && draft.config.servers > 1 && prng.chance(1, 12) {
        let member = MemberId(prng.between(1, draft.config.servers));
        let at = prng.duration(Duration::ZERO, draft.config.faults_until);
        draft.add(StartCopy { member, at, is_standalone: prng.one_of(&[false, true]) });
    }
}

/// The time for which an original must be absent before a copy may pass for a moved server.
const GRACE: Duration = Duration::from_secs(1);

const ORIGINAL_ADDRESS: &str = "original";
const COPY_ADDRESS: &str = "copy";

#[derive(Clone, Copy, Debug)]
struct StartedCopy {
    member: MemberId,
    /// The start of the process, which also serves as its incarnation.
    at: Instant,
    is_standalone: bool,
}

impl StartedCopy {
    fn new(&StartCopy { member, at, is_standalone }: &StartCopy) -> Self {
        Self { member, at: Instant::ZERO + at, is_standalone }
    }
}

/// One process's knowledge of a peer.
struct PeerView {
    arbiter: Arbiter,
    /// The last time at which the original was reachable, on the clock of the view's server.
    original_seen_at: Instant,
    /// The incarnation whose claim was last accepted.
    accepted: Option<u64>,
}

struct Copies {
    /// The copies that have not exited.
    copies: Vec<StartedCopy>,
    started_at: BTreeMap<MemberId, Instant>,
    /// The views, by their server and the peer.
    views: BTreeMap<(MemberId, MemberId), PeerView>,
}

impl Actor for Copies {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Milestone(id, Milestone::Start) => _ = self.started_at.insert(id, world.now),
            Signal::Ended(id) => self.views.retain(|(server, _), _| *server != id),
            // The operator stops the copies.
            Signal::Stage(Stage::Recovery) => self.copies.clear(),
            Signal::Tick => {
                for copy in std::mem::take(&mut self.copies) {
                    let mut servers = world.servers_in_use();
                    servers.retain(|id| {
                        *id != copy.member && world.servers[id].is_up() && !world.servers[id].paused
                    });
                    if servers.into_iter().any(|server| self.is_duplicate(world, server, copy)) {
                        world.counts.add(Counter::StartedCopyRefused, 1);
                    } else {
                        self.copies.push(copy);
                    }
                }
            }
            _ => {}
        }
    }
}

impl Copies {
    /// The result of probing a member's registered address from `server`.
    fn probe_original(&self, world: &World, server: MemberId, member: MemberId) -> Occupant {
        match world
            .servers
            .get(&member)
            .filter(|it| it.is_up() && world.can_connect(server, member))
        {
            Some(it) if it.paused => Occupant::Unresponsive,
            // Even and odd numbers keep originals and copies apart.
            Some(_) => Occupant::Process(2 * self.started_at.get(&member).map_or(0, |at| at.0)),
            None => Occupant::Absent,
        }
    }

    /// Lets both processes claim their id at `server`. Returns whether the copy must exit.
    fn is_duplicate(&mut self, world: &mut World, server: MemberId, copy: StartedCopy) -> bool {
        let member = copy.member;
        let now = world.local_time(server);
        let original = self.probe_original(world, server, member);
        let new =
            || PeerView { arbiter: Arbiter::new(GRACE), original_seen_at: now, accepted: None };
        let view = self.views.entry((server, member)).or_insert_with(new);
        if original != Occupant::Absent {
            view.original_seen_at = now;
        }
        let is_running =
            copy.at <= world.now && !world.network.is_offline(Endpoint::Server(server));
        let second =
            if is_running { Occupant::Process(2 * copy.at.0 + 1) } else { Occupant::Absent };
        let listed = [ORIGINAL_ADDRESS.to_owned()];
        let mut is_duplicate = false;
        for (occupant, address) in [(original, ORIGINAL_ADDRESS), (second, COPY_ADDRESS)] {
            let Occupant::Process(incarnation) = occupant else { continue };
            let addresses = view.arbiter.addresses_to_probe(&listed, &[address.to_owned()]);
            let probe = |it: String| if it == COPY_ADDRESS { (it, second) } else { (it, original) };
            let probes: Vec<_> = addresses.into_iter().map(probe).collect();
            let holder = view.arbiter.holder().map(Occupant::Process);
            let is_holder_connected = holder.is_some_and(|it| [original, second].contains(&it));
            let copy = (address == COPY_ADDRESS).then_some(copy.is_standalone);
            let is_standalone = copy == Some(true);
            let claim = Claim {
                incarnation,
                is_standalone,
                listed: &listed,
                probes: &probes,
                is_holder_connected,
            };
            // An accepted copy stays the holder until the original responds and claims its id.
            let stays_holder = copy.is_some() && view.accepted == Some(incarnation);
            let decision = view.arbiter.decide(now, &claim);
            view.accepted = decision.is_ok().then_some(incarnation).or(view.accepted);
            if !stays_holder {
                let is_original_gone = view.original_seen_at + GRACE <= now;
                world.report(&ClaimDecided { server, member, copy, is_original_gone, decision });
            }
            is_duplicate |= copy.is_some() && matches!(decision, Err(ClaimError::Duplicate { .. }));
        }
        is_duplicate
    }
}
