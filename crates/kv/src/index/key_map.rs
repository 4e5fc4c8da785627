//! A sorted map from keys to values, for millions of keys: a B+ tree with weights.
//!
//! It uses less memory per entry than a `BTreeMap<Box<[u8]>, V>`. Entries are stored in blocks,
//! which are full after sequential inserts and nearly full after random ones. Each entry has a
//! weight, and the total weight of any range is found in logarithmic time.
//!
//! Invariants:
//! - a block's entries ascend, and only the root may be empty;
//! - `bound <= key < next child's bound` holds for each key under a child, except that the bound of
//!   a first child is ignored;
//! - a child's weight is the sum of the weights under it.

use std::{
    cmp::Ordering,
    ops::{Bound, Range},
    slice,
};

use kvraft_base::checksum;
use serde::{Serialize, Serializer, ser::SerializeMap as _};

use super::key_heads::KeyHeads;
use crate::types::{span::Bounds, visits};

/// The maximum number of entries per block. Larger blocks would slow down inserts.
const BLOCK_COUNT_MAX: usize = 64;
/// The default of [`KeyMap::child_count_max`]. Tests use few, to get deep trees.
pub(super) const CHILD_COUNT_MAX: usize = if cfg!(test) { 3 } else { 64 };

#[derive(Clone, Debug)]
pub(crate) struct KeyMap<V> {
    root: Node<V>,
    /// The number of children above which a growing branch is split.
    pub(super) child_count_max: usize,
}

#[derive(Clone, Debug)]
enum Node<V> {
    Block(Box<Block<V>>),
    Branch(Box<Branch<V>>),
}

#[derive(Clone, Debug)]
struct Branch<V> {
    children: Vec<Child<V>>,
    /// The heads of the children's bounds, without that of the first child.
    heads: KeyHeads,
}

#[derive(Clone, Debug)]
struct Child<V> {
    bound: Box<[u8]>,
    weight: i64,
    node: Node<V>,
}

/// A run of consecutive entries.
#[derive(Clone, Debug)]
struct Block<V> {
    entries: Vec<Entry<V>>,
    /// Finds the place of a new key. Lookups use `marks`, which also separate keys with equal heads.
    heads: KeyHeads,
    /// One hash byte per key, in entry order. A lookup compares only the keys whose byte matches,
    /// usually one, because each comparison of a separately allocated key risks a cache miss.
    marks: [u8; BLOCK_COUNT_MAX],
    weights: [i8; BLOCK_COUNT_MAX],
}

type Entry<V> = (Box<[u8]>, V);

/// The amount added to a node's weight, and its new right sibling if it was split.
type Edited<V> = (i64, Option<Child<V>>);

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        Self { root: Node::Block(Box::default()), child_count_max: CHILD_COUNT_MAX }
    }
}

impl<V> Default for Block<V> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            heads: KeyHeads::default(),
            marks: [0; BLOCK_COUNT_MAX],
            weights: [0; BLOCK_COUNT_MAX],
        }
    }
}

impl<V> KeyMap<V> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let block = self.descend(key, |_, _| ());
        Some(&block.entries[block.find(key, mark(key))?].1)
    }

    /// Calls `change` with the key's value, if any. It returns the value to insert for a missing
    /// key, and the amount to add to the key's weight.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&mut V>) -> (Option<V>, i8),
    ) {
        self.edit(key, |block, _| {
            let mark = mark(key);
            let found = block.find(key, mark).ok_or(None);
            block.update(key, found, |_| mark, change)
        });
    }

    /// Like [`KeyMap::update`] for each of `keys`, which must ascend, but searches the tree only
    /// once per block.
    pub(crate) fn update_ascending<'k>(
        &mut self,
        keys: impl ExactSizeIterator<Item = &'k [u8]>,
        mut change: impl FnMut(&[u8], Option<&mut V>) -> (Option<V>, i8),
    ) {
        let mut keys = keys.peekable();
        while let Some(&first) = keys.peek() {
            self.edit(first, |block, end| {
                let mut at = block.count_before(first);
                // Many appended keys will probably fill the block, so allocate it only once.
                if at == block.entries.len() && keys.len() > BLOCK_COUNT_MAX {
                    block.entries.reserve_exact(BLOCK_COUNT_MAX - at);
                }
                let mut total = 0;
                let mut upper = None;
                // Stay in this block until it splits, or a key belongs to the next one.
                while upper.is_none()
                    && let Some(key) = keys.next_if(|key| end.is_none_or(|end| *key < end))
                {
                    let found = block.seek(key, &mut at);
                    let added;
                    (added, upper) = block.update(key, found, mark, |value| change(key, value));
                    total += added;
                }
                (total, upper)
            });
        }
    }

    /// Calls `edit` with the block for `key`, and with the lower bound of the next block.
    fn edit(&mut self, key: &[u8], edit: impl FnOnce(&mut Block<V>, Option<&[u8]>) -> Edited<V>) {
        if let (_, Some(upper)) = self.root.edit(key, None, self.child_count_max, edit) {
            // The root has split, so the tree grows by one level.
            let lower = std::mem::replace(&mut self.root, Node::Block(Box::default()));
            self.root = Node::branch(vec![Child::new(Box::default(), lower), upper]);
        }
    }

    /// The entries from a lower bound on, in order.
    pub(crate) fn iter_from(&self, first: Bound<&[u8]>) -> Iter<'_, V> {
        let mut path = Vec::new();
        let block =
            self.descend(key_of(first), |children, at| path.push(children[at + 1..].iter()));
        let within = within(&block.entries, (first, Bound::Unbounded));
        Iter { path, entries: block.entries[within].iter() }
    }

    /// Searches for the last key for which `is_low` is true, in a logarithmic number of calls.
    /// `is_low` must record the result itself, and may also receive keys that were removed.
    pub(crate) fn bisect<'a>(&'a self, mut is_low: impl FnMut(&'a [u8]) -> bool) {
        let mut order = |key| if is_low(key) { Ordering::Less } else { Ordering::Greater };
        let mut node = &self.root;
        while let Node::Branch(branch) = node {
            let children = &branch.children;
            let (Ok(at) | Err(at)) = children[1..].binary_search_by(|child| order(&child.bound));
            node = &children[at].node;
        }
        if let Node::Block(block) = node {
            _ = block.entries.binary_search_by(|(key, _)| order(key));
        }
    }

    /// The total weight of the keys before `end`, or of all keys.
    pub(crate) fn weight_before(&self, end: Option<&[u8]>) -> i64 {
        let Some(end) = end else { return self.root.weight() };
        let mut weight = 0;
        let block = self.descend(end, |children, at| weight += weight_of(&children[..at]));
        weight + block.weight_before(block.count_before(end))
    }

    /// Removes the entries within bounds for which `keep` returns false.
    pub(crate) fn retain(
        &mut self,
        bounds: Bounds<'_>,
        mut keep: impl FnMut(&[u8], &mut V) -> bool,
    ) {
        self.root.retain(bounds, &mut keep);
        if self.root.is_empty() {
            *self = Self::default();
        }
    }

    /// Finds the block for a key. `visit` receives each branch and the index of the child taken.
    fn descend<'a>(
        &'a self,
        key: &[u8],
        mut visit: impl FnMut(&'a [Child<V>], usize),
    ) -> &'a Block<V> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Block(block) => return block,
                Node::Branch(branch) => {
                    let at = branch.child_of(key);
                    visit(&branch.children, at);
                    node = &branch.children[at].node;
                }
            }
        }
    }
}

impl<V> Node<V> {
    fn branch(children: Vec<Child<V>>) -> Self {
        let heads = heads_of(&children);
        Self::Branch(Box::new(Branch { children, heads }))
    }

    /// Edits the block for `key` in this subtree, whose keys are before `end`.
    fn edit(
        &mut self,
        key: &[u8],
        end: Option<&[u8]>,
        child_count_max: usize,
        edit: impl FnOnce(&mut Block<V>, Option<&[u8]>) -> Edited<V>,
    ) -> Edited<V> {
        let branch = match self {
            Self::Block(block) => return edit(block, end),
            Self::Branch(branch) => &mut **branch,
        };
        let at = branch.child_of(key);
        let Branch { children, heads } = branch;
        let (upto, after) = children.split_at_mut(at + 1);
        let end = after.first().map(|next| &*next.bound).or(end);
        let (added, upper) = upto[at].node.edit(key, end, child_count_max, edit);
        children[at].weight += added;
        let Some(mut upper) = upper else { return (added, None) };

        // The child has split: its upper part joins the next child, or becomes a new one.
        children[at].weight -= upper.weight;
        if children.get_mut(at + 1).is_some_and(|next| next.absorb(&mut upper)) {
            heads.remove(at);
            heads.insert(at, &children[at + 1].bound);
            return (added, None);
        }
        heads.insert(at, &upper.bound);
        children.insert(at + 1, upper);
        if children.len() <= child_count_max {
            return (added, None);
        }

        // This branch has too many children now, and splits in turn.
        let upper = children.split_off(children.len() / 2);
        children.shrink_to_fit();
        *heads = heads_of(children);
        (added, Some(Child::new(upper[0].bound.clone(), Self::branch(upper))))
    }

    /// Removes the entries within `bounds` for which `keep` returns false, and returns their
    /// weight.
    fn retain(&mut self, bounds: Bounds<'_>, keep: &mut impl FnMut(&[u8], &mut V) -> bool) -> i64 {
        let branch = match self {
            Self::Block(block) => return block.retain(bounds, keep),
            Self::Branch(branch) => branch,
        };
        let first = branch.child_of(key_of(bounds.0));
        let last = match bounds.1 {
            Bound::Included(end) | Bound::Excluded(end) => branch.child_of(end).max(first),
            Bound::Unbounded => branch.children.len() - 1,
        };
        let mut removed = 0;
        let emptied = branch.children.extract_if(first..=last, |child| {
            let weight = child.node.retain(bounds, keep);
            child.weight -= weight;
            removed += weight;
            child.node.is_empty()
        });
        if emptied.count() > 0 {
            branch.heads = heads_of(&branch.children);
        }
        removed
    }

    fn weight(&self) -> i64 {
        match self {
            Self::Block(block) => block.weight_before(block.entries.len()),
            Self::Branch(branch) => weight_of(&branch.children),
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Block(block) => block.entries.is_empty(),
            Self::Branch(branch) => branch.children.is_empty(),
        }
    }
}

impl<V> Branch<V> {
    /// The index of the child that holds a key.
    fn child_of(&self, key: &[u8]) -> usize {
        visits::record();
        let Range { start, end } = self.heads.candidates(key);
        let candidates = &self.children[1..][start..end];
        start + candidates.partition_point(|child| *child.bound <= *key)
    }
}

impl<V> Child<V> {
    fn new(bound: Box<[u8]>, node: Node<V>) -> Self {
        Self { bound, weight: node.weight(), node }
    }

    /// If `lower`, the new block just before this one, has a single entry and this block has room,
    /// moves that entry here and returns true. This keeps blocks full when keys are inserted in
    /// descending order.
    fn absorb(&mut self, lower: &mut Self) -> bool {
        let (Node::Block(block), Node::Block(new)) = (&mut self.node, &mut lower.node) else {
            return false;
        };
        if new.entries.len() > 1 || block.entries.len() == BLOCK_COUNT_MAX {
            return false;
        }
        block.insert(0, new.entries.remove(0), new.marks[0], new.weights[0]);
        self.bound = std::mem::take(&mut lower.bound);
        self.weight += lower.weight;
        true
    }
}

impl<V> Block<V> {
    /// The index of `key` in this block. `wanted` is the key's hash byte, from `mark`.
    fn find(&self, key: &[u8], wanted: u8) -> Option<usize> {
        let mut entries = self.entries.iter().zip(&self.marks);
        entries.position(|((entry, _), mark)| *mark == wanted && **entry == *key)
    }

    /// The number of entries before `key`.
    fn count_before(&self, key: &[u8]) -> usize {
        let Range { start, end } = self.heads.candidates(key);
        start + self.entries[start..end].partition_point(|(entry, _)| **entry < *key)
    }

    /// Moves `at` forward to the index that `key` has or would have, and returns that index as
    /// [`Block::update`] expects it.
    fn seek(&self, key: &[u8], at: &mut usize) -> Result<usize, Option<usize>> {
        loop {
            match self.entries.get(*at).map(|(entry, _)| (**entry).cmp(key)) {
                Some(Ordering::Less) => *at += 1,
                Some(Ordering::Equal) => return Ok(*at),
                Some(Ordering::Greater) | None => return Err(Some(*at)),
            }
        }
    }

    /// Applies `change`. `found` is `Ok(index)` if `key` exists, or else `Err` with the index to
    /// insert at, if that is known.
    fn update(
        &mut self,
        key: &[u8],
        found: Result<usize, Option<usize>>,
        mark: impl FnOnce(&[u8]) -> u8,
        change: impl FnOnce(Option<&mut V>) -> (Option<V>, i8),
    ) -> Edited<V> {
        let at = match found {
            Ok(at) => {
                let (_, added) = change(Some(&mut self.entries[at].1));
                self.weights[at] += added;
                return (added.into(), None);
            }
            Err(at) => at,
        };
        let (Some(value), weight) = change(None) else { return (0, None) };
        let at = at.unwrap_or_else(|| self.count_before(key));
        let entry = (key.into(), value);
        let mark = mark(key);
        if self.entries.len() < BLOCK_COUNT_MAX {
            self.insert(at, entry, mark, weight);
            return (weight.into(), None);
        }
        // A key after all others starts a new block, so that ascending keys leave full blocks.
        let middle = if at == BLOCK_COUNT_MAX { at } else { BLOCK_COUNT_MAX / 2 };
        let mut upper = self.split_off(middle);
        if at < middle {
            self.insert(at, entry, mark, weight);
        } else {
            upper.insert(at - middle, entry, mark, weight);
        }
        let upper = Child::new(upper.entries[0].0.clone(), Node::Block(Box::new(upper)));
        (weight.into(), Some(upper))
    }

    /// Inserts an entry at index `at` of a block that is not full.
    fn insert(&mut self, at: usize, entry: Entry<V>, mark: u8, weight: i8) {
        let len = self.entries.len();
        if len == self.entries.capacity() {
            // Grow in small steps, because doubling would leave a quarter of the memory unused.
            self.entries.reserve_exact((len / 4).max(4).min(BLOCK_COUNT_MAX - len));
        }
        self.heads.insert(at, &entry.0);
        self.entries.insert(at, entry);
        self.marks.copy_within(at..len, at + 1);
        self.weights.copy_within(at..len, at + 1);
        self.marks[at] = mark;
        self.weights[at] = weight;
    }

    fn split_off(&mut self, at: usize) -> Self {
        let entries = self.entries.split_off(at);
        let heads = KeyHeads::new(&entries, |(key, _)| key);
        let mut upper = Self { entries, heads, marks: self.marks, weights: self.weights };
        upper.marks.rotate_left(at);
        upper.weights.rotate_left(at);
        self.entries.shrink_to_fit();
        self.heads = KeyHeads::new(&self.entries, |(key, _)| key);
        upper
    }

    /// Removes the entries within bounds for which `keep` returns false, and returns their weight.
    fn retain(&mut self, bounds: Bounds<'_>, keep: &mut impl FnMut(&[u8], &mut V) -> bool) -> i64 {
        let Self { entries, heads, marks, weights } = self;
        let within = within(entries, bounds);
        let mut at = within.start;
        let mut weight = 0;
        let removed = entries.extract_if(within, |(key, value)| {
            let stays = keep(key, value);
            if stays {
                at += 1;
            } else {
                weight += i64::from(weights[at]);
                heads.remove(at);
                marks.copy_within(at + 1.., at);
                weights.copy_within(at + 1.., at);
            }
            !stays
        });
        removed.for_each(drop);
        if 2 * entries.len() < entries.capacity() {
            entries.shrink_to_fit();
        }
        weight
    }

    fn weight_before(&self, at: usize) -> i64 {
        self.weights[..at].iter().map(|weight| i64::from(*weight)).sum()
    }
}

/// An iterator over the entries of a [`KeyMap`], in order.
pub(crate) struct Iter<'a, V> {
    /// The children not yet visited at each level, from the root down.
    path: Vec<slice::Iter<'a, Child<V>>>,
    entries: slice::Iter<'a, Entry<V>>,
}

impl<'a, V> Iterator for Iter<'a, V> {
    type Item = (&'a [u8], &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.entries.next() {
                return Some((key, value));
            }
            match self.path.last_mut()?.next().map(|child| &child.node) {
                Some(Node::Block(block)) => self.entries = block.entries.iter(),
                Some(Node::Branch(branch)) => self.path.push(branch.children.iter()),
                None => _ = self.path.pop(),
            }
        }
    }
}

fn heads_of<V>(children: &[Child<V>]) -> KeyHeads {
    KeyHeads::new(children.get(1..).unwrap_or_default(), |child| &child.bound)
}

fn weight_of<V>(children: &[Child<V>]) -> i64 {
    children.iter().map(|child| child.weight).sum()
}

/// A byte of a key's hash.
fn mark(key: &[u8]) -> u8 {
    checksum(key).to_le_bytes()[0]
}

fn key_of(first: Bound<&[u8]>) -> &[u8] {
    match first {
        Bound::Included(key) | Bound::Excluded(key) => key,
        Bound::Unbounded => &[],
    }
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

/// Omits the weights and the shape of the tree.
impl<V: Serialize> Serialize for KeyMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.iter_from(Bound::Unbounded).count()))?;
        for (key, value) in self.iter_from(Bound::Unbounded) {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests;
