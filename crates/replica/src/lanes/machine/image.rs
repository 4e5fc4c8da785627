//! The machine's state in a flight recording.

use std::collections::{BTreeMap, VecDeque};

use kvraft_base::{Entry, Instant, MemberId, Position};
use kvraft_kv::Kv;
use serde::{Deserialize, Serialize};

use super::{
    DemandReport, MachineLane, MachineOptions, OperationCounts, Prefetching, Row, Suspended,
    TableReads,
};

/// All state that determines how the machine applies future entries. Queries are omitted because
/// they change no state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MachineImage {
    me: MemberId,
    incarnation: u64,
    options: MachineOptions,
    /// Determines which previous values are read while an entry is applied.
    inline_size_bytes_max: usize,
    pub(crate) kv: Kv,
    backlog: VecDeque<Entry>,
    pending_checkpoint_at: Option<Position>,
    checkpoint_excess_bytes: usize,
    checkpointed_upto: Position,
    checkpoint_due: Option<Instant>,
    failed: bool,
}

/// The approximate encoded size of one key, change, session and session result in an image. The
/// contents of results are excluded, because they are in the overlay or the table.
const KEY_SIZE_BYTES: u64 = 64;
const CHANGE_SIZE_BYTES: u64 = 24;
const SESSION_SIZE_BYTES: u64 = 64;
const RESULT_SIZE_BYTES: u64 = 16;

impl MachineLane {
    pub(crate) fn image_size_bytes(&self) -> u64 {
        let stats = self.kv.stats();
        let backlog: usize = self.backlog.iter().map(Entry::size_bytes).sum();
        stats.key_count * KEY_SIZE_BYTES
            + stats.change_count * CHANGE_SIZE_BYTES
            + stats.session_count as u64 * SESSION_SIZE_BYTES
            + stats.result_count as u64 * RESULT_SIZE_BYTES
            + (stats.overlay_size_bytes + backlog) as u64
    }

    pub(crate) fn image(&self) -> MachineImage {
        MachineImage {
            me: self.me,
            incarnation: self.incarnation,
            options: self.options,
            inline_size_bytes_max: self.options.reads.inline_size_bytes_max,
            kv: self.kv.clone(),
            backlog: self.backlog.clone(),
            pending_checkpoint_at: self.pending_checkpoint_at,
            checkpoint_excess_bytes: self.checkpoint_excess_bytes,
            checkpointed_upto: self.checkpointed_upto,
            checkpoint_due: self.checkpoint_due,
            failed: self.failed,
        }
    }

    /// Restores a machine from an image, without a table.
    pub(crate) fn restore(mut image: MachineImage) -> Self {
        image.options.reads.inline_size_bytes_max = image.inline_size_bytes_max;
        image.kv.set_read_options(image.options.reads);
        Self {
            keep_from: None,
            uncheckpointed_from: image.kv.revision().0 + 1,
            me: image.me,
            incarnation: image.incarnation,
            options: image.options,
            kv: image.kv,
            table: TableReads::for_replay(),
            read_ahead: None,
            prefetching: Prefetching::default(),
            backlog: image.backlog,
            queries: BTreeMap::new(),
            readings: VecDeque::new(),
            reading_size_bytes: image.options.slice_size_bytes,
            reading_since: None,
            wanted: Vec::new(),
            pending_checkpoint_at: image.pending_checkpoint_at,
            checkpoint_excess_bytes: image.checkpoint_excess_bytes,
            checkpointed_upto: image.checkpointed_upto,
            checkpoint_due: image.checkpoint_due,
            cache_expiry_due: Instant::ZERO,
            failed: image.failed,
            is_recorded: false,
            operation_counts: OperationCounts::default(),
            suspended: Suspended::default(),
            demand: DemandReport::default(),
            comparison: None,
        }
    }

    /// Enables or disables recording of the rows read while applying.
    pub(crate) fn set_recorded(&mut self, on: bool) {
        self.is_recorded = on;
        self.table.take_recorded();
    }

    /// Takes the rows read while applying since the last call.
    pub(crate) fn take_recorded(&mut self) -> Vec<Row> {
        self.table.take_recorded()
    }

    /// Supplies the rows that the next replayed turn will read.
    pub(crate) fn replay(&mut self, rows: Vec<Row>) {
        self.table.replay(rows);
    }

    pub(crate) fn unread_count(&self) -> usize {
        self.table.unread_count()
    }

    /// A cheap, partial fingerprint of the state.
    pub(crate) fn digest_parts(&self) -> [u64; 5] {
        [
            self.kv.applied().index.0,
            self.kv.revision().0.cast_unsigned(),
            self.kv.overlay_size_bytes() as u64,
            self.backlog.len() as u64,
            self.pending_checkpoint_at.map_or(0, |position| position.index.0),
        ]
    }
}
