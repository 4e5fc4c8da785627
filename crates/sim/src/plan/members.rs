//! Membership changes in a plan.
//!
//! The membership at the time of a change is unknown when the plan is generated, so most changes
//! select their member by an index, modulo the number of candidates.

use std::{fmt, str::FromStr};

use kvraft_base::{MemberId, Prng};

/// Selects a member. Resolved when the change is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberChoice {
    /// The member with this id.
    Member(MemberId),
    /// The leader at that time.
    Leader,
    /// The candidate at this index, modulo the number of candidates.
    Nth(u64),
}

/// A change of one member. Changes requested together are applied in one joint step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a voter.
    AddVoter,
    /// Adds a learner.
    AddLearner {
        /// Whether to promote the learner once it has caught up.
        promote: bool,
    },
    /// Removes a member permanently.
    Remove(MemberChoice),
    /// A learner becomes a voter.
    Promote(MemberChoice),
    /// A voter becomes a learner.
    Demote(MemberChoice),
}

impl MemberChoice {
    /// Draws a member. Often picks the leader, because changing it is the hardest case.
    pub(super) fn draw(prng: &mut Prng) -> Self {
        if prng.chance(1, 3) { Self::Leader } else { Self::Nth(prng.below(NTH_COUNT)) }
    }

    /// Resolves the choice among `candidates`, which are sorted by id; `None` if no candidate
    /// matches.
    #[must_use]
    pub fn choose(self, candidates: &[MemberId], leader: Option<MemberId>) -> Option<MemberId> {
        let able = |id: &MemberId| candidates.contains(id);
        match self {
            Self::Member(id) => Some(id).filter(able),
            Self::Leader => leader.filter(able),
            Self::Nth(number) => {
                let count = candidates.len() as u64;
                let at = number.checked_rem(count)?;
                candidates.get(usize::try_from(at).ok()?).copied()
            }
        }
    }
}

impl MemberChange {
    /// Draws a random change. Additions and removals are about equally likely.
    pub(super) fn draw(prng: &mut Prng) -> Self {
        match prng.below(12) {
            0..=1 => Self::AddVoter,
            2..=3 => Self::AddLearner { promote: true },
            4 => Self::AddLearner { promote: false },
            5..=8 => Self::Remove(MemberChoice::draw(prng)),
            9 => Self::Demote(MemberChoice::draw(prng)),
            _ => Self::Promote(MemberChoice::draw(prng)),
        }
    }
}

impl fmt::Display for MemberChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(id) => id.fmt(f),
            Self::Leader => f.write_str("leader"),
            Self::Nth(number) => write!(f, "nth-{number}"),
        }
    }
}

impl FromStr for MemberChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |_| format!("not a member, leader or nth-number: {text}");
        match text.strip_prefix("nth-") {
            Some(number) => number.parse().map(Self::Nth).map_err(wrong),
            None if text == "leader" => Ok(Self::Leader),
            None => text.parse().map(|id| Self::Member(MemberId(id))).map_err(wrong),
        }
    }
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddVoter => f.write_str("add-voter"),
            Self::AddLearner { promote: false } => f.write_str("add-learner"),
            Self::AddLearner { promote: true } => f.write_str("add-learner+"),
            Self::Remove(member) => write!(f, "remove:{member}"),
            Self::Promote(member) => write!(f, "promote:{member}"),
            Self::Demote(member) => write!(f, "demote:{member}"),
        }
    }
}

impl FromStr for MemberChange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text.split_once(':') {
            None if text == "add-voter" => Self::AddVoter,
            None if text == "add-learner" => Self::AddLearner { promote: false },
            None if text == "add-learner+" => Self::AddLearner { promote: true },
            Some(("remove", member)) => Self::Remove(member.parse()?),
            Some(("promote", member)) => Self::Promote(member.parse()?),
            Some(("demote", member)) => Self::Demote(member.parse()?),
            Some(_) | None => return Err(format!("not a membership change: {text}")),
        })
    }
}

/// The exclusive bound for a drawn `Nth` index. It far exceeds the member count, so that all
/// members are about equally likely.
const NTH_COUNT: u64 = 1_000;
