//! The deterministic event loop: pop an event, advance the clock, step a lane, deliver its outputs,
//! and run the checks.
//!
//! Invariants: there is one thread; events are ordered by (time, number); only the seed, the
//! configuration and the plan affect a run; the servers run the production code.

pub(crate) mod members;
pub(crate) mod policies;
pub(crate) mod recording;
pub(crate) mod scheduling;
pub(crate) mod server;
pub(crate) mod servers;
pub(crate) mod shadow_log;

mod backlog;
mod lanes;
mod peers;
mod processes;
mod requests;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{ClusterId, Instant, MemberId, Prng, Ticket};
use kvraft_raft::RoleName;
use kvraft_replica::LaneOutput;

pub(crate) use backlog::Backlog;
use backlog::Source;
use peers::Links;
use processes::Processes;

use crate::{
    checks::{
        backups::Backups, history::Evidence, placement::PriorityTransfers, states::States,
        table_trials::TableTrials,
    },
    faults::{
        cold_rot::ColdRot,
        coordinator::{CoordinatorEvent, SimCoordinator},
        divergence::Divergence,
        notes::PlanNotes,
        operator::{OperatorCommand, OperatorRequest, Operators},
        rejoin::Machines,
        repair::SecondPhase,
        rot::Disks,
        snapshots::Churn,
    },
    run::scenario::Scenario,
    types::{
        config::ClusterConfig,
        sometimes::Sometimes,
        violation::{Check, Violation},
    },
    workloads::{
        administrator::Administrator,
        clients::client::{Attempt, AttemptResult, Client},
        greedy::{Greedy, LoadEvent},
        locks::{HolderEvent, Holders},
        watchers::{WatcherEvent, Watchers},
    },
    world::{
        policies::Policies,
        recording::{Recording, Sent},
        server::{LaneId, LaneIn, Server, members},
        servers::Servers,
    },
};

use super::checks::Checks;
use crate::{
    heap::EventHeap,
    network::{Endpoint, Network},
    plan::Plan,
    trace::Trace,
};

/// The cluster id of all simulated servers.
pub(crate) const CLUSTER: ClusterId = ClusterId(0x5eed);

/// How long a message takes between two lanes of one server.
pub(crate) const LANE_DELAY: Duration = Duration::from_micros(2);

/// The maximum time to detect a closed connection.
pub(crate) const NOTICE_MAX: Duration = Duration::from_millis(5);

/// The minimum delay before restarting a server that exited because of its disk.
pub(crate) const RESTART_MIN: Duration = Duration::from_millis(50);

/// The assumed size of a message from a client or operator.
const MESSAGE_SIZE_BYTES: usize = 100;

#[derive(Debug)]
pub(crate) enum Event {
    /// Input arrives at a lane.
    Deliver { server: MemberId, incarnation: u64, input: LaneIn },
    /// A lane (one of a server's state machines) is no longer busy: the virtual time that its last
    /// call of `step` took has elapsed.
    Free { server: MemberId, incarnation: u64, lane: LaneId },
    /// A lane's timer fires. The lane runs only if its deadline has not been postponed.
    Wake { server: MemberId, incarnation: u64, lane: LaneId },
    /// A sleeping machine resumes.
    Awake { server: MemberId },
    /// A resumed process reads from a connection.
    Read { server: MemberId, incarnation: u64, source: Source },
    /// A frame arrives.
    Frame { from: MemberId, to: MemberId, bytes: Bytes, sent: Sent },
    /// A corrupted frame arrives.
    Damaged { from: MemberId, to: MemberId, bytes: Bytes, sent: Sent },
    /// A client may act.
    ClientWake { client: u64 },
    /// An attempt arrives at its server.
    Request(Attempt),
    /// A client receives the result of an attempt.
    Response { client: u64, attempt: u64, result: AttemptResult },
    /// A server receives a client's cancellation.
    Cancel { server: MemberId, incarnation: u64, ticket: Ticket },
    /// A client's attempt times out.
    Timeout { client: u64, attempt: u64 },
    /// The fault or repair at this index in the plan is injected.
    Fault(usize),
    /// A crashed server restarts.
    Restart { server: MemberId },
    /// A server loses power, unless this incarnation of its process has already ended.
    PowerLoss { server: MemberId, incarnation: u64 },
    /// A process that was asked to stop exits.
    Stop { server: MemberId, incarnation: u64 },
    /// An operator may act.
    OperatorWake { operator: usize },
    /// An operator's request arrives at a server.
    OperatorRequest { request: OperatorRequest, server: MemberId, command: OperatorCommand },
    /// An operator receives the result of a request.
    OperatorResponse { request: OperatorRequest, result: AttemptResult },
    /// A new server is set up.
    SetUp { server: MemberId },
    /// An operator shuts down a removed server.
    Retire { server: MemberId },
    /// An event between the coordinator and the servers.
    Coordinator(CoordinatorEvent),
    /// An event of a watcher.
    Watcher(WatcherEvent),
    /// An event of a lock holder.
    Holder(HolderEvent),
    /// An event of the greedy clients or the schedulers.
    Load(LoadEvent),
    /// The simulated administrator may send a change to users or roles.
    AdministratorWake,
    /// A flapping server disconnects or reconnects.
    Flap { server: MemberId },
    /// Servers detect unresponsive peers.
    Silence,
    /// The periodic checks run.
    Tick,
}

impl Event {
    /// The link on which the event arrives, if it is a frame between servers.
    pub(crate) fn frame_link(&self) -> Option<(Endpoint, Endpoint)> {
        match self {
            Self::Frame { from, to, .. } | Self::Damaged { from, to, .. } => {
                Some((Endpoint::Server(*from), Endpoint::Server(*to)))
            }
            _ => None,
        }
    }

    /// Whether the event may start or end a fault. False for frequent events, which affect only one
    /// server's state and the messages in flight.
    fn is_rare(&self) -> bool {
        !matches!(
            self,
            Self::Deliver { .. }
                | Self::Free { .. }
                | Self::Wake { .. }
                | Self::Read { .. }
                | Self::Frame { .. }
                | Self::ClientWake { .. }
                | Self::Request(_)
                | Self::Response { .. }
                | Self::Timeout { .. }
                | Self::Coordinator(_)
                | Self::Watcher(_)
                | Self::Holder(_)
                | Self::Load(_)
                | Self::AdministratorWake
                | Self::Cancel { .. }
        )
    }
}

pub(crate) struct World {
    pub(crate) config: ClusterConfig,
    pub(crate) now: Instant,
    pub(crate) heap: EventHeap<Event>,
    pub(crate) servers: Servers,
    pub(crate) clients: BTreeMap<u64, Client>,
    pub(crate) evidence: Evidence,
    pub(crate) network: Network,
    pub(crate) links: Links,
    pub(crate) checks: Checks,
    pub(crate) states: States,
    pub(crate) watchers: Watchers,
    pub(crate) holders: Holders,
    pub(crate) operators: Operators,
    pub(crate) machines: Machines,
    pub(crate) priority_transfers: PriorityTransfers,
    /// The administrator, if the run has users and roles.
    pub(crate) administrator: Option<Administrator>,
    /// The greedy clients and the schedulers, if the run has any.
    pub(crate) greedy: Option<Greedy>,
    /// The coordinator, if there is one.
    pub(crate) coordinator: Option<SimCoordinator>,
    pub(crate) plan: Plan,
    pub(crate) plan_notes: PlanNotes,
    /// The policies of each server's latest process.
    pub(crate) policies: BTreeMap<MemberId, Policies>,
    pub(crate) second_phase: SecondPhase,
    pub(crate) processes: Processes,
    pub(crate) disks: Disks,
    pub(crate) cold_rot: ColdRot,
    /// The server whose state is made to diverge after the history check, to test the `CORRUPT`
    /// alarm.
    pub(crate) divergence: Option<Divergence>,
    pub(crate) backups: Backups,
    pub(crate) churn: Churn,
    pub(crate) table_trials: TableTrials,
    pub(crate) event_count: u64,
    pub(crate) trace: Trace,
    pub(crate) sometimes: Sometimes,
    /// The recording for the viewer, if enabled.
    pub(crate) recording: Option<Box<Recording>>,
    /// The server and component whose code is running, to which a panic is attributed.
    pub(crate) running: Option<(MemberId, &'static str)>,
    /// A reusable buffer for lane outputs.
    outputs: Vec<LaneOutput>,
}

impl World {
    /// Creates a cluster whose servers are formatted but not started. Fails if the scenario cannot
    /// be run.
    pub(crate) fn new(scenario: &Scenario) -> Result<Self, Violation> {
        let Scenario { seed, config, plan, .. } = scenario.clone();
        let root = Prng::new(seed);
        let client_prng = root.fork("sessions");
        let mut clients = BTreeMap::new();
        for client in plan.clients() {
            let seed = client_prng.fork(&format!("client {}", client.id)).next_u64();
            let made = Client::new(client, config.servers, seed);
            let made = made.map_err(|error| Violation::new(Check::PlanIsSound, error))?;
            clients.insert(client.id, made);
        }
        let mut world = Self {
            now: Instant::ZERO,
            heap: EventHeap::new(),
            servers: Servers::default(),
            clients,
            evidence: Evidence::default(),
            network: Network::new(config.network),
            links: Links::new(root.fork("network")),
            checks: Checks::default(),
            states: States::default(),
            watchers: Watchers::new(config.watchers, &root),
            holders: Holders::new(config.holders, &root),
            operators: Operators::new(config.operators, &root),
            machines: Machines::new(if config.auto_rejoin { config.servers } else { 0 }, &root),
            priority_transfers: PriorityTransfers::new(),
            administrator: config.accounts.then(|| Administrator::new(&root)),
            greedy: (config.greedy_clients > 0).then(|| Greedy::new(&root)),
            coordinator: config.coordinator.then(|| SimCoordinator::new(&config, &root)),
            plan,
            plan_notes: PlanNotes::default(),
            policies: BTreeMap::new(),
            second_phase: SecondPhase::new(root.fork("core")),
            processes: Processes::new(&root),
            disks: Disks::new(root.fork("disk costs")),
            cold_rot: ColdRot::default(),
            divergence: None,
            backups: Backups::new(&root),
            churn: Churn::new(&root),
            table_trials: TableTrials::new(&root),
            event_count: 0,
            trace: Trace::new(config.trace_line_count),
            sometimes: Sometimes::default(),
            recording: None,
            running: None,
            outputs: Vec::new(),
            config,
        };
        let membership = members(world.config.servers);
        for id in membership.voters() {
            world.format_server(*id, membership.clone())?;
        }
        Ok(world)
    }

    pub(crate) fn after(&mut self, delay: Duration, event: Event) {
        self.heap.push(self.now + delay, event);
    }

    pub(crate) fn trace_server(
        &mut self,
        id: MemberId,
        kind: &'static str,
        digest: u64,
        detail: impl FnOnce() -> String,
    ) {
        self.trace.record(self.now, Some(Endpoint::Server(id)), kind, digest, detail);
    }

    /// Sends a small message. Returns the arrival time of each copy: none if the message is lost,
    /// several if it is duplicated.
    pub(crate) fn send(&mut self, from: Endpoint, to: Endpoint) -> Vec<Instant> {
        self.network.send(self.now, from, to, MESSAGE_SIZE_BYTES, &mut self.links.prng)
    }

    /// Handles the next event. False when there is none.
    pub(crate) fn step(&mut self) -> bool {
        let Some((at, event)) = self.heap.pop() else { return false };
        assert!(self.now <= at, "virtual time must be monotonic");
        self.now = at;
        self.event_count += 1;
        if let Some(until) = self.idle_until(&event) {
            self.heap.push(until, event);
            return true;
        }
        let is_rare = event.is_rare();
        self.record_step();
        match event {
            Event::Deliver { server, incarnation, input } => {
                self.on_deliver(server, incarnation, input)
            }
            Event::Free { server, incarnation, lane } => self.on_free(server, incarnation, lane),
            Event::Wake { server, incarnation, lane } => self.on_wake(server, incarnation, lane),
            Event::Awake { server } => self.on_awake(server),
            Event::Read { server, incarnation, source } => {
                self.on_read(server, incarnation, source)
            }
            Event::Frame { from, to, bytes, sent } => self.on_frame(from, to, bytes, sent),
            Event::Damaged { from, to, bytes, sent } => self.on_damaged(from, to, &bytes, sent),
            Event::ClientWake { client } => self.on_client_wake(client),
            Event::Request(attempt) => self.on_request(attempt),
            Event::Response { client, attempt, result } => {
                self.on_response(client, attempt, &result);
            }
            Event::Timeout { client, attempt } => self.on_timeout(client, attempt),
            Event::Cancel { server, incarnation, ticket } => {
                self.on_cancel(server, incarnation, ticket)
            }
            Event::Fault(item) => self.on_fault(item),
            Event::Restart { server } => self.start(server),
            Event::PowerLoss { server, incarnation } => {
                if self.servers[&server].incarnation == incarnation
                    && !self.second_phase.has_begun()
                {
                    self.crash(server);
                }
            }
            Event::Stop { server, incarnation } => self.on_stop(server, incarnation),
            Event::OperatorWake { operator } => self.on_operator_wake(operator),
            Event::OperatorRequest { request, server, command } => {
                self.on_operator_request(request, server, command);
            }
            Event::OperatorResponse { request, result } => {
                self.on_operator_response(request, &result)
            }
            Event::SetUp { server } => self.on_set_up(server),
            Event::Retire { server } => self.on_retire(server),
            Event::Coordinator(event) => self.on_coordinator_event(event),
            Event::Watcher(event) => self.on_watcher_event(event),
            Event::Holder(event) => self.on_holder_event(event),
            Event::Load(event) => self.on_load_event(event),
            Event::AdministratorWake => self.on_administrator_wake(),
            Event::Flap { server } => self.on_flap(server),
            Event::Silence => self.on_silence(),
            Event::Tick => self.on_tick(),
        }
        self.record_state(is_rare);
        true
    }

    /// Converts a panic to a violation that names the server whose code was running.
    pub(crate) fn on_panic(&mut self, panic: &(dyn std::any::Any + Send)) -> Violation {
        let said = kvraft_replica::flight::text_of_panic(panic);
        let Some((id, part)) = self.running.take() else {
            return Violation::new(Check::NoPanic, said);
        };
        self.trace_server(id, "panic", id.0, || format!("{part}: {said}"));
        self.record_down(id, "Panic");
        Violation::new(Check::NoPanic, format!("server {id}, {part}: {said}"))
    }

    pub(crate) fn server(&mut self, id: MemberId) -> &mut Server {
        self.servers.get_mut(&id).expect("the server exists")
    }

    /// The running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        let rafts = self.servers.running().map(|(id, lanes)| (id, lanes.node.raft()));
        let leaders = rafts.filter(|(_, raft)| raft.role() == RoleName::Leader);
        leaders.max_by_key(|(_, raft)| raft.hard_state().term).map(|(id, _)| id)
    }
}
