//! Benchmark reports, as text and JSON.

use std::{
    collections::BTreeMap,
    fmt::{self, Display, Formatter},
    num::NonZeroU32,
    sync::atomic::Ordering,
    time::Duration,
};

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::{
    Config, Workload,
    kubernetes::Background,
    phase::{Phase, Tally},
    watch::Events,
};

/// The results of a benchmark. Serializes to JSON, and displays as lines of text.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    operation: &'static str,
    /// Reads and writes of keys.
    #[serde(flatten)]
    requests: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    grants: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep_alives: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_leases: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pages: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compactions: Option<Summary>,
    /// Separate read and write latencies, for the mixed workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    read_latency_us: Option<Latency>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_latency_us: Option<Latency>,
    /// The requested rate, in requests per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<NonZeroU32>,
    /// Number of requests that started late because all clients were busy. Their latency includes
    /// the wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    late: Option<u64>,
    clients: u32,
    connections: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_size: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_space: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    events: Option<Events>,
}

/// Results for one kind of request.
#[derive(Debug, Serialize)]
struct Summary {
    operations: u64,
    operations_per_second: f64,
    /// Time from the start to the last response.
    seconds: f64,
    error_count: u64,
    /// Count per error message.
    errors: BTreeMap<String, u64>,
    latency_us: Latency,
}

/// Percentiles in microseconds.
#[derive(Debug, Serialize)]
pub(crate) struct Latency {
    min: u64,
    mean: f64,
    p50: u64,
    p90: u64,
    p95: u64,
    p99: u64,
    p999: u64,
    max: u64,
}

/// Returns the rate, rounded to one decimal.
pub(crate) fn per_second(count: u64, time: Duration) -> f64 {
    if time.is_zero() { 0.0 } else { (count as f64 / time.as_secs_f64() * 10.0).round() / 10.0 }
}

impl Summary {
    fn new(tally: Tally) -> Self {
        let all = tally.reads + tally.writes;
        Self {
            operations: all.len(),
            operations_per_second: per_second(all.len(), tally.elapsed),
            seconds: tally.elapsed.as_secs_f64(),
            error_count: tally.errors.values().sum(),
            errors: tally.errors,
            latency_us: Latency::new(&all),
        }
    }

    fn write_errors(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.errors.iter().try_for_each(|(error, count)| writeln!(f, "{count:>7} × {error}"))
    }
}

impl Latency {
    pub(crate) fn new(histogram: &Histogram<u64>) -> Self {
        let [p50, p90, p95, p99, p999] =
            [0.5, 0.9, 0.95, 0.99, 0.999].map(|quantile| histogram.value_at_quantile(quantile));
        let mean = (histogram.mean() * 10.0).round() / 10.0;
        Self { min: histogram.min(), mean, p50, p90, p95, p99, p999, max: histogram.max() }
    }
}

impl Display for Latency {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { mean, p50, p90, p99, p999, max, .. } = *self;
        write!(f, "mean {:.2} ms", mean / 1_000.0)?;
        [("p50", p50), ("p90", p90), ("p99", p99), ("p99.9", p999), ("max", max)]
            .into_iter()
            .try_for_each(|(name, us)| write!(f, "  {name} {:.2} ms", us as f64 / 1_000.0))
    }
}

impl Report {
    fn new(config: &Config, phase: &Phase) -> Self {
        let operation = match config.workload {
            Workload::Put => "put",
            Workload::Range => "range",
            Workload::Scan(_) => "scan",
            Workload::Mixed(_) => "mixed",
            Workload::Watch { .. } => "watch",
            Workload::Lease(_) => "lease",
            Workload::Kubernetes(_) => "kubernetes",
        };
        let clients = config.clients.get();
        let connections = phase.tallies.len();
        Self { operation, clients, connections, ..Self::default() }
    }

    pub(crate) fn of_requests(config: &Config, phase: &Phase, events: Option<Events>) -> Self {
        let total = phase.total();
        let is_mixed = matches!(config.workload, Workload::Mixed(_));
        Self {
            read_latency_us: is_mixed.then(|| Latency::new(&total.reads)),
            write_latency_us: is_mixed.then(|| Latency::new(&total.writes)),
            requests: Some(Summary::new(total)),
            rate: config.rate,
            late: config.rate.map(|_| phase.schedule.late_count.load(Ordering::Relaxed)),
            value_size: Some(config.value_size),
            key_space: Some(config.key_count.get()),
            events,
            ..Self::new(config, phase)
        }
    }

    pub(crate) fn of_leases(config: &Config, grants: &Phase, keep_alives: &Phase) -> Self {
        let summary = |phase: &Phase| Some(Summary::new(phase.total()));
        let report = Self::new(config, grants);
        Self { grants: summary(grants), keep_alives: summary(keep_alives), ..report }
    }

    /// Adds the results of the Kubernetes workload's background requests: node lease renewals,
    /// paged lists and compactions.
    pub(crate) fn with(self, background: &Background) -> Self {
        let summary = |phase: &Phase| Some(Summary::new(phase.total()));
        Self {
            node_leases: summary(&background.node_leases),
            pages: summary(&background.pages),
            compactions: summary(&background.compactions),
            ..self
        }
    }

    /// Whether no request succeeded.
    pub fn is_empty(&self) -> bool {
        self.requests.iter().chain(&self.grants).all(|summary| summary.operations == 0)
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { operation, requests, grants, keep_alives, clients, connections, .. } = self;
        let sections = [(*operation, requests), ("grants", grants), ("keep-alives", keep_alives)];
        for (name, summary) in sections {
            let Some(summary) = summary else { continue };
            let Summary { operations, operations_per_second, seconds, error_count, .. } = *summary;
            writeln!(
                f,
                "{name}: {operations} done in {seconds:.1} s, {operations_per_second:.0} per \
                 second, {error_count} errors ({clients} clients, {connections} connections)"
            )?;
            if let Some(rate) = self.rate {
                writeln!(f, "target rate: {rate} per second")?;
            }
            if let Some(late) = self.late.filter(|late| 100 * late > operations) {
                writeln!(f, "{late} of {operations} waited for a free client: increase --clients")?;
            }
            if operations > 0 {
                writeln!(f, "latency: {}", summary.latency_us)?;
            }
            if let (Some(reads), Some(writes)) = (&self.read_latency_us, &self.write_latency_us) {
                writeln!(f, "  reads: {reads}\n writes: {writes}")?;
            }
            self.events.iter().try_for_each(|events| write!(f, "{events}"))?;
            summary.write_errors(f)?;
        }
        let Self { node_leases, pages, compactions, .. } = self;
        for (name, summary) in
            [("node leases", node_leases), ("list pages", pages), ("compactions", compactions)]
        {
            let Some(summary) = summary else { continue };
            writeln!(f, "{name}: {} done, {} errors", summary.operations, summary.error_count)?;
            if summary.operations > 0 {
                writeln!(f, "    latency: {}", summary.latency_us)?;
            }
            summary.write_errors(f)?;
        }
        Ok(())
    }
}
