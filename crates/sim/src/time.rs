//! The text form of times in plans and settings.

use std::time::Duration;

/// Seconds with at least three decimals and no more than needed.
pub(crate) fn seconds(time: Duration) -> String {
    let decimals = format!("{:09}", time.subsec_nanos());
    let used = decimals.trim_end_matches('0').len().max(3);
    format!("{}.{}s", time.as_secs(), &decimals[..used])
}

/// Parses a number with a unit, such as `1.250s` or `500ms`, into nanoseconds. Never rounds.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    let wrong = || format!("not a time such as 1.250s or 500ms: {text}");
    let unit = text.trim_start_matches(|it: char| it.is_ascii_digit() || it == '.');
    let number = &text[..text.len() - unit.len()];
    let unit_ns: u128 = match unit {
        "ns" => 1,
        "us" | "µs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        _ => return Err(wrong()),
    };
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{decimals}").parse().map_err(|_| wrong())?;
    let scale = u32::try_from(decimals.len()).ok().and_then(|count| 10_u128.checked_pow(count));
    let (scaled, scale) = digits.checked_mul(unit_ns).zip(scale).ok_or_else(wrong)?;
    if !scaled.is_multiple_of(scale) {
        return Err(format!("not a whole number of nanoseconds: {text}"));
    }
    u64::try_from(scaled / scale).map_err(|_| wrong())
}
