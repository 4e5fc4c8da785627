//! The ways in which the value of a setting is read from TOML and written to it.

use std::{marker::PhantomData, net::SocketAddr};

use kvraft_base::units::format_exact_size;
use serde::{
    Deserialize as _, Deserializer, Serialize,
    de::{DeserializeOwned, Error as _},
};

use super::{
    LISTEN_OFF, SettingKind, listen_address, parse_listen_address,
    units::parse_size_or_off,
    value::{Value, text_of},
};

/// The TOML form of a `T`. `read` accepts everything that `write` returns.
pub(super) trait Format<T> {
    const KIND: SettingKind = SettingKind::Other;
    /// Whether a printed configuration sets the key even if it has its default.
    const PRINTS_DEFAULT: bool = true;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<T, D::Error>;

    /// Returns `None` if the setting is unset.
    fn write(value: &T) -> Option<toml::Value>;
}

/// The type's own serde form.
pub(super) struct Plain;

impl<T: Serialize + DeserializeOwned> Format<T> for Plain {
    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        T::deserialize(from)
    }

    fn write(value: &T) -> Option<toml::Value> {
        Some(toml::Value::try_from(value).expect("paths are checked to be UTF-8"))
    }
}

/// A TOML boolean.
pub(super) struct Switch;

impl Format<bool> for Switch {
    const KIND: SettingKind = SettingKind::Switch;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
        bool::deserialize(from)
    }

    fn write(value: &bool) -> Option<toml::Value> {
        Some((*value).into())
    }
}

/// The text of a [`Value`]. Numbers and booleans need no quotes.
pub(super) struct Parsed;

impl<T: Value> Format<T> for Parsed {
    const KIND: SettingKind = T::KIND;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        let value = toml::Value::deserialize(from)?;
        // Any text is valid for these kinds, so their parsers would not notice a wrong type.
        let found = match (T::KIND, &value) {
            (SettingKind::Text | SettingKind::TextList, toml::Value::Boolean(_)) => "a boolean",
            (SettingKind::Text | SettingKind::TextList, toml::Value::Table(_)) => "a table",
            (SettingKind::Text, toml::Value::Array(_)) => "a list",
            _ => return T::parse(&text_of(value)).map_err(D::Error::custom),
        };
        Err(D::Error::custom(format!(
            "expected text, but found {found}: use a quoted string, or \"\" for none"
        )))
    }

    fn write(value: &T) -> Option<toml::Value> {
        Some(value.to_toml())
    }
}

/// A size in bytes, with a unit.
pub(super) struct Size;

impl Format<u64> for Size {
    const KIND: SettingKind = SettingKind::Number;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        Parsed::read(from)
    }

    fn write(size: &u64) -> Option<toml::Value> {
        Some(format_exact_size(*size).into())
    }
}

/// A [`Size`], or `off` for 0.
pub(super) struct SizeOrOff;

impl Format<u64> for SizeOrOff {
    const KIND: SettingKind = SettingKind::Number;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        parse_size_or_off(&text_of(toml::Value::deserialize(from)?)).map_err(D::Error::custom)
    }

    fn write(size: &u64) -> Option<toml::Value> {
        if *size == 0 { Some("off".into()) } else { Size::write(size) }
    }
}

/// A positive id. TOML integers are signed, so an id from 2^63 on, which only etcd assigns, is a
/// hexadecimal string.
pub(super) struct Id;

impl Format<Option<u64>> for Id {
    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        let id = match toml::Value::deserialize(from)? {
            toml::Value::Integer(id) => u64::try_from(id).ok(),
            toml::Value::String(text) => {
                text.strip_prefix("0x").and_then(|digits| u64::from_str_radix(digits, 16).ok())
            }
            _ => None,
        };
        let invalid = || D::Error::custom("an id must be a positive number");
        id.filter(|id| *id != 0).map(Some).ok_or_else(invalid)
    }

    fn write(id: &Option<u64>) -> Option<toml::Value> {
        id.map(|id| i64::try_from(id).map_or_else(|_| format!("{id:#x}").into(), toml::Value::from))
    }
}

/// A listen address, or a list of them. Host names are resolved.
pub(super) struct Listen;

impl Format<SocketAddr> for Listen {
    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
        listen_address(from)
    }

    fn write(address: &SocketAddr) -> Option<toml::Value> {
        Plain::write(address)
    }
}

impl Format<Vec<SocketAddr>> for Listen {
    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SocketAddr>, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        texts.iter().map(|text| parse_listen_address(text).map_err(D::Error::custom)).collect()
    }

    fn write(addresses: &Vec<SocketAddr>) -> Option<toml::Value> {
        Plain::write(addresses)
    }
}

/// A listen address, or `off` for [`LISTEN_OFF`].
pub(super) struct ListenOrOff;

impl Format<SocketAddr> for ListenOrOff {
    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
        match String::deserialize(from)?.as_str() {
            "off" => Ok(LISTEN_OFF),
            text => parse_listen_address(text).map_err(D::Error::custom),
        }
    }

    fn write(address: &SocketAddr) -> Option<toml::Value> {
        if *address == LISTEN_OFF { Some("off".into()) } else { Plain::write(address) }
    }
}

/// The format `F`, for a setting that may be unset.
pub(super) struct Optional<F>(PhantomData<F>);

impl<T, F: Format<T>> Format<Option<T>> for Optional<F> {
    const KIND: SettingKind = F::KIND;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
        F::read(from).map(Some)
    }

    fn write(value: &Option<T>) -> Option<toml::Value> {
        value.as_ref().and_then(F::write)
    }
}

/// The format `F`, for a setting whose default is printed only as a comment. A release that lacks
/// the key can then still read the file.
pub(super) struct Sparse<F>(PhantomData<F>);

impl<T, F: Format<T>> Format<T> for Sparse<F> {
    const KIND: SettingKind = F::KIND;
    const PRINTS_DEFAULT: bool = false;

    fn read<'de, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        F::read(from)
    }

    fn write(value: &T) -> Option<toml::Value> {
        F::write(value)
    }
}
