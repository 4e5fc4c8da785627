//! Two clusters with equal cluster and member ids, whose connections are misrouted.
//!
//! Each seed draws the member lists, starts, restarts, routes and writes. Servers are whole replicas
//! on simulated disks, and connect through the same checks as the real transport.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{
    ClusterId, EntryKind, Instant, MemberId, MemberInfo, Members, MembersDraft, Position, Prng,
    Ticket,
};
use kvraft_kv::{Command, Origin, PutRequest, Request, Versions};
use kvraft_raft::Config;
use kvraft_replica::{
    ClientRequest, Contact, JournalIn, LaneOutput, MachineIn, MachineOptions, NodeIn, NodeOptions,
    Now, OpenOptions, PeerIdentity, Replica, SNAPSHOT_CHUNK_BYTES, TableIn, Verdict,
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, Options};

const MEMBERS: [MemberId; 3] = [MemberId(1), MemberId(2), MemberId(3)];
const TICK: Duration = Duration::from_millis(10);
const TICKS_PER_DIAL: u64 = 10;
const PHASE_COUNT: usize = 12;

/// A server: its cluster (0 or 1) and its member id.
type ServerId = (usize, MemberId);

/// How the two clusters' member lists relate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lists {
    Disjoint,
    /// Both clusters list the same address for member 3.
    OneShared,
    /// The same host names in two networks.
    Equal,
}

struct Process {
    replica: Replica,
    incarnation: u64,
    node: Vec<NodeIn>,
    journal: Vec<JournalIn>,
    machine: Vec<MachineIn>,
    table: Vec<TableIn>,
}

struct World {
    prng: Prng,
    lists: Lists,
    /// Whether the handshake compares identities. Without that, the checks below must fail.
    is_checked: bool,
    /// A clock that stands still gives both clusters the same founding id, as one backup does.
    is_wall_clock_frozen: bool,
    now: Instant,
    disks: BTreeMap<ServerId, SimDisk>,
    processes: BTreeMap<ServerId, Process>,
    /// The server that a dial of a member reaches, where that is the other cluster's.
    misroutes: BTreeMap<(ServerId, MemberId), ServerId>,
    /// Open connections, by dialer and dialed member.
    links: BTreeMap<(ServerId, MemberId), ServerId>,
    ticket: u64,
    refused_count: u64,
}

fn servers() -> impl Iterator<Item = ServerId> {
    [0, 1].into_iter().flat_map(|cluster| MEMBERS.map(|member| (cluster, member)))
}

fn dials() -> impl Iterator<Item = (ServerId, MemberId)> {
    servers().flat_map(|from| MEMBERS.map(|to| (from, to))).filter(|(from, to)| from.1 != *to)
}

fn key_of(cluster: usize) -> Bytes {
    Bytes::from(format!("cluster {cluster}"))
}

impl World {
    fn new(seed: u64, is_checked: bool) -> Self {
        let mut prng = Prng::new(seed);
        Self {
            lists: prng.one_of(&[Lists::Disjoint, Lists::OneShared, Lists::Equal]),
            is_wall_clock_frozen: prng.chance(1, 2),
            prng,
            is_checked,
            now: Instant(1_000_000_000),
            disks: BTreeMap::new(),
            processes: BTreeMap::new(),
            misroutes: BTreeMap::new(),
            links: BTreeMap::new(),
            ticket: 0,
            refused_count: 0,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..PHASE_COUNT {
            for id in servers() {
                match self.processes.contains_key(&id) {
                    false if self.prng.chance(2, 5) => self.start(id),
                    true if self.prng.chance(1, 8) => self.stop(id),
                    _ => {}
                }
            }
            self.draw_misroutes();
            let ticks = self.prng.between(20, 300);
            self.advance(ticks, true)?;
        }
        self.misroutes.clear();
        for id in servers() {
            if !self.processes.contains_key(&id) {
                self.start(id);
            }
        }
        self.advance(800, true)?;
        self.advance(200, false)?;
        self.check_convergence()
    }

    fn members(&self, cluster: usize) -> Members {
        let info = |id: MemberId| {
            let is_shared =
                self.lists == Lists::Equal || (self.lists == Lists::OneShared && id == MemberId(3));
            let address = format!("host-{}-{id}:2380", if is_shared { 0 } else { cluster });
            (id, MemberInfo { peer_addresses: vec![address], ..MemberInfo::default() })
        };
        let (voters, infos) = (MEMBERS.into(), MEMBERS.map(info).into());
        let draft = MembersDraft { voters, infos, id_max: MemberId(3), ..MembersDraft::default() };
        draft.finish().expect("three voters are a cluster")
    }

    fn clock(&self) -> Now {
        let wall_ms = if self.is_wall_clock_frozen { 1 } else { self.now.0 / 1_000_000 };
        Now { instant: self.now, wall_ms }
    }

    fn start(&mut self, id: ServerId) {
        let cluster = ClusterId(1);
        let disk = self.disks.get(&id).map(SimDisk::reboot).unwrap_or_else(|| {
            let (members, directory) = (self.members(id.0), self.prng.next_u64() | 1);
            let disk = SimDisk::new("disk", DiskCosts::FREE);
            let identity = Identity { cluster, member: id.1, members, directory };
            kvraft_store::format(&disk, &identity).expect("the disk is new");
            disk
        });
        // Small bounds, so that late starters need snapshots.
        let options = OpenOptions {
            raft: Config::new(id.1),
            store: Options { segment_size_bytes: 4 << 10, ..Options::default() },
            node: NodeOptions { retain_count: 0, ..NodeOptions::default() },
            machine: MachineOptions { checkpoint_size_bytes: 8 << 10, ..Default::default() },
            snapshot_chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            watch: kvraft_kv::WatchOptions::default(),
            versions: Versions::OF_BUILD,
            cluster,
            incarnation: self.now.0,
            seed: self.prng.next_u64(),
        };
        let replica = kvraft_replica::open(&disk, options, self.clock());
        let process = Process {
            replica: replica.expect("the disk is undamaged"),
            incarnation: self.now.0,
            node: Vec::new(),
            journal: Vec::new(),
            machine: Vec::new(),
            table: Vec::new(),
        };
        self.disks.insert(id, disk);
        self.processes.insert(id, process);
    }

    fn stop(&mut self, id: ServerId) {
        self.disks[&id].sever();
        self.processes.remove(&id);
        self.links.retain(|(from, _), _| *from != id);
    }

    /// Misroutes in both directions at once are drawn only where the evidence can expose them: the
    /// lists differ in every member, or every server has met all of its peers.
    fn draw_misroutes(&mut self) {
        let has_met_all = |id| self.identity(id).is_some_and(|it| it.directories.len() == 3);
        let is_mutual = self.lists == Lists::Disjoint || servers().all(has_met_all);
        let source = self.prng.one_of(&[0, 1]);
        self.misroutes.clear();
        for (from, to) in dials() {
            if (is_mutual || from.0 == source) && self.prng.chance(1, 3) {
                self.misroutes.insert((from, to), (1 - from.0, to));
            }
        }
    }

    fn route(&self, from: ServerId, to: MemberId) -> ServerId {
        self.misroutes.get(&(from, to)).copied().unwrap_or((from.0, to))
    }

    fn identity(&self, id: ServerId) -> Option<PeerIdentity> {
        let Replica { node, identity, .. } = &self.processes.get(&id)?.replica;
        let status = node.status();
        let is_empty = status.last == Position::ZERO;
        Some(PeerIdentity::new(identity, &status.membership.members, is_empty, node.lineage()))
    }

    fn is_handshake_accepted(&self, from: ServerId, to: ServerId) -> Option<bool> {
        let (caller, callee) = (self.identity(from)?, self.identity(to)?);
        let verdict = match callee.check(&caller, Contact::Inbound) {
            Verdict::Unverified => match self.identity(self.route(to, from.1)) {
                Some(answer) => callee.confirm(&caller, &answer),
                None => Verdict::Unverified,
            },
            verdict => verdict,
        };
        let is_dialed = !matches!(caller.check(&callee, Contact::Dialed), Verdict::Reject(_));
        Some(!self.is_checked || (is_dialed && verdict == Verdict::Accept))
    }

    /// Closes connections whose route or target is gone, and dials the missing ones.
    fn reconnect(&mut self) {
        for (from, to) in dials() {
            let target = self.route(from, to);
            let is_up = self.processes.contains_key(&target);
            let notice = match self.links.get(&(from, to)) {
                Some(linked) if *linked == target && is_up => continue,
                Some(_) => {
                    self.links.remove(&(from, to));
                    NodeIn::Disconnected(to)
                }
                None => match self.is_handshake_accepted(from, target) {
                    Some(true) => {
                        self.links.insert((from, to), target);
                        NodeIn::Connected(to)
                    }
                    Some(false) => {
                        self.refused_count += u64::from(from.0 != target.0);
                        continue;
                    }
                    None => continue,
                },
            };
            self.processes.get_mut(&from).expect("dialers run").node.push(notice);
        }
    }

    fn advance(&mut self, ticks: u64, has_writes: bool) -> Result<(), String> {
        for tick in 0..ticks {
            if tick % TICKS_PER_DIAL == 0 {
                self.reconnect();
            }
            for id in servers() {
                if has_writes && self.prng.chance(1, 100) {
                    self.put(id);
                }
                self.step(id)?;
            }
            self.now = self.now + TICK;
        }
        Ok(())
    }

    fn put(&mut self, id: ServerId) {
        let Some(process) = self.processes.get_mut(&id) else { return };
        self.ticket += 1;
        let ticket = Ticket(self.ticket);
        let origin = Origin { member: id.1, incarnation: process.incarnation, ticket };
        let value = Bytes::from(vec![7; 1000]);
        let put = PutRequest { key: key_of(id.0), value, ..PutRequest::default() };
        let request = ClientRequest::Propose(Command::new(origin, 0, Request::Put(put)).encode());
        process.node.push(NodeIn::Client { ticket, request });
    }

    fn step(&mut self, id: ServerId) -> Result<(), String> {
        let now = self.clock();
        let Some(process) = self.processes.get_mut(&id) else { return Ok(()) };
        let (replica, mut outputs) = (&mut process.replica, Vec::new());
        replica.node.step(now, &mut process.node, &mut outputs);
        replica.machine.step(now, &mut process.machine, &mut outputs);
        replica.journal.step(now, &mut process.journal, &mut outputs);
        replica.table.step(now, &mut process.table, &mut outputs);
        outputs.into_iter().try_for_each(|output| self.on_output(id, output))
    }

    fn on_output(&mut self, id: ServerId, output: LaneOutput) -> Result<(), String> {
        let process = self.processes.get_mut(&id).expect("it has just been stepped");
        match output {
            LaneOutput::Node(input) => process.node.push(input),
            LaneOutput::Machine(input) => process.machine.push(input),
            LaneOutput::Table(input) => process.table.push(input),
            LaneOutput::Journal(input) => {
                if has_put_of(1 - id.0, &input) {
                    return Err(format!("{id:?} stores an entry of the other cluster"));
                }
                process.journal.push(input);
            }
            LaneOutput::Peer { to, frame, .. } => {
                let Some(target) = self.links.get(&(id, to)) else { return Ok(()) };
                // This covers votes and snapshots. The control run shows the damage instead.
                if self.is_checked && target.0 != id.0 {
                    return Err(format!("{target:?} receives a frame from {id:?}"));
                }
                if let Some(receiver) = self.processes.get_mut(target) {
                    receiver.node.push(NodeIn::Frame { from: id.1, frame });
                }
            }
            LaneOutput::Fatal(fatal) => return Err(format!("{id:?} exits: {fatal}")),
            _ => {}
        }
        Ok(())
    }

    /// Once the routes are right, each cluster has a leader, and its servers have one state.
    fn check_convergence(&self) -> Result<(), String> {
        let revision = |id| self.processes[&id].replica.machine.kv().revision();
        for id in servers() {
            let status = self.processes[&id].replica.node.status();
            let first = revision((id.0, MemberId(1)));
            if status.leader.is_none() || revision(id) != first || first.0 <= 1 {
                return Err(format!("{id:?} has not caught up: {status:?}"));
            }
        }
        Ok(())
    }
}

fn has_put_of(cluster: usize, input: &JournalIn) -> bool {
    let JournalIn::Write(write) = input else { return false };
    let commands = write.entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    commands
        .filter_map(|entry| Command::decode(entry.payload.clone()).ok())
        .any(|command| matches!(command.request, Request::Put(put) if put.key == key_of(cluster)))
}

#[test]
fn misrouted_connections_between_clusters_with_equal_ids_are_harmless() {
    let mut refused_count = 0;
    for seed in 0..30 {
        let mut world = World::new(seed, true);
        assert_eq!(world.run(), Ok(()), "seed {seed}, {:?} lists", world.lists);
        refused_count += world.refused_count;
    }
    assert!(refused_count > 1000, "only {refused_count} misrouted handshakes were attempted");
}

#[test]
fn without_the_identity_check_servers_exit_or_join_the_wrong_cluster() {
    for damage in ["exits", "stores an entry of the other cluster"] {
        let shows = |seed| World::new(seed, false).run().is_err_and(|error| error.contains(damage));
        assert!((0..100).any(shows), "no seed shows: {damage}");
    }
}
