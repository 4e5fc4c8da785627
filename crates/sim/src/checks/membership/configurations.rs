//! Checks which configuration each server uses, and which transitions leaders append. The rules are
//! implemented from the papers, independently of the code under test.

use std::collections::BTreeSet;

use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Term};
use kvraft_raft::{RoleName, Status};

use crate::{
    checks::exemptions,
    types::{Counter, Rule},
    wording::entry_name,
    world::{
        ConfigStep, Configured, Findings, Ledger, Notice, Observer, Turn, World, has_same_roles,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Configurations {
    /// The highest commit index of any server.
    commit_max: Index,
    /// Terms whose leader has committed an entry of its own.
    settled_terms: BTreeSet<Term>,
}

impl Observer for Configurations {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Turn(turn) = notice else { return };
        let Turn { status, active: [before, after], steps, .. } = turn;
        self.commit_max = self.commit_max.max(status.commit);
        out.counts.add(Counter::ConfigurationTruncated, u64::from(after.0 < before.0));
        // A resumed leader may commit an entry of its term, change the membership and step down in
        // one call of `step`.
        let is_own = |term: &Term| {
            (status.role == RoleName::Leader && status.term == *term)
                || steps.iter().any(|step| step.position.term == *term)
        };
        self.settled_terms.extend(turn.term_at_commit.filter(is_own));
        let entries = turn.writes.iter().flat_map(|write| &write.entries);
        for entry in entries.filter(|entry| entry.kind == EntryKind::Config) {
            check_entry(&world.ledger, status.id, entry, out);
        }
        check_active_members(world, status, after, out);
        steps.iter().for_each(|step| self.check_change(status.id, step, out));
    }
}

impl Configurations {
    fn check_change(&self, server: MemberId, step: &ConfigStep, out: &mut Findings) {
        let ConfigStep { position, before_index, before, next } = step;
        let commit_max = self.commit_max;
        let entry = entry_name(*position);
        if commit_max < *before_index {
            let detail = format!(
                "server {server} changes the members to {next} in {entry}, but the change to \
                 {before} in entry {before_index} is not yet committed"
            );
            out.fail(Rule::OneChangeAtATime, detail);
        }
        if !self.settled_terms.contains(&position.term) {
            let detail = format!(
                "server {server} changes the members to {next} in {entry}, before it has committed \
                 an entry of that term"
            );
            out.fail(Rule::ChangeAfterOwnCommit, detail);
        }
        if let Err((check, why)) =
            check_overlap(before, next).and_then(|()| check_ids(before, next))
        {
            let change = format!("changes the members from {before} to {next}");
            out.fail(check, format!("server {server} {change} in {entry}: {why}"));
        }
    }
}

fn check_entry(ledger: &Ledger, server: MemberId, entry: &Entry, out: &mut Findings) {
    let position = entry.position();
    match (Members::decode(entry.payload.clone()), ledger.configuration_at(position)) {
        (Ok(members), Some(known)) if members != *known => {
            let detail = format!(
                "two different configurations are at position {position}: {known} and {members}"
            );
            out.fail(Rule::CommittedNeverChanges, detail);
        }
        (Ok(_), _) => {}
        (Err(_), _) => {
            let detail = format!("server {server} appends an invalid configuration at {position}");
            out.fail(Rule::OneChangeAtATime, detail);
        }
    }
}

/// Checks that a server uses the last configuration in its log. A server that has lost its applied
/// state is checked too, unless it knows no configuration at all. In the middle of a snapshot
/// install, the log does not determine the configuration.
fn check_active_members(
    world: &World,
    status: &Status,
    (index, members): &Configured,
    out: &mut Findings,
) {
    let lacks_state = status.state_missing && world.servers[&status.id].lacks_data();
    let knows_none = lacks_state && status.membership.index == Index::ZERO;
    out.counts.add_if(exemptions::DAMAGED_DISK, lacks_state);
    if knows_none || status.last != world.ledger.written(status.id).last() {
        return;
    }
    out.counts.add(Counter::ConfigurationsChecked, 1);
    // A server that has lost its applied state may not know some members' names and addresses, so
    // compare only the roles.
    let same = if lacks_state { has_same_roles } else { Members::eq };
    if !same(&status.membership.members, members) {
        let detail = format!(
            "server {} uses the members {}, but its log has {members} in entry {index}",
            status.id, status.membership.members
        );
        out.fail(Rule::MembersWhenAppended, detail);
    }
}

fn check_overlap(before: &Members, next: &Members) -> Result<(), (Rule, String)> {
    let wrong = |check, why: &str| Err((check, why.to_owned()));
    if before.is_joint() {
        let is_left = !next.is_joint() && next.voters() == before.voters();
        let why = "a joint configuration must be followed by its new half";
        return if is_left { Ok(()) } else { wrong(Rule::OneChangeAtATime, why) };
    }
    if next.is_joint() {
        let is_entered = next.voters_outgoing() == before.voters();
        let why = "the old half of a joint configuration must equal the previous voters";
        return if is_entered { Ok(()) } else { wrong(Rule::ConfigurationsOverlap, why) };
    }
    // If the voters differ by one server, the two majorities must overlap (Ongaro 2014, §4.1).
    let old = BTreeSet::from_iter(before.voters());
    let new = BTreeSet::from_iter(next.voters());
    if old.symmetric_difference(&new).count() > 1 {
        return wrong(Rule::ConfigurationsOverlap, "several voters change without joint consensus");
    }
    Ok(())
}

fn check_ids(before: &Members, next: &Members) -> Result<(), (Rule, String)> {
    let id_max = before.id_max();
    let is_reused = |id: &MemberId| !before.contains(*id) && *id <= id_max;
    let why = if next.id_max() < id_max {
        format!("highest id decreases from {id_max} to {}", next.id_max())
    } else if let Some(id) = next.ids().into_iter().find(is_reused) {
        format!("id {id} is added, but ids up to {id_max} are already used")
    } else {
        return Ok(());
    };
    Err((Rule::IdsNeverReused, why))
}
