//! The payload of a ping: its send time, which the pong echoes (RFC 6455, section 5.5.3).
//!
//! On a link whose round trip exceeds the ping interval, several pings are in flight, so only the
//! payload matches a pong to its ping.

use std::time::Duration;

use bytes::Bytes;

/// Encodes the age of the connection.
pub(super) fn payload(age: Duration) -> Bytes {
    let micros = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
    Bytes::copy_from_slice(&micros.to_le_bytes())
}

/// The round-trip time of a pong that arrives at `age`, or `None` if it echoes no earlier ping.
pub(super) fn round_trip(pong: &[u8], age: Duration) -> Option<Duration> {
    age.checked_sub(Duration::from_micros(u64::from_le_bytes(pong.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_is_measured_from_the_echoed_ping() {
        let ms = Duration::from_millis;
        assert_eq!(round_trip(&payload(ms(100)), ms(550)), Some(ms(450)));
        assert_eq!(round_trip(&payload(ms(600)), ms(550)), None);
        assert_eq!(round_trip(b"", ms(550)), None);
    }
}
