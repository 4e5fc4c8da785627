//! A batch of records' index entries. They arrive in revision order and leave in key order.

use kvraft_base::LeaseId;

use crate::{
    index::{Generation, runs::RunEntry},
    types::indexed_change::IndexedChange,
};

const CHUNK_LENGTH: usize = 512;

/// The fields that puts and tombstones share. The others are stored separately to save memory,
/// because one deletion can add a huge number of tombstones.
#[derive(Debug)]
struct Slot {
    key_start: usize,
    key_size: u32,
    /// For a put, its index in `EntryBatch::puts`.
    put: u32,
    change: IndexedChange,
}

impl Slot {
    fn key<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        &keys[self.key_start..][..self.key_size as usize]
    }
}

#[derive(Debug, Default)]
pub(crate) struct EntryBatch {
    /// The keys, concatenated.
    keys: Vec<u8>,
    /// Chunked, because reallocating one vector would briefly double its memory.
    entries: Vec<Vec<Slot>>,
    puts: Vec<(Generation, LeaseId)>,
    count: usize,
    /// The size of the prefix that all keys share.
    prefix_size: usize,
    /// For each entry, the 16 bytes of its key after the shared prefix, and its index. Most
    /// comparisons need nothing else, which saves their cache misses.
    order: Vec<([u64; 2], usize)>,
}

impl EntryBatch {
    /// Adds a result of [`RunEntry::of_record`].
    pub(crate) fn push(&mut self, key: &[u8], entry: RunEntry) {
        if self.entries.is_empty() {
            self.prefix_size = key.len();
        } else if !key.starts_with(&self.keys[..self.prefix_size]) {
            self.prefix_size =
                self.keys.iter().zip(key).take_while(|(one, other)| one == other).count();
        }
        let slot = Slot {
            key_start: self.keys.len(),
            key_size: u32::try_from(key.len()).expect("a record is below 4 GiB"),
            put: u32::try_from(self.puts.len()).expect("a batch has about a memtable's puts"),
            change: entry.change,
        };
        self.puts.extend(entry.generation.map(|generation| (generation, entry.lease)));
        self.keys.extend_from_slice(key);
        let chunk = self.count / CHUNK_LENGTH;
        self.entries.resize_with(chunk + 1, || Vec::with_capacity(CHUNK_LENGTH));
        self.entries[chunk].push(slot);
        self.count += 1;
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn keys_size_bytes(&self) -> usize {
        self.keys.len()
    }

    /// Orders the entries by key, and each key's entries by revision.
    pub(crate) fn sort(&mut self) {
        let Self { keys, entries, count, prefix_size, order, .. } = self;
        let rest =
            |at: usize| &entries[at / CHUNK_LENGTH][at % CHUNK_LENGTH].key(keys)[*prefix_size..];
        order.clear();
        order.extend((0..*count).map(|at| (leading_words(rest(at)), at)));
        order.sort_unstable_by(|one, other| {
            let by_key = || rest(one.1).cmp(rest(other.1)).then(one.1.cmp(&other.1));
            one.0.cmp(&other.0).then_with(by_key)
        });
    }

    /// The entry at this index in the sorted order.
    pub(crate) fn get(&self, at: usize) -> Option<(&[u8], RunEntry)> {
        let at = self.order.get(at)?.1;
        let slot = &self.entries[at / CHUNK_LENGTH][at % CHUNK_LENGTH];
        let change = slot.change;
        let (generation, lease) =
            (!change.rev.tombstone).then(|| self.puts[slot.put as usize]).unzip();
        let lease = lease.unwrap_or(LeaseId::NONE);
        Some((
            slot.key(&self.keys),
            RunEntry { change, generation, lease, delta: 0, stored_bytes: 0 },
        ))
    }

    pub(crate) fn clear(&mut self) {
        self.keys.clear();
        self.entries.clear();
        self.puts.clear();
        self.count = 0;
        self.order.clear();
    }
}

/// The first 16 bytes, padded with zeroes, as two big-endian integers, which sort like the bytes.
fn leading_words(bytes: &[u8]) -> [u64; 2] {
    let mut words = [[0; 8]; 2];
    let size = bytes.len().min(16);
    words.as_flattened_mut()[..size].copy_from_slice(&bytes[..size]);
    words.map(u64::from_be_bytes)
}
