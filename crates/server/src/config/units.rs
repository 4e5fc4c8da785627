//! Durations and sizes in settings: those of [`kvraft_base::units`], or a bare number of
//! milliseconds. Files and flags share these parsers, so they accept the same values.

use std::time::Duration;

use kvraft_base::units::{self, SizeError};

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

/// Parses a size, or `off` as 0.
///
/// # Errors
/// [`UnitError::Size`].
pub(super) fn parse_size_or_off(text: &str) -> Result<u64, UnitError> {
    if text.trim() == "off" { Ok(0) } else { parse_size(text) }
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
