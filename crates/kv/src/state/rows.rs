//! Compact storage for the records that one entry writes.
//!
//! An entry may delete a million keys. Their tombstones share a few allocations, so that they are
//! cheap to create, store, checkpoint and drop.
//!
//! Invariant: records are added in sub-revision order, from 0 and without gaps.

use bytes::Bytes;
use kvraft_base::{Writer, checksum};
use serde::{Deserialize, Serialize};

use crate::types::{
    disk_cost, indexed_change::IndexedChange, key_value::encode_tombstone, rev_key::RevKey,
};

/// The records at one main revision.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rows {
    main: i64,
    count: u32,
    size_bytes: usize,
    pieces: Vec<Piece>,
    /// The most recent consecutive tombstones, not yet moved to `pieces`. Empty unless an entry is
    /// being applied.
    #[serde(skip)]
    tail: Tail,
    /// The disk space that the tombstones will take.
    #[serde(skip)]
    pub(super) tombstones_disk_bytes: u64,
}

/// One buffer of encoded records: either a single put, or several consecutive tombstones.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Piece {
    /// Sub-revision of its first record.
    first: u32,
    bytes: Bytes,
    /// The end offset of each tombstone. Empty for a put.
    ends: Vec<u32>,
}

#[derive(Clone, Debug, Default)]
struct Tail {
    writer: Writer,
    ends: Vec<u32>,
}

/// The size, in bytes, at which the buffered tombstones are stored as one `Piece`.
const PIECE_SIZE_BYTES: usize = 32 << 10;
const PIECE_OVERHEAD_BYTES: usize = 64;

impl Rows {
    /// Adds the record of a put.
    pub(crate) fn put(&mut self, main: i64, row: Bytes) -> IndexedChange {
        self.close();
        let change = self.next_change(main, false, &row);
        self.size_bytes += row.len() + PIECE_OVERHEAD_BYTES;
        if self.pieces.is_empty() {
            // Most entries write one record, but the first `push` to a `Vec` would allocate room
            // for four.
            self.pieces.reserve_exact(1);
        }
        self.pieces.push(Piece { first: change.rev.sub, bytes: row, ends: Vec::new() });
        change
    }

    /// Adds the record of a deletion.
    pub(crate) fn delete(&mut self, main: i64, key: &[u8]) -> IndexedChange {
        let mut tail = std::mem::take(&mut self.tail);
        let begin = tail.writer.len();
        encode_tombstone(key, &mut tail.writer);
        let change = self.next_change(main, true, &tail.writer.as_slice()[begin..]);
        let end = tail.writer.len();
        tail.ends.push(u32::try_from(end).expect("a run of tombstones is below 4 GiB"));
        self.tail = tail;
        self.tombstones_disk_bytes += disk_cost::tombstones(1, key.len() as u64);
        if end >= PIECE_SIZE_BYTES {
            self.close();
        }
        change
    }

    /// Assigns the next sub-revision to a record.
    fn next_change(&mut self, main: i64, tombstone: bool, row: &[u8]) -> IndexedChange {
        self.main = main;
        let rev = RevKey { main, sub: self.count, tombstone };
        self.count += 1;
        let size_bytes = u32::try_from(row.len()).expect("requests are bounded below 4 GiB");
        IndexedChange { rev, size_bytes, checksum: checksum(row) }
    }

    /// Stores the tombstones that are buffered in `tail` as one `Piece`.
    pub(crate) fn close(&mut self) {
        if self.tail.ends.is_empty() {
            return;
        }
        let Tail { writer, ends } = std::mem::take(&mut self.tail);
        let count = u32::try_from(ends.len()).expect("the tombstone count fits in u32");
        let ends_size = size_of::<u32>() * ends.len();
        self.size_bytes += writer.len() + ends_size + PIECE_OVERHEAD_BYTES;
        // Copied, because the writer's spare capacity can be as large as its contents.
        let bytes = Bytes::copy_from_slice(writer.as_slice());
        self.pieces.push(Piece { first: self.count - count, bytes, ends });
    }

    /// The record of the put at `rev`, or `None` if these rows do not contain it.
    pub(crate) fn get(&self, rev: RevKey) -> Option<Bytes> {
        if rev.main != self.main || rev.tombstone {
            return None;
        }
        let place = self.pieces.partition_point(|piece| piece.first <= rev.sub).checked_sub(1)?;
        let piece = &self.pieces[place];
        (piece.first == rev.sub && piece.ends.is_empty()).then(|| piece.bytes.clone())
    }

    /// Every record whose sub-revision is at least `first`, in order.
    pub(crate) fn iter_from(&self, first: u32) -> impl Iterator<Item = (RevKey, Bytes)> {
        let place = self.pieces.partition_point(|piece| piece.first <= first).saturating_sub(1);
        let revs = self.pieces[place..].iter().flat_map(|piece| piece.iter(self.main));
        revs.skip_while(move |(rev, _)| rev.sub < first)
    }

    pub(crate) fn count(&self) -> usize {
        usize::try_from(self.count).expect("u32 fits in usize")
    }

    /// The records' size in memory.
    pub(crate) fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

impl Piece {
    fn iter(&self, main: i64) -> impl Iterator<Item = (RevKey, Bytes)> {
        let tombstone = !self.ends.is_empty();
        let put = (!tombstone).then(|| self.bytes.clone());
        let mut begin = 0;
        let tombstones = self.ends.iter().map(move |end| {
            let end = usize::try_from(*end).expect("u32 fits in usize");
            self.bytes.slice(std::mem::replace(&mut begin, end)..end)
        });
        (self.first..)
            .zip(put.into_iter().chain(tombstones))
            .map(move |(sub, row)| (RevKey { main, sub, tombstone }, row))
    }
}
