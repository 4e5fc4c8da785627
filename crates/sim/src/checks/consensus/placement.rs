//! Checks leader priorities: the preferred voter leads in the end, and priorities cause few
//! elections on the way.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId};
use kvraft_raft::Event as RaftEvent;

use crate::{
    checks::exemptions,
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, Stage, TICK, World},
};

/// The minimum wait before a server transfers leadership to the same voter a second time, in
/// election timeouts. The wait doubles with each further transfer.
const SECOND_WAIT_ELECTION_TIMEOUTS: u32 = 4;

/// The upper limit of the backoff between leadership transfers to one voter, in election timeouts.
const WAIT_ELECTION_TIMEOUTS_MAX: u32 = 128;

/// The backoff between leadership transfers resets after this many election timeouts without one.
const RESET_ELECTION_TIMEOUTS: u32 = 600;

/// A preferred voter need not take over in a stage in which its connection breaks this often,
/// unless the connection also lasted long enough for a transfer.
const BREAK_COUNT_MIN: u32 = 5;

/// The time for a voter to catch up and report that it is ready, in election timeouts.
const REPORT_ELECTION_TIMEOUTS: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct Placement {
    /// Maps (leader, its incarnation, target voter) to the minimum wait before the next leadership
    /// transfer, in election timeouts, and the leader's local time of the last transfer.
    transfers: BTreeMap<(MemberId, u64, MemberId), (u32, Instant)>,
    /// The number of ticks in this stage in which a preferred voter's link to the leader broke.
    break_count: u32,
    /// The time of the last such break, election or change of stage.
    stable_since: Instant,
    /// Whether a stable period of this stage and term was long enough for a transfer.
    was_stable: bool,
    /// Each server's terms as leader, and the transfers to it. Each may double its wait.
    attempt_counts: BTreeMap<MemberId, u32>,
}

impl Observer for Placement {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Raft(id, RaftEvent::HigherPriorityFound { peer, .. }) => {
                self.on_attempt(world, *peer);
                self.on_transfer(world, id, *peer, out);
            }
            Notice::Raft(id, RaftEvent::BecameLeader { .. }) => self.on_attempt(world, id),
            Notice::Tick if is_checked(world.stage) && world.config.network.corrupt_ppm > 0 => {
                self.follow_connections(world);
            }
            Notice::Stage(Stage::Recovery | Stage::Service) => self.stable_since = world.now,
            Notice::Stage(Stage::Cleanup | Stage::Idle) => {
                self.break_count = 0;
                self.was_stable = false;
                let is_excused = preferred_voters(world).any(|id| is_low_on_space(world, id));
                out.counts.add_if(exemptions::LOW_DISK, is_excused);
                out.counts.add_if(exemptions::BREAKING_CONNECTIONS, is_misplaced(world));
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        // Corrupt frames keep closing connections, so a voter may never stay ready long enough.
        let is_unstable = self.break_count >= BREAK_COUNT_MIN && !self.was_stable;
        let is_due = is_checked(world.stage) && !is_unstable && is_misplaced(world);
        is_due
            .then_some((Rule::PreferredVoterLeads, "a voter has a higher priority than the leader"))
    }

    fn time_needed(&self, world: &World) -> Duration {
        // Allow for three leadership transfers: one may go to a voter of intermediate priority, and
        // one may fail, before the last reaches the preferred voter.
        let is_used = is_checked(world.stage) && !world.config.leader_priorities.is_empty();
        world.config.election_timeout * if is_used { WAIT_ELECTION_TIMEOUTS_MAX * 3 } else { 0 }
    }
}

/// A voter that is short of space during recovery must take over once space has been freed.
fn is_checked(stage: Stage) -> bool {
    matches!(stage, Stage::Recovery | Stage::Service)
}

/// Whether a server reports low space and its simulated disk has a capacity limit.
pub(crate) fn is_low_on_space(world: &World, id: MemberId) -> bool {
    world.servers.lanes(id).is_some_and(|it| it.node.is_disk_low())
        && world.servers[&id].disk.trouble().is_bounded
}

/// The voters whose priority exceeds the leader's.
fn preferred_voters(world: &World) -> impl Iterator<Item = MemberId> {
    let own = world.leader().map(|id| world.config.leader_priority(id));
    let voters = world.ledger.committed_members().1.voters().to_vec();
    voters.into_iter().filter(move |id| {
        !world.is_lost(*id) && own.is_some_and(|own| world.config.leader_priority(*id) > own)
    })
}

fn is_misplaced(world: &World) -> bool {
    preferred_voters(world).any(|id| !is_low_on_space(world, id))
}

impl Placement {
    fn on_attempt(&mut self, world: &World, id: MemberId) {
        *self.attempt_counts.entry(id).or_default() += 1;
        self.stable_since = world.now;
        self.was_stable = false;
    }

    fn follow_connections(&mut self, world: &World) {
        let Some(leader) = world.leader() else { return };
        if preferred_voters(world).any(|id| !world.is_settled_link(leader, id, TICK)) {
            self.break_count += 1;
            self.stable_since = world.now;
            return;
        }
        let counts = preferred_voters(world).filter_map(|id| self.attempt_counts.get(&id));
        let doubling_count = counts.max().copied().unwrap_or(0);
        let wait = 2_u32.saturating_pow(doubling_count + 1).min(WAIT_ELECTION_TIMEOUTS_MAX);
        let needed = world.config.election_timeout * (wait + REPORT_ELECTION_TIMEOUTS);
        self.was_stable |= is_misplaced(world) && world.now.since(self.stable_since) > needed;
    }

    fn on_transfer(&mut self, world: &World, id: MemberId, to: MemberId, out: &mut Findings) {
        out.counts.add(Counter::PriorityTransfers, 1);
        let own = world.config.leader_priority(id);
        let other = world.config.leader_priority(to);
        if other <= own {
            let detail = format!("leader {id} with priority {own} yields to {to} with {other}");
            out.fail(Rule::PrioritiesAreStable, detail);
        }
        let key = (id, world.servers[&id].incarnation, to);
        let now = world.local_time(id);
        let last = self.transfers.get(&key).map(|(wait, at)| (*wait, now.since(*at)));
        let mut next = SECOND_WAIT_ELECTION_TIMEOUTS;
        let timeout = world.config.election_timeout;
        if let Some((wait, gap)) = last.filter(|(_, gap)| *gap < timeout * RESET_ELECTION_TIMEOUTS)
        {
            out.counts.add(Counter::PriorityTransfersRepeated, 1);
            next = (wait * 2).min(WAIT_ELECTION_TIMEOUTS_MAX);
            if gap < timeout * wait {
                let detail = format!(
                    "leader {id} yields to {to} again after {}, but must wait for {wait} \
                     election timeouts",
                    plain(&gap)
                );
                out.fail(Rule::PrioritiesAreStable, detail);
            }
        }
        self.transfers.insert(key, (next, now));
    }
}
