//! The size limits of a request, and the waits for its admission to the core. The decisions are in
//! [`kvraft_replica::policy::client_memory`].

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use kvraft_base::limits;
use kvraft_kv::RequestLimits;
pub(crate) use kvraft_replica::policy::client_memory::{Urgency, unreserved_bytes};
use kvraft_replica::{MemoryBudget, MemoryShare, policy::client_memory::is_large_write};
use tokio::time::{Instant, error::Elapsed, timeout_at};

use super::client_memory::{Account, ClientPools, Reservation};

/// A message is decoded up to this much above the request limit, so that a request that is slightly
/// too large gets etcd's error text.
const MESSAGE_MARGIN_BYTES: usize = 512 * 1024;

/// Maximum size of a decoded message under the highest possible request limit.
pub(crate) const MESSAGE_SIZE_BYTES_CEILING: usize =
    limits::REQUEST_SIZE_BYTES_CEILING + MESSAGE_MARGIN_BYTES;

/// The pool for arriving requests grows by this multiple of any increase in the request limit: for
/// eight maximum-size requests over gRPC, or for two through the gateway.
const ARRIVING_GROWTH_FACTOR: usize = 8;

/// The memory that the gateway needs to parse one comparison and two operations. Raising
/// `max-txn-ops` by one lets a transaction hold that much more.
const TXN_OP_SIZE_BYTES: usize = 16 << 10;

/// The largest flow control window of a stream.
const STREAM_WINDOW_BYTES_MAX: usize = 8 << 20;

/// The memory budget for client requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestMemory {
    /// The account for the pools that all clients share. It belongs to no connection.
    shared: Arc<Account>,
    /// The setting `waiting-size`.
    pub(crate) waiting_size_bytes: usize,
    pub(crate) clients: Arc<ClientPools>,
    /// The size of the whole pool for arriving requests.
    arriving_size_bytes_max: Arc<AtomicUsize>,
    /// The most that a client can send of a request that waits for memory.
    pub(crate) stream_window_bytes: usize,
    /// The current size limit for decoding a message.
    message_size_bytes_max: Arc<AtomicUsize>,
}

/// The memory reservation of one request.
pub(crate) type AdmissionPermit = Reservation;

impl RequestMemory {
    pub(crate) fn new(size_bytes_max: usize, unread_size_bytes: usize) -> Self {
        // Sums of sizes must not overflow.
        let size_bytes_max = size_bytes_max.min(usize::MAX / 16);
        let clients = ClientPools::new(size_bytes_max, unread_size_bytes);
        Self {
            shared: Account::open(&clients, u64::MAX, "".into()),
            waiting_size_bytes: size_bytes_max,
            clients,
            stream_window_bytes: STREAM_WINDOW_BYTES_MAX,
            arriving_size_bytes_max: Arc::new(AtomicUsize::new(size_bytes_max)),
            message_size_bytes_max: Arc::new(AtomicUsize::new(
                limits::REQUEST_SIZE_BYTES_MAX + MESSAGE_MARGIN_BYTES,
            )),
        }
    }

    /// Limits the large writes to half of the send queue to the leader.
    pub(crate) fn with_send_queue(self, size_bytes: usize) -> Self {
        self.clients.update(|pools| pools.set_send_queue(size_bytes));
        self
    }

    /// Limits the data that a waiting request can buffer to its share of the budget.
    pub(crate) fn within(self, budget: MemoryBudget) -> Self {
        let stream_window_bytes = budget.cap(self.stream_window_bytes, MemoryShare::StreamWindow);
        Self { stream_window_bytes, ..self }
    }

    /// The memory of the requests that are arriving, delayed or pending.
    pub(crate) fn used_bytes(&self) -> usize {
        self.clients.update(|pools| pools.requests_bytes())
    }

    /// The most memory that one request may take, with its headers and its decoded form.
    pub(crate) fn request_size_bytes_max(&self) -> usize {
        self.arriving_size_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns the current size limit for decoding a message.
    pub(crate) fn message_size_bytes_max(&self) -> usize {
        self.message_size_bytes_max.load(Ordering::Relaxed)
    }

    /// Accepts messages up to this request limit from now on.
    pub(crate) fn set_request_size_limit(&self, size_bytes: usize) {
        self.message_size_bytes_max.store(size_bytes + MESSAGE_MARGIN_BYTES, Ordering::Relaxed);
    }

    /// Enlarges the budgets from limits `before` to the higher limits `after`. Without that, the
    /// largest requests would never fit.
    pub(crate) fn grow(&self, before: RequestLimits, after: RequestLimits) {
        let (size_before, ops_before) = before.above_default();
        let (size_after, ops_after) = after.above_default();
        let size_bytes = size_after - size_before;
        let ops = ops_after - ops_before;
        self.clients.update(|pools| pools.grow_pending(size_bytes));
        let growth = size_bytes * ARRIVING_GROWTH_FACTOR + ops * TXN_OP_SIZE_BYTES;
        self.arriving_size_bytes_max.fetch_add(growth, Ordering::Relaxed);
        self.clients.update(|pools| pools.grow_requests(growth));
    }

    /// Reserves memory for a request of approximately `size_bytes`, if available.
    pub(crate) fn admit(&self, size_bytes: usize, urgency: Urgency) -> Option<AdmissionPermit> {
        self.shared.try_reserve_with(|pools| pools.admit(size_bytes, urgency))
    }

    /// Waits for the memory of a request that [`Self::admit`] rejected. Returns `None` if too many
    /// requests wait, or at `until`.
    pub(crate) async fn wait_for_admission(
        &self,
        size_bytes: usize,
        until: Instant,
    ) -> Option<AdmissionPermit> {
        let admission = self
            .shared
            .reserve_with(false, |pools, waiter| pools.reserve_admission(size_bytes, waiter));
        timeout_at(until, admission.wait()).await.ok()?
    }

    /// Reserves memory for a fully received request while it waits to be submitted to the core.
    /// Returns `None` if too many requests wait.
    pub(crate) fn hold(&self, size_bytes: usize) -> Option<Reservation> {
        self.shared.try_reserve_with(|pools| pools.hold(size_bytes))
    }

    /// Waits until a large write may proceed, in FIFO order. Small writes do not wait.
    pub(crate) async fn wait_for_write_turn(
        &self,
        size_bytes: usize,
        until: Instant,
    ) -> Result<Option<Reservation>, Elapsed> {
        if !is_large_write(size_bytes) {
            return Ok(None);
        }
        let turn =
            self.shared.reserve_with(false, |pools, waiter| pools.reserve_turn(size_bytes, waiter));
        timeout_at(until, turn.wait()).await
    }

    /// Waits until the budget has room for a small request, and reserves that memory.
    pub(crate) async fn admit_follow_up(&self) -> Option<Reservation> {
        self.shared
            .reserve_with(false, |pools, waiter| pools.reserve_follow_up(waiter))
            .wait()
            .await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn large_writes_queue_and_small_ones_do_not() {
        let memory = RequestMemory::new(1, 1).with_send_queue(4 << 20);
        let until = Instant::now() + Duration::from_secs(3600);
        let begins = |size_bytes| memory.wait_for_write_turn(size_bytes, until).now_or_never();
        let half = 1 << 20;
        let first = begins(half);
        assert!(first.is_some());
        let mut second = Box::pin(memory.wait_for_write_turn(half, until));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(begins(half / 2).is_none(), "must not overtake a waiter");
        assert!(begins(16 << 10).is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
