//! The lifetimes of servers and clusters, from lines in any order of files.

use std::collections::{BTreeMap, BTreeSet};

use super::line::Line;

/// Later marks, gaps and clusters are ignored, which bounds the memory.
const COUNT_MAX: usize = 100_000;

/// In the order in which they can occur within one millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mark {
    Start,
    /// The server's first line in a file, which shows that it ran.
    Running,
    Stop,
}

/// A period in which a server may have lost lines, because it stopped uncleanly.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap {
    pub(super) end_ms: u64,
    pub(super) start_ms: u64,
    pub(super) server: String,
}

#[derive(Default)]
pub(super) struct Lifetimes {
    /// The gaps that the servers have reported, oldest first.
    pub(super) gaps: BTreeSet<Gap>,
    /// By server and time.
    marks: BTreeSet<(String, u64, Mark)>,
    /// The servers that have a line in the current file.
    seen: BTreeSet<String>,
    /// The time of each cluster's first line.
    clusters: BTreeMap<String, u64>,
    /// Each server's highest revision in the current file, and the time of a later start.
    writes: BTreeMap<String, (i64, Option<u64>)>,
    /// The last start after which a server reused revisions.
    restored_ms: Option<u64>,
}

impl Lifetimes {
    pub(super) fn begin_file(&mut self) {
        self.seen.clear();
        self.writes.clear();
    }

    pub(super) fn add(&mut self, line: &Line, time_ms: u64) {
        if self.marks.len() + self.clusters.len() + self.gaps.len() >= COUNT_MAX {
            return;
        }
        let cluster = &line.labels.cluster_id;
        if !cluster.is_empty() && self.clusters.get(cluster).is_none_or(|first| time_ms < *first) {
            self.clusters.insert(cluster.clone(), time_ms);
        }
        let server = line.server();
        if let Some(start_ms) = line.unclean_stop_ms() {
            self.gaps.insert(Gap { end_ms: time_ms, start_ms, server: server.to_owned() });
        }
        self.track_revisions(line, time_ms);
        let mark = match line.event.action.as_str() {
            "Audit/Start" => Mark::Start,
            "Audit/Stop" => Mark::Stop,
            _ if self.seen.contains(server) => return,
            _ => Mark::Running,
        };
        self.seen.insert(server.to_owned());
        self.marks.insert((server.to_owned(), time_ms, mark));
    }

    /// A second restore of one backup keeps the cluster's id, so only its revisions reveal it.
    fn track_revisions(&mut self, line: &Line, time_ms: u64) {
        let is_start = line.event.action == "Audit/Start";
        if !is_start && !line.kvraft.keys.iter().any(|key| key.changed) {
            return;
        }
        let (highest, started_ms) = self.writes.entry(line.server().to_owned()).or_default();
        let revision = line.kvraft.revision;
        if is_start {
            *started_ms = Some(time_ms);
        } else if started_ms.is_some() && revision <= *highest {
            self.restored_ms = self.restored_ms.max(started_ms.take());
            *highest = revision;
        } else {
            *started_ms = None;
            *highest = revision.max(*highest);
        }
    }

    /// The number of starts that follow no stop.
    pub(super) fn crash_count(&self) -> usize {
        let pairs = self.marks.iter().zip(self.marks.iter().skip(1));
        let is_crash = |(before, after): &(&(String, u64, Mark), &(String, u64, Mark))| {
            before.0 == after.0 && before.2 != Mark::Stop && after.2 == Mark::Start
        };
        pairs.filter(is_crash).count()
    }

    /// Whether `server` started after `from_ms`, and no later than `to_ms`.
    pub(super) fn has_started(&self, server: &str, from_ms: u64, to_ms: u64) -> bool {
        let later = self.marks.range((server.to_owned(), from_ms + 1, Mark::Start)..);
        let mut within = later.take_while(|(id, time_ms, _)| id == server && *time_ms <= to_ms);
        within.any(|(.., mark)| *mark == Mark::Start)
    }

    /// The time of the last restore, or at which the newest of several clusters first appears.
    pub(super) fn last_restore_ms(&self) -> Option<u64> {
        let newest =
            if self.clusters.len() > 1 { self.clusters.values().copied().max() } else { None };
        newest.max(self.restored_ms)
    }
}
