//! Decides how long an [unavailable](crate::Unavailability) server holds a client before it sends
//! the client away.
//!
//! A client may have no other endpoint, and all members may be unavailable. Without a hold, it would
//! then spin, and give up long before its timeout.

use std::time::Duration;

use kvraft_base::Instant;

use crate::lanes::node::Stall;

/// etcd's Go client makes 100 attempts. Half of them must outlast the request timeout.
const ATTEMPT_COUNT: u32 = 50;

/// A full disk usually outlasts any timeout, so a long hold would only delay the clients that have
/// other endpoints. A client with one endpoint gives up after about 5 s with the default timeout.
const FULL_DISK_DIVISOR: u32 = 5;

/// The hold of a keep-alive stream uses up the TTL of its leases.
const KEEP_ALIVE_DIVISOR: u32 = 5;

/// A stream that opens this soon after another of its connection was ended is its replacement.
const REOPEN_TIME_MAX: Duration = Duration::from_secs(2);

const STREAM_HOLD_MAX: Duration = Duration::from_secs(60);

/// The usual time between the arrival of a request and its refusal.
#[must_use]
pub fn request_hold(request_timeout: Duration) -> Duration {
    request_timeout / ATTEMPT_COUNT
}

/// The hold of a call that etcd's Go client repeats, and that arrives during `stall`.
#[must_use]
pub fn retried_request_hold(request_timeout: Duration, stall: Option<Stall>) -> Duration {
    let hold = request_hold(request_timeout);
    if stall == Some(Stall::DiskFull) { hold / FULL_DISK_DIVISOR } else { hold }
}

/// The hold of a keep-alive stream that a leaderless server redirects. The Go client's
/// `KeepAliveOnce` repeats such a stream without a pause.
#[must_use]
pub fn redirected_keep_alive_hold(request_timeout: Duration) -> Duration {
    request_hold(request_timeout) / KEEP_ALIVE_DIVISOR
}

/// The last stream of a client connection that the server has ended, to move it.
#[derive(Clone, Copy, Debug)]
pub struct MovedStream {
    pub ended_at: Instant,
    pub hold: Duration,
}

/// The shortest life of a stream that opens `now`. It grows while a client keeps returning, because
/// each new stream can cost a login. It grows slowly, because a client with other endpoints can
/// return several times by chance.
#[must_use]
pub fn stream_hold(request_timeout: Duration, now: Instant, last: Option<MovedStream>) -> Duration {
    match last {
        Some(last) if now.since(last.ended_at) < REOPEN_TIME_MAX => {
            (last.hold * 4 / 3).min(STREAM_HOLD_MAX)
        }
        _ => request_hold(request_timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_shortens_the_hold_of_a_retried_request() {
        let hold_ms = |stall| retried_request_hold(Duration::from_secs(5), stall).as_millis();
        assert_eq!(
            [None, Some(Stall::Journal), Some(Stall::DiskFull)].map(hold_ms),
            [100, 100, 20]
        );
    }

    #[test]
    fn hold_grows_only_while_a_client_returns_at_once() {
        let timeout = Duration::from_secs(5);
        let last = Some(MovedStream { ended_at: Instant::ZERO, hold: Duration::from_secs(3) });
        let hold_at =
            |seconds| stream_hold(timeout, Instant::ZERO + Duration::from_secs(seconds), last);
        assert_eq!(hold_at(1), Duration::from_secs(4));
        assert_eq!(hold_at(3), Duration::from_millis(100));
    }

    #[test]
    fn seven_returns_by_chance_cost_less_than_three_seconds() {
        let mut now = Instant::ZERO;
        let mut last = None;
        for _ in 0..7 {
            let hold = stream_hold(Duration::from_secs(7), now, last);
            now = now + hold;
            last = Some(MovedStream { ended_at: now, hold });
        }
        assert!(now < Instant::ZERO + Duration::from_secs(3), "{now:?}");
    }
}
