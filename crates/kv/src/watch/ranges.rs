//! An interval index that finds the ranges containing a key without scanning all of them.
//!
//! A sorted list serves as an implicit interval tree: each node stores the maximum end in its
//! subtree. New ranges collect in a short unsorted list until merging them is worthwhile.

use bytes::Bytes;

#[derive(Clone, Debug)]
struct Range {
    first: Bytes,
    /// The exclusive end, or `None` if unbounded.
    end: Option<Bytes>,
    /// `None` if the range was removed.
    id: Option<usize>,
}

impl Range {
    fn contains(&self, key: &[u8]) -> bool {
        self.first.as_ref() <= key && is_before(key, self.end.as_ref())
    }
}

fn is_before(key: &[u8], end: Option<&Bytes>) -> bool {
    end.is_none_or(|end| key < end.as_ref())
}

/// A set of ranges that can be searched by contained key.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges {
    /// Sorted by first key.
    sorted: Vec<Range>,
    /// The maximum end in each subtree of `sorted`, stored at the subtree's middle.
    max_ends: Vec<Option<Bytes>>,
    recent: Vec<Range>,
    removed_count: usize,
}

/// The number of unsorted ranges that is always acceptable to scan linearly.
const RECENT_COUNT_MIN: usize = 256;

impl Ranges {
    pub(super) fn insert(&mut self, first: Bytes, end: Option<Bytes>, id: usize) {
        self.recent.push(Range { first, end, id: Some(id) });
        if RECENT_COUNT_MIN + self.sorted.len() / 16 < self.recent.len() {
            self.sort();
        }
    }

    pub(super) fn remove(&mut self, first: &Bytes, id: usize) {
        if let Some(place) = self.recent.iter().position(|range| range.id == Some(id)) {
            self.recent.swap_remove(place);
            return;
        }
        let begin = self.sorted.partition_point(|range| range.first < first);
        let same = self.sorted[begin..].iter_mut().take_while(|range| range.first == first);
        for range in same.filter(|range| range.id == Some(id)) {
            range.id = None;
            self.removed_count += 1;
        }
        if RECENT_COUNT_MIN + self.sorted.len() / 2 < self.removed_count {
            self.sort();
        }
    }

    fn sort(&mut self) {
        self.sorted.append(&mut self.recent);
        self.sorted.retain(|range| range.id.is_some());
        self.sorted.sort_by(|one, other| one.first.cmp(&other.first));
        self.removed_count = 0;
        self.max_ends = vec![None; self.sorted.len()];
        fill_max_ends(&self.sorted, &mut self.max_ends);
    }

    /// Visits the ranges that contain a key.
    pub(super) fn of_key(&self, key: &[u8], visit: &mut dyn FnMut(usize)) {
        let recent = self.recent.iter().filter(|range| range.contains(key));
        recent.filter_map(|range| range.id).for_each(&mut *visit);
        search(&self.sorted, &self.max_ends, key, visit);
    }
}

/// Fills in the maximum ends of a subtree and returns that of its root. The recursion depth is
/// logarithmic.
fn fill_max_ends(part: &[Range], ends: &mut [Option<Bytes>]) -> Option<Option<Bytes>> {
    let middle = part.len() / 2;
    let range = part.get(middle)?;
    let (left, right) = ends.split_at_mut(middle);
    let before = fill_max_ends(&part[..middle], left);
    let after = fill_max_ends(&part[middle + 1..], &mut right[1..]);
    let all = [Some(range.end.clone()), before, after];
    let last = all.into_iter().flatten().reduce(|one, other| match (one, other) {
        (Some(one), Some(other)) => Some(one.max(other)),
        (None, _) | (_, None) => None,
    });
    ends[middle].clone_from(last.as_ref().expect("the subtree is not empty"));
    last
}

fn search(part: &[Range], ends: &[Option<Bytes>], key: &[u8], visit: &mut dyn FnMut(usize)) {
    let middle = part.len() / 2;
    let Some(range) = part.get(middle) else { return };
    if !is_before(key, ends[middle].as_ref()) {
        return;
    }
    search(&part[..middle], &ends[..middle], key, visit);
    if range.first.as_ref() <= key {
        if let Some(id) = range.id.filter(|_| range.contains(key)) {
            visit(id);
        }
        search(&part[middle + 1..], &ends[middle + 1..], key, visit);
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Prng;

    use super::*;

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
                let (first, end) = (draw(&mut prng), draw(&mut prng));
                let end = Some(end).filter(|_| prng.below(10) != 0);
                ranges.insert(first.clone(), end.clone(), id);
                all.push((first, end, id));
            }
            let key = draw(&mut prng);
            let mut found = Vec::new();
            ranges.of_key(&key, &mut |id| found.push(id));
            found.sort_unstable();
            let holds = |(first, end, _): &&(Bytes, Option<Bytes>, usize)| {
                *first <= key && end.as_ref().is_none_or(|end| key < *end)
            };
            let mut expected: Vec<_> = all.iter().filter(holds).map(|(_, _, id)| *id).collect();
            expected.sort_unstable();
            assert_eq!(found, expected);
        }
    }
}
