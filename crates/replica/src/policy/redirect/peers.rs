//! A member's knowledge of whether other members could take its clients.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId};

/// The time for which a peer's report of a blocked audit log is valid.
const AUDIT_REPORT_TIME_TO_LIVE: Duration = Duration::from_secs(2);

/// If this member is isolated, all of its connections time out within this time of each other.
const ISOLATION_SPREAD_MAX: Duration = Duration::from_secs(30);

/// The peers that may be running. A process that ends closes its connections, while a partition
/// makes them time out.
#[derive(Debug, Default)]
pub struct Peers(BTreeMap<MemberId, Peer>);

#[derive(Debug, Default)]
struct Peer {
    silent_since: Option<Instant>,
    audit_blocked_until: Instant,
}

impl Peers {
    pub fn on_connected(&mut self, id: MemberId) {
        self.0.entry(id).or_default().silent_since = None;
    }

    pub fn on_silent(&mut self, now: Instant, id: MemberId) {
        if let Some(peer) = self.0.get_mut(&id) {
            peer.silent_since.get_or_insert(now);
        }
    }

    pub fn on_disconnected(&mut self, id: MemberId) {
        // This member itself closes the remaining connections of a silent peer.
        self.0.retain(|known, peer| *known != id || peer.silent_since.is_some());
    }

    pub fn on_audit_blocked(&mut self, now: Instant, id: MemberId) {
        if let Some(peer) = self.0.get_mut(&id) {
            peer.audit_blocked_until = now + AUDIT_REPORT_TIME_TO_LIVE;
        }
    }

    /// Whether the peer may be running. A peer that became unreachable long before another one did
    /// has probably failed, because this member's own isolation would affect both at once.
    #[must_use]
    pub fn may_be_running(&self, now: Instant, id: MemberId) -> bool {
        let last_contact_at = |peer: &Peer| peer.silent_since.unwrap_or(now);
        let latest = self.0.values().map(last_contact_at).max().unwrap_or(now);
        self.0.get(&id).is_some_and(|peer| latest <= last_contact_at(peer) + ISOLATION_SPREAD_MAX)
    }

    /// Whether the peer is connected, and its audit log is not known to reject requests.
    #[must_use]
    pub fn can_audit(&self, now: Instant, id: MemberId) -> bool {
        let peer = self.0.get(&id);
        peer.is_some_and(|peer| peer.silent_since.is_none() && now >= peer.audit_blocked_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [MemberId; 2] = [MemberId(2), MemberId(3)];

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn peer_that_fell_silent_long_before_the_others_counts_as_failed() {
        let running = |silent_after: [Option<u64>; 2]| {
            let mut peers = Peers::default();
            for (id, seconds) in PEERS.into_iter().zip(silent_after) {
                peers.on_connected(id);
                if let Some(seconds) = seconds {
                    peers.on_silent(at(seconds), id);
                }
            }
            PEERS.map(|id| peers.may_be_running(at(600), id))
        };
        assert_eq!(running([Some(0), Some(5)]), [true, true]);
        assert_eq!(running([Some(0), Some(300)]), [false, true]);
        assert_eq!(running([Some(0), None]), [false, true]);
    }

    #[test]
    fn report_of_a_blocked_audit_log_expires() {
        let mut peers = Peers::default();
        peers.on_connected(PEERS[0]);
        peers.on_audit_blocked(at(10), PEERS[0]);
        assert_eq!([11, 12].map(|seconds| peers.can_audit(at(seconds), PEERS[0])), [false, true]);
    }
}
