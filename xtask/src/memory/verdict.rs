//! Judges kvraft's outcome of a mix by that of etcd.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

type Counts = BTreeMap<String, u64>;

/// The client's output, as defined in `tests/conformance/mixes/report.go`.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Report {
    failures: BTreeMap<String, Counts>,
    outages: Counts,
    pub(super) violations: Counts,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Outcome {
    /// The most anonymous memory of any server.
    pub(super) peak_mib: u64,
    pub(super) report: Report,
}

impl Report {
    pub(super) fn is_fully_served(&self) -> bool {
        self.failures.is_empty() && self.outages.is_empty()
    }

    pub(super) fn failure_count(&self) -> u64 {
        self.failures.values().flat_map(Counts::values).sum()
    }

    fn failure_count_of(&self, kind: &str) -> u64 {
        self.failures.get(kind).map_or(0, |errors| errors.values().sum())
    }

    pub(super) fn failure_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (kind, errors) in &self.failures {
            for (error, count) in errors {
                lines.push(format!("  {count} × {kind}: {error}"));
            }
        }
        lines
    }
}

impl Outcome {
    pub(super) fn fits(&self, limit_mib: u64) -> bool {
        self.peak_mib < limit_mib
    }
}

/// Returns the reasons for which kvraft fails the mix.
pub(super) fn find_faults(limit_mib: u64, kvraft: &Outcome, etcd: &Outcome) -> Vec<String> {
    let mut faults = Vec::new();
    if !kvraft.fits(limit_mib) {
        faults.push(format!("a server used {} of {limit_mib} MiB", kvraft.peak_mib));
    }
    for (fault, count) in kvraft.report.violations.iter().chain(&kvraft.report.outages) {
        faults.push(format!("{count} × {fault}"));
    }
    if etcd.fits(limit_mib) {
        // Timing decides which requests of a burst fail, so only their number is comparable.
        for kind in kvraft.report.failures.keys() {
            let ours = kvraft.report.failure_count_of(kind);
            let theirs = etcd.report.failure_count_of(kind);
            if ours > theirs {
                faults
                    .push(format!("{kind}: {ours} failed, but {theirs} on etcd within the limit"));
            }
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::{Counts, Outcome, Report, find_faults};

    fn outcome(peak_mib: u64, failed_kinds: &[&str]) -> Outcome {
        let mut report = Report::default();
        for kind in failed_kinds {
            report.failures.insert(kind.to_string(), Counts::from([("busy".into(), 1)]));
        }
        Outcome { peak_mib, report }
    }

    #[test]
    fn request_may_fail_only_if_etcd_fails_it_or_exceeds_the_limit() {
        let passes = |etcd| find_faults(128, &outcome(127, &["get"]), &etcd).is_empty();
        assert!(passes(outcome(128, &[])));
        assert!(passes(outcome(127, &["get"])));
        assert!(!passes(outcome(127, &[])));
        assert!(!passes(outcome(127, &["write"])));
    }

    #[test]
    fn overload_excuses_no_peak_outage_or_violation() {
        let mut kvraft = outcome(128, &[]);
        kvraft.report.outages.insert("probe".into(), 1);
        kvraft.report.violations.insert("value".into(), 2);
        let faults = find_faults(128, &kvraft, &outcome(900, &[]));
        assert_eq!(faults, ["a server used 128 of 128 MiB", "2 × value", "1 × probe"]);
    }
}
