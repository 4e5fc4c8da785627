//! Extracts the page's figures from a server's Prometheus metrics, and turns counters into rates.
//!
//! All counters and histograms used here exist in etcd, too.

use std::collections::BTreeMap;

/// The gauges and counters that the page shows for each member, summed over their labels.
const GAUGES: [&str; 9] = [
    "etcd_debugging_mvcc_keys_total",
    "kvraft_damage_found_total",
    "kvraft_damage_repaired_total",
    "kvraft_damaged_pieces",
    "kvraft_disk_free_bytes",
    "kvraft_disk_nearly_full",
    "kvraft_log_incomplete",
    "kvraft_scrub_passes_total",
    "kvraft_scrubbed_bytes_total",
];

/// One reading of `/metrics`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) load: Load,
    pub(crate) gauges: BTreeMap<String, f64>,
    /// The leader's count of the entries that each follower lacks, by member id.
    pub(crate) behind: BTreeMap<u64, f64>,
}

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

/// Cumulative counts by upper bound. The key is the bound's bits, which sort like positive floats.
#[derive(Clone, Debug, Default)]
pub(crate) struct Histogram(BTreeMap<u64, f64>);

impl Metrics {
    /// Parses the text format, and skips lines that it does not understand.
    pub(crate) fn parse(text: &str) -> Self {
        let mut metrics = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            if let Some(value) = value.parse().ok().filter(|value: &f64| value.is_finite()) {
                metrics.add(name, labels, value);
            }
        }
        metrics
    }

    fn add(&mut self, name: &str, labels: &str, value: f64) {
        let label = |name: &str| {
            let value =
                |pair| str::strip_prefix(pair, name)?.strip_prefix("=\"")?.split('"').next();
            labels.split(',').find_map(value)
        };
        let is_write = || matches!(label("grpc_method"), Some("Put" | "Txn" | "DeleteRange"));
        let is_read = || matches!(label("grpc_method"), Some("Range" | "RangeStream"));
        let is_ok = || label("grpc_code") == Some("OK");
        let Self { load, gauges, behind } = self;
        match name {
            "grpc_server_handled_total" if is_ok() && is_write() => load.writes += value,
            "grpc_server_handled_total" if is_ok() && is_read() => load.reads += value,
            "grpc_server_handling_seconds_bucket" if is_write() => {
                load.write_latency.add(label("le"), value);
            }
            "etcd_server_range_duration_seconds_bucket" => {
                load.read_latency.add(label("le"), value)
            }
            "etcd_disk_wal_fsync_duration_seconds_bucket" => {
                load.sync_latency.add(label("le"), value)
            }
            "kvraft_follower_behind_entries" => {
                let id = label("To").and_then(|id| u64::from_str_radix(id, 16).ok());
                behind.extend(id.map(|id| (id, value)));
            }
            _ if GAUGES.contains(&name) => {
                *gauges.entry(name.to_owned()).or_default() += value;
            }
            _ => {}
        }
    }
}

impl Load {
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
        self.sync_latency.add_increase(&before.sync_latency, &now.sync_latency);
    }
}

impl Histogram {
    fn add(&mut self, bound: Option<&str>, count: f64) {
        if let Some(bound) = bound.and_then(|bound| bound.parse::<f64>().ok()) {
            *self.0.entry(bound.to_bits()).or_default() += count;
        }
    }

    fn add_increase(&mut self, before: &Self, now: &Self) {
        for (bound, count) in &now.0 {
            *self.0.entry(*bound).or_default() += count - before.0.get(bound).unwrap_or(&0.0);
        }
    }

    fn count(&self) -> f64 {
        self.0.values().next_back().copied().unwrap_or(0.0)
    }

    /// The 99th percentile, interpolated within its bucket as in Prometheus. `None` if empty.
    pub(crate) fn p99(&self) -> Option<f64> {
        let rank = Some(self.count() * 0.99).filter(|rank| *rank > 0.0)?;
        let (mut low, mut below) = (0.0, 0.0);
        for (high, count) in self.0.iter().map(|(bits, count)| (f64::from_bits(*bits), *count)) {
            if count >= rank && high.is_finite() {
                return Some(low + (high - low) * (rank - below) / (count - below));
            }
            if high.is_finite() {
                (low, below) = (high, count);
            }
        }
        Some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::{Load, Metrics};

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
kvraft_follower_behind_entries{{To="1f"}} 7
kvraft_log_incomplete 1
kvraft_disk_free_bytes NaN
not a metric
"#
        ))
    }

    fn increase(before: &Metrics, now: &Metrics) -> Load {
        let mut load = Load::default();
        load.add_increase(&before.load, &now.load);
        load
    }

    #[test]
    fn two_readings_give_the_load_between_them() {
        let before = reading(10, [500, 500, 500]);
        assert_eq!(Vec::from_iter(before.behind.clone()), [(31, 7.0)]);
        assert_eq!(
            Vec::from_iter(before.gauges.clone()),
            [("kvraft_log_incomplete".to_owned(), 1.0)]
        );
        let load = increase(&before, &reading(25, [598, 600, 600]));
        assert_eq!((load.reads, load.writes, load.sync_latency.p99()), (0.0, 15.0, Some(2.0)));
        assert_eq!(increase(&before, &before).sync_latency.p99(), None);
        let beyond = increase(&before, &reading(10, [500, 500, 510]));
        assert_eq!(beyond.sync_latency.p99(), Some(3.0));
    }

    #[test]
    fn restart_gives_no_negative_rate() {
        let load = increase(&reading(10, [9, 9, 9]), &reading(2, [1, 1, 1]));
        assert_eq!((load.writes, load.sync_latency.p99()), (0.0, None));
    }
}
