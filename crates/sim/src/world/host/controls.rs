//! Stops and resumes processes, lanes, disks, clocks and network interfaces.

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_raft::RoleName;
use kvraft_replica::LaneId;

use crate::{
    network::Endpoint,
    types::Counter,
    world::{Cause, Event, Stage, World, observers::Notice},
};

/// The order in which a resumed process runs its state machines.
const LANES: [LaneId; 5] =
    [LaneId::Journal, LaneId::Table, LaneId::Machine, LaneId::Node, LaneId::Watch];

impl World {
    pub(crate) fn pause(&mut self, id: MemberId) {
        self.counts.add(Counter::Pauses, 1);
        self.server(id).paused = true;
    }

    /// Wakes a sleeping server after `delay`, unless the fault phase is over by then.
    pub(crate) fn awake_after(&mut self, delay: Duration, id: MemberId) {
        self.after(delay, move |world| {
            if world.servers[&id].sleeps && world.stage == Stage::Faults {
                world.resume(id);
            }
        });
    }

    pub(crate) fn resume(&mut self, id: MemberId) {
        self.sample_cause(id, Cause::Blocked);
        let now = self.now;
        self.server(id).clock.set_stopped(now, false);
        self.server(id).sleeps = false;
        if !std::mem::replace(&mut self.server(id).paused, false) {
            return;
        }
        let lanes = self.servers[&id].lanes.as_ref();
        let is_leader = lanes.is_some_and(|it| it.node.status().role == RoleName::Leader);
        let is_stale = is_leader && self.leader() != Some(id);
        self.counts.add(Counter::StaleLeaders, u64::from(is_stale));
        if let Some(lanes) = self.server(id).lanes.as_mut() {
            lanes.stale_term = is_stale.then(|| lanes.node.status().term);
        }
        // The recording must show the end of the pause before the steps that follow it.
        self.record_state(false);
        self.deliver_backlog(id);
        self.run_all_ready(id);
    }

    /// Reschedules a server's deadlines after a change of its clock.
    pub(crate) fn on_clock_changed(&mut self, id: MemberId) {
        self.publish(&Notice::ClockRateChanged);
        self.sample_cause(id, Cause::Blocked);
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

    fn run_all_ready(&mut self, id: MemberId) {
        for lane in LANES {
            self.run_if_ready(id, lane);
        }
        self.reschedule_wakes(id);
    }

    pub(crate) fn set_disk_hangs(&mut self, id: MemberId, hangs: bool) {
        self.sample_cause(id, Cause::Blocked);
        let server = self.server(id);
        let is_paused = server.paused;
        if std::mem::replace(&mut server.disk_hangs, hangs) == hangs {
            return;
        }
        self.counts.add(Counter::HungDisks, u64::from(hangs));
        if !hangs && !is_paused {
            self.run_all_ready(id);
        }
    }

    /// Makes one of a server's state machines hang, or none if `lane` is `None`. Resumes the one
    /// that hung before.
    pub(crate) fn set_hung_lane(&mut self, id: MemberId, lane: Option<LaneId>) {
        if let Some(resumed) = std::mem::replace(&mut self.server(id).hung_lane, lane) {
            self.run_if_ready(id, resumed);
            self.schedule_wake(id, resumed);
        }
    }

    pub(crate) fn disconnect(&mut self, id: MemberId) {
        self.counts.add(Counter::Disconnects, 1);
        self.on_links_broken(id);
        self.network.disconnect(Endpoint::Server(id));
        self.on_links_stopped();
    }

    pub(crate) fn reconnect(&mut self, id: MemberId) {
        self.network.reconnect(Endpoint::Server(id));
        self.connect_all();
    }

    pub(crate) fn heal_links(&mut self) {
        let slowed = self.network.slowed();
        self.network.heal();
        slowed.into_iter().for_each(|link| self.relieve(link));
        self.connect_all();
    }

    /// Reschedules queued frames to arrive earlier on a link that has become faster.
    pub(crate) fn relieve(&mut self, link: (Endpoint, Endpoint)) {
        let Some(by) = self.network.relieve(self.now, link) else { return };
        self.heap.hasten(by, |event| match event {
            Event::Frame { from, to, .. } => {
                (Endpoint::Server(*from), Endpoint::Server(*to)) == link
            }
            _ => false,
        });
    }
}
