//! The types of the audit log's options.

use kvraft_base::units::format_exact_size;

use crate::config::{SettingKind, value::Value};

/// The receiver of the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AuditTarget {
    Off,
    Stdout,
    Stderr,
    /// A file, a named pipe or a device.
    Path(String),
}

impl Value for AuditTarget {
    const KIND: SettingKind = SettingKind::Text;

    fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "" | "off" => Ok(Self::Off),
            "stdout" | "-" | "/dev/stdout" => Ok(Self::Stdout),
            "stderr" | "/dev/stderr" => Ok(Self::Stderr),
            "true" | "false" | "yes" | "no" | "on" | "none" | "0" | "1" => Err(format!(
                "{text:?} is not a destination: use a path, `stdout`, `stderr` or `off`. For a \
                 file of that name, write ./{text}"
            )),
            _ => Ok(Self::Path(text.to_owned())),
        }
    }

    fn to_toml(&self) -> toml::Value {
        match self {
            Self::Off => "".into(),
            Self::Stdout => "stdout".into(),
            Self::Stderr => "stderr".into(),
            Self::Path(path) => path.as_str().into(),
        }
    }
}

/// Key prefixes as they were written, separated by commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Prefixes(String);

impl Prefixes {
    /// The prefixes, without a final `*`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        let written = self.0.split(',').map(str::trim).filter(|prefix| !prefix.is_empty());
        written.map(|prefix| prefix.trim_end_matches('*'))
    }
}

impl Value for Prefixes {
    const KIND: SettingKind = SettingKind::TextList;

    /// Also accepts a TOML list. Rejects the remains of one, such as those that a shell leaves,
    /// because they would match no key.
    fn parse(text: &str) -> Result<Self, String> {
        let list = text.trim().parse::<toml::Value>().ok();
        let items = list.and_then(|list| list.try_into::<Vec<String>>().ok());
        let has_empty_item = items.iter().flatten().any(|item| item.trim().is_empty());
        let joined = items.map_or_else(|| text.to_owned(), |items| items.join(","));
        let is_remains = |item: &str| item.starts_with(['"', '\'']) || item.ends_with(']');
        if has_empty_item || joined.split(',').map(str::trim).any(is_remains) {
            return Err(format!(
                "{text} is not a list of prefixes: write a/,b/ or [\"a/\", \"b/\"], or * for all \
                 keys. A prefix that ends with ] needs a final *"
            ));
        }
        Ok(Self(joined))
    }

    fn to_toml(&self) -> toml::Value {
        self.0.as_str().into()
    }
}

/// The size at which a log is rotated, or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RotationSize(pub(crate) u64);

impl Value for RotationSize {
    const KIND: SettingKind = SettingKind::Number;

    /// Rejects a number that was probably meant as megabytes, which would keep only a few lines.
    fn parse(text: &str) -> Result<Self, String> {
        match u64::parse(text)? {
            1..16_384 => Err(format!("{text:?} is below 16KiB: use a size such as 64MiB, or 0")),
            size => Ok(Self(size)),
        }
    }

    fn to_toml(&self) -> toml::Value {
        format_exact_size(self.0).into()
    }
}
