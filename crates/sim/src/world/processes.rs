//! Starts server processes, and ends them in various ways.
//!
//! Invariant: a process that has ended never acts again, and the next process gets the disk exactly
//! as it was left.

use std::time::Duration;

use kvraft_base::{MemberId, Prng};
use kvraft_replica::{OpenOptions, ReplicaError};
use kvraft_simdisk::CrashPolicy;
use kvraft_store::OpenError;

use super::{CLUSTER, Event, NOTICE_MAX, RESTART_MIN, World};
use crate::{
    checks::crash_trials::CrashTrials,
    faults::rot::is_newest_segment_unreadable,
    types::violation::Check,
    workloads::clients::client::AttemptResult,
    world::server::{LaneId, Lifecycle, Waiter},
};

/// The random generators for process starts and crashes.
#[derive(Debug)]
pub(crate) struct Processes {
    seed_prng: Prng,
    crash_prng: Prng,
    /// Power-loss trials on copies of disks.
    pub(crate) trials: CrashTrials,
}

impl Processes {
    pub(super) fn new(root: &Prng) -> Self {
        Self {
            seed_prng: root.fork("timeouts"),
            crash_prng: root.fork("crashes"),
            trials: CrashTrials::new(root.fork("rehearsals")),
        }
    }

    /// Draws the seed for a client that restarts after a crash.
    pub(super) fn next_client_seed(&mut self) -> u64 {
        self.crash_prng.next_u64()
    }

    pub(crate) fn restart_pause(&mut self) -> Duration {
        self.crash_prng.duration(RESTART_MIN, RESTART_MIN * 20)
    }

    /// Draws the `CrashPolicy` that determines which unsynced writes survive the next power loss,
    /// and a random generator for applying it.
    fn next_loss(&mut self) -> (CrashPolicy, Prng) {
        let policy = CrashPolicy::draw(&mut self.crash_prng);
        let prng = self.crash_prng.fork("loss");
        self.crash_prng.next_u64();
        (policy, prng)
    }
}

impl World {
    fn open_options(&mut self, id: MemberId, incarnation: u64) -> OpenOptions {
        let seed = self.processes.seed_prng.next_u64();
        let versions = self.servers[&id].versions();
        self.config.open_options(id, CLUSTER, incarnation, versions, seed)
    }

    pub(crate) fn start(&mut self, id: MemberId) {
        let lifecycle = self.servers[&id].lifecycle;
        if self.servers[&id].is_up() || !matches!(lifecycle, Lifecycle::InUse | Lifecycle::DataLost)
        {
            return;
        }
        self.sometimes.forsaken_starts +=
            u64::from(self.servers[&id].disk.has_falsely_clean_pages());
        let incarnation = self.servers[&id].incarnation + 1;
        let options = self.open_options(id, incarnation);
        let now = self.now;
        let server = self.server(id);
        // Restart the clock of a suspended machine.
        server.clock.set_stopped(now, false);
        let clock = server.now(now);
        self.running = Some((id, "start"));
        let started = self.server(id).start(options, clock);
        self.running = None;
        let cost = self.server(id).disk.take_cost();
        self.trace_server(id, "start", incarnation, || format!("{:?}", started.is_ok()));
        self.record_start(id);
        self.start_policies(id);
        let (rotted, has_lost_data) = (self.disks.is_damaged(id), lifecycle == Lifecycle::DataLost);
        match started {
            Ok(found) if has_lost_data => self.on_start_without_data(id, &found),
            Err(error) if has_lost_data && !self.servers[&id].disk.has_lost_power() => {
                return self.on_data_loss_refused(id, &error);
            }
            Ok(found) => {
                self.checks.on_recovered(id, &found, found.log_incomplete && rotted);
                if !rotted {
                    self.checks.on_notes(id, &found.notes);
                }
                self.sometimes.on_notes(&found.notes);
                let lanes = self.servers[&id].lanes.as_ref();
                let is_resumed = lanes.is_some_and(|lanes| lanes.machine.kv().has_removed());
                self.sometimes.compactions_resumed += u64::from(is_resumed);
                self.check_state(id);
                self.try_crashes_after_start(id);
            }
            Err(error) => return self.on_start_failed(id, cost, &error),
        }
        self.connect_all();
        self.schedule_wake(id, LaneId::Node);
        self.schedule_wake(id, LaneId::Machine);
        self.schedule_wake(id, LaneId::Table);
        self.cold_rot.on_changed(id);
    }

    fn on_start_failed(&mut self, id: MemberId, cost: Duration, error: &ReplicaError) {
        if self.servers[&id].disk.has_lost_power() {
            // Power was lost during recovery, so try again.
            self.sometimes.crash_in_recovery += 1;
            self.lose_power(id);
            self.after(cost + Duration::from_millis(50), Event::Restart { server: id });
            return;
        }
        if matches!(error, ReplicaError::Store(OpenError::HardStateLost { .. }))
            && is_newest_segment_unreadable(&self.servers[&id].disk)
        {
            return self.on_journal_end_unreadable(id);
        }
        if self.servers[&id].disk.has_failed() {
            return self.stop_on_failure(id);
        }
        if let ReplicaError::Unsupported(unsupported) = error {
            return self.on_unsupported(id, *unsupported);
        }
        if self.disks.was_damaged(id)
            && matches!(error, ReplicaError::Store(OpenError::Damaged { .. }))
        {
            // A misdirected read temporarily hid the damage from recovery. Restart the server: the
            // next recovery must detect the damage, or the progress check fails.
            self.sometimes.damage_met += 1;
            self.after(RESTART_MIN, Event::Restart { server: id });
            return;
        }
        self.checks.fail(Check::Recovery, format!("server {id} cannot start: {error}"));
    }

    /// Handles a process that correctly exited after an injected disk failure. Unsynced data may
    /// now be lost, because the page cache is undefined after a failed sync.
    pub(super) fn stop_on_failure(&mut self, id: MemberId) {
        self.trace_server(id, "stop", id.0, || "disk failure".to_owned());
        self.sometimes.disk_failures += 1;
        let has_failed_to_read = self.servers[&id].disk.take_read_failure();
        self.sometimes.read_failures += u64::from(has_failed_to_read);
        let was_up = self.servers[&id].is_up();
        if self.processes.crash_prng.chance(1, 2) {
            self.lose_power(id);
        } else {
            self.servers[&id].disk.sever();
            self.end_process(id);
        }
        if was_up {
            self.record_down(id, "DiskFailed");
            self.checks.on_crash(id);
            self.on_links_broken(id);
        }
        let pause = self.processes.restart_pause();
        self.after(pause, Event::Restart { server: id });
    }

    /// Cuts a server's power. Unsynced data may be lost or torn.
    pub(crate) fn crash(&mut self, id: MemberId) {
        if !self.servers[&id].is_up() {
            return;
        }
        self.trace_server(id, "crash", id.0, String::new);
        self.sometimes.crashes += 1;
        self.record_down(id, "Crash");
        self.lose_power(id);
        self.checks.on_crash(id);
        self.on_links_broken(id);
    }

    /// Ends a process during the disk operation at which a power loss was scheduled. Sometimes only
    /// the process is killed: its unsynced writes are visible to the next process, and are lost if
    /// power fails soon afterwards.
    pub(super) fn end_inside_write(&mut self, id: MemberId) {
        if !self.processes.crash_prng.chance(1, 3) {
            return self.crash(id);
        }
        self.sometimes.killed_inside_write += 1;
        self.kill(id);
        let pause = self.processes.crash_prng.duration(RESTART_MIN, RESTART_MIN * 5);
        self.after(pause, Event::Restart { server: id });
        let life = self.processes.crash_prng.duration(Duration::from_nanos(1), RESTART_MIN * 2);
        let incarnation = self.servers[&id].incarnation + 1;
        self.after(pause + life, Event::PowerLoss { server: id, incarnation });
    }

    /// Kills a server's process. The machine keeps its power, so no written data is lost.
    pub(crate) fn kill(&mut self, id: MemberId) {
        if !self.servers[&id].is_up() {
            return;
        }
        self.trace_server(id, "kill", id.0, String::new);
        self.sometimes.kills += 1;
        self.record_down(id, "Kill");
        self.servers[&id].disk.sever();
        self.end_process(id);
        self.checks.on_crash(id);
        self.on_links_broken(id);
    }

    fn lose_power(&mut self, id: MemberId) {
        let (policy, mut prng) = self.processes.next_loss();
        self.server(id).disk.crash(&mut prng, policy);
        self.end_process(id);
    }

    fn end_process(&mut self, id: MemberId) {
        self.links.forget(id);
        let server = self.server(id);
        let broken = server.stop();
        server.disk = server.disk.reboot();
        // Discard the disk latency that the dead process accrued, so that it does not delay the
        // next one.
        let _: Duration = server.disk.take_cost();
        self.watchers.on_server_ended(id);
        for waiter in broken {
            let delay = self.links.prng.duration(Duration::ZERO, NOTICE_MAX);
            let result = AttemptResult::NoAnswer;
            match waiter {
                Waiter::Client(client, attempt, _) => {
                    self.after(delay, Event::Response { client, attempt, result });
                }
                Waiter::Operator(request) => {
                    self.after(delay, Event::OperatorResponse { request, result });
                }
                // These requesters need no notification, because they rely on their own timers.
                Waiter::Holder(..)
                | Waiter::Administrator
                | Waiter::Policy(_)
                | Waiter::Machine(_)
                | Waiter::Stop => {}
            }
        }
    }
}
