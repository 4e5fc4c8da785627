//! Checks replication liveness: a follower that stays connected to a stable leader receives all of
//! the leader's entries within a time bound.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Term};

use crate::network::Endpoint;
use crate::{types::violation::Check, world::World};

/// A follower gets this many election timeouts, and at least [`BOUND_MIN`], to catch up.
const BOUND_ELECTION_TIMEOUTS: u32 = 50;

/// The minimum catch-up time. Slow disks and large snapshots take time regardless of the election
/// timeout.
const BOUND_MIN: Duration = Duration::from_secs(10);

/// The log index that a follower must reach within the time bound. A fault, a restart or a leader
/// change resets the goal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Goal {
    leader: MemberId,
    term: Term,
    index: Index,
    since: Instant,
    boots: (u64, u64),
}

/// For each follower, the log index that it must reach within the time bound.
pub(crate) type Syncing = BTreeMap<MemberId, Goal>;

impl World {
    pub(crate) fn check_syncing(&mut self) {
        let Some(leader) = self.leader() else {
            self.checks.syncing.clear();
            return;
        };
        for follower in self.server_ids() {
            let is_sent_to = self.checks.members_of(leader).1.contains(follower);
            if !is_sent_to {
                self.checks.syncing.remove(&follower);
            } else if follower != leader {
                self.check_follower(leader, follower);
            }
        }
    }

    fn check_follower(&mut self, leader: MemberId, follower: MemberId) {
        let ends = (Endpoint::Server(leader), Endpoint::Server(follower));
        let is_good = |(from, to)| {
            self.network.is_open(from, to) && !self.network.is_slowed(from, to, self.now)
        };
        let open = is_good(ends) && is_good((ends.1, ends.0));
        let lanes = |id: &MemberId| self.servers.lanes(*id);
        // A paused or permanently broken server does not count as connected. Neither does one whose
        // disk was repaired during a slowed step, until that step ends.
        let is_healthy = |id: &MemberId| {
            let server = &self.servers[id];
            let is_ending_slowed_step = server.disk.trouble().slowness == 1
                && lanes(id).is_some_and(|lanes| self.now < lanes.slowed_until);
            !server.paused
                && !server.disk_hangs
                && server.hung_lane.is_none()
                && !is_ending_slowed_step
                && self.second_phase.is_repaired(*id)
        };
        let open = open && is_healthy(&leader) && is_healthy(&follower);
        let (Some(leads), Some(follows), true) = (lanes(&leader), lanes(&follower), open) else {
            self.checks.syncing.remove(&follower);
            return;
        };
        let (status, durable) = (leads.node.status(), follows.node.status().durable);
        let boots = (self.servers[&leader].incarnation, self.servers[&follower].incarnation);
        let fresh =
            Goal { leader, term: status.term, index: status.last.index, since: self.now, boots };
        let goal = *self.checks.syncing.entry(follower).or_insert(fresh);
        let same = (goal.leader, goal.term, goal.boots) == (leader, status.term, boots);
        if !same || goal.index <= durable {
            self.checks.syncing.insert(follower, fresh);
            return;
        }
        let bound = (self.config.election_timeout * BOUND_ELECTION_TIMEOUTS).max(BOUND_MIN);
        if bound < self.now.since(goal.since) {
            let detail = format!(
                "follower {follower} has replicated only {durable} of {} entries from leader \
                 {leader} after {bound:?}; {status:?}",
                goal.index
            );
            self.checks.fail(Check::LogsKeepSyncing, detail);
        }
    }
}
