//! The state of this server's [redirects](kvraft_replica::policy::redirect), and its sources of
//! knowledge about other members.
//!
//! While its audit log rejects requests, a server sends its peers a frame that consists of
//! [`KIND_AUDIT_BLOCKED`]. A build that does not know the frame drops it, and counts as unblocked.

use std::{io::ErrorKind, sync::Once, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId};
use kvraft_replica::policy::redirect::{Peers, Redirector};
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::watch, time::timeout};

use crate::{
    net::lookup::lookup,
    observe::audit::AuditLog,
    peers::{ConnectionKind, PeerNet},
    runtime::driver::ServerStatus,
};

const KIND_AUDIT_BLOCKED: u8 = 0xfa;

pub(crate) const AUDIT_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The timeout for connecting to the load balancer. It is short, because a client's call waits
/// meanwhile, and an isolated server may not reach the balancer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Redirects {
    pub(crate) redirector: Mutex<Redirector>,
    pub(crate) peers: Mutex<Peers>,
    /// Whether this server's audit log rejects requests that another voter's would accept.
    pub(crate) is_audit_redirecting: watch::Sender<bool>,
}

impl Redirects {
    /// Handles a peer's report. Returns false for any other frame.
    pub(crate) fn on_frame(&self, now: impl Fn() -> Instant, peer: MemberId, frame: &[u8]) -> bool {
        let is_report = frame.first() == Some(&KIND_AUDIT_BLOCKED);
        if is_report {
            self.peers.lock().on_audit_blocked(now(), peer);
        }
        is_report
    }

    /// Whether the other voters may form a healthy quorum.
    pub(crate) fn may_others_serve(&self, now: Instant, status: &ServerStatus) -> bool {
        let peers = self.peers.lock();
        let may_serve =
            |id| peers.may_be_running(now, id) && !status.degraded_members.contains(&id);
        status.raft.membership.members.is_quorum(may_serve)
    }

    pub(crate) fn can_another_audit(&self, now: Instant, status: &ServerStatus) -> bool {
        let peers = self.peers.lock();
        status.raft.membership.members.voters().iter().any(|id| peers.can_audit(now, *id))
    }

    /// Publishes the state of `log`. Call it once per [`AUDIT_REPORT_INTERVAL`].
    pub(crate) fn report_audit(
        &self,
        now: Instant,
        log: &AuditLog,
        status: &ServerStatus,
        net: &PeerNet,
    ) {
        let is_rejecting = log.is_rejecting();
        if is_rejecting {
            let frame = Bytes::from_static(&[KIND_AUDIT_BLOCKED]);
            for peer in status.raft.membership.members.ids() {
                // Reports repeat, so a lost one does no harm.
                let _ = net.send(peer, ConnectionKind::Control, frame.clone());
            }
        }
        let is_redirecting = is_rejecting && self.can_another_audit(now, status);
        self.is_audit_redirecting
            .send_if_modified(|was| std::mem::replace(was, is_redirecting) != is_redirecting);
    }
}

/// Whether the load balancer at `address` refuses a connection, as a Kubernetes Service does while
/// no member is ready. Other failures reveal nothing about the members.
///
/// A wrong address fails in the same ways, so the first failure in this process is logged.
pub(crate) async fn refuses_connections(address: &str) -> bool {
    static WARNING: Once = Once::new();

    let connecting = async { TcpStream::connect(lookup(address).await?.as_slice()).await };
    let error = match timeout(PROBE_TIMEOUT, connecting).await {
        Ok(Ok(_)) => return false,
        Ok(Err(error)) => error,
        Err(_) => ErrorKind::TimedOut.into(),
    };
    WARNING.call_once(|| {
        tracing::warn!(
            %address, %error,
            "cannot connect to the load balancer; if the cluster has a quorum, check `load-balancer`"
        );
    });
    error.kind() == ErrorKind::ConnectionRefused
}
