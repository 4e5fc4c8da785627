//! A server's name and addresses, as written on the command line.

use std::{fmt, net::IpAddr, str::FromStr};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

const DEFAULT_PORT: u16 = 2379;

/// A server uses consecutive ports for clients, peers and metrics.
const PORT_COUNT: u16 = 3;

/// Keeps the common names of all certificates within the 64 characters of RFC 5280.
const NAME_LENGTH_MAX: usize = 32;

/// The names of the other folders and files, and of the user with all permissions.
const RESERVED_NAMES: [&str; 5] = ["admin", "ca", "clients", "previous", "root"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Server {
    pub(super) name: String,
    /// A canonical IP address without brackets, or a host name in lower case.
    pub(super) host: String,
    port: u16,
}

/// The offset of a port from the server's first one.
#[derive(Clone, Copy)]
pub(super) enum Port {
    Client = 0,
    Peer = 1,
    Metrics = 2,
}

impl Server {
    pub(super) fn host_in_url(&self) -> String {
        if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() }
    }

    pub(super) fn address(&self, port: Port) -> String {
        format!("{}:{}", self.host_in_url(), self.port + port as u16)
    }

    /// The address to listen on. A host name may resolve to any of the machine's interfaces.
    pub(super) fn listen_address(&self, port: Port) -> String {
        if self.host.parse::<IpAddr>().is_ok() {
            return self.address(port);
        }
        let interface = if self.is_loopback() { "127.0.0.1" } else { "0.0.0.0" };
        format!("{interface}:{}", self.port + port as u16)
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Fails unless this server and `other` can be members of one cluster.
    pub(super) fn check_beside(&self, other: &Self) -> Result<()> {
        ensure!(self.name != other.name, "{self} and {other} have the same name");
        ensure!(
            self.host != other.host || self.port.abs_diff(other.port) >= PORT_COUNT,
            "{self} and {other} share a port, because each server uses {PORT_COUNT} consecutive \
             ports"
        );
        ensure!(
            self.is_loopback() == other.is_loopback(),
            "{self} and {other} cannot reach each other, because only one has a loopback address"
        );
        Ok(())
    }
}

impl FromStr for Server {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) =
            text.split_once('=').ok_or("expected NAME=HOST, such as a=10.0.0.1")?;
        let name = parse_unreserved_name(name)?;
        if address.contains('/') {
            return Err("expected a host without a scheme or a path, such as 10.0.0.1".to_owned());
        }
        let is_only_ipv6 = address.ends_with(']') || address.parse::<IpAddr>().is_ok();
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !is_only_ipv6 => (host, parse_port(port)?),
            _ => (address, DEFAULT_PORT),
        };
        Ok(Self { name, host: parse_host(host)?, port })
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.address(Port::Client))
    }
}

impl TryFrom<String> for Server {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Server> for String {
    fn from(server: Server) -> Self {
        server.to_string()
    }
}

/// Parses a name that needs no escaping in a path, a command, a unit or a setting.
pub(super) fn parse_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    let is_valid = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(is_allowed)
        && text.len() <= NAME_LENGTH_MAX;
    if !is_valid {
        return Err(format!(
            "a name starts with a letter, and has up to {NAME_LENGTH_MAX} lowercase letters, \
             digits, hyphens and underscores"
        ));
    }
    Ok(text.to_owned())
}

/// Parses the name of a server or an application.
pub(super) fn parse_unreserved_name(text: &str) -> Result<String, String> {
    if RESERVED_NAMES.contains(&text) {
        return Err(format!("the names {} are reserved", RESERVED_NAMES.join(", ")));
    }
    parse_name(text)
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port_max = u16::MAX - (PORT_COUNT - 1);
    let port = text.parse().ok().filter(|port| (1..=port_max).contains(port));
    port.ok_or_else(|| format!("the port must be a number from 1 to {port_max}"))
}

fn parse_host(text: &str) -> Result<String, String> {
    let in_brackets = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = in_brackets.unwrap_or(text).parse::<IpAddr>() {
        let ip = ip.to_canonical();
        if ip.is_unspecified() || ip.is_multicast() {
            return Err(format!("other machines cannot connect to {ip}: use the server's address"));
        }
        return Ok(ip.to_string());
    }
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    // A numeric last label is a mistyped IP address.
    let ends_with_number = text.rsplit('.').next().is_some_and(|it| it.parse::<u64>().is_ok());
    if text.len() > 253 || ends_with_number || !text.split('.').all(is_label) {
        return Err(format!("{text:?} is neither an IP address nor a host name"));
    }
    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalized() {
        for (written, peer, listen) in [
            ("a=10.0.0.1", "10.0.0.1:2380", "10.0.0.1:2380"),
            ("a=10.0.0.1:65533", "10.0.0.1:65534", "10.0.0.1:65534"),
            ("a=fd00:0::1", "[fd00::1]:2380", "[fd00::1]:2380"),
            ("a=[fd00::1]", "[fd00::1]:2380", "[fd00::1]:2380"),
            ("a=[fd00::1]:4379", "[fd00::1]:4380", "[fd00::1]:4380"),
            ("a=::ffff:10.0.0.1", "10.0.0.1:2380", "10.0.0.1:2380"),
            ("a=A.Example.org:4379", "a.example.org:4380", "0.0.0.0:4380"),
            ("a=localhost", "localhost:2380", "127.0.0.1:2380"),
        ] {
            let server: Server = written.parse().unwrap();
            assert_eq!(server.address(Port::Peer), peer);
            assert_eq!(server.listen_address(Port::Peer), listen);
            assert_eq!(server.to_string().parse(), Ok(server));
        }
    }
}
