//! A test group of whole replicas. Disk operations complete and frames arrive by the next step.
//! Each process keeps a flight recording, which is replayed when the process ends.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Disk, Instant, MemberId, Members, Ticket};
use kvraft_kv::{Kv, PutRequest, Request, Versions};
use kvraft_raft::Change;
use kvraft_replica::{
    ClientRequest, Fatal, Frame, Host, LaneId, LaneIn, LaneOutput, Node, NodeIn, NodeOptions, Now,
    OpenOptions, Outcome, Replica, ReplicaError, SnapshotChunk, TableIn, route,
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::Identity;

use super::{A, B, C, CLUSTER, Group, Servers, flight_recorder::FlightRecorder, founders};

pub(crate) type ReplicaGroup = Group<Replicas>;

pub(crate) fn formatted_disk(member: MemberId, members: Members, directory: u64) -> SimDisk {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let identity = Identity { cluster: CLUSTER, member, members, directory };
    kvraft_store::format(&disk, &identity).expect("the disk is new");
    disk
}

/// Small limits, so that a server quickly falls behind the journal and needs a snapshot.
pub(crate) fn small_options(id: MemberId, incarnation: u64, seed: u64) -> OpenOptions {
    let mut options = OpenOptions { incarnation, seed, ..OpenOptions::new(id, CLUSTER) };
    options.store.segment_size_bytes = 4 << 10;
    options.node.retain_count = 0;
    options.machine.checkpoint_size_bytes = 8 << 10;
    options
}

pub(crate) struct Process {
    pub(crate) replica: Replica,
    pub(crate) recorder: FlightRecorder,
    pub(crate) incarnation: u64,
}

impl Process {
    /// Steps the node and the machine once, like a server's core: committed entries are applied
    /// immediately. Returns all other outputs.
    pub(crate) fn step_core(&mut self, now: Now) -> Vec<LaneOutput> {
        let Self { replica, recorder, .. } = self;
        let mut outputs = Vec::new();
        let mut of_machine = Vec::new();
        recorder.begin(now, replica);
        replica.step(LaneId::Node, now, &mut outputs);
        recorder.node_done(replica, &outputs);
        let to_machine = outputs.extract_if(.., |it| matches!(it, LaneOutput::Machine(_)));
        to_machine.for_each(|output| route(output, &mut replica.inboxes));
        replica.step(LaneId::Machine, now, &mut of_machine);
        recorder.end(now, replica, &of_machine);
        outputs.extend(of_machine);
        outputs
    }
}

#[derive(Default)]
pub(crate) struct Replicas {
    processes: BTreeMap<MemberId, Process>,
    pub(crate) disks: BTreeMap<MemberId, SimDisk>,
    pub(crate) fatals: Vec<(MemberId, Fatal)>,
    /// A server with a slow disk, and the time before which it installs no snapshot.
    pub(crate) slow: Option<(MemberId, Instant)>,
    /// The options of processes that start from now on.
    pub(crate) node_options: NodeOptions,
    /// The cluster versions that processes started from now on support; `None` for this build's.
    pub(crate) versions: Option<Versions>,
    /// Changes the options of each process.
    tune: Option<fn(&mut OpenOptions)>,
}

impl Servers for Replicas {
    fn node(&self, id: MemberId) -> &Node {
        &self.processes[&id].replica.node
    }

    fn incarnation(&self, id: MemberId) -> u64 {
        self.processes[&id].incarnation
    }

    fn deliver(&mut self, id: MemberId, input: LaneIn) {
        if let Some(process) = self.processes.get_mut(&id) {
            process.replica.inboxes.deliver(input);
        }
    }

    fn on_fatal(&mut self, id: MemberId, fatal: Fatal) {
        self.fatals.push((id, fatal));
        self.stop(id);
    }

    fn submit(group: &mut ReplicaGroup, id: MemberId, input: NodeIn) {
        group.input(id, input);
    }
}

impl Replicas {
    /// Stops a process without losing unsynced data.
    pub(crate) fn stop(&mut self, id: MemberId) {
        self.disks[&id].sever();
        let process = self.processes.remove(&id).expect("the server is running");
        process.recorder.verify(&process.replica);
    }
}

impl Drop for Replicas {
    /// Replays the processes that are still running, too.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            for process in std::mem::take(&mut self.processes).into_values() {
                process.recorder.verify(&process.replica);
            }
        }
    }
}

impl ReplicaGroup {
    pub(crate) fn led_by_a() -> Self {
        Self::led_by_a_with(NodeOptions::default())
    }

    pub(crate) fn led_by_a_with(node_options: NodeOptions) -> Self {
        let mut group = Self::empty();
        group.node_options = node_options;
        Self::elect_a(group)
    }

    pub(crate) fn led_by_a_tuned(tune: fn(&mut OpenOptions)) -> Self {
        let mut group = Self::empty();
        group.tune = Some(tune);
        Self::elect_a(group)
    }

    /// Starts A as the only member.
    pub(crate) fn alone(tune: fn(&mut OpenOptions)) -> Self {
        let mut group = Self::empty();
        group.tune = Some(tune);
        group.start_new(A, Members::new([A]).expect("one member is a cluster"));
        group
    }

    fn elect_a(mut group: Self) -> Self {
        for id in [A, B, C] {
            group.start_new(id, founders());
        }
        // Fire A's election timer first. The others' timeouts are at least a second.
        while !group.leads(A) {
            group.now = group.now.max(group.node(A).deadline());
            group.turn_of(A);
            group.rounds(20);
        }
        group
    }

    /// Starts a process on a new disk with this initial configuration.
    pub(crate) fn start_new(&mut self, id: MemberId, members: Members) {
        self.disks.insert(id, formatted_disk(id, members, id.0));
        self.start(id);
    }

    pub(crate) fn start(&mut self, id: MemberId) {
        self.try_start(id).expect("the disk is intact");
    }

    pub(crate) fn is_running(&self, id: MemberId) -> bool {
        self.processes.contains_key(&id)
    }

    pub(crate) fn try_start(&mut self, id: MemberId) -> Result<(), ReplicaError> {
        let disk = self.disks[&id].reboot();
        let incarnation = self.now.0;
        let mut options = small_options(id, incarnation, id.0);
        options.raft.window_bytes_max = 4 << 10;
        options.raft.append_size_bytes_max = 4 << 10;
        options.raft.catch_up_bytes_min = 8 << 10;
        options.raft.inflight_count_max = 2;
        options.node = NodeOptions { retain_count: 0, ..self.node_options };
        options.versions = self.versions.unwrap_or(Versions::OF_BUILD);
        self.tune.inspect(|tune| tune(&mut options));
        let replica = kvraft_replica::open(&disk, options, self.clock())?;
        self.disks.insert(id, disk);
        self.processes
            .insert(id, Process { replica, recorder: FlightRecorder::new(id), incarnation });
        Ok(())
    }

    pub(crate) fn kv(&self, id: MemberId) -> &Kv {
        self.processes[&id].replica.machine.kv()
    }

    pub(crate) fn replica(&mut self, id: MemberId) -> &mut Replica {
        &mut self.processes.get_mut(&id).expect("the server is running").replica
    }

    /// Steps the core and the disk lanes of one server once.
    fn turn_of(&mut self, id: MemberId) {
        let now = self.clock();
        let is_slow = self.slow.is_some_and(|(slow, until)| slow == id && now.instant < until);
        let Some(process) = self.processes.get_mut(&id) else { return };
        let mut outputs = process.step_core(now);
        let replica = &mut process.replica;
        replica.step(LaneId::Journal, now, &mut outputs);
        if !(is_slow
            && replica.inboxes.table.iter().any(|it| matches!(it, TableIn::Install { .. })))
        {
            replica.step(LaneId::Table, now, &mut outputs);
        }
        // A fatal error ends the process at once.
        if let Some(fatal) = outputs.iter().position(|it| matches!(it, LaneOutput::Fatal(_))) {
            outputs.truncate(fatal + 1);
        }
        self.route(id, outputs);
    }

    /// Runs `count` rounds of 0.1 ms, in which each server takes one turn.
    pub(crate) fn rounds(&mut self, count: usize) {
        for _ in 0..count {
            self.deliver_frames();
            let ids: Vec<MemberId> = self.processes.keys().copied().collect();
            ids.into_iter().for_each(|id| self.turn_of(id));
            self.now = self.now + Duration::from_micros(100);
        }
    }

    pub(crate) fn advance(&mut self, by: Duration) {
        let end = self.now + by;
        while self.now < end {
            self.rounds(1);
        }
    }

    /// Steps a server's watch lane, which takes no part in a round. Passes its requests to the
    /// state machine, and appends its other outputs.
    pub(crate) fn step_watchers(&mut self, id: MemberId, outputs: &mut Vec<LaneOutput>) {
        let now = self.clock();
        let replica = self.replica(id);
        replica.step(LaneId::Watch, now, outputs);
        let requests = outputs.extract_if(.., |it| matches!(it, LaneOutput::Machine(_)));
        requests.for_each(|request| route(request, &mut replica.inboxes));
    }

    pub(crate) fn input(&mut self, id: MemberId, input: NodeIn) {
        self.replica(id).inboxes.node.push(input);
    }

    /// Submits a put to one of a few keys. Each value size has its own keys.
    pub(crate) fn put(&mut self, id: MemberId, value_size: usize) -> Ticket {
        let key = format!("key {value_size} {}", self.last_ticket.0 % 64).into();
        let put = PutRequest { key, value: vec![7; value_size].into(), ..PutRequest::default() };
        self.propose(id, Request::Put(put))
    }

    /// Requests a membership change on this server and waits for it to succeed.
    pub(crate) fn change(&mut self, id: MemberId, changes: Vec<Change>) -> Members {
        let ticket = self.request(id, ClientRequest::ChangeMembers(changes));
        for _ in 0..100 {
            self.rounds(10);
            match self.reply(ticket) {
                Some(Outcome::Changed(Ok(membership))) => return (*membership.members).clone(),
                Some(other) => panic!("{other:?}"),
                None => {}
            }
        }
        panic!("the change did not complete");
    }

    pub(crate) fn chunks(&self, to: MemberId) -> Vec<&SnapshotChunk> {
        let chunks = self.sent.iter().filter_map(|sent| match &sent.frame {
            Frame::SnapshotChunk(chunk) if sent.to == to => Some(chunk),
            _ => None,
        });
        chunks.collect()
    }

    /// Whether this server's disk holds a partly received snapshot.
    pub(crate) fn has_partial_snapshot(&self, id: MemberId) -> bool {
        self.disks[&id].list("").expect("the disk works").iter().any(|name| name == "table.new")
    }
}
