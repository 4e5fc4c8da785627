//! The lifetimes of servers and clusters, from lines in any order of files.

use std::collections::{BTreeMap, BTreeSet};

use super::line::Line;

/// Later marks and clusters are ignored, which bounds the memory.
const COUNT_MAX: usize = 100_000;

/// In the order in which they can occur within one millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mark {
    Start,
    /// The member's first line in a file, which shows that it ran.
    Running,
    Stop,
}

#[derive(Default)]
pub(super) struct Lifetimes {
    /// By member and time.
    marks: BTreeSet<(String, u64, Mark)>,
    /// The members that have a line in the current file.
    seen: BTreeSet<String>,
    /// The time of each cluster's first line.
    clusters: BTreeMap<String, u64>,
}

impl Lifetimes {
    pub(super) fn begin_file(&mut self) {
        self.seen.clear();
    }

    pub(super) fn add(&mut self, line: &Line, time_ms: u64) {
        if self.marks.len() + self.clusters.len() >= COUNT_MAX {
            return;
        }
        let cluster = &line.labels.cluster_id;
        if !cluster.is_empty() && self.clusters.get(cluster).is_none_or(|first| time_ms < *first) {
            self.clusters.insert(cluster.clone(), time_ms);
        }
        let member = &line.service.id;
        let mark = match line.event.action.as_str() {
            "Audit/Start" => Mark::Start,
            "Audit/Stop" => Mark::Stop,
            _ if self.seen.contains(member) => return,
            _ => Mark::Running,
        };
        self.seen.insert(member.clone());
        self.marks.insert((member.clone(), time_ms, mark));
    }

    /// The number of starts that follow no stop.
    pub(super) fn crash_count(&self) -> usize {
        let pairs = self.marks.iter().zip(self.marks.iter().skip(1));
        let is_crash = |(before, after): &(&(String, u64, Mark), &(String, u64, Mark))| {
            before.0 == after.0 && before.2 != Mark::Stop && after.2 == Mark::Start
        };
        pairs.filter(is_crash).count()
    }

    /// Whether `member` started after `from_ms`, and no later than `to_ms`.
    pub(super) fn has_started(&self, member: &str, from_ms: u64, to_ms: u64) -> bool {
        let later = self.marks.range((member.to_owned(), from_ms + 1, Mark::Start)..);
        let mut within = later.take_while(|(id, time_ms, _)| id == member && *time_ms <= to_ms);
        within.any(|(.., mark)| *mark == Mark::Start)
    }

    /// The time at which the newest of several clusters first appears.
    pub(super) fn last_new_cluster_ms(&self) -> Option<u64> {
        self.clusters.values().copied().max().filter(|_| self.clusters.len() > 1)
    }
}
