//! Checks that a server reports a missing leader, and works around its own lag, in bounded time.
//!
//! Not covered: the leader's part of a delegated keep-alive, whose delay `Failures` bounds.

mod cut_off;

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId};
use kvraft_replica::policy::PermissionGate;

use self::cut_off::{CutOffCheck, TurnEnd};
use crate::{
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, World},
};

/// The history of one process, in its local time.
#[derive(Debug, Default)]
struct Process {
    cut_off: CutOffCheck,
    has_had_leader: bool,
    leaderless_since: Option<Instant>,
    /// The applied index, and the time since which it has stayed below the commit index.
    stuck: Option<(Index, Instant)>,
}

#[derive(Debug, Default)]
pub(crate) struct Outages(BTreeMap<MemberId, Process>);

impl Observer for Outages {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Recovered(id, _) | Notice::Ended(id) => drop(self.0.remove(&id)),
            Notice::FrameRead { from, to, .. } => {
                self.0.entry(to).or_default().cut_off.on_frame(from);
            }
            Notice::Turn(turn) => {
                let id = turn.status.id;
                let Some(end) = TurnEnd::of(world, id) else { return };
                let cut_off = &mut self.0.entry(id).or_default().cut_off;
                if let Some(problem) = cut_off.check(&end) {
                    out.fail(Rule::OutagesAreHandledInTime, format!("server {id} {problem}"));
                }
            }
            Notice::GateStepped(id, gate) => {
                let process = self.0.entry(id).or_default();
                let problem = process.check_leader(world, id, gate, out);
                let lag_problem = process.check_lag(world, id, gate);
                if let Some(problem) = problem.or(lag_problem) {
                    out.fail(Rule::OutagesAreHandledInTime, format!("server {id} {problem}"));
                }
            }
            _ => {}
        }
    }
}

impl Process {
    fn check_leader(
        &mut self,
        world: &World,
        id: MemberId,
        gate: &PermissionGate,
        out: &mut Findings,
    ) -> Option<&'static str> {
        let now = world.local_time(id);
        let ends_streams = gate.streams_end_at() <= now;
        let redirects_leases = gate.short_leases_redirect_at() <= now;
        let redirects = gate.redirects_keep_alives(now);
        if world.servers.lanes(id)?.node.raft().knows_leader() {
            self.has_had_leader = true;
            self.leaderless_since = None;
            let is_wrong =
                ends_streams || redirects_leases || redirects || !gate.accepts_stream(now);
            return is_wrong.then_some("has a leader, but ends or rejects streams");
        }
        let since = *self.leaderless_since.get_or_insert(now);
        let is_overdue = now.since(since) >= world.config.election_timeout * 2;
        out.counts.add(Counter::LeaderOverdue, u64::from(is_overdue));
        if (self.has_had_leader || is_overdue) && gate.accepts_stream(now) {
            return Some("has no leader, but accepts a new stream that requires one");
        }
        if redirects_leases != (now.since(since) >= world.config.election_timeout / 2) {
            return Some("does not move short leases half a timeout after losing its leader");
        }
        if redirects != (self.has_had_leader && !is_overdue) {
            return Some("does not redirect new keep-alives exactly until its streams end");
        }
        (ends_streams != is_overdue)
            .then_some("does not end its streams two election timeouts after losing its leader")
    }

    fn check_lag(
        &mut self,
        world: &World,
        id: MemberId,
        gate: &PermissionGate,
    ) -> Option<&'static str> {
        let now = world.local_time(id);
        let lanes = world.servers.lanes(id)?;
        let raft = lanes.node.raft();
        let applied = lanes.machine.kv().applied().index;
        let unchanged = self.stuck.filter(|(index, _)| *index == applied);
        let behind = (applied < raft.hard_state().commit).then_some((applied, now));
        self.stuck = unchanged.or(behind);
        let (_, since) = self.stuck?;
        let leader = raft.leader().filter(|leader| *leader != id);
        let is_lagging = now.since(since) >= world.config.election_timeout / 4;
        (is_lagging && gate.delegate() != leader)
            .then_some("lags, but does not have its leader check keep-alives")
    }
}
