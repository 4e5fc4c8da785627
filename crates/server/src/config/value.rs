//! The types of settings that are parsed from text. A restricted range gets a type of its own.

use std::time::Duration;

use kvraft_base::{
    Revision,
    units::{format_exact_millis, format_exact_size},
};
use kvraft_kv::Versions;
use kvraft_replica::{MemoryBudget, VersionHold, startup::START_REVISION_MAX};

use super::{SettingKind, memory::MemoryLimit, units};

/// A type that is written as text. `parse` accepts the text of every value that `to_toml` returns.
pub(super) trait Value: Sized {
    const KIND: SettingKind;

    /// Parses and validates a value. The error quotes `text`, and lists the valid forms.
    fn parse(text: &str) -> Result<Self, String>;

    fn to_toml(&self) -> toml::Value;
}

/// Formats a TOML value, without quotes if it is a string.
pub(super) fn text_of(value: toml::Value) -> String {
    match value {
        toml::Value::String(text) => text,
        toml::Value::Datetime(time) => time.to_string(),
        other => other.to_string(),
    }
}

impl Value for Duration {
    const KIND: SettingKind = SettingKind::Time;

    fn parse(text: &str) -> Result<Self, String> {
        units::parse_time(text).map_err(|error| error.to_string())
    }

    fn to_toml(&self) -> toml::Value {
        format_exact_millis(*self).into()
    }
}

impl Value for u64 {
    const KIND: SettingKind = SettingKind::Number;

    fn parse(text: &str) -> Result<Self, String> {
        units::parse_size(text).map_err(|error| error.to_string())
    }

    fn to_toml(&self) -> toml::Value {
        // TOML integers are signed.
        i64::try_from(*self).map_or_else(|_| self.to_string().into(), toml::Value::from)
    }
}

impl Value for String {
    const KIND: SettingKind = SettingKind::Text;

    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }

    fn to_toml(&self) -> toml::Value {
        self.clone().into()
    }
}

impl Value for bool {
    const KIND: SettingKind = SettingKind::Switch;

    fn parse(text: &str) -> Result<Self, String> {
        text.trim().parse().map_err(|_| format!("{text:?} is not true or false"))
    }

    fn to_toml(&self) -> toml::Value {
        (*self).into()
    }
}

/// A switch whose default depends on the situation.
impl Value for Option<bool> {
    const KIND: SettingKind = SettingKind::Switch;

    fn parse(text: &str) -> Result<Self, String> {
        match text.trim() {
            "auto" => Ok(None),
            other => {
                other.parse().map(Some).map_err(|_| format!("{text:?} is not true, false or auto"))
            }
        }
    }

    fn to_toml(&self) -> toml::Value {
        self.map_or_else(|| "auto".into(), toml::Value::from)
    }
}

impl Value for Option<Revision> {
    const KIND: SettingKind = SettingKind::Number;

    fn parse(text: &str) -> Result<Self, String> {
        match text.trim().parse() {
            Ok(0) => Ok(None),
            Ok(number @ 1..) if Revision(number) <= START_REVISION_MAX => {
                Ok(Some(Revision(number)))
            }
            _ => Err(format!("{text:?} is not a revision from 1 to {START_REVISION_MAX}, or 0")),
        }
    }

    fn to_toml(&self) -> toml::Value {
        self.map_or(0, |revision| revision.0).into()
    }
}

impl Value for VersionHold {
    const KIND: SettingKind = SettingKind::Number;

    /// Rejects a version above this build's, with which a typo would hold nothing.
    fn parse(text: &str) -> Result<Self, String> {
        let Versions { oldest, newest } = Versions::OF_BUILD;
        match text.trim().parse() {
            Ok(0) => Ok(Self::default()),
            number => number.ok().and_then(Self::at).ok_or_else(|| {
                format!(
                    "{text:?} is not a cluster version from {oldest} to {newest}: use the one \
                     that `kvraft status` shows, or 0 for no hold"
                )
            }),
        }
    }

    fn to_toml(&self) -> toml::Value {
        self.version().unwrap_or(0).into()
    }
}

impl Value for MemoryLimit {
    const KIND: SettingKind = SettingKind::Number;

    fn parse(text: &str) -> Result<Self, String> {
        match u64::parse(text)? {
            0 => Ok(Self(None)),
            size @ MemoryBudget::LIMIT_BYTES_MIN.. => Ok(Self(Some(size))),
            _ => Err(format!(
                "{text:?} is too little memory: use at least {}, or 0 for the limit of the \
                 container or machine",
                format_exact_size(MemoryBudget::LIMIT_BYTES_MIN)
            )),
        }
    }

    fn to_toml(&self) -> toml::Value {
        self.0.map_or_else(|| 0.into(), |size| format_exact_size(size).into())
    }
}
