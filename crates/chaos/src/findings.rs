//! Detects five common mistakes of etcd clients in a [`Log`] of their requests. No IO.
//!
//! Clients reconnect and spread requests over servers, so a connection does not identify a client.
//! The detectors therefore treat the whole program as one client. If two explanations fit the
//! requests and one of them is a correct program, they prefer to miss the mistake.

mod duplicates;
mod leases;
mod locks;
pub(crate) mod log;
#[cfg(test)]
mod tests;
mod watches;

use std::time::Duration;

use serde::Serialize;

use self::log::Log;

/// Maximum number of findings per kind of mistake. A faulty loop produces many similar ones.
const COUNT_PER_MISTAKE_MAX: usize = 3;

/// How long a program may take to recover while no fault is active, before a mistake is reported.
/// It covers the reconnect backoff of gRPC after a short outage.
const RECOVERY_TIME: Duration = Duration::from_secs(4);

/// A mistake that the program made during a run.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The stable name of the mistake, such as `watch-gap`.
    pub mistake: &'static str,
    /// Whether the requests prove that the mistake did harm. If false, the finding is only a
    /// suspicion, because a correct program could have sent the same requests.
    pub is_proven: bool,
    /// The time since the cluster became ready.
    #[serde(rename = "at_seconds", serialize_with = "crate::report::as_seconds")]
    pub at: Duration,
    /// One sentence that states what happened.
    pub summary: String,
    /// The requests and changes that show the mistake, in order.
    pub requests: Vec<String>,
    /// The usual fix.
    pub fix: String,
}

#[derive(Clone, Copy, Debug)]
enum Mistake {
    WatchGap,
    UnhandledCompaction,
    LostRegistration,
    DuplicateWrite,
    UnfencedLock,
}

impl Mistake {
    fn name_and_fix(self) -> (&'static str, &'static str) {
        match self {
            Self::WatchGap => (
                "watch-gap",
                "Start each watch at the revision after the list's header or the last event.",
            ),
            Self::UnhandledCompaction => (
                "unhandled-compaction",
                "After a compaction error, list again and watch from the revision after that list.",
            ),
            Self::LostRegistration => (
                "lost-registration",
                "When keep-alives end or return TTL 0, grant a new lease and put the key again.",
            ),
            Self::DuplicateWrite => (
                "duplicate-write",
                "Retry only in a transaction that fails if the first attempt was applied.",
            ),
            Self::UnfencedLock => (
                "unfenced-lock",
                "Write in a transaction that compares the create revision of the lock's key.",
            ),
        }
    }

    fn finding(self, is_proven: bool, summary: String, mut evidence: Vec<Evidence>) -> Finding {
        evidence.sort_by_key(|it| it.at);
        let at = evidence.last().map_or(Duration::ZERO, |it| it.at);
        let line = |it: &Evidence| format!("{:.3}s {}", it.at.as_secs_f64(), it.text);
        let (mistake, fix) = self.name_and_fix();
        let requests = evidence.iter().map(line).collect();
        Finding { mistake, is_proven, at, summary, requests, fix: fix.to_owned() }
    }
}

/// One line of [`Finding::requests`].
#[derive(Debug)]
struct Evidence {
    at: Duration,
    text: String,
}

/// Returns the findings of a run, proven ones first. `has_failed` is whether the command failed.
pub(crate) fn detect(log: &Log, has_failed: bool) -> Vec<Finding> {
    let mut all = watches::detect(log);
    all.extend(leases::detect(log));
    all.extend(duplicates::detect(log, has_failed));
    all.extend(locks::detect(log));
    all.sort_by_key(|it| (!it.is_proven, it.at));
    let mut kept: Vec<Finding> = Vec::new();
    for finding in all {
        let similar = || kept.iter().filter(|it| it.mistake == finding.mistake);
        if similar().count() < COUNT_PER_MISTAKE_MAX
            && similar().all(|it| it.summary != finding.summary)
        {
            kept.push(finding);
        }
    }
    kept
}
