//! Parses durations and sizes: `100ms`, `3s`, `64MiB`, or a bare number of milliseconds or bytes.
//! Files and flags share this parser, so they accept the same values.

use std::{fmt::Display, time::Duration};

use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

/// An invalid duration or size. The message quotes the input and lists valid forms.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// An invalid duration.
    #[error("{0:?} is not a duration: expected 100ms, 3s, 2m, 1h or a number of milliseconds")]
    Time(String),
    /// An invalid size.
    #[error("{0:?} is not a size: expected 512KiB, 64MiB, 1GiB or a number of bytes")]
    Size(String),
}

/// Milliseconds in each unit of time.
const TIMES: [(&str, u64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("", 1)];

/// Bytes in each unit of size.
const SIZES: [(&str, u64); 5] =
    [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1), ("", 1)];

/// Reads `100ms`, `3s`, `2m`, `1h`; a bare number is milliseconds.
///
/// # Errors
/// [`UnitError::Time`].
pub fn parse_time(text: &str) -> Result<Duration, UnitError> {
    let milliseconds = parse(text, &TIMES).ok_or_else(|| UnitError::Time(text.to_owned()))?;
    Ok(Duration::from_millis(milliseconds))
}

/// Reads `512KiB`, `64MiB`, `1GiB`; a bare number is bytes.
///
/// # Errors
/// [`UnitError::Size`].
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    parse(text, &SIZES).ok_or_else(|| UnitError::Size(text.to_owned()))
}

/// Parses digits followed by one of `units`. Returns `None` for invalid input or on overflow.
fn parse(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let at = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(at);
    let (_, factor) = units.iter().find(|(name, _)| *name == unit.trim())?;
    digits.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Formats `number` with the largest unit that represents it exactly.
fn print(number: u64, units: &[(&str, u64)]) -> String {
    let fitting = units.iter().filter(|(name, factor)| {
        !name.is_empty() && number.is_multiple_of(*factor) && (number != 0 || *factor == 1)
    });
    let (name, factor) = fitting.max_by_key(|(_, factor)| factor).unwrap_or(&("", 1));
    format!("{}{name}", number / factor)
}

/// Formats a duration for [`parse_time`].
pub(super) fn time_text(time: Duration) -> String {
    print(u64::try_from(time.as_millis()).unwrap_or(u64::MAX), &TIMES)
}

/// Deserializes a string or a number with one parser.
pub(super) fn deserialize_text<'de, D: Deserializer<'de>, T, E: Display>(
    from: D,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, D::Error> {
    parse(&text_of(toml::Value::deserialize(from)?)).map_err(D::Error::custom)
}

pub(super) fn size_text(size: u64) -> String {
    print(size, &SIZES)
}

/// Formats a TOML value, without quotes if it is a string.
pub(super) fn text_of(value: toml::Value) -> String {
    match value {
        toml::Value::String(text) => text,
        toml::Value::Datetime(time) => time.to_string(),
        other => other.to_string(),
    }
}

/// For `#[serde(with)]`: a time.
pub(super) mod time {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(time: &Duration, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&time_text(*time))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        deserialize_text(from, parse_time)
    }
}

/// For `#[serde(with)]`: an optional time.
pub(super) mod time_option {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        time: &Option<Duration>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        match time {
            Some(time) => time::serialize(time, out),
            None => out.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        time::deserialize(from).map(Some)
    }
}

/// For `#[serde(with)]`: a size in bytes.
pub(super) mod size {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(size: &u64, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&print(*size, &SIZES))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        deserialize_text(from, parse_size)
    }
}

/// Parses a size, or `off` as 0.
///
/// # Errors
/// [`UnitError::Size`].
pub fn parse_size_or_off(text: &str) -> Result<u64, UnitError> {
    if text.trim() == "off" { Ok(0) } else { parse_size(text) }
}

/// For `#[serde(with)]`: a size in bytes; 0 is written as `off`.
pub(super) mod size_or_off {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(size: &u64, out: S) -> Result<S::Ok, S::Error> {
        if *size == 0 { out.serialize_str("off") } else { size::serialize(size, out) }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        deserialize_text(from, parse_size_or_off)
    }
}

#[cfg(test)]
mod tests {
    use super::{SIZES, TIMES, parse_size, parse_time, print};

    #[test]
    fn times_are_read_in_every_unit() {
        let milliseconds = |text| parse_time(text).map(|time| time.as_millis());
        for (text, expected) in
            [("100ms", 100), ("3s", 3_000), ("2m", 120_000), ("1h", 3_600_000), ("250", 250)]
        {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        for text in
            ["", "s", "-1", "1.5s", "3 parsecs", "99999999999999999999", "9999999999999999h"]
        {
            let error = parse_time(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")), "{error}");
        }
    }

    #[test]
    fn sizes_are_read_in_every_unit() {
        for (text, expected) in [("4096", 4096), ("4KiB", 4096), ("64 MiB", 64 << 20), ("7B", 7)] {
            assert_eq!(parse_size(text), Ok(expected), "{text}");
        }
        assert!(parse_size("64MB").unwrap_err().to_string().contains("\"64MB\""));
    }

    #[test]
    fn formatted_values_round_trip() {
        for number in [0, 1, 999, 1_000, 1_500, 60_000, 7_200_000] {
            let time = parse_time(&print(number, &TIMES)).unwrap();
            assert_eq!(time.as_millis(), u128::from(number));
            assert_eq!(parse_size(&print(number << 10, &SIZES)), Ok(number << 10));
        }
        assert_eq!((print(100, &TIMES), print(64 << 20, &SIZES)), ("100ms".into(), "64MiB".into()));
    }
}
