//! The heaviest of any number of names, in bounded memory.
//!
//! This is Space-Saving (Metwally, Agrawal, El Abbadi: "Efficient Computation of Frequent and Top-k
//! Elements in Data Streams", 2005), but a full table evicts its lighter half at once.
//!
//! Invariants, for the bytes that were added under a name:
//! - with an entry, `stored_bytes <= bytes <= stored_bytes + uncounted_bytes`;
//! - without an entry, `bytes <= floor`;
//! - `floor <= all bytes / entries that survive an eviction`.

use std::{cmp::Reverse, collections::HashMap};

/// The memory limit of one table. It fits about 27,000 names of 25 bytes.
const SIZE_BYTES_MAX: usize = 4 << 20;

/// The memory of an entry besides its name, including the hash map's unused slots.
const ENTRY_SIZE_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Entry {
    /// The size of all counted versions, including the live ones.
    pub(super) stored_bytes: u64,
    /// The table's floor when the entry was created.
    pub(super) uncounted_bytes: u64,
    pub(super) live_bytes: u64,
    pub(super) key_count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) entries: HashMap<Box<[u8]>, Entry>,
    /// The largest rank of an evicted entry.
    pub(super) floor: u64,
    size_bytes: usize,
}

impl Entry {
    fn rank(&self) -> u64 {
        self.stored_bytes + self.uncounted_bytes
    }
}

impl Table {
    /// Adds bytes to a name's total.
    pub(super) fn add(&mut self, name: &[u8], stored_bytes: u64) {
        match self.entries.get_mut(name) {
            Some(entry) => entry.stored_bytes += stored_bytes,
            None => self.insert(name, stored_bytes, self.floor),
        }
    }

    /// Adds a name that occurs only once, so that its total is exact.
    pub(super) fn add_unique(&mut self, name: &[u8], stored_bytes: u64) {
        if stored_bytes > self.floor {
            self.insert(name, stored_bytes, 0);
        }
    }

    fn insert(&mut self, name: &[u8], stored_bytes: u64, uncounted_bytes: u64) {
        let entry = Entry { stored_bytes, uncounted_bytes, ..Entry::default() };
        self.entries.insert(name.into(), entry);
        self.size_bytes += name.len() + ENTRY_SIZE_BYTES;
        if self.size_bytes > SIZE_BYTES_MAX {
            self.evict();
        }
    }

    /// Keeps the heaviest entries that fit into half of the memory limit.
    fn evict(&mut self) {
        let mut entries: Vec<_> = self.entries.drain().collect();
        // Ties are broken by name, so that equal input gives equal output.
        entries.sort_unstable_by(|(name, entry), (other_name, other)| {
            (Reverse(entry.rank()), name).cmp(&(Reverse(other.rank()), other_name))
        });
        self.size_bytes = 0;
        for (name, entry) in entries {
            if self.size_bytes > SIZE_BYTES_MAX / 2 {
                self.floor = self.floor.max(entry.rank());
                break;
            }
            self.size_bytes += name.len() + ENTRY_SIZE_BYTES;
            self.entries.insert(name, entry);
        }
    }
}
