//! Two clusters with equal cluster and member ids, whose connections are misrouted.
//!
//! Each seed draws the member lists, starts, restarts, routes and writes. Servers are whole replicas
//! on simulated disks, and connect through the same checks as the real transport.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{
    EntryKind, Instant, MemberId, MemberInfo, Members, MembersDraft, Position, Prng, Ticket,
};
use kvraft_kv::{Command, Origin, PutRequest, Request};
use kvraft_replica::{
    Contact, JournalIn, LaneId, NodeIn, Now, PeerIdentity, Replica, Verdict,
    testing::{Cluster, HasReplica},
};
use kvraft_simdisk::SimDisk;

use crate::harness::{formatted_disk, proposal, small_options};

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
    /// Both clusters list the same addresses, as with equal host names in two networks.
    Equal,
}

#[derive(Default)]
struct Machine {
    /// `None` before the first start.
    disk: Option<SimDisk>,
    replica: Option<Replica>,
    incarnation: u64,
}

impl HasReplica for Machine {
    fn replica(&self) -> Option<&Replica> {
        self.replica.as_ref()
    }

    fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replica.as_mut()
    }
}

struct World {
    prng: Prng,
    lists: Lists,
    /// Whether the handshake compares identities. The control run disables this and expects
    /// violations.
    is_checked: bool,
    /// A frozen clock gives both clusters the same founding id, as if they were restored from one
    /// backup.
    is_wall_clock_frozen: bool,
    now: Instant,
    /// The machines of both clusters.
    servers: Cluster<ServerId, Machine>,
    /// Misrouted dials: maps a dialer and the dialed member to the other cluster's server that
    /// answers.
    misroutes: BTreeMap<(ServerId, MemberId), ServerId>,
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
            servers: Cluster::new(servers().map(|id| (id, Machine::default()))),
            misroutes: BTreeMap::new(),
            ticket: 0,
            refused_count: 0,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..PHASE_COUNT {
            for id in servers() {
                match self.servers.replica(id).is_some() {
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
            if self.servers.replica(id).is_none() {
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
        let voters = MEMBERS.into();
        let infos = MEMBERS.map(info).into();
        let draft = MembersDraft { voters, infos, id_max: MemberId(3), ..MembersDraft::default() };
        draft.finish().expect("three voters are a cluster")
    }

    fn clock(&self) -> Now {
        let wall_ms = if self.is_wall_clock_frozen { 1 } else { self.now.0 / 1_000_000 };
        Now { instant: self.now, wall_ms }
    }

    fn start(&mut self, id: ServerId) {
        let disk = self.servers[id].disk.as_ref().map(SimDisk::reboot);
        let disk = disk
            .unwrap_or_else(|| formatted_disk(id.1, self.members(id.0), self.prng.next_u64() | 1));
        let options = small_options(id.1, self.now.0, self.prng.next_u64());
        let replica =
            kvraft_replica::open(&disk, options, self.clock()).expect("the disk is intact");
        self.servers[id] =
            Machine { disk: Some(disk), replica: Some(replica), incarnation: self.now.0 };
    }

    fn stop(&mut self, id: ServerId) {
        let machine = &mut self.servers[id];
        machine.disk.iter().for_each(SimDisk::sever);
        machine.replica = None;
        self.servers.close_links_from(id);
    }

    /// Picks random misroutes. Both directions are misrouted at once only if the identity check can
    /// detect that: the lists differ in every member, or every server has met all of its peers.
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
        let Replica { node, identity, .. } = self.servers.replica(id)?;
        let status = node.status();
        let is_empty = status.last == Position::ZERO;
        Some(PeerIdentity::new(identity, &status.membership.members, is_empty, node.lineage()))
    }

    fn is_handshake_accepted(&self, from: ServerId, to: ServerId) -> Option<bool> {
        let caller = self.identity(from)?;
        let callee = self.identity(to)?;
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
            let is_up = self.servers.replica(target).is_some();
            let mut links = [0, 1].into_iter().map(|cluster| (from, (cluster, to)));
            match links.find(|link| self.servers.links.contains(link)) {
                Some((_, linked)) if linked == target && is_up => {}
                Some(link) => {
                    self.servers.links.remove(&link);
                    self.servers.submit(from, NodeIn::Disconnected(to));
                }
                None => match self.is_handshake_accepted(from, target) {
                    Some(true) => self.servers.connect(from, target),
                    Some(false) => self.refused_count += u64::from(from.0 != target.0),
                    None => {}
                },
            }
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
        let Machine { replica: Some(_), incarnation, .. } = self.servers[id] else { return };
        self.ticket += 1;
        let ticket = Ticket(self.ticket);
        let origin = Origin { member: id.1, incarnation, ticket };
        let value = Bytes::from(vec![7; 1000]);
        let put = PutRequest { key: key_of(id.0), value, ..PutRequest::default() };
        self.servers.submit(id, proposal(origin, Request::Put(put)));
    }

    /// Steps a server, and checks that the two clusters do not mix.
    fn step(&mut self, id: ServerId) -> Result<(), String> {
        let lanes = [LaneId::Node, LaneId::Machine, LaneId::Journal, LaneId::Table];
        let turn = self.servers.step(id, &lanes, self.clock());
        let Some(replica) = self.servers.replica(id) else { return Ok(()) };
        if let Some(fatal) = turn.fatals.first() {
            return Err(format!("{id:?} exits: {fatal}"));
        }
        if replica.inboxes.journal.iter().any(|input| has_put_of(1 - id.0, input)) {
            return Err(format!("{id:?} stores an entry of the other cluster"));
        }
        // Any frame between the clusters is a violation, including votes and snapshots. The control
        // run skips this check so that it reaches the resulting damage.
        for (to, ..) in turn.frames {
            let foreign = (1 - id.0, to);
            if self.is_checked && self.servers.links.contains(&(id, foreign)) {
                return Err(format!("{foreign:?} receives a frame from {id:?}"));
            }
        }
        Ok(())
    }

    /// Checks that, with correct routes, each cluster has a leader and its servers reach the same
    /// revision.
    fn check_convergence(&self) -> Result<(), String> {
        let replica = |id| self.servers.replica(id).expect("all servers run");
        let revision = |id| replica(id).machine.kv().revision();
        for id in servers() {
            let status = replica(id).node.status();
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
