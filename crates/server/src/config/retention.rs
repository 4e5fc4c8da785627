//! The auto-compaction retention setting: `8h` or `10000 revisions`.

use std::{fmt, str::FromStr, time::Duration};

use kvraft_base::units::format_exact_millis;

use super::{SettingKind, units, value::Value};

/// The amount of history that auto-compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keeps the revisions of this period.
    Time(Duration),
    /// Keeps this many revisions.
    Revisions(u64),
}

/// An invalid retention setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is neither a duration nor a number of revisions: expected 8h or \"10000 revisions\""
)]
pub struct RetentionError(String);

impl FromStr for Retention {
    type Err = RetentionError;

    fn from_str(text: &str) -> Result<Self, RetentionError> {
        let failed = || RetentionError(text.to_owned());
        let count = text.trim().strip_suffix("revisions").map(str::trim);
        if let Some(count) = count {
            let count = count.parse().ok().filter(|count| *count > 0);
            return count.map(Self::Revisions).ok_or_else(failed);
        }
        // A bare number is ambiguous: it could mean hours or milliseconds.
        let is_number = text.trim().parse::<u64>().is_ok();
        let time = units::parse_time(text).ok().filter(|time| !time.is_zero() && !is_number);
        time.map(Self::Time).ok_or_else(failed)
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Time(time) => f.write_str(&format_exact_millis(*time)),
            Self::Revisions(count) => write!(f, "{count} revisions"),
        }
    }
}

impl Value for Retention {
    const KIND: SettingKind = SettingKind::Other;

    fn parse(text: &str) -> Result<Self, String> {
        Self::from_str(text).map_err(|error| error.to_string())
    }

    fn to_toml(&self) -> toml::Value {
        self.to_string().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_revision_counts_round_trip() {
        for text in ["8h", "90m", "10000 revisions"] {
            assert_eq!(text.parse::<Retention>().map(|it| it.to_string()), Ok(text.to_owned()));
        }
        for text in ["", "0", "8", "0s", "0 revisions", "many revisions", "1 month"] {
            let error = text.parse::<Retention>().unwrap_err().to_string();
            assert!(error.contains("expected 8h"), "{error}");
        }
    }
}
