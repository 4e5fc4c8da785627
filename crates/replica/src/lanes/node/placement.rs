//! Moves leadership to the voter with the highest leader priority.
//!
//! A priority is a local setting. A follower reports it to the leader periodically, unless it is
//! the default. A leader whose own priority is below the default requests reports from all voters.
//! A cluster without priorities therefore sends nothing.
//!
//! A local setting needs no new format and survives the replacement of a member, but the member
//! list does not show it.
//!
//! Invariants:
//! - leadership moves only to a strictly higher priority, so it cannot circulate;
//! - the target has reported without interruption that it is ready to lead, for
//!   `READY_ELECTION_TIMEOUTS * 2^n` election timeouts. `n` counts its recent terms as leader and
//!   the failed transfers to it, so a member that keeps failing causes ever fewer elections;
//! - priorities never affect votes, so safety does not depend on them.

use std::{cmp::Reverse, collections::BTreeMap};

use kvraft_base::{Instant, MemberId, Term};
use kvraft_raft::{Event, Input, LEADER_PRIORITY_DEFAULT};
use serde::{Deserialize, Serialize};

use super::{context::Context, ticket::Proposer};
use crate::messages::{ConnectionKind, Frame, LaneOutput, send};

/// How often a follower reports its priority to the leader. No timer is needed, because every
/// heartbeat causes a call of `Node::step`.
const REPORTS_PER_ELECTION_TIMEOUT: u32 = 4;

/// How long a follower's priority report stays valid. It is long enough to tolerate lost reports.
const REPORT_ELECTION_TIMEOUTS: u32 = 3;

/// The shortest time for which a voter must be ready before it receives leadership.
const READY_ELECTION_TIMEOUTS: u32 = 2;

/// The time for which a voter must be ready doubles with each of its recent attempts to lead, at
/// most this many times. That caps it at 128 election timeouts.
const DOUBLING_COUNT_MAX: u32 = 6;

/// The time after a voter's last attempt to lead at which its backoff ends.
const BACKOFF_ELECTION_TIMEOUTS: u32 = 600;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Placement {
    /// The last known leader and its term.
    leader: Option<(MemberId, Term)>,
    /// The latest report of each follower in that term; empty unless this server was the leader.
    reports: BTreeMap<MemberId, Report>,
    /// For each peer, the number of its recent attempts to lead, and when they expire.
    attempts: BTreeMap<MemberId, (u32, Instant)>,
    /// The target of this server's last leadership transfer. The transfer is already counted in
    /// `attempts`, so it is not counted again when the target becomes leader.
    target: Option<MemberId>,
    report_at: Instant,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Report {
    priority: u8,
    /// Since when the follower has continuously reported that it is ready to lead.
    ready_since: Option<Instant>,
    received_at: Instant,
}

impl Placement {
    pub(super) fn on_disconnected(&mut self, peer: MemberId) {
        self.reports.remove(&peer);
    }

    /// A follower's priority, as far as this server knows it as the leader.
    pub(super) fn priority_of(&self, peer: MemberId) -> u8 {
        self.reports.get(&peer).map_or(LEADER_PRIORITY_DEFAULT, |report| report.priority)
    }

    pub(super) fn on_priority(
        &mut self,
        cx: &Context,
        can_lead: bool,
        now: Instant,
        from: MemberId,
        (priority, is_ready): (u8, bool),
        out: &mut Vec<LaneOutput>,
    ) {
        // The leader's own report is a request for this server's priority.
        if cx.raft.leader() == Some(from) {
            return report_priority(cx, can_lead, from, out);
        }
        if cx.is_leading() && cx.raft.members().is_voter(from) {
            self.expire_reports(cx, now);
            let earlier = self.reports.get(&from);
            let since = earlier.and_then(|report| report.ready_since).unwrap_or(now);
            let report =
                Report { priority, ready_since: is_ready.then_some(since), received_at: now };
            self.reports.insert(from, report);
        }
    }

    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        can_lead: bool,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(leader) = cx.raft.leader() else { return };
        self.observe_leader(cx, now, leader);
        let priority = cx.raft.leader_priority();
        if priority != LEADER_PRIORITY_DEFAULT && now >= self.report_at {
            let interval = cx.raft.election_timeout() / REPORTS_PER_ELECTION_TIMEOUT;
            self.report_at = now + interval;
            if leader != cx.me {
                report_priority(cx, can_lead, leader, out);
            } else if priority < LEADER_PRIORITY_DEFAULT {
                // Voters with the default priority outrank this leader, but do not report on their
                // own.
                let voters = cx.raft.members().voters().iter().filter(|id| **id != cx.me);
                voters.for_each(|voter| report_priority(cx, can_lead, *voter, out));
            }
        }
        if leader == cx.me && !self.reports.is_empty() {
            self.expire_reports(cx, now);
            self.transfer_to_higher_priority(cx, now, out);
        }
    }

    /// The target for a leadership transfer whose request specifies no target: the up-to-date voter
    /// with the highest priority. `None` leaves the choice to Raft.
    pub(super) fn preferred_successor(&self, cx: &Context) -> Option<MemberId> {
        let reports = &self.reports;
        if reports.is_empty() {
            return None;
        }
        let is_ready = |id: &MemberId| reports.get(id).is_none_or(|it| it.ready_since.is_some());
        let voters = cx.raft.members().voters().iter().copied();
        let ready = voters.filter(|id| cx.raft.is_up_to_date(*id) && is_ready(id));
        ready.max_by_key(|id| self.priority_of(*id))
    }

    fn expire_reports(&mut self, cx: &Context, now: Instant) {
        let lifetime = cx.raft.election_timeout() * REPORT_ELECTION_TIMEOUTS;
        self.reports.retain(|_, report| now < report.received_at + lifetime);
    }

    fn observe_leader(&mut self, cx: &Context, now: Instant, leader: MemberId) {
        let current = Some((leader, cx.raft.hard_state().term));
        if self.leader == current {
            return;
        }
        self.leader = current;
        self.reports.clear();
        if self.target.take() != Some(leader) && leader != cx.me {
            self.count_attempt(cx, now, leader);
        }
    }

    fn count_attempt(&mut self, cx: &Context, now: Instant, peer: MemberId) {
        let expires_at = now + cx.raft.election_timeout() * BACKOFF_ELECTION_TIMEOUTS;
        let attempts = &mut self.attempts;
        let members = cx.raft.members();
        attempts.retain(|id, (_, expires_at)| now < *expires_at && members.contains(*id));
        let count = attempts.get(&peer).map_or(0, |(count, _)| *count);
        attempts.insert(peer, ((count + 1).min(DOUBLING_COUNT_MAX), expires_at));
    }

    /// The time from which leadership may move to `peer`; `None` if it is not ready.
    fn eligible_at(
        &self,
        cx: &Context,
        now: Instant,
        peer: MemberId,
        report: &Report,
    ) -> Option<Instant> {
        let attempts = self.attempts.get(&peer).filter(|(_, until)| now < *until);
        let doublings = attempts.map_or(0, |(count, _)| *count);
        let wait = cx.raft.election_timeout() * (READY_ELECTION_TIMEOUTS << doublings);
        Some(report.ready_since? + wait)
    }

    fn transfer_to_higher_priority(
        &mut self,
        cx: &mut Context,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let own = cx.raft.leader_priority();
        // Also consider voters that become eligible within one election timeout. Waiting for one
        // with a higher priority avoids a second transfer.
        let soon = now + cx.raft.election_timeout();
        let higher = self.reports.iter().filter(|(_, report)| report.priority > own);
        let candidates = higher.filter_map(|(peer, report)| {
            let at = self.eligible_at(cx, now, *peer, report).filter(|at| *at <= soon)?;
            cx.raft.is_up_to_date(*peer).then_some((report.priority, Reverse(at), *peer))
        });
        let Some((priority, Reverse(at), peer)) = candidates.max() else { return };
        // Transfer only after a report that arrived once the voter was eligible, since the voter
        // may have failed during its waiting period.
        if self.reports[&peer].received_at < at {
            return;
        }
        let status = cx.raft.own_status();
        if status.transfer.is_some() || status.membership.is_pending() {
            return;
        }
        self.count_attempt(cx, now, peer);
        self.target = Some(peer);
        self.reports.clear();
        out.push(LaneOutput::Event(Event::HigherPriorityFound { peer, priority }));
        let ticket = Proposer::StepDown.ticket();
        cx.raft.step(now, Input::Transfer { ticket, to: Some(peer) });
    }
}

fn report_priority(cx: &Context, is_ready: bool, to: MemberId, out: &mut Vec<LaneOutput>) {
    let priority = cx.raft.leader_priority();
    send(to, ConnectionKind::Control, &Frame::Priority { priority, is_ready }, out);
}
