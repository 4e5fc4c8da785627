//! A latency histogram.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Counts durations in buckets.
#[derive(Debug)]
pub(crate) struct Histogram {
    /// The ascending upper bounds of all buckets except the last, which is unbounded.
    bounds: Box<[Duration]>,
    buckets: Box<[AtomicU64]>,
    sum_ns: AtomicU64,
}

impl Histogram {
    /// Creates a bucket for each bound, plus an unbounded one.
    pub(crate) fn new(bounds: impl IntoIterator<Item = Duration>) -> Self {
        let bounds: Box<[Duration]> = bounds.into_iter().collect();
        let buckets = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, buckets, sum_ns: AtomicU64::new(0) }
    }

    /// Creates `count` bounds, each twice the previous one.
    pub(crate) fn doubling(first: Duration, count: usize) -> Self {
        let next = |bound: &Duration| Some(*bound * 2);
        Self::new(std::iter::successors(Some(first), next).take(count))
    }

    pub(crate) fn count(&self, took: Duration) {
        let place = self.bounds().position(|bound| took <= bound);
        let place = place.unwrap_or(self.buckets.len() - 1);
        self.buckets[place].fetch_add(1, Ordering::Relaxed);
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.sum_ns.fetch_add(ns, Ordering::Relaxed);
    }

    /// The finite upper bounds.
    pub(super) fn bounds(&self) -> impl Iterator<Item = Duration> {
        self.bounds.iter().copied()
    }

    /// The cumulative count for each bound, followed by the total.
    pub(super) fn totals(&self) -> Vec<u64> {
        let counts = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed));
        let add = |sum: &mut u64, count| {
            *sum += count;
            Some(*sum)
        };
        counts.scan(0, add).collect()
    }

    pub(super) fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_ns.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        let histogram = Histogram::doubling(Duration::from_millis(1), 3);
        for ms in [0, 1, 2, 3, 4, 5, 1000] {
            histogram.count(Duration::from_millis(ms));
        }
        assert_eq!(histogram.totals(), [2, 3, 5, 7]);
        assert_eq!(histogram.sum(), Duration::from_millis(1015));
    }
}
