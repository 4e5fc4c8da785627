//! A lock-free latency histogram. The one in `prometheus-client` takes a lock per observation.

use std::{fmt, sync::Arc, time::Duration};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric, counter::Counter},
};

/// Counts durations in buckets. Clones share the counts.
#[derive(Clone, Debug)]
pub(crate) struct Histogram {
    /// Buckets with their inclusive upper bounds, ascending. The last bound is `Duration::MAX`.
    buckets: Arc<[(Duration, Counter)]>,
    sum_ns: Counter,
    /// The unit in which bounds and the sum are reported.
    pub(super) unit: Duration,
}

impl Histogram {
    /// Creates a bucket for each bound, plus an unbounded one.
    pub(crate) fn new(bounds: impl IntoIterator<Item = Duration>) -> Self {
        let bounds = bounds.into_iter().chain([Duration::MAX]);
        let buckets = bounds.map(|bound| (bound, Counter::default())).collect();
        Self { buckets, sum_ns: Counter::default(), unit: Duration::from_secs(1) }
    }

    /// Creates `count` bounds, each twice the previous one.
    pub(crate) fn doubling(first: Duration, count: u32) -> Self {
        Self::new((0..count).map(|exponent| first * (1 << exponent)))
    }

    pub(crate) fn observe(&self, took: Duration) {
        let index = self.buckets.partition_point(|(bound, _)| *bound < took);
        let (_, count) = &self.buckets[index];
        count.inc();
        self.sum_ns.inc_by(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let scale = |time: Duration| match time {
            Duration::MAX => f64::INFINITY,
            _ => time.div_duration_f64(self.unit),
        };
        let buckets: Vec<_> = self.buckets.iter().map(|(le, n)| (scale(*le), n.get())).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = scale(Duration::from_nanos(self.sum_ns.get()));
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Registry, *};

    #[test]
    fn upper_bounds_are_inclusive() {
        let mut registry = Registry::default();
        let histogram = registry.add("h", "", Histogram::doubling(Duration::from_millis(1), 3));
        for ms in [0, 1, 2, 3, 4, 5, 1000] {
            histogram.observe(Duration::from_millis(ms));
        }
        let buckets = [("0.001", 2), ("0.002", 3), ("0.004", 5), ("+Inf", 7)];
        let buckets = buckets.map(|(le, count)| format!("h_bucket{{le=\"{le}\"}} {count}\n"));
        let page = registry.encode();
        assert!(page.ends_with(&(buckets.concat() + "h_sum 1.015\nh_count 7\n")), "{page}");
    }
}
