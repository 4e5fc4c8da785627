//! Checks that a lease lives as long as every response has promised, and then expires.
//!
//! An acknowledged grant or keep-alive promises the whole TTL from the moment at which the request
//! reached a server. That time is real time while all clocks respect `clock-drift-max`. Otherwise
//! it is the time of the fastest clock of a leader.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, LeaseId, MemberId, Ticket};
use kvraft_kv::Response;
use kvraft_raft::RoleName;
use kvraft_replica::{ClientRequest, LeaseRequest, Outcome, Reply};

use crate::{
    checks::exemptions,
    clock::{Clock, RATE_PPM},
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, Stage, World},
};

/// The time that an abandoned lease may outlive its TTL once all servers are repaired: grants may
/// still be in flight, and a new leader restarts the TTL.
const LATE_MAX: Duration = Duration::from_secs(19);

/// The extra time for periods without a leader, in election timeouts.
const LATE_ELECTION_TIMEOUTS: u32 = 30;

/// One lease, from its grant to its end. Its id may be reused afterwards.
#[derive(Clone, Copy, Debug)]
struct Life {
    lease: LeaseId,
    ttl: Duration,
    promised_until: Instant,
    expired_at: Option<Instant>,
}

/// A pending grant or keep-alive.
#[derive(Debug)]
struct Asked {
    at: Instant,
    /// The lease of a keep-alive, and the index of that id's latest grant on arrival.
    renewed: Option<(LeaseId, Option<Index>)>,
}

#[derive(Debug)]
pub(crate) struct LeaseTimes {
    clock: Clock,
    asked: BTreeMap<(MemberId, Ticket), Asked>,
    /// All leases, by the index of their grant.
    lives: BTreeMap<Index, Life>,
    latest_grants: BTreeMap<LeaseId, Index>,
    repaired_at: Option<Instant>,
}

impl Default for LeaseTimes {
    fn default() -> Self {
        Self {
            clock: Clock::new(0),
            asked: BTreeMap::new(),
            lives: BTreeMap::new(),
            latest_grants: BTreeMap::new(),
            repaired_at: None,
        }
    }
}

impl Observer for LeaseTimes {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let checked = match *notice {
            Notice::ClockRateChanged | Notice::Turn(_) | Notice::Ended(_) => {
                return self.follow_fastest_clock(world, out);
            }
            Notice::Request { id, ticket, request, .. } => {
                let renewed = match *request {
                    ClientRequest::Propose(_) => None,
                    ClientRequest::Lease(LeaseRequest { lease, renew: true }) => {
                        Some((lease, self.latest_grants.get(&lease).copied()))
                    }
                    _ => return,
                };
                self.asked
                    .insert((id, ticket), Asked { at: self.clock.monotonic(world.now), renewed });
                return;
            }
            Notice::Reply(id, reply) => self.on_reply(world, id, reply, out),
            Notice::Committed(index) => self.on_committed(world, index, out),
            Notice::Stage(Stage::Recovery) => return self.repaired_at = Some(world.now),
            _ => return,
        };
        out.require(Rule::LeaseLivesItsTime, checked);
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        let is_due =
            world.stage >= Stage::Recovery && !world.ledger.model.newest().leases.is_empty();
        is_due.then_some((Rule::Convergence, "leases without keep-alives do not expire"))
    }

    fn time_needed(&self, world: &World) -> Duration {
        if world.stage < Stage::Recovery {
            return Duration::ZERO;
        }
        let ttls = world.ledger.model.newest().leases.values().map(|it| it.ttl_s.unsigned_abs());
        Duration::from_secs(2 * ttls.max().unwrap_or(0))
    }
}

impl LeaseTimes {
    fn follow_fastest_clock(&mut self, world: &World, out: &mut Findings) {
        let leaders = world
            .servers
            .running()
            .filter(|(_, lanes)| lanes.node.raft().role() == RoleName::Leader);
        let fastest =
            leaders.map(|(id, _)| world.servers[&id].clock.rate_ppm()).max().unwrap_or(RATE_PPM);
        let is_tolerated = fastest <= RATE_PPM + u64::from(world.config.clock_drift_ppm_max());
        let rate_ppm = if is_tolerated { RATE_PPM } else { fastest };
        if rate_ppm != self.clock.rate_ppm() {
            out.counts.add_if(exemptions::FAST_CLOCK, !is_tolerated);
            self.clock.set_rate(world.now, rate_ppm);
        }
    }

    fn on_committed(
        &mut self,
        world: &World,
        index: Index,
        out: &mut Findings,
    ) -> Result<(), String> {
        let model = &world.ledger.model;
        match model.effect(index).map(|effect| &effect.result) {
            Some(&Ok(Response::LeaseGranted { lease, ttl_s, .. })) => {
                let ttl = Duration::from_secs(ttl_s.unsigned_abs());
                self.lives.insert(
                    index,
                    Life { lease, ttl, promised_until: Instant::ZERO, expired_at: None },
                );
                self.latest_grants.insert(lease, index);
            }
            Some(Ok(Response::LeasesTended { .. })) => {
                let before = model.at(Index(index.0 - 1)).expect("it is committed");
                let after = model.newest();
                out.counts.add(Counter::LeasedKeysEnded, before.key_count - after.key_count);
                for (_, lease) in
                    before.leases.iter().filter(|(id, _)| !after.leases.contains_key(id))
                {
                    out.counts.add(Counter::LeasesExpired, 1);
                    self.on_expired(world, lease.granted)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_expired(&mut self, world: &World, granted: Index) -> Result<(), String> {
        let life = self.lives.get_mut(&granted).expect("every grant is recorded");
        life.expired_at = Some(self.clock.monotonic(world.now));
        let allowed = life.ttl + LATE_MAX + world.config.election_timeout * LATE_ELECTION_TIMEOUTS;
        if let Some(late) = self.repaired_at.and_then(|at| world.now.since(at).checked_sub(allowed))
        {
            return Err(format!("lease {} expired {} too late", life.lease, plain(&late)));
        }
        life.check_expiry()
    }

    fn on_reply(
        &mut self,
        world: &World,
        id: MemberId,
        reply: &Reply,
        out: &mut Findings,
    ) -> Result<(), String> {
        let Some(Asked { at, renewed }) = self.asked.remove(&(id, reply.ticket)) else {
            return Ok(());
        };
        let (granted, is_alive) = match (&reply.outcome, renewed) {
            (Outcome::Done(Ok(Response::LeaseGranted { .. })), _) => (reply.index, true),
            // After another grant of the same id, the response may concern either lease.
            (Outcome::Lease(time), Some((lease, Some(granted))))
                if self.latest_grants[&lease] == granted =>
            {
                (granted, time.is_some())
            }
            _ => return Ok(()),
        };
        let Some(life) = self.lives.get_mut(&granted) else { return Ok(()) };
        if is_alive {
            life.promised_until = life.promised_until.max(at + life.ttl);
            out.counts.add(Counter::LocksRenewed, u64::from(renewed.is_some()));
        }
        life.check_expiry()?;
        let lease = life.lease;
        let now = self.clock.monotonic(world.now);
        let left = life.promised_until.max(now).since(now);
        let logged =
            world.ledger.model.newest().leases.get(&lease).filter(|it| it.granted == granted);
        match logged {
            Some(_) if !is_alive && !left.is_zero() => Err(format!(
                "server {id} reports lease {lease} as expired, {} too early",
                plain(&left)
            )),
            // A new leader restarts the lease from the logged time. Few runs change leader at the
            // moment that would expose a shortfall.
            Some(logged) if u128::from(logged.left_ms) < left.as_millis() => Err(format!(
                "lease {lease} is promised for {} more, but the log records a remaining TTL \
                 of only {} ms",
                plain(&left),
                logged.left_ms
            )),
            _ => Ok(()),
        }
    }
}

impl Life {
    fn check_expiry(&self) -> Result<(), String> {
        let Some(at) = self.expired_at.filter(|at| *at < self.promised_until) else {
            return Ok(());
        };
        let lease = self.lease;
        let early = self.promised_until.since(at);
        Err(format!("lease {lease} expired {} earlier than a response has promised", plain(&early)))
    }
}
