//! The types that an option can have. An option with a restricted range gets a type of its own.

use std::time::Duration;

use kvraft_base::{
    Revision,
    units::{format_exact_millis, format_exact_size},
};
use kvraft_kv::Versions;
use kvraft_replica::{MemoryBudget, VersionHold, startup::START_REVISION_MAX};
use serde::{Deserialize as _, Deserializer, de::Error as _};

use crate::config::{memory::MemoryLimit, units};

/// The type of an option's value, which determines the syntax of its etcd flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OptionKind {
    /// A duration, such as `30s`.
    Time,
    /// A count, or a size such as `64MiB`.
    Number,
    /// `true` or `false`.
    Switch,
    /// Any text, such as a path.
    Text,
}

/// The type of an option. `parse` accepts the text of every value that `to_toml` returns.
pub(super) trait Value: Sized {
    const KIND: OptionKind;
    const IS_LIST: bool = false;

    /// Parses and validates a value. The error quotes `text`, and lists the valid forms.
    fn parse(text: &str) -> Result<Self, String>;

    fn to_toml(&self) -> toml::Value;
}

/// For `#[serde(deserialize_with)]`.
pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Value>(from: D) -> Result<T, D::Error> {
    let value = toml::Value::deserialize(from)?;
    check_type(&value, T::KIND, T::IS_LIST).map_err(D::Error::custom)?;
    T::parse(&units::text_of(value)).map_err(D::Error::custom)
}

/// Rejects a boolean, list or table for a text option. Other options rely on their parsers.
pub(super) fn check_type(
    value: &toml::Value,
    kind: OptionKind,
    is_list: bool,
) -> Result<(), String> {
    let found = match value {
        _ if kind != OptionKind::Text => return Ok(()),
        toml::Value::Boolean(_) => "a boolean",
        toml::Value::Array(_) if !is_list => "a list",
        toml::Value::Table(_) => "a table",
        _ => return Ok(()),
    };
    Err(format!("expected text, but found {found}: use a quoted string, or \"\" for none"))
}

impl Value for Duration {
    const KIND: OptionKind = OptionKind::Time;

    fn parse(text: &str) -> Result<Self, String> {
        units::parse_time(text).map_err(|error| error.to_string())
    }

    fn to_toml(&self) -> toml::Value {
        format_exact_millis(*self).into()
    }
}

impl Value for u64 {
    const KIND: OptionKind = OptionKind::Number;

    fn parse(text: &str) -> Result<Self, String> {
        units::parse_size(text).map_err(|error| error.to_string())
    }

    fn to_toml(&self) -> toml::Value {
        // TOML integers are signed.
        i64::try_from(*self).map_or_else(|_| self.to_string().into(), toml::Value::from)
    }
}

impl Value for String {
    const KIND: OptionKind = OptionKind::Text;

    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }

    fn to_toml(&self) -> toml::Value {
        self.clone().into()
    }
}

impl Value for bool {
    const KIND: OptionKind = OptionKind::Switch;

    fn parse(text: &str) -> Result<Self, String> {
        text.trim().parse().map_err(|_| format!("{text:?} is not true or false"))
    }

    fn to_toml(&self) -> toml::Value {
        (*self).into()
    }
}

/// A switch whose default depends on the situation.
impl Value for Option<bool> {
    const KIND: OptionKind = OptionKind::Switch;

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
    const KIND: OptionKind = OptionKind::Number;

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
    const KIND: OptionKind = OptionKind::Number;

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
    const KIND: OptionKind = OptionKind::Number;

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
