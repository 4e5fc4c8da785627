//! The node lane: consensus, pending client requests, peers, and journal retention.
//!
//! One call of [`Node::step`] processes all pending inputs, so batching and group commit are the
//! default. It cannot fail and never blocks.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Index, Instant, MemberId, Members, Position, Term, Ticket};
use kvraft_kv::{Command, Kv, Origin, Request, RequestLimits, Versions};
use kvraft_raft::{Input, Output, Raft, Refusal, SnapshotRequest, Status};
use kvraft_store::{RetentionBounds, TableReader};

use crate::{
    lanes::node::{
        forwards::Forwards,
        outgoing_snapshots::{OutgoingSnapshots, Pace},
        pending::{ParkedRequest, PendingRequests},
        ticket::Proposer,
    },
    messages::{
        ConnectionKind, Frame, JournalIn, LaneOutput, MachineIn, NodeIn, Now, SEQ_INSTALLED,
        TableIn, send, send_messages,
    },
};

use deletions::DeletionLimits;
use disk_space::DiskSpace;
use greetings::Greetings;
use health::ClusterHealth;
use leases::LeaseTimers;
use limits::LimitReports;
use members::MembershipState;
use placement::Placement;
use serde::{Deserialize, Serialize};
pub use stall::Stall;
use stall::StallDetector;
use version::VersionRounds;

mod clients;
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
mod outgoing_snapshots;
mod pending;
mod placement;
mod snapshots;
mod stall;
pub(crate) mod ticket;
mod version;

/// Limits and intervals of the node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct NodeOptions {
    /// The maximum number of pending requests from this server's clients. More are rejected as
    /// busy.
    pub waiting_count_max: usize,
    /// The maximum number of committed but unapplied entries. Above it, new commands are rejected
    /// as busy.
    pub unapplied_count_max: u64,
    /// The number of entries retained before the checkpoint, so that a slightly lagging follower
    /// needs no snapshot. See [`kvraft_store::LAGGING_RETENTION_FACTOR`] for the exception.
    pub retain_count: u64,
    /// The free space, in bytes, below which the disk is nearly full and commands that may write a
    /// value are rejected. 0 disables the check.
    pub reserve_size_bytes: u64,
    /// The maximum time after its arrival that a request waits for a leader before it is rejected.
    /// It is shorter than the client's timeout, so that the client learns that the request had no
    /// effect.
    pub parked_time_max: Duration,
    /// The snapshot send rate for all followers combined, in bytes per second. At least 1.
    pub snapshot_rate: u64,
    /// The maximum clock drift, in parts per million. Leases are extended by twice this amount.
    pub clock_drift_ppm_max: u32,
    /// The interval at which a leader that supports a newer cluster version queries the members'
    /// supported versions.
    pub version_interval: Duration,
    /// Whether a server that is the only initial member and has an empty disk waits briefly before
    /// it starts a cluster. If it ran before, members that were added then can report that its disk
    /// was replaced. Waiting is pointless if no peer can connect.
    pub lone_founder_waits: bool,
    /// Whether this server rejoins automatically if it has lost its disk. It then founds a cluster
    /// only together with all other initial members.
    pub auto_rejoin: bool,
    /// The configured request limits. The cluster uses the highest of all members.
    pub request_limits: RequestLimits,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            waiting_count_max: 65_536,
            unapplied_count_max: 5_000,
            retain_count: 10_000,
            reserve_size_bytes: kvraft_store::Options::default().reserve_size_bytes,
            parked_time_max: Duration::from_secs(5),
            snapshot_rate: 64 << 20,
            clock_drift_ppm_max: 500,
            version_interval: Duration::from_secs(2),
            lone_founder_waits: false,
            auto_rejoin: false,
            request_limits: RequestLimits::DEFAULT,
        }
    }
}

/// Runs consensus with the peers.
///
/// Invariants:
/// - frames to peers obey Raft's own durability rules for votes and acknowledgements;
/// - Raft is notified before a snapshot starts to replace this server's state, and its log does not
///   change until the table, journal and machine all reflect the snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct Node {
    options: NodeOptions,
    me: MemberId,
    /// Identifies this run of the server.
    incarnation: u64,
    raft: Raft,
    bootstrap: Members,
    /// A reused buffer for Raft's output. Empty between calls of `step`.
    #[serde(skip)]
    output: Output,
    pending: PendingRequests,
    /// Requests that peers forwarded to this server.
    forwards: Forwards,
    /// The total number of forwarding attempts by this server.
    attempt_count: u64,
    /// The leader and term at the end of the last call of `step`.
    led_by: (Option<MemberId>, Term),
    /// Known peers (members or the leader) whose connection is closed. No request is forwarded to
    /// them, because it would be lost and its client would wait needlessly.
    unreachable: BTreeSet<MemberId>,
    parked_retry_at: Instant,
    membership_state: MembershipState,
    version_rounds: VersionRounds,
    limit_reports: LimitReports,
    lease_timers: LeaseTimers,
    greetings: Greetings,
    outgoing_snapshots: OutgoingSnapshots,
    pace: Pace,
    /// The sender's term and the position of the snapshot that the table lane may be receiving.
    importing: Option<(Term, Position)>,
    /// The snapshot that is replacing this server's state right now.
    installing: Option<Position>,
    /// The table and state of an installed snapshot, held until they are passed to `MachineLane`.
    #[serde(skip)]
    installed: Option<(TableReader, Box<Kv>)>,
    /// The positions of the newest checkpoint and the one before it.
    checkpoint: Position,
    checkpoint_previous: Position,
    disk_space: DiskSpace,
    deletion_limits: DeletionLimits,
    stalls: StallDetector,
    health: ClusterHealth,
    placement: Placement,
    /// The number of undecodable frames since the server started. Exposed in metrics.
    frames_refused: u64,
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
            options,
            me: raft.status().id,
            incarnation,
            led_by: (raft.leader(), raft.hard_state().term),
            raft,
            bootstrap,
            output: Output::default(),
            pending: PendingRequests::default(),
            forwards: Forwards::new(),
            attempt_count: 0,
            unreachable: BTreeSet::new(),
            parked_retry_at: Instant::ZERO,
            membership_state: MembershipState::default(),
            version_rounds: VersionRounds::new(versions, options.version_interval, version),
            limit_reports: LimitReports::new(version),
            lease_timers: LeaseTimers::new(options.clock_drift_ppm_max),
            greetings: Greetings::default(),
            outgoing_snapshots: OutgoingSnapshots::default(),
            pace: Pace::new(options.snapshot_rate),
            importing: None,
            installing: None,
            installed: None,
            checkpoint,
            checkpoint_previous: Position::ZERO,
            disk_space: DiskSpace::new(options.reserve_size_bytes),
            deletion_limits: DeletionLimits::default(),
            stalls: StallDetector::default(),
            health: ClusterHealth::default(),
            placement: Placement::default(),
            frames_refused: 0,
        }
    }

    /// Role, term, leader, positions and progress of peers.
    #[must_use]
    pub fn status(&self) -> Status {
        self.raft.status()
    }

    /// The consensus core, for checkers.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Members whose connection the transport has reported as closed. For checkers.
    #[must_use]
    pub fn unreachable(&self) -> &BTreeSet<MemberId> {
        &self.unreachable
    }

    /// Requests of this server's clients that are waiting for an outcome here.
    #[must_use]
    pub fn waiting_count(&self) -> usize {
        self.pending.count() + self.membership_state.count()
    }

    /// Frames from peers that could not be decoded.
    #[must_use]
    pub fn frames_refused(&self) -> u64 {
        self.frames_refused
    }

    /// The time at which the node must be stepped even without input.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let parked = if self.pending.has_parked() { self.parked_retry_at } else { Instant::NEVER };
        let parked = parked.min(self.pending.lost_forward_deadline());
        let removed = self.membership_state.removal_deadline(self.is_leading());
        let snapshots = self.outgoing_snapshots.deadline().min(self.pace.deadline());
        let others = self.version_rounds.deadline().min(self.disk_space.deadline());
        let others = others.min(self.lease_deadline()).min(self.health.deadline());
        let greetings = self.greetings.deadline();
        self.raft.deadline().min(parked).min(snapshots).min(removed).min(others).min(greetings)
    }

    /// Processes all inputs in `inbox` as one batch. Messages are handled before timers.
    pub fn step(&mut self, now: Now, inbox: &mut Vec<NodeIn>, out: &mut Vec<LaneOutput>) {
        for input in inbox.drain(..) {
            self.stalls.observe(&input);
            self.handle(now, input, out);
        }
        self.tick_health(now.instant, out);
        self.tick_placement(now.instant, out);
        self.pending.end_lost_forwards(now.instant, out);
        self.retry_parked(now, out);
        self.tick_snapshots(now.instant, out);
        self.tick_version(now, out);
        self.tick_limits(now, out);
        self.tick_leases(now, out);
        self.tick_greetings(now.instant, out);
        let mut output = std::mem::take(&mut self.output);
        self.raft.finish(now.instant, &mut output);
        self.emit(now, &mut output, out);
        self.output = output;
        self.clamp_deletion_barrier();
        self.drop_unwanted_import(out);
        self.release(now.instant, out);
        self.stop_if_removed(now.instant, out);
    }

    fn on_cancel(&mut self, ticket: Ticket, out: &mut Vec<LaneOutput>) {
        if !self.pending.cancel(ticket) && !self.membership_state.cancel(ticket) {
            out.push(LaneOutput::Machine(MachineIn::Cancel(ticket)));
        }
    }

    fn handle(&mut self, now: Now, input: NodeIn, out: &mut Vec<LaneOutput>) {
        let instant = now.instant;
        match input {
            NodeIn::Client { ticket, request } => self.on_client(now, ticket, request, out),
            NodeIn::Cancel(ticket) => self.on_cancel(ticket, out),
            NodeIn::Frame { from, frame } => self.on_frame(now, from, frame, out),
            NodeIn::Undelivered { to, frame, reason } => {
                self.on_undelivered(to, frame, reason, out);
            }
            NodeIn::Connected(peer) => {
                self.unreachable.remove(&peer);
                self.outgoing_snapshots.on_connected(peer, instant);
                self.raft.step(instant, Input::Connected { peer });
                self.on_peer_reached(instant, peer, out);
            }
            NodeIn::Disconnected(peer) => self.on_disconnected(instant, peer, out),
            NodeIn::LeaderSuspected => self.raft.step(instant, Input::LeaderSuspected),
            NodeIn::Durable(write) => self.raft.step(instant, Input::Durable { write }),
            NodeIn::Fetched { id, entries } => {
                self.raft.step(instant, Input::Fetched { id, entries });
            }
            NodeIn::Released(position) => {
                self.on_disk_space_sampled(instant, out);
                // During a snapshot install, the journal may already have been reset to a position
                // beyond Raft's log.
                if self.installing.is_none() {
                    self.raft.step(instant, Input::Released { position });
                }
            }
            NodeIn::Applied { index, answered } => {
                self.pending.on_applied(index, &answered);
                self.on_leases_applied(instant, index, out);
                self.raft.step(instant, Input::Applied { index });
            }
            NodeIn::Room(left) => self.disk_space.on_measured(left),
            NodeIn::Demand(demand) => self.disk_space.on_demand(demand),
            NodeIn::OverQuota(is_over) => self.disk_space.table_mut().is_over_quota = is_over,
            NodeIn::TableRoom(has_room) => self.disk_space.table_mut().has_room = has_room,
            NodeIn::Leases { all, leases } => self.on_leases(instant, all, leases, out),
            NodeIn::Version { version, founding } => {
                self.version_rounds.on_version(version);
                self.limit_reports.on_version(version);
                self.greetings.on_founding(founding);
            }
            NodeIn::Limits(limits) => self.on_limits(limits),
            NodeIn::Diverged(member) => self.on_diverged(now, member),
            NodeIn::Remembered(met) => self.on_remembered(met, out),
            NodeIn::CheckpointStarted { index, size_bytes } => {
                self.stalls.on_checkpoint_started(index, size_bytes);
            }
            NodeIn::Checkpointed(position) => self.on_checkpointed(position),
            NodeIn::SnapshotChunk { to, chunk } => self.pace.push(to, chunk),
            NodeIn::ExportOpened { to, position } => {
                self.outgoing_snapshots.on_opened(to, position)
            }
            NodeIn::ImportTaken { from, position, seq } => {
                send(from, ConnectionKind::Control, &Frame::SnapshotTaken { position, seq }, out);
            }
            NodeIn::ImportUnknown { from, position } => {
                send(from, ConnectionKind::Control, &Frame::SnapshotUnknown { position }, out);
            }
            NodeIn::ImportReady { from, term, position } => {
                self.on_import_ready(instant, from, term, position, out);
            }
            NodeIn::InstallRefused(position) => self.on_install_refused(instant, position),
            NodeIn::Installed { position, reader, kv } => {
                self.on_table_installed(position, reader, kv, out);
            }
            NodeIn::ResetDone(position) => self.on_reset_done(position, out),
            NodeIn::Reloaded { position, members } => self.on_reloaded(now, position, members, out),
        }
    }

    /// Handles the replacement of the table by a snapshot. If the log is kept, the machine reloads
    /// immediately. Otherwise the journal is reset first.
    fn on_table_installed(
        &mut self,
        position: Position,
        reader: TableReader,
        kv: Box<Kv>,
        out: &mut Vec<LaneOutput>,
    ) {
        assert_eq!(self.installing, Some(position), "the table installs only on request");
        if self.raft.keeps_log(position) {
            out.push(LaneOutput::Machine(MachineIn::Reload { reader, kv }));
            return;
        }
        let members = kv.members().or_else(|| self.founding_members()).cloned();
        self.installed = Some((reader, kv));
        out.push(LaneOutput::Journal(JournalIn::Reset { position, members }));
    }

    /// See [`kvraft_store::Identity::founding_members`].
    fn founding_members(&self) -> Option<&Members> {
        Some(&self.bootstrap).filter(|members| members.is_voter(self.me))
    }

    // Peers.

    fn on_frame(&mut self, now: Now, from: MemberId, frame: Bytes, out: &mut Vec<LaneOutput>) {
        let Ok(frame) = Frame::decode(frame) else {
            self.frames_refused += 1;
            return;
        };
        if let Frame::DiskIdentity(greeting) = &frame {
            return self.on_greeting(now.instant, from, greeting, out);
        }
        if self.greetings.is_stranger(from) {
            self.frames_refused += 1;
            return;
        }
        match frame {
            Frame::DiskIdentity(_) => unreachable!("greetings are handled above"),
            Frame::Raft(messages) => {
                for message in messages {
                    if self.disk_space.drops(&message) {
                        continue; // Treat the message as lost.
                    }
                    if message.from == from {
                        self.greetings.on_message(&message);
                        self.raft.step(now.instant, Input::Receive(message));
                    } else {
                        self.frames_refused += 1;
                    }
                }
            }
            Frame::Forward { .. }
            | Frame::ForwardChange { .. }
            | Frame::ForwardLease { .. }
            | Frame::ChangeDone { .. }
            | Frame::LeaseResponse { .. }
            | Frame::ForwardRefused { .. }
            | Frame::ForwardLost { .. } => self.on_forward_frame(now, from, frame, out),
            Frame::VersionsWanted { round } => self.on_versions_wanted(from, round, out),
            Frame::Versions { round, versions } => self.on_versions(from, round, versions),
            Frame::Limits(limits) => self.on_limits_reported(from, limits),
            Frame::Room { refuses_growth } => {
                self.on_peer_room(now.instant, from, refuses_growth);
            }
            Frame::DeletionLimit(limit) => self.on_deletion_limit(now.instant, from, limit),
            Frame::Health(health) => self.on_peer_health(now.instant, from, health),
            Frame::Integrity(message) => self.on_integrity(from, message, out),
            Frame::Priority { priority, is_ready } => {
                self.on_priority(now.instant, from, (priority, is_ready), out);
            }
            Frame::SnapshotChunk(chunk) => self.on_chunk(now, from, chunk, out),
            Frame::SnapshotTaken { position, seq: SEQ_INSTALLED } => {
                self.outgoing_snapshots.on_installed(from, position);
            }
            Frame::SnapshotTaken { position, seq } => {
                self.outgoing_snapshots.on_taken(from, position, seq, now.instant);
                out.push(LaneOutput::Table(TableIn::ExportTaken { to: from, position, seq }));
            }
            Frame::SnapshotUnknown { position } => {
                // Restart only as the leader. A deposed leader would otherwise send the snapshot
                // with the new leader's term.
                if self.is_leading() && self.outgoing_snapshots.restart(from, position, now.instant)
                {
                    let term = self.raft.hard_state().term;
                    self.pace.forget(from);
                    out.push(LaneOutput::Table(TableIn::ExportClose { to: from }));
                    self.request_export(from, term, out);
                }
            }
        }
    }

    /// Proposes a command that no client waits for.
    fn propose_as_leader(&mut self, now: Now, proposer: Proposer, request: Request) {
        let payload = Command::new(Origin::default(), now.wall_ms, request).encode();
        let payload = self.limit_deletion(payload).expect("no lease expires while deletions wait");
        let (ticket, kind) = (proposer.ticket(), EntryKind::Command);
        self.raft.step(now.instant, Input::Propose { ticket, kind, payload });
    }

    // Raft's output.

    fn emit(&mut self, now: Now, output: &mut Output, out: &mut Vec<LaneOutput>) {
        // Emit the journal write first, so that no output that depends on it can overtake it.
        if let Some(write) = output.write.take() {
            let size_bytes = write.entries.iter().map(Entry::size_bytes).sum::<usize>();
            self.outgoing_snapshots.on_written(size_bytes as u64);
            out.push(LaneOutput::Journal(JournalIn::Write(write)));
        }
        send_messages(std::mem::take(&mut output.messages), &self.raft, out);
        self.on_proposed(now.instant, &mut output.proposed, out);
        if let Some(last) = output.committed.last() {
            self.forwards.on_committed(last.index);
            self.disk_space.on_committed(&output.committed);
            self.pending.on_committed(&output.committed, out);
            let entries = std::mem::take(&mut output.committed);
            out.push(LaneOutput::Machine(MachineIn::Committed(entries)));
        }
        self.on_reads(now, &mut output.reads, out);
        for (ticket, result) in output.transfers.drain(..) {
            self.membership_state.on_transferred(ticket, result, out);
        }
        if let Some(membership) = output.members.take() {
            self.on_members(now.instant, membership, out);
            self.announce_cluster(out);
        }
        for fetch in output.fetches.drain(..) {
            out.push(LaneOutput::Journal(JournalIn::Fetch(fetch)));
        }
        self.begin_snapshots(now.instant, &mut output.snapshots, out);
        self.end_if_contradicted(&output.events, out);
        out.extend(output.events.drain(..).map(LaneOutput::Event));
        let led_by = (self.raft.leader(), self.raft.hard_state().term);
        if self.led_by != led_by {
            self.led_by = led_by;
            self.on_leader_changed(now.instant, out);
            self.announce_cluster(out);
        }
    }

    fn on_proposed(
        &mut self,
        now: Instant,
        proposed: &mut Vec<(Ticket, Result<Position, Refusal>)>,
        out: &mut Vec<LaneOutput>,
    ) {
        for (ticket, result) in proposed.drain(..) {
            match (Proposer::of(ticket), result) {
                (Proposer::Client(_), Ok(position)) => self.pending.on_appended(ticket, position),
                (Proposer::Client(_), Err(refusal)) => {
                    self.on_propose_refused(ticket, refusal, out)
                }
                (Proposer::Forwarded(_), result) => {
                    if let Some((remote, refusal)) = self.forwards.on_proposed(ticket, result) {
                        clients::refuse_forward(remote, clients::refusal_for_peer(refusal), out);
                    }
                }
                (Proposer::Limits, result) => self.on_limits_proposed(result.ok()),
                (Proposer::Leases, result) => {
                    self.lease_timers.on_entry(now, result.ok().map(|at| at.index))
                }
                (Proposer::Alarm, _) => {}
                (Proposer::Version, Err(_)) => self.version_rounds.on_refused(),
                (Proposer::Version | Proposer::LeaseConfirmation(_) | Proposer::StepDown, _) => {}
            }
        }
    }

    fn on_reads(
        &mut self,
        now: Now,
        reads: &mut Vec<(Ticket, Result<Index, Refusal>)>,
        out: &mut Vec<LaneOutput>,
    ) {
        for (ticket, result) in reads.drain(..) {
            if let Proposer::LeaseConfirmation(_) = Proposer::of(ticket) {
                self.on_leases_confirmed(now, ticket, result.ok(), out);
                continue;
            }
            let Some((arrived, query)) = self.pending.take_read(ticket) else {
                continue; // Cancelled in the meantime.
            };
            match result {
                Ok(at) => out.push(LaneOutput::Machine(MachineIn::Query { ticket, at, query })),
                // Reads have no side effects, so retrying is always safe.
                Err(_) => self.pending.park(ticket, arrived, ParkedRequest::Query(query)),
            }
        }
    }

    fn begin_snapshots(
        &mut self,
        now: Instant,
        requests: &mut Vec<SnapshotRequest>,
        out: &mut Vec<LaneOutput>,
    ) {
        for request in requests.drain(..) {
            if self.unreachable.contains(&request.to) {
                self.outgoing_snapshots.refuse(request.to, now);
            } else if self.outgoing_snapshots.begin(request.to, request.state_only, now) {
                self.request_export(request.to, request.term, out);
            }
        }
    }

    // Checkpoints and the journal.

    fn on_checkpointed(&mut self, position: Position) {
        if self.checkpoint.index < position.index {
            self.checkpoint_previous = self.checkpoint;
            self.checkpoint = position;
        }
    }

    /// Releases journal entries up to the second-newest checkpoint, unless they are still needed.
    fn release(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.installing.is_some() {
            return self.tick_disk_space(now, None, out);
        }
        self.release_snapshot_pins(now);
        let is_scarce = self.is_disk_scarce();
        // When disk space is low, do not retain log entries for followers that are catching up from
        // a snapshot.
        let pin = self.outgoing_snapshots.pin().filter(|_| !is_scarce);
        let after = pin
            .map_or(self.checkpoint_previous.index, |pin| pin.min(self.checkpoint_previous.index));
        let retained = self.checkpoint.index.0.saturating_sub(self.options.retain_count);
        let useful_after = if is_scarce { after } else { after.min(Index(retained)) };
        self.tick_disk_space(now, Some(RetentionBounds { after, useful_after, is_scarce }), out);
    }
}
