//! The machine as a recording carries it.

use std::collections::{BTreeMap, VecDeque};

use kvraft_base::{Entry, Instant, MemberId, Position};
use kvraft_kv::Kv;
use serde::{Deserialize, Serialize};

use super::{MachineLane, MachineOptions, OperationCounts, Row, TableReads};

/// Everything that decides what the machine makes of the next entries. Queries are not in it: they
/// change nothing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MachineImage {
    me: MemberId,
    incarnation: u64,
    options: MachineOptions,
    pub(crate) kv: Kv,
    backlog: VecDeque<Entry>,
    checkpoint_under_way: Option<Position>,
    checkpoint_excess_bytes: usize,
    checkpointed_upto: Position,
    checkpoint_due: Option<Instant>,
    failed: bool,
}

/// What a key, a change of it, a session and a result of one take in an image, about. The bytes of
/// results are in overlay or table.
const KEY_SIZE_BYTES: u64 = 64;
const CHANGE_SIZE_BYTES: u64 = 24;
const SESSION_SIZE_BYTES: u64 = 64;
const RESULT_SIZE_BYTES: u64 = 16;

impl MachineLane {
    /// About how large an image would be, in bytes.
    pub(crate) fn image_size_bytes(&self) -> u64 {
        let stats = self.kv.stats();
        let backlog: usize = self.backlog.iter().map(Entry::size_bytes).sum();
        stats.key_count * KEY_SIZE_BYTES
            + stats.change_count * CHANGE_SIZE_BYTES
            + stats.session_count as u64 * SESSION_SIZE_BYTES
            + stats.result_count as u64 * RESULT_SIZE_BYTES
            + (stats.overlay_size_bytes + backlog) as u64
    }

    /// The machine as it is.
    pub(crate) fn image(&self) -> MachineImage {
        MachineImage {
            me: self.me,
            incarnation: self.incarnation,
            options: self.options,
            kv: self.kv.clone(),
            backlog: self.backlog.clone(),
            checkpoint_under_way: self.checkpoint_under_way,
            checkpoint_excess_bytes: self.checkpoint_excess_bytes,
            checkpointed_upto: self.checkpointed_upto,
            checkpoint_due: self.checkpoint_due,
            failed: self.failed,
        }
    }

    /// The machine as it was, without a table.
    pub(crate) fn restore(image: MachineImage) -> Self {
        Self {
            me: image.me,
            incarnation: image.incarnation,
            options: image.options,
            kv: image.kv,
            table: TableReads::for_replay(),
            read_ahead: None,
            backlog: image.backlog,
            queries: BTreeMap::new(),
            readings: VecDeque::new(),
            reading_size_bytes: image.options.slice_size_bytes,
            reading_since: None,
            wanted: Vec::new(),
            checkpoint_under_way: image.checkpoint_under_way,
            checkpoint_excess_bytes: image.checkpoint_excess_bytes,
            checkpointed_upto: image.checkpointed_upto,
            checkpoint_due: image.checkpoint_due,
            failed: image.failed,
            is_recorded: false,
            operation_counts: OperationCounts::default(),
        }
    }

    /// Whether what applying reads from the table is kept from now on.
    pub(crate) fn set_recorded(&mut self, on: bool) {
        self.is_recorded = on;
        self.table.take_recorded();
    }

    /// What applying has read from the table since this was last asked.
    pub(crate) fn take_recorded(&mut self) -> Vec<Row> {
        self.table.take_recorded()
    }

    /// In a replay: what the next turn reads.
    pub(crate) fn replay(&mut self, rows: Vec<Row>) {
        self.table.replay(rows);
    }

    /// In a replay: rows that were read then and not now.
    pub(crate) fn unread_count(&self) -> usize {
        self.table.unread_count()
    }

    /// What tells one state from another at the price of a few numbers: not all of it.
    pub(crate) fn digest_parts(&self) -> [u64; 5] {
        [
            self.kv.applied().index.0,
            self.kv.revision().0.cast_unsigned(),
            self.kv.overlay_size_bytes() as u64,
            self.backlog.len() as u64,
            self.checkpoint_under_way.map_or(0, |position| position.index.0),
        ]
    }
}
