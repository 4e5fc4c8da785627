//! The core: the Raft node and the state machine, which process each batch of inputs together. One
//! such round is a turn.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc::Sender,
    },
};

use bytes::Bytes;
use cpu_time::ThreadTime;
use kvraft_base::{Instant, MemberId, Ticket, limits};
use kvraft_raft::{Event, Membership};
use kvraft_replica::{
    ConnectionKind, Fatal, Host, IntegrityEvent, LaneIn, LaneOutput, MachineIn, MachineLane, Node,
    NodeIn, NotSent, Reply, TableIn, route,
};
use tokio::sync::mpsc::UnboundedSender;

use super::{
    Clock, Condition, CoreIn, Replies, ServerStatus, Waiter,
    direct_reads::DirectReads,
    disk_lanes::{JournalMsg, TableMsg},
    limits_observer::LimitsObserver,
};
use crate::{
    observe::{
        audit::ExpiryObserver,
        metrics::{ApplyStep, TurnObserver},
    },
    runtime::{edge::ServerEdge, flight::Flight, watch},
};

/// Maximum inputs per call of `Core::turn`, so that a flood of inputs cannot delay timers for long.
const TURN_INPUT_COUNT_MAX: usize = 4096;

/// The Raft node, the state machine, and their output channels.
pub(super) struct Core {
    pub(super) node: Node,
    pub(super) machine: MachineLane,
    pub(super) node_inbox: Vec<NodeIn>,
    pub(super) machine_inbox: Vec<MachineIn>,
    pub(super) outputs: Vec<LaneOutput>,
    pub(super) has_unflushed_frames: bool,
    /// The replies that the current batch of inputs has produced, which are not sent yet.
    pub(super) pending_replies: Replies,
    pub(super) waiters: HashMap<Ticket, Waiter>,
    /// The last time that several clients were waiting at once, on this or another server.
    pub(super) concurrent_at: Instant,
    pub(super) replies: UnboundedSender<Replies>,
    /// Inputs taken from the inbox but not yet processed.
    pub(super) arrived: VecDeque<CoreIn>,
    pub(super) journal: Sender<JournalMsg>,
    pub(super) table: Sender<TableMsg>,
    pub(super) watch: UnboundedSender<watch::Message>,
    pub(super) peer_frames_size: Arc<AtomicUsize>,
    pub(super) edge: Arc<ServerEdge>,
    pub(super) direct_reads: Arc<DirectReads>,
    pub(super) flight: Option<Flight>,
    pub(super) clock: Clock,
    /// The time at which the permission gate needs its next observation.
    pub(super) gate_deadline: Instant,
    /// Dropping this sender stops the watchdog thread.
    pub(super) _alive: Sender<()>,
    pub(super) limits: LimitsObserver,
    pub(super) turns: TurnObserver,
    pub(super) expiries: ExpiryObserver,
}

impl Core {
    /// Publishes the initial status, before any input is processed.
    pub(super) fn begin(&mut self) {
        self.publish_table();
        self.publish_permissions(self.clock.instant());
        self.publish_status();
    }

    /// Makes the journal and table threads stop once they have processed their queued inputs.
    pub(super) fn finish(mut self) {
        self.direct_reads.set_table(None);
        drop(self.journal.send(JournalMsg::Stop));
        drop(self.table.send(TableMsg::Stop));
        if let Some(flight) = self.flight.take() {
            flight.finish();
        }
        // Dropping the waiters signals to pending requests that the server has stopped.
    }

    /// Moves all of `inputs` into `arrived`. Does nothing while `arrived` still has unprocessed
    /// inputs.
    pub(super) fn take(&mut self, inputs: &mut VecDeque<CoreIn>) {
        if self.arrived.is_empty() {
            self.arrived.shrink_to(TURN_INPUT_COUNT_MAX);
            std::mem::swap(&mut self.arrived, inputs);
        }
    }

    /// Whether there is work without new input.
    pub(super) fn has_work(&self) -> bool {
        !self.arrived.is_empty() || !self.node_inbox.is_empty() || !self.machine_inbox.is_empty()
    }

    /// The time at which `turn` must be called even if no input arrives.
    pub(super) fn deadline(&self) -> Instant {
        self.node.deadline().min(self.machine.deadline()).min(self.gate_deadline)
    }

    /// Moves an input into the inbox of its lane, and updates the waiters.
    fn accept(&mut self, input: CoreIn) {
        match input {
            CoreIn::Request(ticket, request, waiter) => {
                self.waiters.insert(ticket, waiter);
                self.node_inbox.push(NodeIn::Client { ticket, request });
            }
            CoreIn::Cancel(ticket) => {
                self.waiters.remove(&ticket);
                self.node_inbox.push(NodeIn::Cancel(ticket));
            }
            CoreIn::Lane(input) => {
                if let LaneIn::Node(NodeIn::Frame { frame, .. }) = &input {
                    let size = limits::peer_frame_cost(frame.len());
                    self.peer_frames_size.fetch_sub(size, Ordering::Relaxed);
                }
                self.deliver(input);
            }
            // Dropping the waiters notifies their receivers.
            CoreIn::Abandon => self.waiters.clear(),
        }
    }

    /// Runs one turn: steps the node and the state machine once each, with a batch of inputs. Their
    /// messages to each other are processed in the next turn, with new inputs and a fresh clock
    /// reading.
    pub(super) fn turn(&mut self) {
        let now = self.clock.now();
        // CPU time is measured only for a sample of the turns, each of which counts `cpu_weight`
        // times.
        let cpu_weight = self.turns.next_cpu_weight(now.instant);
        let cpu_began = (cpu_weight > 0).then(ThreadTime::now);
        for _ in 0..self.arrived.len().min(TURN_INPUT_COUNT_MAX) {
            if let Some(input) = self.arrived.pop_front() {
                self.accept(input);
            }
        }
        if let Some(flight) = &mut self.flight {
            let node = (&mut self.node, self.node_inbox.as_slice());
            flight.begin(now, node, (&mut self.machine, &self.machine_inbox));
        }
        self.turns.on_begin(now.instant, &self.node_inbox);
        self.node.step(now, &mut self.node_inbox, &mut self.outputs);
        if let Some(flight) = &mut self.flight {
            flight.node_done(&self.node, &self.outputs);
        }
        self.route_outputs();
        let has_concurrent_clients =
            self.waiters.len() > 1 || self.machine_inbox.iter().any(commits_several);
        if has_concurrent_clients {
            self.concurrent_at = now.instant;
        }
        let machine_began = self.clock.instant();
        self.machine.step(now, &mut self.machine_inbox, &mut self.outputs);
        self.observe_machine(machine_began);
        if let Some(flight) = &mut self.flight {
            flight.end(&mut self.machine, &self.outputs);
        }
        // New permissions must be visible before any response or event of this step is sent.
        self.publish_permissions(now.instant);
        self.route_outputs();
        self.publish_status();
        self.send_replies();
        self.edge.memory.on_turn(&self.node, &self.machine);
        if let Some(began) = cpu_began {
            self.turns.add_cpu_time(began.elapsed() * cpu_weight);
        }
    }

    fn observe_machine(&mut self, began: Instant) {
        let kv = self.machine.kv();
        self.turns.on_applied(ApplyStep {
            duration: self.clock.instant().since(began),
            applied: kv.applied().index,
            is_applying: kv.is_applying(),
        });
    }

    /// Passes the outputs of the last step to their recipients, and starts to write the peers'
    /// frames.
    fn route_outputs(&mut self) {
        self.turns.on_outputs(&self.outputs, || self.node.status());
        if let Some(log) = self.edge.audit.get() {
            self.expiries.on_outputs(&self.outputs, self.node.raft().leader());
            self.expiries.log_applied(log, self.machine.kv());
        }
        move_election_first(&mut self.outputs);
        let mut outputs = std::mem::take(&mut self.outputs);
        outputs.drain(..).for_each(|output| route(output, self));
        self.outputs = outputs;
        if std::mem::take(&mut self.has_unflushed_frames) {
            self.edge.flush_peers();
        }
    }

    /// Sends the pending replies to their waiters. Several replies go to the async runtime as one
    /// batch.
    fn send_replies(&mut self) {
        if self.pending_replies.len() == 1 {
            self.pending_replies.drain(..).for_each(Waiter::answer);
        } else if !self.pending_replies.is_empty() {
            // A closed channel means that the runtime is gone, and with it all waiters.
            drop(self.replies.send(std::mem::take(&mut self.pending_replies)));
        }
    }

    fn publish_table(&self) {
        self.direct_reads.set_table(Some(self.machine.reader().clone()));
    }

    fn publish_permissions(&mut self, now: Instant) {
        self.gate_deadline = self.edge.gate.observe(now, &self.node, &self.machine);
    }

    fn publish_status(&mut self) {
        let kv = self.machine.kv();
        self.limits.observe(kv);
        let raft = self.node.status();
        let is_leader = raft.leader == Some(raft.id);
        let followers = is_leader.then_some(raft.peers.len());
        self.turns.on_end(followers, self.machine.operation_counts().lease_revokes);
        self.edge.status_cache.set_lineage(self.node.lineage());
        self.edge.on_status(ServerStatus {
            raft,
            is_current_leader: self.node.is_current_leader(),
            revision: kv.revision().0,
            compacted: kv.compacted().0,
            key_count: kv.stats().key_count,
            operation_counts: self.machine.operation_counts(),
            cluster_version: kv.cluster_version(),
            out_of_space: self.node.members_refusing_growth(),
            degraded_members: self.node.degraded_members(),
            condition: Condition {
                stall: self.node.stall(),
                unavailability: self.node.unavailability(),
                is_disk_low: self.node.is_disk_low(),
            },
            raised_alarms: kv.alarms().collect(),
            limits: self.limits.enforced(kv),
            configured_limits: self.node.configured_limits(),
        });
    }
}

impl Host for Core {
    /// Send errors are ignored, because a closed channel means that the server is stopping.
    fn deliver(&mut self, input: LaneIn) {
        match input {
            LaneIn::Node(input) => self.node_inbox.push(input),
            LaneIn::Machine(input) => self.machine_inbox.push(input),
            LaneIn::Journal(input) => drop(self.journal.send(JournalMsg::In(input))),
            LaneIn::Table(input) => {
                // The machine has switched tables, so direct reads must release the old one.
                if matches!(input, TableIn::Close(_)) {
                    self.publish_table();
                }
                drop(self.table.send(TableMsg::In(input)));
            }
            LaneIn::Watch(input) => drop(self.watch.send(watch::Message::In(input))),
        }
    }

    fn send(&mut self, to: MemberId, kind: ConnectionKind, frame: Bytes) -> Result<(), NotSent> {
        self.has_unflushed_frames = true;
        self.edge.enqueue_for_peer(to, kind, frame)
    }

    fn on_reply(&mut self, reply: Reply) {
        // A missing waiter means that the request was cancelled.
        if let Some(waiter) = self.waiters.remove(&reply.ticket) {
            self.pending_replies.push((waiter, reply));
        }
    }

    fn on_event(&mut self, event: Event) {
        self.edge.on_event(&event);
    }

    fn on_members(&mut self, membership: Membership) {
        self.edge.on_members(&membership);
    }

    fn on_integrity(&mut self, event: IntegrityEvent) {
        self.edge.metrics.integrity.on_event(&event);
    }

    fn on_fatal(&mut self, fatal: Fatal) {
        self.edge.on_fatal(fatal);
    }
}

/// Moves `BecameLeader` before the new leader's first messages. One step of the node produces both,
/// and a trace must show the election first.
fn move_election_first(outputs: &mut [LaneOutput]) {
    let is_elected =
        |output: &LaneOutput| matches!(output, LaneOutput::Event(Event::BecameLeader { .. }));
    if let Some(at) = outputs.iter().position(is_elected) {
        // The sort is stable, so the events keep their order, and so do the other outputs.
        outputs[..=at].sort_by_key(|output| !matches!(output, LaneOutput::Event(_)));
    }
}

/// Whether several entries were committed together, which indicates concurrent clients.
fn commits_several(input: &MachineIn) -> bool {
    matches!(input, MachineIn::Committed(entries) if entries.len() > 1)
}
