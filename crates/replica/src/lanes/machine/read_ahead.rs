//! Asks the system to load the records that the current call of `MachineLane::step` will read.
//!
//! The state machine reads one record at a time, but a disk serves many reads in parallel. This
//! affects only latency, never results.

use std::fmt;

use kvraft_base::Damage;
use kvraft_kv::{Prefetch, WorkBudget};
use kvraft_store::TableReader;

use super::MachineLane;

/// Brings rows into the table's cache. The server implements it, because this crate starts no threads.
pub trait ReadAhead: fmt::Debug + Send {
    /// Whether a read has needed the disk since the last call. It is called often and must be
    /// cheap.
    fn is_wanted(&mut self) -> bool;

    /// Starts the reads on other threads, without waiting for them. Returns false if that is
    /// impossible. Otherwise the machine must receive
    /// [`MachineIn::Prefetched`](crate::MachineIn::Prefetched) when they are done.
    fn start(&mut self, table: TableReader, prefetch: Prefetch) -> bool;
}

impl MachineLane {
    /// Installs the prefetcher. Without one, records are read on demand.
    pub fn set_read_ahead(&mut self, read_ahead: Box<dyn ReadAhead>) {
        self.read_ahead = Some(read_ahead);
    }

    /// Starts to load roughly the records that the current call of `step` will read.
    pub(super) fn read_ahead(&mut self) -> Result<(), Damage> {
        let Some(read_ahead) = &mut self.read_ahead else { return Ok(()) };
        if self.readings.is_empty() || !self.prefetching.take_miss(&mut **read_ahead) {
            return Ok(());
        }
        let Some(table) = self.table.view()? else { return Ok(()) };
        let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
        let mut keys = Vec::new();
        for (place, (_, reading)) in self.readings.iter().enumerate() {
            if budget.is_spent() {
                break;
            }
            let mut share = budget.take_share(self.readings.len() - place);
            self.kv.upcoming_records(table, reading, &mut share, &mut keys)?;
            budget.refund(share);
        }
        keys.sort_unstable();
        table.prefetch_records(&keys)
    }
}
