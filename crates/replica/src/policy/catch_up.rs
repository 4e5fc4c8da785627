//! Delays or rejects requests while a newly started server catches up.
//!
//! A server responds only after it has applied all earlier entries. If it is far behind, a write
//! would commit but time out, permission checks would use stale users, and watchers would see old
//! revisions. Other servers can respond immediately.
//!
//! Invariant: requests are rejected only if another server is leader, since otherwise no server
//! would do better.

use std::time::Duration;

use kvraft_base::Instant;

/// A server's catch-up progress since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CatchingUp {
    /// The server has not learned of any leader yet.
    #[default]
    Begun,
    /// The server has learned of a leader. Requests wait until this time, and are rejected from
    /// then on.
    Until(Instant),
    /// A linearizable read has succeeded, so the server has been up to date at least once.
    Done,
}

/// The decision on a request that needs the server's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The request is served.
    Serve,
    /// The request is checked again at this time, or when the server's catch-up state changes.
    Wait(Instant),
    /// The client should use another server.
    Reject,
}

impl CatchingUp {
    /// The delay before a failed linearizable read is retried.
    pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);

    /// Records that a leader is known.
    pub fn on_leader_known(&mut self, now: Instant, request_timeout: Duration) {
        if *self == Self::Begun {
            // Wait for only half of the timeout, so that a rejected client has time to try another
            // server.
            *self = Self::Until(now + request_timeout / 2);
        }
    }

    /// Decides whether to serve, delay or reject a request. `follows` returns whether another
    /// server is the leader.
    pub fn admit(self, now: Instant, follows: impl FnOnce() -> bool) -> Admission {
        let until = match self {
            Self::Begun => Instant::NEVER,
            Self::Until(until) => until,
            Self::Done => return Admission::Serve,
        };
        match follows() {
            false => Admission::Serve,
            true if now < until => Admission::Wait(until),
            true => Admission::Reject,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_rejects_half_a_timeout_after_the_first_leader() {
        let mut progress = CatchingUp::Begun;
        progress.on_leader_known(Instant(10), Duration::from_nanos(20));
        progress.on_leader_known(Instant(15), Duration::from_nanos(20));
        assert_eq!(progress.admit(Instant(19), || true), Admission::Wait(Instant(20)));
        assert_eq!(progress.admit(Instant(20), || true), Admission::Reject);
        assert_eq!(progress.admit(Instant(20), || false), Admission::Serve);
    }
}
