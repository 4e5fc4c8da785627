//! Tracks whether the peers that respond also accept this server.

use std::{collections::BTreeMap, time::Duration};

use super::{Net, PeerNet, dial::DialError};

/// Exceeds the longest interval between a peer's attempts to connect.
const CALLER_MEMORY: Duration = Duration::from_secs(3);

/// The results of the latest attempts to open a connection to one peer.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// Whether an attempt has shown that the peer accepts this server, rejects it, or is absent.
    is_known: bool,
    /// The error at each address where a process responds, but the handshake fails.
    rejections: BTreeMap<String, String>,
}

impl Contact {
    pub(super) fn on_connected(&mut self) {
        *self = Self { is_known: true, rejections: BTreeMap::new() };
    }

    /// Records a failed handshake at `address`, which is one of `addresses`.
    pub(super) fn on_failed(
        &mut self,
        net: &Net,
        addresses: &[String],
        address: &str,
        problem: &DialError,
    ) {
        self.rejections.retain(|address, _| addresses.contains(address));
        match problem {
            DialError::Connect(_) | DialError::Timeout(_) | DialError::NoAddress => {
                self.rejections.remove(address);
                self.is_known |= addresses.last().is_none_or(|last| last == address);
            }
            // The peer may have rejected this server, or a proxy may have found it stopped.
            _ if problem.peer_may_be_down() && !is_plaintext_peer(net, problem) => {}
            _ => {
                self.rejections.insert(address.to_owned(), problem.to_string());
                self.is_known = true;
            }
        }
    }
}

/// Whether a peer has probably ended the TLS handshake because it uses no TLS. Such a peer also
/// connects to this server, unlike a stopped one behind a proxy.
fn is_plaintext_peer(net: &Net, problem: &DialError) -> bool {
    let failed_at = *net.caller_failed_tls_at.lock();
    matches!(problem, DialError::Tls(_)) && failed_at.is_some_and(|at| at.elapsed() < CALLER_MEMORY)
}

/// A summary of the contact with all peers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// Each peer accepts this server, or is absent.
    NoRejection,
    Unknown,
    /// A peer responds, but the handshake fails. The text names its address and the error.
    Rejected(String),
}

impl PeerNet {
    pub(crate) fn reachability(&self) -> Reachability {
        let mut summary = Reachability::NoRejection;
        for peer in self.net.roster.read().peers.values() {
            let contact = peer.contact.lock();
            if let Some((address, error)) = contact.rejections.first_key_value() {
                return Reachability::Rejected(format!("{address}: {error}"));
            }
            if !contact.is_known {
                summary = Reachability::Unknown;
            }
        }
        summary
    }
}
