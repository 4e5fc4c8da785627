//! Decides whether a server that is stalled or short of disk space steps aside, by giving up
//! leadership and rejecting client requests.
//!
//! The decision depends on the health of the other members. While any member is degraded, every
//! member that knows of it broadcasts its own [`Health`] once a second. A healthy cluster sends
//! nothing.
//!
//! Invariants:
//! - leadership moves only to a voter that has recently reported itself healthy, so a fault that
//!   hits all servers does not pass leadership around;
//! - a leader that no other server can replace keeps serving its clients;
//! - a silent member, such as one that runs an older build, is not counted on for the quorum.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId};
use kvraft_raft::Input;
use serde::{Deserialize, Serialize};

use super::{
    Node,
    stall::{Stall, timeout_unit},
};
use crate::{
    lanes::node::ticket::Proposer,
    messages::{ConnectionKind, Frame, Health, LaneOutput, send},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a peer's health report stays valid. It tolerates three lost reports in a row.
const REPORT_TIME_TO_LIVE: Duration = Duration::from_secs(4);

/// The time without a leader until a member is [`Health::Leaderless`]. It outlasts an ordinary
/// election.
const LEADERLESS_TIMEOUT_UNITS: u32 = 3;

/// The delay between attempts to transfer leadership. A failing transfer blocks proposals for one
/// election timeout, so attempts must not follow each other directly.
const TRANSFER_RETRY_ELECTION_TIMEOUTS: u32 = 3;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ClusterHealth {
    /// The latest report of each peer, and when it expires.
    peers: BTreeMap<MemberId, (Health, Instant)>,
    /// The health that this server last broadcast, and when to repeat it; `None` while no member is
    /// degraded.
    reported: Option<(Health, Instant)>,
    degraded_since: Option<Instant>,
    /// Whether this server has been degraded long enough for every live peer to have reported.
    are_reports_complete: bool,
    leaderless_since: Option<Instant>,
    /// The target of the last leadership transfer, and the earliest time for another attempt.
    last_transfer: Option<(MemberId, Instant)>,
}

impl ClusterHealth {
    pub(super) fn deadline(&self) -> Instant {
        self.reported.map_or(Instant::NEVER, |(_, repeat_at)| repeat_at)
    }

    fn of(&self, peer: MemberId) -> Option<Health> {
        self.peers.get(&peer).map(|(health, _)| *health)
    }
}

impl Node {
    /// Whether this server is stalled and its clients should move to another server. The node then
    /// rejects writes and linearizable reads, and the server must end all client streams.
    #[must_use]
    pub fn is_stepping_aside(&self) -> bool {
        match self.stall() {
            None => false,
            Some(_) if self.is_leading() => false,
            // This server still applies entries, so it keeps serving unless another voter is
            // healthy.
            Some(Stall::Table) => self.healthy_voters().next().is_some(),
            Some(_) => true,
        }
    }

    /// Whether the healthy voters are too few to commit without this server.
    pub(super) fn is_needed_for_quorum(&self) -> bool {
        let is_available = |voter| match self.health.of(voter) {
            _ if voter == self.me || self.unreachable.contains(&voter) => false,
            Some(health) => health == Health::Healthy,
            None => !self.health.are_reports_complete,
        };
        let members = self.raft.members();
        members.is_voter(self.me) && !members.is_quorum(is_available)
    }

    /// Whether a peer is connected and has recently reported its health.
    pub(super) fn reports_health(&self, peer: MemberId) -> bool {
        self.health.of(peer).is_some() && !self.unreachable.contains(&peer)
    }

    fn healthy_voters(&self) -> impl Iterator<Item = MemberId> {
        let is_healthy = |voter: &MemberId| self.health.of(*voter) == Some(Health::Healthy);
        self.raft.members().voters().iter().copied().filter(is_healthy)
    }

    pub(super) fn on_peer_health(&mut self, now: Instant, from: MemberId, health: Health) {
        if self.raft.members().contains(from) {
            self.health.peers.insert(from, (health, now + REPORT_TIME_TO_LIVE));
        }
    }

    pub(super) fn tick_health(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        self.health.peers.retain(|_, (_, expires_at)| now < *expires_at);
        self.update_disk_policy(now, out);
        self.detect_stall(now);
        let own = self.update_own_health(now);
        self.report_health(now, own, out);
        let gives_up_leadership = match own {
            // A hung journal needs no transfer: Raft replaces such a leader before the stall is
            // detected here.
            Health::Stalled => self.stall() != Some(Stall::Journal),
            Health::DiskLow => !self.is_needed_for_quorum(),
            Health::Healthy | Health::Leaderless => false,
        };
        if gives_up_leadership && self.is_leading() {
            self.transfer_to_healthy_voter(now);
        }
    }

    fn update_own_health(&mut self, now: Instant) -> Health {
        let has_lasted =
            |since: Option<Instant>, time| since.is_some_and(|at| now.since(at) >= time);
        let since = self.health.leaderless_since.unwrap_or(now);
        self.health.leaderless_since = (!self.raft.knows_leader()).then_some(since);
        let timeout = timeout_unit(self.raft.election_timeout()) * LEADERLESS_TIMEOUT_UNITS;
        let own = if self.stall().is_some() {
            Health::Stalled
        } else if self.is_disk_low() {
            Health::DiskLow
        } else if has_lasted(self.health.leaderless_since, timeout) {
            Health::Leaderless
        } else {
            Health::Healthy
        };
        let health = &mut self.health;
        health.degraded_since = own.is_degraded().then_some(health.degraded_since.unwrap_or(now));
        health.are_reports_complete = has_lasted(health.degraded_since, REPORT_TIME_TO_LIVE);
        own
    }

    fn report_health(&mut self, now: Instant, own: Health, out: &mut Vec<LaneOutput>) {
        let state = &mut self.health;
        let is_any_degraded =
            own.is_degraded() || state.peers.values().any(|(health, _)| health.is_degraded());
        let is_due = match state.reported {
            None => is_any_degraded,
            Some((reported, repeat_at)) => reported != own || (is_any_degraded && now >= repeat_at),
        };
        if is_due {
            state.reported = Some((own, now + REPORT_INTERVAL));
            for to in self.raft.members().ids().into_iter().filter(|id| *id != self.me) {
                send(to, ConnectionKind::Control, &Frame::Health(own), out);
            }
        }
        if !is_any_degraded {
            state.reported = None;
        }
    }

    fn transfer_to_healthy_voter(&mut self, now: Instant) {
        let last = self.health.last_transfer;
        if last.is_some_and(|(_, retry_at)| now < retry_at) {
            return;
        }
        let candidates = self.healthy_voters().filter(|voter| self.raft.is_up_to_date(*voter));
        // Prefers another voter to the previous target, since that transfer may have failed.
        let was_tried = |voter: &MemberId| last.is_some_and(|(target, _)| target == *voter);
        let rank =
            |voter: &MemberId| (was_tried(voter), Reverse(self.placement.priority_of(*voter)));
        let Some(target) = candidates.min_by_key(rank) else { return };
        let retry_at = now + self.raft.election_timeout() * TRANSFER_RETRY_ELECTION_TIMEOUTS;
        self.health.last_transfer = Some((target, retry_at));
        self.raft
            .step(now, Input::Transfer { ticket: Proposer::StepDown.ticket(), to: Some(target) });
    }
}
