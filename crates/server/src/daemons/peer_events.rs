//! Dispatches events and frames from other servers.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use kvraft_base::{ClusterId, MemberId};
use kvraft_replica::policy::redirect::Peers;
use kvraft_replica::{Fatal, Frame, PeerIdentity};
use kvraft_store::Identity;

use crate::{
    api::auth::Tokens,
    config::ServerOptions,
    observe::{logs::hex, tracer},
    peers::{ConnectionKind, PeerEvent, PeerListener, ReplaceRequest, Replaced},
    runtime::{driver::Driver, edge::ServerEdge, replace::replace_member},
};

/// The recipients of peer events.
pub(crate) struct PeerEvents {
    pub(crate) driver: Arc<Driver>,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) edge: Weak<ServerEdge>,
    pub(crate) identity: Identity,
    /// Set with etcd's flags, because runbooks for etcd rely on abandoned members to exit.
    ends_abandoned_members: bool,
    cluster_token_hash: Option<ClusterId>,
}

impl PeerListener for PeerEvents {
    fn on_event(&self, event: PeerEvent) -> bool {
        match event {
            PeerEvent::Connected { peer } => {
                self.driver.on_connected(peer);
                self.tokens.on_peer();
                self.update_peers(|peers| peers.on_connected(peer));
            }
            PeerEvent::Disconnected { peer } => {
                self.driver.on_disconnected(peer, false);
                self.update_peers(|peers| peers.on_disconnected(peer));
            }
            PeerEvent::Superseded { peer, .. } => {
                if let Some(edge) = self.edge.upgrade() {
                    edge.on_fatal(Fatal::Superseded { peer });
                }
            }
            PeerEvent::Removed { peer, index } => {
                if let Some(edge) = self.edge.upgrade() {
                    edge.on_removal_claim(peer, index);
                }
            }
            PeerEvent::Frame { payload, .. } if self.tokens.on_frame(&payload) => {}
            PeerEvent::Frame { peer, lane: kind, payload } => {
                return self.route_frame(peer, kind, payload);
            }
        }
        true
    }

    fn on_silent(&self, peer: MemberId) {
        self.driver.on_disconnected(peer, true);
        self.update_peers(|peers| peers.on_silent(self.driver.now(), peer));
    }

    fn on_bulk_reconnected(&self, peer: MemberId) {
        self.driver.on_connected(peer);
    }

    fn on_batch_end(&self) {
        self.driver.on_delivered();
    }

    fn identity(&self) -> Option<PeerIdentity> {
        self.edge.upgrade().map(|edge| edge.peer_identity(&self.identity))
    }

    fn is_new_founder(&self) -> bool {
        self.edge.upgrade().is_some_and(|edge| edge.status_cache.is_new_founder())
    }

    fn on_later_member(&self, peer: MemberId) {
        if let Some(edge) = self.edge.upgrade().filter(|edge| edge.auto_rejoin) {
            edge.on_fatal(Fatal::DiskReplaced { member: self.identity.member, peer });
        }
    }

    fn on_second_cluster(&self, leader: MemberId) {
        if let Some(edge) = self.edge.upgrade() {
            edge.on_fatal(Fatal::SecondCluster { member: self.identity.member, leader });
        }
    }

    fn ends_abandoned_members(&self) -> bool {
        self.ends_abandoned_members
    }

    fn on_abandoned(&self, peer: MemberId) {
        let Some(edge) = self.edge.upgrade() else { return };
        tracing::error!(
            peer = %hex(peer),
            "a peer has forced a new cluster without this server, which stops so that clients see \
             only one cluster; add it there again, with an empty data directory"
        );
        edge.on_fatal(Fatal::Removed { index: edge.status_cache.snapshot().raft.last.index });
    }

    fn cluster_token_hash(&self) -> Option<ClusterId> {
        self.cluster_token_hash
    }

    fn replace_member<'a>(
        &'a self,
        request: ReplaceRequest<'a>,
    ) -> BoxFuture<'a, Result<Replaced, String>> {
        Box::pin(async move {
            let edge = self.edge.upgrade().ok_or("it is stopping")?;
            replace_member(&self.driver, &edge, request).await
        })
    }
}

impl PeerEvents {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        tokens: Arc<Tokens>,
        edge: &Arc<ServerEdge>,
        identity: Identity,
        options: &ServerOptions,
        cluster_token_hash: Option<ClusterId>,
    ) -> Self {
        // A weak reference avoids a cycle: `ServerEdge` owns the peer transport, which owns this
        // listener.
        Self {
            driver: Arc::clone(driver),
            tokens,
            edge: Arc::downgrade(edge),
            identity,
            ends_abandoned_members: options.member_directory,
            cluster_token_hash,
        }
    }

    fn update_peers(&self, update: impl FnOnce(&mut Peers)) {
        if let Some(edge) = self.edge.upgrade() {
            update(&mut edge.redirects.peers.lock());
        }
    }

    /// Passes a frame to its part of the edge, or to the core. Returns false if the core's inbox is
    /// full.
    fn route_frame(&self, peer: MemberId, kind: ConnectionKind, payload: Bytes) -> bool {
        let (token, payload) = tracer::unwrap(payload);
        if let Some(edge) = self.edge.upgrade() {
            if edge.scheduler.on_frame(peer, &payload)
                || edge.delegation.on_frame(peer, &payload)
                || edge.redirects.on_frame(|| self.driver.now(), peer, &payload)
            {
                return true;
            }
            if let Some(tracer) = &edge.tracer {
                tracer.on_frame_received(peer, token, &payload);
            }
            if let Some(log) = &edge.command_log {
                log.on_frame_received(peer, &payload);
            }
        }
        // If the driver's inbox is full, a control frame is dropped, so reject the forwarded
        // request in it. A bulk frame needs no rejection, because its delivery is retried.
        let is_forwarded_request = kind == ConnectionKind::Control && Frame::is_forward(&payload);
        let forward = is_forwarded_request.then(|| payload.clone());
        let is_accepted = self.driver.on_frame(peer, kind, payload);
        if !is_accepted
            && let Some(answer) = forward.and_then(|it| Frame::answer_to_dropped(&it))
            && let Some(edge) = self.edge.upgrade()
        {
            // Best effort: if the rejection is dropped too, the peer's forwarded request times out.
            let _ = edge.enqueue_for_peer(peer, ConnectionKind::Control, answer);
            edge.flush_peers();
        }
        is_accepted
    }
}
