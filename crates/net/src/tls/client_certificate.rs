//! The certificate with which a client has completed a handshake.

use std::net::IpAddr;

use crate::tls::{
    certificate::{Certificate, Host},
    host,
    rejection::{Reason, Rejection},
};

/// A client's certificate that a trusted CA has signed.
#[derive(Debug)]
pub struct ClientCertificate {
    certificate: Certificate,
    hosts: Vec<Host>,
    is_own: bool,
}

impl ClientCertificate {
    pub(crate) fn new(certificate: Certificate, is_own: bool) -> Self {
        Self { hosts: certificate.hosts(), certificate, is_own }
    }

    /// The common name, which may be empty.
    #[must_use]
    pub fn common_name(&self) -> String {
        self.certificate.common_name()
    }

    /// Whether the server presents the same certificate, so that the client has the server's key.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.is_own
    }

    /// Whether the certificate lists this IP address.
    #[must_use]
    pub fn lists_ip(&self, ip: IpAddr) -> bool {
        self.hosts.iter().any(|listed| listed.matches(&ip.to_string()))
    }

    /// Whether a server at `address`, a `host:port`, could present this certificate.
    #[must_use]
    pub fn is_valid_for(&self, address: &str) -> bool {
        self.hosts.iter().any(|listed| listed.matches(host(address)))
    }

    /// The listed DNS names, including wildcards.
    pub fn dns_names(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().filter_map(|listed| match listed {
            Host::Name(name) => Some(name.as_str()),
            Host::Address(_) => None,
        })
    }

    /// Describes the rejection of a peer that has connected from `source`.
    #[must_use]
    pub fn reject_source(&self, source: IpAddr) -> Rejection {
        let predicate = format!(
            "names neither its source address {source} nor a member's host: it lists {}",
            self.certificate.quoted_hosts()
        );
        Rejection::new(Reason::Source, &self.certificate, &predicate)
    }
}
