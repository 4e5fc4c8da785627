//! The text form of a run's settings: `set network-loss 20000`.
//!
//! A configuration declares its settings with [`settings!`]: their names, fields, defaults and
//! allowed values.

use std::time::Duration;

use kvraft_replica::OpenOptions;

use crate::time::{parse_time, seconds};

/// A setting's value, written as one word.
pub(crate) trait Setting: Sized {
    /// Formats the value.
    fn word(&self) -> String;

    /// Parses a value; `None` if the word is invalid.
    fn parse(word: &str) -> Option<Self>;
}

impl Setting for u64 {
    fn word(&self) -> String {
        self.to_string()
    }

    fn parse(word: &str) -> Option<Self> {
        word.parse().ok()
    }
}

impl Setting for usize {
    fn word(&self) -> String {
        self.to_string()
    }

    fn parse(word: &str) -> Option<Self> {
        word.parse().ok()
    }
}

impl Setting for Option<usize> {
    fn word(&self) -> String {
        self.map_or_else(|| "none".to_owned(), |number| number.to_string())
    }

    fn parse(word: &str) -> Option<Self> {
        if word == "none" { Some(None) } else { word.parse().ok().map(Some) }
    }
}

impl Setting for bool {
    fn word(&self) -> String {
        if *self { "yes" } else { "no" }.to_owned()
    }

    fn parse(word: &str) -> Option<Self> {
        match word {
            "yes" => Some(true),
            "no" => Some(false),
            _ => None,
        }
    }
}

impl Setting for Duration {
    fn word(&self) -> String {
        seconds(*self)
    }

    fn parse(word: &str) -> Option<Self> {
        parse_time(word).ok().map(Self::from_nanos)
    }
}

/// Whether `ppm` is a valid probability in parts per million.
pub(crate) fn is_chance(ppm: &u64) -> bool {
    *ppm <= 1_000_000
}

/// Whether a delay is at most one minute. Anything longer is effectively infinite.
pub(crate) fn is_delay(delay: &Duration) -> bool {
    *delay <= Duration::from_secs(60)
}

/// Whether a size is `None`, or within the range of its drawn values.
pub(crate) fn is_within(size: Option<usize>, drawn: &[usize]) -> bool {
    size.is_none_or(|size| drawn[0] <= size && size <= drawn[drawn.len() - 1])
}

/// Describes the values that [`is_within`] allows.
pub(crate) fn size_hint(drawn: &[usize]) -> String {
    format!("`none` or {} to {}", drawn[0], drawn[drawn.len() - 1])
}

/// A setting of the configuration `C` that overrides a server option, unless it is `None`.
pub(crate) struct Size<C> {
    pub(crate) name: &'static str,
    /// The values that seeds draw, in ascending order.
    pub(crate) drawn: &'static [usize],
    pub(crate) get: fn(&C) -> Option<usize>,
    pub(crate) set: fn(&mut C, Option<usize>),
    pub(crate) apply: fn(&mut OpenOptions, usize),
}

/// Declares a configuration with one row for each setting: its name in plans, its field, type and
/// default, a description of the allowed values, and their test. The braces hold the fields that
/// are not settings. Every configuration also has the settings of its network.
///
/// The rows after `sizes;` each declare a [`Size`]: its name, its field, the drawn values, and the
/// function that applies it.
macro_rules! settings {
    (
        $(#[$doc:meta])*
        $config:ident { $($(#[$other_doc:meta])* $other:ident: $other_type:ty = $other_default:expr,)* }
        $(#[$plain_doc:meta])* plain;
        $(
            $(#[$field_doc:meta])*
            $name:literal: $field:ident: $type:ty = $default:expr, $hint:literal, $is_allowed:expr;
        )*
        $(sizes; $(
            $(#[$size_doc:meta])*
            $size_name:literal: $size:ident in [$($drawn:expr),+] => $apply:expr;
        )*)?
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $config {
            $($(#[$field_doc])* pub $field: $type,)*
            $($($(#[$size_doc])* pub $size: Option<usize>,)*)?
            /// The behaviour of the links.
            pub network: $crate::network::NetworkConfig,
            $($(#[$other_doc])* pub $other: $other_type,)*
        }

        impl $config {
            $(#[$plain_doc])*
            #[must_use]
            pub fn plain() -> Self {
                Self {
                    $($field: $default,)*
                    $($($size: None,)*)?
                    network: $crate::network::NetworkConfig::CALM,
                    $($other: $other_default,)*
                }
            }

            $(
                /// The sizes, in the order in which they take effect.
                pub(crate) const SIZES: &[$crate::settings::Size<Self>] = &[$(
                    $crate::settings::Size {
                        name: $size_name,
                        drawn: &[$($drawn),+],
                        get: |config| config.$size,
                        set: |config, value| config.$size = value,
                        apply: $apply,
                    },
                )*];
            )?
        }

        $crate::settings::settings! {
            $config;
            $($name: ($field), $hint, $is_allowed;)*
            $($(
                $size_name: ($size), $crate::settings::size_hint(&[$($drawn),+]),
                    |value| $crate::settings::is_within(*value, &[$($drawn),+]);
            )*)?
            "network-delay": (network.delay_min), "a time such as 0.001s, up to 60s",
                $crate::settings::is_delay;
            "network-delay-extra": (network.delay_extra_mean), "a time such as 0.001s, up to 60s",
                $crate::settings::is_delay;
            "network-kib-ns": (network.kib_ns), "0 to a million", |ns| *ns <= 1_000_000;
            "network-loss": (network.loss_ppm), "parts per million", $crate::settings::is_chance;
            "network-duplicate": (network.duplicate_ppm), "parts per million", $crate::settings::is_chance;
            "network-corrupt": (network.corrupt_ppm), "parts per million", $crate::settings::is_chance;
            "network-fifo": (network.fifo), "yes or no", |_| true;
        }
    };
    ($config:ident; $($name:literal: ($($field:ident).+), $hint:expr, $is_allowed:expr;)*) => {
        impl $config {
            /// Name and value of every setting, in a fixed order.
            #[must_use]
            pub fn settings(&self) -> Vec<(&'static str, String)> {
                vec![$(($name, $crate::settings::Setting::word(&self.$($field).+))),*]
            }

            /// Name, value and default of each setting that differs from its default.
            pub(crate) fn changes(&self) -> impl Iterator<Item = (&'static str, String, String)> {
                let pairs = self.settings().into_iter().zip(Self::plain().settings());
                let changed = pairs.filter(|(own, plain)| own != plain);
                changed.map(|((name, word), (_, plain))| (name, word, plain))
            }

            /// Sets the setting `name` to the value `word`.
            ///
            /// # Errors
            /// A message that quotes the input, if the setting is unknown or the value is not
            /// allowed.
            pub fn set(&mut self, name: &str, word: &str) -> Result<(), String> {
                match name {
                    $($name => {
                        let value = $crate::settings::Setting::parse(word).filter($is_allowed);
                        let wrong = || format!("{name} must be {}, not {word}", $hint);
                        self.$($field).+ = value.ok_or_else(wrong)?;
                    })*
                    _ => {
                        let all = [$($name),*].join(", ");
                        return Err(format!("no such setting: {name}; there are {all}"));
                    }
                }
                Ok(())
            }
        }
    };
}

pub(crate) use settings;
