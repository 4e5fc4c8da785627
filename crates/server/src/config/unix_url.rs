//! The URL of a Unix socket, in etcd's syntax.

use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use super::AddressError;

/// `unix://PATH`, or `unixs://PATH` for TLS. The slashes after the colon are optional.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UnixUrl {
    pub(super) path: PathBuf,
    has_tls: bool,
}

impl UnixUrl {
    /// The socket's file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the scheme is `unixs`.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.has_tls
    }
}

impl FromStr for UnixUrl {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let invalid = || AddressError::new(text, "expected unix://PATH or unixs://PATH".to_owned());
        let (scheme, rest) = text.trim().split_once(':').ok_or_else(invalid)?;
        let path = rest.strip_prefix("//").unwrap_or(rest);
        // `unix:2379` is a host name and a port.
        let is_port = rest.parse::<u16>().is_ok();
        if !matches!(scheme, "unix" | "unixs") || is_port || path.is_empty() {
            return Err(invalid());
        }
        Ok(Self { path: path.into(), has_tls: scheme == "unixs" })
    }
}

impl fmt::Display for UnixUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.has_tls { "unixs" } else { "unix" }, self.path.display())
    }
}

impl TryFrom<String> for UnixUrl {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<UnixUrl> for String {
    fn from(url: UnixUrl) -> Self {
        url.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_etcd_is_parsed() {
        for (text, expected) in [
            ("unix:///run/etcd.sock", Some("unix:///run/etcd.sock")),
            ("unix:/run/etcd.sock", Some("unix:///run/etcd.sock")),
            ("unixs://localhost:2379", Some("unixs://localhost:2379")),
            ("unix:etcd.sock", Some("unix://etcd.sock")),
            ("unix://", None),
            ("unix:2379", None),
            ("http://a:1", None),
        ] {
            let url = text.parse::<UnixUrl>().ok().map(String::from);
            assert_eq!(url.as_deref(), expected, "{text}");
        }
    }
}
