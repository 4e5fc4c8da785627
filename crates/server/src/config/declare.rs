//! The macros that turn a list of settings into a struct, its parser and its description.
//!
//! A setting is declared once. The file, `--set`, `--print-config`, etcd's flag, variable and YAML
//! key, and the reference all follow from its entry:
//!
//! ```text
//! field: Type as Format {     // see `format.rs`
//!     key: "the-key",
//!     default: expression,
//!     required: "TOML",       // optional: an example for a key that a new cluster needs
//!     example: "TOML",        // optional, with `unset`: for a key that is unset by default
//!     unset: "effect",
//!     etcd: ["flag"],         // optional: the flags of `kvraft etcd`, of which the last one wins
//!     help: "Markdown",
//! }
//! ```

/// Declares a struct with a field for each setting. The settings are in groups with a title. The
/// defaults may use the arguments in parentheses, and the braces list any further fields.
macro_rules! declare_settings {
    (
        $(#[$doc:meta])*
        struct $name:ident($($argument:ident: $argument_type:ty),*) {
            $($(#[$own_doc:meta])* $own:ident: $own_type:ty = $initial:expr,)*
        }
        $($title:literal {
            $($visibility:vis $field:ident: $type:ty as $format:ty {
                key: $key:literal,
                default: $default:expr,
                $(required: $required:literal,)?
                $(example: $example:literal, unset: $effect:literal,)?
                $(etcd: $flags:expr,)?
                help: $help:literal,
            })+
        })+
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[doc = concat!("The setting `", $key, "`.")] $visibility $field: $type,)+)+
            $($(#[$own_doc])* pub $own: $own_type,)*
        }

        impl $name {
            pub(super) const KEYS: &[&str] = &[$($($key,)+)+];

            pub(super) fn with_defaults($($argument: $argument_type),*) -> Self {
                Self { $($($field: $default,)+)+ $($own: $initial,)* }
            }

            /// Parses and validates the value of `key`, and stores it.
            pub(super) fn read_value<'de, D>(&mut self, key: &str, from: D) -> Result<(), D::Error>
            where
                D: serde::Deserializer<'de>,
            {
                match key {
                    $($($key => {
                        self.$field = <$format as super::format::Format<$type>>::read(from)?;
                    })+)+
                    _ => return Err(serde::de::Error::unknown_field(key, Self::KEYS)),
                }
                Ok(())
            }

            /// The value of `key`, unless it is unset or unknown.
            pub(super) fn value(&self, key: &str) -> Option<toml::Value> {
                match key {
                    $($($key => <$format as super::format::Format<$type>>::write(&self.$field),)+)+
                    _ => None,
                }
            }

            /// Describes the settings by group, with the values of `self` as their defaults.
            pub(super) fn describe(&self) -> Vec<(&'static str, Vec<super::Setting>)> {
                vec![$(($title, vec![$(
                    super::Setting::new::<$format, $type>($key, &self.$field, $help)
                        $(.with_example($required, super::Fallback::Required))?
                        $(.with_example($example, super::Fallback::Unset($effect)))?
                        $(.with_etcd_flags(&$flags))?,
                )+]),)+]
            }
        }
    };
}

/// As [`declare_settings`], and also declares the struct of the resolved configuration. That one
/// has a copy of each setting, except for those that are marked `#[copied(false)]`.
macro_rules! declare_config {
    (
        $(#[$file_doc:meta])* struct $file:ident $file_fields:tt
        $(#[$config_doc:meta])* struct $config:ident {
            $($(#[$own_doc:meta])* $own:ident: $own_type:ty = $initial:expr,)*
        }
        $($title:literal {
            $($(#[copied($is_copied:tt)])? $field:ident: $type:ty as $format:ty { $($entry:tt)* })+
        })+
    ) => {
        super::declare::declare_settings! {
            $(#[$file_doc])* struct $file() $file_fields
            $($title { $(pub $field: $type as $format { $($entry)* })+ })+
        }

        $(#[$config_doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $config {
            $($(#[$own_doc])* pub $own: $own_type,)*
            $($(
                $(#[cfg($is_copied)])?
                #[doc = concat!("See [`", stringify!($file), "::", stringify!($field), "`].")]
                pub $field: $type,
            )+)+
        }

        impl $config {
            /// Copies the settings from `file`. The other fields have placeholders.
            pub(super) fn copied_from(file: &$file) -> Self {
                Self {
                    $($own: $initial,)*
                    $($($(#[cfg($is_copied)])? $field: Clone::clone(&file.$field),)+)+
                }
            }
        }

        impl $file {
            /// Copies the settings from `config`. The other fields have their defaults.
            pub(super) fn copied_from(config: &$config) -> Self {
                Self {
                    $($($(#[cfg($is_copied)])? $field: Clone::clone(&config.$field),)+)+
                    ..Self::with_defaults()
                }
            }
        }
    };
}

pub(super) use {declare_config, declare_settings};
