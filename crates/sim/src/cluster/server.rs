//! One simulated server: the production lanes over a simulated disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{
    Disk, Entry, EntryKind, HardState, Index, Instant, MemberId, Members, Position, Term, Ticket,
    Write, WriteId,
};
use kvraft_kv::{Versions, WatchIn, WatchOptions, WatchOut, WatchResponse, Watching};
use kvraft_replica::{
    JournalIn, JournalLane, LaneOutput, MachineIn, MachineLane, Node, NodeIn, Now, OpenOptions,
    Replica, ReplicaError, TableIn, TableLane,
};
use kvraft_store::{Identity, Note};

use super::{operator::OperatorRequest, world::Backlog};
use crate::{clock::Clock, disk::SimDisk, history::OpName, plan::Build};

/// The wall-clock time at the start of a run. The value is arbitrary but fixed.
const WALL_ORIGIN_MS: i64 = 1_700_000_000_000;

/// The lanes of a server, as actors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum LaneId {
    Node,
    Journal,
    Machine,
    Table,
    Watch,
}

const LANE_COUNT: usize = 5;

impl LaneId {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Journal => "journal",
            Self::Machine => "machine",
            Self::Table => "table",
            Self::Watch => "watch",
        }
    }
}

/// Input of any lane.
#[derive(Debug)]
pub(crate) enum LaneIn {
    Node(NodeIn),
    Journal(JournalIn),
    Machine(MachineIn),
    Table(TableIn),
    Watch(WatchIn),
}

impl LaneIn {
    pub(crate) fn lane(&self) -> LaneId {
        match self {
            Self::Node(_) => LaneId::Node,
            Self::Journal(_) => LaneId::Journal,
            Self::Machine(_) => LaneId::Machine,
            Self::Table(_) => LaneId::Table,
            Self::Watch(_) => LaneId::Watch,
        }
    }
}

/// The lanes of a running server, with their inboxes.
#[derive(Debug)]
pub(crate) struct Lanes {
    pub(crate) node: Node,
    journal: JournalLane,
    pub(crate) machine: MachineLane,
    table: TableLane,
    node_inbox: Vec<NodeIn>,
    journal_inbox: Vec<JournalIn>,
    machine_inbox: Vec<MachineIn>,
    table_inbox: Vec<TableIn>,
    watching: Watching,
    watch_inbox: Vec<WatchIn>,
    /// Input buffered in connections while the process was paused.
    pub(crate) backlog: Backlog,
    /// The term in which it was leader when it resumed, if another server led a later term.
    pub(crate) stale_term: Option<Term>,
    /// Watch responses waiting to be sent to their streams.
    pub(crate) told: Vec<(u64, WatchResponse)>,
    /// Watch streams that were evicted in this turn.
    pub(crate) evicted: Vec<u64>,
    /// Lanes whose last step is still taking virtual time. Inputs accumulate meanwhile, which
    /// models group commit.
    pub(crate) busy: [bool; LANE_COUNT],
    /// The time at which each lane's deadline is next checked.
    pub(crate) wake_at: [Option<Instant>; LANE_COUNT],
}

/// The requester that waits for a ticket's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A client: its number, its attempt and the operation.
    Client(u64, u64, OpName),
    Operator(OperatorRequest),
    /// A lock holder and its request number.
    Holder(usize, u64),
    /// The administrator, which ignores responses.
    Administrator,
    /// The process itself, which transfers leadership before it stops.
    Stop,
}

/// Whether a server may ever run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    InUse,
    /// It left the cluster and was shut down.
    Retired,
    /// Its disk is lost.
    Destroyed,
    /// Its disk is lost, and it was started again under its old id.
    DataLost,
}

/// A server that may be up or down; its disk outlives its process.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: MemberId,
    pub(crate) disk: SimDisk,
    /// Incremented on each start. Events of earlier incarnations are stale.
    pub(crate) incarnation: u64,
    pub(crate) lanes: Option<Lanes>,
    pub(crate) lifecycle: Lifecycle,
    /// The last non-pending configuration that it reported in any incarnation.
    pub(crate) members: Option<Arc<Members>>,
    /// The waiter of each pending ticket.
    pub(crate) tickets: BTreeMap<Ticket, Waiter>,
    /// Tickets of this incarnation that have no waiter but may still get a response, because the
    /// client cancelled or received an unknown outcome.
    pub(crate) released: BTreeSet<Ticket>,
    ticket_next: Ticket,
    pub(crate) clock: Clock,
    /// Whether the process is paused.
    pub(crate) paused: bool,
    /// Whether its disk hangs.
    pub(crate) disk_hangs: bool,
    /// This lane takes no steps, while the others do.
    pub(crate) hung_lane: Option<LaneId>,
    /// Whether it is paused until a client request arrives while another server leads.
    pub(crate) sleeps: bool,
    /// The build that its next process runs.
    pub(crate) build: Build,
    /// The newest cluster version that any of its processes has supported.
    pub(crate) newest_known: u32,
}

/// The cluster versions that a build supports. The old build is one version behind.
pub(crate) fn versions_of(build: Build) -> Versions {
    let new = Versions::OF_BUILD;
    match build {
        Build::Old => Versions { newest: new.newest - 1, ..new },
        Build::New => new,
    }
}

/// The effect of a step on the journal: the writes that became durable.
pub(crate) struct Synced {
    pub(crate) writes: Vec<Write>,
    pub(crate) reset: Option<Position>,
}

/// The result of recovery, for the checks.
pub(crate) struct Found {
    pub(crate) hard_state: HardState,
    pub(crate) applied: Position,
    /// The log starts after this position.
    pub(crate) released: Position,
    pub(crate) tail: Vec<(Index, Term)>,
    pub(crate) last: Position,
    /// Whether the server knows that part of its log is missing.
    pub(crate) log_incomplete: bool,
    pub(crate) notes: Vec<Note>,
}

impl Server {
    pub(crate) fn new(id: MemberId, disk: SimDisk, build: Build) -> Self {
        Self {
            id,
            disk,
            incarnation: 0,
            lanes: None,
            lifecycle: Lifecycle::InUse,
            members: None,
            tickets: BTreeMap::new(),
            released: BTreeSet::new(),
            ticket_next: Ticket(1),
            clock: Clock::new(WALL_ORIGIN_MS),
            paused: false,
            disk_hangs: false,
            hung_lane: None,
            sleeps: false,
            build,
            newest_known: 0,
        }
    }

    /// Whether this lane is blocked, regardless of pending input.
    pub(crate) fn stands_still(&self, lane: LaneId) -> bool {
        let needs_disk = matches!(lane, LaneId::Journal | LaneId::Table);
        self.paused || (self.disk_hangs && needs_disk) || self.hung_lane == Some(lane)
    }

    /// Both clocks, as this server sees them.
    pub(crate) fn now(&self, world: Instant) -> Now {
        Now { instant: self.clock.monotonic(world), wall_ms: self.clock.wall_ms(world) }
    }

    /// Formats the disk of a new server.
    pub(crate) fn format(&self, identity: &Identity) -> Result<(), String> {
        kvraft_store::format(&self.disk, identity).map_err(|error| error.to_string())
    }

    /// The cluster versions that its build supports.
    pub(crate) fn versions(&self) -> Versions {
        versions_of(self.build)
    }

    pub(crate) fn is_up(&self) -> bool {
        self.lanes.is_some()
    }

    /// Starts the process: the same recovery as in production.
    pub(crate) fn start(&mut self, options: OpenOptions, now: Now) -> Result<Found, ReplicaError> {
        assert!(self.lanes.is_none(), "a server is started when it is down");
        self.incarnation += 1;
        self.newest_known = self.newest_known.max(options.versions.newest);
        let (replica, found) = Self::open(&self.disk, options, now)?;
        self.lanes = Some(Lanes {
            node: replica.node,
            journal: replica.journal,
            machine: replica.machine,
            table: replica.table,
            node_inbox: Vec::new(),
            journal_inbox: Vec::new(),
            machine_inbox: Vec::new(),
            table_inbox: Vec::new(),
            watching: Watching::new(WatchOptions {
                // Only a few responses fit, so that slow watchers fall behind.
                stream_size_bytes_max: 500,
                streams_size_bytes_max: 1_000,
                large_size_bytes: 100,
                large_buffers_size_bytes_max: 200,
                stall_timeout: Duration::from_millis(300),
                // One response is enough to trigger batching.
                gathering_time: Duration::from_millis(5),
                ..WatchOptions::default()
            }),
            watch_inbox: Vec::new(),
            backlog: Backlog::default(),
            stale_term: None,
            told: Vec::new(),
            evicted: Vec::new(),
            busy: [false; LANE_COUNT],
            wake_at: [None; LANE_COUNT],
        });
        Ok(found)
    }

    fn open(
        disk: &SimDisk,
        options: OpenOptions,
        now: Now,
    ) -> Result<(Replica, Found), ReplicaError> {
        let disk: Box<dyn Disk> = disk.handle();
        let replica = kvraft_replica::open(disk.as_ref(), options, now)?;
        let found = found(&replica);
        Ok((replica, found))
    }

    /// Runs recovery on this disk and returns the result. If `writes` is set, also writes one
    /// durable entry, unless the log is incomplete.
    ///
    /// # Errors
    /// Returns a description if recovery or the write fails.
    pub(crate) fn recover(
        disk: &SimDisk,
        options: OpenOptions,
        now: Now,
        writes: bool,
    ) -> Result<(Found, Option<Write>), String> {
        let mut opened = Self::open(disk, options, now).map_err(|error| error.to_string());
        let written = match &mut opened {
            Ok((replica, found)) if writes && !found.log_incomplete => {
                Some(write_next(&mut replica.journal, found, now))
            }
            Ok(_) | Err(_) => None,
        };
        // Prevent writes on drop.
        disk.sever();
        let (_, found) = opened?;
        Ok((found, written.transpose()?))
    }

    /// Stops the process and returns its pending waiters. The caller must sever the disk first, so
    /// that nothing is written on drop.
    pub(crate) fn stop(&mut self) -> Vec<Waiter> {
        self.lanes = None;
        (self.paused, self.sleeps) = (false, false);
        self.released.clear();
        std::mem::take(&mut self.tickets).into_values().collect()
    }

    /// Allocates a ticket for a request.
    pub(crate) fn ticket(&mut self, waiter: Waiter) -> Ticket {
        let ticket = self.ticket_next;
        self.ticket_next = ticket.next();
        self.tickets.insert(ticket, waiter);
        ticket
    }
}

/// Durably appends an entry after the recovered log. It uses the next term, in which this server
/// has neither voted nor seen another entry.
fn write_next(journal: &mut JournalLane, found: &Found, now: Now) -> Result<Write, String> {
    let (term, index) = (found.hard_state.term.next(), found.last.index.next());
    let write = Write {
        id: WriteId(1),
        hard_state: HardState { term, vote: None, ..found.hard_state },
        truncate_from: None,
        entries: vec![Entry::new(term, index, EntryKind::Noop, Bytes::new())],
    };
    let mut outputs = Vec::new();
    journal.step(now, &mut vec![JournalIn::Write(write.clone())], &mut outputs);
    match outputs.as_slice() {
        [LaneOutput::Node(NodeIn::Durable(id))] if *id == write.id => Ok(write),
        other => Err(format!("the first write after recovery ended with {other:?}")),
    }
}

fn found(replica: &Replica) -> Found {
    let raft = replica.node.raft();
    let status = raft.status();
    let applied = replica.machine.kv().applied();
    let tail = (applied.index.0 + 1..=status.last.index.0)
        .filter_map(|index| raft.term_at(Index(index)).map(|term| (Index(index), term)))
        .collect();
    let (last, log_incomplete) = (status.last, status.log_incomplete);
    Found {
        hard_state: raft.hard_state(),
        applied,
        released: status.released,
        tail,
        last,
        log_incomplete,
        notes: replica.notes.clone(),
    }
}

impl Lanes {
    pub(crate) fn push(&mut self, input: LaneIn) {
        match input {
            LaneIn::Node(input) => self.node_inbox.push(input),
            LaneIn::Journal(input) => self.journal_inbox.push(input),
            LaneIn::Machine(input) => self.machine_inbox.push(input),
            LaneIn::Table(input) => self.table_inbox.push(input),
            LaneIn::Watch(input) => self.watch_inbox.push(input),
        }
    }

    pub(crate) fn has_input(&self, lane: LaneId) -> bool {
        match lane {
            LaneId::Node => !self.node_inbox.is_empty(),
            LaneId::Journal => !self.journal_inbox.is_empty(),
            LaneId::Machine => !self.machine_inbox.is_empty(),
            LaneId::Table => !self.table_inbox.is_empty(),
            LaneId::Watch => !self.watch_inbox.is_empty(),
        }
    }

    pub(crate) fn deadline(&self, lane: LaneId) -> Instant {
        match lane {
            LaneId::Node => self.node.deadline(),
            LaneId::Machine => self.machine.deadline(),
            LaneId::Watch => self.watching.deadline(),
            LaneId::Journal | LaneId::Table => Instant::NEVER,
        }
    }

    /// Steps one lane with all its pending input.
    pub(crate) fn step(&mut self, lane: LaneId, now: Now, outputs: &mut Vec<LaneOutput>) -> Synced {
        let mut synced = Synced { writes: Vec::new(), reset: None };
        match lane {
            LaneId::Node => self.node.step(now, &mut self.node_inbox, outputs),
            LaneId::Machine => self.machine.step(now, &mut self.machine_inbox, outputs),
            LaneId::Table => self.table.step(now, &mut self.table_inbox, outputs),
            LaneId::Watch => self.step_watching(now, outputs),
            LaneId::Journal => {
                let asked: Vec<Write> = self.journal_inbox.iter().filter_map(write_of).collect();
                self.journal.step(now, &mut self.journal_inbox, outputs);
                for output in outputs.iter() {
                    if let LaneOutput::Node(NodeIn::Durable(id)) = output {
                        let durable = asked.iter().filter(|write| write.id <= *id);
                        synced.writes = durable.cloned().collect();
                    }
                    if let LaneOutput::Node(NodeIn::ResetDone(position)) = output {
                        synced.reset = Some(*position);
                    }
                }
            }
        }
        synced
    }
}

impl Lanes {
    fn step_watching(&mut self, now: Now, outputs: &mut Vec<LaneOutput>) {
        let mut told = Vec::new();
        self.watching.step(now.instant, &mut self.watch_inbox, &mut told);
        for message in told {
            match message {
                WatchOut::Ask(wanted) => {
                    outputs.push(LaneOutput::Machine(MachineIn::Changes(wanted)))
                }
                WatchOut::Tell { stream, response } => self.told.push((stream, response)),
                WatchOut::Evict(stream) => self.evicted.push(stream),
            }
        }
    }
}

fn write_of(input: &JournalIn) -> Option<Write> {
    match input {
        JournalIn::Write(write) => Some(write.clone()),
        JournalIn::Release { .. }
        | JournalIn::Reset { .. }
        | JournalIn::Fetch(_)
        | JournalIn::Remember(_) => None,
    }
}

/// The members of a simulated cluster: 1 to `count`.
pub(crate) fn members(count: u64) -> Members {
    Members::new((1..=count).map(MemberId)).expect("sizes 1 to 7 are checked before")
}
