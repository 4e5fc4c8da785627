//! The types of the audit log's options.

use kvraft_base::units::format_exact_size;

use super::value::{OptionKind, Value};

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
    const KIND: OptionKind = OptionKind::Text;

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
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Prefixes(String);

impl Prefixes {
    /// The prefixes, without a final `*`.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        let written = self.0.split(',').map(str::trim).filter(|prefix| !prefix.is_empty());
        written.map(|prefix| prefix.trim_end_matches('*'))
    }
}

impl Value for Prefixes {
    const KIND: OptionKind = OptionKind::Text;
    const IS_LIST: bool = true;

    /// Also accepts a TOML list. A shell removes the quotes in one, so other text in brackets is
    /// rejected: it would match no key.
    fn parse(text: &str) -> Result<Self, String> {
        let trimmed = text.trim();
        if !(trimmed.starts_with('[') && trimmed.ends_with(']')) {
            return Ok(Self(text.to_owned()));
        }
        let list = trimmed.parse::<toml::Value>().ok();
        match list.and_then(|list| list.try_into::<Vec<String>>().ok()) {
            Some(items) if items.iter().all(|item| !item.trim().is_empty()) => {
                Self::parse(&items.join(","))
            }
            _ => Err(format!(
                "{text} is not a list of prefixes: write a/,b/ or [\"a/\", \"b/\"], or * for all \
                 keys. A prefix that ends with ] needs a final *"
            )),
        }
    }

    fn to_toml(&self) -> toml::Value {
        self.0.as_str().into()
    }
}

/// The size at which a log is rotated, or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RotationSize(pub(crate) u64);

impl Value for RotationSize {
    const KIND: OptionKind = OptionKind::Number;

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
