//! The valid configuration transitions, implemented from the papers and independently of the code
//! under test.

use std::collections::BTreeSet;

use kvraft_base::{MemberId, Members};

use crate::types::violation::Check;

/// Checks that `next` may be appended after `before`. Returns the violated rule and a description.
pub(super) fn check_step(before: &Members, next: &Members) -> Result<(), (Check, String)> {
    check_overlap(before, next)?;
    check_ids(before, next)
}

fn check_overlap(before: &Members, next: &Members) -> Result<(), (Check, String)> {
    let wrong = |check, what: &str| {
        Err((check, format!("invalid configuration change from {before} to {next}: {what}")))
    };
    if before.is_joint() {
        let is_left = !next.is_joint() && next.voters() == before.voters();
        let why = "a joint configuration must be followed by its new half";
        return if is_left { Ok(()) } else { wrong(Check::OneChangeAtATime, why) };
    }
    if next.is_joint() {
        let is_entered = next.voters_outgoing() == before.voters();
        let why = "the old half of a joint configuration must equal the previous voters";
        return if is_entered { Ok(()) } else { wrong(Check::ConfigurationsOverlap, why) };
    }
    // If the voters differ by one server, the two majorities must overlap (Ongaro 2014, §4.1).
    let (old, new) = (set(before.voters()), set(next.voters()));
    if old.symmetric_difference(&new).count() > 1 {
        return wrong(
            Check::ConfigurationsOverlap,
            "several voters change without joint consensus",
        );
    }
    Ok(())
}

fn check_ids(before: &Members, next: &Members) -> Result<(), (Check, String)> {
    let wrong = |what: String| {
        Err((
            Check::IdsNeverReused,
            format!("invalid configuration change from {before} to {next}: {what}"),
        ))
    };
    if next.id_max() < before.id_max() {
        return wrong(format!(
            "highest id decreases from {} to {}",
            before.id_max(),
            next.id_max()
        ));
    }
    let known = before.ids();
    let reused = |id: &&MemberId| !known.contains(id) && **id <= before.id_max();
    let ids = next.ids();
    match ids.iter().find(reused) {
        Some(id) => {
            wrong(format!("id {id} is added, but ids up to {} are already used", before.id_max()))
        }
        None => Ok(()),
    }
}

fn set(ids: &[MemberId]) -> BTreeSet<MemberId> {
    ids.iter().copied().collect()
}
