//! Ends the fault phase. First a majority is repaired while the other servers stay broken, and
//! later all servers.
//!
//! Transient faults heal by chance and hide bugs that a permanent fault exposes: a server that
//! receives nothing and forces repeated elections, or a leader that does not notice that its
//! messages are lost.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::{MemberId, Prng, majority};
use kvraft_replica::LaneId;

use super::tolerance::{is_healthy, reachable_members};
use crate::{
    checks::exemptions,
    clock::RATE_PPM,
    network::{Endpoint, Partition},
    plan::named_enum,
    types::Counter,
    wording::plain,
    workloads::Clients,
    world::{Actor, Lifecycle, Registration, Repairs, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| Some(Box::new(Repair(world.root.fork("repair")))),
    ..Registration::EMPTY
};

named_enum! {
    /// The permanent fault of a server.
    #[derive(Clone, Copy, Debug)]
    enum Fate;
    /// The process is down.
    Down: "Down",
    /// The process is paused.
    Paused: "Paused",
    /// The server is fully disconnected.
    Cut: "Cut",
    /// The server receives nothing from its peers.
    Deaf: "Deaf",
    /// The server's peers receive nothing from it.
    Mute: "Mute",
    /// Some of the server's links are blocked in one direction.
    OneWay: "OneWay",
    /// The server is repeatedly disconnected and reconnected.
    Flapping: "Flapping",
    /// The disk is very slow.
    Slow: "Slow",
    /// The disk hangs.
    Hung: "Hung",
    /// The server keeps its faults from the fault phase, except link faults. Its `TableLane` or
    /// `MachineLane` may also hang.
    Left: "Left",
}

/// The latency multiplier of a slow disk.
const SLOWNESS: u64 = 50;

struct Repair(Prng);

impl Actor for Repair {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match signal {
            Signal::Stage(Stage::Quorum) => self.repair_majority(world),
            Signal::Stage(Stage::Recovery) => {
                heal_links(world);
                world.repairs = Repairs::default();
                world.server_ids().into_iter().for_each(|id| mend(world, id));
            }
            Signal::Tick => abandon_stranded_founders(world),
            _ => {}
        }
    }
}

impl Repair {
    fn repair_majority(&mut self, world: &mut World) {
        world.find_repaired();
        let members = world.members_in_use();
        let leader = world.leader();
        let able = members.iter().filter(|id| !world.may_wait_for_others(**id)).count();
        let mut repaired = if world.config.leave_broken && members.len() / 2 < able {
            self.draw_majority(world, &members)
        } else {
            world.counts.add_if(exemptions::QUORUM_NEEDS_DATA, world.config.leave_broken);
            members.iter().copied().collect()
        };
        for id in world.last_copy_holders() {
            world.counts.add_if(exemptions::QUORUM_NEEDS_DATA, repaired.insert(id));
        }
        add_needed(world, &mut repaired);
        heal_links(world);
        for id in world.server_ids() {
            if repaired.contains(&id) {
                mend(world, id);
            } else if members.contains(&id) {
                // Hang the leader's disk more often, because the cluster depends on it most.
                let hangs = leader == Some(id) && self.0.chance(1, 3);
                let fate =
                    if hangs { &Fate::Hung } else { self.0.pick(Fate::ALL).expect("not empty") };
                self.leave(world, id, *fate);
            }
        }
        world.repairs.repaired = repaired;
    }

    /// Picks a majority, if possible including a server to which a client is pinned.
    fn draw_majority(&mut self, world: &mut World, servers: &[MemberId]) -> BTreeSet<MemberId> {
        let count = servers.len() as u64;
        let wanted = self.0.between(count / 2 + 1, count);
        let mut homes = world.with(|clients: &mut Clients, _| clients.homes());
        homes.retain(|home| servers.contains(home));
        let mut repaired: BTreeSet<MemberId> = self.0.pick(&homes).copied().into_iter().collect();
        while (repaired.len() as u64) < wanted {
            repaired.extend(self.0.pick(servers));
        }
        // A server with a damaged disk may need its peers before it can count toward a quorum, so
        // also repair a majority of undamaged servers.
        let sound = || {
            servers
                .iter()
                .filter(|id| !world.servers[id].lacks_data() && !world.may_wait_for_others(**id))
        };
        for id in sound() {
            if sound().filter(|id| repaired.contains(id)).count() > servers.len() / 2 {
                break;
            }
            repaired.insert(*id);
        }
        world.counts.add_if(exemptions::QUORUM_NEEDS_DATA, repaired.len() as u64 > wanted);
        repaired
    }

    fn leave(&mut self, world: &mut World, id: MemberId, fate: Fate) {
        world.counts.add(Counter::LeftUnrepaired, 1);
        world.trace.record(world.now, None, "leave", id.0, || format!("s{id} {}", plain(&fate)));
        world.record_world("LeftBroken", format_args!("server{id} {fate}"));
        let servers = world.server_ids();
        match fate {
            Fate::Down => world.kill(id),
            Fate::Paused => world.pause(id),
            Fate::Cut => world.disconnect(id),
            Fate::Deaf => world.network.partition(&Partition::Deaf(id), &servers),
            Fate::Mute => world.network.partition(&Partition::Mute(id), &servers),
            Fate::OneWay => {
                world.repairs.is_partial = true;
                for peer in servers.into_iter().filter(|peer| *peer != id) {
                    let here = Endpoint::Server(id);
                    let there = Endpoint::Server(peer);
                    if let Some((from, to)) =
                        self.0.one_of(&[Some((here, there)), Some((there, here)), None])
                    {
                        world.network.block(from, to);
                    }
                }
            }
            Fate::Flapping => self.flap(world, id),
            Fate::Slow => world.servers[&id].disk.set_slowness(SLOWNESS),
            Fate::Hung => world.set_disk_hangs(id, true),
            Fate::Left => world.set_hung_lane(
                id,
                self.0.one_of(&[None, Some(LaneId::Table), Some(LaneId::Machine)]),
            ),
        }
    }

    /// Toggles the connectivity of a server, and schedules the next toggle.
    fn flap(&mut self, world: &mut World, id: MemberId) {
        if world.stage >= Stage::Recovery {
            return;
        }
        if world.network.is_offline(Endpoint::Server(id)) {
            world.reconnect(id);
        } else {
            world.disconnect(id);
        }
        let pause = self.0.duration(Duration::from_millis(20), Duration::from_secs(1));
        world.later(pause, move |it: &mut Self, world| it.flap(world, id));
    }
}

/// Adds the servers that must also be repaired after the fault phase: a quorum of every
/// configuration that may still become active, and the learners that may be promoted.
fn add_needed(world: &World, repaired: &mut BTreeSet<MemberId>) {
    let reachable = reachable_members(world, None);
    // A server with a damaged table can still vote, so it is added to `repaired` too if the healthy
    // servers alone do not form a quorum.
    let is_able =
        |id: &MemberId| world.servers.get(id).is_some_and(|it| it.lifecycle == Lifecycle::InUse);
    let is_sound = |id: &MemberId| is_able(id) && is_healthy(world, *id);
    for members in &reachable {
        let promoted = members.learners().iter().filter(|learner| learner.promote);
        repaired.extend(promoted.map(|learner| learner.id).filter(is_able));
    }
    for members in &reachable {
        let (sound, others): (Vec<_>, Vec<_>) =
            members.ids().into_iter().filter(is_able).partition(is_sound);
        for id in sound.into_iter().chain(others) {
            let counts = |id: MemberId| repaired.contains(&id) && is_able(&id);
            if members.is_quorum(|id| counts(id) && is_sound(&id))
                || !is_sound(&id) && members.is_quorum(counts)
            {
                break;
            }
            repaired.insert(id);
        }
    }
}

fn heal_links(world: &mut World) {
    world.trace.record(world.now, None, "heal", 0, String::new);
    world.record_world("Heal", "no more faults from the plan");
    world.heal_links();
}

/// Clears all faults of a server and starts it. A server whose disk has lost acknowledged state is
/// started too, to check that the cluster rejects it.
fn mend(world: &mut World, id: MemberId) {
    // After a power loss between two steps, the process would end only after this repair.
    if world.servers[&id].disk.has_lost_power() {
        world.crash(id);
    }
    let now = world.now;
    let server = world.server(id);
    if !matches!(server.lifecycle, Lifecycle::InUse | Lifecycle::DataLost) {
        return;
    }
    server.disk.clear_crash_point();
    server.disk.mend();
    server.clock.set_rate(now, RATE_PPM);
    let was_filled = server.filled_to_bytes.take().is_some();
    world.counts.add(exemptions::FOREIGN_FILES, was_filled.into());
    world.impose_conditions(id);
    world.network.reconnect(Endpoint::Server(id));
    world.set_disk_hangs(id, false);
    world.set_hung_lane(id, None);
    world.resume(id);
    world.on_clock_changed(id);
    world.start(id);
    world.connect_all();
}

fn awaits_admission(world: &World, id: MemberId) -> bool {
    world.servers.lanes(id).is_some_and(|it| it.node.raft().awaits_admission())
}

/// Acts as the operator, who gives up an initial member that cannot be admitted to the running
/// cluster. Too few other initial members are left to confirm that it has never voted with another
/// disk, so it is right to keep waiting. With `auto-rejoin`, it must replace itself.
fn abandon_stranded_founders(world: &mut World) {
    if world.config.auto_rejoin || world.ledger.agreed().is_empty() {
        return;
    }
    let founders = (1..=world.config.servers).map(MemberId);
    for id in founders.clone() {
        if world.ledger.has_log(id) || !awaits_admission(world, id) {
            continue;
        }
        let members = world.members_in_use();
        let count = founders.clone().count();
        let can_confirm = |peer: &MemberId| {
            // With `all-founders`, a peer that awaits admission itself confirms nothing.
            let counts = !world.config.all_founders || !awaits_admission(world, *peer);
            *peer != id && members.contains(peer) && world.repairs.is_repaired(*peer) && counts
        };
        if members.contains(&id)
            && founders.clone().filter(can_confirm).count() <= count - majority(count)
        {
            world.trace_server(id, "abandon", id.0, String::new);
            world.counts.add(exemptions::STRANDED_FOUNDER, 1);
            world.destroy(id);
        }
    }
}
