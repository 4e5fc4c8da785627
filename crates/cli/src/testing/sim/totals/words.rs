//! The counters that the text report shows, grouped and with descriptions. `--json` has every
//! counter.

/// One line of the report.
pub(super) struct Line {
    /// The counter's name.
    pub(super) name: &'static str,
    /// The counter's description.
    pub(super) words: &'static str,
}

const fn line(name: &'static str, words: &'static str) -> Line {
    Line { name, words }
}

/// The groups in report order. Faults have the same names as in plans.
pub(super) const GROUPS: [(&str, &[Line]); 4] = [
    (
        "faults",
        &[
            line("crash", "a server crashed: its power was lost"),
            line("kill", "a server was killed"),
            line("pause", "a server was paused"),
            line("partition", "the network was partitioned"),
            line("server disconnected", "a server was disconnected from everybody"),
            line("link clogged", "a link was clogged"),
            line("frame damaged", "a message was corrupted on its way"),
            line("clock drifted", "a clock drifted"),
            line("wall clock jumped", "a wall clock jumped"),
        ],
    ),
    (
        "elections",
        &[
            line("leader elected", "a leader was elected"),
            line("quorum lost", "a leader heard no majority, and stepped down"),
            line("transfer done", "a leader handed over to another server"),
            line("log truncated", "entries that were not committed were overwritten"),
            line("snapshot installed", "a follower caught up by a snapshot"),
            line("members changed", "members were added or removed"),
            line("server upgraded", "a server was upgraded"),
        ],
    ),
    (
        "disks",
        &[
            line("disk filled", "a disk was full"),
            line("disk slowed", "a disk was slow"),
            line("stop after a disk failure", "a disk failed, and its server stopped"),
            line("crash inside a write", "power was lost in the middle of a write"),
            line("synced write lost", "a disk lost what it had synced"),
            line("journal rotted", "bits of a log flipped"),
            line("damage healed", "a damaged disk was repaired from other servers"),
            line("disk lost for ever", "a disk was lost with everything on it"),
        ],
    ),
    (
        "clients",
        &[
            line("operation answered", "an operation was answered"),
            line("operation repeated", "an operation was sent again"),
            line("duplicate in the log", "an operation came twice, and was done once"),
            line("operation unknown", "a client never learnt whether its operation was done"),
            line("request refused as busy", "a busy server refused a request"),
            line("client crashed", "a client crashed"),
            line("client cut off from a server", "a client was cut off from a server"),
            line("session expired", "a session expired"),
            line("change heard by a watcher", "a watcher heard of a change"),
            line("lock acquired", "a client took a lock"),
            line("lease ended", "a lease ended"),
        ],
    ),
];

#[cfg(test)]
mod tests {
    use kvraft_sim::Sometimes;

    /// A renamed counter would silently disappear from the report.
    #[test]
    fn every_line_has_its_counter() {
        let counters = Sometimes::default().rows();
        for line in super::GROUPS.iter().flat_map(|(_, lines)| *lines) {
            assert!(counters.iter().any(|(name, _)| *name == line.name), "{}", line.name);
        }
    }
}
