//! Tracks whether the peers that respond also accept this server.

use std::collections::BTreeMap;

use super::{PeerNet, dial::DialError};

/// The results of the latest attempts to open a control connection to one peer.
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
    pub(super) fn on_failed(&mut self, addresses: &[String], address: &str, problem: &DialError) {
        self.rejections.retain(|address, _| addresses.contains(address));
        match problem {
            DialError::Connect(_) | DialError::Timeout(_) | DialError::NoAddress => {
                self.rejections.remove(address);
                self.is_known |= addresses.last().is_none_or(|last| last == address);
            }
            // The peer may have rejected this server, or a proxy may have found it stopped.
            _ if problem.peer_may_be_down() => {}
            _ => {
                self.rejections.insert(address.to_owned(), problem.to_string());
                self.is_known = true;
            }
        }
    }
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
