//! Decides whether a server that is stalled, short of disk space or cut off gives up leadership and
//! [redirects](crate::policy::redirect) its clients.
//!
//! The decision depends on the health of the other members. While any member is degraded, every
//! member that knows of it broadcasts its own [`Health`] once a second. A healthy cluster sends
//! nothing.
//!
//! A degraded minority that kept leadership would block a healthy majority. The cost of continuing
//! without it is that a full voter falls behind, and cannot replace another one that fails.
//!
//! Invariants:
//! - leadership moves only to a voter that has recently reported itself healthy, so a fault that
//!   hits all servers does not pass leadership around;
//! - a leader that no other server can replace keeps serving its clients;
//! - a silent member, such as one that runs an older build, is not counted on for the quorum.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId};
use kvraft_raft::Input;
use serde::{Deserialize, Serialize};

use super::{
    context::Context,
    placement::Placement,
    stall::{Stall, timeout_unit},
    ticket::Proposer,
};
use crate::messages::{ConnectionKind, Frame, Health, LaneOutput, send};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a peer's health report stays valid. It tolerates three lost reports in a row.
const REPORT_TIME_TO_LIVE: Duration = Duration::from_secs(4);

/// The time without a leader until a member is [`Health::Leaderless`]. It outlasts an ordinary
/// election.
const LEADERLESS_TIMEOUT_UNITS: u32 = 3;

/// The delay between attempts to transfer leadership. A failing transfer blocks proposals for one
/// election timeout, so attempts must not follow each other directly.
const TRANSFER_RETRY_ELECTION_TIMEOUTS: u32 = 3;

/// The reason why a server redirects its clients, and fails its readiness checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailability {
    /// The server makes no progress, and is not needed as the leader.
    Stalled(Stall),
    /// The server has reached no leader for longer than an election takes. A lost quorum looks the
    /// same, so it rejects only the requests that their clients would retry.
    CutOff,
}

/// This server's contact with a leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum LeaderContact {
    #[default]
    Reachable,
    /// An election or a reconnect may restore the contact until this time.
    Awaited(Instant),
    CutOff,
}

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
    leader_contact: LeaderContact,
    /// The target of the last leadership transfer, and the earliest time for another attempt.
    last_transfer: Option<(MemberId, Instant)>,
    /// The configuration index of the leader's last [`Frame::NeededForQuorum`], and its expiry.
    needed: Option<(Index, Instant)>,
}

impl ClusterHealth {
    pub(super) fn deadline(&self) -> Instant {
        let report_at = self.reported.map_or(Instant::NEVER, |(_, repeat_at)| repeat_at);
        match self.leader_contact {
            LeaderContact::Awaited(until) => report_at.min(until),
            LeaderContact::Reachable | LeaderContact::CutOff => report_at,
        }
    }

    fn of(&self, peer: MemberId) -> Option<Health> {
        self.peers.get(&peer).map(|(health, _)| *health)
    }

    pub(super) fn unavailability(
        &self,
        cx: &Context,
        stall: Option<Stall>,
    ) -> Option<Unavailability> {
        let redirects = |stall: &Stall| match stall {
            _ if cx.is_leading() => false,
            // This server still applies entries, so it keeps serving unless another voter is
            // healthy.
            Stall::Table => self.healthy_voters(cx).next().is_some(),
            _ => true,
        };
        let cut_off = self.is_cut_off().then_some(Unavailability::CutOff);
        stall.filter(redirects).map(Unavailability::Stalled).or(cut_off)
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.leader_contact == LeaderContact::CutOff
    }

    pub(super) fn observe_leader(&mut self, cx: &Context, now: Instant) {
        let is_reachable = cx.raft.leader().is_some_and(|leader| !cx.unreachable.contains(&leader));
        self.leader_contact = match self.leader_contact {
            _ if is_reachable => LeaderContact::Reachable,
            // The other members begin their election within half a timeout, and need far less
            // than one for it.
            LeaderContact::Reachable => {
                LeaderContact::Awaited(now + timeout_unit(cx.raft.election_timeout()) * 3 / 2)
            }
            LeaderContact::Awaited(until) if now < until => LeaderContact::Awaited(until),
            LeaderContact::Awaited(_) | LeaderContact::CutOff => LeaderContact::CutOff,
        };
    }

    /// Whether the healthy voters are too few to commit without this server, in its own
    /// configuration or in a different one that the leader has.
    pub(super) fn is_needed_for_quorum(&self, cx: &Context) -> bool {
        let is_available = |voter| match self.of(voter) {
            _ if voter == cx.me || cx.unreachable.contains(&voter) => false,
            Some(health) => health == Health::Healthy,
            None => !self.are_reports_complete,
        };
        let members = cx.raft.members();
        self.needed.is_some_and(|(index, _)| index != cx.raft.own_status().membership.index)
            || (members.is_voter(cx.me) && !members.is_quorum(is_available))
    }

    pub(super) fn on_needed_for_quorum(
        &mut self,
        cx: &Context,
        now: Instant,
        from: MemberId,
        configured: Index,
    ) {
        if cx.raft.leader() == Some(from) {
            self.needed = Some((configured, now + REPORT_TIME_TO_LIVE));
        }
    }

    /// Notifies the degraded voters if the others are too few to commit. A follower that drops
    /// entries cannot determine this itself, because it also misses membership changes.
    fn notify_needed_voters(&self, cx: &Context, now: Instant, out: &mut Vec<LaneOutput>) {
        let members = cx.raft.members();
        let is_degraded = |voter| self.of(voter).is_some_and(Health::is_degraded);
        let is_available =
            |voter| voter == cx.me || (!is_degraded(voter) && cx.raft.is_responding(voter, now));
        if cx.is_leading() && !members.is_quorum(is_available) {
            let configured = cx.raft.own_status().membership.index;
            for to in self.peers.keys().filter(|id| members.is_voter(**id) && is_degraded(**id)) {
                send(*to, ConnectionKind::Control, &Frame::NeededForQuorum { configured }, out);
            }
        }
    }

    /// Whether a peer is connected and has recently reported its health.
    pub(super) fn reports_health(&self, cx: &Context, peer: MemberId) -> bool {
        self.of(peer).is_some() && !cx.unreachable.contains(&peer)
    }

    pub(super) fn degraded_peers(&self) -> impl Iterator<Item = MemberId> {
        self.peers.keys().copied().filter(|peer| self.of(*peer).is_some_and(Health::is_degraded))
    }

    fn healthy_voters(&self, cx: &Context) -> impl Iterator<Item = MemberId> {
        let is_healthy = |voter: &MemberId| self.of(*voter) == Some(Health::Healthy);
        self.peers.keys().copied().filter(|id| cx.raft.members().is_voter(*id)).filter(is_healthy)
    }

    pub(super) fn on_report(&mut self, cx: &Context, now: Instant, from: MemberId, health: Health) {
        if cx.raft.knows(from) {
            self.peers.insert(from, (health, now + REPORT_TIME_TO_LIVE));
        }
    }

    /// Reports this server's health, and gives up leadership if it is degraded.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        placement: &Placement,
        stall: Option<Stall>,
        is_disk_low: bool,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.observe_leader(cx, now);
        let own = self.update_own_health(cx, stall, is_disk_low, now);
        self.report_health(cx, now, own, out);
        let gives_up_leadership = match own {
            // A hung journal needs no transfer: Raft replaces such a leader before the stall is
            // detected here.
            Health::Stalled => stall != Some(Stall::Journal),
            Health::DiskLow => !self.is_needed_for_quorum(cx),
            Health::Healthy | Health::Leaderless => false,
        };
        if gives_up_leadership && cx.is_leading() {
            self.transfer_to_healthy_voter(cx, placement, now);
        }
    }

    fn update_own_health(
        &mut self,
        cx: &Context,
        stall: Option<Stall>,
        is_disk_low: bool,
        now: Instant,
    ) -> Health {
        let has_lasted =
            |since: Option<Instant>, time| since.is_some_and(|at| now.since(at) >= time);
        let since = self.leaderless_since.unwrap_or(now);
        self.leaderless_since = (!cx.raft.knows_leader()).then_some(since);
        let timeout = timeout_unit(cx.raft.election_timeout()) * LEADERLESS_TIMEOUT_UNITS;
        let own = if stall.is_some() {
            Health::Stalled
        } else if is_disk_low {
            Health::DiskLow
        } else if has_lasted(self.leaderless_since, timeout) {
            Health::Leaderless
        } else {
            Health::Healthy
        };
        self.degraded_since = own.is_degraded().then_some(self.degraded_since.unwrap_or(now));
        // Peers may report only in response to this server's report, so their silence means nothing
        // at first.
        self.are_reports_complete = has_lasted(self.degraded_since, REPORT_TIME_TO_LIVE);
        own
    }

    fn report_health(
        &mut self,
        cx: &Context,
        now: Instant,
        own: Health,
        out: &mut Vec<LaneOutput>,
    ) {
        // A healthy cluster sends no reports. Once any member is degraded, all repeat theirs,
        // because reports expire.
        let is_any_degraded =
            own.is_degraded() || self.peers.values().any(|(health, _)| health.is_degraded());
        let is_due = match self.reported {
            None => is_any_degraded,
            Some((reported, repeat_at)) => reported != own || (is_any_degraded && now >= repeat_at),
        };
        if is_due {
            self.reported = Some((own, now + REPORT_INTERVAL));
            cx.broadcast(&Frame::Health(own), out);
            self.notify_needed_voters(cx, now, out);
        }
        if !is_any_degraded {
            self.reported = None;
        }
    }

    fn transfer_to_healthy_voter(&mut self, cx: &mut Context, placement: &Placement, now: Instant) {
        let last = self.last_transfer;
        if last.is_some_and(|(_, retry_at)| now < retry_at) {
            return;
        }
        let candidates = self.healthy_voters(cx).filter(|voter| cx.raft.is_up_to_date(*voter));
        // Prefers another voter to the previous target, since that transfer may have failed.
        let was_tried = |voter: &MemberId| last.is_some_and(|(target, _)| target == *voter);
        let rank = |voter: &MemberId| {
            (was_tried(voter), cx.is_outgoing_voter(*voter), Reverse(placement.priority_of(*voter)))
        };
        let Some(target) = candidates.min_by_key(rank) else { return };
        let retry_at = now + cx.raft.election_timeout() * TRANSFER_RETRY_ELECTION_TIMEOUTS;
        self.last_transfer = Some((target, retry_at));
        cx.raft
            .step(now, Input::Transfer { ticket: Proposer::StepDown.ticket(), to: Some(target) });
    }

    pub(super) fn expire_reports(&mut self, now: Instant) {
        self.peers.retain(|_, (_, expires_at)| now < *expires_at);
        self.needed.take_if(|(_, expires_at)| *expires_at <= now);
    }
}
