//! The memory that clients' requests take while they arrive, and while they wait. More are refused,
//! not queued.
//!
//! Large writes also take turns. Otherwise a busy leader would refuse many of them, which would
//! then be sent to it again and again, and later ones could find room first.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use kvraft_base::limits;
use kvraft_kv::RequestLimits;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::{Instant, error::Elapsed, timeout_at},
};

/// What a waiting request takes beside its bytes: its task, its stream, its place in the maps.
const REQUEST_OVERHEAD_BYTES: usize = 2048;

/// For urgent requests alone.
const URGENT_SIZE_BYTES_MAX: usize = 4 << 20;

/// What an open call takes anyway. Less than that does not count while it arrives.
const SMALL_SIZE_BYTES: usize = 4 << 10;

/// Larger writes take turns. They do not fit into a frame of HTTP/2, so while they wait, they count
/// as arriving.
const SMALL_WRITE_SIZE_BYTES: usize = 16 << 10;

/// What the large writes may take whose turn it is. By default, a leader has room for those of
/// three servers, and a connection to it for twice as much.
const LARGE_WRITES_SIZE_BYTES_MAX: usize = 8 << 20;

/// A message is decoded up to this much above the request limit, so that a request that is slightly
/// too large gets etcd's error text.
const MESSAGE_MARGIN_BYTES: usize = 512 * 1024;

/// Greatest message that is decoded under any limits.
pub(crate) const MESSAGE_SIZE_BYTES_CEILING: usize =
    limits::REQUEST_SIZE_BYTES_CEILING + MESSAGE_MARGIN_BYTES;

/// Arriving requests get this many bytes for each byte by which the request limit is raised: enough
/// for eight of the largest over gRPC, or for two through the gateway.
const ARRIVING_GROWTH_FACTOR: usize = 8;

/// Memory of a comparison and two operations while the gateway parses them.
const TXN_OP_SIZE_BYTES: usize = 16 << 10;

/// The memory that clients' requests may take. Cheap to copy.
#[derive(Clone)]
pub(crate) struct RequestMemory {
    /// What is left, in bytes.
    all: Arc<Semaphore>,
    /// What is left for urgent requests alone, in bytes.
    urgent: Arc<Semaphore>,
    /// What is left for large requests that are still arriving, in bytes. Apart, so that clients
    /// that stop in the middle keep nobody else from being served.
    arriving: Arc<Semaphore>,
    /// What is left for large writes, in bytes.
    large_writes: Arc<Semaphore>,
    /// Greatest message that is decoded.
    message_size_bytes_max: Arc<AtomicUsize>,
}

/// Whether a request may be refused like any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Ordinary,
    /// It is small and seldom, and if it is refused, a client loses its lease or its watch, or this
    /// server does not do what it should by itself.
    Urgent,
}

/// The memory of one request.
pub(crate) type Admitted = OwnedSemaphorePermit;

/// What has come of one request, and its memory for as long as this lives.
#[derive(Debug, Default)]
pub(crate) struct Arrived {
    /// What is too little to be counted by itself.
    uncounted_size: usize,
    memory: Option<OwnedSemaphorePermit>,
}

impl RequestMemory {
    pub(crate) fn new(size_bytes_max: usize) -> Self {
        let size_bytes_max = size_bytes_max.min(Semaphore::MAX_PERMITS / 2);
        Self {
            all: Arc::new(Semaphore::new(size_bytes_max)),
            urgent: Arc::new(Semaphore::new(URGENT_SIZE_BYTES_MAX)),
            arriving: Arc::new(Semaphore::new(size_bytes_max)),
            large_writes: Arc::new(Semaphore::new(LARGE_WRITES_SIZE_BYTES_MAX)),
            message_size_bytes_max: Arc::new(AtomicUsize::new(
                limits::REQUEST_SIZE_BYTES_MAX + MESSAGE_MARGIN_BYTES,
            )),
        }
    }

    /// Returns the size of the greatest message that is decoded.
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
        self.all.add_permits(size_bytes);
        self.arriving.add_permits(size_bytes * ARRIVING_GROWTH_FACTOR + ops * TXN_OP_SIZE_BYTES);
    }

    /// Takes the memory of a request of about this size, if there is as much.
    pub(crate) fn admit(&self, size_bytes: usize, urgency: Urgency) -> Option<Admitted> {
        let take = |from| Semaphore::try_acquire_many_owned(from, cost(size_bytes)).ok();
        take(Arc::clone(&self.all)).or_else(|| match urgency {
            Urgency::Ordinary => None,
            Urgency::Urgent => take(Arc::clone(&self.urgent)),
        })
    }

    /// Takes the memory of another part of a request, if there is as much.
    pub(crate) fn arrive(&self, size_bytes: usize, arrived: &mut Arrived) -> bool {
        let size = arrived.uncounted_size.saturating_add(size_bytes);
        if arrived.memory.is_none() && size <= SMALL_SIZE_BYTES {
            arrived.uncounted_size = size;
            return true;
        }
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.arriving).try_acquire_many_owned(size) else {
            return false;
        };
        arrived.uncounted_size = 0;
        match &mut arrived.memory {
            Some(memory) => memory.merge(more),
            none => *none = Some(more),
        }
        true
    }

    /// Takes the memory of a request that has come and is not admitted yet, if there is as much.
    pub(crate) fn hold(&self, size_bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.arriving.try_acquire_many(cost(size_bytes)).ok()
    }

    /// Waits for the turn of a write, if it is a large one: they go in the order of their arrival.
    pub(crate) async fn turn(
        &self,
        size_bytes: usize,
        until: Instant,
    ) -> Result<Option<SemaphorePermit<'_>>, Elapsed> {
        if size_bytes <= SMALL_WRITE_SIZE_BYTES {
            return Ok(None);
        }
        // A write that exceeds the budget takes all of it, and so runs alone.
        let cost = cost(size_bytes.min(LARGE_WRITES_SIZE_BYTES_MAX - REQUEST_OVERHEAD_BYTES));
        let turn = timeout_at(until, self.large_writes.acquire_many(cost)).await?;
        Ok(turn.ok())
    }

    /// Waits for the memory of a small one.
    pub(crate) async fn wait(&self) -> Option<SemaphorePermit<'_>> {
        self.all.acquire_many(cost(0)).await.ok()
    }
}

impl Arrived {
    /// Whether it takes memory that counts.
    pub(crate) fn is_large(&self) -> bool {
        self.memory.is_some()
    }
}

/// So many requests are admitted at most, where all may take `size_bytes_max`.
pub(crate) fn request_count_max(size_bytes_max: usize) -> usize {
    size_bytes_max.saturating_add(URGENT_SIZE_BYTES_MAX) / REQUEST_OVERHEAD_BYTES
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
    async fn large_writes_take_turns_and_small_ones_do_not_wait() {
        let memory = RequestMemory::new(1);
        let until = Instant::now() + Duration::from_secs(3600);
        let begins = |size_bytes| memory.turn(size_bytes, until).now_or_never();
        let half = LARGE_WRITES_SIZE_BYTES_MAX / 2;
        let first = begins(half);
        assert!(first.is_some());
        let mut second = Box::pin(memory.turn(half, until));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(begins(half / 2).is_none(), "there is room, but it is not its turn");
        assert!(begins(SMALL_WRITE_SIZE_BYTES).is_some());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
