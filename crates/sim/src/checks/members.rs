//! Checks configurations in the logs: which one is active on each server, which quorums it implies,
//! and which transitions are valid.
//!
//! A server's own status cannot be trusted, because a server that uses the wrong configuration also
//! reports it. Each configuration is therefore decoded from its entry on append. A server's active
//! configuration is the last one in its log, including unsynced writes.
//!
//! Invariant: truncation needs no code here. Configurations are looked up by position, and a
//! truncated position is no longer in the log.

use std::sync::Arc;

use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Term, Write};
use kvraft_raft::{RoleName, Status};

use super::{Checks, ServerLog, steps::check_step};
use crate::{
    checks::change_requests::ConfigStep,
    types::violation::Check,
    world::{policies::has_same_roles, shadow_log::ShadowLog},
};

/// An index past the end of every log.
const INDEX_END: Index = Index(u64::MAX);

/// A configuration and the index of its entry. The index is 0 for the bootstrap configuration.
pub(crate) type Configured = (Index, Arc<Members>);

impl Checks {
    pub(crate) fn committed_members(&self) -> Configured {
        let mut latest = self.configurations.iter().rev();
        let found =
            latest.find(|((index, term), _)| self.is_committed_at(Position::new(*term, *index)));
        match found {
            Some(((index, _), members)) => (*index, Arc::clone(members)),
            None => {
                let first = self.logs.values().next().expect("a cluster has servers");
                (Index::ZERO, Arc::clone(&first.bootstrap))
            }
        }
    }

    /// Whether the entry at this position is in the committed log.
    pub(crate) fn is_committed_at(&self, position: Position) -> bool {
        self.committed_at_index(position.index).is_some_and(|agreed| agreed.term == position.term)
    }

    /// Every configuration that is or may become active: the last committed one, and all later ones
    /// in any log.
    pub(crate) fn possible_members(&self) -> Vec<Arc<Members>> {
        let (agreed, members) = self.committed_members();
        let after = self.configurations.range((agreed.next(), Term::ZERO)..);
        let base = self.committed_at_index(agreed).map(|entry| Position::new(entry.term, agreed));
        let logs = after.filter(|((index, term), _)| {
            let position = Position::new(*term, *index);
            // Ignore logs that lack the committed configuration: their servers cannot become
            // leader.
            let has = |log: &ShadowLog| {
                log.has_entry(position) && base.is_none_or(|base| log.holds(base))
            };
            let mut logs = self.logs.values().filter(|logs| !logs.is_lost);
            logs.any(|logs| has(&logs.durable) || has(&logs.written))
        });
        std::iter::once(members).chain(logs.map(|(_, members)| Arc::clone(members))).collect()
    }

    /// The active configuration in a server's written log.
    pub(crate) fn members_of(&self, server: MemberId) -> Configured {
        self.configuration_before(&self.logs(server).written, server, INDEX_END)
    }

    /// The last configuration of a log before `end`.
    fn configuration_before(&self, log: &ShadowLog, server: MemberId, end: Index) -> Configured {
        let earlier = self.configurations.range(..(end, Term::ZERO)).rev();
        let mut in_log = earlier.filter(|((index, term), _)| {
            if log.base().index < *index {
                return log.has_entry(Position::new(*term, *index));
            }
            self.is_committed_at(Position::new(*term, *index))
        });
        match in_log.next() {
            Some(((index, _), members)) => (*index, Arc::clone(members)),
            None => (Index::ZERO, Arc::clone(&self.logs(server).bootstrap)),
        }
    }

    /// Records a call of `Node::step` that requested `writes`. Returns the configurations that the
    /// call appended, each with its predecessor.
    pub(crate) fn on_turn(
        &mut self,
        status: &Status,
        term_at_commit: Option<Term>,
        writes: &[&Write],
    ) -> Vec<ConfigStep> {
        if !status.log_incomplete {
            self.log_mut(status.id).durable_before_damage = None;
        }
        let before = self.members_of(status.id);
        let mut appended = Vec::new();
        for write in writes {
            self.log_mut(status.id).written.on_synced(write);
            for entry in write.entries.iter().filter(|entry| entry.kind == EntryKind::Config) {
                if let Some(members) = self.on_configuration(status.id, entry) {
                    appended.push((entry.position(), members));
                }
            }
        }
        let after = if writes.is_empty() { before.clone() } else { self.members_of(status.id) };
        self.counts.members_cut += u64::from(after.0 < before.0);
        self.check_commit_quorum(status, term_at_commit, [&before.1, &after.1]);
        self.check_own_term(status, term_at_commit);
        self.check_active_members(status, &after);
        // A resumed leader may commit an entry of its term, change the membership and step down in
        // one call of `step`. `check_own_term` skips non-leaders, so record that commit here.
        let own = |term: &Term| appended.iter().any(|(position, _)| position.term == *term);
        self.settled_terms.extend(term_at_commit.filter(own));
        let steps = appended.into_iter().map(|(position, next)| {
            let before = self.check_change(status.id, position, &next);
            ConfigStep { position, before, next }
        });
        steps.collect()
    }

    /// Records an entry's configuration, and returns it if it is new.
    fn on_configuration(&mut self, server: MemberId, entry: &Entry) -> Option<Arc<Members>> {
        let position = (entry.index, entry.term);
        let Ok(members) = Members::decode(entry.payload.clone()) else {
            let detail =
                format!("server {server} appends an invalid configuration at {}", entry.position());
            self.fail(Check::OneChangeAtATime, detail);
            return None;
        };
        if let Some(known) = self.configurations.get(&position) {
            if **known != members {
                let detail = format!(
                    "two different configurations are at position {}: {known} and {members}",
                    entry.position()
                );
                self.fail(Check::CommittedNeverChanges, detail);
            }
            return None;
        }
        let members = Arc::new(members);
        self.configurations.insert(position, Arc::clone(&members));
        Some(members)
    }

    /// Checks that a new highest commit index is backed by a quorum. Within one call of `step`, the
    /// server may have counted acknowledgements before or after appending a configuration, so a
    /// quorum of either `active` configuration is accepted.
    fn check_commit_quorum(
        &mut self,
        status: &Status,
        term_at_commit: Option<Term>,
        active: [&Arc<Members>; 2],
    ) {
        if status.commit <= self.commit_max {
            return;
        }
        self.commit_max = status.commit;
        let Some(term) = term_at_commit else { return };
        let position = Position::new(term, status.commit);
        self.counts.quorums_checked += 1;
        let holds = |id| {
            self.logs.get(&id).is_some_and(|logs| {
                let once = logs.durable_before_damage.as_ref();
                logs.durable.holds(position) || once.is_some_and(|once| once.holds(position))
            })
        };
        if !active.iter().any(|members| members.is_quorum(holds)) {
            let on: Vec<_> = self.logs.keys().filter(|id| holds(**id)).collect();
            let detail = format!(
                "server {} commits {position}, which is durable only on {on:?}: not a quorum \
                 of {}",
                status.id, active[1]
            );
            self.fail(Check::CommittedIsDurable, detail);
        }
    }

    fn check_own_term(&mut self, status: &Status, term_at_commit: Option<Term>) {
        if status.role != RoleName::Leader {
            self.commits.remove(&status.id);
            return;
        }
        if term_at_commit == Some(status.term) {
            self.settled_terms.insert(status.term);
        }
        let now = (status.term, status.commit);
        let before = self.commits.insert(status.id, now);
        let advanced = before.is_some_and(|(term, commit)| term == now.0 && commit < now.1);
        if advanced
            && let Some(term) = term_at_commit
            && term != status.term
        {
            let Status { id, term: own, commit, .. } = status;
            let detail = format!(
                "leader {id} of term {own} commits up to entry {commit}@{term}, which is from \
                 an earlier term"
            );
            self.fail(Check::CommitsOwnTerm, detail);
        }
    }

    /// Checks that a server uses the last configuration in its log. A server that has lost its
    /// applied state is checked too, unless it knows no configuration at all. The check is skipped
    /// in the middle of a snapshot install, when the log does not determine the configuration.
    fn check_active_members(&mut self, status: &Status, (index, members): &Configured) {
        let logs = self.logs(status.id);
        let knows_none = status.state_missing && status.membership.index == Index::ZERO;
        if knows_none || status.last != logs.written.last() {
            return;
        }
        self.counts.configurations_checked += 1;
        // A server that has lost its applied state may not know some members' names and addresses,
        // so compare only the roles.
        let same = if status.state_missing { has_same_roles } else { Members::eq };
        if !same(&status.membership.members, members) {
            let detail = format!(
                "server {} uses configuration {}, but its log has {members} at {index}",
                status.id, status.membership.members
            );
            self.fail(Check::MembersWhenAppended, detail);
        }
    }

    /// Checks a configuration that a leader appended, and returns its predecessor.
    fn check_change(
        &mut self,
        server: MemberId,
        position: Position,
        members: &Arc<Members>,
    ) -> Arc<Members> {
        let log = &self.logs(server).written;
        let (index, before) = self.configuration_before(log, server, position.index);
        if self.commit_max < index {
            let commit_max = self.commit_max;
            let detail = format!(
                "server {server} appends {members} at {position} while {before} at {index} is \
                 uncommitted; the commit index is {commit_max}"
            );
            self.fail(Check::OneChangeAtATime, detail);
        }
        if !self.settled_terms.contains(&position.term) {
            let detail = format!(
                "server {server} appends {members} at {position} before committing an entry \
                 of its own term"
            );
            self.fail(Check::ChangeAfterOwnCommit, detail);
        }
        if let Err((check, detail)) = check_step(&before, members) {
            self.fail(check, format!("server {server} at {position}: {detail}"));
        }
        before
    }

    /// Checks that a leader has the votes of a quorum and does not know that it was removed. A
    /// learner may become leader, so that it can replicate entries that the voters lack.
    pub(super) fn check_election(&mut self, server: MemberId, term: Term) {
        let (_, members) = self.members_of(server);
        self.counts.elections_checked += 1;
        let votes = |id| id == server || self.votes.get(&(id, term)) == Some(&server);
        if !members.is_quorum(votes) {
            let voters: Vec<_> = members.ids().into_iter().filter(|id| votes(*id)).collect();
            let detail = format!(
                "server {server} won term {term} with {voters:?}, not a quorum of {members}"
            );
            self.fail(Check::ElectedByQuorum, detail);
        }
        let ServerLog { written, durable, .. } = self.logs(server);
        let known = durable.hard_state().commit.next();
        let (index, known) = self.configuration_before(written, server, known);
        if !known.contains(server) && !members.contains(server) {
            let detail = format!(
                "server {server} leads term {term} after its removal; it knows that {known} \
                 at {index} is committed, and its active configuration is {members}"
            );
            self.fail(Check::RemovedNeverLeads, detail);
        }
    }
}
