//! The simulated coordinator, which monitors the servers and hints which should lead. It can crash,
//! pause, be partitioned, be delayed and send false hints.
//!
//! Invariants:
//! - no server operation waits for the coordinator;
//! - the later stages do not repair the coordinator, because liveness and safety must not depend
//!   on it. Any hint may be false.
//!
//! Not covered: clients that query it for the leader, and the initial cluster formation, because
//! servers start with their data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_coord::{
    Coordinator, Event as CoordEvent, Hello, Input, LinkId, LogEnd, Output, Report, Settings,
    ToCoordinator, ToServer,
};
use kvraft_raft::RoleName;
use kvraft_replica::{LaneIn, NodeIn};

use crate::{
    checks::Hint,
    network::Endpoint,
    plan::{CoordinatorFault, Fault},
    trace::digest,
    types::Counter,
    wording::debug_text,
    world::{Actor, CLUSTER, Registration, Server, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| world.config.coordinator.then(|| Box::new(SimCoordinator::new(world)) as _),
    ..Registration::EMPTY
};

/// The coordinator and its active faults.
struct SimCoordinator {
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
    /// Inputs received while paused. Only the last report of each connection is kept.
    waiting: Vec<Input>,
    /// The arrival time of the last message sent so far. Later messages must not arrive earlier,
    /// because connections preserve order.
    arrived: Instant,
    prng: Prng,
}

impl Actor for SimCoordinator {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Stage(Stage::Faults) => {
                world.later(Duration::ZERO, Self::report_all);
                world.later(Duration::ZERO, Self::on_tick);
            }
            Signal::Fault(_, Fault::Coordinator(fault)) => self.inject(world, fault),
            _ => {}
        }
    }
}

impl SimCoordinator {
    fn new(world: &World) -> Self {
        let settings = Settings {
            num_servers: usize::try_from(world.config.servers).expect("at most seven"),
            lost_msgs_thresh: 3,
            report_interval: world.config.heartbeat_interval,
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
            waiting: Vec::new(),
            arrived: Instant::ZERO,
            prng: world.root.fork("coordinator"),
        }
    }

    fn inject(&mut self, world: &mut World, fault: CoordinatorFault) {
        world.counts.add(Counter::CoordinatorFaults, 1);
        match fault {
            CoordinatorFault::Crash => {
                self.is_up = false;
                self.is_paused = false;
                self.waiting.clear();
                self.links.clear();
            }
            CoordinatorFault::Restart => {
                if !std::mem::replace(&mut self.is_up, true) {
                    self.incarnation += 1;
                    self.inner = Coordinator::new(self.settings.clone());
                }
            }
            CoordinatorFault::Pause => self.is_paused = true,
            CoordinatorFault::Resume => {
                self.is_paused = false;
                std::mem::take(&mut self.waiting)
                    .into_iter()
                    .for_each(|input| self.step(world, input));
            }
            CoordinatorFault::Cut(target) => self.cut.extend(world.targets(target)),
            CoordinatorFault::Late(by) => self.late = by,
            CoordinatorFault::Lie => self.sends_false_hints = true,
            CoordinatorFault::Mend => {
                self.sends_false_hints = false;
                self.late = Duration::ZERO;
                self.cut.clear();
            }
        }
    }

    fn on_tick(&mut self, world: &mut World) {
        self.step(world, Input::Tick);
        if self.sends_false_hints && self.is_up && !self.is_paused && self.prng.chance(1, 2) {
            self.send_false_hints(world);
        }
        world.later(
            (world.config.heartbeat_interval / 4).max(Duration::from_millis(1)),
            Self::on_tick,
        );
    }

    /// Sends one server, or all, a hint that the leader is dead, whether or not that is true.
    fn send_false_hints(&mut self, world: &mut World) {
        let all: Vec<_> = self.links.values().map(|(link, _)| *link).collect();
        let targets = match self.prng.pick(&all) {
            Some(&link) if self.prng.chance(1, 2) => vec![link],
            _ => all.clone(),
        };
        let leader = self.prng.between(1, world.config.servers);
        // As before a true hint, the voters are asked for their logs.
        for link in all {
            self.send_to_server(world, link, ToServer::GetLogState {});
        }
        for link in targets {
            world.counts.add(Counter::ArbitraryHints, 1);
            self.send_to_server(world, link, ToServer::LeaderLost { leader });
        }
    }

    /// Sends the coordinator a report from every running, reachable server, and detects closed
    /// connections.
    fn report_all(&mut self, world: &mut World) {
        let mut inputs = Vec::new();
        for server in world.servers.values() {
            let id = server.id;
            if let Some((link, incarnation)) = self.links.get(&id).copied()
                && (!server.is_up() || server.incarnation != incarnation)
            {
                self.links.remove(&id);
                inputs.push(Input::Closed(link));
            }
            let is_silent = server.paused || !self.is_up || !self.is_reachable(world, id);
            if is_silent {
                continue;
            }
            let Some(report) = report_of(server) else { continue };
            let (link, _) = *self.links.entry(id).or_insert_with(|| {
                let link = LinkId(self.link_next);
                self.link_next += 1;
                let hello = Hello {
                    member: Some(id.0),
                    cluster: Some(CLUSTER.0),
                    leader_priority: Some(world.config.leader_priority(id)),
                    defers_to_coordinator: world.defers_to_coordinator(),
                    ..Hello::default()
                };
                inputs.push(Input::Message(link, ToCoordinator::Join(hello)));
                (link, server.incarnation)
            });
            inputs.push(Input::Message(link, ToCoordinator::Report(report)));
        }
        self.send_to_coordinator(world, inputs);
        world.later(world.config.heartbeat_interval, Self::report_all);
    }

    /// Sends inputs to the coordinator in FIFO order.
    fn send_to_coordinator(&mut self, world: &mut World, inputs: Vec<Input>) {
        self.arrived = (world.now + self.delay(world)).max(self.arrived);
        let incarnation = self.incarnation;
        world.later(self.arrived.since(world.now), move |it: &mut Self, world| {
            if it.incarnation == incarnation {
                inputs.into_iter().for_each(|input| it.step(world, input));
            }
        });
    }

    fn is_reachable(&self, world: &World, id: MemberId) -> bool {
        !self.cut.contains(&id) && !world.network.is_offline(Endpoint::Server(id))
    }

    /// The delay of a frame on a lightly loaded link, plus the delay from the plan.
    fn delay(&mut self, world: &World) -> Duration {
        let network = &world.config.network;
        network.delay_min
            + self.prng.duration(Duration::ZERO, network.delay_extra_mean * 2)
            + self.late
    }

    fn step(&mut self, world: &mut World, input: Input) {
        if !self.is_up {
            return;
        }
        if self.is_paused {
            return self.keep(input);
        }
        let mut out = Vec::new();
        self.inner.step(world.now, input, &mut out);
        for output in out {
            match output {
                Output::Server(link, message) => self.send_to_server(world, link, message),
                Output::Client(..) => {}
                Output::Close(link) => self.links.retain(|_, (known, _)| *known != link),
                Output::Event(event) => record(world, &event),
            }
        }
    }

    /// Queues an input while the coordinator is paused.
    fn keep(&mut self, input: Input) {
        if let Input::Message(link, ToCoordinator::Report(_)) = &input {
            self.waiting.retain(
                |it| !matches!(it, Input::Message(of, ToCoordinator::Report(_)) if of == link),
            );
        }
        if input != Input::Tick {
            self.waiting.push(input);
        }
    }

    fn send_to_server(&mut self, world: &mut World, link: LinkId, message: ToServer) {
        let to = self
            .links
            .iter()
            .find(|(id, (known, _))| *known == link && self.is_reachable(world, **id));
        let Some((&id, &(_, incarnation))) = to else { return };
        world.later(self.delay(world), move |it: &mut Self, world| match message {
            _ if world.servers[&id].incarnation != incarnation => {}
            ToServer::LeaderLost { .. } => {
                world.report(&Hint::Arriving(id));
                world.on_deliver(id, incarnation, LaneIn::Node(NodeIn::LeaderSuspected));
                world.report(&Hint::Handled(id));
            }
            ToServer::GetLogState {} => {
                world.on_deliver(id, incarnation, LaneIn::Node(NodeIn::CoordinatorLostLeader));
                it.send_log_state(world, id);
            }
            _ => {}
        });
    }

    fn send_log_state(&mut self, world: &mut World, id: MemberId) {
        let server = &world.servers[&id];
        if let Some(&(link, _)) = self.links.get(&id)
            && !server.paused
            && self.is_reachable(world, id)
            && let Some(report) = report_of(server)
        {
            self.send_to_coordinator(
                world,
                vec![Input::Message(link, ToCoordinator::LogState(report))],
            );
        }
    }
}

fn report_of(server: &Server) -> Option<Report> {
    let status = server.lanes.as_ref()?.node.raft().own_status();
    Some(Report {
        term: status.term.0,
        leads: status.role == RoleName::Leader,
        leader: status.leader.map(|leader| leader.0),
        last: LogEnd { term: status.last.term.0, index: status.last.index.0 },
        voters: status.membership.members.voters().iter().map(|id| id.0).collect(),
        identity: None,
    })
}

fn record(world: &mut World, event: &CoordEvent) {
    let (kind, text) = match event {
        CoordEvent::ServerFailed(id) => {
            ("CoordinatorSawFailure", format!("server {id} has failed"))
        }
        CoordEvent::ClusterView(view) => {
            ("CoordinatorView", format!("alive are {}", debug_text(view)))
        }
        CoordEvent::NewLeader(id) => ("CoordinatorSawLeader", format!("server {id} leads")),
        CoordEvent::Hinted { server, failed, .. } => {
            world.counts.add(Counter::Hints, 1);
            ("CoordinatorHint", format!("server {server} receives a hint that {failed} has failed"))
        }
        CoordEvent::Nominated(id) => {
            world.counts.add(Counter::Hints, 1);
            ("CoordinatorHint", format!("server {id} receives a hint that there is no leader"))
        }
        _ => return,
    };
    if let Some(recording) = &mut world.recording {
        recording.on_coordinator(world.now, kind, text.clone());
    }
    world.trace.record(world.now, None, "coordinator", digest(text.as_bytes()), || text);
}
