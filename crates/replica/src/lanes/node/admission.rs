//! Admission control: decides which requests this server accepts, and whether it is fit to lead.
//!
//! Each source of a restriction owns its state. This module holds the decisions that need several
//! of them, and the order in which they are updated.

use bytes::Bytes;
use kvraft_base::{Index, Instant};
use kvraft_kv::Versions;

use super::{
    context::Context,
    deletions::{Decision, DeletionLimits, own_limit},
    disk_space::DiskSpace,
    greetings::Greetings,
    health::{ClusterHealth, Unavailability},
    limits::LimitReports,
    options::NodeOptions,
    placement::Placement,
    stall::{Stall, StallDetector, Work},
    version::VersionRounds,
};
use crate::{
    lanes::transient::{TransientState, TransientStates},
    messages::LaneOutput,
};

#[derive(Clone, Debug)]
pub(super) struct Admission {
    pub(super) version: VersionRounds,
    pub(super) limits: LimitReports,
    pub(super) disk: DiskSpace,
    pub(super) deletions: DeletionLimits,
    pub(super) stalls: StallDetector,
    pub(super) health: ClusterHealth,
}

impl Admission {
    pub(super) fn new(options: &NodeOptions, versions: Versions, version: u32) -> Self {
        Self {
            version: VersionRounds::new(versions, options.version_interval, version),
            limits: LimitReports::new(version),
            disk: DiskSpace::new(options.reserve_size_bytes),
            deletions: DeletionLimits::default(),
            stalls: StallDetector::default(),
            health: ClusterHealth::default(),
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.version.deadline().min(self.disk.deadline()).min(self.health.deadline())
    }

    /// Reassesses this server's condition. The peers' health determines the disk's mode, which can
    /// cause a stall, which determines this server's health.
    pub(super) fn reassess(
        &mut self,
        cx: &mut Context,
        placement: &Placement,
        checkpointed: Index,
        is_receiving_snapshot: bool,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.health.expire_reports(now);
        self.disk.update_mode(cx, &self.health, now, out);
        self.deletions.update(cx, own_limit(cx, &self.disk, self.version.current()), now, out);
        let is_dropping_entries = self.disk.is_falling_behind();
        let work = Work { checkpointed, is_receiving_snapshot, is_dropping_entries };
        self.stalls.tick(cx, now, work);
        self.health.tick(cx, placement, self.stalls.current(), self.disk.is_low(), now, out);
    }

    /// Renews this server's reports to its peers, since its disk is responding.
    pub(super) fn on_disk_sampled(
        &mut self,
        cx: &Context,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.disk.on_sampled(cx, &self.health, now, out);
        self.deletions.renew(cx, own_limit(cx, &self.disk, self.version.current()), now, out);
    }

    /// Whether this server could win an election and then serve clients.
    pub(super) fn can_lead(&self, cx: &Context, greetings: &Greetings) -> bool {
        cx.raft.can_take_over()
            && self.stalls.current().is_none()
            && !self.disk.is_low()
            && !cx.is_overloaded()
            && cx.raft.members().is_quorum(|id| id == cx.me || greetings.is_connected(cx, id))
    }

    pub(super) fn unavailability(&self, cx: &Context) -> Option<Unavailability> {
        self.health.unavailability(cx, self.stalls.current())
    }

    /// Whether to reject requests because this server is stalled and another server is the leader.
    /// They would only time out here.
    pub(super) fn rejects_as_stalled(&self, cx: &Context) -> bool {
        let is_stalled = cx.raft.disk_hangs()
            || matches!(self.unavailability(cx), Some(Unavailability::Stalled(_)));
        is_stalled && cx.raft.knows_leader() && !cx.is_leading()
    }

    /// Whether a new command must wait for the state machine, the journal or the next leader.
    pub(super) fn is_busy(&self, cx: &Context, command: &Bytes) -> bool {
        cx.is_overloaded()
            || self.disk.exceeds_reserve_file(cx)
            || self.disk.awaits_successor(cx, &self.health, command)
    }

    /// See [`DiskSpace::lacks_room_for`].
    pub(super) fn lacks_room_for(&self, cx: &Context, command: &Bytes) -> bool {
        self.disk.lacks_room_for(cx, &self.health, command)
    }

    pub(super) fn decide_deletion(&self, cx: &Context) -> Decision {
        let version = self.version.current();
        self.deletions.decide(cx, &self.health, version, own_limit(cx, &self.disk, version))
    }

    /// Prepares a command that is about to be proposed. Returns `None` for a deletion that must
    /// wait: see [`DeletionLimits::limit`].
    pub(super) fn prepare_proposal(&mut self, cx: &Context, payload: Bytes) -> Option<Bytes> {
        assert!(
            !cx.is_leading() || !self.lacks_room_for(cx, &payload),
            "a command that lacks space is rejected before it is proposed"
        );
        self.disk.on_propose(cx, &payload);
        self.deletions.limit(cx, self.decide_deletion(cx), payload)
    }

    pub(super) fn add_transient_states(&self, states: &mut TransientStates) {
        let Self { version: _, limits: _, disk, deletions: _, stalls, health } = self;
        disk.add_transient_states(states);
        states.insert_if(TransientState::CutOff, health.is_cut_off());
        match stalls.current() {
            Some(Stall::Journal) => states.insert(TransientState::JournalStalled),
            Some(Stall::Table) => states.insert(TransientState::TableStalled),
            Some(Stall::Apply | Stall::Checkpoint) => states.insert(TransientState::ApplyStalled),
            // The first two follow from other states, and the node cannot observe the third.
            Some(Stall::Snapshot | Stall::DiskFull | Stall::Core) | None => {}
        }
    }
}
