//! Runs a server's state machines (lanes) as actors: one call of `step` handles all accumulated
//! input, takes virtual time, and emits its outputs.
//!
//! The production driver steps the same lanes in a fixed order. Here each lane has its own inbox
//! and timing, so runs also cover interleavings that threads rarely produce: an entry that is
//! committed while the journal is still syncing it, or a table that lags by several checkpoints.
//!
//! Invariant: a lane starts no step until the duration of its previous one has elapsed. Input
//! accumulates meanwhile, which models group commit.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, MemberId, Term};
use kvraft_kv::{EvictionCause, WatchResponse};
use kvraft_raft::{Event as RaftEvent, Membership, RoleName};
use kvraft_replica::{
    ClientRequest, ConnectionKind, Fatal, Host, IntegrityEvent, LaneOutput, MachineIn, NodeIn,
    NotSent, Now, Reply, TableIn, route,
};

use super::{Event, LANE_DELAY, RESTART_MIN, World};
use crate::{
    types::violation::Check,
    world::server::{LaneId, LaneIn, Lanes, Lifecycle},
};

impl World {
    /// The lanes of a process, unless it has ended.
    fn lanes_of(&mut self, id: MemberId, incarnation: u64) -> Option<&mut Lanes> {
        let server = self.server(id);
        server.lanes.as_mut().filter(|_| server.incarnation == incarnation)
    }

    pub(crate) fn on_deliver(&mut self, id: MemberId, incarnation: u64, input: LaneIn) {
        let is_paused = self.servers[&id].paused;
        let Some(lanes) = self.lanes_of(id, incarnation) else { return };
        let lane = input.lane();
        let Some(input) = lanes.backlog.keep(input, is_paused) else { return };
        self.enqueue_input(id, input);
        if !is_paused {
            self.run_if_ready(id, lane);
        }
    }

    /// Adds input to its lane's inbox, for the next step.
    pub(super) fn enqueue_input(&mut self, id: MemberId, input: LaneIn) {
        match &input {
            LaneIn::Node(NodeIn::Frame { frame, .. }) => self.note_leader_frame(id, frame),
            LaneIn::Node(NodeIn::Client {
                request: ClientRequest::Query { linearizable: true, .. },
                ..
            }) => self.sometimes.stale_reads += u64::from(self.is_stale_leader(id)),
            _ => {}
        }
        if let Some(lanes) = self.server(id).lanes.as_mut() {
            lanes.replica.inboxes.deliver(input);
        }
    }

    /// Steps a lane if it has pending input and is not busy.
    pub(crate) fn run_if_ready(&mut self, id: MemberId, lane: LaneId) {
        let server = &self.servers[&id];
        let has_time = |it: &Lanes| it.has_input(lane) && !it.busy[lane as usize];
        if server.lanes.as_ref().is_some_and(has_time) && !server.is_blocked(lane) {
            self.run_lane(id, lane);
        }
    }

    pub(super) fn on_free(&mut self, id: MemberId, incarnation: u64, lane: LaneId) {
        let is_blocked = self.servers[&id].is_blocked(lane);
        let Some(lanes) = self.lanes_of(id, incarnation) else { return };
        lanes.busy[lane as usize] = false;
        if is_blocked {
            return; // The lane is checked again on resume.
        }
        if lanes.has_input(lane) {
            self.run_lane(id, lane);
        } else {
            self.schedule_wake(id, lane);
        }
    }

    pub(super) fn on_wake(&mut self, id: MemberId, incarnation: u64, lane: LaneId) {
        let (now, local_now) = (self.now, self.servers[&id].clock.monotonic(self.now));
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
    pub(crate) fn run_lane(&mut self, id: MemberId, lane: LaneId) {
        let now = self.now;
        self.start_copies(id, lane);
        let mut outputs = std::mem::take(&mut self.outputs);
        self.running = Some((id, lane.name()));
        let server = self.server(id);
        let clock = server.now(now);
        let lanes = server.lanes.as_mut().expect("only running servers step");
        let synced = lanes.step(lane, clock, &mut outputs);
        let (cost, power_lost) = server.disk.end_step();
        self.running = None;
        // The marker for a rebuild may be on disk even if power is lost and the outputs with it.
        let is_rebuilding = outputs.iter().any(announces_rebuild);
        self.check_copies(id, lane, synced.reset, is_rebuilding);
        if is_rebuilding {
            self.disks.on_damaged(id);
        }
        for write in &synced.writes {
            self.checks.on_synced(id, write);
        }
        if let Some(position) = synced.reset {
            self.checks.on_reset(id, position);
        }
        if power_lost {
            outputs.clear();
            self.outputs = outputs;
            self.sometimes.fuse_blown += 1;
            self.end_inside_write(id);
            return;
        }
        self.check_turn(id, lane, clock, &outputs);
        self.check_bounds(id, lane, &outputs);
        if lane == LaneId::Machine {
            self.check_state(id);
        } else if lane == LaneId::Table {
            self.try_table(id, &outputs);
        }
        let incarnation = self.servers[&id].incarnation;
        for output in outputs.drain(..) {
            // Discard the remaining outputs of a process that has exited.
            if self.servers[&id].incarnation == incarnation && self.servers[&id].is_up() {
                let delay = self.delay_output((id, lane), cost, &output);
                route(output, &mut StepHost { world: self, id, delay });
            }
        }
        self.outputs = outputs;
        if cost != Duration::ZERO && self.servers[&id].is_up() {
            let incarnation = self.servers[&id].incarnation;
            let is_slowed = self.servers[&id].disk.trouble().slowness > 1;
            if let Some(lanes) = self.server(id).lanes.as_mut() {
                lanes.busy[lane as usize] = true;
                if is_slowed {
                    lanes.slowed_until = lanes.slowed_until.max(now + cost);
                }
            }
            self.after(cost, Event::Free { server: id, incarnation, lane });
        }
        self.schedule_wake(id, lane);
    }

    fn check_turn(&mut self, id: MemberId, lane: LaneId, clock: Now, outputs: &[LaneOutput]) {
        if lane != LaneId::Node {
            return;
        }
        let Some(lanes) = self.servers.lanes(id) else { return };
        let raft = lanes.node.raft();
        let is_recorded = self.recording.is_some();
        let status = if is_recorded { raft.status() } else { raft.own_status() };
        let term_at_commit = raft.term_at(status.commit);
        let writes: Vec<_> = crate::world::server::writes(outputs).collect();
        let by_lease = status.role == RoleName::Leader
            && status.lease_until.is_some_and(|until| clock.instant < until);
        let is_read = |output: &&LaneOutput| match output {
            LaneOutput::Machine(MachineIn::Query { at, .. }) => *at != Index::ZERO,
            _ => false,
        };
        let read_count = outputs.iter().filter(is_read).count();
        self.sometimes.lease_reads += if by_lease { read_count as u64 } else { 0 };
        if let Some(recording) = &mut self.recording {
            recording.on_turn(self.now, id, &status, outputs);
        }
        let steps = self.checks.on_turn(&status, term_at_commit, &writes);
        for step in &steps {
            self.on_config_step(step);
        }
    }

    /// Checks a server's applied state against the replayed log.
    pub(super) fn check_state(&mut self, id: MemberId) {
        self.check_version(id);
        let Some(lanes) = self.servers.lanes(id).filter(|it| !it.machine.is_loading()) else {
            return;
        };
        let checked = self.states.check(id, lanes.machine.kv(), self.checks.agreed());
        self.on_state_checked(id, checked);
        let ended = self.states.take_ended();
        self.on_leases_ended(&ended);
    }

    fn check_bounds(&mut self, id: MemberId, lane: LaneId, outputs: &[LaneOutput]) {
        let Some(lanes) = self.servers.lanes(id) else { return };
        let checked = match lane {
            LaneId::Node => {
                let count = lanes.node.waiting_count();
                bounded("pending requests", count, self.config.waiting_count_max)
            }
            LaneId::Machine => {
                let size = lanes.machine.kv().overlay_size_bytes();
                let most = self.config.overlay_size_bytes_max();
                self.sometimes.overlay_full += u64::from(most <= size);
                let most = most + ENTRY_EFFECT_SIZE_BYTES_MAX;
                bounded("bytes of applied changes that await a checkpoint", size, most)
            }
            LaneId::Journal => check_group_commit(outputs),
            LaneId::Table | LaneId::Watch => Ok(()),
        };
        if let Err(detail) = checked {
            self.checks.fail(Check::QueuesAreBounded, format!("server {id}: {detail}"));
        }
    }

    pub(crate) fn schedule_wake(&mut self, id: MemberId, lane: LaneId) {
        let now = self.now;
        let server = self.server(id);
        let incarnation = server.incarnation;
        let Some(lanes) = server.lanes.as_mut() else { return };
        let deadline = server.clock.world_at(lanes.deadline(lane));
        // A busy lane is rescheduled when it becomes free.
        if deadline == Instant::NEVER || lanes.busy[lane as usize] {
            return;
        }
        let at = deadline.max(now + Duration::from_nanos(1));
        if lanes.wake_at[lane as usize].is_some_and(|planned| planned <= at) {
            return;
        }
        lanes.wake_at[lane as usize] = Some(at);
        self.heap.push(at, Event::Wake { server: id, incarnation, lane });
    }

    pub(crate) fn deliver_to(&mut self, server: MemberId, delay: Duration, input: LaneIn) {
        let incarnation = self.servers[&server].incarnation;
        self.after(delay, Event::Deliver { server, incarnation, input });
    }

    fn on_fatal(&mut self, id: MemberId, fatal: &Fatal) {
        match fatal {
            Fatal::Unsupported(unsupported) => return self.on_unsupported(id, *unsupported),
            Fatal::Removed { index } => return self.on_removed(id, *index),
            // A peer that has no record of the lost disk may still have received its last
            // acknowledgement, and then reports the empty disk as an older copy.
            Fatal::DiskReplaced { .. } | Fatal::DiskOlder { .. }
                if self.servers[&id].lifecycle == Lifecycle::DataLost =>
            {
                return self.on_disk_replaced(id);
            }
            Fatal::DiskReplaced { .. }
                if self.config.auto_rejoin && self.may_wait_for_others(id) =>
            {
                return self.on_founder_too_late(id);
            }
            _ => {}
        }
        if self.disks.explain(id, fatal) {
            self.sometimes.damage_met += 1;
            self.kill(id);
            self.after(RESTART_MIN, Event::Restart { server: id });
            return;
        }
        if self.servers[&id].disk.has_failed() && is_disk_error(fatal) {
            return self.stop_on_failure(id);
        }
        self.checks
            .fail(Check::Recovery, format!("server {id} exited with a fatal error: {fatal}"));
    }

    fn on_event(&mut self, id: MemberId, event: &RaftEvent) {
        let digest = crate::digest(format!("{event:?}").as_bytes());
        self.trace_server(id, "raft", digest, || format!("{event:?}"));
        self.sometimes.on_event(event);
        if let RaftEvent::HigherPriorityFound { peer, .. } = event {
            self.on_priority_transfer(id, *peer);
        }
        if let RaftEvent::BecameLeader { term } = event
            && let Some(lanes) = &self.servers[&id].lanes
        {
            let status = lanes.node.status();
            let last = (status.term == *term).then_some(status.last);
            self.checks.on_leader(id, *term, last);
        }
    }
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
        let (world, id) = (&mut *self.world, self.id);
        if let LaneIn::Machine(MachineIn::Committed(entries)) = &mut input {
            let lanes = world.servers[&id].lanes.as_ref();
            let term = lanes.map_or(Term::ZERO, |lanes| lanes.node.raft().hard_state().term);
            let (before, members) = world.checks.committed_members();
            world.checks.on_committed(id, term, entries);
            world.on_members_committed(before, &members);
            world.check_raises();
            world.tamper(id, entries);
        }
        let is_rewritten = matches!(input, LaneIn::Machine(MachineIn::Moved(_)));
        world.sometimes.tables_rewritten += u64::from(is_rewritten);
        let is_indexed = matches!(input, LaneIn::Machine(MachineIn::Indexed(_)));
        world.sometimes.index_updates += u64::from(is_indexed);
        let rest = match input {
            LaneIn::Table(TableIn::GoOn) => world.pace_upkeep(id, self.delay - LANE_DELAY),
            _ => Duration::ZERO,
        };
        world.deliver_to(id, self.delay + rest, input);
    }

    /// Never fails, because the simulated network loses frames silently.
    fn send(&mut self, to: MemberId, kind: ConnectionKind, frame: Bytes) -> Result<(), NotSent> {
        self.world.send_frame(self.id, to, kind, frame);
        Ok(())
    }

    fn on_reply(&mut self, reply: Reply) {
        self.world.send_reply(self.id, reply);
    }

    fn on_watch_response(&mut self, stream: u64, response: WatchResponse) {
        self.world.send_to_watcher(self.id, stream, response);
    }

    fn on_watch_evicted(&mut self, stream: u64, _cause: EvictionCause) {
        self.world.on_watch_evicted(stream);
    }

    fn on_event(&mut self, event: RaftEvent) {
        self.world.on_event(self.id, &event);
    }

    fn on_integrity(&mut self, event: IntegrityEvent) {
        self.world.on_integrity(self.id, &event);
    }

    fn on_members(&mut self, membership: Membership) {
        self.world.on_members(self.id, &membership);
    }

    fn on_fatal(&mut self, fatal: Fatal) {
        self.world.on_fatal(self.id, &fatal);
    }
}

fn announces_rebuild(output: &LaneOutput) -> bool {
    matches!(output, LaneOutput::Integrity(IntegrityEvent::Rebuilding { .. }))
}

/// Whether the error is a failed read or write, which an injected disk failure can cause.
fn is_disk_error(fatal: &Fatal) -> bool {
    matches!(
        fatal,
        Fatal::Journal(_) | Fatal::Table(_) | Fatal::Import(_) | Fatal::Damage(Damage::Disk(_))
    )
}

/// The most that one log entry adds to the applied changes that await a checkpoint: a transaction
/// of a few small puts, the values that it replaces, and the result cached by its session.
const ENTRY_EFFECT_SIZE_BYTES_MAX: usize = 16 << 10;

/// Checks that the writes of a batch shared one sync, unless a reset separated them. Otherwise the
/// journal's queue grows without bound on a slow disk.
fn check_group_commit(outputs: &[LaneOutput]) -> Result<(), String> {
    let is_sync = |it: &&LaneOutput| matches!(it, LaneOutput::Node(NodeIn::Durable(_)));
    let is_reset = |it: &&LaneOutput| matches!(it, LaneOutput::Node(NodeIn::ResetDone(_)));
    let most = 1 + outputs.iter().filter(is_reset).count();
    bounded("syncs for one batch of journal writes", outputs.iter().filter(is_sync).count(), most)
}

fn bounded(what: &str, count: usize, most: usize) -> Result<(), String> {
    if count <= most { Ok(()) } else { Err(format!("{count} {what} exceed the limit of {most}")) }
}

#[cfg(test)]
mod tests {
    use super::bounded;

    #[test]
    fn queue_over_its_limit_is_detected() {
        assert_eq!(bounded("requests", 2, 2), Ok(()));
        assert_eq!(bounded("requests", 3, 2), Err("3 requests exceed the limit of 2".to_owned()));
    }
}
