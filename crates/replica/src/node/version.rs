//! How the cluster version is raised: the leader asks all members what they know.
//!
//! The leader asks in rounds for as long as it knows a newer version than the cluster has. A round
//! in which every member of the configuration in force has said that it knows one, learners too,
//! ends with an entry that raises the version to that. Within a round it asks again and again who
//! has not answered, since a question or an answer may get lost. What was said in an earlier round,
//! or over a connection that has closed since, does not count: its sender may run an older build by
//! now.
//!
//! A new cluster does not wait for founding members that were never started: if only this leader
//! has ever sent entries, and it was never connected to a founder, that founder has no state of any
//! version. It is left out when a round ends without its response. If it later starts with an older
//! build, it exits and names the version that it needs. A member that was added later always counts:
//! it is about to start, possibly with an older build.
//!
//! Invariants:
//! - an entry that raises the version is proposed only by a leader, and only to a version that it
//!   knows and that all members of the configuration in force, but for those above, have said to
//!   know in this round;
//! - in a cluster that has the newest version that its leader knows nothing is asked.
//!
//! What it lacks: a promise of a member not to change its build between its answer and the entry.
//! One that does stops when it applies the entry, and needs a build that knows the version.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Term};
use kvraft_kv::{Request, Versions};
use serde::{Deserialize, Serialize};

use super::Node;
use crate::{
    frame::{Frame, Round},
    lane_output::{ConnectionKind, LaneOutput, Now},
    outgoing::send,
    ticket::Proposer,
};

/// The number of times per round that unresponsive members are queried.
const ASKS_OF_A_ROUND: u32 = 10;

/// The state of the leader's version queries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct VersionRounds {
    /// The versions that this server supports.
    known: Versions,
    /// The duration of a round.
    interval: Duration,
    /// The cluster version of the applied state.
    current: u32,
    /// The term in which this server leads.
    term: Option<Term>,
    /// The number of rounds in this incarnation.
    round: u64,
    /// The queries remaining in this round.
    asks_left: u32,
    /// The time of the next query or round.
    ask_at: Instant,
    /// The versions that each member reported in this round.
    said: BTreeMap<MemberId, Versions>,
    /// The version that this leader has proposed in this term.
    proposed: Option<u32>,
}

impl VersionRounds {
    pub(super) fn new(known: Versions, interval: Duration, current: u32) -> Self {
        Self {
            known,
            interval,
            current,
            term: None,
            round: 0,
            asks_left: 0,
            ask_at: Instant::NEVER,
            said: BTreeMap::new(),
            proposed: None,
        }
    }

    /// Records the cluster version of the applied state.
    pub(super) fn on_version(&mut self, version: u32) {
        self.current = version;
        if self.proposed.is_some_and(|proposed| proposed <= version) {
            self.end_round();
        }
    }

    /// Discards the peer's response, because a different process may connect next.
    pub(super) fn on_disconnected(&mut self, peer: MemberId) {
        self.said.remove(&peer);
    }

    /// Handles a rejected proposal. The next round retries.
    pub(super) fn on_refused(&mut self) {
        self.end_round();
    }

    /// Discards the round's responses, which are either used or stale.
    fn end_round(&mut self) {
        self.proposed = None;
        self.asks_left = 0;
        self.said.clear();
    }

    pub(super) fn deadline(&self) -> Instant {
        if self.is_raising() { self.ask_at } else { Instant::NEVER }
    }

    fn is_raising(&self) -> bool {
        self.term.is_some() && self.current < self.known.newest && self.proposed.is_none()
    }

    /// The highest version that all `members` support, if it exceeds the cluster version.
    fn agreed(&self, members: &BTreeSet<MemberId>) -> Option<u32> {
        let said: Option<Vec<Versions>> =
            members.iter().map(|id| self.said.get(id).copied()).collect();
        let said = said?;
        let least = said.iter().map(|versions| versions.newest).min()?;
        let is_known = said.iter().all(|versions| versions.supports(least));
        (self.current < least && is_known).then_some(least)
    }
}

impl Node {
    /// Starts a round when one is due, and raises the version when all members support a newer one.
    pub(super) fn tick_version(&mut self, now: Now, out: &mut Vec<LaneOutput>) {
        // A leader whose state is missing does not know the cluster version.
        let leads = self.is_leading() && !self.raft.is_state_missing();
        let term = leads.then(|| self.raft.hard_state().term);
        if self.version_rounds.term != term {
            let it = &mut self.version_rounds;
            it.end_round();
            // Start soon, because clients of a new cluster may be waiting for features of the
            // newest version.
            (it.term, it.ask_at) = (term, now.instant + it.interval / ASKS_OF_A_ROUND);
        }
        if !self.version_rounds.is_raising() {
            return;
        }
        if self.version_rounds.ask_at <= now.instant {
            self.ask(now.instant, out);
        }
        // A removed leader keeps leading until its removal is committed, but is no longer among the
        // members.
        let mut asked = self.raft.members().ids();
        asked.insert(self.me);
        if self.version_rounds.asks_left == 0 && self.raft.leads_from_the_beginning() {
            asked.retain(|id| !self.is_absent_founder(*id));
        }
        if let Some(version) = self.version_rounds.agreed(&asked) {
            let known = self.version_rounds.known;
            assert!(known.supports(version), "a leader raises to a version that it knows");
            self.version_rounds.proposed = Some(version);
            self.propose_as_leader(now, Proposer::Version, Request::RaiseVersion { version });
        }
    }

    /// Whether this process has had no contact with a founding member. The first leader of a
    /// cluster has no earlier process that could have sent it entries.
    fn is_absent_founder(&self, member: MemberId) -> bool {
        let is_known = member == self.me
            || self.version_rounds.said.contains_key(&member)
            || self.greetings.has_met(member)
            || self.unreachable.contains(&member);
        self.bootstrap.contains(member) && !is_known
    }

    /// Queries the members that have not responded in this round, or starts a new round with all of
    /// them.
    fn ask(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        let it = &mut self.version_rounds;
        if it.asks_left == 0 {
            it.round += 1;
            it.asks_left = ASKS_OF_A_ROUND;
            it.said = [(self.me, it.known)].into();
        }
        it.asks_left -= 1;
        it.ask_at = now + it.interval / ASKS_OF_A_ROUND;
        let round = Round { incarnation: self.incarnation, number: it.round };
        for to in self.raft.members().ids().iter().filter(|id| !it.said.contains_key(id)) {
            send(*to, ConnectionKind::Control, &Frame::VersionsWanted { round }, out);
        }
    }

    /// Responds to a leader's query with the versions that this server supports.
    pub(super) fn on_versions_wanted(
        &self,
        from: MemberId,
        round: Round,
        out: &mut Vec<LaneOutput>,
    ) {
        let versions = self.version_rounds.known;
        send(from, ConnectionKind::Control, &Frame::Versions { round, versions }, out);
    }

    /// Records a member's supported versions.
    pub(super) fn on_versions(&mut self, from: MemberId, round: Round, versions: Versions) {
        let it = &mut self.version_rounds;
        if round == (Round { incarnation: self.incarnation, number: it.round }) {
            it.said.insert(from, versions);
        }
    }
}
