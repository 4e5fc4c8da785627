//! The node lane: consensus, pending client requests, peers, and journal retention.
//!
//! One call of [`Node::step`] processes all pending inputs, so batching and group commit are the
//! default. It cannot fail and never blocks.
//!
//! [`Node`] consists of parts that own their state, and [`routing`] passes each event to them. A
//! part receives the shared [`Context`], and any other part that it needs, as arguments.

mod admission;
mod appended_attempts;
mod applied_terms;
mod checkpoints;
mod clients;
mod context;
mod deletions;
mod disk_space;
mod forwards;
mod greetings;
mod health;
mod image;
mod integrity;
mod leases;
mod limits;
mod lost_forwards;
mod members;
mod options;
mod outgoing_snapshots;
mod pending;
mod placement;
mod redirectable;
mod resends;
mod routing;
mod snapshot_inbox;
mod snapshot_outbox;
mod stall;
pub(crate) mod ticket;
mod version;

use std::collections::BTreeSet;

use kvraft_base::{Index, Instant, LeaseId, MemberId, Members, Position};
use kvraft_kv::{DiskDemand, LeaseTime, Redaction, RequestLimits, Versions};
use kvraft_raft::{Output, Raft, Status};
use kvraft_store::Directories;

use self::{
    admission::Admission, checkpoints::Checkpoints, clients::Clients, context::Context,
    greetings::Greetings, leases::LeaseTimers, members::MembershipState, placement::Placement,
    snapshot_inbox::SnapshotInbox, snapshot_outbox::SnapshotOutbox,
};
pub use self::{health::Unavailability, options::NodeOptions, stall::Stall};
use crate::lanes::transient::{TransientState, TransientStates};

/// Runs consensus with the peers.
///
/// Invariants:
/// - frames to peers obey Raft's own durability rules for votes and acknowledgements;
/// - Raft is notified before a snapshot starts to replace this server's state, and its log does not
///   change until the table, journal and machine all reflect the snapshot.
#[derive(Debug)]
pub struct Node {
    cx: Context,
    /// A reused buffer for Raft's output. Empty between calls of `step`.
    output: Output,
    clients: Clients,
    admission: Admission,
    membership: MembershipState,
    leases: LeaseTimers,
    greetings: Greetings,
    snapshot_outbox: SnapshotOutbox,
    snapshot_inbox: SnapshotInbox,
    checkpoints: Checkpoints,
    placement: Placement,
    /// The number of undecodable frames since the server started. Exposed in metrics.
    frames_refused: u64,
    /// The highest commit index that a leader has sent, which may be past the end of this log. It
    /// affects no output, so an image omits it.
    leader_commit: Index,
}

impl Node {
    /// Creates a node around an opened Raft instance. `bootstrap` is the configuration to use if
    /// the log has none, `checkpoint` is the position of the newest checkpoint, `incarnation`
    /// identifies this run of the server, and `version` is the cluster version at that checkpoint.
    #[must_use]
    pub fn new(
        options: NodeOptions,
        incarnation: u64,
        raft: Raft,
        bootstrap: Members,
        checkpoint: Position,
        (versions, version): (Versions, u32),
    ) -> Self {
        Self {
            cx: Context::new(options, incarnation, raft, bootstrap),
            output: Output::default(),
            clients: Clients::new(),
            admission: Admission::new(&options, versions, version),
            membership: MembershipState::default(),
            leases: LeaseTimers::new(options.clock_drift_ppm_max),
            greetings: Greetings::default(),
            snapshot_outbox: SnapshotOutbox::new(options.snapshot_rate),
            snapshot_inbox: SnapshotInbox::default(),
            checkpoints: Checkpoints::new(checkpoint),
            placement: Placement::default(),
            frames_refused: 0,
            leader_commit: Index::ZERO,
        }
    }

    /// Enables greetings. `directory` is this server's directory id, and `persisted` holds the ids
    /// of its peers. `is_new` means that the server has no record of any vote or acknowledgement.
    pub fn introduce(
        &mut self,
        now: Instant,
        directory: u64,
        persisted: Directories,
        founding: u64,
        is_new: bool,
    ) {
        self.greetings.introduce(&mut self.cx, now, directory, persisted, founding, is_new);
    }

    /// Loads the limits of the initial state.
    pub(crate) fn init_limits(&mut self, limits: RequestLimits) {
        self.admission.limits.on_applied(limits);
    }

    /// Loads the leases of the initial state.
    pub(crate) fn init_leases(&mut self, leases: impl IntoIterator<Item = (LeaseId, LeaseTime)>) {
        self.leases.load(leases);
    }

    /// Sets the measurements before the first call of `step`. `free_bytes` is `None` if unknown.
    pub(crate) fn init_disk_space(&mut self, free_bytes: Option<u64>, demand: DiskDemand) {
        self.admission.disk.on_demand(demand);
        self.admission.disk.on_measured(free_bytes.unwrap_or(u64::MAX));
    }

    /// Sets the table's status before the first call of `step`.
    pub(crate) fn init_table_status(&mut self, is_over_quota: bool, has_room: bool) {
        self.admission.disk.set_over_quota(is_over_quota);
        self.admission.disk.set_free_pages(has_room);
    }

    /// Role, term, leader, positions and progress of peers.
    #[must_use]
    pub fn status(&self) -> Status {
        self.cx.raft.status()
    }

    /// The consensus core, for checkers.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.cx.raft
    }

    /// Members whose connection the transport has reported as closed. For checkers.
    #[must_use]
    pub fn unreachable(&self) -> &BTreeSet<MemberId> {
        &self.cx.unreachable
    }

    /// Frames from peers that could not be decoded.
    #[must_use]
    pub(crate) fn frames_refused(&self) -> u64 {
        self.frames_refused
    }

    /// Returns the request limits that this member is configured with.
    #[must_use]
    pub fn configured_limits(&self) -> RequestLimits {
        self.cx.options.request_limits
    }

    /// Whether this server leads and has applied an entry of its own term. It has then applied all
    /// earlier entries, so it has the cluster's founding id if there is one.
    #[must_use]
    pub fn is_current_leader(&self) -> bool {
        self.cx.is_leading() && self.cx.raft.has_applied_in_term()
    }

    /// Requests of this server's clients that are waiting for an outcome here.
    #[must_use]
    pub fn waiting_count(&self) -> usize {
        self.clients.count() + self.membership.count()
    }

    /// This server's founding id and the directory ids that it has recorded for its peers, for
    /// [`PeerIdentity::new`](crate::PeerIdentity::new).
    #[must_use]
    pub fn lineage(&self) -> (u64, &Directories) {
        self.greetings.lineage()
    }

    /// Whether a snapshot is being sent to a follower, which pins an old view of the table.
    #[must_use]
    pub fn is_sending_snapshots(&self) -> bool {
        self.snapshot_outbox.is_active()
    }

    /// Whether a snapshot is being received or installed.
    pub(crate) fn is_receiving_snapshot(&self) -> bool {
        self.snapshot_inbox.is_active()
    }

    /// Whether this server is an initial member. One that joins later starts as a learner.
    pub(crate) fn is_founder(&self) -> bool {
        self.cx.bootstrap.is_voter(self.cx.me)
    }

    /// The highest index that is known to be committed, even if this log ends before it.
    pub(crate) fn known_commit(&self) -> Index {
        self.leader_commit.max(self.cx.raft.hard_state().commit)
    }

    /// The reason why this server makes no progress, as of the last call of `step`.
    #[must_use]
    pub fn stall(&self) -> Option<Stall> {
        self.admission.stalls.current()
    }

    /// Whether this follower drops entries that would still fit on its low disk, because it assumes
    /// that the quorum does not need it.
    #[must_use]
    pub fn is_replication_paused(&self) -> bool {
        self.admission.disk.is_paused()
    }

    /// The reason why this server's clients should move to another server, if any.
    #[must_use]
    pub fn unavailability(&self) -> Option<Unavailability> {
        self.admission.unavailability(&self.cx)
    }

    /// Whether this server is [unavailable](Self::unavailability) because of a stall. The node then
    /// rejects the writes and linearizable reads of all clients.
    #[must_use]
    pub fn is_redirecting_for_stall(&self) -> bool {
        matches!(self.unavailability(), Some(Unavailability::Stalled(_)))
    }

    /// Whether this server's disk is nearly full.
    #[must_use]
    pub fn is_disk_scarce(&self) -> bool {
        self.admission.disk.is_scarce()
    }

    /// Whether this server has too little space to accept commands that write values.
    #[must_use]
    pub fn is_disk_low(&self) -> bool {
        self.admission.disk.is_low()
    }

    /// The members, including this server, that report a stall or a nearly full disk.
    #[must_use]
    pub fn degraded_members(&self) -> Vec<MemberId> {
        let own = (self.is_disk_low() || self.stall().is_some()).then_some(self.cx.me);
        own.into_iter().chain(self.admission.health.degraded_peers()).collect()
    }

    /// The members, including this server, whose lack of space currently causes writes to be
    /// rejected.
    #[must_use]
    pub fn members_refusing_growth(&self) -> Vec<MemberId> {
        self.admission.disk.members_refusing_growth(&self.cx, &self.admission.health)
    }

    pub(super) fn add_transient_states(&self, states: &mut TransientStates) {
        let Self {
            cx,
            output: _,
            clients,
            admission,
            membership: _,
            leases: _,
            greetings: _,
            snapshot_outbox,
            snapshot_inbox,
            checkpoints: _,
            placement: _,
            frames_refused: _,
            leader_commit: _,
        } = self;
        let status = cx.raft.own_status();
        states.insert_if(TransientState::Leaderless, status.leader.is_none());
        states.insert_if(TransientState::Transferring, status.transfer.is_some());
        states.insert_if(TransientState::Reconfiguring, status.membership.is_pending());
        states.insert_if(TransientState::Unadmitted, cx.raft.awaits_admission());
        states.insert_if(TransientState::LogIncomplete, status.log_incomplete);
        states.insert_if(TransientState::StateMissing, status.state_missing);
        states.insert_if(TransientState::Syncing, status.durable < status.last.index);
        states.insert_if(TransientState::Lagging, status.applied < status.commit);
        states.insert_if(TransientState::Forwarding, clients.is_forwarding());
        states.insert_if(TransientState::SendingSnapshot, snapshot_outbox.is_active());
        states.insert_if(TransientState::ReceivingSnapshot, snapshot_inbox.is_active());
        states.insert_if(TransientState::InstallingSnapshot, snapshot_inbox.is_installing());
        admission.add_transient_states(states);
    }

    /// Returns a copy that behaves identically, with opaque payloads zeroed. Returns `None` between
    /// the table's replacement and the machine's reload, while the new state is in transit.
    pub(crate) fn image(&mut self) -> Option<Self> {
        Some(Self {
            snapshot_inbox: self.snapshot_inbox.image()?,
            cx: self.cx.image(),
            output: Output::default(),
            clients: self.clients.clone(),
            admission: self.admission.clone(),
            membership: self.membership.clone(),
            leases: self.leases.clone(),
            greetings: self.greetings.clone(),
            snapshot_outbox: self.snapshot_outbox.image(),
            checkpoints: self.checkpoints.clone(),
            placement: self.placement.clone(),
            frames_refused: self.frames_refused,
            leader_commit: self.leader_commit,
        })
    }

    /// Recomputes entry checksums before a decoded image is replayed.
    pub(crate) fn recompute_checksums(&mut self) {
        self.cx.raft.recompute_checksums();
    }

    /// Removes client data from an image. All fields are listed so that a new one cannot be
    /// overlooked.
    pub(crate) fn redact(&mut self, redaction: Redaction) {
        let Self {
            cx,
            output: _,
            clients,
            admission: _,
            membership: _,
            leases: _,
            greetings: _,
            // Snapshot chunks are already zeroed in an image.
            snapshot_outbox: _,
            snapshot_inbox: _,
            checkpoints: _,
            placement: _,
            frames_refused: _,
            leader_commit: _,
        } = self;
        cx.raft.replace_commands(&mut |payload| redaction.command(payload));
        clients.redact(redaction);
    }
}
