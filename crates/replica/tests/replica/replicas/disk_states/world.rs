//! Three machines with whole replicas. Each acts as its [`Startup`] decides, and they connect
//! through the same checks as the real transport.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{
    ClusterId, Index, Instant, MemberId, MemberInfo, Members, MembersDraft, Position, Prng,
    Revision, Term, Ticket,
};
use kvraft_kv::{Origin, PutRequest, Request, StateHeader};
use kvraft_replica::{
    Arbiter, Claim, ClaimError, ClientRequest, Contact, LaneId, NodeIn, NotSent, Now, Occupant,
    OpenOptions, PeerIdentity, Replica, Verdict,
    policy::Replacement,
    startup::{
        Adoption, Conversion, DerivedIds, DiskState, EtcdData, EtcdState, Founding, ListedMember,
        Outcome, Provenance, Query, Responses, Role, RunningPeer, Settings, Startup, Status,
        Target,
    },
    testing::{Cluster, HasReplica},
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, RestoreWriter};

use crate::harness::{CLUSTER, proposal};

const TICK: Duration = Duration::from_millis(50);
/// Long enough for the grace period of a moved server, an election and a replacement.
const RUN_TICK_COUNT: u64 = 240;
const TICKS_PER_QUERY: u64 = 5;
const MOVE_GRACE: Duration = Duration::from_secs(5);

/// The highest index among etcd's members, which stands for their revision too.
pub(super) const ETCD_REVISION: i64 = 12;

pub(super) enum Volume {
    Empty,
    Kvraft(SimDisk),
    Etcd(EtcdData),
}

pub(super) struct Machine {
    volume: Volume,
    /// `None` once the process has exited.
    startup: Option<Startup>,
    pub(super) replica: Option<Replica>,
    incarnation: u64,
    arbiters: BTreeMap<MemberId, Arbiter>,
    conversion: Option<Conversion>,
    /// The machine that is replacing this one's member, and the new member.
    request: Option<(usize, MemberId)>,
    /// Whether the machine's first volume was set aside for another.
    pub(super) has_new_volume: bool,
}

/// The state of the cluster that has a leader.
pub(super) struct Served {
    pub(super) founding: u64,
    pub(super) revision: i64,
}

/// The setting that all machines have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Default,
    FoundsWithMajority,
    AutoRejoin,
}

pub(super) struct World {
    pub(super) mode: Mode,
    pub(super) cluster: Cluster<usize, Machine>,
    prng: Prng,
    now: Instant,
}

fn address(at: usize) -> String {
    format!("host-{at}:2380")
}

/// Three voters at the machines' addresses, with ids from `first` on.
fn members(first: u64) -> Members {
    let info = |at: usize| {
        let info = MemberInfo { peer_addresses: vec![address(at)], ..MemberInfo::default() };
        (MemberId(first + at as u64), info)
    };
    let infos = BTreeMap::from([0, 1, 2].map(info));
    let voters = infos.keys().copied().collect();
    let id_max = MemberId(first + 2);
    let draft = MembersDraft { voters, infos, id_max, ..MembersDraft::default() };
    draft.finish().expect("three voters are a cluster")
}

/// The data of etcd's member at a machine. Each has another index.
pub(super) fn etcd_data(at: usize) -> EtcdData {
    let index = ETCD_REVISION.unsigned_abs() - (at as u64 + 2) % 3;
    EtcdData {
        ids: Some((ClusterId(99), MemberId(11 + at as u64))),
        members: Some(members(11)),
        state: EtcdState { index, hash: index, checksum: index },
        reached: Position::new(Term(4), Index(index)),
        ..EtcdData::default()
    }
}

impl Machine {
    fn new(at: usize, auto_rejoin: bool, volume: Volume) -> Self {
        let settings = Settings {
            addresses: vec![address(at)],
            role: Role::Founder,
            auto_rejoin,
            member_directory: true,
            // These ids make a new server query its peers. No peer has another salt.
            derived: Some(DerivedIds {
                cluster: CLUSTER,
                unsalted_cluster: CLUSTER,
                member: MemberId(at as u64 + 1),
                members: members(1),
                salted: BTreeSet::new(),
                addresses: BTreeMap::new(),
                etcd_member: None,
            }),
            ..Settings::default()
        };
        let disk = match &volume {
            Volume::Empty => DiskState::Empty,
            Volume::Kvraft(_) => DiskState::Stored,
            Volume::Etcd(data) => DiskState::Etcd(Box::new(data.clone())),
        };
        Self {
            volume,
            startup: Some(Startup::new(settings, disk)),
            replica: None,
            incarnation: 0,
            arbiters: BTreeMap::new(),
            conversion: None,
            request: None,
            has_new_volume: false,
        }
    }

    fn on_disk(&mut self, disk: DiskState) {
        self.startup.iter_mut().for_each(|startup| startup.on_disk(disk.clone()));
    }

    fn stop(&mut self) {
        if let Volume::Kvraft(disk) = &mut self.volume {
            disk.sever();
            self.replica = None;
            *disk = disk.reboot();
        }
    }

    fn exit(&mut self) {
        self.stop();
        self.startup = None;
    }

    fn provenance(&self) -> Provenance {
        let Volume::Kvraft(disk) = &self.volume else { return Provenance::default() };
        Provenance::read(disk)
    }

    fn describe(&self, at: usize) -> Option<RunningPeer> {
        let Replica { node, identity: stored, .. } = self.replica.as_ref()?;
        let members = node.raft().members();
        let is_empty = node.raft().last() == Position::ZERO;
        let mut identity = PeerIdentity::new(stored, members, is_empty, node.lineage());
        identity.is_current_leader = node.is_current_leader();
        identity.add_addresses(stored.member, [address(at)]);
        let cluster = stored.cluster;
        let members = ListedMember::all(members);
        Some(RunningPeer { address: address(at), cluster, identity, members })
    }

    fn observe(&mut self) {
        let Some(Replica { node, identity, .. }) = &self.replica else { return };
        let raft = node.raft();
        let (founding, directories) = node.lineage();
        let cluster = Some(identity.cluster);
        let has_data = raft.last() != Position::ZERO;
        let status = Status {
            member: identity.member,
            provenance: Provenance {
                cluster,
                founding,
                directories: directories.clone(),
                has_data,
            },
            is_voter: raft.members().is_voter(identity.member),
            has_leader: raft.knows_leader(),
        };
        self.on_disk(DiskState::of_running(status));
    }
}

impl HasReplica for Machine {
    fn replica(&self) -> Option<&Replica> {
        self.replica.as_ref()
    }

    fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replica.as_mut()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
    }
}

impl World {
    pub(super) fn new(seed: u64, mode: Mode, volumes: [Volume; 3]) -> Self {
        let auto_rejoin = mode == Mode::AutoRejoin;
        let machine = |(at, volume)| (at, Machine::new(at, auto_rejoin, volume));
        let mut cluster = Cluster::new(volumes.into_iter().enumerate().map(machine));
        cluster.send_error = Some(NotSent::Closed);
        let now = Instant(seed * 1_000_000_000);
        Self { mode, cluster, prng: Prng::new(seed), now }
    }

    pub(super) fn run(&mut self) {
        for tick in 0..RUN_TICK_COUNT {
            if tick % TICKS_PER_QUERY == 0 {
                // The machines start, and later decide, in a different order for each seed.
                let first = self.prng.one_of(&[0, 1, 2]);
                (0..3).for_each(|offset| self.decide((first + offset) % 3));
                self.connect();
            }
            (0..3).for_each(|at| self.step(at));
            self.now = self.now + TICK;
        }
    }

    fn leaders(&self) -> impl Iterator<Item = &Replica> {
        self.cluster.replicas().filter(|replica| replica.node.is_current_leader())
    }

    pub(super) fn served(&self) -> Option<Served> {
        assert!(self.leaders().count() <= 1, "two clusters serve");
        let kv = self.leaders().next()?.machine.kv();
        Some(Served { founding: kv.founding(), revision: kv.revision().0 })
    }

    /// Whether every machine runs a voter with the leader's revision.
    pub(super) fn is_complete(&self) -> bool {
        let Some(leader) = self.leaders().next() else { return false };
        self.cluster.machines.values().all(|machine| {
            machine.replica.as_ref().is_some_and(|it| {
                leader.node.raft().members().is_voter(it.identity.member)
                    && it.machine.kv().revision() == leader.machine.kv().revision()
            })
        })
    }

    pub(super) fn put(&mut self) {
        let Machine { replica, incarnation, .. } = &mut self.cluster[0];
        let replica = replica.as_mut().expect("the first machine runs");
        let member = replica.identity.member;
        let incarnation = *incarnation;
        let put = Request::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        replica.inboxes.node.push(proposal(Origin { member, incarnation, ticket: Ticket(1) }, put));
    }

    pub(super) fn copy_disks(&self) -> [SimDisk; 3] {
        [0, 1, 2].map(|at| {
            let Volume::Kvraft(disk) = &self.cluster[at].volume else {
                panic!("the machine has no disk")
            };
            disk.copy()
        })
    }

    fn clock(&self) -> Now {
        Now { instant: self.now, wall_ms: self.now.0 / 1_000_000 }
    }

    fn responses(&self, own: usize) -> Responses {
        let mut responses = Responses::default();
        for (at, machine) in self.cluster.machines.values().enumerate().filter(|it| it.0 != own) {
            match (&machine.volume, &machine.startup) {
                (Volume::Etcd(data), Some(_)) => {
                    responses.adopting.push((address(at), data.clone()))
                }
                _ => responses.running.extend(machine.describe(at)),
            }
        }
        responses
    }

    fn decide(&mut self, at: usize) {
        if self.await_replacement(at) {
            return;
        }
        let responses = self.responses(at);
        let machine = &mut self.cluster[at];
        machine.observe();
        let Some(startup) = &mut machine.startup else { return };
        let responses =
            if startup.query() == Query::Skip { Responses::default() } else { responses };
        let outcome = startup.decide(&responses);
        if outcome.stops_server() {
            machine.stop();
        }
        match outcome {
            Outcome::Replace(targets) => self.request_replacement(at, &targets, &responses),
            _ if machine.replica.is_some() => {}
            Outcome::Start => self.start(at),
            Outcome::Found(Founding::New | Founding::Late) => {
                self.format(at, CLUSTER, MemberId(at as u64 + 1), members(1));
            }
            Outcome::Adopt(Adoption::Convert(conversion)) => {
                let Volume::Etcd(data) = &mut machine.volume else { panic!("no data of etcd") };
                data.staged = Some(conversion.seed());
                let disk = DiskState::Etcd(Box::new(data.clone()));
                machine.conversion = Some(*conversion);
                machine.on_disk(disk);
            }
            Outcome::Adopt(Adoption::Commit) => self.commit(at),
            Outcome::Wait(_) => {}
            Outcome::Refuse(_) => machine.exit(),
            other => panic!("machine {at} decides on {other:?}"),
        }
    }

    fn format(&mut self, at: usize, cluster: ClusterId, member: MemberId, members: Members) {
        let disk = SimDisk::new("disk", DiskCosts::FREE);
        let identity = Identity { cluster, member, members, directory: self.prng.next_u64() | 1 };
        kvraft_store::format(&disk, &identity).expect("the disk is new");
        self.cluster[at].stop();
        self.cluster[at].volume = Volume::Kvraft(disk);
        self.start(at);
    }

    fn commit(&mut self, at: usize) {
        let conversion = self.cluster[at].conversion.take().expect("a copy precedes the commit");
        let disk = SimDisk::new("disk", DiskCosts::FREE);
        let seed = conversion.seed();
        let Conversion { cluster, member, members, state, position: applied, .. } = conversion;
        let revision = Revision(state.index.cast_signed());
        let compacted = Revision(-1);
        let mut writer = RestoreWriter::begin(&disk).expect("the disk is new");
        for row in (StateHeader { applied, revision, compacted }).rows(seed) {
            writer.add(row).expect("the disk works");
        }
        let identity = Identity { cluster, member, members, directory: self.prng.next_u64() | 1 };
        writer.finish(&identity, applied).expect("the disk works");
        let machine = &mut self.cluster[at];
        machine.volume = Volume::Kvraft(disk);
        machine.has_new_volume = true;
        self.start(at);
    }

    /// As with etcd's flags, the stored identity overrides the settings.
    fn start(&mut self, at: usize) {
        let now = self.clock();
        let seed = self.prng.next_u64();
        let machine = &mut self.cluster[at];
        let Volume::Kvraft(disk) = &machine.volume else { panic!("the machine has no disk") };
        let Ok(Identity { cluster, member, .. }) = kvraft_store::read_identity(disk) else {
            return machine.on_disk(DiskState::Damaged(machine.provenance()));
        };
        let incarnation = seed | 1;
        let mut options = OpenOptions { incarnation, seed, ..OpenOptions::new(member, cluster) };
        options.node.auto_rejoin = self.mode == Mode::AutoRejoin;
        options.node.founds_with_majority = self.mode == Mode::FoundsWithMajority;
        options.store.segment_size_bytes = 16 << 10;
        machine.replica =
            Some(kvraft_replica::open(disk, options, now).expect("the disk is intact"));
        machine.incarnation = incarnation;
        machine.arbiters = BTreeMap::new();
        self.cluster.close_links_from(at);
    }

    fn request_replacement(&mut self, at: usize, targets: &[Target], all: &Responses) {
        for Target { peer: index, member, .. } in targets.iter().copied() {
            let to = (0..3).find(|to| address(*to) == all.running[index].address).unwrap_or(at);
            let connected: Vec<_> = self.cluster.peers(to).map(|(id, _)| id).collect();
            let Some(replica) = &mut self.cluster[to].replica else { continue };
            let status = replica.node.status();
            let version = replica.machine.kv().cluster_version();
            let info = &status.membership.members.info(member).cloned().unwrap_or_default();
            let replacement = Replacement { member, info, addresses: &[address(at)] };
            if let Ok((new, changes)) =
                replacement.plan(&status, version, |id| connected.contains(&id))
            {
                let ticket = Ticket(self.now.0);
                let request = ClientRequest::ChangeMembers(changes);
                replica.inboxes.node.push(NodeIn::Client { ticket, request });
                self.cluster[at].request = Some((to, new));
                return;
            }
        }
    }

    /// Returns whether a request was pending. The new member starts once it is committed.
    fn await_replacement(&mut self, at: usize) -> bool {
        let Some((to, new)) = self.cluster[at].request.take() else { return false };
        let Some(leader) = &self.cluster[to].replica else { return false };
        let cluster = leader.identity.cluster;
        let membership = leader.node.status().membership;
        if membership.is_pending() {
            self.cluster[at].request = Some((to, new));
        } else if membership.members.contains(new) {
            self.cluster[at].on_disk(DiskState::Assigned);
            self.cluster[at].has_new_volume = true;
            self.format(at, cluster, new, Members::clone(&membership.members));
        }
        true
    }

    fn connect(&mut self) {
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            let is_open = self.accepts(one, other) & self.accepts(other, one);
            for (at, peer) in [(one, other), (other, one)] {
                let member = self.cluster.replica(peer).map(|it| it.identity.member);
                if is_open {
                    self.cluster.connect(at, peer);
                } else if self.cluster.links.remove(&(at, peer))
                    // A stopped peer's silence ends its leadership, or its place in the quorum.
                    && let Some(member) = member
                {
                    self.cluster.submit(at, NodeIn::Disconnected(member));
                }
            }
        }
    }

    /// Whether machine `at` accepts machine `from`. A duplicate process exits.
    fn accepts(&mut self, at: usize, from: usize) -> bool {
        let described = [0, 1, 2].map(|it| self.cluster[it].describe(it));
        let (Some(own), Some(caller)) = (&described[at], &described[from]) else { return false };
        let member = caller.identity.member;
        let is_member =
            |it: &&RunningPeer| (it.cluster, it.identity.member) == (own.cluster, member);
        let occupant = |address: &String| {
            (0..3)
                .find(|it| described[*it].iter().any(|it| is_member(&it) && it.address == *address))
        };
        let listed = own.members.iter().filter(|it| it.id == member);
        let listed: Vec<_> = listed.flat_map(|it| it.info.peer_addresses.clone()).collect();
        let answer = listed.iter().find_map(occupant).and_then(|it| described[it].as_ref());
        let verdict = match (own.identity.check(&caller.identity, Contact::Inbound), answer) {
            (Verdict::Unverified, Some(it)) => own.identity.confirm(&caller.identity, &it.identity),
            (verdict, _) => verdict,
        };
        if caller.cluster != own.cluster
            || member == own.identity.member
            || verdict != Verdict::Accept
        {
            return false;
        }
        let incarnations = [0, 1, 2].map(|it| self.cluster[it].incarnation);
        let arbiters = &mut self.cluster[at].arbiters;
        let arbiter = arbiters.entry(member).or_insert_with(|| Arbiter::new(MOVE_GRACE));
        let probe = |address: String| {
            let found = occupant(&address).map(|it| Occupant::Process(incarnations[it]));
            (address, found.unwrap_or(Occupant::Absent))
        };
        let addresses = arbiter.addresses_to_probe(&listed, &[address(from)]);
        let claim = Claim {
            incarnation: incarnations[from],
            is_standalone: false,
            listed: &listed,
            probes: &addresses.into_iter().map(probe).collect::<Vec<_>>(),
            is_holder_connected: false,
        };
        let decision = arbiter.decide(self.now, &claim);
        if matches!(decision, Err(ClaimError::Duplicate { .. })) {
            self.cluster[from].exit();
        }
        decision.is_ok()
    }

    fn step(&mut self, at: usize) {
        let lanes = [LaneId::Node, LaneId::Machine, LaneId::Journal, LaneId::Table];
        for fatal in self.cluster.step(at, &lanes, self.clock()).fatals {
            let machine = &mut self.cluster[at];
            if fatal.needs_new_member() {
                machine.stop();
                machine.on_disk(DiskState::Rejected(machine.provenance()));
            } else {
                machine.exit();
            }
        }
    }
}
