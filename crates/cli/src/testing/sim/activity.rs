//! The faults that a run or sweep injected, and what its checks judged.
//!
//! Both come from coverage counters instead of plans, because a planned fault may have no effect.

use kvraft_sim::{FaultKind, FaultKind as K};

/// Returns the value of the coverage counter with this name.
pub(super) type Counter<'a> = &'a dyn Fn(&str) -> u64;

/// Each fault's label, its counters, and the kinds that cause it.
const INJECTED: &[(&str, &[&str], &[FaultKind])] = &[
    ("crashes", &["crash"], &[K::Crash, K::Power, K::Ambush]),
    ("interrupted writes", &["crash inside a write"], &[K::Fuse, K::Ambush]),
    ("kills", &["kill"], &[K::Kill, K::Rolling]),
    ("shutdowns", &["stop"], &[K::Stop]),
    ("pauses", &["pause"], &[K::Pause]),
    ("suspensions", &["suspend"], &[K::Suspend, K::StaleLeader]),
    ("build changes", &["server upgraded", "server downgraded"], &[K::Upgrade]),
    ("clock jumps", &["wall clock jumped"], &[K::Jump]),
    ("clock drifts", &["clock drifted"], &[K::Drift, K::Usurp]),
    ("partitions", &["partition"], &[K::Partition, K::Usurp]),
    ("disconnections", &["server disconnected"], &[K::Disconnect]),
    ("blocked links", &["link blocked"], &[K::Block]),
    ("clogged links", &["link clogged"], &[K::Clog]),
    ("slow links", &["link slowed"], &[K::Lag]),
    ("throttled links", &["link throttled", "thin link throughout"], &[K::Throttle]),
    ("lost messages", &["frame lost"], &[K::Loss]),
    ("duplicated messages", &["frame duplicated"], &[K::Duplicate]),
    ("corrupted messages", &["frame damaged"], &[K::Corrupt]),
    ("late messages", &["frame of an earlier term delivered"], &[]),
    ("runs with reordering", &["frames reordered throughout"], &[K::Reorder]),
    ("slow disks", &["disk slowed", "slow disk throughout"], &[K::Slow]),
    ("stalled disks", &["disk stalled", "disk hung"], &[K::Stall]),
    ("space limits", &["disk filled", "small disk throughout"], &[K::Full, K::NearlyFull]),
    (
        "fatal disk errors",
        &["stop after a disk failure"],
        &[K::SyncError, K::FalseClean, K::WriteError, K::ReadError],
    ),
    ("bad sectors", &["sector unreadable"], &[K::ReadError]),
    ("disk corruptions", &["table rotted", "journal rotted"], &[K::Rot]),
    ("misdirected writes", &["write misdirected"], &[K::Misdirect]),
    ("misdirected reads", &["read to be answered from elsewhere"], &[K::Misread]),
    ("lost writes", &["synced write lost"], &[K::LostWrite]),
    ("truncated journals", &["journal truncated"], &[K::TruncateJournal]),
    ("corrupted old records", &["cold damage"], &[K::ColdRot]),
    ("lost disks", &["disk lost for ever", "volume unmounted"], &[K::Replace, K::Wipe]),
    ("membership changes", &["members changed"], &[K::Members, K::Regrow]),
    ("leadership transfers", &["transfer done", "transfer failed"], &[K::Transfer]),
    ("coordinator faults", &["coordinator hit"], &[K::Coordinator]),
    ("blocked client links", &["client cut off from a server"], &[K::ClientCut]),
    ("client crashes", &["client crashed"], &[K::ClientCrash]),
    ("client pauses", &["client paused"], &[K::ClientPause]),
    ("prolonged states", &["transient state prolonged"], &[]),
    ("servers left broken", &["server left broken"], &[]),
    ("copied servers", &["started copy refused"], &[]),
    ("diverged states", &["divergence detected"], &[]),
];

/// The label and the counter of the main things that checks judge.
const JUDGED: &[(&str, &str)] = &[
    ("responses", "response compared with the model"),
    ("watch events", "change heard by a watcher"),
    ("election checks", "election checked"),
    ("commit checks", "commit checked"),
    ("recoveries", "recovery checked"),
    ("backups", "backup restored"),
];

fn sum(names: &[&str], counter: Counter<'_>) -> u64 {
    names.iter().map(|name| counter(name)).fold(0, u64::saturating_add)
}

/// Whether any of the faults that `kind` causes has occurred.
pub(super) fn has_occurred(kind: FaultKind, counter: Counter<'_>) -> bool {
    INJECTED.iter().any(|(_, names, kinds)| kinds.contains(&kind) && sum(names, counter) > 0)
}

/// The total of the numbers that [`print_injected`] prints.
pub(super) fn injected_count(counter: Counter<'_>) -> u64 {
    INJECTED.iter().map(|(_, names, _)| sum(names, counter)).fold(0, u64::saturating_add)
}

pub(super) fn print_injected(counter: Counter<'_>) {
    let counts = INJECTED.iter().map(|(label, names, _)| (*label, sum(names, counter)));
    println!("injected: {}", list(counts.filter(|(_, count)| *count > 0)));
}

/// Includes the zeros, which show what a clean verdict does not cover.
pub(super) fn print_judged(counter: Counter<'_>) {
    println!("judged:   {}", list(JUDGED.iter().map(|(label, name)| (*label, counter(name)))));
}

fn list(counts: impl Iterator<Item = (&'static str, u64)>) -> String {
    let items: Vec<_> = counts.map(|(label, count)| format!("{label} {count}")).collect();
    if items.is_empty() { "no faults".to_owned() } else { items.join(", ") }
}

#[cfg(test)]
mod tests {
    use kvraft_sim::sweep::Totals;

    use super::*;

    #[test]
    fn every_counter_exists() {
        let counters = Totals::default().counters();
        let injected = INJECTED.iter().flat_map(|(_, names, _)| *names);
        for name in injected.chain(JUDGED.iter().map(|(_, name)| name)) {
            assert!(counters.iter().any(|(known, _)| known == name), "{name}");
        }
    }

    #[test]
    fn every_fault_kind_is_counted() {
        for kind in FaultKind::ALL {
            assert!(has_occurred(*kind, &|_| 1), "{kind}");
        }
    }
}
