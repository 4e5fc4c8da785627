//! Checks a leader's decisions on leases when it makes them, on its own clock.
//!
//! A mistake here ends a lease early only if the leader changes at that moment, or clocks drift.
//! The violation is reported at the end of the run, so that an early expiry takes precedence.
//!
//! Invariants:
//! - a keep-alive is answered only after a quorum has confirmed the leader since its arrival;
//! - an expiry is proposed only after the last renewal, and the time that the log records, have run
//!   out, each extended by twice the bound on clock drift;
//! - an entry affects only leases whose grants its leader had applied.

use std::collections::BTreeMap;

use kvraft_base::{Entry, EntryKind, Index, Instant, LeaseId, MemberId, Position, Term, Ticket};
use kvraft_kv::{Command, LeaseTime, Request};
use kvraft_raft::RoleName;
use kvraft_replica::{ClientRequest, Frame, LeaseRequest, Outcome, Reply};

use crate::{
    checks::consensus::confirmations::Confirmations,
    types::Rule,
    world::{Findings, Notice, Observer, Stage, Turn, World},
};

/// A server's latest leadership. The times are on its own clock.
#[derive(Debug, Default)]
struct Leader {
    term: Term,
    elected_at: Instant,
    applied: Index,
    /// The time of each lease's last renewal, and the applied index at that time.
    renewals: BTreeMap<LeaseId, (Instant, Index)>,
}

#[derive(Debug, Default)]
pub(crate) struct LeaseTimers {
    leaders: BTreeMap<MemberId, Leader>,
    /// The lease and the arrival of each keep-alive that no leader has answered.
    keep_alives: BTreeMap<(MemberId, Ticket), (LeaseId, Instant)>,
    /// For each uncommitted entry of the timers: its leases, and its leader's applied index.
    proposed: BTreeMap<Position, (Vec<LeaseId>, Index)>,
    violation: Option<String>,
}

impl Observer for LeaseTimers {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let mistake = match *notice {
            Notice::Request {
                id,
                ticket,
                request: ClientRequest::Lease(LeaseRequest { lease, renew: true }),
                ..
            } => {
                self.keep_alives.insert((id, ticket), (*lease, world.now));
                None
            }
            Notice::Reply(id, Reply { ticket, outcome: Outcome::Lease(Some(_)), .. }) => {
                self.on_renewed(world, id, (id, *ticket))
            }
            Notice::FrameSent {
                from,
                to,
                frame: Frame::LeaseResponse { attempt, told: Some(_) },
                ..
            } => self.on_renewed(world, from, (to, attempt.ticket)),
            Notice::Turn(turn) if turn.status.role == RoleName::Leader => self.on_turn(world, turn),
            Notice::Committed(index) => self.on_committed(world, index),
            Notice::Stage(Stage::Verdict) => {
                if let Some(detail) = self.violation.take() {
                    out.fail(Rule::LeaseTimersAreSafe, detail);
                }
                None
            }
            _ => None,
        };
        if let Some(mistake) = mistake {
            self.violation.get_or_insert(mistake);
        }
    }
}

impl LeaseTimers {
    fn on_renewed(
        &mut self,
        world: &World,
        id: MemberId,
        request: (MemberId, Ticket),
    ) -> Option<String> {
        let (lease, arrival) = self.keep_alives.remove(&request)?;
        let leader = self.leaders.entry(id).or_default();
        leader.renewals.insert(lease, (world.local_time(id), leader.applied));
        if world.observer::<Confirmations>().is_confirmed(id, arrival) {
            return None;
        }
        Some(format!("server {id} renewed lease {lease} before a quorum confirmed its leadership"))
    }

    fn on_turn(&mut self, world: &World, Turn { status, writes, .. }: &Turn<'_>) -> Option<String> {
        let id = status.id;
        let now = world.local_time(id);
        let leader = self.leaders.entry(id).or_default();
        if leader.term != status.term {
            *leader = Leader { term: status.term, elected_at: now, ..Leader::default() };
        }
        leader.applied = status.applied;
        let entries = writes.iter().flat_map(|write| &write.entries);
        for entry in entries.filter(|entry| entry.term == status.term) {
            let Some(Request::TendLeases { left, ended }) = request_of(entry) else { continue };
            if let Some(lease) = ended.iter().find(|it| leader.has_time_left(world, **it, now)) {
                let index = entry.index;
                return Some(format!(
                    "server {id} expired lease {lease} too early, in entry {index}"
                ));
            }
            let leases = left.into_iter().map(|(lease, _)| lease).chain(ended).collect();
            self.proposed.insert(Position::new(entry.term, entry.index), (leases, status.applied));
        }
        None
    }

    fn on_committed(&mut self, world: &World, index: Index) -> Option<String> {
        let term = world.ledger.committed_entry(index)?.term;
        let (leases, applied) = self.proposed.remove(&Position::new(term, index))?;
        let before = world.ledger.model.at(Index(index.0 - 1))?;
        let is_new = |id: &LeaseId| before.leases.get(id).is_some_and(|it| it.granted > applied);
        let lease = leases.into_iter().find(is_new)?;
        Some(format!("entry {index} was meant for an earlier lease with the id {lease}"))
    }
}

impl Leader {
    fn has_time_left(&self, world: &World, id: LeaseId, now: Instant) -> bool {
        let state = world.ledger.model.at(self.applied);
        let Some(lease) = state.and_then(|state| state.leases.get(&id)) else { return false };
        let factor_ppm = 1_000_000 + 2 * u128::from(world.config.clock_drift_ppm_max());
        let is_running = |since: Instant, left_ms: u64| {
            now.since(since).as_millis() < u128::from(left_ms) * factor_ppm / 1_000_000
        };
        let renewal = self.renewals.get(&id).filter(|(_, applied)| *applied >= lease.granted);
        is_running(self.elected_at, lease.left_ms)
            || renewal.is_some_and(|(at, _)| is_running(*at, LeaseTime::full(lease.ttl_s).left_ms))
    }
}

fn request_of(entry: &Entry) -> Option<Request> {
    if entry.kind != EntryKind::Command {
        return None;
    }
    Some(Command::decode(entry.payload.clone()).ok()?.request)
}
