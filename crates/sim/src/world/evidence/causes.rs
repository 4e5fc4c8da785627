//! The record of everything that can explain a failure: which condition held on which server, and
//! until when.
//!
//! Events are recorded as they happen. Lasting conditions are evaluated on demand, and sampled on
//! each tick and whenever a fault changes them.
//!
//! An exemption for a whole run would hide the bugs that only produce errors or exits. So each new
//! kind of delay or loss must record its cause. Replication lag counts as a cause of delay, because
//! the progress checks bound it.
//!
//! Invariant: no cause is taken from a server's assessment of its own health. Roles and log
//! positions come from Raft, and other checks verify them.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Term};
use kvraft_raft::{RoleName, Status};
use kvraft_replica::LaneId;

use crate::{
    clock::RATE_PPM,
    wording::plain,
    world::{LANE_DELAY, World, host::server::Lanes},
};

/// The longest time for which a server relies on a measurement of its free space.
pub(crate) const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(3);

/// The longest time for which a server relies on a peer's measurement.
pub(crate) const REPORT_LIFETIME: Duration = Duration::from_secs(8);

/// A condition of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// The process is not running.
    Down,
    /// The process is paused, a lane or the disk hangs, or the clock's rate is off by over a tenth.
    Blocked,
    /// The disk operations of one step take more than a quarter of the election timeout.
    SlowDisk,
    /// A frame to or from this peer was lost or late, or their connection was closed.
    Link(MemberId),
    /// A frame to or from any peer was lost, or late by half an election timeout, or a connection
    /// was closed.
    LinkOutage,
    /// A frame to this server is late.
    LateFrame,
    /// The server has no leader that can serve requests, or its leader has changed.
    Leaderless,
    /// A client has asked this server to transfer its leadership.
    TransferRequested,
    /// The server's configuration has changed, or is not the committed one.
    Reconfiguring,
    /// The server is receiving or installing a snapshot.
    Snapshot,
    /// The process has received part of a snapshot, and has not applied up to its index.
    PartialSnapshot,
    /// A disk operation has failed.
    DiskFailure,
    /// The disk has injected damage, or the server lacks data.
    Damage,
    /// The disk's free space may be below the threshold for puts.
    LowSpace,
    /// The table is larger than the quota.
    OverQuota,
    /// The server has as many pending requests as it admits.
    QueueFull,
    /// The server has not applied the entries that it held, or that were committed, a tick ago.
    Lagging,
    /// The core is waiting for a disk operation.
    Reading,
}

impl Cause {
    /// The causes that delay a server or its input.
    const DELAYS: [Self; 3] = [Self::Blocked, Self::SlowDisk, Self::LateFrame];

    const SAMPLED: [Self; 11] = [
        Self::Down,
        Self::Blocked,
        Self::Leaderless,
        Self::Reconfiguring,
        Self::PartialSnapshot,
        Self::Damage,
        Self::LowSpace,
        Self::OverQuota,
        Self::QueueFull,
        Self::Lagging,
        Self::Reading,
    ];

    /// Whether this may cost a server its leader. Ordinary load on a healthy cluster never does.
    fn is_disruption(self) -> bool {
        !matches!(self, Self::OverQuota | Self::QueueFull | Self::Lagging | Self::Reading)
            && !matches!(self, Self::PartialSnapshot | Self::DiskFailure)
    }
}

/// A server's Raft state after a call of `Node::step`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RaftView {
    pub(crate) leader: Option<MemberId>,
    pub(crate) term: Term,
    pub(crate) transfer: Option<MemberId>,
    pub(crate) applied: Index,
    pub(crate) durable: Index,
    /// The index of the active configuration.
    pub(crate) configured: Index,
}

#[derive(Debug, Default)]
pub(in crate::world) struct Causes {
    /// The last time at which each cause held, or is known to hold.
    until: BTreeMap<(MemberId, Cause), Instant>,
    /// Each server's state before and after its last turn.
    views: BTreeMap<MemberId, [RaftView; 2]>,
    /// The index that each server must have applied by the next tick.
    due: BTreeMap<MemberId, Index>,
    /// The time of each server's last measurement of its disk, and the usable bytes then.
    measured: BTreeMap<MemberId, (Instant, u64)>,
    /// The times of each server's latest replies, of which its node may not have learned yet.
    replies: BTreeMap<MemberId, Vec<Instant>>,
    /// The index of the last snapshot of which each process has received a chunk.
    pub(in crate::world) snapshots: BTreeMap<MemberId, Index>,
    /// The failed disk operations of each process, up to its last step.
    failure_counts: BTreeMap<MemberId, u64>,
    /// The last time at which no server had been delayed for the lifetime of a report.
    calm_at: Instant,
}

impl World {
    /// The time that was `span` ago, or the start of the run.
    pub(crate) fn ago(&self, span: Duration) -> Instant {
        Instant::ZERO + self.now.since(Instant::ZERO).saturating_sub(span)
    }

    pub(crate) fn record_cause(&mut self, id: MemberId, cause: Cause) {
        self.record_cause_until(id, cause, self.now);
    }

    pub(crate) fn record_cause_until(&mut self, id: MemberId, cause: Cause, until: Instant) {
        let known = self.causes.until.entry((id, cause)).or_default();
        *known = until.max(*known);
    }

    /// Records a lasting condition if it holds now.
    pub(crate) fn sample_cause(&mut self, id: MemberId, cause: Cause) {
        if self.holds(id, cause) {
            self.record_cause(id, cause);
        }
    }

    /// Whether one of the causes has held on a server at any time from `since` on.
    pub(crate) fn has_cause(&self, id: MemberId, causes: &[Cause], since: Instant) -> bool {
        let has_held = |cause: &Cause| self.causes.until.get(&(id, *cause)) >= Some(&since);
        causes.iter().any(has_held) || causes.iter().any(|cause| self.holds(id, *cause))
    }

    /// Whether anything but load has affected a server or its links from `since` on.
    pub(crate) fn is_disrupted(&self, id: MemberId, since: Instant) -> bool {
        self.has_disruption(id, since, |_| true)
    }

    /// Like [`Self::is_disrupted`], but ignores short delays, for which no peer counts a server as
    /// unhealthy.
    pub(crate) fn may_seem_unhealthy(&self, id: MemberId, since: Instant) -> bool {
        self.has_disruption(id, since, |cause| !matches!(cause, Cause::Link(_) | Cause::LateFrame))
    }

    fn has_disruption(&self, id: MemberId, since: Instant, counts: fn(Cause) -> bool) -> bool {
        let mut known = self.causes.until.range((id, Cause::Down)..=(id, Cause::Reading));
        known.any(|((_, cause), until)| cause.is_disruption() && counts(*cause) && *until >= since)
            || self.has_cause(id, &[Cause::Down, Cause::Blocked, Cause::Damage], since)
    }

    /// The time of the oldest measurement or report that a server may still use, if each is valid
    /// for `lifetime`. They do not age while the server or its input is delayed.
    pub(crate) fn knowledge_since(&self, id: MemberId, lifetime: Duration) -> Instant {
        let is_held_up = self.has_cause(id, &Cause::DELAYS, self.ago(lifetime));
        let delay = if is_held_up { self.now.since(self.causes.calm_at) } else { Duration::ZERO };
        self.ago(lifetime + delay)
    }

    /// Whether a read that began at `since` may have met damage or a failing disk.
    pub(crate) fn had_disk_fault(&self, id: MemberId, since: Instant) -> bool {
        let since = self.knowledge_since(id, self.now.since(since) + MEASUREMENT_LIFETIME);
        // Loading outlasts the repair of the disk. `Progress` requires it to end.
        let is_loading = self.servers.lanes(id).is_some_and(|lanes| lanes.machine.is_loading());
        let since = if is_loading { Instant::ZERO } else { since };
        self.has_cause(id, &[Cause::Damage, Cause::DiskFailure], since)
    }

    /// A server's Raft state before and after its last turn.
    pub(crate) fn raft_views(&self, id: MemberId) -> [RaftView; 2] {
        self.causes.views.get(&id).copied().unwrap_or_default()
    }

    /// Lists a server's causes with their ages, for a violation's message.
    pub(crate) fn describe_causes(&self, id: MemberId) -> String {
        let known = self.causes.until.iter().filter(|((server, _), _)| *server == id);
        let ages =
            known.map(|((_, cause), at)| format!("{} {:.2?}", plain(&cause), self.now.since(*at)));
        format!("time since each cause on server {id}: {}", ages.collect::<Vec<_>>().join(", "))
    }

    /// The longest delay of a frame that does not count as late.
    pub(crate) fn frame_delay_max(&self) -> Duration {
        let network = &self.config.network;
        network.delay_min + network.delay_extra_mean * 6 + Duration::from_millis(2)
    }

    pub(crate) fn on_frame_lost(&mut self, from: MemberId, to: MemberId) {
        self.record_link_fault(from, to, self.now);
    }

    pub(crate) fn on_frame_scheduled(&mut self, from: MemberId, to: MemberId, arrival: Instant) {
        let delay = arrival.since(self.now);
        if delay <= self.frame_delay_max() {
            return;
        }
        self.record_cause_until(to, Cause::LateFrame, arrival);
        if delay > self.config.election_timeout / 2 {
            self.record_link_fault(from, to, arrival);
        } else {
            self.record_cause_until(from, Cause::Link(to), arrival);
            self.record_cause_until(to, Cause::Link(from), arrival);
        }
    }

    pub(in crate::world) fn record_link_fault(
        &mut self,
        one: MemberId,
        other: MemberId,
        until: Instant,
    ) {
        for (id, peer) in [(one, other), (other, one)] {
            self.record_cause_until(id, Cause::Link(peer), until);
            self.record_cause_until(id, Cause::LinkOutage, until);
        }
    }

    pub(in crate::world) fn record_step_causes(
        &mut self,
        id: MemberId,
        lane: LaneId,
        cost: Duration,
    ) {
        if !cost.is_zero() && cost * 4 > self.config.election_timeout {
            self.record_cause_until(id, Cause::SlowDisk, self.now + cost);
        }
        self.sample_cause(id, Cause::Damage);
        self.sample_cause(id, Cause::DiskFailure);
        self.causes.failure_counts.insert(id, self.servers[&id].disk.failure_count());
        if lane == LaneId::Table {
            self.sample_cause(id, Cause::OverQuota);
        }
    }

    pub(in crate::world) fn record_turn_causes(&mut self, status: &Status) {
        let Status { id, leader, term, transfer, applied, durable, .. } = *status;
        let configured = status.membership.index;
        let views = self.causes.views.entry(id).or_default();
        let before = views[1];
        *views = [before, RaftView { leader, term, transfer, applied, durable, configured }];
        if (before.leader, before.term, before.transfer) != (leader, term, transfer) {
            self.record_cause(id, Cause::Leaderless);
        }
        if before.configured != configured {
            self.record_cause(id, Cause::Reconfiguring);
        }
    }

    pub(in crate::world) fn record_start_causes(&mut self, id: MemberId) {
        self.causes.views.remove(&id);
        self.causes.snapshots.remove(&id);
        self.causes.failure_counts.remove(&id);
        self.record_cause(id, Cause::Down);
        self.sample_cause(id, Cause::OverQuota);
        self.record_measurement(id);
    }

    pub(in crate::world) fn record_reply_time(&mut self, id: MemberId) {
        let since = self.ago(LANE_DELAY);
        let replies = self.causes.replies.entry(id).or_default();
        replies.retain(|at| *at >= since);
        replies.push(self.now);
    }

    pub(in crate::world) fn record_measurement(&mut self, id: MemberId) {
        let usable_bytes = self.servers[&id].usable_bytes();
        let before = self.measured_bytes(id);
        if before.is_some_and(|it| it < usable_bytes.unwrap_or(u64::MAX)) {
            self.sample_cause(id, Cause::LowSpace);
        }
        match usable_bytes {
            Some(bytes) => self.causes.measured.insert(id, (self.now, bytes)),
            None => self.causes.measured.remove(&id),
        };
    }

    /// The usable bytes at a server's last measurement, if it may still rely on that.
    pub(in crate::world) fn measured_bytes(&self, id: MemberId) -> Option<u64> {
        let (at, bytes) = *self.causes.measured.get(&id)?;
        (at >= self.knowledge_since(id, MEASUREMENT_LIFETIME)).then_some(bytes)
    }

    pub(in crate::world) fn sample_causes(&mut self) {
        for id in self.server_ids() {
            Cause::SAMPLED.into_iter().for_each(|cause| self.sample_cause(id, cause));
            self.causes.due.insert(id, self.ledger.written(id).last().index.max(self.ledger.end()));
        }
        let since = self.ago(REPORT_LIFETIME + self.config.election_timeout);
        if !self.servers.keys().any(|id| self.has_cause(*id, &Cause::DELAYS, since)) {
            self.causes.calm_at = self.now;
        }
    }

    fn holds(&self, id: MemberId, cause: Cause) -> bool {
        let Some(server) = self.servers.get(&id) else { return cause == Cause::Down };
        let runs = |holds: &dyn Fn(&Lanes) -> bool| server.lanes.as_ref().is_some_and(holds);
        match cause {
            Cause::Down => !server.is_up(),
            Cause::Blocked => {
                LaneId::ALL.iter().any(|lane| server.is_blocked(*lane))
                    || server.clock.rate_ppm().abs_diff(RATE_PPM) > RATE_PPM / 10
            }
            Cause::Link(peer) => peer != id && !self.is_settled_link(id, peer, Duration::ZERO),
            Cause::Leaderless => !self.has_serving_leader(id),
            Cause::Reconfiguring => {
                self.ledger.members_of(id).0 != self.ledger.committed_members().0
            }
            Cause::PartialSnapshot => {
                self.causes.snapshots.get(&id) > Some(&self.raft_views(id)[1].applied)
            }
            Cause::DiskFailure => {
                server.disk.failure_count() > *self.causes.failure_counts.get(&id).unwrap_or(&0)
            }
            Cause::Damage => server.lacks_data() || server.has_flipped_records,
            Cause::LowSpace => self.is_short_of_space(id),
            Cause::OverQuota => {
                self.config.quota > 0
                    && runs(&|it| it.table.space().in_use_bytes > self.config.quota)
            }
            Cause::QueueFull => {
                let replies = self.causes.replies.get(&id).into_iter().flatten();
                let replied_count = replies.filter(|at| **at >= self.ago(LANE_DELAY)).count();
                server.tickets.len() + replied_count >= self.config.waiting_count_max
            }
            Cause::Lagging => self.causes.due.get(&id) > Some(&self.raft_views(id)[1].applied),
            Cause::Reading => {
                runs(&|it| it.busy[LaneId::Machine as usize] || it.busy[LaneId::Node as usize])
            }
            Cause::SlowDisk
            | Cause::LinkOutage
            | Cause::LateFrame
            | Cause::TransferRequested
            | Cause::Snapshot => false,
        }
    }

    /// Whether the leader that a server follows still leads, and has applied an entry of its term.
    fn has_serving_leader(&self, id: MemberId) -> bool {
        let [_, RaftView { leader: Some(leader), term, .. }] = self.raft_views(id) else {
            return false;
        };
        let [_, view] = self.raft_views(leader);
        self.servers.lanes(leader).is_some_and(|it| it.node.raft().role() == RoleName::Leader)
            && (view.term, view.transfer) == (term, None)
            && self.ledger.committed_entry(view.applied).is_some_and(|entry| entry.term == term)
    }
}
