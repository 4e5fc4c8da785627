//! Extracts the page's figures from a server's Prometheus metrics, and turns counters into rates.
//!
//! All counters and histograms used here exist in etcd, too.

use std::collections::BTreeMap;

use crate::health::{Histogram, Metrics, Series};

/// The gauges and counters that the page shows for each member, summed over their labels.
const GAUGES: [&str; 6] = [
    "etcd_debugging_mvcc_keys_total",
    "kvraft_damage_found_total",
    "kvraft_damage_repaired_total",
    "kvraft_disk_free_bytes",
    "kvraft_scrub_passes_total",
    "kvraft_scrubbed_bytes_total",
];

/// Counts of requests and their latencies: since a server's start, or within one interval.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    pub(crate) reads: f64,
    /// Puts, deletes and transactions.
    pub(crate) writes: f64,
    pub(crate) read_latency: Histogram,
    /// Empty unless the server is configured with `metrics = "extensive"`.
    pub(crate) write_latency: Histogram,
    pub(crate) sync_latency: Histogram,
}

pub(crate) fn gauges(metrics: &Metrics) -> BTreeMap<&'static str, f64> {
    GAUGES.into_iter().filter_map(|name| Some((name, metrics.sum(name)?))).collect()
}

impl Load {
    pub(crate) fn since_start(metrics: &Metrics) -> Self {
        let is_write =
            |it: &Series| matches!(it.label("grpc_method"), Some("Put" | "Txn" | "DeleteRange"));
        let is_read =
            |it: &Series| matches!(it.label("grpc_method"), Some("Range" | "RangeStream"));
        let count = |is_selected: fn(&Series) -> bool| {
            let handled = metrics.series("grpc_server_handled_total");
            let successful =
                handled.filter(|it| is_selected(it) && it.label("grpc_code") == Some("OK"));
            successful.map(|it| it.value).sum()
        };
        Self {
            reads: count(is_read),
            writes: count(is_write),
            read_latency: metrics.histogram("etcd_server_range_duration_seconds", |_| true),
            write_latency: metrics.histogram("grpc_server_handling_seconds", is_write),
            sync_latency: metrics.histogram("etcd_disk_wal_fsync_duration_seconds", |_| true),
        }
    }

    /// Adds a server's increase between two readings, unless a restart has reset its counters.
    pub(crate) fn add_increase(&mut self, before: &Self, now: &Self) {
        let syncs = |load: &Self| load.sync_latency.count();
        if now.reads < before.reads || now.writes < before.writes || syncs(now) < syncs(before) {
            return;
        }
        self.reads += now.reads - before.reads;
        self.writes += now.writes - before.writes;
        self.read_latency.add_increase(&before.read_latency, &now.read_latency);
        self.write_latency.add_increase(&before.write_latency, &now.write_latency);
        // Keep only the slowest disk. It makes the fewest syncs, so a sum would hide it.
        let mut own = Histogram::default();
        own.add_increase(&before.sync_latency, &now.sync_latency);
        if p99(&own) > p99(&self.sync_latency) {
            self.sync_latency = own;
        }
    }
}

pub(crate) fn p99(histogram: &Histogram) -> Option<f64> {
    histogram.quantile(0.99)
}

#[cfg(test)]
mod tests {
    use super::{Load, Metrics, gauges, p99};

    fn reading(puts: u32, syncs: [u32; 3]) -> Metrics {
        let [fast, slow, all] = syncs;
        Metrics::parse(&format!(
            r#"# HELP grpc_server_handled_total RPCs completed 1
grpc_server_handled_total{{grpc_code="OK",grpc_method="Put",grpc_type="unary"}} {puts}
grpc_server_handled_total{{grpc_code="Unavailable",grpc_method="Put"}} {puts}
grpc_server_handled_total{{grpc_code="OK",grpc_method="Range"}} 1e+06
grpc_server_handled_total{{grpc_code="OK",grpc_method="Status"}} {puts}
etcd_disk_wal_fsync_duration_seconds_bucket{{le="1"}} {fast}
etcd_disk_wal_fsync_duration_seconds_bucket{{le="3"}} {slow}
etcd_disk_wal_fsync_duration_seconds_bucket{{le="+Inf"}} {all}
kvraft_scrub_passes_total 1
kvraft_disk_free_bytes NaN
not a metric
"#
        ))
    }

    fn increase(before: &Metrics, now: &Metrics) -> Load {
        let mut load = Load::default();
        load.add_increase(&Load::since_start(before), &Load::since_start(now));
        load
    }

    #[test]
    fn two_readings_give_the_load_between_them() {
        let before = reading(10, [500, 500, 500]);
        assert_eq!(Vec::from_iter(gauges(&before)), [("kvraft_scrub_passes_total", 1.0)]);
        let load = increase(&before, &reading(25, [598, 600, 600]));
        assert_eq!((load.reads, load.writes, p99(&load.sync_latency)), (0.0, 15.0, Some(2.0)));
        assert_eq!(p99(&increase(&before, &before).sync_latency), None);
        let beyond = increase(&before, &reading(10, [500, 500, 510]));
        assert_eq!(p99(&beyond.sync_latency), Some(3.0));
    }

    #[test]
    fn many_fast_syncs_do_not_hide_a_slow_disk() {
        let start = reading(0, [0, 0, 0]);
        let mut load = increase(&start, &reading(0, [0, 1, 1]));
        load.add_increase(&Load::since_start(&start), &Load::since_start(&reading(0, [900; 3])));
        assert!(p99(&load.sync_latency) > Some(2.0));
    }

    #[test]
    fn restart_gives_no_negative_rate() {
        let load = increase(&reading(10, [9, 9, 9]), &reading(2, [1, 1, 1]));
        assert_eq!((load.writes, p99(&load.sync_latency)), (0.0, None));
    }
}
