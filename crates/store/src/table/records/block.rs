//! The index row of a block: consecutive values in a segment that are read and cached together.
//!
//! The row's key is the key of the last record that was appended to the block, even after that
//! record is removed. So the first row at or after a record's key is the only one that can list it.
//!
//! Row layout, with LEB128 integers: segment, offset and size of the block; then, for each live
//! record in key order:
//! - the lengths of the prefix and suffix shared with the previous key (at first, the row's key);
//! - the length and the bytes of the rest of the key;
//! - the gap since the previous live value, and the value's size;
//! - the CRC-32C of key and value, in 4 bytes.
//!
//! The checksum is stored apart from the value, so it also detects lost and misdirected writes.

use std::ops::Range;

use bytes::Bytes;
use kvraft_base::{checksum, checksum_append};

/// The maximum number of records per block. It keeps the block's index row well below the size of a
/// redb page.
pub(super) const RECORD_COUNT_MAX: usize = 128;

/// Copying a gap of this size costs about as much as another read.
pub(super) const GAP_BYTES_MAX: u64 = 8 << 10;

pub(in crate::table) fn record_checksum(key: &[u8], value: &[u8]) -> u32 {
    checksum_append(checksum(key), value)
}

/// A contiguous part of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) size: usize,
}

/// Splits `items` into groups that share one read of at most `size_max`, unless an item is larger.
pub(super) fn joined_reads<T>(
    mut items: &[T],
    extent_of: fn(&T) -> Extent,
    size_max: usize,
) -> impl Iterator<Item = (Extent, &[T])> {
    std::iter::from_fn(move || {
        let (first, rest) = items.split_first()?;
        let (whole, count) =
            extent_of(first).join(rest.iter().map(extent_of), GAP_BYTES_MAX, size_max);
        Some((whole, items.split_off(..=count)?))
    })
}

impl Extent {
    /// Takes a block's location from the start of its index row.
    pub(super) fn decode(row: &mut &[u8]) -> Option<Self> {
        let segment = take_number(row)?;
        let offset = take_number(row)?;
        let size = take_size(row)?;
        offset.checked_add(size as u64)?;
        Some(Self { segment, offset, size })
    }

    fn end(self) -> u64 {
        self.offset + self.size as u64
    }

    /// Joins the nearby extents at the start of `following`, up to `size_max` bytes. Also returns
    /// their count.
    pub(super) fn join(
        mut self,
        following: impl Iterator<Item = Self>,
        gap_bytes_max: u64,
        size_max: usize,
    ) -> (Self, usize) {
        let mut count = 0;
        for next in following {
            let is_near =
                next.offset.checked_sub(self.end()).is_some_and(|gap| gap <= gap_bytes_max);
            let size =
                usize::try_from(next.end().saturating_sub(self.offset)).unwrap_or(usize::MAX);
            if next.segment != self.segment || !is_near || size > size_max {
                break;
            }
            self.size = size;
            count += 1;
        }
        (self, count)
    }

    /// Returns the bytes of `part`, if `data`, which was read from this extent, has all of them.
    pub(super) fn slice(self, data: &Bytes, part: Self) -> Option<Bytes> {
        let start = usize::try_from(part.offset.checked_sub(self.offset)?).ok()?;
        let end = start.checked_add(part.size)?;
        (self.segment == part.segment && end <= data.len()).then(|| data.slice(start..end))
    }
}

/// The location of a block, and its live records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) segment: u64,
    pub(super) offset: u64,
    /// The size of all values, including removed ones.
    pub(super) size: usize,
    /// The concatenated keys.
    keys: Vec<u8>,
    slots: Vec<Slot>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Slot {
    key: Range<usize>,
    value: Range<usize>,
    checksum: u32,
}

/// A live record of a block.
#[derive(Clone, Debug)]
pub(super) struct Record<'a> {
    pub(super) key: &'a [u8],
    /// The position of the value within the block.
    pub(super) value: Range<usize>,
    pub(super) checksum: u32,
}

impl Record<'_> {
    /// Returns the value from the bytes of its block, unless it is missing or corrupt.
    pub(super) fn value_in<'d>(&self, data: &'d [u8]) -> Option<&'d [u8]> {
        let value = data.get(self.value.clone())?;
        (record_checksum(self.key, value) == self.checksum).then_some(value)
    }
}

impl Block {
    pub(super) fn new(segment: u64, offset: u64) -> Self {
        Self { segment, offset, ..Self::default() }
    }

    pub(super) fn extent(&self) -> Extent {
        Extent { segment: self.segment, offset: self.offset, size: self.size }
    }

    pub(super) fn push(&mut self, key: &[u8], size: usize, checksum: u32) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        let value = self.size..self.size + size;
        self.slots.push(Slot { key: start..self.keys.len(), value, checksum });
        self.size += size;
    }

    pub(super) fn record_count(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn records(&self) -> impl DoubleEndedIterator<Item = Record<'_>> {
        self.slots.iter().map(|slot| self.record(slot))
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Record<'_>> {
        self.position(key).map(|at| self.record(&self.slots[at]))
    }

    /// Removes a record, and returns the size of its value.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<usize> {
        self.position(key).map(|at| self.slots.remove(at).value.len())
    }

    /// Approximate heap memory in bytes.
    pub(super) fn size_in_memory(&self) -> usize {
        self.keys.capacity() + self.slots.capacity() * size_of::<Slot>()
    }

    fn position(&self, key: &[u8]) -> Option<usize> {
        self.slots.binary_search_by(|slot| self.keys[slot.key.clone()].cmp(key)).ok()
    }

    fn record(&self, slot: &Slot) -> Record<'_> {
        let key = &self.keys[slot.key.clone()];
        Record { key, value: slot.value.clone(), checksum: slot.checksum }
    }

    pub(super) fn encode(&self, row_key: &[u8]) -> Bytes {
        let mut row = Vec::with_capacity(16 + 12 * self.slots.len());
        for number in [self.segment, self.offset, self.size as u64] {
            put_number(&mut row, number);
        }
        let mut previous = row_key;
        let mut end = 0;
        let is_same = |(left, right): &(&u8, &u8)| left == right;
        for Record { key, value, checksum } in self.records() {
            let prefix = key.iter().zip(previous).take_while(is_same).count();
            let ends = key[prefix..].iter().rev().zip(previous[prefix..].iter().rev());
            let suffix = ends.take_while(is_same).count();
            let middle = &key[prefix..key.len() - suffix];
            for number in [prefix, suffix, middle.len()] {
                put_number(&mut row, number as u64);
            }
            row.extend_from_slice(middle);
            put_number(&mut row, (value.start - end) as u64);
            put_number(&mut row, value.len() as u64);
            row.extend_from_slice(&checksum.to_le_bytes());
            previous = key;
            end = value.end;
        }
        row.into()
    }

    /// Returns `None` if the row is malformed.
    pub(super) fn decode(row_key: &[u8], mut row: &[u8]) -> Option<Self> {
        let row = &mut row;
        let Extent { segment, offset, size } = Extent::decode(row)?;
        let count = (row.len() / SLOT_BYTES_MIN).min(RECORD_COUNT_MAX);
        let mut keys = Vec::with_capacity(row_key.len() * (count + 1));
        keys.extend_from_slice(row_key);
        let mut slots = Vec::with_capacity(count);
        let mut previous = 0..keys.len();
        let mut end = 0_usize;
        while !row.is_empty() {
            let prefix = take_size(row)?;
            let suffix = take_size(row)?;
            let middle = take_size(row)?;
            if prefix.checked_add(suffix)? > previous.len() || slots.len() == RECORD_COUNT_MAX {
                return None;
            }
            keys.extend_from_within(previous.start..previous.start + prefix);
            keys.extend_from_slice(row.split_off(..middle)?);
            keys.extend_from_within(previous.end - suffix..previous.end);
            previous = previous.end..keys.len();
            let start = end.checked_add(take_size(row)?)?;
            end = start.checked_add(take_size(row)?).filter(|end| *end <= size)?;
            let checksum = u32::from_le_bytes(row.split_off(..4)?.try_into().ok()?);
            slots.push(Slot { key: previous.clone(), value: start..end, checksum });
        }
        Some(Self { segment, offset, size, keys, slots })
    }
}

/// The smallest encoding of one record in a block's index row: five one-byte integers and a
/// checksum.
const SLOT_BYTES_MIN: usize = 5 + 4;

fn put_number(row: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        row.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    row.push(number.to_le_bytes()[0]);
}

fn take_number(row: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    while shift < u64::BITS {
        let byte = *row.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
    None
}

/// Reads a size. Like every row, a block is smaller than 4 GiB.
fn take_size(row: &mut &[u8]) -> Option<usize> {
    usize::try_from(u32::try_from(take_number(row)?).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(revision: u64) -> Vec<u8> {
        [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
    }

    fn listed(block: &Block) -> Vec<(Vec<u8>, Range<usize>, u32)> {
        block.records().map(|it| (it.key.to_vec(), it.value, it.checksum)).collect()
    }

    fn sample() -> Block {
        let mut block = Block::new(300, 1 << 33);
        let keys = [vec![0], key(255), key(256), [key(257), b"t".to_vec()].concat(), key(258)];
        for (key, size) in keys.iter().zip([0, 127, 128, 20_000, 5]) {
            block.push(key, size, checksum(key));
        }
        block
    }

    #[test]
    fn row_round_trips_after_each_removal() {
        let mut block = sample();
        for (removed, size) in [(256, 128), (258, 5), (255, 127)] {
            assert_eq!(block.remove(&key(removed)), Some(size));
            assert_eq!(block.remove(&key(removed)), None);
            let decoded = Block::decode(&key(258), &block.encode(&key(258))).unwrap();
            assert_eq!(listed(&decoded), listed(&block));
            assert_eq!((decoded.segment, decoded.offset, decoded.size), (300, 1 << 33, 20_260));
        }
    }

    #[test]
    fn consecutive_revisions_take_ten_bytes_each() {
        let mut block = Block::new(1, 0);
        (1..=100).for_each(|revision| block.push(&key(revision), 40, 0));
        assert_eq!(block.encode(&key(100)).len(), 4 + 100 * 10);
    }

    #[test]
    fn malformed_rows_never_point_outside_their_block() {
        let row = sample().encode(&key(258));
        for at in 0..row.len() {
            for mask in [1, 0x40, 0x80, 0xff] {
                let mut changed = row.to_vec();
                changed[at] ^= mask;
                let blocks = [&changed[..], &row[..at]].map(|row| Block::decode(&key(258), row));
                for block in blocks.iter().flatten() {
                    assert!(block.records().all(|record| record.value.end <= block.size));
                }
            }
        }
    }
}
