//! Quorum calculations as pure functions.
//!
//! Safety depends on these few lines, so they are kept apart, where they can be read and tested
//! alone.
//!
//! Invariants:
//! - a quorum is a strict majority of the voters, and of each half in a joint configuration (Raft
//!   §6);
//! - each voter counts once per half, and non-voters never count.
//!
//! These functions run for every batch of inputs, so they do not allocate.

use kvraft_base::{MemberId, Members, limits, majority};

/// The highest value that a quorum of `members` has reached. `reached` returns each voter's value.
pub(crate) fn reached<T: Copy + Default + Ord>(
    members: &Members,
    reached: impl Fn(MemberId) -> T,
) -> T {
    let incoming = reached_by_half(members.voters(), &reached);
    if !members.is_joint() {
        return incoming;
    }
    incoming.min(reached_by_half(members.voters_outgoing(), &reached))
}

fn reached_by_half<T: Copy + Default + Ord>(
    voters: &[MemberId],
    reached: impl Fn(MemberId) -> T,
) -> T {
    let mut values = [T::default(); limits::VOTERS_MAX];
    let values = &mut values[..voters.len()];
    for (value, voter) in values.iter_mut().zip(voters) {
        *value = reached(*voter);
    }
    values.sort_unstable();
    values[voters.len() - majority(voters.len())]
}

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tally {
    Won,
    Lost,
    Open,
}

/// Counts votes: `Some(true)` is granted, `Some(false)` rejected and `None` pending. In a joint
/// configuration, winning takes both halves, and losing either half loses the election.
pub(crate) fn tally(members: &Members, answer: impl Fn(MemberId) -> Option<bool>) -> Tally {
    let incoming = tally_half(members.voters(), &answer);
    if !members.is_joint() {
        return incoming;
    }
    match (incoming, tally_half(members.voters_outgoing(), &answer)) {
        (Tally::Won, Tally::Won) => Tally::Won,
        (Tally::Lost, _) | (_, Tally::Lost) => Tally::Lost,
        (Tally::Open, Tally::Won | Tally::Open) | (Tally::Won, Tally::Open) => Tally::Open,
    }
}

fn tally_half(voters: &[MemberId], answer: impl Fn(MemberId) -> Option<bool>) -> Tally {
    let count = |wanted| voters.iter().filter(|id| answer(**id) == wanted).count();
    let granted = count(Some(true));
    let open = count(None);
    let needed = majority(voters.len());
    if needed <= granted {
        Tally::Won
    } else if granted + open < needed {
        Tally::Lost
    } else {
        Tally::Open
    }
}

#[cfg(test)]
mod tests;
