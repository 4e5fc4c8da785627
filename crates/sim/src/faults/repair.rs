//! The second phase: some servers stay broken permanently, and the others must make progress.
//!
//! Transient faults heal by chance and hide bugs that a permanent fault exposes: a server that
//! receives nothing and forces repeated elections, or a leader that does not notice that its
//! messages are lost.

mod stalls;

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::{Index, MemberId, Prng};

use crate::network::{Endpoint, Partition};
use crate::{
    types::violation::{Check, Violation},
    world::{
        Event, World,
        server::{LaneId, Lifecycle},
    },
};

/// The permanent fault of a server.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// The process is down.
    Down,
    /// The process is paused.
    Paused,
    /// The server is fully disconnected.
    Cut,
    /// The server receives nothing from its peers.
    Deaf,
    /// The server's peers receive nothing from it.
    Mute,
    /// Some of the server's links are blocked in one direction.
    OneWay,
    /// The server is repeatedly disconnected and reconnected.
    Flapping,
    /// The disk is very slow.
    Slow,
    /// The disk hangs.
    Hung,
    /// The server keeps its faults from the fault phase, except link faults. Its `TableLane` or
    /// `MachineLane` may also hang.
    Left,
}

const FATES: [Fate; 10] = [
    Fate::Down,
    Fate::Paused,
    Fate::Cut,
    Fate::Deaf,
    Fate::Mute,
    Fate::OneWay,
    Fate::Flapping,
    Fate::Slow,
    Fate::Hung,
    Fate::Left,
];

/// The latency multiplier of a slow disk.
const SLOWNESS: u64 = 50;

/// Tracks the permanently repaired servers, which must make progress.
#[derive(Debug)]
pub(crate) struct SecondPhase {
    has_begun: bool,
    /// The repaired servers. Empty during the fault phase, and again once all servers are repaired.
    repaired: BTreeSet<MemberId>,
    /// Whether a broken server is reachable by only some of the others.
    is_partial: bool,
    prng: Prng,
}

impl SecondPhase {
    pub(crate) fn new(prng: Prng) -> Self {
        Self { has_begun: false, repaired: BTreeSet::new(), is_partial: false, prng }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(crate) fn begin(&mut self) {
        self.has_begun = true;
    }

    pub(crate) fn repair_all(&mut self) {
        self.repaired.clear();
    }

    /// Whether the server is expected to work. False only for a server that is left broken after
    /// the fault phase.
    pub(crate) fn is_repaired(&self, id: MemberId) -> bool {
        self.repaired.is_empty() || self.repaired.contains(&id)
    }
}

impl World {
    /// Permanently repairs a majority and leaves the others broken.
    pub(crate) fn begin_second_phase(&mut self) {
        // Clone the generator, so that the number of draws here does not affect the faults of the
        // broken servers.
        let prng = &mut self.second_phase.prng.clone();
        self.note_unfinished_items();
        self.operators.dismiss();
        self.end_volume_faults();
        self.find_repaired();
        let repaired = self.draw_repaired(prng);
        let members = self.members_in_use();
        let leader = self.leader();
        self.end_plan();
        for id in self.server_ids() {
            if repaired.contains(&id) {
                self.mend(id);
            } else if members.contains(&id) {
                let fate = prng.one_of(&FATES);
                // Hang the leader's disk more often, because the cluster depends on it most.
                let hangs = leader == Some(id) && prng.chance(1, 3);
                self.leave(id, if hangs { Fate::Hung } else { fate });
            }
        }
        for (id, client) in &mut self.clients {
            if !client.contacts_only(&repaired) {
                self.plan_notes.on_reserve_skipped(*id);
            } else if let Some(pause) = client.grant() {
                self.heap.push(self.now + pause, Event::ClientWake { client: *id });
            }
        }
        self.second_phase.repaired = repaired;
    }

    /// Picks the servers to repair: all members or a majority, plus any others that may be needed.
    fn draw_repaired(&self, prng: &mut Prng) -> BTreeSet<MemberId> {
        let servers = self.members_in_use();
        let able = servers.iter().filter(|id| !self.may_wait_for_others(**id)).count();
        // Leave no server broken while damaged records remain, because any server may have the only
        // intact copy of one.
        let leaves_broken = self.config.leave_broken && !self.cold_rot.is_outstanding();
        let mut repaired = if leaves_broken && servers.len() / 2 < able {
            self.draw_majority(&servers, prng)
        } else {
            servers.into_iter().collect()
        };
        self.add_needed(&mut repaired);
        repaired
    }

    /// Adds the servers that must also be repaired after the fault phase: a quorum of every
    /// configuration that may still become active, and the learners that may be promoted.
    fn add_needed(&self, repaired: &mut BTreeSet<MemberId>) {
        let reachable = self.reachable_members(None);
        let is_there = |id: &MemberId| self.servers.contains_key(id) && self.is_healthy(*id);
        // A server with a damaged table can still vote, so it is added to `repaired` too if the
        // healthy servers alone do not form a quorum.
        let is_able = |id: &MemberId| {
            self.servers.get(id).is_some_and(|server| server.lifecycle == Lifecycle::InUse)
        };
        for members in &reachable {
            let promoted = members.learners().iter().filter(|learner| learner.promote);
            repaired.extend(promoted.map(|learner| learner.id).filter(is_able));
        }
        for members in &reachable {
            let ids = members.ids();
            let sound = ids.iter().filter(|id| is_there(id));
            for id in sound.chain(ids.iter().filter(|id| is_able(id) && !self.is_healthy(**id))) {
                let counts = |id: MemberId| repaired.contains(&id) && is_able(&id);
                let has_healthy = members.is_quorum(|id| counts(id) && self.is_healthy(id));
                if has_healthy || !self.is_healthy(*id) && members.is_quorum(counts) {
                    break;
                }
                repaired.insert(*id);
            }
        }
    }

    /// Picks a majority, if possible including a server to which a client is pinned.
    fn draw_majority(&self, servers: &[MemberId], prng: &mut Prng) -> BTreeSet<MemberId> {
        let count = servers.len() as u64;
        let wanted = prng.between(count / 2 + 1, count);
        let mut homes: Vec<MemberId> =
            self.clients.values().filter_map(|c| c.pinned_to()).collect();
        homes.retain(|home| servers.contains(home));
        let mut repaired: BTreeSet<MemberId> = prng.pick(&homes).copied().into_iter().collect();
        while (repaired.len() as u64) < wanted {
            repaired.insert(*prng.pick(servers).expect("at least one server"));
        }
        // A server with a damaged disk may need its peers before it can count toward a quorum, so
        // also repair a majority of undamaged servers.
        let majority = servers.len() / 2 + 1;
        let is_able = |id: &MemberId| !self.disks.is_damaged(*id) && !self.may_wait_for_others(*id);
        let sound = || servers.iter().filter(|id| is_able(id));
        for id in sound() {
            if majority <= sound().filter(|id| repaired.contains(id)).count() {
                break;
            }
            repaired.insert(*id);
        }
        repaired
    }

    fn leave(&mut self, id: MemberId, fate: Fate) {
        self.sometimes.left_behind += 1;
        self.trace.record(self.now, None, "leave", id.0, || format!("s{id} {fate:?}"));
        self.record_world("LeftBroken", format_args!("server{id} {fate:?}"));
        let servers = self.server_ids();
        match fate {
            Fate::Down => self.kill(id),
            Fate::Paused => self.pause(id),
            Fate::Cut => self.disconnect(id),
            Fate::Deaf => self.network.partition(&Partition::Deaf(id), &servers),
            Fate::Mute => self.network.partition(&Partition::Mute(id), &servers),
            Fate::OneWay => {
                self.second_phase.is_partial = true;
                self.block_some(id, &servers);
            }
            Fate::Flapping => self.after(Duration::ZERO, Event::Flap { server: id }),
            Fate::Slow => self.servers[&id].disk.set_slowness(SLOWNESS),
            Fate::Hung => self.set_disk_hangs(id, true),
            Fate::Left => {
                let mut prng = self.second_phase.prng.fork(&format!("hung lane {id}"));
                let lane = prng.one_of(&[None, Some(LaneId::Table), Some(LaneId::Machine)]);
                self.set_hung_lane(id, lane);
            }
        }
    }

    /// Toggles the connectivity of a flapping server and schedules the next toggle.
    pub(crate) fn on_flap(&mut self, id: MemberId) {
        if self.second_phase.repaired.is_empty() {
            return; // The server was repaired.
        }
        if self.network.is_offline(Endpoint::Server(id)) {
            self.reconnect(id);
        } else {
            self.disconnect(id);
        }
        let pause =
            self.second_phase.prng.duration(Duration::from_millis(20), Duration::from_secs(1));
        self.after(pause, Event::Flap { server: id });
    }

    /// Blocks one direction, or none, of each of the server's links.
    fn block_some(&mut self, id: MemberId, servers: &[MemberId]) {
        for peer in servers.iter().filter(|peer| **peer != id) {
            let (here, there) = (Endpoint::Server(id), Endpoint::Server(*peer));
            match self.second_phase.prng.below(3) {
                0 => self.network.block(here, there),
                1 => self.network.block(there, here),
                _ => {}
            }
        }
    }

    /// Whether the repaired servers have served their clients and applied all committed entries.
    /// The leader must have applied them too, since only it can renew leases. If a broken server
    /// has one-way links, the condition is weaker: a leader must have a quorum and have committed
    /// its whole log. The broken server may then be the leader, and its followers do not relay
    /// entries to the servers that it cannot reach.
    pub(crate) fn have_repaired_progressed(&self) -> bool {
        if self.second_phase.is_partial {
            return self.has_stable_leader();
        }
        let end = Index(self.checks.agreed().len() as u64);
        let has_applied =
            |id| self.servers.lanes(id).is_some_and(|it| it.machine.kv().applied().index == end);
        let repaired = &self.second_phase.repaired;
        self.leader().is_some_and(has_applied)
            && self.have_stalled_stepped_aside()
            && self.clients.values().all(|it| it.is_done() || !it.contacts_only(repaired))
            && self.members_in_use().into_iter().filter(|id| repaired.contains(id)).all(has_applied)
    }

    fn has_stable_leader(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let (_, members) = self.checks.members_of(leader);
        let status = |id: &MemberId| Some(self.servers.lanes(*id)?.node.raft().own_status());
        let has_all = status(&leader).is_some_and(|status| status.commit == status.last.index);
        has_all
            && members
                .is_quorum(|id| status(&id).is_some_and(|status| status.leader == Some(leader)))
    }

    /// The violation for repaired servers that made no progress within `after`.
    pub(crate) fn no_progress(&self, after: Duration) -> Violation {
        let repaired: Vec<_> = self.second_phase.repaired.iter().map(ToString::to_string).collect();
        let detail = format!(
            "healthy servers {} made no progress {}",
            repaired.join(", "),
            self.describe_state(after)
        );
        Violation::new(Check::Progress, detail)
    }
}
