//! Injects the plan's faults into the world, and repairs everything at the end.

pub(crate) mod cold_rot;
pub(crate) mod coordinator;
pub(crate) mod divergence;
pub(crate) mod mistakes;
pub(crate) mod notes;
pub(crate) mod operator;
pub(crate) mod rejoin;
pub(crate) mod repair;
pub(crate) mod rot;
pub(crate) mod snapshots;
pub(crate) mod tolerance;

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_raft::RoleName;

use crate::{
    faults::operator::Task,
    types::config::Draft,
    world::server::{LaneId, Lifecycle},
};

use super::world::{Event, World};
use crate::{
    network::{Endpoint, Partition},
    plan::{Fault, Plan, RATE_PPM, RunConfig, Target, TimedFault},
};

/// The order in which a resumed process runs its state machines.
const LANES: [LaneId; 4] = [LaneId::Journal, LaneId::Table, LaneId::Machine, LaneId::Node];

/// The longest wait for the disk operation during which a power loss is planned. If it has not
/// occurred by then, the machine loses power anyway.
const CRASH_POINT_WAIT_MAX: Duration = Duration::from_millis(500);

/// A sleeping machine wakes after this many election timeouts, even if no other leader was elected
/// or no request arrived.
const SLEEP_ELECTION_TIMEOUTS: u32 = 8;

pub(crate) fn draw(seed: u64, draft: &Draft) -> Vec<TimedFault> {
    let mut prng = Prng::new(seed).fork("faults");
    let until = u64::try_from(draft.config.faults_until.as_nanos()).unwrap_or(u64::MAX);
    // Allow faults to last long enough for an election: a leader that returns within two election
    // timeouts is not replaced.
    let repair_after_max = Duration::from_secs(2).max(draft.config.election_timeout * 4);
    let run = RunConfig {
        server_count: draft.config.servers,
        newcomer_count: draft.newcomers,
        client_count: draft.clients,
        drift_ppm: draft.drift_ppm,
        faults_from: Instant(0),
        faults_until: Instant(until),
        fault_interval_mean: draft.fault_pause,
        repair_after_max: prng.duration(Duration::from_millis(10), repair_after_max),
        kinds: draft.kinds,
        leave_broken: true,
    };
    Plan::draw_faults(&run, &prng)
}

impl World {
    pub(crate) fn schedule_plan(&mut self) {
        for (item, timed) in self.plan.faults().iter().enumerate() {
            self.heap.push(timed.at, Event::Fault(item));
        }
    }

    pub(crate) fn on_fault(&mut self, item: usize) {
        if self.second_phase.has_begun() {
            return;
        }
        let Some(timed) = self.plan.faults().get(item).cloned() else { return };
        self.trace.record(self.now, None, "fault", item as u64, || timed.fault.to_string());
        self.record_world("Fault", &timed.fault);
        self.note_if_ineffective(item, &timed.fault);
        self.inject(item, &timed.fault);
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

    fn inject(&mut self, item: usize, fault: &Fault) {
        match fault {
            Fault::Crash(target) => self.cut_power(*target),
            Fault::Kill(target) => self.each(*target, Self::kill),
            Fault::Restart(target) => self.each(*target, Self::start),
            Fault::Pause(target) => self.each(*target, Self::pause),
            Fault::Suspend(target) => self.each(*target, Self::suspend),
            Fault::Sleep(target) => self.each(*target, Self::sleep),
            Fault::Resume(target) => self.each(*target, Self::resume_unless_asleep),
            Fault::Jump { target, by_ms } => self.each(*target, |it, id| it.jump(id, *by_ms)),
            Fault::Drift { target, rate_ppm } => {
                self.each(*target, |world, id| world.set_rate(id, *rate_ppm));
            }
            Fault::Hang(target) => self.each(*target, |world, id| world.set_disk_hangs(id, true)),
            Fault::Unhang(target) => self.each(*target, |it, id| it.set_disk_hangs(id, false)),
            Fault::Slow { .. }
            | Fault::Stall { .. }
            | Fault::SyncError { .. }
            | Fault::FalseClean { .. }
            | Fault::WriteError { .. }
            | Fault::ReadError { .. }
            | Fault::GoodSectors(_)
            | Fault::Full { .. }
            | Fault::Space(_)
            | Fault::Fuse { .. }
            | Fault::Ambush { .. } => self.inject_disk(fault),
            Fault::Disconnect(target) => self.each(*target, Self::disconnect),
            Fault::Reconnect(target) => self.each(*target, Self::reconnect),
            Fault::Isolate(target) => self.each(*target, Self::isolate),
            Fault::Partition(partition) => self.partition(partition),
            Fault::Block { from, to } => self.block(*from, *to),
            Fault::Unblock { from, to } => self.unblock(*from, *to),
            Fault::Clog { from, to, lasts } => self.clog(*from, *to, *lasts),
            Fault::Lag { from, to, mean } => self.lag(*from, *to, *mean),
            Fault::Throttle { from, to, rate_bytes, queue_bytes } => {
                self.sometimes.throttles += 1;
                self.network.throttle(*from, *to, *rate_bytes, *queue_bytes);
            }
            Fault::Unthrottle { from, to } => self.unthrottle(*from, *to),
            Fault::Heal => self.heal_links(),
            Fault::BadSector { server, part, draw } => {
                self.try_inject(item, |world| world.break_sector(*server, *part, *draw));
            }
            Fault::Rot { decay, server, part, draw } => {
                self.try_inject(item, |world| world.rot(*server, *decay, *part, *draw));
            }
            Fault::ColdRot { draw } => self.try_inject(item, |world| world.rot_cold(*draw)),
            Fault::ClientCrash { client, down } => self.crash_client(*client, *down),
            Fault::ClientPause { client, lasts } => self.pause_client(*client, *lasts),
            Fault::Wipe(target) | Fault::Unmount(target) | Fault::Remount(target) => {
                self.inject_volume(item, fault, *target);
            }
            Fault::Change(_) | Fault::Replace(_) if self.config.auto_rejoin => {
                self.plan_notes.add(item, "had no effect: `auto-rejoin` excludes manual changes");
            }
            Fault::Change(changes) => self.on_operator_task(item, Task::Change(changes.clone())),
            Fault::Transfer(to) => self.on_operator_task(item, Task::Transfer(*to)),
            Fault::Replace(whom) => self.on_operator_task(item, Task::Replace(*whom)),
            Fault::Stop(target) => self.each(*target, Self::stop_gracefully),
            Fault::Coordinator(fault) => self.inject_coordinator(*fault),
            Fault::Install { target, build } => {
                self.each(*target, |world, id| world.install(id, *build));
            }
        }
    }

    /// Injects a fault that may have no effect, and notes the reason if so.
    fn try_inject(&mut self, item: usize, inject: impl Fn(&mut Self) -> Result<(), &'static str>) {
        let result = inject(self);
        self.plan_notes.add_error(item, result);
    }

    fn cut_power(&mut self, target: Target) {
        self.sometimes.power_losses += u64::from(target == Target::All);
        self.each(target, Self::crash);
    }

    fn resume_unless_asleep(&mut self, id: MemberId) {
        if !self.servers[&id].sleeps {
            self.resume(id);
        }
    }

    fn jump(&mut self, id: MemberId, by_ms: i64) {
        self.sometimes.jumps += 1;
        self.server(id).clock.jump(by_ms);
    }

    fn block(&mut self, from: Endpoint, to: Endpoint) {
        if from.is_server() && to.is_server() {
            self.sometimes.blocks += 1;
        } else {
            self.sometimes.client_cuts += 1;
        }
        self.network.block(from, to);
        self.on_links_stopped();
    }

    fn unblock(&mut self, from: Endpoint, to: Endpoint) {
        self.network.unblock(from, to);
        self.connect_all();
    }

    fn clog(&mut self, from: Endpoint, to: Endpoint, lasts: Duration) {
        self.sometimes.clogs += 1;
        self.network.clog(from, to, self.now + lasts);
    }

    fn lag(&mut self, from: Endpoint, to: Endpoint, mean: Duration) {
        self.sometimes.lags += u64::from(!mean.is_zero());
        self.network.lag(from, to, mean);
        if mean.is_zero() {
            self.relieve([(from, to)]);
        }
    }

    fn unthrottle(&mut self, from: Endpoint, to: Endpoint) {
        self.network.unthrottle(from, to);
        self.relieve([(from, to)]);
    }

    fn isolate(&mut self, id: MemberId) {
        self.partition(&Partition::Isolate(id));
    }

    fn partition(&mut self, partition: &Partition) {
        self.sometimes.partitions += 1;
        let servers = self.server_ids();
        self.network.partition(partition, &servers);
        self.on_links_stopped();
    }

    fn each(&mut self, target: Target, act: impl Fn(&mut Self, MemberId)) {
        for id in self.targets(target) {
            act(self, id);
        }
    }

    fn inject_disk(&mut self, fault: &Fault) {
        let target = fault.target().expect("disk faults have a target");
        self.each(target, |world, id| {
            fault.apply_to_disk(&world.servers[&id].disk);
            match fault {
                Fault::Slow { factor, .. } => world.sometimes.slow_disks += u64::from(*factor > 1),
                Fault::Stall { .. } => world.sometimes.stalls += 1,
                Fault::Full { .. } => world.sometimes.full_disks += 1,
                Fault::Ambush { .. } => {
                    world.sometimes.ambushes += 1;
                    world.await_crash_point(id);
                }
                Fault::Fuse { .. } => world.await_crash_point(id),
                _ => {}
            }
        });
    }

    /// Schedules a fallback for a power loss that is planned during a future disk operation,
    /// possibly in recovery. If the disk does not reach that operation in time, power fails anyway.
    fn await_crash_point(&mut self, id: MemberId) {
        let server = self.server(id);
        let incarnation = server.incarnation;
        if server.is_up() {
            self.after(CRASH_POINT_WAIT_MAX, Event::PowerLoss { server: id, incarnation });
        }
    }

    pub(crate) fn pause(&mut self, id: MemberId) {
        self.sometimes.pauses += 1;
        self.server(id).paused = true;
    }

    /// Suspends the machine. Its clocks do not advance until it resumes.
    fn suspend(&mut self, id: MemberId) {
        self.sometimes.suspends += 1;
        let now = self.now;
        // The leader's read lease would never expire on a stopped clock, so runs with lease reads
        // use a clock that advances during suspension.
        let stops = self.config.lease.is_none();
        let server = self.server(id);
        server.paused = true;
        if stops {
            server.clock.set_stopped(now, true);
        }
    }

    /// Suspends the machine until another server leads and a request reaches this one. Read-only
    /// clients are redirected to the suspended server. Only one machine sleeps at a time, because
    /// otherwise every new leader could be suspended too.
    fn sleep(&mut self, id: MemberId) {
        if self.servers.values().any(|server| server.sleeps) {
            return;
        }
        self.suspend(id);
        self.server(id).sleeps = true;
        let time_max = self.config.election_timeout * SLEEP_ELECTION_TIMEOUTS;
        self.after(time_max, Event::Awake { server: id });
        for client in self.clients.values_mut().filter(|client| client.only_reads()) {
            client.redirect_to(id);
        }
    }

    /// Wakes a sleeping server, unless the fault phase is over. From then on, `begin_second_phase`
    /// decides which servers are repaired.
    pub(crate) fn on_awake(&mut self, id: MemberId) {
        if self.servers[&id].sleeps && !self.second_phase.has_begun() {
            self.resume(id);
        }
    }

    /// Changes a server's clock rate and reschedules its deadlines.
    pub(crate) fn set_rate(&mut self, id: MemberId, rate_ppm: u64) {
        self.sometimes.drifts += u64::from(rate_ppm != RATE_PPM);
        let now = self.now;
        if self.config.lease.is_none() && rate_ppm != RATE_PPM {
            self.holders.on_drift();
        }
        self.server(id).clock.set_rate(now, rate_ppm);
        self.reschedule_wakes(id);
    }

    fn reschedule_wakes(&mut self, id: MemberId) {
        if let Some(lanes) = self.server(id).lanes.as_mut() {
            lanes.wake_at = Default::default();
        }
        for lane in LANES {
            self.schedule_wake(id, lane);
        }
    }

    pub(crate) fn resume(&mut self, id: MemberId) {
        let now = self.now;
        self.server(id).clock.set_stopped(now, false);
        self.server(id).sleeps = false;
        if !std::mem::replace(&mut self.server(id).paused, false) {
            return;
        }
        let lanes = self.servers[&id].lanes.as_ref();
        let is_leader = lanes.is_some_and(|it| it.node.status().role == RoleName::Leader);
        let is_stale = is_leader && self.leader() != Some(id);
        self.sometimes.stale_leaders += u64::from(is_stale);
        if let Some(lanes) = self.server(id).lanes.as_mut() {
            lanes.stale_term = is_stale.then(|| lanes.node.status().term);
        }
        self.deliver_backlog(id);
        self.run_all_ready(id);
    }

    fn run_all_ready(&mut self, id: MemberId) {
        for lane in LANES {
            self.run_if_ready(id, lane);
        }
        self.reschedule_wakes(id);
    }

    pub(crate) fn set_disk_hangs(&mut self, id: MemberId, hangs: bool) {
        let server = self.server(id);
        let is_paused = server.paused;
        if std::mem::replace(&mut server.disk_hangs, hangs) == hangs {
            return;
        }
        self.sometimes.hung_disks += u64::from(hangs);
        if !hangs && !is_paused {
            self.run_all_ready(id);
        }
    }

    pub(crate) fn disconnect(&mut self, id: MemberId) {
        self.sometimes.disconnects += 1;
        self.on_links_broken(id);
        self.network.disconnect(Endpoint::Server(id));
        self.on_links_stopped();
    }

    pub(crate) fn reconnect(&mut self, id: MemberId) {
        self.network.reconnect(Endpoint::Server(id));
        self.connect_all();
    }

    fn heal_links(&mut self) {
        let slowed = self.network.slowed();
        self.network.heal();
        self.relieve(slowed);
        self.connect_all();
    }

    /// Reschedules queued frames to arrive earlier on links that have become faster.
    fn relieve(&mut self, links: impl IntoIterator<Item = (Endpoint, Endpoint)>) {
        for link in links {
            if let Some(by) = self.network.relieve(self.now, link) {
                self.heap.hasten(by, |event| event.frame_link() == Some(link));
            }
        }
    }

    /// Stops injecting the plan's faults and heals the links between servers.
    pub(crate) fn end_plan(&mut self) {
        self.second_phase.begin();
        self.trace.record(self.now, None, "heal", 0, String::new);
        self.record_world("Heal", "no more faults from the plan");
        self.heal_links();
        // Lift all disk limits, because one member with a nearly full disk makes the whole cluster
        // reject writes that add data.
        for server in self.servers.values() {
            server.disk.set_capacity(None);
        }
    }

    /// Clears all faults of a server and starts it. A server whose disk has lost acknowledged state
    /// is started too, to check that the cluster rejects it.
    pub(crate) fn mend(&mut self, id: MemberId) {
        if !matches!(self.servers[&id].lifecycle, Lifecycle::InUse | Lifecycle::DataLost) {
            return;
        }
        self.network.reconnect(Endpoint::Server(id));
        self.servers[&id].disk.clear_crash_point();
        self.servers[&id].disk.mend();
        self.set_disk_hangs(id, false);
        self.set_hung_lane(id, None);
        self.resume(id);
        self.set_rate(id, RATE_PPM);
        self.start(id);
        self.connect_all();
    }

    /// Stops every process without changing its disk.
    pub(crate) fn sever_all(&mut self) {
        for server in self.servers.values_mut() {
            server.disk.sever();
            drop(server.stop());
        }
    }
}
