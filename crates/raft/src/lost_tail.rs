//! Elections with a server whose last journal writes are damaged.
//!
//! The server may have acknowledged entries that it no longer has, and does not know how many. It
//! knows a bound on their terms, and starts in a later term, so it cannot vote twice in one. It
//! supports a candidate, including itself, only if the candidate's log
//!
//! - ends in a term above the bound: that term's leader had all entries committed before it; or
//! - is as up to date as the log of every other member, so that it has each committed entry of
//!   which a copy remains. This elects a leader even if all servers are damaged.
//!
//! Pre-votes reveal the other logs, so older builds take part too. A report counts only from a term
//! above the bound, in which its sender no longer accepts entries from the earlier leaders.
//! Learners must report as well, because a lost entry may have promoted them.
//!
//! The restriction ends when an entry of a term above the bound is durable here.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{Index, MemberId, Members, Position, Term};
use serde::{Deserialize, Serialize};

use crate::{
    Body,
    core::Core,
    eligibility::Eligibility,
    raft::{Raft, Role},
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct LostTail {
    /// No lost vote or entry has a later term.
    pub(crate) term_max: Term,
    /// No lost entry has added a member with a higher id.
    id_max: MemberId,
    /// For each peer, a position that is at least as up to date as its log.
    reports: BTreeMap<MemberId, Position>,
}

impl Core {
    /// Whether a log that ends at `last` has every committed entry that this server may have lost.
    pub(crate) fn covers_lost_tail(&self, last: Position) -> bool {
        let Some(lost) = &self.lost_tail else { return true };
        let is_covered = |peer| lost.reports.get(&peer).is_some_and(|report| *report <= last);
        let knows_members = self.members().id_max() >= lost.id_max;
        last.term > lost.term_max || (knows_members && self.witnesses().into_iter().all(is_covered))
    }

    /// The other members of all configurations that may be in effect.
    fn witnesses(&self) -> BTreeSet<MemberId> {
        self.open_configurations().flat_map(Members::ids).filter(|id| *id != self.id()).collect()
    }

    /// Reports this log to the other members, and asks about theirs, without campaigning.
    pub(crate) fn survey_logs(&mut self) {
        if self.lost_tail.is_none() || self.awaits_repair() {
            return;
        }
        let campaign = self.term.next();
        let last = self.log.last();
        for peer in self.witnesses() {
            self.promise(peer, Body::PreVoteRequest { campaign, last }, Index::ZERO);
        }
    }
}

impl Raft {
    /// Declares at startup that the journal may have lost its last writes. They had no term above
    /// `term_max`, and added no member with an id above `id_max`.
    ///
    /// # Panics
    /// Unless this server has started in a later term.
    pub fn on_tail_lost(&mut self, term_max: Term, id_max: MemberId) {
        assert!(self.core.term > term_max, "a lost vote must not be cast again");
        self.core.lost_tail = Some(LostTail { term_max, id_max, reports: BTreeMap::new() });
    }

    /// Records the information about a peer's log in a pre-vote message from `term`.
    pub(crate) fn record_log_report(&mut self, from: MemberId, term: Term, body: &Body) {
        let core = &mut self.core;
        let Some(term_max) = core.lost_tail.as_ref().map(|lost| lost.term_max) else { return };
        let report = match *body {
            Body::PreVoteRequest { last, .. } if term > term_max => last,
            Body::PreVoteAnswer { granted: true, .. } if term > term_max => core.log.last(),
            // A request does not raise the peer's term, but a rejection does.
            Body::PreVoteAnswer { granted: true, .. } => {
                let rejection = Body::PreVoteAnswer { campaign: term.next(), granted: false };
                return core.promise(from, rejection, Index::ZERO);
            }
            _ => return,
        };
        let is_witness = core.witnesses().contains(&from);
        if let Some(lost) = &mut core.lost_tail
            && is_witness
        {
            lost.reports.insert(from, report);
        }
        if matches!(self.role, Role::PreCandidate(_)) && core.eligibility() == Eligibility::Never {
            self.become_follower(self.core.term, None);
        }
    }
}
