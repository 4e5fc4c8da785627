//! Checks leader priorities: the preferred voter leads in the end, and priorities cause few
//! elections on the way.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId};

use crate::{
    types::violation::{Check, Violation},
    world::World,
};

/// The minimum wait before a server transfers leadership to the same voter a second time, in
/// election timeouts. The wait doubles with each further transfer.
const SECOND_WAIT_ELECTION_TIMEOUTS: u32 = 4;

/// The upper limit of the backoff between leadership transfers to one voter, in election timeouts.
const WAIT_ELECTION_TIMEOUTS_MAX: u32 = 128;

/// The backoff between leadership transfers resets after this many election timeouts without one.
const RESET_ELECTION_TIMEOUTS: u32 = 600;

/// Maps (leader, its incarnation, target voter) to the minimum wait before the next leadership
/// transfer, in election timeouts, and the leader's local time of the last transfer.
pub(crate) type PriorityTransfers = BTreeMap<(MemberId, u64, MemberId), (u32, Instant)>;

impl World {
    /// Checks a leader that transfers leadership because of priorities.
    pub(crate) fn on_priority_transfer(&mut self, id: MemberId, to: MemberId) {
        self.sometimes.priority_transfers += 1;
        let (own, other) = (self.config.leader_priority(id), self.config.leader_priority(to));
        if other <= own {
            let detail = format!("leader {id} with priority {own} yields to {to} with {other}");
            self.checks.fail(Check::PrioritiesAreStable, detail);
        }
        let (server, timeout) = (&self.servers[&id], self.config.election_timeout);
        let (key, now) = ((id, server.incarnation, to), server.clock.monotonic(self.now));
        let last = self.priority_transfers.get(&key).map(|(wait, at)| (*wait, now.since(*at)));
        let mut next = SECOND_WAIT_ELECTION_TIMEOUTS;
        if let Some((wait, gap)) = last.filter(|(_, gap)| *gap < timeout * RESET_ELECTION_TIMEOUTS)
        {
            self.sometimes.priority_transfers_repeated += 1;
            next = (wait * 2).min(WAIT_ELECTION_TIMEOUTS_MAX);
            if gap < timeout * wait {
                let detail = format!(
                    "leader {id} yields to {to} again after {gap:?}, but must wait for {wait} \
                     election timeouts"
                );
                self.checks.fail(Check::PrioritiesAreStable, detail);
            }
        }
        self.priority_transfers.insert(key, (next, now));
    }

    /// The extra time that leadership may need to reach the preferred voter.
    pub(crate) fn placement_time_max(&self) -> Duration {
        if self.config.leader_priorities.is_empty() {
            return Duration::ZERO;
        }
        // Allow for three leadership transfers: one may go to a voter of intermediate priority, and
        // one may fail, before the last reaches the preferred voter.
        self.config.election_timeout * WAIT_ELECTION_TIMEOUTS_MAX * 3
    }

    /// Fails if a voter has a higher priority than the leader. Runs with corrupt frames are exempt:
    /// such frames keep closing connections, so a voter may never stay ready long enough to receive
    /// leadership.
    pub(crate) fn check_placement(&self) -> Result<(), Violation> {
        let config = &self.config;
        if config.leader_priorities.is_empty() || config.network.corrupt_ppm > 0 {
            return Ok(());
        }
        let Some(leader) = self.leader() else { return Ok(()) };
        let (_, members) = self.checks.committed_members();
        let own = config.leader_priority(leader);
        let mut voters = members.voters().iter().filter(|id| !self.is_lost(**id));
        let Some(better) = voters.find(|id| config.leader_priority(**id) > own) else {
            return Ok(());
        };
        let detail =
            format!("server {leader} still leads, although {better} has a higher priority");
        Err(Violation::new(Check::PreferredVoterLeads, detail))
    }
}
