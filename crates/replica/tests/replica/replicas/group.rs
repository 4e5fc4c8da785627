//! A cluster of servers that are stepped in turn. Disk operations and frames take until the next
//! turn. Each process is recorded, and replayed when it ends.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{ClusterId, Disk, Instant, MemberId, Members, Ticket};
use kvraft_kv::{Command, Kv, Origin, PutRequest, Request, Versions};
use kvraft_raft::{Change, Config, PeerState, RoleName};
use kvraft_replica::{
    ClientRequest, Fatal, Frame, JournalIn, LaneOutput, MachineIn, MachineOptions, NodeIn,
    NodeOptions, Now, OpenOptions, Outcome, Replica, SNAPSHOT_CHUNK_BYTES, TableIn,
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, Options};

use super::flight_recorder::FlightRecorder;

pub(crate) const A: MemberId = MemberId(1);
pub(crate) const B: MemberId = MemberId(2);
pub(crate) const C: MemberId = MemberId(3);
pub(crate) const D: MemberId = MemberId(4);
const CLUSTER: ClusterId = ClusterId(1);

/// A frame sent between servers.
pub(crate) struct Sent {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    pub(crate) frame: Frame,
}

/// One process.
struct Server {
    replica: Replica,
    incarnation: u64,
    node: Vec<NodeIn>,
    journal: Vec<JournalIn>,
    machine: Vec<MachineIn>,
    table: Vec<TableIn>,
    recorder: FlightRecorder,
}

impl Server {
    /// Steps the node and the machine once, like a server's core: committed entries are applied
    /// immediately.
    fn decide(&mut self, now: Now) -> Vec<LaneOutput> {
        let (mut sent, mut answered) = (Vec::new(), Vec::new());
        self.recorder.begin(now, &mut self.replica, (&self.node, &self.machine));
        self.replica.node.step(now, &mut self.node, &mut sent);
        self.recorder.node_done(&self.replica, &sent);
        let mut left = Vec::new();
        for output in sent {
            match output {
                LaneOutput::Machine(input) => self.machine.push(input),
                other => left.push(other),
            }
        }
        self.replica.machine.step(now, &mut self.machine, &mut answered);
        self.recorder.end(now, &mut self.replica, &answered);
        left.extend(answered);
        left
    }
}

/// The test cluster.
pub(crate) struct Group {
    servers: BTreeMap<MemberId, Server>,
    pub(crate) disks: BTreeMap<MemberId, SimDisk>,
    pub(crate) now: Instant,
    /// Frame filter. Rejected frames are lost.
    pub(crate) pass: Box<dyn Fn(&Sent) -> bool>,
    /// Every frame that was sent.
    pub(crate) said: Vec<Sent>,
    pub(crate) replies: Vec<(MemberId, Ticket, Outcome)>,
    pub(crate) fatals: Vec<(MemberId, Fatal)>,
    /// The configurations that each server's transport received.
    pub(crate) told: Vec<(MemberId, Members)>,
    /// The server whose queue is full. Its transport drops frames, and responds to those that need
    /// a response.
    pub(crate) full: Option<MemberId>,
    /// A server with a slow disk, and the time before which it installs no snapshot.
    pub(crate) slow: Option<(MemberId, Instant)>,
    wire: Vec<(MemberId, MemberId, Bytes)>,
    /// The options of processes that start from now on.
    pub(crate) node_options: NodeOptions,
    /// The supported cluster versions of processes that start from now on.
    pub(crate) versions: Versions,
    ticket: u64,
}

impl Group {
    /// Three servers, of which A leads.
    pub(crate) fn led_by_a() -> Self {
        Self::led_by_a_with(NodeOptions::default())
    }

    /// Like `led_by_a`, with a snapshot rate limit in bytes per second.
    pub(crate) fn led_by_a_at(snapshot_rate: u64) -> Self {
        Self::led_by_a_with(NodeOptions { snapshot_rate, ..NodeOptions::default() })
    }

    /// Like `led_by_a`, with these options for all nodes.
    pub(crate) fn led_by_a_with(node_options: NodeOptions) -> Self {
        let mut group = Self {
            servers: BTreeMap::new(),
            disks: BTreeMap::new(),
            now: Instant(1_000_000_000),
            pass: Box::new(|_| true),
            said: Vec::new(),
            replies: Vec::new(),
            fatals: Vec::new(),
            full: None,
            slow: None,
            wire: Vec::new(),
            node_options,
            versions: Versions::OF_BUILD,
            told: Vec::new(),
            ticket: 0,
        };
        let members = Members::new([A, B, C]).expect("three members are a cluster");
        for id in [A, B, C] {
            group.format(id, &members);
            group.start(id);
        }
        // The others wait for a second at least.
        while !group.leads(A) {
            let deadline = group.server(A).replica.node.deadline();
            group.now = group.now.max(deadline);
            group.turn_of(A);
            group.rounds(20);
        }
        group
    }

    pub(crate) fn format(&mut self, member: MemberId, members: &Members) {
        let disk = SimDisk::new("disk", DiskCosts::FREE);
        let identity =
            Identity { cluster: CLUSTER, member, members: members.clone(), directory: member.0 };
        kvraft_store::format(&disk, &identity).expect("the disk is new");
        self.disks.insert(member, disk);
    }

    /// Starts a process from the server's disk.
    pub(crate) fn start(&mut self, id: MemberId) {
        let disk = self.disks[&id].reboot();
        let replica = kvraft_replica::open(&disk, self.options(id), self.clock());
        let replica = replica.expect("the disk is sound");
        self.disks.insert(id, disk);
        let server = Server {
            replica,
            incarnation: self.now.0,
            node: Vec::new(),
            journal: Vec::new(),
            machine: Vec::new(),
            table: Vec::new(),
            recorder: FlightRecorder::new(id),
        };
        self.servers.insert(id, server);
    }

    /// Ends a process without losing unsynced data.
    pub(crate) fn stop(&mut self, id: MemberId) {
        self.disks[&id].sever();
        let server = self.servers.remove(&id).expect("it runs");
        server.recorder.finish(&server.replica);
    }

    /// Uses small limits, so that a server quickly falls behind the journal.
    fn options(&self, id: MemberId) -> OpenOptions {
        let mut raft = Config::new(id);
        raft.window_bytes_max = 4 << 10;
        raft.append_size_bytes_max = 4 << 10;
        raft.catch_up_bytes_min = 8 << 10;
        raft.inflight_count_max = 2;
        let machine = MachineOptions { checkpoint_size_bytes: 8 << 10, ..Default::default() };
        OpenOptions {
            raft,
            store: Options { segment_size_bytes: 4 << 10, ..Options::default() },
            node: NodeOptions { retain_count: 0, ..self.node_options },
            machine,
            snapshot_chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            watch: kvraft_kv::WatchOptions::default(),
            versions: self.versions,
            cluster: CLUSTER,
            incarnation: self.now.0,
            seed: id.0,
        }
    }

    fn clock(&self) -> Now {
        Now { instant: self.now, wall_ms: 1 }
    }

    fn server(&self, id: MemberId) -> &Server {
        &self.servers[&id]
    }

    pub(crate) fn status(&self, id: MemberId) -> kvraft_raft::Status {
        self.server(id).replica.node.status()
    }

    pub(crate) fn kv(&self, id: MemberId) -> &Kv {
        self.server(id).replica.machine.kv()
    }

    pub(crate) fn leads(&self, id: MemberId) -> bool {
        self.status(id).role == RoleName::Leader
    }

    /// The replication state that A has for this follower.
    pub(crate) fn progress(&self, of: MemberId) -> PeerState {
        let status = self.status(A);
        status.peers.iter().find(|peer| peer.id == of).expect("A follows its progress").state
    }

    /// Each lane of one server, once.
    fn turn_of(&mut self, id: MemberId) {
        let now = self.clock();
        let Some(server) = self.servers.get_mut(&id) else { return };
        let mut outputs = server.decide(now);
        server.replica.journal.step(now, &mut server.journal, &mut outputs);
        let installs = server.table.iter().any(|input| matches!(input, TableIn::Install { .. }));
        if !installs || self.slow.is_none_or(|(slow, until)| slow != id || until <= now.instant) {
            server.replica.table.step(now, &mut server.table, &mut outputs);
        }
        for output in outputs {
            self.on_output(id, output);
        }
    }

    fn on_output(&mut self, id: MemberId, output: LaneOutput) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        match output {
            LaneOutput::Node(input) => server.node.push(input),
            LaneOutput::Journal(input) => server.journal.push(input),
            LaneOutput::Machine(input) => server.machine.push(input),
            LaneOutput::Table(input) => server.table.push(input),
            LaneOutput::Peer { to, frame, .. } => {
                let decoded = Frame::decode(frame.clone()).expect("servers speak well");
                let sent = Sent { from: id, to, frame: decoded };
                if (self.pass)(&sent) {
                    self.wire.push((id, to, frame));
                }
                self.said.push(sent);
            }
            LaneOutput::Reply(reply) => self.replies.push((id, reply.ticket, reply.outcome)),
            LaneOutput::Fatal(fatal) => {
                self.fatals.push((id, fatal));
                self.stop(id);
            }
            LaneOutput::Members(membership) => self.told.push((id, (*membership.members).clone())),
            _ => {}
        }
    }

    /// Runs `count` rounds of 0.1 ms, in which each server takes one turn.
    pub(crate) fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            for (from, to, frame) in std::mem::take(&mut self.wire) {
                if self.full == Some(to) {
                    let answer = Frame::answer_to_dropped(&frame);
                    self.wire.extend(answer.map(|frame| (to, from, frame)));
                    continue;
                }
                if let Some(server) = self.servers.get_mut(&to) {
                    server.node.push(NodeIn::Frame { from, frame });
                }
            }
            let ids: Vec<MemberId> = self.servers.keys().copied().collect();
            for id in ids {
                self.turn_of(id);
            }
            self.now = self.now + Duration::from_micros(100);
        }
    }

    /// Runs rounds until `by` has passed.
    pub(crate) fn advance(&mut self, by: Duration) {
        let end = self.now + by;
        while self.now < end {
            self.rounds(1);
        }
    }

    /// Submits a client request to this server.
    pub(crate) fn request(&mut self, id: MemberId, request: ClientRequest) -> Ticket {
        self.ticket += 1;
        let ticket = Ticket(self.ticket);
        let server = self.servers.get_mut(&id).expect("it runs");
        server.node.push(NodeIn::Client { ticket, request });
        ticket
    }

    pub(crate) fn input(&mut self, id: MemberId, input: NodeIn) {
        self.servers.get_mut(&id).expect("it runs").node.push(input);
    }

    /// Submits a put to one of a few keys. Each value size has its own keys.
    pub(crate) fn put(&mut self, id: MemberId, value_size: usize) -> Ticket {
        let key = Bytes::from(format!("key {value_size} {}", self.ticket % 64));
        let value = Bytes::from(vec![7; value_size]);
        let put = PutRequest { key, value, ..PutRequest::default() };
        self.propose(id, Request::Put(put))
    }

    pub(crate) fn propose(&mut self, id: MemberId, request: Request) -> Ticket {
        let (incarnation, ticket) = (self.server(id).incarnation, Ticket(self.ticket + 1));
        let origin = Origin { member: id, incarnation, ticket };
        self.request(id, ClientRequest::Propose(Command::new(origin, 0, request).encode()))
    }

    /// The reply to this request, if any.
    pub(crate) fn reply_to(&self, ticket: Ticket) -> Option<&Outcome> {
        let reply = self.replies.iter().find(|(_, of, _)| *of == ticket);
        reply.map(|(_, _, outcome)| outcome)
    }

    /// Requests a membership change on this server and waits for it to succeed.
    pub(crate) fn change(&mut self, id: MemberId, changes: Vec<Change>) -> Members {
        let ticket = self.request(id, ClientRequest::ChangeMembers(changes));
        for _ in 0..100 {
            self.rounds(10);
            let told = self.replies.iter().find(|(at, of, _)| *at == id && *of == ticket);
            match told {
                Some((_, _, Outcome::Changed(Ok(membership)))) => {
                    return (*membership.members).clone();
                }
                Some(other) => panic!("{other:?}"),
                None => {}
            }
        }
        panic!("the change is never over");
    }

    /// The sequence numbers of the snapshot chunks sent to this server.
    pub(crate) fn chunks(&self, to: MemberId) -> Vec<u64> {
        let seq = |sent: &Sent| match &sent.frame {
            Frame::SnapshotChunk(chunk) if sent.to == to => Some(chunk.seq),
            _ => None,
        };
        self.said.iter().filter_map(seq).collect()
    }

    pub(crate) fn files(&self, id: MemberId) -> Vec<String> {
        self.disks[&id].list("").expect("the directory is there")
    }
}

impl Drop for Group {
    /// Replays the processes that are still running, too.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            for server in std::mem::take(&mut self.servers).into_values() {
                server.recorder.finish(&server.replica);
            }
        }
    }
}
