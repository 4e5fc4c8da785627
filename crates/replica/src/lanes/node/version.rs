//! Raises the cluster version: the leader polls all members for the versions that they support.
//!
//! The leader polls in rounds while it supports a newer version than the cluster has. Once every
//! member of the active configuration, including learners, reports a newer version within one
//! round, the leader proposes the highest common one. Silent members are polled again within the
//! round, since frames may be lost. Responses from an earlier round, or from a connection that has
//! since closed, are discarded: the sender may now run an older build.
//!
//! A new cluster does not wait for founding members that were never started. If the cluster has had
//! only one leader, and that leader was never connected to a founder, then the founder has no
//! state. Such a founder is left out if a round ends without its response. If it later starts with
//! an older build, it exits and names the version that it needs. A member that was added later
//! always counts: it is about to start, possibly with an older build.
//!
//! Invariants:
//! - only a leader proposes a version, and only one that it supports and that all members, except
//!   the absent founders above, have reported in this round;
//! - nothing is sent once the cluster has the leader's newest version.
//!
//! Limitation: a member can be downgraded after it responds but before the version is raised. It
//! then exits when it applies the new version, and needs a build that supports the version.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Term};
use kvraft_kv::{Request, Versions};
use serde::{Deserialize, Serialize};

use super::{context::Context, greetings::Greetings, ticket::Proposer};
use crate::messages::{ConnectionKind, Frame, LaneOutput, Now, Round, send};

/// The number of times per round that unresponsive members are queried.
const POLLS_PER_ROUND: u32 = 10;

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
    /// The number of polling rounds since this process started.
    round: u64,
    /// The number of polls remaining in this round.
    polls_left: u32,
    /// The time of the next query or round.
    poll_at: Instant,
    /// The versions that each member reported in this round.
    reported: BTreeMap<MemberId, Versions>,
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
            polls_left: 0,
            poll_at: Instant::NEVER,
            reported: BTreeMap::new(),
            proposed: None,
        }
    }

    /// The cluster version of the applied state.
    pub(super) fn current(&self) -> u32 {
        self.current
    }

    /// Records the cluster version of the applied state.
    pub(super) fn on_version(&mut self, version: u32) {
        self.current = version;
        if self.proposed.is_some_and(|proposed| proposed <= version) {
            self.end_round();
        }
    }

    /// Discards the versions that the peer reported, because it may reconnect with a different
    /// build.
    pub(super) fn on_disconnected(&mut self, peer: MemberId) {
        self.reported.remove(&peer);
    }

    /// Handles a rejected proposal. The next round retries.
    pub(super) fn on_refused(&mut self) {
        self.end_round();
    }

    /// Discards the round's responses, which are either used or stale.
    fn end_round(&mut self) {
        self.proposed = None;
        self.polls_left = 0;
        self.reported.clear();
    }

    pub(super) fn deadline(&self) -> Instant {
        if self.is_raising() { self.poll_at } else { Instant::NEVER }
    }

    fn is_raising(&self) -> bool {
        self.term.is_some() && self.current < self.known.newest && self.proposed.is_none()
    }

    /// The highest version that all `members` support, if it exceeds the cluster version.
    fn agreed(&self, members: &BTreeSet<MemberId>) -> Option<u32> {
        let reported: Option<Vec<Versions>> =
            members.iter().map(|id| self.reported.get(id).copied()).collect();
        let reported = reported?;
        let least = reported.iter().map(|versions| versions.newest).min()?;
        let is_known = reported.iter().all(|versions| versions.supports(least));
        (self.current < least && is_known).then_some(least)
    }

    /// Starts a round when one is due, and raises the version when all members support a newer one.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        greetings: &Greetings,
        now: Now,
        out: &mut Vec<LaneOutput>,
    ) {
        // A leader whose state is missing does not know the cluster version.
        let leads = cx.is_leading() && !cx.raft.is_state_missing();
        let term = leads.then(|| cx.raft.hard_state().term);
        if self.term != term {
            self.end_round();
            // Poll the members soon, because clients of a new cluster may be waiting for features
            // of the newest version.
            self.term = term;
            self.poll_at = now.instant + self.interval / POLLS_PER_ROUND;
        }
        if !self.is_raising() {
            return;
        }
        if self.poll_at <= now.instant {
            self.poll_members(cx, now.instant, out);
        }
        // Add this server explicitly: a leader that removes itself is no longer a member, but leads
        // until the removal is committed.
        let mut asked = cx.raft.members().ids();
        asked.insert(cx.me);
        if self.polls_left == 0 && cx.raft.leads_from_the_beginning() {
            asked.retain(|id| !self.is_absent_founder(cx, greetings, *id));
        }
        if let Some(version) = self.agreed(&asked) {
            let known = self.known;
            assert!(known.supports(version), "the leader supports the version it proposes");
            self.proposed = Some(version);
            cx.propose_as_leader(now, Proposer::Version, Request::RaiseVersion { version });
        }
    }

    /// Whether `member` is an initial member with which this process has had no contact. Meaningful
    /// only on the cluster's first leader, since an earlier leader could have sent entries to
    /// `member`.
    fn is_absent_founder(&self, cx: &Context, greetings: &Greetings, member: MemberId) -> bool {
        let is_known = member == cx.me
            || self.reported.contains_key(&member)
            || greetings.has_met(member)
            || cx.unreachable.contains(&member);
        cx.bootstrap.contains(member) && !is_known
    }

    /// Asks the members that have not responded in this round for their supported versions. If the
    /// round is over, starts a new one and asks all members.
    fn poll_members(&mut self, cx: &Context, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.polls_left == 0 {
            self.round += 1;
            self.polls_left = POLLS_PER_ROUND;
            // A member may have restarted with another build, so earlier responses no longer count.
            self.reported = [(cx.me, self.known)].into();
        }
        self.polls_left -= 1;
        self.poll_at = now + self.interval / POLLS_PER_ROUND;
        // Round numbers restart with the process, so the incarnation identifies stale responses.
        let round = Round { incarnation: cx.incarnation, number: self.round };
        for to in cx.raft.members().ids().iter().filter(|id| !self.reported.contains_key(id)) {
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
        let versions = self.known;
        send(from, ConnectionKind::Control, &Frame::Versions { round, versions }, out);
    }

    pub(super) fn on_versions(
        &mut self,
        cx: &Context,
        from: MemberId,
        round: Round,
        versions: Versions,
    ) {
        if round == (Round { incarnation: cx.incarnation, number: self.round }) {
            self.reported.insert(from, versions);
        }
    }
}
