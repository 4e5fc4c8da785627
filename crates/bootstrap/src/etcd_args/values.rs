//! Parsers for etcd flag values: URLs, members and durations.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use kvraft_base::{Address, units::parse_duration, without_credentials};
use kvraft_server::{MemberEntry, UnixUrl, group_members};

use super::Given;

/// A listen URL or an advertised URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    /// `host:port`, or the whole URL of a Unix socket.
    pub(super) address: String,
    pub(super) has_tls: bool,
    pub(super) is_unix: bool,
}

/// Parses a non-empty list of URLs, and removes duplicates.
pub(super) fn urls(Given { value, label, .. }: &Given) -> Result<Vec<Url>> {
    let mut all = Vec::new();
    for text in list(value) {
        let url = url(label, text)?;
        if !all.contains(&url) {
            all.push(url);
        }
    }
    if all.is_empty() { Err(invalid_url(label, value)) } else { Ok(all) }
}

/// Parses `NAME=URL,…`. A name that is repeated has several addresses.
pub(super) fn members(Given { value, label, .. }: &Given) -> Result<Vec<MemberEntry>> {
    let member = |member: &str| match member.split_once('=') {
        Some((name, text)) => {
            let peer = url(label, text)?.address;
            Ok(MemberEntry { id: None, name: name.to_owned(), peer, client: String::new() })
        }
        None => bail!("{label} must be NAME=URL,…, not '{member}'"),
    };
    Ok(group_members(&list(value).map(member).collect::<Result<Vec<_>>>()?, None))
}

/// Splits at commas and trims whitespace, including the newlines found in YAML files.
pub(super) fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn url(label: &str, text: &str) -> Result<Url> {
    if let Ok(url) = text.parse::<UnixUrl>() {
        return Ok(Url { address: url.to_string(), has_tls: url.has_tls(), is_unix: true });
    }
    let public = without_credentials(text);
    let url = Address::new(&public);
    let scheme = url.scheme.map(str::to_ascii_lowercase);
    let (Some(scheme @ ("http" | "https")), Some(_)) = (scheme.as_deref(), url.host_and_port())
    else {
        return Err(invalid_url(label, text));
    };
    Ok(Url {
        address: url.target.trim_end_matches('/').to_owned(),
        has_tls: scheme == "https",
        is_unix: false,
    })
}

fn invalid_url(label: &str, text: &str) -> anyhow::Error {
    anyhow!(
        "{label} must list URLs such as http://10.0.0.1:2379 or unix:///run/etcd.sock, not \
         '{text}'"
    )
}

/// Parses a duration such as `1h30m` or `1.5h`. An empty or negative one is zero, since etcd
/// disables a feature for all three.
pub(super) fn duration(Given { value, label, .. }: &Given) -> Result<Duration> {
    if value.is_empty() {
        return Ok(Duration::ZERO);
    }
    let time = match value.strip_prefix('-') {
        Some(magnitude) => parse_duration(magnitude).map(|_| Duration::ZERO),
        None => parse_duration(value),
    };
    time.ok_or_else(|| anyhow!("{label} must be a duration such as 8h or 1h30m, not '{value}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        let read = |value: &str| duration(&Given::new(value.to_owned(), String::new())).ok();
        for (text, expected) in [
            ("1h30m0s", Some(5_400_000)),
            ("1.5h", Some(5_400_000)),
            ("500ms", Some(500)),
            ("0h", Some(0)),
            ("0", Some(0)),
            ("50000µs", Some(50)),
            ("1year", None),
            ("-1h", Some(0)),
            ("-", None),
            ("1h5", None),
            ("h", None),
            ("1e9h", None),
            ("99999999999999999999h", None),
        ] {
            assert_eq!(read(text), expected.map(Duration::from_millis), "{text}");
        }
    }
}
