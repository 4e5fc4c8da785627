//! A block of a run: sorted items with prefix-compressed keys. Leaves and inner blocks differ only
//! in their items' bodies.
//!
//! ```text
//! item:  shared key size | suffix size | body size | delta | [sum] | key suffix | body
//! body:  main revision | sub-revision | ...
//! block: items | u32 offset of each restart | u32 number of restarts
//! ```
//!
//! Other numbers are varints, and signed ones are zigzag-encoded. An item that shares nothing with
//! the previous key has `sum`, the total of the block's earlier deltas. Every 16th item is written
//! that way and is a restart, so that a search can begin there.

use std::{cmp::Ordering, ops::Deref};

use bytes::Bytes;
use kvraft_base::{Writer, put_varint, take_varint};

use crate::types::rev_key::RevKey;

const RESTART_INTERVAL: usize = 16;
const OFFSET_SIZE_BYTES: usize = size_of::<u32>();
/// The room for an item's sizes, delta and sum, its restart offset and the number of restarts.
const OVERHEAD_BYTES: usize = 24;

/// The bytes are not a valid block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Malformed;

/// A position to search for in a run, whose entries are ordered by key, revision and sub-revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) main: i64,
    pub(crate) sub: u32,
}

impl<'a> Target<'a> {
    /// The position before all changes of a key.
    pub(crate) fn before(key: &'a [u8]) -> Self {
        Self { key, main: 0, sub: 0 }
    }

    /// The position after a key's changes up to `revision`.
    pub(crate) fn at(key: &'a [u8], revision: i64) -> Self {
        Self { key, main: revision, sub: u32::MAX }
    }

    /// The position just before one change.
    pub(crate) fn preceding(key: &'a [u8], rev: RevKey) -> Self {
        match rev.sub.checked_sub(1) {
            Some(sub) => Self { key, main: rev.main, sub },
            None => Self::at(key, rev.main.saturating_sub(1)),
        }
    }

    /// Whether an item is after this position, given how its key compares with `self.key`.
    fn precedes(self, key_order: Ordering, mut body: &[u8]) -> Result<bool, Malformed> {
        Ok(match key_order {
            Ordering::Equal => (self.main, self.sub) < take_revision(&mut body)?,
            order => order.is_gt(),
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct BlockBuilder {
    bytes: Writer,
    restarts: Vec<u32>,
    count: usize,
    sum: i64,
    /// The last key added. [`BlockBuilder::finish`] does not clear it.
    last_key: Vec<u8>,
}

impl BlockBuilder {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    /// Whether another item fits in the block. The first two items are always accepted, so that
    /// each level of the tree has fewer blocks than the level below it.
    pub(super) fn has_room(&self, key: &[u8], body: &[u8], size_bytes_max: usize) -> bool {
        let used = self.bytes.len() + self.restarts.len() * OFFSET_SIZE_BYTES;
        self.count < 2 || used + key.len() + body.len() + OVERHEAD_BYTES <= size_bytes_max
    }

    pub(super) fn add(&mut self, key: &[u8], delta: i64, body: &[u8]) {
        let mut shared = common_prefix(&self.last_key, key);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(&key[shared..]);
        if self.count.is_multiple_of(RESTART_INTERVAL) {
            self.restarts.push(u32::try_from(self.bytes.len()).expect("a block is below 4 GiB"));
            shared = 0;
        }
        for size in [shared, key.len() - shared, body.len()] {
            put_varint(&mut self.bytes, size as u64);
        }
        put_signed(&mut self.bytes, delta);
        if shared == 0 {
            put_signed(&mut self.bytes, self.sum);
        }
        self.bytes.raw(&key[shared..]).raw(body);
        self.count += 1;
        self.sum += delta;
    }

    /// Returns the block and the sum of its deltas, and starts an empty block.
    pub(super) fn finish(&mut self) -> (Bytes, i64) {
        let count = self.restarts.len();
        for offset in self.restarts.drain(..) {
            self.bytes.u32(offset);
        }
        self.bytes.count(count);
        let block = Bytes::copy_from_slice(self.bytes.as_slice());
        self.bytes.clear();
        self.count = 0;
        (block, std::mem::take(&mut self.sum))
    }
}

#[derive(Clone, Debug)]
pub(super) struct Block<B = Bytes> {
    bytes: B,
    /// The offset in `bytes` at which the items end and the restart offsets begin.
    end: usize,
}

/// An item as it is stored.
struct Item<'a> {
    shared: usize,
    suffix: &'a [u8],
    delta: i64,
    sum_before: Option<i64>,
    body: &'a [u8],
    /// The offset of the next item.
    end: usize,
}

/// The result of a search.
#[derive(Clone, Copy)]
pub(super) struct Hit<'a> {
    /// Whether the item has the target's key.
    pub(super) has_key: bool,
    pub(super) sum_before: i64,
    pub(super) delta: i64,
    pub(super) body: &'a [u8],
    /// The size of the whole item.
    pub(super) size_bytes: usize,
    /// The offsets of the preceding restart point (an item with an uncompressed key) and of the
    /// next item.
    restart: usize,
    end: usize,
}

impl<B: Deref<Target = [u8]>> Block<B> {
    pub(super) fn new(bytes: B) -> Result<Self, Malformed> {
        let (rest, count) = bytes.split_last_chunk::<OFFSET_SIZE_BYTES>().ok_or(Malformed)?;
        let size = (u32::from_le_bytes(*count) as usize).checked_mul(OFFSET_SIZE_BYTES);
        let end = size.and_then(|size| rest.len().checked_sub(size)).ok_or(Malformed)?;
        Ok(Self { bytes, end })
    }

    /// Finds the last item that is not after `target`.
    pub(super) fn seek(&self, target: Target<'_>) -> Result<Option<Hit<'_>>, Malformed> {
        let Some(restart) = self.restart_before(target)? else { return Ok(None) };
        let mut offset = restart;
        let mut sum = 0_i64;
        let mut hit = None;
        // The size of the prefix that the previous key shares with the target. Tracking it avoids
        // assembling the keys.
        let mut matched = 0;
        while offset < self.end {
            let item = self.item(offset)?;
            // An item that shares more than `matched` repeats the byte that made the previous key
            // lower than the target.
            let mut order = Ordering::Less;
            if item.shared <= matched {
                let rest = &target.key[item.shared..];
                let common = common_prefix(item.suffix, rest);
                order = item.suffix.get(common).cmp(&rest.get(common));
                matched = item.shared + common;
            }
            if target.precedes(order, item.body)? {
                break;
            }
            let Item { delta, body, end, .. } = item;
            let sum_before = item.sum_before.unwrap_or(sum);
            let has_key = order.is_eq();
            let size_bytes = end - offset;
            hit = Some(Hit { has_key, sum_before, delta, body, size_bytes, restart, end });
            offset = end;
            sum = sum_before.wrapping_add(delta);
        }
        Ok(hit)
    }

    /// The offset of the last restart point (an item with an uncompressed key) at or before
    /// `target`.
    fn restart_before(&self, target: Target<'_>) -> Result<Option<usize>, Malformed> {
        let offsets = &self.bytes[self.end..self.bytes.len() - OFFSET_SIZE_BYTES];
        let (mut offsets, _) = offsets.as_chunks::<OFFSET_SIZE_BYTES>();
        let mut found = None;
        while !offsets.is_empty() {
            let middle = offsets.len() / 2;
            let offset = u32::from_le_bytes(offsets[middle]) as usize;
            let item = self.item(offset)?;
            if target.precedes(item.suffix.cmp(target.key), item.body)? {
                offsets = &offsets[..middle];
            } else {
                found = Some(offset);
                offsets = &offsets[middle + 1..];
            }
        }
        Ok(found)
    }

    fn item(&self, offset: usize) -> Result<Item<'_>, Malformed> {
        let mut rest = self.bytes.get(offset..self.end).ok_or(Malformed)?;
        let shared = take(&mut rest)?;
        let suffix_size = take(&mut rest)?;
        let body_size = take(&mut rest)?;
        let delta = take_signed(&mut rest)?;
        let sum_before = if shared == 0 { Some(take_signed(&mut rest)?) } else { None };
        let (suffix, rest) = rest.split_at_checked(suffix_size).ok_or(Malformed)?;
        let (body, rest) = rest.split_at_checked(body_size).ok_or(Malformed)?;
        Ok(Item { shared, suffix, delta, sum_before, body, end: self.end - rest.len() })
    }
}

/// An item's delta, its body, and its whole size.
pub(super) type Content<'a> = (i64, &'a [u8], usize);

/// Iterates over a block's items.
#[derive(Clone, Debug)]
pub(super) struct BlockCursor {
    pub(super) number: u32,
    block: Block,
    offset: usize,
    /// The key of the last item returned.
    pub(super) key: Vec<u8>,
}

impl BlockCursor {
    pub(super) fn new(number: u32, block: Block) -> Self {
        Self { number, block, offset: 0, key: Vec::new() }
    }

    /// Moves to the next item.
    pub(super) fn advance(&mut self) -> Result<Option<Content<'_>>, Malformed> {
        if self.offset == self.block.end {
            return Ok(None);
        }
        let item = self.block.item(self.offset)?;
        self.key.truncate(item.shared);
        self.key.extend_from_slice(item.suffix);
        let start = std::mem::replace(&mut self.offset, item.end);
        Ok(Some((item.delta, item.body, item.end - start)))
    }

    /// Skips the items that are not after `target`, and returns the body of the last one.
    pub(super) fn skip_upto(&mut self, target: Target<'_>) -> Result<Option<&[u8]>, Malformed> {
        let Some(hit) = self.block.seek(target)? else { return Ok(None) };

        // Keys are prefix-compressed, so rebuild the current one from the restart point.
        self.offset = hit.restart;
        while self.offset < hit.end {
            let item = self.block.item(self.offset)?;
            self.key.truncate(item.shared);
            self.key.extend_from_slice(item.suffix);
            self.offset = item.end;
        }
        Ok(Some(hit.body))
    }
}

pub(crate) fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Takes a varint that must fit in `T`.
#[inline]
pub(super) fn take<T: TryFrom<u64>>(bytes: &mut &[u8]) -> Result<T, Malformed> {
    let value = match bytes.split_first() {
        Some((byte @ ..0x80, rest)) => {
            *bytes = rest;
            u64::from(*byte)
        }
        _ => take_varint(bytes).map_err(|_| Malformed)?,
    };
    T::try_from(value).map_err(|_| Malformed)
}

/// Appends a zigzag-encoded varint, which is short for small negative numbers too.
pub(super) fn put_signed(writer: &mut Writer, value: i64) {
    put_varint(writer, ((value << 1) ^ (value >> 63)).cast_unsigned());
}

#[inline]
pub(super) fn take_signed(bytes: &mut &[u8]) -> Result<i64, Malformed> {
    let value: u64 = take(bytes)?;
    Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
}

pub(super) fn put_revision(writer: &mut Writer, main: i64, sub: u32) {
    put_varint(writer, main.cast_unsigned());
    put_varint(writer, sub.into());
}

pub(super) fn take_revision(bytes: &mut &[u8]) -> Result<(i64, u32), Malformed> {
    Ok((take(bytes)?, take(bytes)?))
}
