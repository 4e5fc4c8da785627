//! The state of this server's [redirects](kvraft_replica::policy::redirect), and its knowledge of
//! whether other members could take its clients.
//!
//! While its audit log rejects requests, a server sends its peers a frame that consists of
//! [`KIND_AUDIT_BLOCKED`]. A build that does not know the frame drops it, and counts as unblocked.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_replica::policy::redirect::Redirector;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::{
    observe::audit::AuditLog,
    peers::{ConnectionKind, PeerNet},
    runtime::driver::ServerStatus,
};

const KIND_AUDIT_BLOCKED: u8 = 0xfa;

pub(crate) const AUDIT_REPORT_INTERVAL: Duration = Duration::from_millis(250);
const AUDIT_REPORT_TIME_TO_LIVE: Duration = Duration::from_secs(2);

/// The time within which this server's own isolation makes all of its connections time out.
const ISOLATION_SPREAD_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Redirects {
    pub(crate) redirector: Mutex<Redirector>,
    /// The peers that may be running. A process that ends closes its connections, while a
    /// partition makes them time out.
    peers: Mutex<BTreeMap<MemberId, Peer>>,
    /// Whether this server's audit log rejects requests that another voter's would accept.
    pub(crate) is_audit_redirecting: watch::Sender<bool>,
}

#[derive(Default)]
struct Peer {
    silent_since: Option<Instant>,
    audit_blocked_at: Option<Instant>,
}

impl Redirects {
    pub(crate) fn on_connected(&self, peer: MemberId) {
        self.peers.lock().entry(peer).or_default().silent_since = None;
    }

    pub(crate) fn on_silent(&self, peer: MemberId) {
        if let Some(peer) = self.peers.lock().get_mut(&peer) {
            peer.silent_since.get_or_insert_with(Instant::now);
        }
    }

    pub(crate) fn on_disconnected(&self, peer: MemberId) {
        // This server itself closes the remaining connections of a silent peer.
        self.peers.lock().retain(|id, known| *id != peer || known.silent_since.is_some());
    }

    /// Handles a peer's report. Returns false for any other frame.
    pub(crate) fn on_frame(&self, peer: MemberId, frame: &[u8]) -> bool {
        let is_report = frame.first() == Some(&KIND_AUDIT_BLOCKED);
        if is_report && let Some(peer) = self.peers.lock().get_mut(&peer) {
            peer.audit_blocked_at = Some(Instant::now());
        }
        is_report
    }

    /// Whether the other voters may form a healthy quorum.
    pub(crate) fn may_others_serve(&self, status: &ServerStatus) -> bool {
        let running = self.possibly_running(Instant::now());
        let may_serve = |id| running.contains(&id) && !status.degraded_members.contains(&id);
        status.raft.membership.members.is_quorum(may_serve)
    }

    /// Omits a peer that fell silent long before another did, which suggests its own failure.
    fn possibly_running(&self, now: Instant) -> Vec<MemberId> {
        let peers = self.peers.lock();
        let last_contact_at = |peer: &Peer| peer.silent_since.unwrap_or(now);
        let latest = peers.values().map(last_contact_at).max().unwrap_or(now);
        let recent =
            peers.iter().filter(|(_, peer)| latest <= last_contact_at(peer) + ISOLATION_SPREAD_MAX);
        recent.map(|(id, _)| *id).collect()
    }

    /// Whether another voter is connected, and its audit log is not known to reject requests.
    pub(crate) fn can_another_audit(&self, status: &ServerStatus) -> bool {
        let peers = self.peers.lock();
        let is_expired = |at: Instant| at.elapsed() > AUDIT_REPORT_TIME_TO_LIVE;
        let can_audit = |peer: &Peer| {
            peer.silent_since.is_none() && peer.audit_blocked_at.is_none_or(is_expired)
        };
        status.raft.membership.members.voters().iter().filter_map(|id| peers.get(id)).any(can_audit)
    }

    /// Publishes the state of `log`. Call it once per [`AUDIT_REPORT_INTERVAL`].
    pub(crate) fn report_audit(&self, log: &AuditLog, status: &ServerStatus, net: &PeerNet) {
        let is_rejecting = log.is_rejecting();
        if is_rejecting {
            let frame = Bytes::from_static(&[KIND_AUDIT_BLOCKED]);
            for peer in status.raft.membership.members.ids() {
                // Reports repeat, so a lost one does no harm.
                let _ = net.send(peer, ConnectionKind::Control, frame.clone());
            }
        }
        let is_redirecting = is_rejecting && self.can_another_audit(status);
        self.is_audit_redirecting
            .send_if_modified(|was| std::mem::replace(was, is_redirecting) != is_redirecting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_that_fell_silent_long_before_the_others_counts_as_failed() {
        let start = Instant::now();
        let running = |silent_after: [Option<u64>; 2]| {
            let redirects = Redirects::default();
            for (id, seconds) in [MemberId(2), MemberId(3)].into_iter().zip(silent_after) {
                let silent_since = seconds.map(|seconds| start + Duration::from_secs(seconds));
                redirects.peers.lock().insert(id, Peer { silent_since, audit_blocked_at: None });
            }
            redirects.possibly_running(start + Duration::from_secs(600))
        };
        assert_eq!(running([Some(0), Some(5)]), [MemberId(2), MemberId(3)]);
        assert_eq!(running([Some(0), Some(300)]), [MemberId(3)]);
        assert_eq!(running([Some(0), None]), [MemberId(3)]);
    }
}
