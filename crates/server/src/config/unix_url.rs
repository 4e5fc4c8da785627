//! The URL of a Unix socket, in etcd's syntax.

use std::{
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

use kvraft_base::Address;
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
    pub(crate) fn path(&self) -> &Path {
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
        let address = Address::new(text.trim());
        if !address.is_unix() || address.target.is_empty() {
            return Err(AddressError::new(text, "expected unix://PATH or unixs://PATH".to_owned()));
        }
        Ok(Self { path: address.target.into(), has_tls: address.has_tls() == Some(true) })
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
