//! The changes of one large revision, packed tightly and without their previous values.
//!
//! A deletion has no size limit, and its watchers must receive it in one message. Packing takes
//! about 50 bytes per change, plus its key. [`DeferredEvents`](super::DeferredEvents) encodes the
//! message while it is sent.

use crate::{
    api::changes::KeyChange,
    types::{indexed_change::IndexedChange, key_value::Fields},
};

/// Changes are stored in chunks, because reallocating one vector would briefly double its memory.
const CHUNK_LENGTH: usize = if cfg!(test) { 4 } else { 512 };

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PackedRevision {
    chunks: Vec<Chunk>,
    revision: i64,
    memory_bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Chunk {
    /// The encoded pairs, concatenated.
    pairs: Vec<u8>,
    slots: Vec<Slot>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    /// The end of this change's pair in [`Chunk::pairs`].
    pair_end: usize,
    is_delete: bool,
    previous: Option<IndexedChange>,
}

/// One change of a [`PackedRevision`].
#[derive(Clone, Copy)]
pub(super) struct PackedChange<'a> {
    pub(super) kv: &'a [u8],
    pub(super) is_delete: bool,
    pub(super) previous: Option<IndexedChange>,
}

impl PackedChange<'_> {
    pub(super) fn key(&self) -> &[u8] {
        Fields::decode(self.kv).expect("the pair was decoded when it was read").key
    }
}

impl PackedRevision {
    pub(super) fn add(&mut self, change: &KeyChange) {
        self.revision = change.revision;
        let previous = change.prev_record.map(|record| record.0);
        self.push(PackedChange { kv: &change.kv, is_delete: change.is_delete, previous });
    }

    fn push(&mut self, PackedChange { kv, is_delete, previous }: PackedChange<'_>) {
        if self.chunks.last().is_none_or(|chunk| chunk.slots.len() == CHUNK_LENGTH) {
            self.chunks.push(Chunk::default());
        }
        let chunk = self.chunks.last_mut().expect("a chunk with room exists");
        chunk.pairs.extend_from_slice(kv);
        chunk.slots.push(Slot { pair_end: chunk.pairs.len(), is_delete, previous });
        if chunk.slots.len() == CHUNK_LENGTH {
            chunk.pairs.shrink_to_fit();
        }
        self.memory_bytes += size_of::<Slot>() + kv.len();
    }

    /// Copies the changes at `places`.
    pub(super) fn extract(&self, places: &[usize]) -> Self {
        let mut part = Self { revision: self.revision, ..Self::default() };
        for place in places {
            part.push(self.get(*place));
        }
        part
    }

    pub(super) fn count(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.slots.len()).sum()
    }

    pub(super) fn get(&self, place: usize) -> PackedChange<'_> {
        let chunk = &self.chunks[place / CHUNK_LENGTH];
        let at = place % CHUNK_LENGTH;
        let start = at.checked_sub(1).map_or(0, |before| chunk.slots[before].pair_end);
        let Slot { pair_end, is_delete, previous } = chunk.slots[at];
        PackedChange { kv: &chunk.pairs[start..pair_end], is_delete, previous }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }
}
