//! The two phases of a run, advanced one event at a time. In the safety phase, the plan injects
//! faults and no invariant may be violated. In the liveness phase, no new faults occur and client
//! requests must complete.
//!
//! The phase is an explicit value so that batch runs and interactive runs take the same path.

use std::time::Duration;

use kvraft_base::{Instant, MemberId};

use crate::plan::Plan;
use crate::{
    checks::idle::{Steady, TERM_COUNT_MAX_BROKEN, TERM_COUNT_MAX_HEALTHY},
    types::violation::{Check, Violation},
    workloads::{clients::client::Client, service as last_client},
    world::{Event, World},
};

/// The interval of expensive checks.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// The time after healing within which all servers must converge and all clients be served. It is
/// generous, because the slowest drawn disks and links need dozens of election timeouts to clear a
/// backlog.
const CONVERGENCE_MAX: Duration = Duration::from_secs(120);

/// The time allowed for each remaining operation of a client. In long runs, some clients cannot
/// reach their server until the end, and have most of their work left.
const OPERATION_TIME_MAX: Duration = Duration::from_secs(2);

/// The extra time allowed per client operation, in heartbeat intervals. An operation takes many
/// intervals if a fifth of all frames is lost and the quorum has no spare member.
const HEARTBEATS_PER_OPERATION: u32 = 20;

/// The extra time allowed per client operation on a lossy network, in attempt timeouts. Up to one
/// in three forwarded requests or responses is lost, and in a short request queue the lost requests
/// block others until they time out.
const LOST_ATTEMPTS_PER_OPERATION: u32 = 4;

/// Below this append size, a lagging follower receives only a few entries per append.
const CATCH_UP_BYTES_FEW: usize = 1024;

/// The heartbeat intervals allowed per entry for a follower that catches up with tiny appends.
/// Detecting a lost append takes a heartbeat response, which may also be lost.
const HEARTBEATS_PER_ENTRY: u32 = 6;

/// The time within which leases expire after the last keep-alive. The TTL is at most 6 s, a new
/// leader restarts the full TTL, and some grants may still be in flight.
const LEASE_TIME_MAX: Duration = Duration::from_secs(25);

/// The extra time for leases to expire, in election timeouts. It covers periods without a leader.
const LEASE_ELECTION_TIMEOUTS: u32 = 30;

/// A run that exceeds this many events, plus `EVENTS_PER_OPERATION` per planned operation, is
/// considered non-terminating.
const EVENT_COUNT_MAX: u64 = 5_000_000;
const EVENTS_PER_OPERATION: u64 = 500;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    /// The plan's faults are injected, and no invariant may be violated.
    Safety,
    /// No more faults are injected, and this goal must be reached.
    Liveness(Goal),
    /// After the history check, a server's state is made to diverge. The `CORRUPT` alarm must be
    /// raised by this time.
    Divergence(Instant),
    /// The history was checked and has no violation.
    Done,
}

/// The liveness goals after the fault phase, in order.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    /// Some servers stay broken, and the others make progress within a time limit.
    Progress(Limit),
    /// In some runs, an idle period follows in which the repaired servers must stay stable.
    SteadyRepaired(Steady),
    /// All servers are repaired and converge within a time limit.
    Convergence(Limit),
    /// Each server in turn serves a client within a time limit.
    Service(MemberId, Limit),
    /// In some runs, an idle period follows in which all servers must stay stable.
    SteadyAll(Steady),
    /// By this time, abandoned requests must have expired and left no state behind.
    Drain(Instant),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    time: Duration,
    end: Instant,
}

impl Limit {
    /// Starts a time limit. Clients run concurrently, so the slowest client determines it.
    fn begin(world: &World) -> Self {
        let for_clients = world.clients.values().map(|client| Self::for_client(world, client));
        let for_all = for_clients.max().unwrap_or_default();
        let time = CONVERGENCE_MAX.max(for_all) + Self::for_backlog(world);
        Self { time, end: world.now + time }
    }

    /// Starts a time limit that is long enough for the final client's operations to time out, so
    /// that a violation reports why an operation failed instead of only that the limit expired.
    fn begin_service(world: &World) -> Self {
        let Self { time, .. } = Self::begin(world);
        let last = world.clients.get(&last_client::number(&world.plan));
        let time = time + last.map(Client::time_max).unwrap_or_default();
        Self { time, end: world.now + time }
    }

    /// The time that a client needs to run its operations sequentially.
    fn for_client(world: &World, client: &Client) -> Duration {
        let heartbeats = world.config.heartbeat_interval * HEARTBEATS_PER_OPERATION;
        let is_lossy = world.config.network.loss_ppm > 0;
        let lost = if is_lossy { LOST_ATTEMPTS_PER_OPERATION } else { 0 };
        let for_one = OPERATION_TIME_MAX + heartbeats + client.timeout() * lost;
        for_one.saturating_mul(u32::try_from(client.left()).unwrap_or(u32::MAX))
    }

    /// The extra catch-up time in runs with tiny appends, where an empty server may have to receive
    /// the longest log one entry at a time.
    fn for_backlog(world: &World) -> Duration {
        let config = &world.config;
        if config.catch_up_size_bytes >= CATCH_UP_BYTES_FEW {
            return Duration::ZERO;
        }
        let entries = u32::try_from(world.log_length_max()).unwrap_or(u32::MAX);
        (config.heartbeat_interval * HEARTBEATS_PER_ENTRY).saturating_mul(entries)
    }
}

impl Phase {
    /// Starts all actors in a new world.
    pub(crate) fn begin(world: &mut World) -> Self {
        for id in world.server_ids() {
            world.start(id);
        }
        for (id, client) in &world.clients {
            let wake = Event::ClientWake { client: *id };
            world.heap.push(world.now + client.pause(), wake);
        }
        world.schedule_plan();
        world.start_coordinator();
        world.start_watchers();
        world.start_holders();
        world.start_administrator();
        world.start_greedy_clients();
        world.after(TICK, Event::Tick);
        Self::Safety
    }

    /// Changes phase if that is due, and then handles one event. Returns false if the run is over,
    /// and fails with the first violation.
    pub(crate) fn step(&mut self, world: &mut World) -> Result<bool, Violation> {
        loop {
            // Begin a new step in the recording, so that a violation found by a phase check is not
            // attributed to the last event.
            world.record_step();
            let Some(next) = self.next(world)? else { break };
            *self = next;
        }
        if matches!(self, Self::Done) {
            return Ok(false);
        }
        if !world.step() {
            return Err(Violation::new(Check::RunEnds, "the event queue is empty"));
        }
        if let Some(violation) = world.checks.first_violation() {
            return Err(violation);
        }
        if world.event_count > EVENT_COUNT_MAX && event_count_max(&world.plan) < world.event_count {
            return Err(Violation::new(Check::RunEnds, "too many events"));
        }
        Ok(true)
    }

    /// Returns the next phase, if it is due.
    fn next(self, world: &mut World) -> Result<Option<Self>, Violation> {
        match self {
            Self::Safety if Instant::ZERO + world.config.faults_until <= world.now => {
                world.begin_second_phase();
                Ok(Some(Self::Liveness(Goal::Progress(Limit::begin(world)))))
            }
            Self::Liveness(goal) if goal.is_due(world) => match goal.end(world)? {
                Some(goal) => Ok(Some(Self::Liveness(goal))),
                None => {
                    world.judge()?;
                    Ok(Some(world.begin_divergence().map_or(Self::Done, Self::Divergence)))
                }
            },
            Self::Divergence(end) if end <= world.now || world.states.has_corrupt_alarm() => {
                world.end_divergence()?;
                Ok(Some(Self::Done))
            }
            Self::Safety | Self::Liveness(_) | Self::Divergence(_) | Self::Done => Ok(None),
        }
    }
}

fn event_count_max(plan: &Plan) -> u64 {
    EVENT_COUNT_MAX + plan.operation_count() as u64 * EVENTS_PER_OPERATION
}

impl Goal {
    /// Whether the goal is reached or its time limit has expired.
    fn is_due(self, world: &World) -> bool {
        let now = world.now;
        match self {
            Self::Progress(limit) => limit.end <= now || world.have_repaired_progressed(),
            Self::Convergence(limit) => {
                limit.end <= now || (world.has_converged() && world.check_placement().is_ok())
            }
            Self::Service(_, limit) => limit.end <= now || world.has_converged(),
            Self::SteadyRepaired(steady) | Self::SteadyAll(steady) => steady.until() <= now,
            Self::Drain(end) => end <= now,
        }
    }

    /// Returns the next goal, if any. Fails if this goal was not reached in time.
    fn end(self, world: &mut World) -> Result<Option<Self>, Violation> {
        match self {
            Self::Progress(limit) => {
                if !world.have_repaired_progressed() {
                    return Err(world.no_progress(limit.time));
                }
                let steady = Steady::begin(world).map(Self::SteadyRepaired);
                Ok(Some(steady.unwrap_or_else(|| Self::mend(world))))
            }
            Self::SteadyRepaired(steady) => {
                steady.end(world, TERM_COUNT_MAX_BROKEN)?;
                Ok(Some(Self::mend(world)))
            }
            Self::Convergence(limit) | Self::Service(_, limit) if !world.has_converged() => {
                let state = world.describe_state(limit.time);
                Err(Violation::new(Check::Convergence, state))
            }
            Self::Convergence(_) => world.check_placement().map(|()| Self::serve(world, None)),
            Self::Service(server, _) => {
                world.check_service(server)?;
                Ok(Self::serve(world, Some(server)))
            }
            Self::SteadyAll(steady) => {
                let is_healthy = world.has_spare_voters();
                let most = if is_healthy { TERM_COUNT_MAX_HEALTHY } else { TERM_COUNT_MAX_BROKEN };
                steady.end(world, most)?;
                Ok(Some(Self::Drain(world.now + world.config.request_time_max())))
            }
            Self::Drain(_) => {
                world.check_leaks()?;
                world.check_space_is_used()?;
                Ok(None)
            }
        }
    }

    /// Returns the goal in which the final client sends its requests to the server that follows
    /// `after`. If no server is left, returns the idle period, if this run has one.
    fn serve(world: &mut World, after: Option<MemberId>) -> Option<Self> {
        match world.probe_next_server(after) {
            Some(server) => Some(Self::Service(server, Limit::begin_service(world))),
            None => Steady::begin(world).map(Self::SteadyAll),
        }
    }

    fn mend(world: &mut World) -> Self {
        world.end_plan();
        let lease_time_max =
            LEASE_TIME_MAX + world.config.election_timeout * LEASE_ELECTION_TIMEOUTS;
        world.holders.dismiss(world.now + lease_time_max);
        world.second_phase.repair_all();
        for id in world.server_ids() {
            world.mend(id);
        }
        let time = Limit::begin(world).time + world.placement_time_max();
        Self::Convergence(Limit { time, end: world.now + time })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{EVENT_COUNT_MAX, event_count_max};
    use crate::plan::{ClientPlan, Intent, Plan, PlannedOperation};

    /// An operation takes dozens of events, so a large workload alone can exceed any fixed limit.
    #[test]
    fn event_limit_grows_with_the_workload() {
        let get = PlannedOperation::new(Duration::ZERO, Intent::get("k".into()));
        let client = ClientPlan { operations: vec![get; 1_000], ..ClientPlan::plain(1) };
        let most = event_count_max(&Plan::new(vec![client], Vec::new()));
        assert!(EVENT_COUNT_MAX + 1_000 * 100 < most);
    }
}
