//! Passes the frames of [delegated access checks](kvraft_replica::policy::delegation) to the tasks
//! that wait for them.
//!
//! Invariants:
//! - a response counts only if it comes from the peer to which its request was last sent;
//! - both queues are bounded. A request that does not fit is dropped, and its sender repeats it.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_replica::policy::delegation::{AccessFrame, AccessRequest, AccessResponse};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// The maximum number of checks that wait for the leader, and of those that a leader queues.
const WAITING_COUNT_MAX: usize = 16_384;

/// A follower's request, with the id for its response.
pub(crate) type PeerCheck = (MemberId, u64, AccessRequest);

struct Waiter {
    leader: Option<MemberId>,
    response: oneshot::Sender<AccessResponse>,
}

pub(crate) struct Delegation {
    waiters: Mutex<HashMap<u64, Waiter>>,
    /// Starts at a random value, so that a response to an earlier process matches no request.
    id_next: AtomicU64,
    received: mpsc::Sender<PeerCheck>,
    inbox: tokio::sync::Mutex<mpsc::Receiver<PeerCheck>>,
}

/// A check that waits for its response. Dropping it cancels the check.
pub(crate) struct PendingCheck<'a> {
    delegation: &'a Delegation,
    id: u64,
}

impl Delegation {
    pub(crate) fn new() -> Self {
        let (received, inbox) = mpsc::channel(WAITING_COUNT_MAX);
        let id_next = AtomicU64::new(crate::os::random_u64());
        Self { waiters: Mutex::default(), id_next, received, inbox: inbox.into() }
    }

    /// Registers a check. Returns `None` if too many are pending.
    pub(crate) fn begin(&self) -> Option<(PendingCheck<'_>, oneshot::Receiver<AccessResponse>)> {
        let mut waiters = self.waiters.lock();
        if waiters.len() >= WAITING_COUNT_MAX {
            return None;
        }
        let id = self.id_next.fetch_add(1, Ordering::Relaxed);
        let (response, receiver) = oneshot::channel();
        waiters.insert(id, Waiter { leader: None, response });
        Some((PendingCheck { delegation: self, id }, receiver))
    }

    /// Waits for a follower's request.
    pub(crate) async fn next_request(&self) -> PeerCheck {
        self.inbox.lock().await.recv().await.expect("`self` holds a sender")
    }

    /// Handles a peer's frame. Returns false if it is of another kind.
    pub(crate) fn on_frame(&self, peer: MemberId, frame: &Bytes) -> bool {
        if !AccessFrame::is_kind_of(frame) {
            return false;
        }
        // Copied, because a slice would keep the whole receive buffer in memory.
        match AccessFrame::decode(Bytes::copy_from_slice(frame)) {
            Ok(AccessFrame::Request(id, request)) if request.fits_frame() => {
                drop(self.received.try_send((peer, id, request)));
            }
            Ok(AccessFrame::Response(id, response)) => self.on_response(peer, id, response),
            Ok(AccessFrame::Request(..)) | Err(_) => {
                tracing::debug!("dropped a malformed frame of a delegated access check");
            }
        }
        true
    }

    fn on_response(&self, peer: MemberId, id: u64, response: AccessResponse) {
        let mut waiters = self.waiters.lock();
        if waiters.get(&id).is_some_and(|waiter| waiter.leader == Some(peer))
            && let Some(waiter) = waiters.remove(&id)
        {
            drop(waiter.response.send(response));
        }
    }
}

impl PendingCheck<'_> {
    /// Returns the frame to send to `leader`, and accepts only that peer's response from now on.
    pub(crate) fn frame_for(&self, leader: MemberId, request: &AccessRequest) -> AccessFrame {
        if let Some(waiter) = self.delegation.waiters.lock().get_mut(&self.id) {
            waiter.leader = Some(leader);
        }
        AccessFrame::Request(self.id, request.clone())
    }
}

impl Drop for PendingCheck<'_> {
    fn drop(&mut self) {
        self.delegation.waiters.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use kvraft_kv::{AuthStatus, Login};

    use super::*;

    #[test]
    fn response_counts_only_from_the_asked_peer_and_for_its_id() {
        let delegation = Delegation::new();
        let (check, mut receiver) = delegation.begin().unwrap();
        check.frame_for(MemberId(2), &AccessRequest::default());
        let status = AuthStatus { enabled: false, revision: 1 };
        let login = Login { status, token_key: Bytes::new(), user: None };
        let response = AccessResponse { login, verdict: Ok(()) };
        for (peer, id, is_accepted) in
            [(3, check.id, false), (2, !check.id, false), (2, check.id, true)]
        {
            let frame = AccessFrame::Response(id, response.clone()).encode();
            assert!(delegation.on_frame(MemberId(peer), &frame));
            assert_eq!(receiver.try_recv().is_ok(), is_accepted);
        }
    }
}
