//! Benchmark reports, as text and JSON.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use clap::ValueEnum as _;
use hdrhistogram::Histogram;
use serde::Serialize;

use super::{BenchArgs, Operation, load::Tally, watch::Events};

/// Results for one kind of request.
#[derive(Debug, Serialize)]
pub(super) struct Part {
    pub(super) operations: u64,
    pub(super) operations_per_second: f64,
    /// Time from the start to the last response.
    pub(super) seconds: f64,
    pub(super) error_count: u64,
    /// Count per error message.
    pub(super) errors: BTreeMap<String, u64>,
    pub(super) latency_us: Latency,
}

impl Part {
    pub(super) fn new(
        latencies: &Histogram<u64>,
        elapsed: Duration,
        errors: BTreeMap<String, u64>,
    ) -> Self {
        let (operations, seconds) = (latencies.len(), elapsed.as_secs_f64());
        let rate = if 0.0 < seconds { operations as f64 / seconds } else { 0.0 };
        Self {
            operations,
            operations_per_second: (rate * 10.0).round() / 10.0,
            seconds,
            error_count: errors.values().sum(),
            errors,
            latency_us: Latency::new(latencies),
        }
    }

    pub(super) fn headline(&self, name: &str, clients: u32, connections: u32) -> String {
        format!(
            "{name}: {} done in {:.1} s, {:.0} per second, {} errors ({clients} clients, \
             {connections} connections)\n",
            self.operations, self.seconds, self.operations_per_second, self.error_count
        )
    }

    pub(super) fn error_lines(&self) -> String {
        self.errors.iter().map(|(error, count)| format!("{count:>7} × {error}\n")).collect()
    }
}

/// The combined tallies of all clients.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    operation: String,
    #[serde(flatten)]
    all: Part,
    /// Separate read and write latencies, for the mixed workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    read_latency_us: Option<Latency>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_latency_us: Option<Latency>,
    /// The requested rate, in requests per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<u32>,
    /// Requests that were due before a client was free. Their latency includes the wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    late: Option<u64>,
    clients: u32,
    connections: u32,
    value_size: usize,
    key_space: u64,
    /// Results of the watchers.
    #[serde(skip_serializing_if = "Option::is_none")]
    events: Option<Events>,
}

/// Percentiles in microseconds.
#[derive(Debug, Serialize)]
pub(super) struct Latency {
    min: u64,
    mean: f64,
    p50: u64,
    p90: u64,
    p95: u64,
    p99: u64,
    p999: u64,
    max: u64,
}

impl Latency {
    pub(super) fn new(histogram: &Histogram<u64>) -> Self {
        Self {
            min: histogram.min(),
            mean: (histogram.mean() * 10.0).round() / 10.0,
            p50: histogram.value_at_quantile(0.5),
            p90: histogram.value_at_quantile(0.9),
            p95: histogram.value_at_quantile(0.95),
            p99: histogram.value_at_quantile(0.99),
            p999: histogram.value_at_quantile(0.999),
            max: histogram.max(),
        }
    }

    pub(super) fn text(&self) -> String {
        let ms = |us: u64| format!("{:.2} ms", us as f64 / 1_000.0);
        format!(
            "mean {:.2} ms  p50 {}  p90 {}  p99 {}  p99.9 {}  max {}",
            self.mean / 1_000.0,
            ms(self.p50),
            ms(self.p90),
            ms(self.p99),
            ms(self.p999),
            ms(self.max)
        )
    }
}

impl Report {
    pub(super) fn new(args: &BenchArgs, tallies: Vec<Tally>, late_count: u64) -> Self {
        let mut sum = Tally::new();
        for tally in tallies {
            let same = "all histograms have the same bounds";
            sum.reads.add(&tally.reads).expect(same);
            sum.writes.add(&tally.writes).expect(same);
            sum.elapsed = sum.elapsed.max(tally.elapsed);
            for (error, count) in tally.errors {
                *sum.errors.entry(error).or_insert(0) += count;
            }
        }
        let is_mixed = args.operation == Operation::Mixed;
        let read_latency_us = is_mixed.then(|| Latency::new(&sum.reads));
        let write_latency_us = is_mixed.then(|| Latency::new(&sum.writes));
        let mut all = sum.reads;
        all.add(&sum.writes).expect("all histograms have the same bounds");
        Self {
            operation: args
                .operation
                .to_possible_value()
                .map_or_else(String::new, |value| value.get_name().to_owned()),
            all: Part::new(&all, sum.elapsed, sum.errors),
            read_latency_us,
            write_latency_us,
            rate: args.rate.map(Into::into),
            late: args.rate.map(|_| late_count),
            clients: args.clients.get(),
            connections: args.connection_count(),
            value_size: args.value_size,
            key_space: args.key_space.get(),
            events: None,
        }
    }

    pub(super) fn set_events(&mut self, events: Events) {
        self.events = Some(events);
    }

    /// True if no request succeeded.
    pub(super) fn is_empty(&self) -> bool {
        self.all.operations == 0
    }

    pub(super) fn text(&self) -> String {
        let mut out = self.all.headline(&self.operation, self.clients, self.connections);
        if let Some(rate) = self.rate {
            // Writing to a String cannot fail.
            let _ = writeln!(out, "offered: {rate} per second");
        }
        if let Some(late) = self.late.filter(|late| self.all.operations < 100 * late) {
            let of = self.all.operations;
            let _ = writeln!(out, "{late} of {of} waited for a free client: give more --clients");
        }
        if !self.is_empty() {
            let _ = writeln!(out, "latency: {}", self.all.latency_us.text());
        }
        for (name, latency) in
            [("reads", &self.read_latency_us), ("writes", &self.write_latency_us)]
        {
            if let Some(latency) = latency {
                let _ = writeln!(out, "{name:>7}: {}", latency.text());
            }
        }
        if let Some(events) = &self.events {
            out.push_str(&events.text());
        }
        out.push_str(&self.all.error_lines());
        out
    }
}
