//! A sorted map from keys to values, for millions of keys.
//!
//! It behaves like a `BTreeMap<Box<[u8]>, V>` but uses less memory per entry. Entries are stored in
//! blocks, which are full after sequential inserts and nearly full after random ones.
//!
//! Invariants:
//! - a block's entries ascend, and `bound <= key < next block's bound` holds for each;
//! - the block with the empty bound always exists, and no other block is empty.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

use kvraft_base::checksum;
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeMap as _};

use crate::span::Bounds;

/// The maximum number of entries per block. Larger blocks would slow down inserts.
const BLOCK_COUNT_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct KeyMap<V> {
    /// The blocks, by lower bound.
    blocks: BTreeMap<Box<[u8]>, Block<V>>,
}

/// A run of consecutive entries.
#[derive(Clone, Debug)]
struct Block<V> {
    entries: Vec<Entry<V>>,
    /// One hash byte per key, in entry order. A lookup compares only the keys whose byte matches,
    /// usually one, because each comparison of a separately allocated key risks a cache miss.
    marks: [u8; BLOCK_COUNT_MAX],
}

type Entry<V> = (Box<[u8]>, V);

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        Self { blocks: BTreeMap::from([(Box::default(), Block::default())]) }
    }
}

impl<V> Default for Block<V> {
    fn default() -> Self {
        Self { entries: Vec::new(), marks: [0; BLOCK_COUNT_MAX] }
    }
}

impl<V> KeyMap<V> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        self.get_entry(key).map(|(_, value)| value)
    }

    /// The stored key and its value.
    pub(crate) fn get_entry(&self, key: &[u8]) -> Option<(&[u8], &V)> {
        let (_, block) = self.blocks.range::<[u8], _>(upto(key)).next_back()?;
        let (key, value) = &block.entries[block.find(key)?];
        Some((key, value))
    }

    /// Calls `change` with the key's value, if any. A returned value is stored, and `None` leaves
    /// the entry in place.
    pub(crate) fn update(&mut self, key: &[u8], change: impl FnOnce(Option<&mut V>) -> Option<V>) {
        // Keys often arrive in ascending order, especially while a table loads. A key that is
        // greater than all others can be appended without a search.
        if let Some(last) = self.blocks.values_mut().next_back()
            && last.entries.len() < BLOCK_COUNT_MAX
            && last.entries.last().is_some_and(|(greatest, _)| **greatest < *key)
        {
            if let Some(value) = change(None) {
                last.insert(last.entries.len(), key, value);
            }
            return;
        }
        let (_, block) = (self.blocks.range_mut::<[u8], _>(upto(key)).next_back())
            .expect("the first block always exists");
        if let Some(at) = block.find(key) {
            let value = &mut block.entries[at].1;
            if let Some(other) = change(Some(&mut *value)) {
                *value = other;
            }
            return;
        }
        let Some(value) = change(None) else { return };
        let at = block.entries.partition_point(|(entry, _)| **entry < *key);
        if block.entries.len() < BLOCK_COUNT_MAX {
            return block.insert(at, key, value);
        }
        if at == BLOCK_COUNT_MAX {
            return self.insert_after_full_block(key, value);
        }
        let mut upper = block.split();
        let middle = block.entries.len();
        if at <= middle {
            block.insert(at, key, value);
        } else {
            upper.insert(at - middle, key, value);
        }
        self.blocks.insert(upper.entries[0].0.clone(), upper);
    }

    /// Inserts a key that sorts after all entries of a full block, without splitting that block.
    /// The key goes to the front of the next block if that has room, or else into a new block. This
    /// keeps blocks full for ascending and for descending keys.
    fn insert_after_full_block(&mut self, key: &[u8], value: V) {
        let next = self.blocks.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        let next = next.filter(|(_, block)| block.entries.len() < BLOCK_COUNT_MAX);
        let next = next.map(|(bound, _)| bound.clone());
        let mut block = next.and_then(|bound| self.blocks.remove(&bound)).unwrap_or_default();
        block.insert(0, key, value);
        self.blocks.insert(key.into(), block);
    }

    /// The entries within bounds, in order.
    pub(crate) fn range<'a>(
        &'a self,
        bounds: Bounds<'_>,
    ) -> impl Iterator<Item = (&'a [u8], &'a V)> + use<'a, V> {
        let first = Bound::Included(self.block_of(bounds.0));
        let blocks = self.blocks.range::<[u8], _>((first, bounds.1));
        let mut blocks = blocks.map(|(_, block)| &block.entries);
        // Only the first and last blocks can hold entries outside the bounds.
        let clipped = |block: &'a Vec<Entry<V>>| &block[within(block, bounds)];
        let head = blocks.next().map(clipped).unwrap_or_default();
        let tail = blocks.next_back().map(clipped).unwrap_or_default();
        let entries = head.iter().chain(blocks.flatten()).chain(tail);
        entries.map(|(key, value)| (key.as_ref(), value))
    }

    /// The entries within bounds, with mutable values.
    pub(crate) fn range_mut<'a>(
        &'a mut self,
        bounds: Bounds<'_>,
    ) -> impl Iterator<Item = (&'a [u8], &'a mut V)> + use<'a, V> {
        let first: Box<[u8]> = self.block_of(bounds.0).into();
        let range = (Bound::Included(first.as_ref()), bounds.1);
        let blocks = self.blocks.range_mut::<[u8], _>(range);
        let mut blocks = blocks.map(|(_, block)| &mut block.entries);
        let clipped = |block: &'a mut Vec<Entry<V>>| {
            let within = within(block, bounds);
            &mut block[within]
        };
        let head = blocks.next().map(clipped).unwrap_or_default();
        let tail = blocks.next_back().map(clipped).unwrap_or_default();
        let entries = head.iter_mut().chain(blocks.flatten()).chain(tail);
        entries.map(|(key, value)| (&**key, value))
    }

    /// Removes the entries within bounds for which `keep` returns false.
    pub(crate) fn retain(&mut self, bounds: Bounds<'_>, mut keep: impl FnMut(&mut V) -> bool) {
        let first = self.block_of(bounds.0).into();
        let range = (Bound::Included(first), bounds.1.map(Box::from));
        let empty = self.blocks.extract_if(range, |bound, block| {
            block.retain(bounds, &mut keep);
            block.entries.is_empty() && !bound.is_empty()
        });
        empty.for_each(drop);
    }

    /// The lower bound of the block in which a range starting at `first` begins.
    fn block_of(&self, first: Bound<&[u8]>) -> &[u8] {
        let (Bound::Included(key) | Bound::Excluded(key)) = first else { return &[] };
        let block = self.blocks.range::<[u8], _>(upto(key)).next_back();
        block.map_or(&[], |(bound, _)| bound)
    }

    fn entries(&self) -> impl Iterator<Item = &Entry<V>> {
        self.blocks.values().flat_map(|block| &block.entries)
    }
}

impl<V> Block<V> {
    /// The index of a key in this block.
    fn find(&self, key: &[u8]) -> Option<usize> {
        let wanted = mark(key);
        let mut entries = self.entries.iter().zip(&self.marks);
        entries.position(|((entry, _), mark)| *mark == wanted && **entry == *key)
    }

    /// Inserts an entry at index `at` of a block that is not full.
    fn insert(&mut self, at: usize, key: &[u8], value: V) {
        let len = self.entries.len();
        if len == self.entries.capacity() {
            // Grow in small steps, because doubling would leave a quarter of the memory unused.
            self.entries.reserve_exact((len / 4).max(4).min(BLOCK_COUNT_MAX - len));
        }
        self.entries.insert(at, (key.into(), value));
        self.marks.copy_within(at..len, at + 1);
        self.marks[at] = mark(key);
    }

    /// Splits off the upper half of a full block.
    fn split(&mut self) -> Self {
        let middle = BLOCK_COUNT_MAX / 2;
        let mut upper = Self { entries: self.entries.split_off(middle), marks: self.marks };
        upper.marks.rotate_left(middle);
        self.entries.shrink_to_fit();
        upper
    }

    /// Removes the entries within bounds for which `keep` returns false.
    fn retain(&mut self, bounds: Bounds<'_>, keep: &mut impl FnMut(&mut V) -> bool) {
        let Self { entries, marks } = self;
        let within = within(entries, bounds);
        let mut at = within.start;
        let removed = entries.extract_if(within, |(_, value)| {
            let stays = keep(value);
            if stays {
                at += 1;
            } else {
                marks.copy_within(at + 1.., at);
            }
            !stays
        });
        removed.for_each(drop);
        if 2 * entries.len() < entries.capacity() {
            entries.shrink_to_fit();
        }
    }
}

/// A byte of a key's hash.
fn mark(key: &[u8]) -> u8 {
    checksum(key).to_le_bytes()[0]
}

fn upto(key: &[u8]) -> Bounds<'_> {
    (Bound::Unbounded, Bound::Included(key))
}

/// The index range of a block's entries that are within bounds.
fn within<V>(block: &[Entry<V>], (first, end): Bounds<'_>) -> Range<usize> {
    let before = |key: &[u8]| block.partition_point(|(entry, _)| entry.as_ref() < key);
    let upto = |key: &[u8]| block.partition_point(|(entry, _)| entry.as_ref() <= key);
    let first = match first {
        Bound::Included(key) => before(key),
        Bound::Excluded(key) => upto(key),
        Bound::Unbounded => 0,
    };
    let end = match end {
        Bound::Included(key) => upto(key),
        Bound::Excluded(key) => before(key),
        Bound::Unbounded => block.len(),
    };
    first..end.max(first)
}

/// Compares entries, regardless of their division into blocks.
impl<V: PartialEq> PartialEq for KeyMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.entries().eq(other.entries())
    }
}

impl<V: Eq> Eq for KeyMap<V> {}

impl<V: Serialize> Serialize for KeyMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let count = self.blocks.values().map(|block| block.entries.len()).sum();
        let mut map = serializer.serialize_map(Some(count))?;
        for (key, value) in self.entries() {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for KeyMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = BTreeMap::<Box<[u8]>, V>::deserialize(deserializer)?;
        let mut map = Self::default();
        for (key, value) in entries {
            map.update(&key, |_| Some(value));
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// One step: the operation, the start key and the end key.
    type Step = (u8, u16, u16);

    fn bound(kind: u8, key: &[u8]) -> Bound<&[u8]> {
        match kind % 3 {
            0 => Bound::Unbounded,
            1 => Bound::Included(key),
            _ => Bound::Excluded(key),
        }
    }

    /// Applies the steps to both a `KeyMap` and a `BTreeMap`, and compares them.
    fn agrees(steps: &[Step]) {
        let (mut ours, mut theirs) = (KeyMap::default(), BTreeMap::<Box<[u8]>, u32>::new());
        for (&(kind, one, other), number) in steps.iter().zip(0..) {
            let (key, end) = (one.min(other).to_be_bytes(), one.max(other).to_be_bytes());
            let bounds = (bound(kind, &key), bound(kind / 3, &end));
            // Skip equal keys: `BTreeMap` panics on a range whose bounds are equal and both
            // excluded.
            let is_range = key < end;
            match kind {
                0..200 => {
                    let key = one.to_be_bytes();
                    ours.update(&key, |_| Some(number));
                    theirs.insert(key.into(), number);
                }
                200..225 if is_range => {
                    ours.range_mut(bounds).for_each(|(_, value)| *value += 1);
                    theirs.range_mut::<[u8], _>(bounds).for_each(|(_, value)| *value += 1);
                }
                225.. if is_range => {
                    ours.retain(bounds, |value| *value % 4 == 0);
                    let bounds = (bounds.0.map(Box::from), bounds.1.map(Box::from));
                    theirs.extract_if(bounds, |_, value| *value % 4 != 0).for_each(drop);
                }
                _ => {}
            }
            assert_eq!(ours.get(&key), theirs.get(&key[..]));
            if is_range {
                let theirs = theirs.range::<[u8], _>(bounds).map(|(key, value)| (&**key, value));
                assert!(ours.range(bounds).eq(theirs), "{bounds:?}");
            }
        }
        let everything = (Bound::Unbounded, Bound::Unbounded);
        assert!(ours.range(everything).eq(theirs.iter().map(|(key, value)| (&**key, value))));
        for (bound, block) in &ours.blocks {
            assert!(block.entries.len() <= BLOCK_COUNT_MAX);
            let is_empty = block.entries.is_empty();
            assert!(bound.is_empty() || !is_empty, "empty block at {bound:?}");
            let mut marked = block.entries.iter().zip(&block.marks);
            assert!(marked.all(|((key, _), found)| mark(key) == *found), "{bound:?}");
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(steps in vec((any::<u8>(), 0..1_000_u16, 0..1_000_u16), 0..1_500)) {
            agrees(&steps);
        }
    }

    #[test]
    fn sequential_inserts_fill_their_blocks() {
        let mut map = KeyMap::default();
        for number in 0..10_000_u32 {
            map.update(&number.to_be_bytes(), |_| Some(number));
        }
        assert_eq!(map.blocks.len(), 10_000_usize.div_ceil(BLOCK_COUNT_MAX));
    }

    /// Inserts keys in descending order, all of which sort after an already full block.
    #[test]
    fn blocks_of_descending_keys_are_half_full() {
        let mut map = KeyMap::default();
        for number in (0..64).chain((64..10_064).rev()) {
            map.update(&u32::to_be_bytes(number), |_| Some(number));
        }
        assert!(map.blocks.len() <= 10_000 / (BLOCK_COUNT_MAX / 2) + 2, "{}", map.blocks.len());
    }
}
