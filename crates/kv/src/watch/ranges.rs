//! An interval index that finds the ranges containing a key without scanning all of them.
//!
//! It is an AVL tree, ordered by first key and id, in which each node stores the maximum end in
//! its subtree. Its height, and so the depth of each recursion here, is logarithmic.

use std::cmp::Ordering;

use bytes::Bytes;

use super::visits;

/// The exclusive end of a range. Later ends compare as greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Open,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_ref(),
            Self::Open => true,
        }
    }
}

const LEFT: usize = 0;
const RIGHT: usize = 1;

#[derive(Clone, Debug)]
struct Node {
    first: Bytes,
    end: End,
    id: usize,
    end_max: End,
    height: u8,
    children: [Ranges; 2],
}

impl Node {
    /// Recomputes `height` and `end_max` from the children.
    fn update(&mut self) {
        visits::record();
        let [left, right] = &self.children;
        self.height = 1 + left.height().max(right.height());
        let ends = left.0.iter().chain(&right.0).map(|child| &child.end_max);
        let end_max = ends.fold(&self.end, Ord::max);
        if self.end_max != *end_max {
            self.end_max = end_max.clone();
        }
    }

    fn taller_side(&self) -> Option<usize> {
        match self.children[LEFT].height().cmp(&self.children[RIGHT].height()) {
            Ordering::Greater => Some(LEFT),
            Ordering::Less => Some(RIGHT),
            Ordering::Equal => None,
        }
    }

    /// The child under which a range belongs.
    fn child_for(&mut self, first: &Bytes, id: usize) -> &mut Ranges {
        &mut self.children[if (first, id) < (&self.first, self.id) { LEFT } else { RIGHT }]
    }
}

/// A set of ranges that can be searched by contained key.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(Option<Box<Node>>);

impl Ranges {
    /// Adds a range with a unique id. `end` is exclusive, or `None` if unbounded.
    pub(super) fn insert(&mut self, first: Bytes, end: Option<Bytes>, id: usize) {
        if let Some(node) = &mut self.0 {
            node.child_for(&first, id).insert(first, end, id);
            return self.rebalance();
        }
        let end = end.map_or(End::Open, End::Before);
        let end_max = end.clone();
        self.0 = Some(Box::new(Node {
            first,
            end,
            id,
            end_max,
            height: 1,
            children: Default::default(),
        }));
    }

    pub(super) fn remove(&mut self, first: &Bytes, id: usize) {
        let Some(node) = &mut self.0 else { return };
        if node.id != id {
            node.child_for(first, id).remove(first, id);
        } else if let Some(mut successor) = node.children[RIGHT].pop_first() {
            successor.children = std::mem::take(&mut node.children);
            *node = successor;
        } else {
            *self = std::mem::take(&mut node.children[LEFT]);
        }
        self.rebalance();
    }

    /// Visits the ranges that contain a key.
    pub(super) fn visit_containing(&self, key: &[u8], visit: &mut dyn FnMut(usize)) {
        visits::record();
        let Some(node) = self.0.as_ref().filter(|node| node.end_max.is_after(key)) else { return };
        node.children[LEFT].visit_containing(key, visit);
        if node.first.as_ref() <= key {
            if node.end.is_after(key) {
                visit(node.id);
            }
            node.children[RIGHT].visit_containing(key, visit);
        }
    }

    fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }

    fn pop_first(&mut self) -> Option<Box<Node>> {
        if let Some(first) = self.0.as_mut()?.children[LEFT].pop_first() {
            self.rebalance();
            return Some(first);
        }
        let mut first = self.0.take()?;
        *self = std::mem::take(&mut first.children[RIGHT]);
        Some(first)
    }

    /// Restores the root's invariants after one child's height changed by at most 1.
    fn rebalance(&mut self) {
        let Some(node) = &mut self.0 else { return };
        let difference = node.children[LEFT].height().abs_diff(node.children[RIGHT].height());
        if difference <= 1 {
            return node.update();
        }
        let side = node.taller_side().expect("the heights differ");

        // A child that leans the other way needs a double rotation.
        let child = &mut node.children[side];
        if child.0.as_ref().and_then(|child| child.taller_side()) == Some(1 - side) {
            child.rotate(1 - side);
        }
        self.rotate(side);
    }

    /// Makes the child on `side` the root.
    fn rotate(&mut self, side: usize) {
        let mut old = self.0.take().expect("an unbalanced tree has a root");
        let mut new = old.children[side].0.take().expect("the taller side has a node");
        old.children[side] = std::mem::take(&mut new.children[1 - side]);
        old.update();
        new.children[1 - side] = Self(Some(old));
        new.update();
        self.0 = Some(new);
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Prng;

    use super::*;

    fn is_balanced(ranges: &Ranges) -> bool {
        ranges.0.as_ref().is_none_or(|node| {
            let [left, right] = &node.children;
            node.height == 1 + left.height().max(right.height())
                && left.height().abs_diff(right.height()) <= 1
                && is_balanced(left)
                && is_balanced(right)
        })
    }

    #[test]
    fn lookup_matches_a_linear_scan() {
        let mut prng = Prng::new(7);
        let mut ranges = Ranges::default();
        let mut all: Vec<(Bytes, Option<Bytes>, usize)> = Vec::new();
        let draw = |prng: &mut Prng| Bytes::from(format!("{:03}", prng.below(300)));
        for id in 0..3000 {
            if prng.below(3) == 0 && !all.is_empty() {
                let place = usize::try_from(prng.below(all.len() as u64)).unwrap();
                let (first, _, id) = all.swap_remove(place);
                ranges.remove(&first, id);
            } else {
                let first = draw(&mut prng);
                let end = draw(&mut prng);
                let end = if prng.below(10) == 0 { None } else { Some(end) };
                ranges.insert(first.clone(), end.clone(), id);
                all.push((first, end, id));
            }
            let key = draw(&mut prng);
            let mut found = Vec::new();
            ranges.visit_containing(&key, &mut |id| found.push(id));
            found.sort_unstable();
            let holds = |(first, end, _): &&(Bytes, Option<Bytes>, usize)| {
                *first <= key && end.as_ref().is_none_or(|end| key < *end)
            };
            let mut expected: Vec<_> = all.iter().filter(holds).map(|(_, _, id)| *id).collect();
            expected.sort_unstable();
            assert_eq!(found, expected);
            assert!(is_balanced(&ranges));
        }
    }
}
