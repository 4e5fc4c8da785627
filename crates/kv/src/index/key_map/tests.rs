//! Compares the map with a `BTreeMap`, and checks how full its blocks are.

use std::collections::BTreeMap;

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

/// Sets a key's value, which is also its weight.
fn set(map: &mut KeyMap<i8>, key: &[u8], value: i8) {
    map.update(key, |old| replace(old, value));
}

fn replace(old: Option<&mut i8>, value: i8) -> (Option<i8>, i8) {
    match old {
        Some(old) => (None, value - std::mem::replace(old, value)),
        None => (Some(value), value),
    }
}

/// Checks the invariants, and returns the number of blocks.
fn check(node: &Node<i8>) -> usize {
    match node {
        Node::Block(block) => {
            for (at, (key, value)) in block.entries.iter().enumerate() {
                assert_eq!((mark(key), *value), (block.marks[at], block.weights[at]));
                assert_eq!(block.count_before(key), at);
            }
            1
        }
        Node::Branch(branch) => {
            let children = &branch.children;
            for (at, child) in children.iter().enumerate().skip(1) {
                assert_eq!(branch.child_of(&child.bound), at);
            }
            assert!(children.iter().all(|it| it.weight == it.node.weight()));
            assert!(!children.iter().any(|it| it.node.is_empty()));
            children.iter().map(|child| check(&child.node)).sum()
        }
    }
}

/// Applies the steps to both a `KeyMap` and a `BTreeMap`, and compares them.
fn agrees(steps: &[Step]) {
    let mut ours = KeyMap::default();
    let mut theirs = BTreeMap::<Box<[u8]>, i8>::new();
    for (&(kind, one, other), value) in steps.iter().zip([1, 0, 1, -1].into_iter().cycle()) {
        let key = one.min(other).to_be_bytes();
        let end = one.max(other).to_be_bytes();
        let bounds = (bound(kind, &key), bound(kind / 3, &end));
        if kind % 64 == 7 {
            let keys: Vec<_> = (one.min(other)..one.max(other))
                .step_by(usize::from(kind) / 8 + 1)
                .map(u16::to_be_bytes)
                .collect();
            ours.update_ascending(keys.iter().map(|key| &key[..]), |_, old| replace(old, value));
            theirs.extend(keys.into_iter().map(|key| (key.into(), value)));
        } else if kind < 255 {
            set(&mut ours, &one.to_be_bytes(), value);
            theirs.insert(one.to_be_bytes().into(), value);
        } else if key < end {
            let bounds = (bound(key[1], &key), bound(end[1], &end));
            ours.retain(bounds, |_, it| *it < value);
            let bounds = (bounds.0.map(Box::from), bounds.1.map(Box::from));
            theirs.extract_if(bounds, |_, it| *it >= value).for_each(drop);
        }
        assert_eq!(ours.get(&key), theirs.get(&key[..]));
        if kind % 16 == 15 {
            let rest = theirs.range::<[u8], _>((bounds.0, Bound::Unbounded));
            assert!(ours.iter_from(bounds.0).eq(rest.map(|(key, value)| (&**key, value))));
            let before = theirs.iter().filter(|(key, _)| ***key < end[..]);
            let weight: i64 = before.map(|(_, value)| i64::from(*value)).sum();
            assert_eq!(ours.weight_before(Some(&end)), weight);
        }
    }
    assert_eq!(ours.weight_before(None), theirs.values().map(|it| i64::from(*it)).sum::<i64>());
    check(&ours.root);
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
    (0..10_000_u32).for_each(|number| set(&mut map, &number.to_be_bytes(), 1));
    assert_eq!(check(&map.root), 10_000_usize.div_ceil(BLOCK_COUNT_MAX));
}

#[test]
fn ascending_updates_search_once_per_block() {
    let keys: Vec<_> = (0..10_000_u32).map(u32::to_be_bytes).collect();
    let mut map = KeyMap::default();
    for value in [1, 0] {
        visits::take();
        map.update_ascending(keys.iter().map(|key| &key[..]), |_, old| replace(old, value));
        assert!(visits::take() < keys.len() / 4);
        assert_eq!(map.weight_before(None), i64::from(value) * 10_000);
    }
    assert_eq!(check(&map.root), keys.len().div_ceil(BLOCK_COUNT_MAX));
}

/// Inserts keys in descending order, all of which sort after an already full block.
#[test]
fn blocks_of_descending_keys_are_half_full() {
    let mut map = KeyMap::default();
    for number in (0..64).chain((64..10_064).rev()) {
        set(&mut map, &u32::to_be_bytes(number), 1);
    }
    assert!(check(&map.root) <= 10_000 / (BLOCK_COUNT_MAX / 2) + 2, "{}", check(&map.root));
}
