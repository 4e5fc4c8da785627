//! The simulated coordinator, which monitors the servers and hints which should lead. It can crash,
//! pause, be partitioned, be delayed and send false hints.
//!
//! Invariants:
//! - no server operation waits for the coordinator;
//! - the second phase does not repair the coordinator, because liveness and safety must not depend
//!   on it. Any hint may be false.
//!
//! Not covered: clients that query it for the leader, and the initial cluster formation, because
//! servers start with their data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Prng, Term};
use kvraft_coord::{
    Coordinator, Event as CoordEvent, Hello, Input, LinkId, LogEnd, Output, Report, Settings,
    ToCoordinator, ToServer,
};
use kvraft_raft::{Body, RoleName};
use kvraft_replica::{Frame, NodeIn};

use crate::{network::Endpoint, plan::CoordinatorFault};
use crate::{
    types::{config::ClusterConfig, violation::Check},
    world::{
        CLUSTER, Event, World,
        server::{LaneId, LaneIn},
    },
};

#[derive(Debug)]
pub(crate) enum CoordinatorEvent {
    /// The servers send their reports.
    Reports,
    /// The coordinator's timer fires.
    Tick,
    /// An input reaches the coordinator, if its incarnation still matches.
    Input { incarnation: u64, input: Input },
    /// A message reaches a server, if its incarnation still matches.
    Message { server: MemberId, incarnation: u64, message: ToServer },
}

/// The coordinator and its active faults.
pub(crate) struct SimCoordinator {
    inner: Coordinator,
    settings: Settings,
    /// Incremented on each restart.
    incarnation: u64,
    is_up: bool,
    is_paused: bool,
    sends_false_hints: bool,
    /// The servers from which the coordinator is partitioned.
    cut: BTreeSet<MemberId>,
    /// The extra delay of every message.
    late: Duration,
    /// The open connection to each server, and the incarnation of the process that opened it.
    links: BTreeMap<MemberId, (LinkId, u64)>,
    link_next: u64,
    /// For each server, the sender, term and local arrival time of the last frame from a leader,
    /// regardless of how the server handled it.
    last_frames: BTreeMap<MemberId, (MemberId, Term, Instant)>,
    /// Inputs received while paused. Only the last report of each connection is kept.
    waiting: Vec<Input>,
    /// The arrival time of the last message sent so far. Later messages must not arrive earlier,
    /// because connections preserve order.
    arrived: Instant,
    prng: Prng,
}

/// The number of heartbeats that a leader may miss before it is suspected.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The time within which Raft learns of a new or lost connection.
const LINK_NOTICED_MAX: Duration = Duration::from_millis(1);

/// The part of a server's state that a hint must not change while its leader is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderView {
    role: RoleName,
    term: Term,
    deadline: Instant,
}

impl SimCoordinator {
    pub(crate) fn new(config: &ClusterConfig, root: &Prng) -> Self {
        let settings = Settings {
            num_servers: usize::try_from(config.servers).expect("at most seven"),
            lost_msgs_thresh: 3,
            report_interval: config.heartbeat_interval,
            token: String::new(),
        };
        Self {
            inner: Coordinator::new(settings.clone()),
            settings,
            incarnation: 1,
            is_up: true,
            is_paused: false,
            sends_false_hints: false,
            cut: BTreeSet::new(),
            late: Duration::ZERO,
            links: BTreeMap::new(),
            link_next: 1,
            last_frames: BTreeMap::new(),
            waiting: Vec::new(),
            arrived: Instant::ZERO,
            prng: root.fork("coordinator"),
        }
    }

    /// Opens a connection from a server, and returns its handshake.
    fn connect(&mut self, id: MemberId, incarnation: u64) -> (LinkId, Hello) {
        let link = LinkId(self.link_next);
        self.link_next += 1;
        self.links.insert(id, (link, incarnation));
        let (member, cluster) = (Some(id.0), Some(CLUSTER.0));
        (link, Hello { member, cluster, ..Hello::default() })
    }

    fn crash(&mut self) {
        self.is_up = false;
        self.is_paused = false;
        self.waiting.clear();
        self.links.clear();
    }

    /// Queues an input while the coordinator is paused.
    fn keep(&mut self, input: Input) {
        if let Input::Message(link, ToCoordinator::Report(_)) = &input {
            let is_older = |it: &Input| matches!(it, Input::Message(of, ToCoordinator::Report(_)) if of == link);
            self.waiting.retain(|it| !is_older(it));
        }
        if input != Input::Tick {
            self.waiting.push(input);
        }
    }

    /// Restarts the coordinator with empty state. The servers then reconnect.
    fn restart(&mut self) {
        if !std::mem::replace(&mut self.is_up, true) {
            self.incarnation += 1;
            self.inner = Coordinator::new(self.settings.clone());
        }
    }
}

impl World {
    pub(crate) fn start_coordinator(&mut self) {
        if self.coordinator.is_some() {
            self.after(Duration::ZERO, Event::Coordinator(CoordinatorEvent::Reports));
            self.after(Duration::ZERO, Event::Coordinator(CoordinatorEvent::Tick));
        }
    }

    pub(crate) fn on_coordinator_event(&mut self, event: CoordinatorEvent) {
        match event {
            CoordinatorEvent::Reports => {
                self.report_all();
                let again = self.config.heartbeat_interval;
                self.after(again, Event::Coordinator(CoordinatorEvent::Reports));
            }
            CoordinatorEvent::Tick => {
                self.step_coordinator(Input::Tick);
                self.send_false_hints();
                let again = (self.config.heartbeat_interval / 4).max(Duration::from_millis(1));
                self.after(again, Event::Coordinator(CoordinatorEvent::Tick));
            }
            CoordinatorEvent::Input { incarnation, input } => {
                if self.coordinator.as_ref().is_some_and(|it| it.incarnation == incarnation) {
                    self.step_coordinator(input);
                }
            }
            CoordinatorEvent::Message { server, incarnation, message } => {
                self.on_coordinator_message(server, incarnation, &message);
            }
        }
    }

    /// Sends the coordinator a report from every running, reachable server, and detects closed
    /// connections.
    fn report_all(&mut self) {
        let Some(mut coordinator) = self.coordinator.take() else { return };
        let mut inputs = Vec::new();
        for server in self.servers.values() {
            let id = server.id;
            if let Some((link, incarnation)) = coordinator.links.get(&id).copied()
                && (!server.is_up() || server.incarnation != incarnation)
            {
                coordinator.links.remove(&id);
                inputs.push(Input::Closed(link));
            }
            let is_silent =
                server.paused || !coordinator.is_up || !self.is_reachable(&coordinator, id);
            let Some(report) = self.report_of(id).filter(|_| !is_silent) else { continue };
            let link = coordinator.links.get(&id).map(|(link, _)| *link).unwrap_or_else(|| {
                let (link, hello) = coordinator.connect(id, server.incarnation);
                inputs.push(Input::Message(link, ToCoordinator::Join(hello)));
                link
            });
            inputs.push(Input::Message(link, ToCoordinator::Report(report)));
        }
        self.send_to_coordinator(&mut coordinator, inputs);
        self.coordinator = Some(coordinator);
    }

    /// Sends inputs to the coordinator in FIFO order.
    fn send_to_coordinator(&mut self, coordinator: &mut SimCoordinator, inputs: Vec<Input>) {
        let arrives = (self.now + self.coordinator_delay(coordinator)).max(coordinator.arrived);
        coordinator.arrived = arrives;
        let (incarnation, delay) = (coordinator.incarnation, arrives.since(self.now));
        for input in inputs {
            self.after(delay, Event::Coordinator(CoordinatorEvent::Input { incarnation, input }));
        }
    }

    fn is_reachable(&self, coordinator: &SimCoordinator, id: MemberId) -> bool {
        !coordinator.cut.contains(&id) && !self.network.is_offline(Endpoint::Server(id))
    }

    /// The delay of a frame on a lightly loaded link, plus the delay from the plan.
    fn coordinator_delay(&self, coordinator: &mut SimCoordinator) -> Duration {
        let network = &self.config.network;
        let extra = coordinator.prng.duration(Duration::ZERO, network.delay_extra_mean * 2);
        network.delay_min + extra + coordinator.late
    }

    fn report_of(&self, id: MemberId) -> Option<Report> {
        let status = self.servers[&id].lanes.as_ref()?.node.raft().own_status();
        Some(Report {
            term: status.term.0,
            leads: status.role == RoleName::Leader,
            leader: status.leader.map(|leader| leader.0),
            last: LogEnd { term: status.last.term.0, index: status.last.index.0 },
            voters: status.membership.members.voters().iter().map(|id| id.0).collect(),
            identity: None,
        })
    }

    fn step_coordinator(&mut self, input: Input) {
        let now = self.now;
        let Some(coordinator) = self.coordinator.as_mut().filter(|coordinator| coordinator.is_up)
        else {
            return;
        };
        if coordinator.is_paused {
            return coordinator.keep(input);
        }
        let mut out = Vec::new();
        coordinator.inner.step(now, input, &mut out);
        for output in out {
            match output {
                Output::Server(link, message) => self.send_from_coordinator(link, message),
                Output::Client(..) => {}
                Output::Close(link) => {
                    let coordinator =
                        self.coordinator.as_mut().expect("the coordinator has just run");
                    coordinator.links.retain(|_, (known, _)| *known != link);
                }
                Output::Event(event) => self.record_coordinator(&event),
            }
        }
    }

    fn send_from_coordinator(&mut self, link: LinkId, message: ToServer) {
        let Some(mut coordinator) = self.coordinator.take() else { return };
        let to = coordinator.links.iter().find(|(_, (known, _))| *known == link);
        let to = to.map(|(id, (_, incarnation))| (*id, *incarnation));
        if let Some((server, incarnation)) =
            to.filter(|(id, _)| self.is_reachable(&coordinator, *id))
        {
            let delay = self.coordinator_delay(&mut coordinator);
            let event = CoordinatorEvent::Message { server, incarnation, message };
            self.after(delay, Event::Coordinator(event));
        }
        self.coordinator = Some(coordinator);
    }

    fn record_coordinator(&mut self, event: &CoordEvent) {
        let text = match event {
            CoordEvent::ServerFailed(id) => format!("server {id} has failed"),
            CoordEvent::ClusterView(view) => format!("alive are {view:?}"),
            CoordEvent::NewLeader(id) => format!("server {id} leads"),
            CoordEvent::Hinted { server, failed, .. } => {
                self.sometimes.hints += 1;
                format!("server {server} is told that {failed} is dead")
            }
            _ => return,
        };
        if let Some(recording) = &mut self.recording {
            recording.on_coordinator(self.now, recorded_kind(event), text.clone());
        }
        self.trace.record(self.now, None, "coordinator", crate::digest(text.as_bytes()), || text);
    }

    fn on_coordinator_message(&mut self, id: MemberId, incarnation: u64, message: &ToServer) {
        if self.servers[&id].incarnation != incarnation || !self.servers[&id].is_up() {
            return;
        }
        match message {
            ToServer::LeaderLost { .. } => self.on_hint(id, incarnation),
            ToServer::GetLogState {} if !self.servers[&id].paused => self.send_log_state(id),
            _ => {}
        }
    }

    fn send_log_state(&mut self, id: MemberId) {
        let Some(report) = self.report_of(id) else { return };
        let Some(mut coordinator) = self.coordinator.take() else { return };
        let link = coordinator.links.get(&id).map(|(link, _)| *link);
        if let Some(link) = link.filter(|_| self.is_reachable(&coordinator, id)) {
            let input = Input::Message(link, ToCoordinator::LogState(report));
            self.send_to_coordinator(&mut coordinator, vec![input]);
        }
        self.coordinator = Some(coordinator);
    }

    /// Delivers a hint that the leader is dead. A server with a live leader must ignore it, and no
    /// server may go further than a pre-vote.
    fn on_hint(&mut self, id: MemberId, incarnation: u64) {
        let before = self.leader_view(id);
        let has_leader = self.has_live_leader(id);
        self.on_deliver(id, incarnation, LaneIn::Node(NodeIn::LeaderSuspected));
        let (Some(before), Some(after)) = (before, self.leader_view(id)) else { return };
        let is_alone = self.checks.committed_members().1.voters().len() == 1;
        if self.servers[&id].incarnation != incarnation || is_alone {
            return;
        }
        self.sometimes.hints_ignored += u64::from(has_leader);
        self.sometimes.hints_followed += u64::from(before != after);
        let is_elected = matches!(after.role, RoleName::Candidate | RoleName::Leader);
        let has_campaigned = after.term != before.term || (is_elected && after.role != before.role);
        let has_moved = has_leader && before != after;
        if has_campaigned || has_moved {
            let detail =
                format!("a coordinator hint changed server {id} from {before:?} to {after:?}");
            self.checks.fail(Check::HintDeposesNobody, detail);
        }
    }

    /// The server's state for comparison before and after a hint. Returns `None` if `Node` might
    /// handle other work together with the hint, because a change could then have another cause.
    fn leader_view(&self, id: MemberId) -> Option<LeaderView> {
        let server = &self.servers[&id];
        let lanes = server.lanes.as_ref()?;
        let is_free = !server.paused
            && !lanes.busy[LaneId::Node as usize]
            && !lanes.has_input(LaneId::Node)
            && server.clock.monotonic(self.now) < lanes.node.deadline();
        let status = lanes.node.raft().own_status();
        let deadline = lanes.node.raft().deadline();
        is_free.then_some(LeaderView { role: status.role, term: status.term, deadline })
    }

    /// Whether a server is the leader, or recently received a frame from its leader over an
    /// established connection.
    fn has_live_leader(&self, id: MemberId) -> bool {
        let server = &self.servers[&id];
        let Some(lanes) = &server.lanes else { return false };
        let status = lanes.node.raft().own_status();
        let last_frames =
            self.coordinator.as_ref().and_then(|coordinator| coordinator.last_frames.get(&id));
        let timeout = self.config.heartbeat_interval * HEARTBEATS_MISSED_MAX;
        let is_heard = |leader| {
            last_frames.is_some_and(|(from, term, at)| {
                let missed = server.clock.monotonic(self.now).since(*at);
                *from == leader && *term == status.term && missed < timeout
            })
        };
        match (status.role, status.leader) {
            (RoleName::Leader, _) => true,
            (RoleName::Follower, Some(leader)) => {
                is_heard(leader) && self.is_settled_link(id, leader, LINK_NOTICED_MAX)
            }
            _ => false,
        }
    }

    /// Records the arrival of a leader's frame, so that the check of coordinator hints can
    /// determine whether the server has a live leader.
    pub(crate) fn note_leader_frame(&mut self, to: MemberId, frame: &Bytes) {
        let Some(coordinator) = &mut self.coordinator else { return };
        let Ok(Frame::Raft(messages)) = Frame::decode(frame.clone()) else { return };
        // A server whose disk is nearly full may drop entries before Raft sees their message.
        let lanes = self.servers[&to].lanes.as_ref();
        let may_drop = lanes.is_some_and(|lanes| lanes.node.is_disk_scarce());
        let is_of_leader = |body: &Body| match body {
            Body::Append { entries, .. } => entries.is_empty() || !may_drop,
            _ => matches!(body, Body::Heartbeat { .. }),
        };
        if let Some(message) = messages.iter().rfind(|message| is_of_leader(&message.body)) {
            let at = self.servers[&to].clock.monotonic(self.now);
            coordinator.last_frames.insert(to, (message.from, message.term, at));
        }
    }

    /// Sends one server, or all, a hint that the leader is dead, whether or not that is true.
    fn send_false_hints(&mut self) {
        let Some(mut coordinator) = self.coordinator.take() else { return };
        if coordinator.sends_false_hints
            && coordinator.is_up
            && !coordinator.is_paused
            && coordinator.prng.chance(1, 2)
        {
            let only = coordinator.prng.chance(1, 2).then(|| coordinator.prng.next_u64());
            let all: Vec<_> = coordinator.links.iter().map(|(id, link)| (*id, link.1)).collect();
            let leader = coordinator.prng.between(1, self.config.servers);
            for (at, &(server, incarnation)) in (0..).zip(&all) {
                let is_meant = only.is_none_or(|draw| draw % all.len() as u64 == at);
                if is_meant && self.is_reachable(&coordinator, server) {
                    self.sometimes.lies += 1;
                    let delay = self.coordinator_delay(&mut coordinator);
                    let message = ToServer::LeaderLost { leader };
                    let event = CoordinatorEvent::Message { server, incarnation, message };
                    self.after(delay, Event::Coordinator(event));
                }
            }
        }
        self.coordinator = Some(coordinator);
    }

    /// Injects a coordinator fault from the plan. Does nothing if the run has no coordinator.
    pub(crate) fn inject_coordinator(&mut self, fault: CoordinatorFault) {
        let cut: Vec<MemberId> = match fault {
            CoordinatorFault::Cut(target) => self.targets(target),
            _ => Vec::new(),
        };
        let Some(coordinator) = &mut self.coordinator else { return };
        self.sometimes.coordinator_faults += 1;
        match fault {
            CoordinatorFault::Crash => coordinator.crash(),
            CoordinatorFault::Restart => coordinator.restart(),
            CoordinatorFault::Pause => coordinator.is_paused = true,
            CoordinatorFault::Resume => {
                coordinator.is_paused = false;
                let waiting = std::mem::take(&mut coordinator.waiting);
                waiting.into_iter().for_each(|input| self.step_coordinator(input));
            }
            CoordinatorFault::Cut(_) => coordinator.cut.extend(cut),
            CoordinatorFault::Late(by) => coordinator.late = by,
            CoordinatorFault::Lie => coordinator.sends_false_hints = true,
            CoordinatorFault::Mend => {
                coordinator.sends_false_hints = false;
                coordinator.late = Duration::ZERO;
                coordinator.cut.clear();
            }
        }
    }
}

fn recorded_kind(event: &CoordEvent) -> &'static str {
    match event {
        CoordEvent::ServerFailed(_) => "CoordinatorSawFailure",
        CoordEvent::ClusterView(_) => "CoordinatorView",
        CoordEvent::NewLeader(_) => "CoordinatorSawLeader",
        _ => "CoordinatorHint",
    }
}
