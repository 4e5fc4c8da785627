//! The memory for client requests that the core executes, or that wait to be submitted to it.
//! [`ClientPools`] covers large requests while they are received.
//!
//! Large writes are also admitted in FIFO order. Otherwise a busy leader would reject many of them,
//! they would be resent repeatedly, and later ones could overtake them.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use kvraft_base::limits;
use kvraft_kv::RequestLimits;
use kvraft_replica::{MemoryBudget, MemoryShare, policy::client_memory::Pool};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::{Instant, error::Elapsed, timeout_at},
};

use super::client_memory::ClientPools;
use crate::config::{REQUEST_OVERHEAD_BYTES, URGENT_SIZE_BYTES_MAX};

/// Larger writes are admitted in FIFO order. They span several HTTP/2 frames, so they hold memory
/// of [`ClientPools`] while they wait.
const SMALL_WRITE_SIZE_BYTES: usize = 16 << 10;

/// The limit on the total size of the large writes that this server has in progress. With default
/// limits, a leader can accept this much from each of three servers, and the send queue to the
/// leader holds twice as much.
const LARGE_WRITES_SIZE_BYTES_MAX: usize = 8 << 20;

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
    /// The remaining budget, in bytes.
    all: Arc<Semaphore>,
    /// The size of the whole budget `all`.
    size_bytes_max: Arc<AtomicUsize>,
    /// The remaining reserve for urgent requests, in bytes.
    urgent: Arc<Semaphore>,
    /// The remaining budget for requests that wait to be submitted, in bytes.
    delayed: Arc<Semaphore>,
    /// The setting `waiting-size`, which is the size of the whole budget `delayed`.
    pub(crate) waiting_size_bytes: usize,
    pub(crate) clients: Arc<ClientPools>,
    /// The size of the whole pool for arriving requests.
    arriving_size_bytes_max: Arc<AtomicUsize>,
    /// The most that a client can send of a request that waits for memory.
    pub(crate) stream_window_bytes: usize,
    /// The remaining budget for large writes, in bytes.
    large_writes: Arc<Semaphore>,
    large_writes_size_max: usize,
    /// The current size limit for decoding a message.
    message_size_bytes_max: Arc<AtomicUsize>,
}

/// Whether a request may use the urgent reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Ordinary,
    /// A small, infrequent request whose rejection would cost a client its lease or watch, or would
    /// make this server skip an internal task.
    Urgent,
}

/// The memory reservation of one request.
pub(crate) type AdmissionPermit = OwnedSemaphorePermit;

impl RequestMemory {
    pub(crate) fn new(size_bytes_max: usize, unread_size_bytes: usize) -> Self {
        let size_bytes_max = size_bytes_max.min(Semaphore::MAX_PERMITS / 2);
        Self {
            all: Arc::new(Semaphore::new(size_bytes_max)),
            size_bytes_max: Arc::new(AtomicUsize::new(size_bytes_max)),
            urgent: Arc::new(Semaphore::new(URGENT_SIZE_BYTES_MAX)),
            delayed: Arc::new(Semaphore::new(size_bytes_max)),
            waiting_size_bytes: size_bytes_max,
            clients: ClientPools::new(size_bytes_max, unread_size_bytes),
            stream_window_bytes: STREAM_WINDOW_BYTES_MAX,
            arriving_size_bytes_max: Arc::new(AtomicUsize::new(size_bytes_max)),
            large_writes: Arc::new(Semaphore::new(LARGE_WRITES_SIZE_BYTES_MAX)),
            large_writes_size_max: LARGE_WRITES_SIZE_BYTES_MAX,
            message_size_bytes_max: Arc::new(AtomicUsize::new(
                limits::REQUEST_SIZE_BYTES_MAX + MESSAGE_MARGIN_BYTES,
            )),
        }
    }

    /// Limits the large writes to half of the send queue to the leader.
    pub(crate) fn with_send_queue(self, size_bytes: usize) -> Self {
        let size = LARGE_WRITES_SIZE_BYTES_MAX.min(size_bytes / 2);
        Self { large_writes: Arc::new(Semaphore::new(size)), large_writes_size_max: size, ..self }
    }

    /// Limits the data that a waiting request can buffer to its share of the budget.
    pub(crate) fn within(self, budget: MemoryBudget) -> Self {
        let stream_window_bytes = budget.cap(self.stream_window_bytes, MemoryShare::StreamWindow);
        Self { stream_window_bytes, ..self }
    }

    /// The memory of the requests that are arriving, delayed or pending.
    pub(crate) fn used_bytes(&self) -> usize {
        let total_bytes = self.size_bytes_max.load(Ordering::Relaxed) + self.waiting_size_bytes;
        let free_bytes = self.all.available_permits() + self.delayed.available_permits();
        total_bytes.saturating_sub(free_bytes) + self.clients.used_bytes(&[Pool::Requests])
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
        let (before, after) = (before.above_default(), after.above_default());
        let (size_bytes, ops) = (after.0 - before.0, after.1 - before.1);
        self.size_bytes_max.fetch_add(size_bytes, Ordering::Relaxed);
        self.all.add_permits(size_bytes);
        let growth = size_bytes * ARRIVING_GROWTH_FACTOR + ops * TXN_OP_SIZE_BYTES;
        self.arriving_size_bytes_max.fetch_add(growth, Ordering::Relaxed);
        self.clients.update(|pools| pools.grow_requests(growth));
    }

    /// Reserves memory for a request of approximately `size_bytes`, if available.
    pub(crate) fn admit(&self, size_bytes: usize, urgency: Urgency) -> Option<AdmissionPermit> {
        let take = |from| Semaphore::try_acquire_many_owned(from, cost(size_bytes)).ok();
        take(Arc::clone(&self.all)).or_else(|| match urgency {
            Urgency::Ordinary => None,
            Urgency::Urgent => take(Arc::clone(&self.urgent)),
        })
    }

    /// Waits for the memory of a request that [`Self::admit`] rejected. Returns `None` if too many
    /// requests wait, or at `until`.
    pub(crate) async fn admit_by(
        &self,
        size_bytes: usize,
        until: Instant,
    ) -> Option<AdmissionPermit> {
        let _held = self.hold(size_bytes)?;
        // A request that can never fit would block all later ones.
        if cost(size_bytes) as usize > self.size_bytes_max.load(Ordering::Relaxed) {
            return None;
        }
        let admission = Arc::clone(&self.all).acquire_many_owned(cost(size_bytes));
        timeout_at(until, admission).await.ok()?.ok()
    }

    /// Reserves memory for a fully received request while it waits to be submitted to the core.
    /// Returns `None` if too many requests wait.
    pub(crate) fn hold(&self, size_bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.delayed.try_acquire_many(cost(unreserved_bytes(size_bytes))).ok()
    }

    /// Waits until a large write may proceed, in FIFO order. Small writes do not wait.
    pub(crate) async fn turn(
        &self,
        size_bytes: usize,
        until: Instant,
    ) -> Result<Option<SemaphorePermit<'_>>, Elapsed> {
        if size_bytes <= SMALL_WRITE_SIZE_BYTES {
            return Ok(None);
        }
        // A write that exceeds the budget takes all of it, and so runs alone.
        let cost = cost(size_bytes.min(self.large_writes_size_max - REQUEST_OVERHEAD_BYTES));
        let turn = timeout_at(until, self.large_writes.acquire_many(cost)).await?;
        Ok(turn.ok())
    }

    /// Waits until the budget has room for a small request, and reserves that memory.
    pub(crate) async fn wait(&self) -> Option<SemaphorePermit<'_>> {
        self.all.acquire_many(cost(0)).await.ok()
    }
}

/// The part of a received request that holds no memory of [`ClientPools`].
pub(crate) fn unreserved_bytes(size_bytes: usize) -> usize {
    if size_bytes > SMALL_WRITE_SIZE_BYTES { 0 } else { size_bytes }
}

fn cost(size_bytes: usize) -> u32 {
    u32::try_from(REQUEST_OVERHEAD_BYTES + size_bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn large_writes_queue_and_small_ones_do_not() {
        let memory = RequestMemory::new(1, 1);
        let until = Instant::now() + Duration::from_secs(3600);
        let begins = |size_bytes| memory.turn(size_bytes, until).now_or_never();
        let half = LARGE_WRITES_SIZE_BYTES_MAX / 2;
        let first = begins(half);
        assert!(first.is_some());
        let mut second = Box::pin(memory.turn(half, until));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(begins(half / 2).is_none(), "must not overtake a waiter");
        assert!(begins(SMALL_WRITE_SIZE_BYTES).is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
