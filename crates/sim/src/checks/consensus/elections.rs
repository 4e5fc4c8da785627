//! Checks votes and new leaders (Raft §5.2 and §5.4).

use std::collections::BTreeMap;

use kvraft_base::{MemberId, Position, Term};
use kvraft_raft::{Body, Event as RaftEvent, Message};

use crate::{
    types::{Counter, Rule},
    wording::{entry_name, log_end, quorum_of, server_list, term_and_vote},
    world::{Findings, Ledger, Notice, Observer, Turn, World},
};

#[derive(Debug, Default)]
pub(crate) struct Elections {
    leaders: BTreeMap<Term, MemberId>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// For each committed entry, the term of the first server that reported it as committed. The
    /// commit happened in this term or earlier.
    committed_in: Vec<Term>,
    /// The term and the last log entry of each server after its latest turn.
    turns: BTreeMap<MemberId, (Term, Position)>,
}

impl Observer for Elections {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Turn(Turn { status, .. }) => {
                _ = self.turns.insert(status.id, (status.term, status.last))
            }
            Notice::Message(Message { from, to, term, body }) => match body {
                Body::VoteRequest { .. } => self.on_vote(world, (*from, *term), *from, out),
                Body::VoteAnswer { granted: true } => self.on_vote(world, (*from, *term), *to, out),
                // A server that acts as a leader is checked even if it reports no election.
                Body::Append { .. } | Body::Heartbeat { .. } if !self.has_won(*from, *term) => {
                    self.on_leader(world, *from, *term, out)
                }
                _ => {}
            },
            Notice::Committing(id, entry) if entry.index == world.ledger.end().next() => {
                self.committed_in.push(self.turns.get(&id).map_or(entry.term, |(term, _)| *term));
            }
            Notice::Raft(id, RaftEvent::BecameLeader { term }) => {
                self.on_leader(world, id, *term, out)
            }
            _ => {}
        }
    }
}

impl Elections {
    pub(crate) fn has_won(&self, id: MemberId, term: Term) -> bool {
        self.leaders.get(&term) == Some(&id)
    }

    fn on_vote(
        &mut self,
        world: &World,
        (voter, term): (MemberId, Term),
        candidate: MemberId,
        out: &mut Findings,
    ) {
        let first = *self.votes.entry((voter, term)).or_insert(candidate);
        if first != candidate {
            let detail = format!(
                "server {voter} voted twice in term {term}: for server {first}, and then for \
                 server {candidate}"
            );
            out.fail(Rule::OneVotePerTerm, detail);
        }
        out.counts.add(Counter::VotesChecked, 1);
        let durable = world.ledger.durable(voter).hard_state();
        let kept = durable.term == term && durable.vote == Some(candidate);
        if durable.term <= term && !kept {
            let detail = format!(
                "server {voter} announced its vote for server {candidate} in term {term}, but its \
                 disk still has {}",
                term_and_vote(durable)
            );
            out.fail(Rule::PromiseIsDurable, detail);
        }
    }

    fn on_leader(&mut self, world: &World, server: MemberId, term: Term, out: &mut Findings) {
        let first = *self.leaders.entry(term).or_insert(server);
        if first != server {
            let detail = format!("servers {first} and {server} both lead in term {term}");
            out.fail(Rule::OneLeaderPerTerm, detail);
        }
        // A leader that has seen a later term in the same turn may have truncated its log.
        let Some((_, last)) = self.turns.get(&server).filter(|(now, _)| *now == term) else {
            return;
        };
        self.check_quorum(&world.ledger, server, term, out);
        // A leader may win its election after a later term has already committed entries, so it
        // only needs the entries committed in terms before its own. By the log matching property,
        // checking the last of those entries suffices. Both index and term must match, because a
        // log with uncommitted entries from an old term can reach the same index.
        let Some(slot) = self.committed_in.iter().rposition(|it| *it < term) else { return };
        let committed = world.ledger.agreed()[slot].position();
        if !world.ledger.written(server).holds(committed) {
            let detail = format!(
                "server {server} leads term {term} without the committed {}; its log {}",
                entry_name(committed),
                log_end(*last)
            );
            out.fail(Rule::LeaderCompleteness, detail);
        }
    }

    /// Checks that a leader has the votes of a quorum and does not know that it was removed. A
    /// learner may become leader, so that it can replicate entries that the voters lack.
    fn check_quorum(&self, ledger: &Ledger, server: MemberId, term: Term, out: &mut Findings) {
        let (_, members) = ledger.members_of(server);
        out.counts.add(Counter::ElectionsChecked, 1);
        let votes = |id| id == server || self.votes.get(&(id, term)) == Some(&server);
        if !members.is_quorum(votes) {
            let voters: Vec<_> = members.ids().into_iter().filter(|id| votes(*id)).collect();
            let detail = format!(
                "server {server} leads term {term} with votes only from {}, but needs {}",
                server_list(&voters),
                quorum_of(&members)
            );
            out.fail(Rule::ElectedByQuorum, detail);
        }
        let known = ledger.durable(server).hard_state().commit.next();
        let (index, known) = ledger.configuration_before(server, known);
        if !known.contains(server) && !members.contains(server) {
            let detail = format!(
                "server {server} leads term {term} after its removal; it knows that {known} \
                 at {index} is committed, and its active configuration is {members}"
            );
            out.fail(Rule::RemovedNeverLeads, detail);
        }
    }
}
