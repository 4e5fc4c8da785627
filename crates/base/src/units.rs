//! Durations and sizes as text, for flags, settings, plans and output.
//!
//! Invariants:
//! - text that Go's `time.ParseDuration` or a Kubernetes quantity also accepts has the same value;
//! - the parsers accept the output of every formatter;
//! - the exact formatters use only spellings that all releases accept, so that an older build can
//!   read a printed configuration.
//!
//! A duration without a unit means something different in each place, so callers handle it.

#[cfg(test)]
mod tests;

use std::time::Duration;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLISECOND;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The units for each power of 1024, and of 1000.
const BINARY_UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const DECIMAL_UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];

/// An invalid size. The message continues a sentence that starts with the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// The text is malformed, negative or too large.
    #[error("is not a size: expected 512KiB, 128Mi, 1.5GiB, 2MB or a number of bytes")]
    Invalid,
    /// Programs disagree about the unit: `128M` is decimal in Kubernetes, and binary in Docker.
    #[error("is ambiguous: use {binary} for powers of 1024, or {decimal} for powers of 1000")]
    Ambiguous {
        /// The number with the binary unit.
        binary: String,
        /// The number with the decimal unit.
        decimal: String,
    },
}

/// Parses a duration such as `1m30s`, `2.5s`, `30d` or `5 min`. Only `0` needs no unit. As in Go, a
/// fraction of a nanosecond is dropped. Returns `None` for malformed or negative input.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let nanos = parse_nanos(text)?.floor;
    (nanos <= Duration::MAX.as_nanos()).then(|| Duration::from_nanos_u128(nanos))
}

/// Parses a duration into nanoseconds, like [`parse_duration`], but never rounds.
///
/// # Errors
/// A message that ends with `text`.
pub fn parse_exact_nanos(text: &str) -> Result<u64, String> {
    let invalid = || format!("not a time such as 1.250s or 500ms: {text}");
    let nanos = parse_nanos(text).ok_or_else(invalid)?;
    if nanos.has_fraction {
        return Err(format!("not a whole number of nanoseconds: {text}"));
    }
    u64::try_from(nanos.floor).map_err(|_| invalid())
}

fn parse_nanos(text: &str) -> Option<Amount> {
    let mut rest = without_plus(text);
    let mut sum = Amount { floor: 0, has_fraction: false };
    if rest == "0" {
        return Some(sum);
    }
    loop {
        let (number, after) = split_number(rest);
        let (unit, after) = after.split_at(after.find(is_in_number).unwrap_or(after.len()));
        let term = multiply(number, nanos_per(unit.trim())?)?;
        sum.floor = sum.floor.checked_add(term.floor)?;
        sum.has_fraction |= term.has_fraction;
        if after.is_empty() {
            return Some(sum);
        }
        rest = after;
    }
}

fn nanos_per(unit: &str) -> Option<u64> {
    Some(match unit {
        "ns" => 1,
        // The micro sign and the Greek letter look the same.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => MILLISECOND,
        "s" | "second" | "seconds" => SECOND,
        "m" | "min" | "minute" | "minutes" => MINUTE,
        "h" | "hour" | "hours" => HOUR,
        "d" | "day" | "days" => DAY,
        "w" | "week" | "weeks" => 7 * DAY,
        _ => return None,
    })
}

/// Parses a size such as `4096`, `128Mi`, `1.5 GiB`, `2MB` or `1e9` into bytes. As in Kubernetes,
/// the result is rounded up.
///
/// # Errors
/// [`SizeError`].
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let (number, unit) = split_number(without_plus(text));
    let unit = unit.trim_start();
    let Some(factor) = bytes_per(unit) else {
        return Err(find_ambiguity(number, unit).unwrap_or(SizeError::Invalid));
    };
    let size = multiply(number, factor).ok_or(SizeError::Invalid)?;
    // `1.5` lacks its unit, and must not become a limit of two bytes.
    if factor == 1 && size.has_fraction {
        return Err(SizeError::Invalid);
    }
    let bytes = size.floor.saturating_add(size.has_fraction.into());
    u64::try_from(bytes).map_err(|_| SizeError::Invalid)
}

fn bytes_per(unit: &str) -> Option<u64> {
    if matches!(unit, "" | "byte" | "bytes") {
        return Some(1);
    }
    for (power, (binary, decimal)) in (0..).zip(BINARY_UNITS.into_iter().zip(DECIMAL_UNITS)) {
        if unit == binary || Some(unit) == binary.strip_suffix('B') {
            return Some(1024_u64.pow(power));
        }
        if unit == decimal {
            return Some(1000_u64.pow(power));
        }
    }
    let exponent = unit.strip_prefix(['e', 'E'])?.parse().ok()?;
    10_u64.checked_pow(exponent)
}

/// Recognizes units such as `M`, `m`, `mb` and `KB` after a valid number.
fn find_ambiguity(number: &str, unit: &str) -> Option<SizeError> {
    multiply(number, 1)?;
    let prefix = unit.strip_suffix(['B', 'b']).unwrap_or(unit);
    let unit = format!("{prefix}B");
    let mut pairs = BINARY_UNITS.into_iter().zip(DECIMAL_UNITS).skip(1);
    let (binary, decimal) = pairs.find(|(_, decimal)| decimal.eq_ignore_ascii_case(&unit))?;
    Some(SizeError::Ambiguous {
        binary: format!("{number}{binary}"),
        decimal: format!("{number}{decimal}"),
    })
}

/// A number of nanoseconds or bytes before rounding.
struct Amount {
    floor: u128,
    has_fraction: bool,
}

/// Multiplies a decimal such as `1.5`, `.5` or `5.` by `factor`, exactly for any number of digits.
fn multiply(number: &str, factor: u64) -> Option<Amount> {
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let whole: u128 =
        if whole.is_empty() && !decimals.is_empty() { 0 } else { whole.parse().ok()? };
    let factor = u128::from(factor);
    // Long multiplication from the last digit, in which `carry < factor`.
    let mut carry = 0;
    let mut has_fraction = false;
    for digit in decimals.chars().rev() {
        let product: u128 = u128::from(digit.to_digit(10)?) * factor + carry;
        has_fraction |= !product.is_multiple_of(10);
        carry = product / 10;
    }
    let floor = whole.checked_mul(factor)?.checked_add(carry)?;
    Some(Amount { floor, has_fraction })
}

fn without_plus(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix('+').unwrap_or(text)
}

fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|letter| !is_in_number(letter)).unwrap_or(text.len()))
}

fn is_in_number(letter: char) -> bool {
    letter.is_ascii_digit() || letter == '.'
}

/// Formats whole milliseconds for a setting or flag: `1500ms`, `90s`, `168h`.
#[must_use]
pub fn format_exact_millis(time: Duration) -> String {
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    format_exact(millis, &[("h", 3_600_000), ("m", 60_000), ("s", 1_000)], "ms")
}

/// Formats a size for a setting or flag: `1536KiB`, `64MiB`.
#[must_use]
pub fn format_exact_size(bytes: u64) -> String {
    format_exact(bytes, &[("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)], "B")
}

fn format_exact(number: u64, multiples: &[(&str, u64)], base_unit: &str) -> String {
    match multiples.iter().find(|(_, factor)| number > 0 && number.is_multiple_of(*factor)) {
        Some((unit, factor)) => format!("{}{unit}", number / factor),
        None => format!("{number}{base_unit}"),
    }
}

/// Formats a time for a plan, with at least three decimals and no more than needed: `1.250s`.
#[must_use]
pub fn format_exact_seconds(time: Duration) -> String {
    let decimals = format!("{:09}", time.subsec_nanos());
    let used = decimals.trim_end_matches('0').len().max(3);
    format!("{}.{}s", time.as_secs(), &decimals[..used])
}

/// Formats a duration for display, rounded down: `90 s`, `5 min`, `3 days`.
#[must_use]
pub fn format_age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Formats a size for display, in the binary units of the settings: `9 B`, `1.3 MiB`, `64 MiB`.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    let power = bytes.max(1).ilog(1024);
    let unit = BINARY_UNITS[power as usize];
    let tenths = divide_rounded(10 * u128::from(bytes), 1024_u128.pow(power));
    match tenths % 10 {
        0 => format!("{} {unit}", tenths / 10),
        decimal => format!("{}.{decimal} {unit}", tenths / 10),
    }
}

/// Formats a size for output that must match etcdctl's: `20 kB`, `1.5 MB`.
#[must_use]
pub fn format_etcdctl_size(bytes: u64) -> String {
    let bytes = u128::from(bytes);
    let mut factor = 1;
    let mut power = 0;
    while divide_rounded(bytes, factor) >= 1000 {
        factor *= 1000;
        power += 1;
    }
    let unit = DECIMAL_UNITS[power];
    let tenths = divide_rounded(10 * bytes, factor);
    if power > 0 && tenths < 100 {
        return format!("{}.{} {unit}", tenths / 10, tenths % 10);
    }
    format!("{} {unit}", divide_rounded(bytes, factor))
}

fn divide_rounded(number: u128, divisor: u128) -> u128 {
    (number + divisor / 2) / divisor
}
