//! Decides what a member does with a call that it cannot serve, although another member may.
//!
//! etcd's Go client repeats a redirected call on its next endpoint, and gives up after 100
//! attempts. A member cannot know whether that endpoint is healthy, or even another one. So it
//! redirects a call at once, and holds it for longer each time that it returns. A held call is
//! served as soon as the member recovers.
//!
//! Invariants:
//! - only a call without any effect is held or redirected;
//! - a keep-alive stream is held for at most `KEEP_ALIVE_HOLD_MAX`, and a [`KeepAliveSearch`] can
//!   lengthen its client's other holds. Otherwise, the next two bounds apply;
//! - once it is older than the request timeout, a returning call is held for at least
//!   `min(its age, 5/4 * request timeout)`, unless its client must reconnect. Its attempts
//!   therefore last about as long as with etcd, where each takes one request timeout;
//! - a younger call is held for at most `max(its age / 3, HOLD_MIN)`. These holds are short because
//!   a client's calls share one round-robin balancer: about half of a call's retries reach this
//!   member again, although other members are healthy;
//! - the call of a client that does not retry waits for the request timeout, unless etcd would have
//!   failed it too;
//! - at most `CALL_COUNT_MAX` calls are remembered. Any further call gets the longest hold.

mod keep_alives;
mod new_streams;
mod peers;
mod watch_search;
mod watchers;

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, checksum, checksum_append, checksum_seeded};

pub use self::{
    keep_alives::KeepAliveSearch,
    new_streams::{NewStream, StreamRefusals},
    peers::Peers,
    watch_search::WatchSearch,
    watchers::{Resumption, Watchers},
};
use crate::{
    lanes::node::{Stall, Unavailability},
    messages::Failure,
};

/// The shortest hold of a returning call, and the pause before a member serves a call again.
pub const HOLD_MIN: Duration = Duration::from_millis(100);

/// The hold of a keep-alive stream that requires a leader. It uses up the TTL of its leases, but
/// without it, the Go client's `KeepAliveOnce` would spin.
///
/// It is also the longest wait for the first request of a `KeepAlive` stream that is not rejected.
pub const KEEP_ALIVE_HOLD: Duration = Duration::from_millis(25);

/// The longest hold of a keep-alive stream. The `KeepAliveOnce` calls of a client look like one
/// returning stream if they have no deadline, and a longer hold would let their leases expire.
const KEEP_ALIVE_HOLD_MAX: Duration = Duration::from_millis(500);

/// Streams have unlimited attempts, but each can cost a login.
const STREAM_HOLD_MAX: Duration = Duration::from_secs(60);

/// The time after a first redirect within which an equal request counts as a retry.
const FIRST_RETURN_TIME_MAX: Duration = Duration::from_secs(1);

/// The longest gap between later attempts, in request timeouts. Other members may hold the call
/// meanwhile.
const RETURN_REQUEST_TIMEOUTS_MAX: u32 = 8;

/// The time in which a client reopens a stream, including its login.
const REOPEN_TIME_MAX: Duration = Duration::from_secs(2);

/// The attempts of one call have the same deadline, apart from their time on the network.
const DEADLINE_TOLERANCE: Duration = Duration::from_millis(100);

/// Bounds the remembered calls to about 6 MiB.
const CALL_COUNT_MAX: usize = 1 << 16;
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// After this many returns of a call, its client probably reaches no other member.
const RECONNECT_RETURN_COUNT: u32 = 2;
const CONNECTION_AGE_MIN: Duration = Duration::from_secs(2);

/// Limits reconnections to 100 per second, after a burst of as many.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(10);
const RECONNECT_BURST_TIME: Duration = Duration::from_secs(1);

/// The reason why this member cannot serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("it reaches no leader")]
    NoLeader,
    #[error("it is stalled, or has not caught up with its leader")]
    Stalled,
    #[error("its disk is full")]
    DiskFull,
    #[error("its data is lost or damaged")]
    NoState,
    #[error("its audit log is blocked")]
    AuditBlocked,
    #[error("it is removed or stopping")]
    Stopping,
}

impl Reason {
    /// Returns `None` if another member would fail the request too.
    #[must_use]
    pub fn of(failure: Failure) -> Option<Self> {
        match failure {
            Failure::NoLeader | Failure::CutOff => Some(Self::NoLeader),
            Failure::Stalled => Some(Self::Stalled),
            Failure::StateMissing => Some(Self::NoState),
            Failure::LeaderChanged
            | Failure::Busy
            | Failure::TooLarge
            | Failure::NoRoom
            | Failure::Damaged => None,
        }
    }

    /// Distinguishes a full disk, which ends an etcd process, from other stalls.
    #[must_use]
    pub fn during(self, stall: Option<Stall>) -> Self {
        if self == Self::Stalled && stall == Some(Stall::DiskFull) { Self::DiskFull } else { self }
    }
}

/// A client's reaction to a redirect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// etcd's Go client, which repeats any unary call, and resumes watches and keep-alives.
    Go,
    /// A client that changes members after an error, with its own backoff, until its deadline.
    Failover,
    /// A client that may report the first error to its program.
    Other,
}

impl Client {
    /// Whether a stall ends the client's open streams and lock calls at once, with an error.
    #[must_use]
    pub fn is_interrupted_by(self, stall: Stall) -> bool {
        self == Self::Failover || stall == Stall::DiskFull
    }
}

/// The kinds of streams that etcd's Go client reopens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    Watch,
    KeepAlive,
}

impl Stream {
    /// Whether the Go client's stream is redirected. One that requires a leader gets etcd's error
    /// from a member without one.
    #[must_use]
    pub fn is_redirected(self, unavailability: Unavailability, needs_leader: bool) -> bool {
        match unavailability {
            Unavailability::CutOff => !needs_leader,
            // Only a blocked core keeps a member from passing keep-alives to its leader.
            Unavailability::Stalled(stall) => self == Self::Watch || stall == Stall::Core,
        }
    }

    /// The minimum time from opening a stream to redirecting it. It lets the member create the
    /// stream's watchers first.
    #[must_use]
    pub fn redirect_age_min(self) -> Duration {
        match self {
            Self::Watch => HOLD_MIN,
            Self::KeepAlive => Duration::ZERO,
        }
    }

    /// The longest hold of an open stream.
    #[must_use]
    pub fn hold_max(self) -> Duration {
        match self {
            Self::Watch => STREAM_HOLD_MAX,
            Self::KeepAlive => KEEP_ALIVE_HOLD_MAX,
        }
    }
}

/// Recognizes the attempts of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    checksum: u32,
    /// Distinguishes the equal requests of a polling client. `NEVER` without a deadline.
    deadline: Instant,
    is_stream: bool,
}

impl CallId {
    /// A call with one request. It is recognized on a new connection too, as its attempts are
    /// limited.
    #[must_use]
    pub fn of_request(host: &str, method: &str, message: &[u8], deadline: Instant) -> Self {
        let checksum = checksum_append(checksum(host.as_bytes()), method.as_bytes());
        Self { checksum: checksum_append(checksum, message), deadline, is_stream: false }
    }

    /// A stream of requests. Only its connection distinguishes it from those of other clients.
    #[must_use]
    pub fn of_stream(connection: u64, method: &str, deadline: Instant) -> Self {
        Self { checksum: checksum_seeded(connection, method.as_bytes()), deadline, is_stream: true }
    }
}

/// One arrival of a call that this member cannot serve, and that has had no effect.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    pub call: CallId,
    pub client: Client,
    /// Whether the call has asked for an error if there is no leader.
    pub needs_leader: bool,
    /// The time since the attempt has arrived.
    pub age: Duration,
    pub reason: Reason,
}

/// The end of an attempt, unless this member recovers before the given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The client gets the error that names the reason.
    Fail(Instant),
    /// The client gets the error that invites a retry on another member.
    Redirect(Redirect),
}

impl Decision {
    /// The time until which the attempt is held.
    #[must_use]
    pub fn at(self) -> Instant {
        match self {
            Self::Fail(at) | Self::Redirect(Redirect { at, .. }) => at,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    pub at: Instant,
    /// Whether the client may be behind one address, and [need a new connection].
    ///
    /// [need a new connection]: Redirector::admit_reconnect
    pub keeps_returning: bool,
}

#[derive(Clone, Copy, Debug)]
struct History {
    first_at: Instant,
    redirect_count: u32,
    expires_at: Instant,
}

/// The recent redirects of one member.
#[derive(Debug, Default)]
pub struct Redirector {
    calls: BTreeMap<CallId, History>,
    prune_at: Instant,
    /// The time of the first redirect since `calls` was last empty.
    outage_began_at: Instant,
    reconnect_at: Instant,
}

/// The time that a Go client's request waits before the core may reject it for lack of a leader.
/// Most requests end sooner, and so cost the core no further input.
#[must_use]
pub fn redirectable_after(request_timeout: Duration, is_cut_off: bool) -> Duration {
    if is_cut_off { Duration::ZERO } else { request_timeout / 50 }
}

impl Redirector {
    pub fn decide(&mut self, now: Instant, attempt: Attempt, timeout: Duration) -> Decision {
        let Attempt { call, client, needs_leader, age, reason } = attempt;
        let timeout_at = now + timeout.saturating_sub(age);
        let redirect = |at| Decision::Redirect(Redirect { at, keeps_returning: false });
        match (client, reason) {
            (_, Reason::NoLeader) if needs_leader => Decision::Fail(now),
            (Client::Go, _) => Decision::Redirect(self.redirect(now, call, timeout)),
            (Client::Other, Reason::NoLeader) => Decision::Fail(timeout_at),
            (Client::Other, Reason::Stalled) => redirect(timeout_at),
            (_, Reason::Stalled | Reason::DiskFull) => redirect(now),
            (_, Reason::NoLeader | Reason::NoState | Reason::AuditBlocked | Reason::Stopping) => {
                Decision::Fail(now)
            }
        }
    }

    /// Records a redirect of a Go client's call or open stream, and decides on its time.
    pub fn redirect(&mut self, now: Instant, call: CallId, timeout: Duration) -> Redirect {
        self.prune(now);
        // The additional quarter makes up for the attempts with shorter holds.
        let hold_max = if call.is_stream { STREAM_HOLD_MAX } else { timeout * 5 / 4 };
        let (call, History { first_at, redirect_count, expires_at }) = match self.find(now, call) {
            Some(known) => known,
            None if self.calls.len() >= CALL_COUNT_MAX => {
                return Redirect { at: now + hold_max, keeps_returning: false };
            }
            None => (call, History { first_at: now, redirect_count: 0, expires_at: now }),
        };
        let age = now.since(first_at);
        let hold = match redirect_count {
            0 => Duration::ZERO,
            // A longer hold would make the return to the next member look like a new call.
            1 => HOLD_MIN,
            _ if age < timeout => (age / 3).max(HOLD_MIN).min(hold_max),
            _ => age.max(HOLD_MIN).min(hold_max),
        };
        let return_time_max = match redirect_count {
            _ if call.is_stream => REOPEN_TIME_MAX,
            0 => FIRST_RETURN_TIME_MAX,
            _ => timeout * RETURN_REQUEST_TIMEOUTS_MAX,
        };
        let at = now + hold;
        let history = History {
            first_at,
            redirect_count: redirect_count.saturating_add(1),
            expires_at: expires_at.max(at + return_time_max).min(call.deadline),
        };
        self.calls.insert(call, history);
        Redirect { at, keeps_returning: redirect_count >= RECONNECT_RETURN_COUNT }
    }

    /// Keeps a stream's redirect history from expiring while a [`WatchSearch`] redirects it.
    /// Otherwise its holds would restart from zero.
    pub fn extend_history(&mut self, now: Instant, call: CallId) {
        if let Some((call, history)) = self.find(now, call) {
            let expires_at = history.expires_at.max(now + REOPEN_TIME_MAX).min(call.deadline);
            self.calls.insert(call, History { expires_at, ..history });
        }
    }

    /// Decides whether a client that keeps returning must replace its connection of this age.
    ///
    /// The caller must not ask if the other members cannot serve either: a load balancer would have
    /// no member for the new connection, and the client's backoff would outlast the outage.
    pub fn admit_reconnect(&mut self, now: Instant, connection_age: Duration) -> bool {
        // A client that reaches this member again does so at intervals that grow fourfold.
        let age_min = (now.since(self.outage_began_at) * 3 / 4).max(CONNECTION_AGE_MIN);
        let is_admitted =
            connection_age >= age_min && self.reconnect_at < now + RECONNECT_BURST_TIME;
        if is_admitted {
            self.reconnect_at = self.reconnect_at.max(now) + RECONNECT_INTERVAL;
        }
        is_admitted
    }

    fn find(&self, now: Instant, call: CallId) -> Option<(CallId, History)> {
        let tolerance = (Instant::ZERO + DEADLINE_TOLERANCE).0;
        let from = CallId { deadline: Instant(call.deadline.0.saturating_sub(tolerance)), ..call };
        let to = CallId { deadline: Instant(call.deadline.0.saturating_add(tolerance)), ..call };
        let found = self.calls.range(from..=to).find(|(_, history)| now < history.expires_at);
        found.map(|(call, history)| (*call, *history))
    }

    fn prune(&mut self, now: Instant) {
        if now >= self.prune_at {
            self.prune_at = now + PRUNE_INTERVAL;
            self.calls.retain(|_, history| now < history.expires_at);
        }
        if self.calls.is_empty() {
            self.outage_began_at = now;
        }
    }
}

#[cfg(test)]
mod tests;
