//! Detects nine common mistakes of etcd clients in a [`Log`] of their requests. No IO.
//!
//! Each detector finds the cases in which a client could have made its mistake, and judges each
//! case by what that client could know and by the harm that followed. If a correct program explains
//! the requests equally well, the case is not reported.
//!
//! The rules that keep correct programs from being reported:
//! - Only time without a fault or a slow response counts against a client. Once it can know that
//!   its lease is lost, it has `4 s + max(keep-alive interval, min(TTL, 8 s))` to restore its keys.
//!   A candidate has that time to take over, and at least 6 s.
//! - A client that exits, or closes its gRPC connection without reconnecting, need not recover.
//! - A new key in the same directory replaces a lost registration.
//! - A broken watch must be replaced within 6 s. A silent watch is never proven, and is reported
//!   after 11 s on a server that is cut off.
//! - A transaction that compares the written key's value, version or mod revision needs no fence.
//! - A key is a counter if at least four puts add to the number that they read. Writers that repeat
//!   their own value send heartbeats, and are reported only if the run fails.
//!
//! At most 20 lost locks, 50 lost leases, 50 overwrites per key pattern, 200 stale reads and 50
//! watches per cut-off are checked.

mod abandoned;
pub(crate) mod campaigns;
pub(crate) mod clients;
mod compactions;
mod coverage;
mod derivation;
mod duplicates;
pub(crate) mod keys;
mod leases;
pub(crate) mod locks;
pub(crate) mod log;
mod lost_updates;
mod silent_watches;
mod stale_reads;
#[cfg(test)]
mod tests;
mod updates;
pub(crate) mod watches;

use std::{fmt, str::FromStr, time::Duration};

use bytes::Bytes;
use serde::Serialize;

pub use self::coverage::Coverage;
use self::{
    clients::ProcessId,
    coverage::Obstacle,
    log::{Log, LogEnd},
};

/// Maximum number of findings per kind of mistake. A faulty loop produces many similar ones.
const COUNT_PER_MISTAKE_MAX: usize = 3;

/// How long a program may take to recover while no fault is active, before a mistake is reported.
/// It covers the reconnect backoff of gRPC after a short outage.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(4);

/// How long a client may take to replace a watch or a campaign that has failed, or to read again.
/// It exceeds the common retry delay of 5 s.
pub(crate) const RETRY_TIME_MAX: Duration = Duration::from_secs(6);

/// The time in which a healthy cluster responds.
pub(crate) const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The guide that has a section for each mistake, under its name.
const GUIDE_PATH: &str = "docs/guides/writing-a-client.md";

/// A mistake that the program made during a run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Finding {
    /// The stable name of the mistake, such as `watch-gap`.
    pub(crate) mistake: &'static str,
    /// Whether the requests prove that the mistake did harm. If false, the finding is only a
    /// suspicion, because a correct program could have sent the same requests.
    pub(crate) is_proven: bool,
    /// The time since the cluster became ready.
    #[serde(rename = "at_seconds", serialize_with = "crate::encoding::as_seconds")]
    pub(crate) at: Duration,
    /// The name and process id of the client that made the mistake.
    pub(crate) client: String,
    /// The affected key.
    #[serde(serialize_with = "crate::encoding::as_lossy_text")]
    pub(crate) key: Bytes,
    /// One sentence that states what happened.
    pub(crate) summary: String,
    /// The requests and changes that show the mistake, in order.
    pub(crate) requests: Vec<String>,
    /// The usual fix.
    pub(crate) fix: String,
    /// The section of the documentation that shows the correct pattern.
    pub(crate) guide: String,
    /// The lines of `requests`, which identify requests in the request list. The offending request
    /// comes last.
    #[serde(skip)]
    pub(crate) evidence: Vec<Evidence>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    WatchGap,
    UnhandledCompaction,
    LostRegistration,
    DuplicateWrite,
    UnfencedLock,
    LostUpdate,
    StaleRead,
    SilentWatch,
    AbandonedCampaign,
}

impl Mistake {
    const ALL: [Self; 9] = [
        Self::WatchGap,
        Self::UnhandledCompaction,
        Self::LostRegistration,
        Self::DuplicateWrite,
        Self::UnfencedLock,
        Self::LostUpdate,
        Self::StaleRead,
        Self::SilentWatch,
        Self::AbandonedCampaign,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::WatchGap => "watch-gap",
            Self::UnhandledCompaction => "unhandled-compaction",
            Self::LostRegistration => "lost-registration",
            Self::DuplicateWrite => "duplicate-write",
            Self::UnfencedLock => "unfenced-lock",
            Self::LostUpdate => "lost-update",
            Self::StaleRead => "stale-read",
            Self::SilentWatch => "silent-watch",
            Self::AbandonedCampaign => "abandoned-campaign",
        }
    }

    fn fix(self) -> &'static str {
        match self {
            Self::WatchGap => {
                "Start each watch at the revision after the list's header or the last event."
            }
            Self::UnhandledCompaction => {
                "After a compaction error, list again and watch from the revision after that list."
            }
            Self::LostRegistration => {
                "When keep-alives end or return TTL 0, grant a new lease and put the key again."
            }
            Self::DuplicateWrite => {
                "Retry only in a transaction that fails if the first attempt was applied."
            }
            Self::UnfencedLock => {
                "Write in a transaction that compares the create revision of the lock's key."
            }
            Self::LostUpdate => {
                "Write in a transaction that compares the mod revision that was read, and retry."
            }
            Self::StaleRead => {
                "Use a linearizable read, which is the default, if the result must be current."
            }
            Self::SilentWatch => {
                "Require a leader for the watch, and resume it on another server when it fails."
            }
            Self::AbandonedCampaign => {
                "Cancel the campaign when its lease is lost, and campaign again with a new lease."
            }
        }
    }
}

/// A rule that suppresses findings, written as `NAME` or `NAME:PREFIX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiver {
    mistake: Mistake,
    prefix: String,
}

impl FromStr for Waiver {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, prefix) = text.split_once(':').unwrap_or((text, ""));
        let mistake = Mistake::ALL.into_iter().find(|it| it.name() == name).ok_or_else(|| {
            let names = Mistake::ALL.map(Mistake::name).join(", ");
            format!("no such mistake; expected one of {names}")
        })?;
        Ok(Self { mistake, prefix: prefix.to_owned() })
    }
}

impl fmt::Display for Waiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.prefix.is_empty() { "" } else { ":" };
        write!(f, "{}{separator}{}", self.mistake.name(), self.prefix)
    }
}

/// The prefixes of the keys that a detector skips.
#[derive(Clone, Copy, Debug, Default)]
struct Ignored<'a>(&'a [&'a [u8]]);

impl Ignored<'_> {
    fn contains(self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| key.starts_with(prefix))
    }
}

/// One line of [`Finding::requests`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Evidence {
    at: Duration,
    text: String,
}

/// The details of a mistake.
#[derive(Debug)]
struct Offence {
    is_proven: bool,
    process: ProcessId,
    key: Bytes,
    summary: String,
    evidence: Vec<Evidence>,
    /// The request in `evidence` that did the harm, or that the client failed to follow up.
    culprit: Evidence,
}

/// The result of one case in which a client could have made a mistake.
#[derive(Debug)]
enum Outcome {
    Passed,
    Failed(Offence),
    /// The log ends before the client's time to react.
    Pending,
    /// More time would not decide the case.
    Undecided(Obstacle),
}

impl Outcome {
    /// The result for a client that ended before its time to react. Exiting is a valid reaction
    /// of a service, whereas a command that succeeded has only run out of work.
    fn of_departure(log: &Log) -> Self {
        match log.ending {
            LogEnd::Succeeded => Self::Undecided(Obstacle::Finished),
            LogEnd::Interrupted | LogEnd::Failed => Self::Passed,
        }
    }
}

/// The cases of one mistake.
#[derive(Debug)]
struct Cases {
    outcomes: Vec<Outcome>,
    /// The explanation if there are no outcomes.
    obstacle: Obstacle,
}

/// The result of all detectors.
#[derive(Debug, Default)]
pub(crate) struct Judgement {
    /// Proven findings come first.
    pub(crate) findings: Vec<Finding>,
    pub(crate) coverage: Vec<Coverage>,
    /// The waivers that suppressed a finding.
    pub(crate) used_waivers: Vec<Waiver>,
    /// Whether a longer run could decide another case.
    pub(crate) is_pending: bool,
}

pub(crate) fn judge(log: &Log, waivers: &[Waiver]) -> Judgement {
    let mut judgement = Judgement::default();
    for mistake in Mistake::ALL {
        let mut cases = detect(log, mistake, Ignored::default());
        // A case reports only one key, so a waived key can hide others. A second pass skips it.
        let own = waivers.iter().filter(|it| it.mistake == mistake);
        let prefixes: Vec<_> = own.map(|it| it.prefix.as_bytes()).collect();
        if !prefixes.is_empty() {
            let others = detect(log, mistake, Ignored(&prefixes)).outcomes.into_iter();
            cases.outcomes.extend(others.filter(|it| matches!(it, Outcome::Failed(_))));
        }
        judgement.coverage.push(Coverage::of(mistake, &cases));
        let mut offences = Vec::new();
        for outcome in cases.outcomes {
            judgement.is_pending |= matches!(outcome, Outcome::Pending);
            let Outcome::Failed(offence) = outcome else { continue };
            let applies = |it: &&Waiver| {
                it.mistake == mistake && offence.key.starts_with(it.prefix.as_bytes())
            };
            match waivers.iter().find(applies) {
                Some(waiver) if judgement.used_waivers.contains(waiver) => {}
                Some(waiver) => judgement.used_waivers.push(waiver.clone()),
                None => offences.push(offence),
            }
        }
        offences.sort_by_key(|it| !it.is_proven);
        let mut kept: Vec<Finding> = Vec::new();
        for offence in offences {
            if kept.len() < COUNT_PER_MISTAKE_MAX && kept.iter().all(|it| it.key != offence.key) {
                kept.push(finding(log, mistake, offence));
            }
        }
        judgement.findings.extend(kept);
    }
    judgement.findings.sort_by_key(|it| (!it.is_proven, it.at));
    judgement
}

fn detect(log: &Log, mistake: Mistake, ignored: Ignored<'_>) -> Cases {
    match mistake {
        Mistake::WatchGap => watches::judge(log, ignored),
        Mistake::UnhandledCompaction => compactions::judge(log, ignored),
        Mistake::LostRegistration => leases::judge(log, ignored),
        Mistake::DuplicateWrite => duplicates::judge(log, ignored),
        Mistake::UnfencedLock => locks::judge(log, ignored),
        Mistake::LostUpdate => lost_updates::judge(log, ignored),
        Mistake::StaleRead => stale_reads::judge(log, ignored),
        Mistake::SilentWatch => silent_watches::judge(log, ignored),
        Mistake::AbandonedCampaign => campaigns::judge(log, ignored),
    }
}

fn finding(log: &Log, mistake: Mistake, offence: Offence) -> Finding {
    let Offence { is_proven, process, key, summary, mut evidence, culprit } = offence;
    evidence.sort_by_key(|it| it.at);
    let line = |it: &Evidence| format!("{:.3}s {}", it.at.as_secs_f64(), it.text);
    let at = evidence.last().map_or(Duration::ZERO, |it| it.at);
    let requests = evidence.iter().map(line).collect();
    evidence.sort_by_key(|line| *line == culprit);
    Finding {
        mistake: mistake.name(),
        is_proven,
        at,
        client: log.processes.client_label(process),
        key,
        summary,
        requests,
        fix: mistake.fix().to_owned(),
        guide: format!("{GUIDE_PATH}#{}", mistake.name()),
        evidence,
    }
}
