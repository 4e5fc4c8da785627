//! Checks commits against the actual disk contents (Raft §5.3 and §5.4).

use std::collections::BTreeMap;

use kvraft_base::{Entry, Index, MemberId, Position, Term};
use kvraft_raft::{RoleName, Status};

use crate::{
    types::{Counter, Rule},
    wording::{entry_name, quorum_of, server_list},
    world::{Findings, Ledger, Notice, Observer, Turn, World},
};

#[derive(Debug, Default)]
pub(crate) struct Commitment {
    /// The term and last observed commit index of each leader.
    commits: BTreeMap<MemberId, (Term, Index)>,
    /// The highest commit index whose entry was checked to be durable on a quorum.
    commit_max: Index,
}

impl Observer for Commitment {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Turn(turn) => {
                self.check_quorum(world, turn, out);
                self.check_own_term(turn, out);
            }
            Notice::Committing(id, entry) => self.check_entry(&world.ledger, id, entry, out),
            Notice::Ended(id) => _ = self.commits.remove(&id),
            _ => {}
        }
    }
}

impl Commitment {
    /// Checks that a new highest commit index is backed by a quorum. Within one call of `step`, the
    /// server may have counted acknowledgements before or after appending a configuration, so a
    /// quorum of either configuration is accepted.
    fn check_quorum(&mut self, world: &World, turn: &Turn<'_>, out: &mut Findings) {
        let Turn { status, active, .. } = turn;
        if status.commit <= self.commit_max {
            return;
        }
        self.commit_max = status.commit;
        let Some(term) = turn.term_at_commit else { return };
        let position = Position::new(term, status.commit);
        out.counts.add(Counter::QuorumsChecked, 1);
        let holds = |id| world.ledger.has_synced(id, position);
        if !active.iter().any(|(_, members)| members.is_quorum(holds)) {
            let on: Vec<_> = world.servers.keys().copied().filter(|id| holds(*id)).collect();
            let detail = format!(
                "server {} commits {}, which is on disk at {}, but needs {}",
                status.id,
                entry_name(position),
                server_list(&on),
                quorum_of(&active[1].1)
            );
            out.fail(Rule::CommittedIsDurable, detail);
        }
    }

    fn check_own_term(&mut self, turn: &Turn<'_>, out: &mut Findings) {
        let Status { id, term: own, commit, role, .. } = *turn.status;
        if role != RoleName::Leader {
            self.commits.remove(&id);
            return;
        }
        let before = self.commits.insert(id, (own, commit));
        if before.is_some_and(|(term, index)| term == own && index < commit)
            && let Some(term) = turn.term_at_commit.filter(|term| *term != own)
        {
            let detail = format!(
                "server {id}, the leader of term {own}, commits entry {commit} of the earlier term \
                 {term} before any entry of its own term"
            );
            out.fail(Rule::CommitsOwnTerm, detail);
        }
    }

    fn check_entry(&self, ledger: &Ledger, server: MemberId, entry: &Entry, out: &mut Findings) {
        let position = entry.position();
        let next = ledger.end().next();
        let commit_max = self.commit_max;
        if let Some(agreed) = ledger.committed_entry(entry.index) {
            out.counts.add(Counter::CommitsChecked, 1);
            if (agreed.term, agreed.checksum) != (entry.term, entry.checksum) {
                let detail = format!(
                    "server {server} commits {}, but a different {} is already committed",
                    entry_name(position),
                    entry_name(agreed.position())
                );
                out.fail(Rule::CommittedNeverChanges, detail);
            }
        } else if entry.index != next {
            let detail =
                format!("server {server} commits {}, and skips entry {next}", entry_name(position));
            out.fail(Rule::CommittedNeverChanges, detail);
        } else if commit_max < entry.index {
            let detail = format!(
                "server {server} applies {}, but the log is committed only to entry {commit_max}",
                entry_name(position)
            );
            out.fail(Rule::CommittedIsDurable, detail);
        }
    }
}
