//! Durations and sizes in settings: those of [`kvraft_base::units`], or a bare number of
//! milliseconds. Files and flags share these parsers, so they accept the same values.

use std::{fmt::Display, time::Duration};

use kvraft_base::units::{self, SizeError, format_exact_millis, format_exact_size};
use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

/// An invalid duration or size. The message quotes the input and lists valid forms.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// An invalid duration.
    #[error("{0:?} is not a duration: expected 100ms, 2.5s, 1h30m, 7d or a number of milliseconds")]
    Time(String),
    /// An invalid or ambiguous size.
    #[error("{0:?} {reason}", reason = size_error(.0))]
    Size(String),
}

/// Finds the reason again, because [`UnitError`] has no field for it.
fn size_error(text: &str) -> SizeError {
    units::parse_size(text).err().unwrap_or(SizeError::Invalid)
}

/// Reads `100ms`, `2.5s`, `1h30m`, `7d`; a bare number is milliseconds. The result is rounded up to
/// milliseconds, so that a short time does not become 0, which disables many settings.
///
/// # Errors
/// [`UnitError::Time`].
pub fn parse_time(text: &str) -> Result<Duration, UnitError> {
    let millis = if text.trim().bytes().all(|byte| byte.is_ascii_digit()) {
        text.trim().parse().ok()
    } else {
        let time = units::parse_duration(text);
        time.and_then(|time| u64::try_from(time.as_nanos().div_ceil(1_000_000)).ok())
    };
    millis.map(Duration::from_millis).ok_or_else(|| UnitError::Time(text.to_owned()))
}

/// Reads `512KiB`, `128Mi`, `1.5GiB`, `2MB`; a bare number is bytes.
///
/// # Errors
/// [`UnitError::Size`].
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    units::parse_size(text).map_err(|_| UnitError::Size(text.to_owned()))
}

/// Deserializes a string or a number with one parser.
pub(super) fn deserialize_text<'de, D: Deserializer<'de>, T, E: Display>(
    from: D,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, D::Error> {
    parse(&text_of(toml::Value::deserialize(from)?)).map_err(D::Error::custom)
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
        out.serialize_str(&format_exact_millis(*time))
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
        out.serialize_str(&format_exact_size(*size))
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
    use super::{parse_size, parse_time};

    #[test]
    fn times_are_read_in_every_unit() {
        let milliseconds = |text| parse_time(text).map(|time| time.as_millis());
        for (text, expected) in
            [("100ms", 100), ("3s", 3_000), ("2m", 120_000), ("1h", 3_600_000), ("250", 250)]
        {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        for text in ["", "s", "-1", "1.5", "3 parsecs", "99999999999999999999", "9999999999999999h"]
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
        assert!(parse_size("64M").unwrap_err().to_string().contains("\"64M\" is ambiguous"));
    }
}
