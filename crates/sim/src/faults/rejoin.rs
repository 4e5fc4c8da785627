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

#[cfg(test)]
mod founding_tests;
mod old_data;

use std::collections::BTreeMap;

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
use crate::{
    checks::change_requests::ConfigStep,
    types::violation::Check,
    world::{
        CLUSTER, World,
        members::first_directory,
        server::{Lifecycle, Waiter},
    },
};
use crate::{
    network::Endpoint,
    plan::{Fault, Target},
};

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

/// A server's data, as last seen while the server was running.
#[derive(Debug, Default)]
struct Observed {
    provenance: Provenance,
    /// Whether its applied state has the cluster's founding id.
    has_founding: bool,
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
enum Volume {
    /// The volume holds the data of `Machine::server`.
    Data,
    Empty,
    /// The volume was empty, and the machine's initial member was started on it as if for the first
    /// time. The fields save that member's original disk and lifecycle, to be restored later.
    Founder(SimDisk, Lifecycle),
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

impl Machines {
    pub(crate) fn new(count: u64, root: &Prng) -> Self {
        let machine = |server| {
            let startup = new_startup(server, count, DiskState::Stored);
            let (volume, unmounted, request) = (Volume::Data, None, None);
            (server, Machine { volume, startup, server, unmounted, request })
        };
        let all = (1..=count).map(MemberId).map(machine).collect();
        Self {
            all,
            of_server: BTreeMap::new(),
            observed: BTreeMap::new(),
            old_data: BTreeMap::new(),
            prng: root.fork("machines"),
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

fn new_startup(machine: MemberId, machine_count: u64, disk: DiskState) -> Startup {
    let role = if machine_count > 1 { Role::Founder } else { Role::SoleFounder };
    let (addresses, ids) = (addresses_of(machine), (CLUSTER, machine));
    Startup::new(Settings { addresses, ids, role, auto_rejoin: true, ..Settings::default() }, disk)
}

impl World {
    /// Applies `wipe`, `unmount` or `remount` to the machines of the target's servers.
    pub(crate) fn inject_volume(&mut self, item: usize, fault: &Fault, target: Target) {
        if !self.config.auto_rejoin {
            return self.plan_notes.add(item, "had no effect: add \"set auto-rejoin yes\"");
        }
        let mut machines: Vec<_> =
            self.targets(target).iter().map(|id| self.machines.of(*id)).collect();
        machines.sort_unstable();
        machines.dedup();
        for machine in machines {
            let result = match fault {
                Fault::Wipe(_) => self.wipe(machine),
                Fault::Unmount(_) => self.unmount(machine),
                _ => self.remount(machine),
            };
            if target != Target::All {
                self.plan_notes.add_error(item, result);
            }
        }
    }

    /// The server whose data is on the machine's mounted volume, if it has a log and is undamaged.
    fn server_with_data(&self, machine: MemberId) -> Option<MemberId> {
        let Machine { volume, server, .. } = &self.machines.all[&machine];
        let has_data = self.checks.has_log(*server) && self.is_healthy(*server);
        (matches!(volume, Volume::Data) && has_data).then_some(*server)
    }

    /// Whether a quorum remains without this server, even if the learners are promoted.
    pub(crate) fn may_wipe(&self, id: MemberId) -> bool {
        let counts = |it| it != id && self.servers.contains_key(&it) && self.is_healthy(it);
        self.reachable_members(None).iter().all(|members| {
            let mut promoted = members.draft();
            promoted.voters.extend(std::mem::take(&mut promoted.learners).into_keys());
            members.is_quorum(counts) && promoted.finish().is_ok_and(|it| it.is_quorum(counts))
        })
    }

    fn wipe(&mut self, machine: MemberId) -> Result<(), &'static str> {
        let id = self.server_with_data(machine).ok_or(NO_DATA)?;
        if !self.may_wipe(id) {
            return Err("had no effect: no quorum would be left without this server's data");
        }
        self.destroy(id);
        self.set_volume(machine, Volume::Empty);
        Ok(())
    }

    fn unmount(&mut self, machine: MemberId) -> Result<(), &'static str> {
        let id = self.server_with_data(machine).ok_or(NO_DATA)?;
        let mut others = self.machines.all.keys().filter(|other| **other != machine);
        if !others.any(|other| self.server_with_data(*other).is_some()) {
            return Err("had no effect: no other machine has data");
        }
        self.sometimes.volumes_unmounted += 1;
        self.crash(id);
        self.server(id).lifecycle = Lifecycle::Destroyed;
        self.repoint_clients();
        self.set_volume(machine, Volume::Empty);
        self.machines.get(machine).unmounted = Some(id);
        Ok(())
    }

    /// Mounts the old volume again. It hides any data that the machine has received since.
    fn remount(&mut self, machine: MemberId) -> Result<(), &'static str> {
        let Machine { volume, server, unmounted, .. } = &self.machines.all[&machine];
        let (hidden, id) = (*server, unmounted.ok_or("had no effect: no volume is unmounted")?);
        if matches!(volume, Volume::Data) {
            if !self.may_wipe(hidden) {
                return Err("had no effect: no quorum would be left without the new volume");
            }
            self.sometimes.volumes_outdated += 1;
            self.destroy(hidden);
        }
        self.set_volume(machine, Volume::Data);
        let it = self.machines.get(machine);
        (it.server, it.unmounted) = (id, None);
        self.server(id).lifecycle = Lifecycle::InUse;
        self.start(id);
        Ok(())
    }

    /// Ends the volume faults. Each machine without data is reconnected to the network, and its
    /// unmounted volume is mounted again, because the cluster may need that data.
    pub(crate) fn end_volume_faults(&mut self) {
        for machine in self.machines.all.keys().copied().collect::<Vec<_>>() {
            let Machine { volume, server, .. } = &self.machines.all[&machine];
            if !matches!(volume, Volume::Data) {
                self.network.reconnect(Endpoint::Server(*server));
                // `remount` fails only if the volume was wiped. The machine then starts again with
                // an empty volume.
                if self.remount(machine).is_err() {
                    self.set_volume(machine, Volume::Empty);
                }
            }
        }
    }

    /// Changes the mounted volume, and forgets the machine's pending replacement request. Mounting
    /// or wiping a volume starts a new process. If the initial member was running on an empty
    /// volume, kills it and restores its original disk.
    fn set_volume(&mut self, machine: MemberId, volume: Volume) {
        let (count, it) = (self.config.servers, self.machines.get(machine));
        it.request = None;
        match volume {
            Volume::Data => it.startup = new_startup(machine, count, DiskState::Stored),
            Volume::Empty => it.startup = new_startup(machine, count, DiskState::Empty),
            Volume::Founder(..) => it.startup.on_disk(DiskState::Stored),
            Volume::Lost => it.startup.on_disk(DiskState::Rejected(Provenance::default())),
        }
        if let Volume::Founder(disk, lifecycle) = std::mem::replace(&mut it.volume, volume) {
            self.kill(machine);
            let founder = self.server(machine);
            (founder.disk, founder.lifecycle) = (disk, lifecycle);
        }
    }

    /// Handles an initial member that never had a log entry, and exits because its peers consider
    /// its disk replaced. Its data counts as lost, so its machine must rejoin as a new member.
    pub(crate) fn on_founder_too_late(&mut self, id: MemberId) {
        self.destroy(id);
        self.set_volume(id, Volume::Lost);
    }

    /// Destroys a server whose last vote is unreadable. With `auto-rejoin`, its machine rejoins as
    /// a new member.
    pub(crate) fn on_journal_end_unreadable(&mut self, id: MemberId) {
        self.destroy(id);
        let machine = self.machines.of(id);
        if self.config.auto_rejoin && self.machines.all.contains_key(&machine) {
            self.set_volume(machine, Volume::Lost);
        }
    }

    pub(crate) fn step_machines(&mut self) {
        for machine in self.machines.all.keys().copied().collect::<Vec<_>>() {
            self.reclaim_space(machine);
            let is_active = self.observe(machine);
            let Machine { startup, request, .. } = &self.machines.all[&machine];
            let is_pending =
                |it: Request| self.servers[&it.leader].tickets.contains_key(&it.ticket);
            if !is_active || startup.query() == Query::Skip || request.is_some_and(is_pending) {
                continue;
            }
            let responses = self.query_peers(machine);
            match self.machines.get(machine).startup.decide(&responses) {
                startup::Outcome::Found(Founding::New) => self.start_founder(machine),
                startup::Outcome::Refuse(Refusal::Foreign(foreign)) => {
                    self.on_data_refused(machine, foreign, &responses);
                }
                startup::Outcome::Replace(targets) => {
                    let request = targets.into_iter().find_map(|(at, old)| {
                        self.request_replacement(
                            machine,
                            responses.running[at].identity.member,
                            old,
                        )
                    });
                    self.machines.get(machine).request = request;
                }
                startup::Outcome::Start
                | startup::Outcome::Wait(_)
                | startup::Outcome::Refuse(Refusal::Removed) => {}
                other => {
                    let detail = format!("machine {machine} decides on {other:?}");
                    self.checks.fail(Check::RejoinIsSafe, detail);
                }
            }
        }
    }

    fn retire(&mut self, id: MemberId) {
        if self.servers[&id].lifecycle == Lifecycle::InUse {
            self.kill(id);
            self.server(id).lifecycle = Lifecycle::Retired;
        }
    }

    /// Passes the state of the machine's server to its [`Startup`]. Returns false if the process is
    /// down or paused.
    fn observe(&mut self, machine: MemberId) -> bool {
        let it = &self.machines.all[&machine];
        let member = match it.volume {
            Volume::Empty | Volume::Lost => return true,
            Volume::Founder(..) if self.servers[&machine].lifecycle != Lifecycle::DataLost => {
                self.set_volume(machine, Volume::Lost);
                return false;
            }
            Volume::Founder(..) => machine,
            Volume::Data => it.server,
        };
        let (server, mut unused) = (&self.servers[&member], Observed::default());
        let observed = match it.volume {
            Volume::Data => self.machines.observed.entry(member).or_default(),
            _ => &mut unused,
        };
        let raft = server.lanes.as_ref().map(|lanes| lanes.node.raft());
        if let Some(lanes) = &server.lanes {
            let (founding, directories) = lanes.node.lineage();
            let (cluster, directories) = (Some(CLUSTER), directories.clone());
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
        self.machines.get(machine).startup.on_disk(disk);
        true
    }

    fn can_reach(&self, machine: MemberId, peer: MemberId) -> bool {
        let own = self.machines.all[&machine].server;
        let (here, there) = (Endpoint::Server(own), Endpoint::Server(peer));
        self.machines.of(peer) != machine
            && !self.servers[&peer].paused
            && self.network.is_open(here, there)
            && self.network.is_open(there, here)
    }

    fn query_peers(&self, machine: MemberId) -> Responses {
        let peers = self.servers.running().filter(|(id, _)| self.can_reach(machine, *id));
        let running = peers.map(|(id, lanes)| {
            let (raft, (founding, directories)) = (lanes.node.raft(), lanes.node.lineage());
            let mut identity = PeerIdentity {
                member: id,
                founding,
                is_founder: id.0 <= self.config.servers,
                is_empty: raft.last().index.0 == 0,
                is_current_leader: lanes.node.is_current_leader(),
                directories: directories.clone(),
                ..PeerIdentity::default()
            };
            if self.servers[&id].lifecycle != Lifecycle::DataLost {
                identity.directories.insert(id, first_directory(id));
            }
            let mut members = ListedMember::all(&raft.own_status().membership.members);
            // Initial members have no recorded address.
            for founder in members.iter_mut().filter(|it| it.id.0 <= self.config.servers) {
                founder.info.peer_addresses = addresses_of(founder.id);
            }
            let address = addresses_of(self.machines.of(id)).concat();
            RunningPeer { address, cluster: CLUSTER, identity, members }
        });
        Responses { running: running.collect(), ..Responses::default() }
    }

    /// Starts the machine's initial member on an empty volume, as at the cluster's first start.
    fn start_founder(&mut self, machine: MemberId) {
        self.sometimes.empty_founders += 1;
        let founder = &self.servers[&machine];
        let volume = Volume::Founder(founder.disk.clone(), founder.lifecycle);
        self.set_volume(machine, volume);
        if self.empty_disk(machine) {
            self.server(machine).lifecycle = Lifecycle::DataLost;
            self.start(machine);
        }
    }

    /// Asks `to` to replace the member `old`. Returns `None` if it refuses.
    fn request_replacement(
        &mut self,
        machine: MemberId,
        to: MemberId,
        old: MemberId,
    ) -> Option<Request> {
        // If the old server is down, notify its peers now. A real connection to a dead process
        // would time out even if the peer never received its close.
        if self.servers.get(&old).is_some_and(|server| !server.is_up()) {
            self.network.reconnect(Endpoint::Server(old));
            self.on_links_broken(old);
        }
        let status = self.servers.lanes(to)?.node.status();
        let members = &status.membership.members;
        let mut info: MemberInfo = members.info(old).cloned().unwrap_or_default();
        if old.0 <= self.config.servers {
            info.peer_addresses = addresses_of(old);
        }
        let is_connected = |peer| self.is_settled_link(to, peer, std::time::Duration::ZERO);
        let replacement =
            Replacement { member: old, info: &info, addresses: &addresses_of(machine) };
        let version = self.servers.lanes(to)?.machine.kv().cluster_version();
        let (new, changes) = replacement.plan(&status, version, is_connected).ok()?;
        if !members.is_quorum(|id| id != old && (id == to || is_connected(id))) {
            let detail = format!("leader {to} replaces member {old} of {members} without a quorum");
            self.checks.fail(Check::RejoinIsSafe, detail);
        }
        self.trace_server(to, "rejoin", new.0, || format!("replaces {old} with {new}"));
        self.record_world("Rejoin", format_args!("server{to} replaces {old} with {new}"));
        let number = self.operators.change_requests.on_sent(&changes);
        let ticket = self.server(to).ticket(Waiter::Machine(machine));
        self.submit_request(to, ticket, ClientRequest::ChangeMembers(changes));
        Some(Request { leader: to, ticket, number, new })
    }

    pub(crate) fn on_replacement_reply(
        &mut self,
        machine: MemberId,
        from: MemberId,
        reply: &Reply,
    ) {
        let request = &mut self.machines.get(machine).request;
        let request = request.take_if(|it| (it.leader, it.ticket) == (from, reply.ticket));
        let Some(Request { number, new, .. }) = request else { return };
        match &reply.outcome {
            Outcome::Changed(Ok(membership)) => {
                self.operators.change_requests.on_done(number, membership);
                let is_lost = !self.second_phase.has_begun()
                    && self.machines.prng.chance(1, RESPONSE_LOST_ONE_IN);
                if !is_lost && self.can_reach(machine, from) {
                    self.rejoin(machine, new, membership);
                }
            }
            Outcome::Changed(Err(_)) | Outcome::Failed(_) => {
                self.checks.report(self.operators.change_requests.on_refused(number));
            }
            _ => {}
        }
    }

    /// Sets the machine's data aside, and starts the new member.
    fn rejoin(&mut self, machine: MemberId, new: MemberId, membership: &Membership) {
        let old = self.machines.all[&machine].server;
        // There is no need to check here that this membership is committed, because
        // `ChangeRequests::judge` does so at the end of the run.
        let members = &membership.members;
        if members.contains(old) || self.servers.contains_key(&new) {
            let detail = format!(
                "server {old} rejoins as {new}, but that id was used before, or the old member is \
                 still in {members}"
            );
            return self.checks.fail(Check::RejoinIsSafe, detail);
        }
        self.sometimes.rejoins += 1;
        self.retire(old);
        if matches!(self.machines.all[&machine].volume, Volume::Data) {
            self.set_aside(old, new);
        }
        self.set_volume(machine, Volume::Data);
        self.machines.get(machine).server = new;
        self.machines.of_server.insert(new, machine);
        self.set_up(new, members);
    }

    /// Checks that a voter is replaced only while no other member is joining.
    pub(crate) fn check_replacement(&mut self, step: &ConfigStep) {
        let ConfigStep { before, next, position } = step;
        if next.voters().len() < before.voters().len() && !before.learners().is_empty() {
            let detail = format!("{before} becomes {next} at {position}: two members join at once");
            self.checks.fail(Check::RejoinIsSafe, detail);
        }
    }

    /// Whether every machine runs a voter.
    pub(crate) fn have_all_rejoined(&self) -> bool {
        let (_, members) = self.checks.committed_members();
        let is_voter =
            |it: &Machine| matches!(it.volume, Volume::Data) && members.is_voter(it.server);
        self.machines.all.values().all(is_voter)
    }
}

const NO_DATA: &str = "had no effect: the machine has no log, or its disk is damaged";
