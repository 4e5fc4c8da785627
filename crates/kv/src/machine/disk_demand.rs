//! The disk space that the state still needs, although the log does not show it: a deletion is a
//! small entry, but writes a tombstone and an index entry for each key.
//!
//! Invariant: once all keys are measured, a deletion only moves bytes from `deletion_bytes` to
//! `pending_bytes`, so it never raises their sum or `reclaim_bytes`.

use bytes::Bytes;
use kvraft_base::{Damage, Records};
use serde::{Deserialize, Serialize};

use crate::{
    api::{
        command::Command,
        request::{Request, RequestOp, TxnRequest},
    },
    machine::kv::Kv,
    types::{disk_cost, work_budget::WorkBudget},
};

/// Upper estimates of the disk space that a server must keep free for its state. They are local to
/// the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskDemand {
    /// The tombstones and index entries of applied entries that are not in the table yet.
    pub pending_bytes: u64,
    /// The space that deleting all live keys would take, as far as they are measured.
    pub deletion_bytes: u64,
    /// The most that [`Kv::measure_keys`] can add to `deletion_bytes`.
    pub unmeasured_bytes: u64,
    /// The space for merging the index and rewriting the table after any deletion and compaction.
    pub reclaim_bytes: u64,
    /// The most that cleaning one record segment copies.
    pub cleaning_bytes: u64,
}

/// Sizes are rounded down to a multiple of this, so that most entries leave the demand unchanged.
const GRANULE_BYTES: u64 = 16 << 10;

impl DiskDemand {
    /// The size of a full record segment.
    pub const CLEANING_BYTES_MAX: u64 = 32 << 20;

    /// A demand with the sizes of its first three fields, in their order.
    #[must_use]
    pub fn new(pending_bytes: u64, deletion_bytes: u64, unmeasured_bytes: u64) -> Self {
        Self { pending_bytes, deletion_bytes, unmeasured_bytes, ..Self::default() }
    }

    /// The most that applying the command in `payload` adds to the demand for its keys.
    #[must_use]
    pub fn of_command(payload: &Bytes) -> u64 {
        match Command::decode(payload.clone()).map(|command| command.request) {
            Ok(Request::Put(put)) => disk_cost::put(&put.key),
            Ok(Request::Txn(txn)) => Self::of_txn(&txn),
            _ => 0,
        }
    }

    fn of_txn(txn: &TxnRequest) -> u64 {
        let of_op = |op: &RequestOp| match op {
            RequestOp::Put(put) => disk_cost::put(&put.key),
            RequestOp::Txn(inner) => Self::of_txn(inner),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) => 0,
        };
        u64::max(txn.success.iter().map(of_op).sum(), txn.failure.iter().map(of_op).sum())
    }
}

impl Kv {
    /// The current demand, including that of a partially applied entry.
    #[must_use]
    pub fn disk_demand(&self) -> DiskDemand {
        let totals = self.index.totals();
        let keys = &self.index.key_sizes;
        let pending = self.overlay.tombstones_disk_bytes() + self.index.unflushed_disk_bytes();
        let deletion = disk_cost::deletions(totals.live_count, keys.size_bytes);
        // Each record contains its key.
        let unmeasured = match keys.is_complete() {
            true => 0,
            false => disk_cost::deletions(0, totals.size_bytes).next_power_of_two(),
        };
        let round = |size: u64| size - size % GRANULE_BYTES;
        DiskDemand {
            reclaim_bytes: round(keys.reclaim_bytes()),
            cleaning_bytes: round(totals.size_bytes.min(DiskDemand::CLEANING_BYTES_MAX)),
            ..DiskDemand::new(round(pending), round(deletion), round(unmeasured))
        }
    }

    /// Continues measuring the live keys for [`Kv::disk_demand`]. Returns true when it is done.
    ///
    /// # Errors
    /// [`Damage`] if the index is missing or corrupt in the table.
    pub fn measure_keys(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        self.index.measure_keys(records, budget)?;
        Ok(self.index.key_sizes.is_complete())
    }
}
