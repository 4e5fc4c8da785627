//! A hook that prefetches the records that the current call of `MachineLane::step` will read.
//!
//! The state machine reads one record at a time, but a disk serves many reads in parallel. This
//! crate has no threads, so the server supplies the prefetcher. Prefetching affects only latency,
//! never results.

use std::fmt;

use bytes::Bytes;
use kvraft_base::Damage;
use kvraft_kv::{Prefetch, WorkBudget};
use kvraft_store::{TableReader, TableView};

use super::MachineLane;

/// Brings records into the table's cache.
pub trait ReadAhead: fmt::Debug + Send {
    /// Whether a read has needed the disk since the last call. It is called often and must be
    /// cheap.
    fn is_wanted(&mut self) -> bool;

    /// Reads the records with these keys. `table` is the machine's own view, since opening another
    /// one may have to wait for the writer's sync.
    ///
    /// # Errors
    /// [`Damage`] when a row cannot be read.
    fn fetch(&mut self, table: &TableView, keys: Vec<Bytes>) -> Result<(), Damage>;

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

    /// Prefetches roughly the records that the current call of `step` will read, and blocks until
    /// that is done.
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
        read_ahead.fetch(table, keys)
    }
}
