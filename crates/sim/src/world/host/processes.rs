//! Starts server processes, and ends them in various ways.
//!
//! Invariant: a process that has ended never acts again, and the next process gets the disk exactly
//! as it was left.

use std::{any::Any, time::Duration};

use kvraft_base::{MemberId, Prng};
use kvraft_replica::{LaneId, LaneOutput, OpenOptions, VersionHold};
use kvraft_simdisk::CrashPolicy;

use super::server::Lifecycle;
use crate::{
    plan::{Milestone, Target},
    types::{Counter, Rule, Violation},
    wording::plain_panic,
    world::{CLUSTER, Purpose, RESTART_MIN, Stage, World, actors::Signal, observers::Notice},
};

#[derive(Debug)]
pub(in crate::world) struct Processes {
    /// Seeds the processes that start with the run, and thus selects the first leader.
    seed_prng: Prng,
    /// The servers that start with a hold on the cluster version.
    held: Vec<(Target, VersionHold)>,
    /// The server and component whose code is running, to which a panic is attributed.
    pub(in crate::world) running: Option<(MemberId, &'static str)>,
    /// A reusable buffer for lane outputs.
    pub(in crate::world) outputs: Vec<LaneOutput>,
}

impl Processes {
    pub(in crate::world) fn new(root: &Prng) -> Self {
        let seed_prng = root.fork("timeouts");
        Self { seed_prng, held: Vec::new(), running: None, outputs: Vec::new() }
    }
}

impl World {
    /// The options of the server's next process.
    pub(crate) fn open_options(&self, id: MemberId, seed: u64) -> OpenOptions {
        let server = &self.servers[&id];
        let incarnation = server.incarnation + 1;
        let versions = server.versions();
        let mut options = self.config.open_options(id, CLUSTER, incarnation, versions, seed);
        // A client needs a round trip to acknowledge a response. The third delay is a margin.
        options.watch.stall_timeout = options.watch.stall_timeout.max(self.frame_delay_max() * 3);
        options.raft.defers_to_coordinator = self.defers_to_coordinator();
        options.version_hold = self.version_hold(id).unwrap_or_default();
        options
    }

    /// Selects the servers that hold the cluster version from their next start on.
    pub(crate) fn set_version_holds(&mut self, held: Vec<(Target, VersionHold)>) {
        self.processes.held = held;
    }

    pub(crate) fn version_hold(&self, id: MemberId) -> Option<VersionHold> {
        let targets = [Target::All, Target::Server(id)];
        self.processes.held.iter().find(|it| targets.contains(&it.0)).map(|(_, hold)| *hold)
    }

    /// The most payload that a leader puts into one Append.
    pub(crate) fn append_size_bytes_max(&self) -> usize {
        self.open_options(MemberId(1), 0).raft.append_size_bytes_max
    }

    pub(crate) fn start(&mut self, id: MemberId) {
        let lifecycle = self.servers[&id].lifecycle;
        if self.servers[&id].is_up() || !matches!(lifecycle, Lifecycle::InUse | Lifecycle::DataLost)
        {
            return;
        }
        self.counts.add(
            Counter::StartAfterFailedSync,
            u64::from(self.servers[&id].disk.has_falsely_clean_pages()),
        );
        let now = self.now;
        let seed = match self.event_count {
            0 => self.processes.seed_prng.next_u64(),
            _ => self.prng(Purpose::Start(id)).next_u64(),
        };
        let options = self.open_options(id, seed);
        self.processes.running = Some((id, "start"));
        let server = self.server(id);
        if !server.is_damaged && !server.has_flipped_records {
            server.disk.forget_past_incidents();
        }
        // Restart the clock of a suspended machine.
        server.clock.set_stopped(now, false);
        let started = server.start(options, server.now(now));
        let cost = server.disk.take_cost();
        let incarnation = server.incarnation;
        self.processes.running = None;
        self.trace_server(id, "start", incarnation, || {
            started.as_ref().err().map(ToString::to_string).unwrap_or_default()
        });
        self.record_start(id);
        self.record_start_causes(id);
        let found = match started {
            Ok(found) => found,
            Err(error) => return self.on_start_failed(id, cost, &error),
        };
        let server = &self.servers[&id];
        self.server(id).has_dangling_rows = server.is_damaged
            && (server.has_dangling_rows || server.has_lost_record(self.open_options(id, 0), now));
        self.start_policies(id);
        self.publish(&Notice::Recovered(id, &found));
        let lanes = self.servers.lanes(id).expect("the process has started");
        if lifecycle == Lifecycle::InUse {
            self.counts.on_notes(&found.notes);
            self.counts
                .add(Counter::CompactionsResumed, u64::from(lanes.machine.kv().has_removed()));
            let may_miss = found.log_incomplete && self.servers[&id].has_damaged_log;
            self.ledger.on_recovered(id, &found, may_miss);
            self.publish(&Notice::Started(id));
            self.signal(Signal::Milestone(id, Milestone::Start));
            if found.log_incomplete {
                self.signal(Signal::Milestone(id, Milestone::Loss));
            }
        } else if !lanes.node.raft().awaits_admission() {
            // The lost part of the journal held no entries. The operator still replaces the server.
            return self.discard(id, Lifecycle::Destroyed);
        }
        self.connect_all();
        for lane in [LaneId::Node, LaneId::Machine, LaneId::Table] {
            self.schedule_wake(id, lane);
        }
    }

    /// Restarts a server after `delay`.
    pub(crate) fn restart_after(&mut self, delay: Duration, id: MemberId) {
        self.after(delay, move |world| world.start(id));
    }

    /// Restarts a server after a random pause, as a supervisor would.
    pub(crate) fn restart_later(&mut self, id: MemberId) {
        let pause = self.prng(Purpose::Exit(id)).duration(RESTART_MIN, RESTART_MIN * 20);
        self.restart_after(pause, id);
    }

    /// Cuts a server's power after `delay`, unless that process or the fault phase has ended.
    pub(crate) fn crash_after(&mut self, delay: Duration, id: MemberId, incarnation: u64) {
        self.after(delay, move |world| {
            if world.servers[&id].incarnation == incarnation && world.stage == Stage::Faults {
                world.crash(id);
            }
        });
    }

    /// Cuts a server's power. Unsynced data may be lost or torn.
    pub(crate) fn crash(&mut self, id: MemberId) {
        if self.servers[&id].is_up() {
            self.trace_server(id, "crash", id.0, String::new);
            self.counts.add(Counter::Crashes, 1);
            self.end_process(id, true, "Crash");
        }
    }

    /// Kills a server's process. The machine keeps its power, so no written data is lost.
    pub(crate) fn kill(&mut self, id: MemberId) {
        if self.servers[&id].is_up() {
            self.trace_server(id, "kill", id.0, String::new);
            self.counts.add(Counter::Kills, 1);
            self.end_process(id, false, "Kill");
        }
    }

    /// Ends a process after its journal has recorded the stop. A blocked journal cannot do that.
    pub(crate) fn end_cleanly(&mut self, id: MemberId) {
        let is_blocked = self.servers[&id].is_blocked(LaneId::Journal);
        if !is_blocked && let Some(lanes) = self.servers.lanes_mut(id) {
            // After a failure, the next start treats the stop as a crash.
            drop(lanes.replica.journal.stop());
            let (_, has_lost_power) = self.servers[&id].disk.end_step();
            if has_lost_power {
                return self.end_inside_write(id);
            }
        }
        self.kill(id);
    }

    /// Kills a server that will not start again.
    pub(crate) fn discard(&mut self, id: MemberId, lifecycle: Lifecycle) {
        self.kill(id);
        self.server(id).lifecycle = lifecycle;
    }

    /// Ends a process during the disk operation at which a power loss was scheduled. Sometimes only
    /// the process is killed: its unsynced writes are visible to the next process, and are lost if
    /// power fails soon afterwards.
    pub(in crate::world) fn end_inside_write(&mut self, id: MemberId) {
        if !self.prng(Purpose::Exit(id)).chance(1, 3) {
            return self.crash(id);
        }
        self.counts.add(Counter::KillDuringWrite, 1);
        self.kill(id);
        let pause = self.prng(Purpose::Exit(id)).duration(RESTART_MIN, RESTART_MIN * 5);
        self.restart_after(pause, id);
        let life = self.prng(Purpose::Exit(id)).duration(Duration::from_nanos(1), RESTART_MIN * 2);
        self.crash_after(pause + life, id, self.servers[&id].incarnation + 1);
    }

    /// Ends a process, which may have failed to start. `kind` names the cause in the recording.
    pub(in crate::world) fn end_process(
        &mut self,
        id: MemberId,
        loses_power: bool,
        kind: &'static str,
    ) {
        if loses_power {
            let prng = self.prng(Purpose::PowerLoss(id));
            let policy = CrashPolicy::draw(prng);
            let mut loss = Prng::new(prng.next_u64());
            self.servers[&id].disk.crash(&mut loss, policy);
        } else {
            self.servers[&id].disk.sever();
        }
        self.end_flight(id);
        self.links.forget(id);
        let server = self.server(id);
        let was_up = server.is_up();
        let waiters = server.stop();
        server.disk = server.disk.reboot();
        // Discard the disk latency that the dead process accrued, so that it does not delay the
        // next one.
        let _: Duration = server.disk.take_cost();
        if was_up {
            self.record_down(id, kind);
            self.publish(&Notice::Ended(id));
            self.signal(Signal::Ended(id));
            self.on_links_broken(id);
        }
        waiters.into_iter().for_each(|waiter| self.defer(|world| waiter(world, None)));
    }

    /// Stops every process without changing its disk.
    pub(crate) fn sever_all(&mut self) {
        for server in self.servers.values_mut() {
            server.disk.sever();
            drop(server.stop());
        }
    }

    /// Converts a panic to a violation that names the server whose code was running.
    pub(crate) fn on_panic(&mut self, panic: &(dyn Any + Send)) -> Violation {
        let text = plain_panic(kvraft_replica::flight::text_of_panic(panic));
        let Some((id, part)) = self.processes.running.take() else {
            return Violation::new(Rule::NoPanic, text);
        };
        self.trace_server(id, "panic", id.0, || format!("{part}: {text}"));
        self.record_down(id, "Panic");
        Violation::new(Rule::NoPanic, format!("server {id}, {part}: {text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{plan::Plan, types::ClusterConfig};

    /// The violation for a panic names the server and component that were running, because the
    /// panic message alone does not identify them.
    #[test]
    fn panic_names_the_server_whose_code_ran() {
        let mut world = World::new(1, ClusterConfig::plain(), Plan::default());
        assert_eq!(world.on_panic(&"boom").to_string(), "no-panic: boom");
        world.processes.running = Some((MemberId(1), "journal"));
        assert_eq!(world.on_panic(&"boom").to_string(), "no-panic: server 1, journal: boom");
    }
}
