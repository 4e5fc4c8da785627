//! Bounds the memory of the memtables that await a flush, by delaying entries.
//!
//! One deletion can make a memtable of any size, so the largest memtable is exempt: puts continue
//! beside it, but a second large deletion stops after its first slices. The bound applies where
//! entries are applied, so it also holds on a follower and in a replay of the log.
//!
//! Invariants:
//! - an entry proceeds only while `unflushed - largest < unflushed_size_bytes_max`;
//! - an entry waits only while a frozen memtable exists, whose flush needs no later entry.

use super::{Index, Memtable, RequestKind};

/// Until a deletion is flushed, it takes about this multiple of its memtable's memory.
const DELETION_FACTOR: usize = 4;

impl Index {
    /// The memory of all memtables that await a flush, including the active one.
    pub(crate) fn unflushed_size_bytes(&self) -> usize {
        if self.disk.is_some() { self.memtables().map(Memtable::memory_bytes).sum() } else { 0 }
    }

    /// Whether entries must wait for a flush. An entry that `is_unfinished` after a slice is usually
    /// a large deletion, so it waits sooner beside another one.
    pub(crate) fn is_flush_overdue(&self, is_unfinished: bool) -> bool {
        let Some(disk) = self.disk.as_ref().filter(|disk| !disk.frozen.is_empty()) else {
            return false;
        };
        let exempt_bytes = match self.expanding_revision() {
            // An expansion never waits, so its memtable may yet become the largest.
            Some(revision) => {
                let expanding = disk.frozen.iter().find(|(last, _)| *last == revision);
                expanding.map(|(_, memtable)| memtable.memory_bytes())
            }
            None => self.memtables().map(Memtable::memory_bytes).max(),
        };
        let exempt_bytes = exempt_bytes.unwrap_or(0);
        let size_bytes = self.unflushed_size_bytes() - exempt_bytes;
        let size_bytes_max = self.options.unflushed_size_bytes_max;
        let has_deletion = self.expanding_revision().is_some() || exempt_bytes >= size_bytes_max;
        let factor = if is_unfinished && has_deletion { DELETION_FACTOR } else { 1 };
        size_bytes * factor >= size_bytes_max
    }

    /// Whether the frozen memtables leave room for an expansion, which cannot wait once it has
    /// begun.
    pub(crate) fn has_room_for_expansion(&self) -> bool {
        let frozen_bytes = self.unflushed_size_bytes().saturating_sub(self.active.memory_bytes());
        frozen_bytes < self.options.unflushed_size_bytes_max
    }

    /// Asks the indexer to write the oldest frozen memtable at full speed.
    pub(crate) fn expedite_flush(&mut self) {
        if let Some(disk) = &mut self.disk
            && let Some(&(revision, _)) = disk.frozen.front()
            && disk.awaited < revision
        {
            disk.awaited = revision;
            self.requests.push(RequestKind::Await { revision });
        }
    }
}
