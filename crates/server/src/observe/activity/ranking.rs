//! The busiest of many names, in bounded memory (Metwally, Agrawal, El Abbadi: "Efficient
//! Computation of Frequent and Top-k Elements in Data Streams", 2005).
//!
//! A name's rank is its share of all requests plus its share of all bytes, so few large requests
//! are not displaced by many small ones.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use kvraft_proto::kvraft::v1::Busy;

use super::{Access, NAME_COUNT_MAX};

#[derive(Default)]
pub(super) struct Ranking {
    counts: HashMap<Vec<u8>, Count>,
    total: Volume,
}

#[derive(Clone, Copy, Default)]
struct Volume {
    requests: u64,
    size_bytes: u64,
}

#[derive(Default)]
struct Count {
    reads: u64,
    writes: u64,
    size_bytes: u64,
    /// The volume of the entry that was evicted to make room for this one. It stands in for this
    /// name's uncounted requests.
    missing: Volume,
}

impl Volume {
    fn plus(self, requests: u64, size_bytes: u64) -> Self {
        Self { requests: self.requests + requests, size_bytes: self.size_bytes + size_bytes }
    }

    /// The sum of both shares of `total`, scaled to an integer.
    fn rank(self, total: Self) -> u128 {
        u128::from(self.requests) * u128::from(total.size_bytes.max(1))
            + u128::from(self.size_bytes) * u128::from(total.requests)
    }
}

impl Count {
    fn volume(&self) -> Volume {
        self.missing.plus(self.reads + self.writes, self.size_bytes)
    }
}

impl Ranking {
    /// Counts a request with the given `weight`.
    pub(super) fn add(&mut self, name: &[u8], access: Access, size_bytes: usize, weight: u64) {
        if !self.counts.contains_key(name) {
            let missing = self.evict_if_full();
            self.counts.insert(name.to_vec(), Count { missing, ..Count::default() });
        }
        let count = self.counts.get_mut(name).expect("it was added");
        match access {
            Access::Read => count.reads += weight,
            Access::Write => count.writes += weight,
        }
        count.size_bytes += weight * size_bytes as u64;
        self.total = self.total.plus(weight, weight * size_bytes as u64);
    }

    /// Evicts the name with the lowest rank if the ranking is full, and returns its volume.
    fn evict_if_full(&mut self) -> Volume {
        if self.counts.len() < NAME_COUNT_MAX {
            return Volume::default();
        }
        let lowest = self.counts.iter().min_by_key(|(_, count)| count.volume().rank(self.total));
        let lowest = lowest.map(|(name, _)| name.clone());
        lowest.and_then(|name| self.counts.remove(&name)).unwrap_or_default().volume()
    }

    /// Returns the busiest names of two periods together.
    pub(super) fn busiest(periods: [&Self; 2], limit: usize) -> Vec<Busy> {
        let mut sums = BTreeMap::<&[u8], Busy>::new();
        let mut total = Volume::default();
        for period in periods {
            total = total.plus(period.total.requests, period.total.size_bytes);
            for (name, count) in &period.counts {
                let new = || Busy { name: Bytes::copy_from_slice(name), ..Busy::default() };
                let sum = sums.entry(name).or_insert_with(new);
                sum.reads += count.reads;
                sum.writes += count.writes;
                sum.size_bytes += count.size_bytes;
            }
        }
        let mut all: Vec<_> = sums.into_values().collect();
        all.sort_by_key(|busy| {
            let volume = Volume { requests: busy.reads + busy.writes, size_bytes: busy.size_bytes };
            std::cmp::Reverse(volume.rank(total))
        });
        all.truncate(limit);
        all
    }
}
