//! Decides how long an [unavailable](crate::Unavailability) server holds a client before it sends
//! the client away.
//!
//! A client may have no other endpoint, and all members may be unavailable. Without a hold, it would
//! then spin, and give up long before its timeout.

use std::time::Duration;

/// etcd's Go client makes 100 attempts. Half of them must outlast the request timeout.
const ATTEMPT_COUNT: u32 = 50;

/// A stream is held for this fraction of the outage so far.
const OUTAGE_DIVISOR: u32 = 4;

const STREAM_HOLD_MAX: Duration = Duration::from_secs(1);

/// The shortest time between the arrival of a request and its refusal.
#[must_use]
pub fn request_hold(request_timeout: Duration) -> Duration {
    request_timeout / ATTEMPT_COUNT
}

/// The shortest life of a stream that opens `outage` after the server became unavailable. It grows,
/// because each new stream can cost a login, while a client with other endpoints leaves early.
#[must_use]
pub fn stream_hold(request_timeout: Duration, outage: Duration) -> Duration {
    request_hold(request_timeout).max(outage / OUTAGE_DIVISOR).min(STREAM_HOLD_MAX)
}
