//! The server policies that a plan enables. All are off unless the plan lists them.

use std::{fmt, str::FromStr, time::Duration};

use kvraft_base::Prng;
use kvraft_replica::policy::Retention;

use super::syntax::with_expected;
use crate::time::{parse_time, seconds};

pub(super) const FORMS: &[&str] = &[
    "policy announce|catch-up|pace-upkeep|check-members|fair-scheduling",
    "policy replicate-reads|coord-chooses-leader",
    "policy retain-time TIME",
    "policy retain-revisions N",
];

/// A policy from [`kvraft_replica::policy`]. If enabled, it runs on every server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Announce,
    CatchUp,
    PaceUpkeep,
    CheckMembers,
    /// A run with greedy clients has this policy even without its line.
    FairScheduling,
    ReplicateReads,
    /// Has an effect only in a run with a coordinator.
    CoordChoosesLeader,
    Compact(Retention),
}

impl Policy {
    const SWITCHES: [Self; 5] =
        [Self::Announce, Self::CatchUp, Self::PaceUpkeep, Self::CheckMembers, Self::FairScheduling];

    /// The settings that servers have off by default.
    const OPTIONS: [Self; 2] = [Self::ReplicateReads, Self::CoordChoosesLeader];

    /// Enables all shipped policies in seven of eight runs, and a random half in the others. Servers
    /// have auto-compaction and the options off by default, so fewer runs have those.
    pub(crate) fn draw(seed: u64) -> Vec<Self> {
        let mut prng = Prng::new(seed).fork("policies");
        let time = Retention::Time(Duration::from_millis(prng.one_of(&[200, 1_000, 3_000, 3_000])));
        let revisions = Retention::Revisions(prng.one_of(&[1, 10, 100]));
        let compact = Self::Compact(prng.one_of(&[time, revisions]));
        let mut drawn = Vec::new();
        let is_shipped = prng.chance(7, 8);
        for policy in Self::SWITCHES {
            if is_shipped || prng.chance(1, 2) {
                drawn.push(policy);
            }
        }
        drawn.extend(prng.chance(1, 3).then_some(compact));
        for option in Self::OPTIONS {
            if prng.chance(1, 8) {
                drawn.push(option);
            }
        }
        drawn
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Announce => "announce",
            Self::CatchUp => "catch-up",
            Self::PaceUpkeep => "pace-upkeep",
            Self::CheckMembers => "check-members",
            Self::FairScheduling => "fair-scheduling",
            Self::ReplicateReads => "replicate-reads",
            Self::CoordChoosesLeader => "coord-chooses-leader",
            Self::Compact(Retention::Time(_)) => "retain-time",
            Self::Compact(Retention::Revisions(_)) => "retain-revisions",
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy {}", self.name())?;
        match self {
            Self::Compact(Retention::Time(time)) => write!(f, " {}", seconds(*time)),
            Self::Compact(Retention::Revisions(count)) => write!(f, " {count}"),
            _ => Ok(()),
        }
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let time = |ns| Retention::Time(Duration::from_nanos(ns));
        let policy = match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "retain-time", word] => Some(Self::Compact(time(parse_time(word)?))),
            [_, "retain-revisions", word] => {
                word.parse().ok().map(Retention::Revisions).map(Self::Compact)
            }
            [_, name] => {
                Self::SWITCHES.into_iter().chain(Self::OPTIONS).find(|policy| policy.name() == name)
            }
            _ => None,
        };
        policy.ok_or_else(|| with_expected("invalid policy", "", FORMS))
    }
}
