//! Tells the owner of the machine which records are about to be read.
//!
//! The machine reads one record at a time, and a disk serves many at once in about the same time. An
//! owner with threads can use that to fill the table's cache first. No output depends on it.

use std::fmt;

use bytes::Bytes;
use kvraft_kv::WorkBudget;
use kvraft_store::TableReader;

use super::MachineLane;

/// Brings records into the table's cache.
pub trait ReadAhead: fmt::Debug + Send {
    /// Whether reads have lately had to wait for the disk. Asked once in each turn that reads.
    fn is_wanted(&mut self) -> bool;

    /// Reads these rows of the records table. Errors are left for the machine's own read to find.
    fn fetch(&mut self, table: &TableReader, keys: Vec<Bytes>);
}

impl MachineLane {
    /// From now on, `read_ahead` hears of records before they are read for clients.
    pub fn set_read_ahead(&mut self, read_ahead: Box<dyn ReadAhead>) {
        self.read_ahead = Some(read_ahead);
    }

    /// Announces about as much as this turn will read.
    pub(super) fn read_ahead(&mut self) {
        let (Some(read_ahead), Some(table)) = (&mut self.read_ahead, self.table.reader()) else {
            return;
        };
        if self.readings.is_empty() || !read_ahead.is_wanted() {
            return;
        }
        let (mut budget, mut keys) = (WorkBudget::of_bytes(self.reading_size_bytes), Vec::new());
        for (place, (_, reading)) in self.readings.iter().enumerate() {
            if budget.is_spent() {
                break;
            }
            let mut share = budget.take_share(self.readings.len() - place);
            self.kv.upcoming_records(reading, &mut share, &mut keys);
            budget.give_back(share);
        }
        read_ahead.fetch(table, keys);
    }
}
