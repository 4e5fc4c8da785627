//! The most frequent of many names, in bounded memory (Metwally, Agrawal, El Abbadi: "Efficient
//! Computation of Frequent and Top-k Elements in Data Streams", 2005).

use std::{cmp::Reverse, collections::HashMap};

use bytes::Bytes;
use kvraft_proto::kvraft::v1::Busy;

use super::{Access, NAME_COUNT_MAX};

#[derive(Default)]
pub(super) struct Ranking(HashMap<Vec<u8>, Count>);

#[derive(Default)]
struct Count {
    reads: u64,
    writes: u64,
    size_bytes: u64,
    /// The `rank()` of the entry that was evicted to make room for this one. It is an upper bound
    /// on this name's uncounted requests.
    missing: u64,
}

impl Count {
    fn rank(&self) -> u64 {
        self.reads + self.writes + self.missing
    }
}

impl Ranking {
    /// Counts a request with the given `weight`.
    pub(super) fn add(&mut self, name: &[u8], access: Access, size_bytes: usize, weight: u64) {
        if !self.0.contains_key(name) {
            let missing = self.evict_if_full();
            self.0.insert(name.to_vec(), Count { missing, ..Count::default() });
        }
        let count = self.0.get_mut(name).expect("it was added");
        match access {
            Access::Read => count.reads += weight,
            Access::Write => count.writes += weight,
        }
        count.size_bytes += weight * size_bytes as u64;
    }

    /// Evicts the least frequent name if the ranking is full, and returns its rank.
    fn evict_if_full(&mut self) -> u64 {
        if self.0.len() < NAME_COUNT_MAX {
            return 0;
        }
        let rarest = self.0.iter().min_by_key(|(_, count)| count.rank()).map(|it| it.0.clone());
        rarest.and_then(|name| self.0.remove(&name)).map_or(0, |count| count.rank())
    }

    pub(super) fn busiest(&self, limit: usize) -> Vec<Busy> {
        let mut all: Vec<_> = self.0.iter().collect();
        all.sort_unstable_by_key(|(name, count)| (Reverse(count.reads + count.writes), *name));
        let busy = |(name, count): (&Vec<u8>, &Count)| Busy {
            name: Bytes::copy_from_slice(name),
            reads: count.reads,
            writes: count.writes,
            size_bytes: count.size_bytes,
        };
        all.into_iter().take(limit).map(busy).collect()
    }
}
