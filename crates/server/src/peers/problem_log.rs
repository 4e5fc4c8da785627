//! Logs why a peer cannot be reached, once for each address and reason.
//!
//! Servers of a cluster never start at the same instant, so a peer that is not listening yet causes
//! no warning during a grace period. Rejections and lost connections always do.

use std::{collections::BTreeMap, time::Instant};

use kvraft_base::{ClusterId, MemberId, limits::MEMBER_ADDRESSES_MAX};

use super::{ConnectionKind, PeerConfig, dial::DialError};
use crate::observe::logs::hex;

/// The grace period in which a new peer may be unreachable without a warning, as a multiple of
/// `silence_max`. This gives 5 s by default.
const START_GRACE_FACTOR: u32 = 5;

/// The problems of one outgoing connection.
pub(super) struct ProblemLog {
    own_cluster: ClusterId,
    /// End of the grace period. `None` once the peer has been reached.
    grace_until: Option<Instant>,
    /// The last message for each address, and whether it was a warning.
    last: BTreeMap<String, (String, bool)>,
}

impl ProblemLog {
    pub(super) fn new(config: &PeerConfig) -> Self {
        let grace = config.silence_max * START_GRACE_FACTOR;
        Self {
            own_cluster: config.cluster,
            grace_until: Some(Instant::now() + grace),
            last: BTreeMap::new(),
        }
    }

    pub(super) fn on_connected(&mut self) {
        self.grace_until = None;
        self.last.clear();
    }

    pub(super) fn log(
        &mut self,
        peer: MemberId,
        kind: ConnectionKind,
        address: &str,
        problem: &DialError,
    ) {
        // A handshake timeout can also mean that the peer is starting, because a server binds its
        // port before it opens its data directory.
        let may_be_starting = matches!(problem, DialError::Connect(_) | DialError::Timeout(_))
            && self.grace_until.is_some_and(|until| Instant::now() < until);
        let entry = (problem.to_string(), !may_be_starting);
        let peer = hex(peer);
        let lane = kind.name();
        if self.last.get(address) == Some(&entry) {
            tracing::debug!(%peer, lane, %address, error = %problem, "peer connection failed");
            return;
        }
        if let DialError::OtherCluster { cluster, .. } = problem {
            // Programs that start etcd match this level and message. The ids have etcd's keys.
            tracing::error!(
                "remote-peer-id" = %peer,
                "remote-peer-cluster-id" = %hex(*cluster),
                "local-member-cluster-id" = %hex(self.own_cluster),
                lane, %address, error = %problem,
                "request sent was ignored due to cluster ID mismatch"
            );
        } else if !may_be_starting {
            tracing::warn!(%peer, lane, %address, error = %problem, "peer connection failed");
        } else if kind == ConnectionKind::Control {
            tracing::info!(%peer, %address, error = %problem, "waiting for peer to start");
        }
        // Bound the map, because a peer's addresses may keep changing.
        if self.last.len() > MEMBER_ADDRESSES_MAX {
            self.last.clear();
        }
        self.last.insert(address.to_owned(), entry);
    }
}
