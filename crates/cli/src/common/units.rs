//! The rules of flags on top of [`kvraft_base::units`]: zero, and numbers without a unit.

use std::time::Duration;

const NOT_POSITIVE: &str = "must be greater than zero";

/// Parses a nonzero duration, rounded up to milliseconds. Unlike the server, and like etcdctl, it
/// requires a unit, because `5` could mean seconds or milliseconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("{text:?} has no unit: use {text}s or {text}ms"));
    }
    let time = parse_duration_or_zero(text)?;
    if time.is_zero() { Err(NOT_POSITIVE.to_owned()) } else { Ok(time) }
}

fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    kvraft_server::parse_time(text)
        .map_err(|_| format!("{text:?} is not a duration: expected 500ms, 2.5s, 1h30m or 7d"))
}

/// Parses a number of seconds, or a duration, which is rounded up.
pub(crate) fn parse_seconds(text: &str) -> Result<u64, String> {
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    Ok(u64::try_from(parse_duration_or_zero(text)?.as_millis().div_ceil(1_000)).unwrap_or(u64::MAX))
}

/// Like [`parse_seconds`], for `1..=MAX`.
pub(crate) fn parse_seconds_up_to<const MAX: u64>(text: &str) -> Result<u64, String> {
    if text.parse::<i64>().is_ok_and(|seconds| seconds < 0) {
        return Err(NOT_POSITIVE.to_owned());
    }
    match parse_seconds(text)? {
        0 => Err(NOT_POSITIVE.to_owned()),
        seconds if seconds > MAX => Err(format!("must be at most {MAX} seconds")),
        seconds => Ok(seconds),
    }
}

/// Parses a lease TTL into seconds: a bare number, as in etcdctl, or a duration with a unit.
pub(crate) fn parse_ttl(text: &str) -> Result<i64, String> {
    parse_seconds_up_to::<{ i64::MAX.unsigned_abs() }>(text).map(u64::cast_signed)
}

/// Parses the size of something that is held in memory.
pub(crate) fn parse_memory_size(text: &str) -> anyhow::Result<usize> {
    Ok(kvraft_server::parse_size(text)?.try_into()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit_and_are_nonzero() {
        for (text, millis) in [("1500ms", 1_500), ("2.5s", 2_500), ("1m30s", 90_000), ("1ns", 1)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
        }
        assert_eq!(parse_duration("20").unwrap_err(), "\"20\" has no unit: use 20s or 20ms");
        for bad in ["", "s", "0s", "+5", "1.5", "-1s", "99999999999999999999s"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ttls_are_positive_seconds() {
        assert_eq!(["90", "1m30s", "89.1s"].map(parse_ttl), [Ok(90), Ok(90), Ok(90)]);
        for bad in ["0", "0s", "-1", "9223372036854775808"] {
            assert!(parse_ttl(bad).is_err(), "{bad}");
        }
    }
}
