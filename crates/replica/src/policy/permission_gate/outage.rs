//! Tracks why a server cannot serve all requests, and since when.
//!
//! Invariant: every deadline here counts from the start of the outage, never from the arrival of a
//! request. A client that arrives late in an outage therefore learns of it at once.
//!
//! Without a leader:
//! - new calls and streams with `hasleader` fail at once. Until its first leader, a server accepts
//!   such streams for two election timeouts;
//! - after half an election timeout, the keep-alive streams of short leases move. Their
//!   replacements are redirected, so their clients get "no leader" no sooner than any other;
//! - after 1 s, logins, lease lists, `Status` and the list of alarms use the local state, and
//!   `/readyz` fails without waiting;
//! - after two election timeouts, open streams with `hasleader` end;
//! - after three election timeouts, the local state may supply the permissions.
//!
//! As in etcd, a request without `hasleader` waits for a leader until its timeout. While a
//! follower's permissions are unknown, it delays calls for only half of that time, so that their
//! clients can still use another server.

use std::time::Duration;

use kvraft_base::{Index, Instant};

use super::{Need, PermissionGate};

/// Election timeouts without a leader, after which open streams that require one end. etcd samples
/// its leader once per election timeout, and ends them after two to three.
const STREAM_ELECTION_TIMEOUTS: u32 = 2;

/// The time allowed for a client to reach another server. etcd's Go client reopens its keep-alive
/// stream every 0.5 s, and may pick the same endpoint again.
const RECONNECT_TIME: Duration = Duration::from_millis(2500);

/// The time after the start of an outage at which logins and diagnostic calls stop waiting.
/// It is below the two seconds after which etcdctl abandons a login.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A server lags once a committed entry has stayed unapplied for
/// `election_timeout / LAG_TIMEOUT_DIVISOR`.
const LAG_TIMEOUT_DIVISOR: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outage {
    cause: Cause,
    since: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Leaderless,
    /// The server has a leader, but the gate is closed.
    Closed,
    /// The gate is open, but the server lags.
    Lagging,
}

/// Detects that committed entries are applied late.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Lag {
    /// An unapplied index, and the time at which the server lags unless it has applied it.
    awaited: Option<(Index, Instant)>,
    is_lagging: bool,
}

impl Lag {
    pub(super) fn is_lagging(self) -> bool {
        self.is_lagging
    }
}

impl PermissionGate {
    /// Records that `needed` is committed. Returns whether the server has begun or ceased to lag.
    pub(super) fn track_lag(&mut self, now: Instant, applied: Index, needed: Index) -> bool {
        let due = now + self.election_timeout / LAG_TIMEOUT_DIVISOR;
        let unapplied = self.lag.awaited.filter(|(index, _)| applied < *index);
        self.lag.awaited = unapplied.or_else(|| (applied < needed).then_some((needed, due)));
        let is_lagging = self.lag.awaited.is_some_and(|(_, due)| now >= due);
        std::mem::replace(&mut self.lag.is_lagging, is_lagging) != is_lagging
    }

    /// The time at which the server begins to lag, unless it applies more entries.
    pub(super) fn lag_due(&self) -> Instant {
        match self.lag.awaited {
            Some((_, due)) if !self.lag.is_lagging => due,
            _ => Instant::NEVER,
        }
    }

    pub(super) fn update_outage(&mut self) {
        let cause = if !self.has_leader() {
            Some(Cause::Leaderless)
        } else if self.obstacle(Need::CurrentState).is_some() {
            Some(Cause::Closed)
        } else {
            self.lag.is_lagging.then_some(Cause::Lagging)
        };
        if cause != self.outage.map(|outage| outage.cause) {
            self.outage = cause.map(|cause| Outage { cause, since: self.observed_at });
        }
    }

    /// The time at which the server has had no leader for `delay`. `NEVER` while it has one.
    pub(super) fn after_leader_loss(&self, delay: Duration) -> Instant {
        let outage = self.outage.filter(|outage| outage.cause == Cause::Leaderless);
        outage.map_or(Instant::NEVER, |outage| outage.since + delay)
    }

    /// Whether this process has known a leader at least once.
    #[must_use]
    pub fn has_had_leader(&self) -> bool {
        self.has_had_leader
    }

    /// The time at which open streams that require a leader end.
    #[must_use]
    pub fn streams_end_at(&self) -> Instant {
        self.after_leader_loss(self.election_timeout * STREAM_ELECTION_TIMEOUTS)
    }

    /// Whether a client could lose a lease if its keep-alive stream stayed on an isolated server
    /// until [`Self::streams_end_at`].
    #[must_use]
    pub fn is_short_lease(&self, ttl: Duration) -> bool {
        // The server needs one election timeout to notice its isolation.
        let wait = self.election_timeout * (1 + STREAM_ELECTION_TIMEOUTS);
        // Clients renew a lease after a third of its TTL.
        let time_left = ttl / 3 * 2;
        time_left < wait + RECONNECT_TIME
    }

    /// The time at which the keep-alive streams of short leases move to another server. An ordinary
    /// election is over by then.
    #[must_use]
    pub fn short_leases_redirect_at(&self) -> Instant {
        self.after_leader_loss(self.election_timeout / 2)
    }

    /// Whether a new stream that requires a leader is accepted.
    #[must_use]
    pub fn accepts_stream(&self, now: Instant) -> bool {
        // A starting etcd serves nothing until it has a leader, so its clients' streams wait.
        self.has_leader() || (!self.has_had_leader && now < self.streams_end_at())
    }

    /// Whether a keep-alive stream that is not accepted is redirected. "No leader" would close the
    /// client's sessions that require a leader, although an election may still succeed.
    #[must_use]
    pub fn redirects_keep_alives(&self, now: Instant) -> bool {
        !self.accepts_stream(now) && now < self.streams_end_at()
    }

    /// The time from which logins and lease lists use the local state, and readiness probes fail,
    /// for lack of a leader.
    #[must_use]
    pub fn leader_overdue_at(&self) -> Instant {
        self.after_leader_loss(GRACE_PERIOD)
    }

    /// The time from which status calls report the local state, whatever the cause of the outage.
    #[must_use]
    pub fn recovery_overdue_at(&self) -> Instant {
        self.outage.map_or(Instant::NEVER, |outage| outage.since + GRACE_PERIOD)
    }
}

#[cfg(test)]
mod tests;
