//! One simulated server: the production lanes over a simulated disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{
    Damage, Disk, Entry, EntryKind, HardState, Index, Instant, MemberId, Members, Position,
    Records as _, TableId, Term, Ticket, Write, WriteId,
};
use kvraft_kv::Versions;
use kvraft_raft::Status;
use kvraft_replica::{
    JournalIn, JournalLane, LaneId, LaneOutput, NodeIn, Now, OpenOptions, Replica, ReplicaError,
    Reply, policy::redirect::Redirector,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::Note;

use super::backlog::Backlog;
use crate::{
    clock::Clock,
    plan::Build,
    wording::plain,
    world::{
        Flight, World,
        edge::{admission::Admissions, memory::Memory, policies::Policies, scheduling::Scheduling},
    },
};

/// The wall-clock time at the start of a run. The value is arbitrary but fixed.
const WALL_ORIGIN_MS: i64 = 1_700_000_000_000;

const LANE_COUNT: usize = LaneId::ALL.len();

/// The state machines (lanes) of a running server, and the state needed to schedule them.
pub(crate) struct Lanes {
    pub(crate) replica: Replica,
    /// Input buffered in connections while the process was paused.
    pub(crate) backlog: Backlog,
    /// The server's term, if it resumed from a pause as a stale leader, after another server was
    /// elected in a later term.
    pub(crate) stale_term: Option<Term>,
    /// For each state machine, whether the virtual time of its last call of `step` has yet to
    /// elapse. Inputs accumulate meanwhile, which models group commit.
    pub(crate) busy: [bool; LANE_COUNT],
    /// The end of the last step that began on a slowed disk. A repair does not shorten that step.
    pub(crate) slowed_until: Instant,
    /// The end of the last step that waited for a stall longer than `STALL_MAX`.
    pub(crate) long_stall_until: Instant,
    /// For each state machine, the time at which the simulator next checks its timer.
    pub(in crate::world) wake_at: [Option<Instant>; LANE_COUNT],
    /// The time until which the state machine continues sliced work only when it has input.
    pub(crate) slices_paused_until: Instant,
    /// The time until which the table takes no step of upkeep. It still writes checkpoints.
    pub(crate) upkeep_paused_until: Instant,
    /// The end of the longest step in progress.
    pub(crate) busy_until: Instant,
    /// The arrival time of the last message from `TableLane` to the core.
    pub(in crate::world) table_arrival: Instant,
    pub(in crate::world) flight: Option<Flight>,
    pub(in crate::world) policies: Policies,
    pub(in crate::world) scheduling: Option<Scheduling>,
    pub(in crate::world) memory: Memory,
    pub(in crate::world) admissions: Option<Admissions>,
    pub(in crate::world) redirector: Redirector,
    /// The watch streams that have ended because their deferred events could not be read.
    pub(in crate::world) aborted_streams: Vec<u64>,
}

/// Receives the response to a pending request, or `None` if there will be none.
type Waiter = Box<dyn FnOnce(&mut World, Option<Reply>) + Send>;

/// Whether a server may ever run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    InUse,
    /// It left the cluster and was shut down.
    Retired,
    /// Its disk is lost.
    Destroyed,
    /// The server lost its data, and was started again under its old id.
    DataLost,
}

/// A server that may be up or down; its disk outlives its process.
pub(crate) struct Server {
    pub(crate) id: MemberId,
    pub(crate) disk: SimDisk,
    /// Incremented on each start. Events of earlier incarnations are stale.
    pub(crate) incarnation: u64,
    pub(crate) lanes: Option<Lanes>,
    pub(crate) lifecycle: Lifecycle,
    /// The last configuration that the server reported with no membership change pending. It
    /// survives restarts.
    pub(crate) members: Option<Arc<Members>>,
    /// The requester of each pending request, by request id.
    pub(crate) tickets: BTreeMap<Ticket, Waiter>,
    pub(in crate::world) ticket_next: Ticket,
    pub(crate) clock: Clock,
    /// Whether the process is paused.
    pub(crate) paused: bool,
    pub(crate) disk_hangs: bool,
    /// A lane that is blocked while the server's other lanes keep running.
    pub(crate) hung_lane: Option<LaneId>,
    /// Whether the server stays paused until another server is the leader and a client request
    /// arrives.
    pub(crate) sleeps: bool,
    /// The software build that the server runs from its next start.
    pub(crate) build: Build,
    /// The newest cluster version that any process of this server has supported, within its hold.
    pub(crate) newest_known: u32,
    /// Whether the disk has damage, or the server lacks data because of it.
    pub(crate) is_damaged: bool,
    /// Whether the journal has unrepaired damage.
    pub(crate) has_damaged_log: bool,
    /// Whether the current start finds the newest segment of its journal truncated.
    pub(crate) has_truncated_journal: bool,
    /// Whether the table has unrepaired damage, or is being rebuilt.
    pub(crate) has_damaged_table: bool,
    /// The revisions of the damaged records, or `None` if any record may be damaged.
    pub(crate) damaged_revisions: Option<BTreeSet<i64>>,
    /// Whether the table referred to a lost record when the process started.
    pub(in crate::world) has_dangling_rows: bool,
    /// Whether stored records have flipped bits.
    pub(crate) has_flipped_records: bool,
    /// For each revision with a flipped record, the voters that hold the only intact copies.
    pub(crate) intact_copies: BTreeMap<i64, Vec<MemberId>>,
    /// Whether the server has discarded its table for space, and has not rebuilt it yet.
    pub(crate) has_discarded_table: bool,
    /// The space, including the reserve file, that was left when other files filled the disk.
    pub(crate) filled_to_bytes: Option<u64>,
    /// The length of an injected stall above `STALL_MAX` that no step has waited for yet.
    pub(crate) pending_long_stall: Option<Duration>,
    /// Changes each committed entry on its way to the state machine.
    pub(crate) tamper: Option<fn(&mut Entry)>,
}

/// The cluster versions that a build supports. The old build is one version behind.
pub(crate) fn versions_of(build: Build) -> Versions {
    let new = Versions::OF_BUILD;
    match build {
        Build::Old => Versions { newest: new.newest - 1, ..new },
        Build::New => new,
    }
}

/// The journal writes that became durable in one call of `step`.
pub(crate) struct Synced {
    pub(crate) writes: Vec<Write>,
    pub(crate) reset: Option<Position>,
}

/// The state that a server recovered from its disk, as input for the invariant checks.
pub(crate) struct RecoveredState {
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
            ticket_next: Ticket(1),
            clock: Clock::new(WALL_ORIGIN_MS),
            paused: false,
            disk_hangs: false,
            hung_lane: None,
            sleeps: false,
            build,
            newest_known: 0,
            is_damaged: false,
            has_damaged_log: false,
            has_truncated_journal: false,
            has_damaged_table: false,
            damaged_revisions: Some(BTreeSet::new()),
            has_dangling_rows: false,
            has_flipped_records: false,
            intact_copies: BTreeMap::new(),
            has_discarded_table: false,
            filled_to_bytes: None,
            pending_long_stall: None,
            tamper: None,
        }
    }

    /// Whether this lane is blocked, regardless of pending input.
    pub(crate) fn is_blocked(&self, lane: LaneId) -> bool {
        let needs_disk = matches!(lane, LaneId::Journal | LaneId::Table);
        self.paused || (self.disk_hangs && needs_disk) || self.hung_lane == Some(lane)
    }

    /// Both clocks, as this server sees them.
    pub(crate) fn now(&self, world: Instant) -> Now {
        Now { instant: self.clock.monotonic(world), wall_ms: self.clock.wall_ms(world) }
    }

    /// Copies the disk, as a process killed now would leave it.
    pub(crate) fn copy_disk(&self) -> SimDisk {
        let copy = self.disk.copy();
        copy.sever();
        copy.reboot()
    }

    /// The number of damaged tables that the disk keeps for salvage.
    pub(crate) fn set_aside_count(&self) -> usize {
        self.disk.paths().iter().filter(|path| path.starts_with("table.damaged")).count()
    }

    pub(crate) fn versions(&self) -> Versions {
        versions_of(self.build)
    }

    /// Describes the state that decides whether the server can make progress.
    pub(in crate::world) fn describe(&self) -> String {
        let Some(lanes) = &self.lanes else { return "is down".to_owned() };
        let status = lanes.node.status();
        let space = lanes.table.space();
        let Status { role, term, last, commit, .. } = status;
        let mut parts = vec![
            format!("is {} in term {term}", plain(&role)),
            format!(
                "log ends at {last}, commit {commit}, applied {}",
                lanes.machine.kv().applied()
            ),
            format!("table uses {} of {} bytes", space.in_use_bytes, space.size_bytes),
        ];
        parts.extend(self.disk.peek_free_bytes().map(|free| format!("disk has {free} free bytes")));
        parts.extend(self.disk.leftover_files().iter().map(|path| format!("has {path}")));
        parts.extend(lanes.node.stall().map(|stall| format!("stalled by {}", plain(&stall))));
        parts.extend(status.state_missing.then(|| "state missing".to_owned()));
        parts.extend(status.log_incomplete.then(|| "log incomplete".to_owned()));
        parts.extend(
            status
                .peers
                .iter()
                .map(|it| format!("peer {} at {} in {}", it.id, it.matched, plain(&it.state))),
        );
        parts.join(", ")
    }

    pub(crate) fn is_up(&self) -> bool {
        self.lanes.is_some()
    }

    /// Starts the process, which runs the same recovery as in production.
    pub(crate) fn start(
        &mut self,
        options: OpenOptions,
        now: Now,
    ) -> Result<RecoveredState, ReplicaError> {
        assert!(self.lanes.is_none(), "the server is already running");
        self.incarnation += 1;
        let held = options.version_hold.version().unwrap_or(u32::MAX);
        self.newest_known = self.newest_known.max(options.versions.newest.min(held));
        let (replica, found) = Self::open(&self.disk, options, now)?;
        self.lanes = Some(Lanes {
            replica,
            backlog: Backlog::default(),
            stale_term: None,
            busy: [false; LANE_COUNT],
            slowed_until: Instant::ZERO,
            long_stall_until: Instant::ZERO,
            wake_at: [None; LANE_COUNT],
            slices_paused_until: Instant::ZERO,
            upkeep_paused_until: Instant::ZERO,
            busy_until: Instant::ZERO,
            table_arrival: Instant::ZERO,
            flight: None,
            policies: Policies::new(self.id),
            scheduling: None,
            memory: Memory::new(),
            admissions: None,
            redirector: Redirector::default(),
            aborted_streams: Vec::new(),
        });
        Ok(found)
    }

    fn open(
        disk: &SimDisk,
        options: OpenOptions,
        now: Now,
    ) -> Result<(Replica, RecoveredState), ReplicaError> {
        let disk: Box<dyn Disk> = disk.handle();
        let replica = kvraft_replica::open(disk.as_ref(), options, now)?;
        let found = found(&replica);
        Ok((replica, found))
    }

    /// Runs recovery on this disk and returns the result. If `writes` is set, also writes one
    /// durable entry, unless the log is incomplete. Fails if recovery or the write fails, or if
    /// a record is lost although no fault has damaged the disk.
    pub(crate) fn recover(
        disk: &SimDisk,
        options: OpenOptions,
        now: Now,
        writes: bool,
        was_damaged: bool,
    ) -> Result<(RecoveredState, Option<Write>), String> {
        let mut opened = Self::open(disk, options, now).map_err(|error| error.to_string());
        let lost = match &opened {
            Ok((replica, _)) if !was_damaged => lost_record(replica),
            Ok(_) | Err(_) => None,
        };
        let written = match &mut opened {
            Ok((replica, found)) if writes && !found.log_incomplete => {
                Some(write_next(&mut replica.journal, found, now))
            }
            Ok(_) | Err(_) => None,
        };
        // Detach the disk, so that dropping the recovered server cannot write to it.
        disk.sever();
        let (_, found) = opened?;
        lost.map_or(Ok(()), Err)?;
        Ok((found, written.transpose()?))
    }

    /// Whether the table refers to a record that is lost. Reads a copy, to leave the run unchanged.
    pub(in crate::world) fn has_lost_record(&self, options: OpenOptions, now: Instant) -> bool {
        let disk = self.copy_disk();
        let opened = Self::open(&disk, options, self.now(now));
        let is_lost = opened.as_ref().is_ok_and(|(replica, _)| lost_record(replica).is_some());
        disk.sever();
        is_lost
    }

    /// Stops the process and returns its pending waiters. The caller must sever the disk first, so
    /// that nothing is written on drop.
    pub(crate) fn stop(&mut self) -> Vec<Waiter> {
        self.lanes = None;
        self.paused = false;
        self.sleeps = false;
        std::mem::take(&mut self.tickets).into_values().collect()
    }
}

/// Describes the first record that a recovered table has lost. Recovery does not fail on one,
/// because a peer can repair it, which would hide a missing sync.
fn lost_record(replica: &Replica) -> Option<String> {
    let view = replica.table.begin_backup().ok()?;
    match view.scan(TableId::Records, &[], None, &mut |_, _| std::ops::ControlFlow::Continue(())) {
        Err(damage @ Damage::Lost { .. }) => Some(format!("a record is lost: {damage}")),
        Ok(()) | Err(Damage::Disk(_)) => None,
    }
}

/// Durably appends an entry after the recovered log. The entry has the next term, in which this
/// server has neither voted nor seen another entry.
fn write_next(
    journal: &mut JournalLane,
    found: &RecoveredState,
    now: Now,
) -> Result<Write, String> {
    let term = found.hard_state.term.next();
    let index = found.last.index.next();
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
        other => Err(format!("the first write after recovery ended with {}", plain(&other))),
    }
}

fn found(replica: &Replica) -> RecoveredState {
    let raft = replica.node.raft();
    let status = raft.status();
    let applied = replica.machine.kv().applied();
    let tail = (applied.index.0 + 1..=status.last.index.0)
        .filter_map(|index| raft.term_at(Index(index)).map(|term| (Index(index), term)))
        .collect();
    let last = status.last;
    let log_incomplete = status.log_incomplete;
    RecoveredState {
        hard_state: raft.hard_state(),
        applied,
        released: status.released,
        tail,
        last,
        log_incomplete,
        notes: replica.notes.clone(),
    }
}

impl Deref for Lanes {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

impl Lanes {
    pub(crate) fn reports_intact_data(&self) -> bool {
        let status = self.node.raft().own_status();
        !status.log_incomplete
            && !status.state_missing
            && self.table.damage_status() == kvraft_replica::DamageStatus::default()
    }

    /// Steps one lane with all its pending input.
    pub(crate) fn step(&mut self, lane: LaneId, now: Now, outputs: &mut Vec<LaneOutput>) -> Synced {
        let mut synced = Synced { writes: Vec::new(), reset: None };
        if lane != LaneId::Journal {
            self.replica.step(lane, now, outputs);
            return synced;
        }
        let write_of =
            |it: &JournalIn| if let JournalIn::Write(it) = it { Some(it.clone()) } else { None };
        let requested: Vec<Write> = self.inboxes.journal.iter().filter_map(write_of).collect();
        self.replica.step(lane, now, outputs);
        for input in node_inputs(outputs) {
            if let NodeIn::Durable(id) = input {
                synced.writes = requested.iter().filter(|write| write.id <= *id).cloned().collect();
            } else if let NodeIn::ResetDone(position) = input {
                synced.reset = Some(*position);
            }
        }
        synced
    }
}

/// The outputs of a step that go to `Node`.
pub(crate) fn node_inputs(outputs: &[LaneOutput]) -> impl Iterator<Item = &NodeIn> {
    outputs.iter().filter_map(|it| if let LaneOutput::Node(it) = it { Some(it) } else { None })
}

/// The journal writes that a step requested.
pub(crate) fn writes(outputs: &[LaneOutput]) -> impl Iterator<Item = &Write> {
    outputs.iter().filter_map(|output| match output {
        LaneOutput::Journal(JournalIn::Write(write)) => Some(write),
        _ => None,
    })
}

/// The initial members of a simulated cluster: 1 to `count`.
pub(crate) fn initial_members(count: u64) -> Members {
    Members::new((1..=count).map(MemberId)).expect("the cluster size was validated")
}
