//! The coverage counters that a sweep's text report shows, grouped and with descriptions. The
//! `--json` report includes all counters.

use kvraft_sim::Counter;

/// The groups in report order, with the name and description of each counter. Faults have the same
/// names as in plans.
pub(super) const GROUPS: [(&str, &[(&str, &str)]); 4] = [
    (
        "faults",
        &[
            ("crash", "a server crashed in a power failure"),
            ("kill", "a server was killed"),
            ("pause", "a server was paused"),
            ("partition", "the network was partitioned"),
            ("server disconnected", "a server was disconnected from all others"),
            ("thin link throughout", "the links had low bandwidth for the whole run"),
            ("fault triggered by an event", "a fault was triggered by an event"),
            ("link clogged", "a network link held back all messages"),
            ("frame damaged", "a message was corrupted in transit"),
            ("clock drifted", "a clock drifted"),
            ("wall clock jumped", "a wall clock jumped"),
        ],
    ),
    (
        "elections",
        &[
            ("leader elected", "a leader was elected"),
            ("quorum lost", "a leader lost its quorum and stepped down"),
            ("transfer done", "leadership was transferred"),
            ("log truncated", "uncommitted log entries were overwritten"),
            ("snapshot installed", "a follower caught up by installing a snapshot"),
            ("members changed", "members were added or removed"),
            ("server upgraded", "a server was upgraded"),
        ],
    ),
    (
        "disks",
        &[
            ("disk filled", "a disk was full"),
            ("small disk throughout", "the disks were small for the whole run"),
            ("disk slowed", "a disk was slow"),
            ("stop after a disk failure", "a disk failed, and its server stopped"),
            ("crash inside a write", "power was lost in the middle of a write"),
            ("synced write lost", "a disk lost a synced write"),
            ("journal rotted", "bits were flipped in a journal on disk"),
            ("damage healed", "a damaged disk was repaired from other servers"),
            ("disk lost for ever", "a disk was permanently lost"),
        ],
    ),
    (
        "clients",
        &[
            ("operation answered", "an operation was answered"),
            ("operation repeated", "an operation was retried"),
            ("duplicate in the log", "a duplicate operation in the log was deduplicated"),
            ("operation unknown", "an operation's outcome stayed unknown"),
            ("request refused as busy", "a busy server refused a request"),
            ("client crashed", "a client crashed"),
            ("client cut off from a server", "a client was cut off from a server"),
            ("session expired", "a session expired"),
            ("change heard by a watcher", "a watcher received a change"),
            ("lock acquired", "a client acquired a lock"),
            ("lease ended", "a lease expired"),
        ],
    ),
];

/// Lists counters in text for humans.
pub(super) fn list(names: &[impl AsRef<str>]) -> String {
    names.iter().map(|name| label(name.as_ref())).collect::<Vec<_>>().join(", ")
}

fn label(name: &str) -> &str {
    Counter::named(name).map_or(name, |counter| counter.label())
}

#[cfg(test)]
mod tests {
    use kvraft_sim::sweep::Totals;

    /// Without this check, a renamed counter would silently disappear from the report.
    #[test]
    fn every_reported_counter_exists() {
        let counters = Totals::default().counters();
        for (name, _) in super::GROUPS.iter().flat_map(|(_, lines)| *lines) {
            assert!(counters.iter().any(|(known, _)| known == name), "{name}");
        }
    }
}
