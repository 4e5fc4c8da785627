use std::collections::BTreeSet;

use kvraft_base::MembersDraft;

use super::*;

/// `"1 2 4 & 1 2 3"`: the new half, and the old one if there is one.
fn members(text: &str) -> Members {
    let half = |text: &str| -> BTreeSet<MemberId> {
        text.split_whitespace().map(|id| MemberId(id.parse().unwrap())).collect()
    };
    let (incoming, outgoing) = text.split_once('&').unwrap_or((text, ""));
    let draft = MembersDraft {
        voters: half(incoming),
        voters_outgoing: half(outgoing),
        id_max: MemberId(9),
        ..MembersDraft::default()
    };
    draft.finish().unwrap()
}

/// Each row has a configuration, the match indexes of servers 1, 2, 3, …, and the commit index.
#[test]
fn commit_needs_a_majority_of_each_half() {
    let table: &[(&str, &[u64], u64)] = &[
        // Not joint.
        ("1", &[7], 7),
        ("1 2", &[7, 3], 3),
        ("1 2 3", &[7, 3, 5], 5),
        ("1 2 3", &[7, 0, 0], 0),
        ("1 2 3 4", &[9, 8, 3, 2], 3),
        ("1 2 3 4 5", &[9, 8, 3, 2, 1], 3),
        ("1 2 3 4 5 6", &[60, 50, 40, 30, 20, 10], 30),
        ("1 2 3 4 5 6 7", &[1, 2, 3, 4, 5, 6, 7], 4),
        // A non-voter does not count, whatever its match index.
        ("2 3 4", &[99, 1, 2, 3], 2),
        // Joint: the lower index of the two halves.
        ("1 & 1", &[7], 7),
        ("1 & 2", &[7, 3], 3),
        ("1 2 3 & 1 2 3", &[7, 3, 5], 5),
        ("1 2 4 & 1 2 3", &[9, 5, 1, 7], 5),
        ("1 2 4 & 1 2 3", &[9, 1, 1, 9], 1),
        ("4 5 6 & 1 2 3", &[9, 9, 9, 0, 0, 0], 0),
        ("4 5 6 & 1 2 3", &[0, 0, 9, 9, 9, 9], 0),
        ("4 5 6 & 1 2 3", &[0, 4, 9, 9, 6, 0], 4),
        ("1 & 1 2 3 4 5", &[9, 8, 7, 6, 5], 7),
        ("1 2 3 4 5 & 1", &[2, 8, 7, 6, 5], 2),
    ];
    for (text, held, expected) in table {
        let at = |id: MemberId| held[usize::try_from(id.0).unwrap() - 1];
        assert_eq!(reached(&members(text), at), *expected, "{text} with {held:?}");
    }
}

/// Each row lists the votes (`+` granted, `-` rejected, `?` pending) of servers 1, 2, 3, …
#[test]
fn elections_are_won_in_both_halves_and_lost_in_either() {
    let table = [
        ("1", "+", Tally::Won),
        ("1", "?", Tally::Open),
        ("1", "-", Tally::Lost),
        ("1 2", "+?", Tally::Open),
        ("1 2", "+-", Tally::Lost),
        ("1 2 3", "+?+", Tally::Won),
        ("1 2 3", "+-?", Tally::Open),
        ("1 2 3", "+--", Tally::Lost),
        ("1 2 3 4", "++--", Tally::Lost),
        ("1 2 3 4", "++-?", Tally::Open),
        ("1 2 3 4 5 6", "+++---", Tally::Lost),
        ("1 2 3 4 5 6 7", "++++???", Tally::Won),
        ("1 2 3 4 5 6 7", "---????", Tally::Open),
        ("1 2 3 4 5 6 7", "----???", Tally::Lost),
        ("2 3", "+--", Tally::Lost),
        ("2 3", "+++", Tally::Won),
        ("1 2 4 & 1 2 3", "++??", Tally::Won),
        ("1 2 4 & 1 2 3", "+??+", Tally::Open),
        ("1 2 4 & 1 2 3", "+--+", Tally::Lost),
        ("4 5 6 & 1 2 3", "+++???", Tally::Open),
        ("4 5 6 & 1 2 3", "+++--?", Tally::Lost),
        ("4 5 6 & 1 2 3", "+-++-+", Tally::Won),
        ("1 & 2", "+?", Tally::Open),
        ("1 & 2", "?-", Tally::Lost),
    ];
    for (text, votes, expected) in table {
        let answer = |id: MemberId| match votes.as_bytes()[usize::try_from(id.0).unwrap() - 1] {
            b'+' => Some(true),
            b'-' => Some(false),
            _ => None,
        };
        assert_eq!(tally(&members(text), answer), expected, "{text} with {votes}");
    }
}

fn half(bits: u32) -> String {
    (0..5).filter(|at| bits >> at & 1 == 1).map(|at| format!("{} ", at + 1)).collect()
}

/// Compares `reached` and `tally` with the definition of a quorum, for every pair of halves of five
/// servers and every subset of them.
#[test]
fn small_configurations_match_the_quorum_definition() {
    for incoming in 1u32..32 {
        for outgoing in 0u32..32 {
            let members = members(&format!("{}&{}", half(incoming), half(outgoing)));
            for holders in 0u32..32 {
                let holds = |id: MemberId| holders >> (id.0 - 1) & 1 == 1;
                let agrees = |half: u32| half.count_ones() < 2 * (half & holders).count_ones();
                let expected = agrees(incoming) && (outgoing == 0 || agrees(outgoing));
                assert_eq!(reached(&members, holds), expected);
                assert_eq!(members.is_quorum(holds), expected);
                let won = tally(&members, |id| holds(id).then_some(true)) == Tally::Won;
                assert_eq!(won, expected);
                let lost = tally(&members, |id| (!holds(id)).then_some(false)) == Tally::Lost;
                assert_eq!(lost, !expected);
            }
        }
    }
}
