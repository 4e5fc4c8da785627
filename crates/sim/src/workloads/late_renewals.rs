//! A client that renews a short lease at the moment of its expiry.
//!
//! Lock holders renew in time or not at all, so their keep-alives almost never arrive while an
//! expiry is being committed. This client aims at that window, with a lease of its own.
//!
//! Invariant that it checks: after a grant or keep-alive sent at `t` is acknowledged, the lease
//! does not expire before `t + ttl`. The id is reused, but a later lease with the same id expires
//! later still, so the check need not know which of these leases was renewed.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, LeaseId, MemberId, Prng};

use crate::workloads::locks::HolderRequest;

/// The lease TTLs, in seconds. Most are 1 s, because the leader writes the remaining TTL of longer
/// leases to the Raft log, which makes their keep-alives wait for a commit.
const TTLS_S: [i64; 5] = [1, 1, 1, 2, 3];
/// Keep-alives sent around one expiry.
const KEEP_ALIVE_COUNT: usize = 3;
/// Choices for the maximum time between a keep-alive and the expiry, in microseconds. They span the
/// range of commit latencies.
const SPREADS_US: [u64; 4] = [300, 2_000, 10_000, 50_000];
/// Time between the expected expiry and the next grant.
const GRANT_DELAY: Duration = Duration::from_millis(100);
const GRANT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Renewal {
    /// The round in which the request was scheduled. Each acknowledgement starts a new round, and
    /// requests of earlier rounds are dropped.
    round: u64,
    is_grant: bool,
}

impl Renewal {
    pub(crate) const FIRST: Self = Self { round: 0, is_grant: true };

    /// Returns the retry of a lease grant, and its delay. Grants are retried until one is
    /// acknowledged; keep-alives are not.
    pub(crate) fn retry(self) -> Option<(Duration, Self)> {
        self.is_grant.then_some((GRANT_RETRY_INTERVAL, self))
    }
}

#[derive(Debug)]
pub(crate) struct LateRenewer {
    prng: Prng,
    lease: LeaseId,
    /// The TTL of every lease that this client is granted. It never changes, because the lease id
    /// is reused, and a delayed keep-alive must promise the same TTL whichever lease it renews.
    ttl_s: i64,
    round: u64,
    /// Send times by request number.
    sent: BTreeMap<u64, Instant>,
    promised_until: Instant,
    expired_at: Instant,
}

impl LateRenewer {
    pub(crate) fn new(lease: LeaseId, prng: &Prng) -> Self {
        let mut prng = prng.fork("late renewals");
        Self {
            ttl_s: prng.one_of(&TTLS_S),
            prng,
            lease,
            round: 0,
            sent: BTreeMap::new(),
            promised_until: Instant::ZERO,
            expired_at: Instant::ZERO,
        }
    }

    pub(crate) fn lease(&self) -> LeaseId {
        self.lease
    }

    /// Builds a scheduled grant or keep-alive. Returns `None` if an acknowledgement has started a
    /// new round since it was scheduled.
    pub(crate) fn request(
        &mut self,
        renewal: Renewal,
        number: u64,
        now: Instant,
    ) -> Option<HolderRequest> {
        if renewal.round != self.round {
            return None;
        }
        self.sent.insert(number, now);
        let (lock, ttl_s) = (self.lease, self.ttl_s);
        Some(match renewal.is_grant {
            true => HolderRequest::Acquire { lock, ttl_s },
            false => HolderRequest::Keep { lock, ttl_s },
        })
    }

    /// Picks the server for a request. Prefers the leader, because forwarding makes the arrival
    /// time less predictable.
    pub(crate) fn pick_server(
        &mut self,
        servers: &[MemberId],
        leader: Option<MemberId>,
    ) -> Option<MemberId> {
        leader.filter(|_| self.prng.chance(1, 2)).or_else(|| self.prng.pick(servers).copied())
    }

    /// Handles a successful response as it leaves the server, and returns the next requests with
    /// their delays. Ignores requests of other clients. `exists` is true if the lease is in the
    /// applied log. Fails if the lease has already expired, earlier than the response promises.
    pub(crate) fn on_acknowledged(
        &mut self,
        number: u64,
        exists: bool,
        drift_ppm: u32,
    ) -> Result<Vec<(Duration, Renewal)>, String> {
        let Some(sent) = self.sent.remove(&number) else { return Ok(Vec::new()) };
        let ttl = Duration::from_secs(self.ttl_s.unsigned_abs());
        self.promised_until = self.promised_until.max(sent + ttl);
        if !exists {
            self.check_expiry()?;
        }
        self.round += 1;
        let round = self.round;
        // The leader adds twice the drift bound to a lease's TTL.
        let expiry = ttl + ttl * drift_ppm * 2 / 1_000_000;
        let mut steps = vec![(expiry + GRANT_DELAY, Renewal { round, is_grant: true })];
        for _ in 0..KEEP_ALIVE_COUNT {
            let spread = Duration::from_micros(self.prng.one_of(&SPREADS_US));
            let delay = self.prng.duration(expiry - spread / 4, expiry + spread);
            steps.push((delay, Renewal { round, is_grant: false }));
        }
        Ok(steps)
    }

    /// Fails if this client's lease expired earlier than a response promised.
    pub(crate) fn on_expired(&mut self, lease: LeaseId, now: Instant) -> Result<(), String> {
        if lease != self.lease {
            return Ok(());
        }
        self.expired_at = now;
        self.check_expiry()
    }

    fn check_expiry(&self) -> Result<(), String> {
        if self.expired_at >= self.promised_until {
            return Ok(());
        }
        let (lease, early) = (self.lease, self.promised_until.since(self.expired_at));
        Err(format!(
            "lease {lease} expired {early:?} earlier than an acknowledged keep-alive promised"
        ))
    }
}
