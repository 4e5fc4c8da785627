//! Machines that lose their volumes, and rejoin the cluster with `auto-rejoin`.
//!
//! A machine is identified by the id of the initial member that ran on it, which also serves as its
//! peer address. Each time its member is replaced, it runs a new server with a new id. On every
//! tick, a machine without a working server reads the reports of the peers that it can reach, and
//! acts as its [`Startup`] decides.
//!
//! Invariants:
//! - a volume is wiped only if the cluster can permanently do without it;
//! - any number of volumes may be unmounted, except the last one with data. If all were empty, the
//!   servers would be right to bootstrap a new cluster;
//! - at the end of the fault phase, each machine without data gets its unmounted volume back.

mod old_data;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kvraft_base::{MemberId, MemberInfo, Prng, Ticket};
use kvraft_raft::Membership;
use kvraft_replica::{
    ClientRequest, Outcome, PeerIdentity, Reply,
    policy::Replacement,
    startup::{
        self, DiskState, Founding, ListedMember, Provenance, Query, Refusal, Responses, Role,
        RunningPeer, Settings, Startup, Status,
    },
};
use kvraft_simdisk::SimDisk;

use self::old_data::OldData;
use super::tolerance::{NEEDS_DATA, is_healthy, may_wipe, spare};
use crate::{
    checks::{ChangeReport, Observed, RejoinReport, exemptions},
    network::Endpoint,
    plan::{Fault, Target},
    types::Counter,
    world::{
        Actor, CLUSTER, Caller, Lifecycle, Registration, Signal, Stage, World, first_directory,
        has_journal_damage,
    },
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |world| Some(Box::new(Machines::new(world))), ..Registration::EMPTY };

/// During the fault phase, one in this many responses to a replacement request is lost.
const RESPONSE_LOST_ONE_IN: u64 = 4;

#[derive(Debug)]
pub(crate) struct Machines {
    all: BTreeMap<MemberId, Machine>,
    /// Maps each server that joined as a replacement to the machine on which it runs.
    of_server: BTreeMap<MemberId, MemberId>,
    observed: BTreeMap<MemberId, Observed>,
    /// The old data on each server's volume.
    old_data: BTreeMap<MemberId, OldData>,
    prng: Prng,
}

#[derive(Debug)]
struct Machine {
    volume: Volume,
    /// The state machine of the machine's process.
    startup: Startup,
    /// The server that last ran on this machine. The machine uses that server's network links to
    /// query its peers.
    server: MemberId,
    /// The server whose volume is unmounted, and may come back.
    unmounted: Option<MemberId>,
    request: Option<Request>,
}

/// The contents of a machine's mounted volume.
#[derive(Debug)]
pub(crate) enum Volume {
    /// The volume holds the data of `Machine::server`.
    Data,
    Empty,
    /// The volume was empty, and the machine's initial member was started on it as if for the first
    /// time. The fields save that member's original disk, lifecycle and `filled_to_bytes`.
    Founder(SimDisk, Lifecycle, Option<u64>),
    /// The volume's data was rejected or is unusable, and counts as lost.
    Lost,
}

/// A machine's pending request to a leader to replace its old member with a new one.
#[derive(Clone, Copy, Debug)]
struct Request {
    leader: MemberId,
    ticket: Ticket,
    /// The request's index in `ChangeRequests`.
    number: usize,
    new: MemberId,
}

impl Actor for Machines {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Fault(
                item,
                ref fault @ (Fault::Wipe(target) | Fault::Unmount(target) | Fault::Remount(target)),
            ) => {
                self.inject_volume(world, item, fault, target);
            }
            Signal::VolumeLost(id) if self.all.contains_key(&self.of(id)) => {
                self.set_volume(world, self.of(id), Volume::Lost)
            }
            Signal::Stage(Stage::Quorum) => self.end_volume_faults(world),
            Signal::Stage(Stage::Recovery) => self.reconnect_all(world),
            Signal::Tick => self.step_machines(world),
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        (world.stage == Stage::Recovery && !self.have_all_rejoined(world))
            .then_some("a machine does not rejoin")
    }
}

impl Machines {
    fn new(world: &World) -> Self {
        let count = if world.config.auto_rejoin { world.config.servers } else { 0 };
        let machine = |server| {
            let startup = new_startup(server, count, DiskState::Stored);
            let volume = Volume::Data;
            let unmounted = None;
            let request = None;
            (server, Machine { volume, startup, server, unmounted, request })
        };
        let all = (1..=count).map(MemberId).map(machine).collect();
        Self {
            all,
            of_server: BTreeMap::new(),
            observed: BTreeMap::new(),
            old_data: BTreeMap::new(),
            prng: world.root.fork("machines"),
        }
    }

    fn of(&self, server: MemberId) -> MemberId {
        self.of_server.get(&server).copied().unwrap_or(server)
    }

    fn get(&mut self, machine: MemberId) -> &mut Machine {
        self.all.get_mut(&machine).expect("every server has a machine")
    }
}

fn addresses_of(machine: MemberId) -> Vec<String> {
    vec![format!("m{machine}")]
}

pub(crate) fn new_startup(machine: MemberId, machine_count: u64, disk: DiskState) -> Startup {
    let role = Role::of(usize::try_from(machine_count).unwrap_or(usize::MAX));
    let addresses = addresses_of(machine);
    let ids = (CLUSTER, machine);
    Startup::new(Settings { addresses, ids, role, auto_rejoin: true, ..Settings::default() }, disk)
}

impl Machines {
    /// Applies `wipe`, `unmount` or `remount` to the machines of the target's servers.
    fn inject_volume(&mut self, world: &mut World, item: usize, fault: &Fault, target: Target) {
        if !world.config.auto_rejoin {
            return world.notes.add(item, "had no effect: add \"set auto-rejoin yes\"");
        }
        let mut machines: Vec<_> = world.targets(target).iter().map(|id| self.of(*id)).collect();
        machines.sort_unstable();
        machines.dedup();
        for machine in machines {
            let result = match fault {
                Fault::Wipe(_) => self.wipe(world, machine),
                Fault::Unmount(_) => self.unmount(world, machine),
                _ => self.remount(world, machine),
            };
            if target != Target::All {
                world.notes.add_error(item, result);
            }
        }
    }

    /// The server whose data is on the machine's mounted volume, if it has a log and is undamaged.
    fn server_with_data(&self, world: &World, machine: MemberId) -> Option<MemberId> {
        let Machine { volume, server, .. } = &self.all[&machine];
        let has_data = world.ledger.has_log(*server)
            && is_healthy(world, *server)
            && !world.last_copy_holders().contains(server);
        (matches!(volume, Volume::Data) && has_data).then_some(*server)
    }

    /// Like `server_with_data`, but counts the exemption if only damage rules the server out.
    fn server_to_lose(
        &self,
        world: &mut World,
        machine: MemberId,
    ) -> Result<MemberId, &'static str> {
        let Machine { volume, server, .. } = &self.all[&machine];
        let has_log = matches!(volume, Volume::Data) && world.ledger.has_log(*server);
        let found = self.server_with_data(world, machine);
        found.ok_or_else(|| if has_log { spare(world, NO_DATA) } else { NO_DATA })
    }

    fn wipe(&mut self, world: &mut World, machine: MemberId) -> Result<(), &'static str> {
        let id = self.server_to_lose(world, machine)?;
        if !may_wipe(world, id) {
            return Err(spare(world, NEEDS_DATA));
        }
        world.destroy(id);
        self.set_volume(world, machine, Volume::Empty);
        Ok(())
    }

    fn unmount(&mut self, world: &mut World, machine: MemberId) -> Result<(), &'static str> {
        let id = self.server_to_lose(world, machine)?;
        let mut others = self.all.keys().filter(|other| **other != machine);
        if !others.any(|other| self.server_with_data(world, *other).is_some()) {
            return Err(spare(world, "had no effect: no other machine has data"));
        }
        // A server that has not noticed its damage would help to replace this member. A majority
        // would then have lost data.
        let has_latent_damage = world.servers.running().any(|(other, lanes)| {
            has_journal_damage(&world.servers[&other].disk) && !lanes.node.status().log_incomplete
        });
        if has_latent_damage && !may_wipe(world, id) {
            return Err(spare(world, NEEDS_DATA));
        }
        world.counts.add(Counter::VolumesUnmounted, 1);
        world.crash(id);
        world.server(id).lifecycle = Lifecycle::Destroyed;
        world.signal(Signal::MembersChanged);
        self.set_volume(world, machine, Volume::Empty);
        self.get(machine).unmounted = Some(id);
        Ok(())
    }

    /// Mounts the old volume again. It hides any data that the machine has received since.
    fn remount(&mut self, world: &mut World, machine: MemberId) -> Result<(), &'static str> {
        let Machine { volume, server, unmounted, .. } = &self.all[&machine];
        let hidden = *server;
        let id = unmounted.ok_or("had no effect: no volume is unmounted")?;
        if matches!(volume, Volume::Data) {
            if !may_wipe(world, hidden) {
                return Err(spare(
                    world,
                    "had no effect: no quorum would be left without the new volume",
                ));
            }
            world.counts.add(Counter::VolumesOutdated, 1);
            world.destroy(hidden);
        }
        self.set_volume(world, machine, Volume::Data);
        let it = self.get(machine);
        it.server = id;
        it.unmounted = None;
        world.server(id).lifecycle = Lifecycle::InUse;
        world.start(id);
        Ok(())
    }

    /// Ends the volume faults. Each machine without data is reconnected to the network, and its
    /// unmounted volume is mounted again, because the cluster may need that data.
    fn end_volume_faults(&mut self, world: &mut World) {
        for machine in self.all.keys().copied().collect::<Vec<_>>() {
            let Machine { volume, server, .. } = &self.all[&machine];
            if !matches!(volume, Volume::Data) {
                world.network.reconnect(Endpoint::Server(*server));
                // `remount` fails only if the volume was wiped. The machine then starts again with
                // an empty volume.
                match self.remount(world, machine) {
                    Ok(()) => world.counts.add(exemptions::QUORUM_NEEDS_DATA, 1),
                    Err(_) => self.set_volume(world, machine, Volume::Empty),
                }
            }
        }
    }

    /// Repairs the network of every machine. The repair of servers omits a removed member, whose
    /// machine still needs its links in order to rejoin.
    fn reconnect_all(&self, world: &mut World) {
        for Machine { server, .. } in self.all.values() {
            world.network.reconnect(Endpoint::Server(*server));
        }
    }

    /// Changes the mounted volume, and forgets the machine's pending replacement request. Mounting
    /// or wiping a volume starts a new process. If the initial member was running on an empty
    /// volume, kills it and restores its original disk.
    pub(crate) fn set_volume(&mut self, world: &mut World, machine: MemberId, volume: Volume) {
        let count = world.config.servers;
        let it = self.get(machine);
        it.request = None;
        match volume {
            Volume::Data => it.startup = new_startup(machine, count, DiskState::Stored),
            Volume::Empty => it.startup = new_startup(machine, count, DiskState::Empty),
            Volume::Founder(..) => it.startup.on_disk(DiskState::Stored),
            Volume::Lost => it.startup.on_disk(DiskState::Rejected(Provenance::default())),
        }
        if let Volume::Founder(disk, lifecycle, filled_to_bytes) =
            std::mem::replace(&mut it.volume, volume)
        {
            world.kill(machine);
            let founder = world.server(machine);
            founder.disk = disk;
            founder.lifecycle = lifecycle;
            founder.filled_to_bytes = filled_to_bytes;
        }
    }

    fn step_machines(&mut self, world: &mut World) {
        for machine in self.all.keys().copied().collect::<Vec<_>>() {
            self.reclaim_space(world, machine);
            let is_active = self.observe(world, machine);
            let Machine { startup, request, .. } = &self.all[&machine];
            let is_pending = |it: Request| world.is_pending(it.leader, it.ticket);
            if !is_active || startup.query() == Query::Skip || request.is_some_and(is_pending) {
                continue;
            }
            let responses = self.query_peers(world, machine);
            match self.get(machine).startup.decide(&responses) {
                startup::Outcome::Found(Founding::New) => self.start_founder(world, machine),
                startup::Outcome::Refuse(Refusal::Foreign(foreign)) => {
                    self.on_data_refused(world, machine, foreign, &responses);
                }
                startup::Outcome::Replace(targets) => {
                    let request = targets.into_iter().find_map(|target| {
                        self.request_replacement(
                            world,
                            machine,
                            responses.running[target.peer].identity.member,
                            target.member,
                        )
                    });
                    self.get(machine).request = request;
                }
                startup::Outcome::Start
                | startup::Outcome::Wait(_)
                | startup::Outcome::Refuse(Refusal::Removed) => {}
                decision => world.report(&RejoinReport::Unexpected { machine, decision }),
            }
        }
    }

    /// Passes the state of the machine's server to its [`Startup`]. Returns false if the process is
    /// down or paused.
    fn observe(&mut self, world: &mut World, machine: MemberId) -> bool {
        let it = &self.all[&machine];
        let member = match it.volume {
            Volume::Empty | Volume::Lost => return true,
            Volume::Founder(..) if world.servers[&machine].lifecycle != Lifecycle::DataLost => {
                self.set_volume(world, machine, Volume::Lost);
                return false;
            }
            Volume::Founder(..) => machine,
            Volume::Data => it.server,
        };
        let server = &world.servers[&member];
        let mut unused = Observed::default();
        let observed = match it.volume {
            Volume::Data => self.observed.entry(member).or_default(),
            _ => &mut unused,
        };
        let raft = server.lanes.as_ref().map(|lanes| lanes.node.raft());
        if let Some(lanes) = &server.lanes {
            let (founding, directories) = lanes.node.lineage();
            let cluster = Some(CLUSTER);
            let directories = directories.clone();
            let has_data = lanes.node.raft().last().index.0 > 0;
            observed.provenance = Provenance { cluster, founding, directories, has_data };
            observed.has_founding = lanes.machine.kv().founding() != 0;
        }
        let status = Status {
            member,
            provenance: observed.provenance.clone(),
            is_voter: raft.is_some_and(|raft| raft.members().is_voter(member)),
            has_leader: raft.is_some_and(|raft| raft.knows_leader()),
        };
        let disk = match server.lifecycle {
            Lifecycle::Retired => DiskState::Removed(status),
            _ if server.is_up() && !server.paused => DiskState::of_running(status),
            _ => return false,
        };
        self.get(machine).startup.on_disk(disk);
        true
    }

    fn can_reach(&self, world: &World, machine: MemberId, peer: MemberId) -> bool {
        let own = self.all[&machine].server;
        self.of(peer) != machine && !world.servers[&peer].paused && world.can_connect(own, peer)
    }

    pub(crate) fn query_peers(&self, world: &World, machine: MemberId) -> Responses {
        let peers = world.servers.running().filter(|(id, _)| self.can_reach(world, machine, *id));
        let running = peers.map(|(id, lanes)| {
            let raft = lanes.node.raft();
            let (founding, directories) = lanes.node.lineage();
            let mut identity = PeerIdentity {
                member: id,
                founding,
                is_founder: id.0 <= world.config.servers,
                is_empty: raft.last().index.0 == 0,
                is_current_leader: lanes.node.is_current_leader(),
                directories: directories.clone(),
                ..PeerIdentity::default()
            };
            if world.servers[&id].lifecycle != Lifecycle::DataLost {
                identity.directories.insert(id, first_directory(id));
            }
            let mut members = ListedMember::all(&raft.own_status().membership.members);
            // Initial members have no recorded address.
            for founder in members.iter_mut().filter(|it| it.id.0 <= world.config.servers) {
                founder.info.peer_addresses = addresses_of(founder.id);
            }
            let address = addresses_of(self.of(id)).concat();
            RunningPeer { address, cluster: CLUSTER, identity, members }
        });
        Responses { running: running.collect(), ..Responses::default() }
    }

    /// Starts the machine's initial member on an empty volume, as at the cluster's first start.
    fn start_founder(&mut self, world: &mut World, machine: MemberId) {
        world.counts.add(Counter::EmptyFounders, 1);
        let founder = &world.servers[&machine];
        let volume =
            Volume::Founder(founder.disk.clone(), founder.lifecycle, founder.filled_to_bytes);
        self.set_volume(world, machine, volume);
        if world.empty_disk(machine) {
            world.server(machine).lifecycle = Lifecycle::DataLost;
            world.start(machine);
        }
    }

    /// Asks `to` to replace the member `old`. Returns `None` if it refuses.
    fn request_replacement(
        &mut self,
        world: &mut World,
        machine: MemberId,
        to: MemberId,
        old: MemberId,
    ) -> Option<Request> {
        // If the old server is down, notify its peers now. A real connection to a dead process
        // would time out even if the peer never received its close.
        if world.servers.get(&old).is_some_and(|server| !server.is_up()) {
            world.network.reconnect(Endpoint::Server(old));
            world.on_links_broken(old);
        }
        let status = world.servers.lanes(to)?.node.status();
        let members = &status.membership.members;
        let mut info: MemberInfo = members.info(old).cloned().unwrap_or_default();
        if old.0 <= world.config.servers {
            info.peer_addresses = addresses_of(old);
        }
        let is_connected = |peer| world.is_settled_link(to, peer, Duration::ZERO);
        let replacement =
            Replacement { member: old, info: &info, addresses: &addresses_of(machine) };
        let version = world.servers.lanes(to)?.machine.kv().cluster_version();
        let (new, changes) = replacement.plan(&status, version, is_connected).ok()?;
        world.report(&RejoinReport::Replacing { leader: to, old, members: Arc::clone(members) });
        world.trace_server(to, "rejoin", new.0, || format!("replaces {old} with {new}"));
        world.record_world("Rejoin", format_args!("server{to} replaces {old} with {new}"));
        let number = ChangeReport::send(world, &changes);
        let ticket = world.ticket(to, move |world, reply| {
            world.later(Duration::ZERO, move |it: &mut Self, world| {
                reply
                    .into_iter()
                    .for_each(|reply| it.on_replacement_reply(world, machine, to, reply));
            });
        });
        world.submit(to, ticket, ClientRequest::ChangeMembers(changes), Caller::default());
        Some(Request { leader: to, ticket, number, new })
    }

    fn on_replacement_reply(
        &mut self,
        world: &mut World,
        machine: MemberId,
        from: MemberId,
        reply: Reply,
    ) {
        let request = &mut self.get(machine).request;
        let request = request.take_if(|it| (it.leader, it.ticket) == (from, reply.ticket));
        let Some(Request { number, new, .. }) = request else { return };
        world.report(&ChangeReport::Ended(number, reply.outcome.clone()));
        let Outcome::Changed(Ok(membership)) = reply.outcome else { return };
        let is_lost = world.stage == Stage::Faults && self.prng.chance(1, RESPONSE_LOST_ONE_IN);
        if !is_lost && self.can_reach(world, machine, from) {
            self.rejoin(world, machine, new, &membership);
        }
    }

    /// Sets the machine's data aside, and starts the new member.
    fn rejoin(
        &mut self,
        world: &mut World,
        machine: MemberId,
        new: MemberId,
        membership: &Membership,
    ) {
        let old = self.all[&machine].server;
        let members = &membership.members;
        world.report(&RejoinReport::Rejoining { old, new, members: Arc::clone(members) });
        world.counts.add(Counter::Rejoins, 1);
        world.retire(old);
        if matches!(self.all[&machine].volume, Volume::Data) {
            world.counts.add(Counter::OldDataSetAside, 1);
            self.set_aside(world, old, new);
        }
        self.set_volume(world, machine, Volume::Data);
        self.get(machine).server = new;
        self.of_server.insert(new, machine);
        world.set_up(new, members);
    }

    /// Whether every machine runs a voter.
    pub(crate) fn have_all_rejoined(&self, world: &World) -> bool {
        let (_, members) = world.ledger.committed_members();
        let is_voter =
            |it: &Machine| matches!(it.volume, Volume::Data) && members.is_voter(it.server);
        self.all.values().all(is_voter)
    }
}

const NO_DATA: &str = "had no effect: the machine has no log, or its disk is damaged";
