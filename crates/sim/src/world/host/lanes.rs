//! Runs a server's state machines (lanes): one call of `step` handles all accumulated input, takes
//! virtual time, and emits its outputs.
//!
//! The production driver steps the same lanes in a fixed order. Here each lane has its own inbox
//! and timing, so runs also cover interleavings that threads rarely produce: an entry that is
//! committed while the journal is still syncing it, or a table that lags by several checkpoints.
//!
//! Invariants:
//! - a lane starts no step until the duration of its previous one has elapsed. Input accumulates
//!   meanwhile, which models group commit;
//! - the core receives the messages of `TableLane` in the order in which they were sent.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Entry, Index, Instant, MemberId, Term, Write};
use kvraft_kv::{EvictionCause, WatchIn, WatchResponse};
use kvraft_raft::{Event as RaftEvent, Membership, RoleName, Status};
use kvraft_replica::{
    ClientRequest, ConnectionKind, Fatal, Host, IntegrityEvent, LaneId, LaneIn, LaneOutput,
    MachineIn, NodeIn, NotSent, RepairIn, Reply, SEQ_HELD, TableIn, route,
};

use super::server::{Lanes, writes};
use crate::{
    plan::Milestone,
    trace::digest,
    types::{Counter, RequestKind},
    wording::{debug_text, plain, watch_response},
    world::{
        Cause, Event, LANE_DELAY, Purpose, World, actors::Signal, observers::Notice,
        recording::raft_event_line,
    },
};

impl World {
    /// The lanes of a process, unless it has ended.
    pub(in crate::world) fn lanes_of(
        &mut self,
        id: MemberId,
        incarnation: u64,
    ) -> Option<&mut Lanes> {
        let server = self.server(id);
        if server.incarnation == incarnation { server.lanes.as_mut() } else { None }
    }

    /// Delivers input to the server's current process after `delay`.
    pub(crate) fn deliver_to(&mut self, server: MemberId, delay: Duration, input: LaneIn) {
        let incarnation = self.servers[&server].incarnation;
        self.heap.push(self.now + delay, Event::Deliver { server, incarnation, input });
    }

    pub(crate) fn on_deliver(&mut self, id: MemberId, incarnation: u64, input: LaneIn) {
        let now = self.now;
        let is_paused = self.servers[&id].paused;
        let Some(lanes) = self.lanes_of(id, incarnation) else { return };
        if now < lanes.upkeep_paused_until && matches!(input, LaneIn::Table(TableIn::GoOn)) {
            let pause = lanes.upkeep_paused_until.since(now);
            return self.deliver_to(id, pause, input);
        }
        let lane = input.lane();
        let Some(input) = lanes.backlog.keep(input, is_paused) else { return };
        self.enqueue_input(id, input);
        self.run_if_ready(id, lane);
    }

    /// Adds input to its lane's inbox, for the next step.
    pub(in crate::world) fn enqueue_input(&mut self, id: MemberId, input: LaneIn) {
        if let Some(kind) = RequestKind::of(&input) {
            self.count_pairs(id, kind);
        }
        match &input {
            LaneIn::Node(NodeIn::Frame { from, frame }) => {
                self.publish(&Notice::FrameRead { from: *from, to: id, bytes: frame })
            }
            LaneIn::Node(NodeIn::Client {
                request: ClientRequest::Query { linearizable: true, .. },
                ..
            }) => self.counts.add(Counter::StaleReads, u64::from(self.is_stale_leader(id))),
            LaneIn::Node(input @ (NodeIn::Room(_) | NodeIn::Demand(_) | NodeIn::TableRoom(_))) => {
                self.publish(&Notice::SpaceReport(id, input));
            }
            LaneIn::Watch(
                input @ (WatchIn::Create { .. } | WatchIn::Cancel { .. } | WatchIn::Sent { .. }),
            ) => {
                self.publish(&Notice::WatchInput(input));
            }
            _ => {}
        }
        if let Some(lanes) = self.server(id).lanes.as_mut() {
            lanes.replica.inboxes.deliver(input);
        }
    }

    /// Steps a lane if it has pending input and is not busy.
    pub(in crate::world) fn run_if_ready(&mut self, id: MemberId, lane: LaneId) {
        let server = &self.servers[&id];
        let has_time = |it: &Lanes| it.inboxes.has_input(lane) && !it.busy[lane as usize];
        if server.lanes.as_ref().is_some_and(has_time) && !server.is_blocked(lane) {
            self.run_lane(id, lane);
        }
    }

    pub(in crate::world) fn on_free(&mut self, id: MemberId, incarnation: u64, lane: LaneId) {
        let is_blocked = self.servers[&id].is_blocked(lane);
        let Some(lanes) = self.lanes_of(id, incarnation) else { return };
        lanes.busy[lane as usize] = false;
        if is_blocked {
            return; // The lane is checked again on resume.
        }
        if lanes.inboxes.has_input(lane) {
            self.run_lane(id, lane);
        } else {
            self.schedule_wake(id, lane);
        }
    }

    pub(in crate::world) fn on_wake(&mut self, id: MemberId, incarnation: u64, lane: LaneId) {
        let now = self.now;
        let local_now = self.servers[&id].clock.monotonic(self.now);
        let is_blocked = self.servers[&id].is_blocked(lane);
        let Some(lanes) = self.lanes_of(id, incarnation) else { return };
        lanes.wake_at[lane as usize].take_if(|at| *at <= now);
        if is_blocked {
            return; // The lane is checked again on resume.
        }
        if lanes.deadline(lane) <= local_now && !lanes.busy[lane as usize] {
            self.run_lane(id, lane);
        } else {
            self.schedule_wake(id, lane);
        }
    }

    /// Steps a lane, dispatches its outputs, and keeps the lane busy for the virtual time that its
    /// disk operations took.
    pub(in crate::world) fn run_lane(&mut self, id: MemberId, lane: LaneId) {
        let mut outputs = std::mem::take(&mut self.processes.outputs);
        let may_discard = lane == LaneId::Table
            && self.servers.lanes(id).is_some_and(|it| it.table.lacks_space());
        let prefetch = if lane == LaneId::Machine { self.install_prefetcher(id) } else { None };
        if lane == LaneId::Node {
            self.begin_flight_turn(id);
        }
        let cost = self.step_lane(id, lane, &mut outputs);
        self.run_prefetch(id, prefetch);
        // A discarded table is lost data, even if power failed before the server could report it.
        if may_discard && self.servers[&id].disk.peek_size("table").is_none() {
            self.server(id).has_discarded_table = true;
        }
        if lane == LaneId::Node {
            self.end_flight_turn(id, &outputs);
        }
        let Some(cost) = cost else {
            self.counts.add(Counter::CrashDuringWrite, 1);
            return self.end_inside_write(id);
        };
        self.record_step_causes(id, lane, cost);
        if outputs.iter().any(|output| matches!(output, LaneOutput::Watch(_))) {
            let is_expanding =
                self.servers.lanes(id).is_some_and(|it| it.machine.kv().is_expanding());
            self.counts.add_if(Counter::WatcherReadDuringDeletion, is_expanding);
        }
        if lane == LaneId::Node {
            self.on_turn(id, &outputs);
        }
        if matches!(lane, LaneId::Node | LaneId::Machine) {
            self.step_gate(id);
        }
        self.publish(&Notice::Stepped { id, lane, outputs: &outputs });
        let incarnation = self.servers[&id].incarnation;
        for output in outputs.drain(..) {
            // Discard the remaining outputs of a process that has exited.
            if self.lanes_of(id, incarnation).is_some() {
                let delay = self.delay_output(id, lane, cost, &output);
                route(output, &mut StepHost { world: self, id, delay });
            }
        }
        self.processes.outputs = outputs;
        self.detect_awaited_state(id);
        let end = self.now + cost;
        if !cost.is_zero() {
            let is_slowed = self.has_slow_fault(id);
            let stall = self.server(id).pending_long_stall.take_if(|lasts| cost >= *lasts);
            let Some(lanes) = self.lanes_of(id, incarnation) else { return };
            lanes.busy[lane as usize] = true;
            lanes.busy_until = lanes.busy_until.max(end);
            if is_slowed {
                lanes.slowed_until = lanes.slowed_until.max(end);
            }
            if stall.is_some() {
                lanes.long_stall_until = lanes.long_stall_until.max(end);
            }
            self.heap.push(end, Event::Free { server: id, incarnation, lane });
        }
        self.schedule_wake(id, lane);
    }

    /// Returns the duration of the step, or `None` if power was lost in it.
    fn step_lane(
        &mut self,
        id: MemberId,
        lane: LaneId,
        outputs: &mut Vec<LaneOutput>,
    ) -> Option<Duration> {
        let now = self.now;
        let writes_to_disk = matches!(lane, LaneId::Journal | LaneId::Table);
        if writes_to_disk {
            self.publish(&Notice::Stepping(id, lane));
        }
        self.processes.running = Some((id, lane.name()));
        let server = self.server(id);
        let clock = server.now(now);
        let lanes = server.lanes.as_mut().expect("only running servers step");
        let synced = lanes.step(lane, clock, outputs);
        let rejection = lanes.replica.table.take_rejection();
        let (cost, has_lost_power) = server.disk.end_step();
        self.processes.running = None;
        if writes_to_disk {
            self.publish(&Notice::Wrote { id, lane, outputs, reset: synced.reset });
        }
        if let Some(damage) = &rejection {
            self.publish(&Notice::SnapshotRejected(id, damage));
        }
        // The marker for a rebuild may be on disk even if power is lost and the outputs with it.
        if announces_rebuild(outputs) {
            self.server(id).is_damaged = true;
            self.server(id).has_damaged_table = true;
        }
        for write in &synced.writes {
            self.ledger.on_synced(id, write);
        }
        if let Some(position) = synced.reset {
            self.ledger.on_reset(id, position);
        }
        (!has_lost_power).then_some(cost)
    }

    fn on_turn(&mut self, id: MemberId, outputs: &[LaneOutput]) {
        let server = &self.servers[&id];
        let Some(lanes) = &server.lanes else { return };
        let raft = lanes.node.raft();
        let status = if self.recording.is_some() { raft.status() } else { raft.own_status() };
        let term_at_commit = raft.term_at(status.commit);
        if status.role == RoleName::Leader
            && status.lease_until.is_some_and(|until| server.clock.monotonic(self.now) < until)
        {
            let is_read = |output: &&LaneOutput| match output {
                LaneOutput::Machine(MachineIn::Query { at, .. }) => *at != Index::ZERO,
                _ => false,
            };
            self.counts.add(Counter::LeaseReads, outputs.iter().filter(is_read).count() as u64);
        }
        if let Some(recording) = &mut self.recording {
            recording.on_turn(self.now, id, &status, outputs);
        }
        let writes: Vec<_> = writes(outputs).collect();
        self.record_turn(&status, term_at_commit, &writes);
    }

    /// Records the outcome of a call of `Node::step`.
    pub(crate) fn record_turn(
        &mut self,
        status: &Status,
        term_at_commit: Option<Term>,
        writes: &[&Write],
    ) {
        let turn = self.ledger.on_turn(status, term_at_commit, writes);
        self.publish(&Notice::Turn(&turn));
        self.record_turn_causes(status);
        for step in turn.steps {
            self.signal(Signal::Milestone(status.id, Milestone::Change));
            for id in step.next.ids() {
                if !self.servers.contains_key(&id) {
                    self.signal(Signal::MemberAdded(id));
                }
            }
        }
    }

    /// Records that a server passes entries to its state machine.
    pub(crate) fn record_commit(&mut self, id: MemberId, entries: &[Entry]) {
        let end = self.ledger.end();
        let (_, members) = self.ledger.committed_members();
        for entry in entries {
            self.publish(&Notice::Committing(id, entry));
            let compacted = self.ledger.model.newest().compacted;
            if self.ledger.on_committed(entry) {
                self.publish(&Notice::Committed(entry.index));
                self.signal(Signal::Committed(entry.index));
            }
            if self.ledger.model.newest().compacted > compacted {
                self.signal(Signal::Milestone(id, Milestone::Compaction));
            }
        }
        if self.ledger.end() > end {
            self.signal(Signal::Milestone(id, Milestone::Commit));
        }
        if self.ledger.committed_members().0 > end {
            self.on_members_committed(&members);
        }
    }

    /// The time until an output of a step that took `cost` arrives. It includes `index-lag`.
    fn delay_output(
        &mut self,
        id: MemberId,
        lane: LaneId,
        cost: Duration,
        output: &LaneOutput,
    ) -> Duration {
        let mut delay = cost + LANE_DELAY;
        let lag_max = self.config.index_lag;
        let now = self.now;
        let is_for_core = matches!(output, LaneOutput::Node(_) | LaneOutput::Machine(_));
        if lag_max.is_zero() || lane != LaneId::Table || !is_for_core {
            return delay;
        }
        // In production, the state machine may be in the middle of a step, and go on reading its
        // old runs while `TableLane` continues.
        if matches!(output, LaneOutput::Machine(MachineIn::Indexed(_))) {
            delay += self.prng(Purpose::Storage(id)).duration(Duration::ZERO, lag_max);
        }
        let Some(lanes) = self.servers.lanes_mut(id) else { return delay };
        lanes.table_arrival = lanes.table_arrival.max(now + delay);
        lanes.table_arrival.since(now)
    }

    pub(in crate::world) fn schedule_wake(&mut self, id: MemberId, lane: LaneId) {
        let now = self.now;
        let server = self.server(id);
        let incarnation = server.incarnation;
        let Some(lanes) = server.lanes.as_mut() else { return };
        let deadline = server.clock.world_at(lanes.deadline(lane));
        // A busy lane is rescheduled when it becomes free.
        if deadline == Instant::NEVER || lanes.busy[lane as usize] {
            return;
        }
        let is_sliced = lane == LaneId::Machine && deadline <= now;
        let paused_until = lanes.slices_paused_until;
        let at = if is_sliced { self.next_slice_at(id).max(paused_until) } else { deadline };
        let at = at.max(now + Duration::from_nanos(1));
        let Some(lanes) = self.servers.lanes_mut(id) else { return };
        if lanes.wake_at[lane as usize].is_some_and(|planned| planned <= at) {
            return;
        }
        lanes.wake_at[lane as usize] = Some(at);
        self.heap.push(at, Event::Wake { server: id, incarnation, lane });
    }

    /// Counts an input from one of the server's own lanes, and signals it if it is a milestone.
    fn note_input(&mut self, id: MemberId, input: &LaneIn) {
        if let LaneIn::Node(
            NodeIn::ImportTaken { .. }
            | NodeIn::ImportReady { .. }
            | NodeIn::Installed { .. }
            | NodeIn::Reloaded { .. },
        )
        | LaneIn::Table(TableIn::Import { .. }) = input
        {
            self.record_cause(id, Cause::Snapshot);
        }
        if let LaneIn::Table(TableIn::Import { chunk, .. }) = input {
            self.causes.snapshots.insert(id, chunk.position.index);
        }
        let milestone = match input {
            LaneIn::Machine(MachineIn::Moved(_)) => {
                self.counts.add(Counter::TablesRewritten, 1);
                Milestone::Rewrite
            }
            LaneIn::Machine(MachineIn::Indexed(_)) => {
                self.counts.add(Counter::IndexUpdates, 1);
                Milestone::Index
            }
            LaneIn::Node(NodeIn::ImportTaken { seq: SEQ_HELD.., .. }) => {
                self.counts.add(Counter::ResumePoints, 1);
                return;
            }
            LaneIn::Node(NodeIn::Room(_)) => return self.record_measurement(id),
            LaneIn::Node(NodeIn::ImportTaken { .. }) => Milestone::Chunk,
            LaneIn::Node(NodeIn::ImportReady { .. }) => Milestone::Snapshot,
            LaneIn::Node(NodeIn::ExportOpened { .. }) => Milestone::Export,
            LaneIn::Node(NodeIn::Installed { .. }) => Milestone::Install,
            LaneIn::Table(TableIn::Commit(_)) => Milestone::Checkpoint,
            LaneIn::Table(TableIn::Repair(RepairIn::JournalReleased)) => Milestone::Discard,
            _ => return,
        };
        self.signal(Signal::Milestone(id, milestone));
    }

    fn on_raft_event(&mut self, id: MemberId, event: &RaftEvent) {
        let hash = match event {
            // Formatting the most frequent event would take a large part of a run's time.
            RaftEvent::CommitAdvanced { .. } => self.ledger.end().0,
            _ => digest(debug_text(event).as_bytes()),
        };
        self.trace_server(id, "raft", hash, || match event {
            RaftEvent::CommitAdvanced { commit } => format!("commits up to entry {commit}"),
            _ => raft_event_line(event),
        });
        self.counts.on_event(event);
        self.publish(&Notice::Raft(id, event));
        let milestone = match event {
            RaftEvent::BecameLeader { .. } => Milestone::Election,
            RaftEvent::BecameCandidate { .. } => Milestone::Campaign,
            RaftEvent::LogRepaired { .. } => Milestone::Restore,
            RaftEvent::VoteGranted { .. } => Milestone::Vote,
            RaftEvent::LogTruncated { .. } => Milestone::Truncation,
            RaftEvent::TransferBegun { .. } => Milestone::Transfer,
            _ => return,
        };
        self.signal(Signal::Milestone(id, milestone));
    }

    fn on_integrity(&mut self, id: MemberId, event: &IntegrityEvent) {
        if !matches!(event, IntegrityEvent::Scrubbed(_)) {
            self.trace_server(id, "integrity", id.0, || plain(&event));
        }
        self.counts.on_integrity(event);
        self.publish(&Notice::Integrity(id, event));
        let milestones: &[_] = match event {
            IntegrityEvent::Found { .. } => &[Milestone::Damage],
            IntegrityEvent::PassFinished { .. } => &[Milestone::Repair],
            IntegrityEvent::Repaired { .. } | IntegrityEvent::Removed(_) => {
                &[Milestone::Repair, Milestone::Restore]
            }
            _ => &[],
        };
        milestones.iter().for_each(|it| self.signal(Signal::Milestone(id, *it)));
    }
}

/// Whether a step has marked the table to be rebuilt.
pub(crate) fn announces_rebuild(outputs: &[LaneOutput]) -> bool {
    outputs.iter().any(|it| matches!(it, LaneOutput::Integrity(IntegrityEvent::Rebuilding { .. })))
}

/// Delivers the outputs of one call of `step` in the simulated world. Messages between the server's
/// own state machines take virtual time.
struct StepHost<'a> {
    world: &'a mut World,
    id: MemberId,
    delay: Duration,
}

impl Host for StepHost<'_> {
    fn deliver(&mut self, mut input: LaneIn) {
        let world = &mut *self.world;
        let id = self.id;
        if let LaneIn::Machine(MachineIn::Committed(entries)) = &mut input {
            world.record_commit(id, entries);
            if let Some(tamper) = world.servers[&id].tamper {
                entries.iter_mut().for_each(tamper);
            }
        }
        world.note_input(id, &input);
        let rest = match input {
            LaneIn::Table(TableIn::GoOn) => {
                world.pace_upkeep(id, self.delay - LANE_DELAY) + world.upkeep_pause(id)
            }
            _ => Duration::ZERO,
        };
        world.deliver_to(id, self.delay + rest, input);
    }

    fn send(&mut self, to: MemberId, kind: ConnectionKind, frame: Bytes) -> Result<(), NotSent> {
        self.world.send_frame(self.id, to, kind, frame)
    }

    fn on_reply(&mut self, reply: Reply) {
        self.world.on_reply(self.id, reply);
    }

    fn on_watch_response(&mut self, stream: u64, mut response: WatchResponse) {
        if !self.world.load_events(self.id, stream, &mut response) {
            return;
        }
        let hash = stream ^ response.revision.cast_unsigned() << 20;
        self.world.trace_server(self.id, "watch", hash, || watch_response(&response));
        self.world.publish(&Notice::WatchOutput(self.id, stream, &response));
        self.world.signal(Signal::Watch(self.id, stream, Some(response)));
    }

    fn on_watch_evicted(&mut self, stream: u64, cause: EvictionCause) {
        if self.world.servers.lanes(self.id).is_some_and(|it| it.aborted_streams.contains(&stream))
        {
            return;
        }
        self.world.publish(&Notice::WatchEvicted(self.id, stream, cause));
        self.world.counts.add(Counter::WatchesEvicted, 1);
        self.world.signal(Signal::Watch(self.id, stream, None));
    }

    fn on_event(&mut self, event: RaftEvent) {
        self.world.on_raft_event(self.id, &event);
    }

    fn on_integrity(&mut self, event: IntegrityEvent) {
        self.world.on_integrity(self.id, &event);
    }

    fn on_members(&mut self, membership: Membership) {
        if !membership.is_pending() {
            self.world.server(self.id).members = Some(membership.members);
        }
    }

    fn on_fatal(&mut self, fatal: Fatal) {
        self.world.on_fatal(self.id, &fatal);
    }
}
