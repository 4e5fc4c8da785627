//! A `prometheus-client` registry that takes metrics by the exact names that etcd gives them.

use std::fmt::{self, Debug};

use prometheus_client::{
    encoding::{EncodeGaugeValue, EncodeMetric, MetricEncoder, prometheus_text},
    metrics::{MetricType, TypedMetric, counter::ConstCounter, gauge::ConstGauge},
    registry::Metric,
};

/// The label names and values of one series.
pub(crate) type Labels = Vec<(&'static str, String)>;

/// A set of metrics. The library appends a full stop to each help text.
#[derive(Default)]
pub(crate) struct Registry {
    inner: prometheus_client::registry::Registry,
    /// Counters whose names lack the suffix `_total`, which the library always appends.
    unsuffixed_counters: Vec<String>,
}

impl Registry {
    /// Registers a metric that starts at zero, and returns the handle that updates it.
    pub(crate) fn create<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        self.add(name, help, M::default())
    }

    /// Registers a metric, and returns the handle that updates it.
    pub(crate) fn add<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M {
        self.register(name, help, metric.clone());
        metric
    }

    /// Registers a gauge with a constant value.
    pub(crate) fn gauge<N>(&mut self, name: &str, help: &str, value: N)
    where
        N: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.register(name, help, ConstGauge::new(value));
    }

    /// Registers a gauge with the constant value 0 or 1.
    pub(crate) fn flag(&mut self, name: &str, help: &str, value: bool) {
        self.gauge(name, help, u64::from(value));
    }

    /// Registers a counter with a constant value.
    pub(crate) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.register(name, help, ConstCounter::new(value));
    }

    /// Registers a metric with a fixed list of series.
    pub(crate) fn family<M: Metric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, M)>,
    ) {
        self.register(name, help, FixedFamily(series.into_iter().collect()));
    }

    pub(super) fn register(&mut self, mut name: &str, help: &str, metric: impl Metric) {
        if metric.metric_type() == MetricType::Counter {
            match name.strip_suffix("_total") {
                Some(stem) => name = stem,
                None => self.unsuffixed_counters.push(name.to_owned()),
            }
        }
        self.inner.register(name, help, metric);
    }

    /// Encodes all metrics in Prometheus's text format, version 0.0.4.
    pub(super) fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.inner).expect("writing to a string cannot fail");
        for name in &self.unsuffixed_counters {
            text = text.replace(&format!("{name}_total"), name);
        }
        text
    }
}

/// A fixed list of series. Unlike the library's `Family`, it has no lock, and appears in a scrape
/// even if it has no series.
#[derive(Debug)]
struct FixedFamily<M>(Vec<(Labels, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for FixedFamily<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_keep_their_exact_names() {
        for name in ["successes", "puts_total"] {
            let mut registry = Registry::default();
            registry.counter(name, "Help", 7);
            let expected = format!("# HELP {name} Help.\n# TYPE {name} counter\n{name} 7\n");
            assert_eq!(registry.encode(), expected);
        }
    }
}
