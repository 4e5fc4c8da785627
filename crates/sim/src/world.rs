//! The deterministic event loop, with its servers, network, disks and clocks.
//!
//! The world knows no specific workload, fault or check. Workloads and faults are [`Actor`]s, which
//! change it. Checks are [`Observer`]s, which can only read it.
//!
//! Invariants: there is one thread; events are ordered by (time, number); only the seed, the
//! configuration and the plan affect a run; the servers run the production code.

mod actors;
mod cluster;
mod draws;
mod edge;
mod evidence;
mod host;
mod observers;
mod recording;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_base::{ClusterId, Instant, MemberId, Prng};
use kvraft_history::History;
use kvraft_raft::RoleName;
use kvraft_replica::{LaneId, LaneIn};

use self::{
    actors::Actors,
    cluster::{peers::Links, servers::Servers},
    draws::Draws,
    evidence::{causes::Causes, plan_notes::PlanNotes},
    host::{processes::Processes, transient::AwaitedStates},
    observers::Observers,
};
use crate::{
    heap::EventHeap,
    network::{Endpoint, Network},
    plan::{Plan, Target},
    trace::Trace,
    types::{ClusterConfig, Counts},
};

pub(crate) use actors::{Actor, Draw, Registration, Signal};
pub(crate) use cluster::members::{first_directory, has_same_roles};
pub(crate) use draws::Purpose;
pub(crate) use edge::admission::{AdmissionEvent, AdmissionReport, AdmissionStep, REQUEST_MEMORY};
pub(crate) use edge::calls::{Call, CallRequest, DefragmentRequested};
pub(crate) use edge::deferred::PairsReport;
pub(crate) use edge::delegation::DelegatedCheck;
pub(crate) use edge::memory::{MemoryEvent, MemoryReport, RESPONSE_POOL_BYTES, connection_of};
pub(crate) use edge::policies::own_info;
pub(crate) use edge::requests::{Caller, as_server};
pub(crate) use edge::scheduling::{SCHEDULER_OPTIONS, SchedulerEvent, Sender};
pub(crate) use evidence::causes::{Cause, MEASUREMENT_LIFETIME, REPORT_LIFETIME};
pub(crate) use evidence::ledger::{ConfigStep, Configured, Ledger, Turn};
pub(crate) use evidence::plan_notes::UNPLANNED;
pub(crate) use evidence::shadow_log::ShadowLog;
pub(crate) use host::disks::{
    Conditions, attested_end, batches_end, files_size_bytes, has_journal_damage, has_table_damage,
    record_segments, segments,
};
pub(crate) use host::exits::SET_ASIDE_COUNT_MAX;
pub(crate) use host::flight::Flight;
pub(crate) use host::lanes::announces_rebuild;
pub(crate) use host::server::{
    Lifecycle, RecoveredState, Server, initial_members, node_inputs, versions_of,
};
pub(crate) use host::slow_reads::SLOW_READS;
pub(crate) use observers::{Findings, Notice, Observer};
pub(crate) use recording::{EVENT_COUNT_MAX, Recording, Sent as RecordingSent};

/// The cluster id of all simulated servers.
pub(crate) const CLUSTER: ClusterId = ClusterId(0x5eed);

/// How long a message takes between two lanes of one server.
pub(crate) const LANE_DELAY: Duration = Duration::from_micros(2);

/// The maximum time to detect a closed connection.
pub(crate) const NOTICE_MAX: Duration = Duration::from_millis(5);

/// The minimum delay before restarting a server that exited because of its disk.
const RESTART_MIN: Duration = Duration::from_millis(50);

/// The interval of background tasks and expensive checks.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// The stages of a run, in order. A stage ends when no actor or observer waits for anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The plan's faults are injected.
    Faults,
    /// A majority is repaired, and must make progress while the other servers stay broken.
    Quorum,
    /// In some runs, that majority must then stay stable while it is idle.
    QuorumIdle,
    /// All servers are repaired, and must converge. Lasting conditions remain.
    Recovery,
    /// Workloads that need a healthy cluster run, and the operator frees space.
    Cleanup,
    /// Each server must serve a write and a read.
    Service,
    /// In some runs, all servers must then stay stable while they are idle.
    Idle,
    /// Abandoned requests expire, and must leave no state behind.
    Drain,
    /// The history and the final states are checked.
    Verdict,
    /// In some runs, a server's state is made to diverge.
    Divergence,
    Done,
}

enum Event {
    /// Input arrives at a lane.
    Deliver { server: MemberId, incarnation: u64, input: LaneIn },
    /// A lane (one of a server's state machines) is no longer busy: the virtual time that its last
    /// call of `step` took has elapsed.
    Free { server: MemberId, incarnation: u64, lane: LaneId },
    /// A lane's timer fires. The lane runs only if its deadline has not been postponed.
    Wake { server: MemberId, incarnation: u64, lane: LaneId },
    /// A frame arrives, intact or corrupted.
    Frame { from: MemberId, to: MemberId, bytes: Bytes, sent: RecordingSent, is_damaged: bool },
    /// Any other event.
    Task(Task),
}

type Task = Box<dyn FnOnce(&mut World) + Send>;

/// The servers that are expected to work while the others stay broken.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    /// Empty during the fault phase, and again once all servers are repaired.
    pub(crate) repaired: BTreeSet<MemberId>,
    /// Whether a broken server is reachable by only some of the others.
    pub(crate) is_partial: bool,
}

impl Repairs {
    pub(crate) fn is_repaired(&self, id: MemberId) -> bool {
        self.repaired.is_empty() || self.repaired.contains(&id)
    }
}

pub(crate) struct World {
    pub(crate) config: ClusterConfig,
    pub(crate) plan: Arc<Plan>,
    /// The source of all random generators. Each part forks its own.
    pub(crate) root: Prng,
    draws: Draws,
    pub(crate) now: Instant,
    pub(crate) stage: Stage,
    heap: EventHeap<Event>,
    pub(crate) servers: Servers,
    pub(crate) network: Network,
    links: Links,
    processes: Processes,
    disk_prng: Prng,
    conditions: Conditions,
    slow_reads: Option<host::slow_reads::SlowReads>,
    awaited_states: AwaitedStates,
    /// The servers' `waiting-size`, if the run limits the memory for requests.
    pub(crate) waiting_size_bytes: Option<usize>,
    pub(crate) repairs: Repairs,
    pub(crate) ledger: Ledger,
    causes: Causes,
    /// The requests and responses of the plan's clients.
    pub(crate) history: History,
    actors: Actors,
    observers: Observers,
    pub(crate) notes: PlanNotes,
    pub(crate) event_count: u64,
    pub(crate) trace: Trace,

    pub(crate) counts: Counts,
    /// The recording for the viewer, if enabled.
    pub(crate) recording: Option<Box<Recording>>,
}

impl World {
    /// Creates a cluster whose servers are formatted but not started.
    pub(crate) fn new(seed: u64, config: ClusterConfig, plan: Plan) -> Self {
        let root = Prng::new(seed);
        let mut world = Self {
            now: Instant::ZERO,
            stage: Stage::Faults,
            heap: EventHeap::new(),
            servers: Servers::default(),
            network: Network::new(config.network),
            links: Links::default(),
            draws: Draws::new(&root),
            processes: Processes::new(&root),
            disk_prng: root.fork("disk costs"),
            conditions: Conditions::default(),
            slow_reads: None,
            awaited_states: AwaitedStates::default(),
            waiting_size_bytes: None,
            repairs: Repairs::default(),
            ledger: Ledger::new(initial_members(config.servers)),
            causes: Causes::default(),
            history: History::new(),
            actors: Actors::default(),
            observers: Observers::default(),
            notes: PlanNotes::default(),
            event_count: 0,
            trace: Trace::new(config.trace_line_count),

            counts: Counts::default(),
            recording: None,
            plan: Arc::new(plan),
            config,
            root,
        };
        let members = initial_members(world.config.servers);
        for id in members.voters() {
            world.format_server(*id, members.clone());
        }
        world
    }

    /// Starts the servers and the fault phase.
    pub(crate) fn begin(&mut self) {
        self.server_ids().into_iter().for_each(|id| self.start(id));
        self.after(TICK, Self::on_tick);
        self.start_schedulers();
        self.enter(Stage::Faults);
    }

    /// Begins a stage. The actors learn of it before the observers.
    pub(crate) fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.signal(Signal::Stage(stage));
        self.run_actors();
        self.publish(&Notice::Stage(stage));
    }

    /// Runs `task` after `delay`.
    pub(crate) fn after(&mut self, delay: Duration, task: impl FnOnce(&mut Self) + Send + 'static) {
        self.heap.push(self.now + delay, Event::Task(Box::new(task)));
    }

    /// The random stream for a purpose at the current time.
    pub(crate) fn prng(&mut self, purpose: Purpose) -> &mut Prng {
        self.draws.stream(self.now, purpose)
    }

    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.heap.next_at()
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

    /// Handles the next event.
    pub(crate) fn step(&mut self) {
        let (at, event) = self.heap.pop().expect("a tick is always scheduled");
        assert!(self.now <= at, "virtual time must be monotonic");
        self.now = at;
        self.event_count += 1;
        let may_change_faults = matches!(event, Event::Task(_));
        self.record_step();
        match event {
            Event::Deliver { server, incarnation, input } => {
                self.on_deliver(server, incarnation, input)
            }
            Event::Free { server, incarnation, lane } => self.on_free(server, incarnation, lane),
            Event::Wake { server, incarnation, lane } => self.on_wake(server, incarnation, lane),
            Event::Frame { from, to, bytes, sent, is_damaged: false } => {
                self.on_frame(from, to, bytes, sent)
            }
            Event::Frame { from, to, bytes, sent, is_damaged: true } => {
                self.on_damaged(from, to, &bytes, sent)
            }
            Event::Task(task) => task(self),
        }
        self.run_actors();
        self.record_state(may_change_faults);
    }

    fn on_tick(&mut self) {
        self.sample_causes();
        self.find_repaired();
        self.step_policies();
        self.poll_pinned_records();
        for id in self.server_ids() {
            self.evict_stalled_clients(id);
        }
        self.publish(&Notice::Tick);
        self.signal(Signal::Tick);
        self.after(TICK, Self::on_tick);
    }

    pub(crate) fn server(&mut self, id: MemberId) -> &mut Server {
        self.servers.get_mut(&id).expect("the server exists")
    }

    pub(crate) fn server_ids(&self) -> Vec<MemberId> {
        self.servers.keys().copied().collect()
    }

    /// The running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        let rafts = self.servers.running().map(|(id, lanes)| (id, lanes.node.raft()));
        let leaders = rafts.filter(|(_, raft)| raft.role() == RoleName::Leader);
        leaders.max_by_key(|(_, raft)| raft.hard_state().term).map(|(id, _)| id)
    }

    pub(crate) fn targets(&self, target: Target) -> Vec<MemberId> {
        match target {
            Target::Server(id) => {
                self.servers.contains_key(&id).then_some(id).into_iter().collect()
            }
            Target::Leader => self.leader().into_iter().collect(),
            Target::All => self.server_ids(),
        }
    }

    /// Calls `act` for each server of the target.
    pub(crate) fn each(&mut self, target: Target, act: impl Fn(&mut Self, MemberId)) {
        self.targets(target).into_iter().for_each(|id| act(self, id));
    }

    /// Describes the servers, for the report of a run that makes no progress.
    pub(crate) fn describe(&self) -> String {
        let end = self.ledger.end();
        let (_, members) = self.ledger.committed_members();
        let version = self.ledger.model.newest().version;
        let mut text =
            format!("{end} committed entries, members {members}, cluster version {version};");
        for server in self.servers.values() {
            text += &format!(" server {} {};", server.id, server.describe());
        }
        text
    }
}
