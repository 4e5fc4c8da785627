//! Detects when a stage of this server, such as the journal or the table, has pending work but
//! makes no progress.
//!
//! A stalled server can still exchange heartbeats, so Raft alone neither replaces it nor moves its
//! clients. [`super::health`] decides what the server does about a stall.
//!
//! Invariants:
//! - any progress restarts a stage's timer, so a slow or busy stage is not stalled;
//! - a pause of the whole process counts as [`TURN_GAP_MAX`] at most.
//!
//! The node cannot observe its own thread: the owner reports [`Stall::Core`].

use std::time::Duration;

use kvraft_base::{Index, Instant};
use serde::{Deserialize, Serialize};

use super::context::Context;
use crate::messages::NodeIn;

/// The reason why a server makes no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Stall {
    /// A write or sync of the journal does not return.
    #[error("a journal write is not completing")]
    Journal,
    /// A write or read of the table does not return. Entries are still applied in memory.
    #[error("a table write or read is not completing")]
    Table,
    /// No entries are applied because too many in-memory changes are waiting for a checkpoint.
    #[error("entries cannot be applied until the table finishes a checkpoint")]
    Checkpoint,
    /// Applying has stopped for another reason.
    #[error("committed entries are not being applied")]
    Apply,
    /// The state machine's data is missing, or too old to be brought up to date from the log.
    #[error("entries cannot be applied until a snapshot from the leader is installed")]
    Snapshot,
    /// The server drops new entries to protect its disk reserve.
    #[error("the disk is nearly full, so replication to this server is paused")]
    DiskFull,
    /// The thread that runs `Node` and `MachineLane` is blocked in a call of `step`.
    #[error("the core thread is blocked, probably in a table read")]
    Core,
}

impl Stall {
    /// How long a call of `step` may take before the server reports [`Stall::Core`].
    #[must_use]
    pub fn core_timeout(election_timeout: Duration) -> Duration {
        timeout_unit(election_timeout) * CORE_TIMEOUT_UNITS
    }
}

/// The unit of all stall timeouts: the election timeout, but at least one second. A short election
/// timeout suits a fast network, but does not make the disk any faster.
pub(super) fn timeout_unit(election_timeout: Duration) -> Duration {
    election_timeout.max(Duration::from_secs(1))
}

/// The journal's stall timeout. It starts once Raft reports a hung journal, which takes two
/// election timeouts.
const JOURNAL_TIMEOUT_UNITS: u32 = 1;
const CORE_TIMEOUT_UNITS: u32 = 3;
/// The stall timeout for applying entries. It allows for one checkpoint, because under heavy load
/// entries often wait for a checkpoint.
const APPLY_TIMEOUT_UNITS: u32 = 5;
const TABLE_TIMEOUT_UNITS: u32 = 10;

/// A checkpoint's timeout grows by one second per this many bytes, since one entry can change any
/// amount of data.
const TABLE_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// In a running process, `Node::step` is called at least this often. A longer gap means that the
/// process was paused.
const TURN_GAP_MAX: Duration = Duration::from_secs(1);

/// The time that a stage has had work without making progress; `None` while it has no work.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Timer(Option<Duration>);

impl Timer {
    /// Returns whether the timeout has passed.
    fn tick(&mut self, has_work: bool, elapsed: Duration, timeout: Duration) -> bool {
        self.0 = has_work.then(|| self.0.map_or(Duration::ZERO, |waited| waited + elapsed));
        self.0.is_some_and(|waited| waited >= timeout)
    }
}

/// The state of the work that Raft does not track.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    /// The index of the newest finished checkpoint.
    pub(super) checkpointed: Index,
    pub(super) is_receiving_snapshot: bool,
    /// Whether entries are dropped for lack of disk space.
    pub(super) is_dropping_entries: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StallDetector {
    ticked_at: Instant,
    journal: Timer,
    apply: Timer,
    snapshot: Timer,
    table: Timer,
    /// The last checkpoint that the machine has sent to the table, and its size in bytes.
    checkpoint: (Index, u64),
    /// The table has not yet opened a requested snapshot.
    is_export_pending: bool,
    stall: Option<Stall>,
}

impl StallDetector {
    /// Restarts the timer of the stage that has produced this input.
    pub(super) fn observe(&mut self, input: &NodeIn) {
        match input {
            NodeIn::Applied { .. } => self.apply = Timer::default(),
            NodeIn::Checkpointed(_) | NodeIn::SnapshotChunk { .. } => self.table = Timer::default(),
            NodeIn::ExportOpened { .. } => self.is_export_pending = false,
            _ => {}
        }
    }

    pub(super) fn on_checkpoint_started(&mut self, index: Index, size_bytes: u64) {
        self.checkpoint = (index, size_bytes);
    }

    pub(super) fn on_export_requested(&mut self) {
        self.is_export_pending = true;
    }

    pub(super) fn current(&self) -> Option<Stall> {
        self.stall
    }

    pub(super) fn tick(&mut self, cx: &Context, now: Instant, work: Work) {
        let unit = timeout_unit(cx.raft.election_timeout());
        let needs_snapshot = work.is_receiving_snapshot || cx.raft.is_state_missing();
        let elapsed = now.since(std::mem::replace(&mut self.ticked_at, now)).min(TURN_GAP_MAX);
        let (checkpoint, size_bytes) = self.checkpoint;
        let is_checkpointing = checkpoint > work.checkpointed;
        let can_apply = cx.raft.unapplied_count() > 0 && !needs_snapshot;
        let table_has_work = (is_checkpointing || self.is_export_pending) && !needs_snapshot;
        let extra_seconds =
            if is_checkpointing { size_bytes / TABLE_BYTES_PER_SECOND_MIN } else { 0 };
        let table_timeout = unit * TABLE_TIMEOUT_UNITS + Duration::from_secs(extra_seconds);

        let journal =
            self.journal.tick(cx.raft.disk_hangs(), elapsed, unit * JOURNAL_TIMEOUT_UNITS);
        let snapshot = self.snapshot.tick(needs_snapshot, elapsed, unit * APPLY_TIMEOUT_UNITS);
        let apply = self.apply.tick(can_apply, elapsed, unit * APPLY_TIMEOUT_UNITS);
        let table = self.table.tick(table_has_work, elapsed, table_timeout);
        // A stalled stage also stops the stages after it, so report the first stalled one in this
        // list.
        let causes = [
            (journal, Stall::Journal),
            (work.is_dropping_entries, Stall::DiskFull),
            (snapshot, Stall::Snapshot),
            (apply && is_checkpointing, Stall::Checkpoint),
            (apply, Stall::Apply),
            (table, Stall::Table),
        ];
        self.stall = causes.into_iter().find_map(|(holds, stall)| holds.then_some(stall));
    }
}
