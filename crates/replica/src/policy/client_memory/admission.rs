//! Admits received requests to the core, from the pools that all clients share.
//!
//! The fair scheduler has already ordered these requests, so the pools serve them in FIFO order.
//! That also holds for large writes. Otherwise a busy leader would reject many of them, they would
//! be resent repeatedly, and later ones could overtake them.
//!
//! Invariants:
//! - `pending <= waiting-size`, plus any increase of the request limit;
//! - `delayed + queued for admission <= waiting-size`;
//! - no request overtakes a queued one, except an urgent one that fits in its reserve.

use super::{
    ClientMemory, Grant, Pool, Reserved,
    fair_pool::{ALL_CLIENTS, FairPool},
};

/// The overhead of a pending request: its task, stream and map entries.
pub const REQUEST_OVERHEAD_BYTES: usize = 2048;

/// Additional memory that only urgent requests, such as keep-alives, may use.
pub const URGENT_SIZE_BYTES_MAX: usize = 4 << 20;

/// Larger writes take turns. They span several HTTP/2 frames, so they hold memory of
/// [`Pool::Requests`] while they wait.
const SMALL_WRITE_SIZE_BYTES: usize = 16 << 10;

/// The limit on the total size of the large writes that this server has in progress. With default
/// limits, a leader can accept this much from each of three servers, and the send queue to the
/// leader holds twice as much.
const LARGE_WRITES_SIZE_BYTES_MAX: usize = 8 << 20;

// The indexes of the shared pools in `ClientMemory::pools`.
const DELAYED: usize = 2 * Pool::ALL.len();
const LARGE_WRITES: usize = DELAYED + 1;
const PENDING: usize = DELAYED + 2;
const URGENT: usize = DELAYED + 3;

/// Whether a request may use the urgent reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Any other request.
    Ordinary,
    /// A small, infrequent request whose rejection would cost a client its lease or watch, or would
    /// make this server skip an internal task.
    Urgent,
}

/// Whether a write needs [`ClientMemory::reserve_turn`].
#[must_use]
pub fn is_large_write(size_bytes: usize) -> bool {
    size_bytes > SMALL_WRITE_SIZE_BYTES
}

/// The part of a received request that holds no memory of [`Pool::Requests`].
#[must_use]
pub fn unreserved_bytes(size_bytes: usize) -> usize {
    if is_large_write(size_bytes) { 0 } else { size_bytes }
}

fn cost(size_bytes: usize) -> usize {
    REQUEST_OVERHEAD_BYTES + size_bytes
}

/// The shared pools, in the order of their indexes.
pub(super) fn shared_pools<T>(waiting_size_bytes: usize) -> [FairPool<T>; 4] {
    [waiting_size_bytes, LARGE_WRITES_SIZE_BYTES_MAX, waiting_size_bytes, URGENT_SIZE_BYTES_MAX]
        .map(FairPool::shared)
}

impl<T> ClientMemory<T> {
    /// Limits the large writes to half of the send queue to the leader.
    pub fn set_send_queue(&mut self, size_bytes: usize) {
        self.pools[LARGE_WRITES].resize(LARGE_WRITES_SIZE_BYTES_MAX.min(size_bytes / 2));
    }

    /// Enlarges the memory for pending requests, after the limit on a request has risen.
    pub fn grow_pending(&mut self, size_bytes: usize) {
        self.pools[PENDING].grow(size_bytes);
    }

    /// The memory of the requests that are arriving, delayed or pending.
    #[must_use]
    pub fn requests_bytes(&self) -> usize {
        let shared = [DELAYED, PENDING, URGENT].map(|at| self.pools[at].total_bytes());
        self.used_bytes(Pool::Requests) + shared.iter().sum::<usize>()
    }

    /// Reserves the memory of a request until its response, if that is available now.
    pub fn admit(&mut self, size_bytes: usize, urgency: Urgency) -> Option<Grant> {
        match self.grant_shared(PENDING, cost(size_bytes)) {
            None if urgency == Urgency::Urgent => self.grant_shared(URGENT, cost(size_bytes)),
            grant => grant,
        }
    }

    /// Queues a request that [`Self::admit`] has rejected, unless too many requests are delayed.
    pub fn reserve_admission(&mut self, size_bytes: usize, waiter: impl FnOnce() -> T) -> Reserved {
        let waiting_bytes = cost(unreserved_bytes(size_bytes));
        let can_fit = cost(size_bytes) <= self.pools[PENDING].size_bytes();
        if !can_fit || !self.can_delay(waiting_bytes) {
            return Reserved::Rejected;
        }
        self.reserve_at(PENDING, ALL_CLIENTS, cost(size_bytes), waiting_bytes, waiter)
    }

    /// Reserves the memory for further work of a request that may have taken effect. It is never
    /// rejected.
    pub fn reserve_follow_up(&mut self, waiter: impl FnOnce() -> T) -> Reserved {
        self.reserve_at(PENDING, ALL_CLIENTS, cost(0), 0, waiter)
    }

    /// Reserves a large write's turn. It is never rejected. A write that exceeds the limit runs
    /// alone.
    pub fn reserve_turn(&mut self, size_bytes: usize, waiter: impl FnOnce() -> T) -> Reserved {
        self.reserve_at(LARGE_WRITES, ALL_CLIENTS, cost(size_bytes), 0, waiter)
    }

    /// Reserves the memory of a received request that waits for something other than memory.
    /// Returns `None` if too many requests are delayed.
    pub fn hold(&mut self, size_bytes: usize) -> Option<Grant> {
        let waiting_bytes = cost(unreserved_bytes(size_bytes));
        if !self.can_delay(waiting_bytes) {
            return None;
        }
        self.grant_shared(DELAYED, waiting_bytes)
    }

    fn can_delay(&self, waiting_bytes: usize) -> bool {
        let used_bytes = self.pools[DELAYED].total_bytes() + self.pools[PENDING].waiting_bytes();
        used_bytes + waiting_bytes <= self.pools[DELAYED].size_bytes()
    }

    fn grant_shared(&mut self, at: usize, size_bytes: usize) -> Option<Grant> {
        if size_bytes > self.pools[at].size_bytes() {
            return None;
        }
        self.try_grant(at, ALL_CLIENTS, size_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_and_queued_requests_share_one_bound() {
        let mut memory = ClientMemory::new(cost(0) * 2, 1);
        let pending = memory.admit(1, Urgency::Ordinary).unwrap();
        let _delayed = memory.hold(0).unwrap();
        assert!(matches!(memory.reserve_admission(0, || 1), Reserved::Queued(_)));
        assert!(matches!(memory.reserve_admission(0, || 2), Reserved::Rejected));
        assert!(memory.hold(0).is_none());
        assert!(matches!(memory.reserve_follow_up(|| 3), Reserved::Queued(_)));
        assert_eq!(memory.requests_bytes(), cost(0) * 3 + 1);
        memory.release(pending);
        let granted = std::iter::from_fn(|| memory.grant_next()).map(|(waiter, _)| waiter);
        assert_eq!(granted.collect::<Vec<_>>(), [1, 3]);
        assert!(memory.hold(0).is_some());
    }

    #[test]
    fn only_an_urgent_request_overtakes_the_queue() {
        let mut memory = ClientMemory::new(cost(0) * 2, 1);
        let _pending = memory.admit(0, Urgency::Ordinary).unwrap();
        assert!(matches!(memory.reserve_admission(1, || ()), Reserved::Queued(_)));
        assert!(memory.admit(0, Urgency::Ordinary).is_none());
        let urgent_count = std::iter::from_fn(|| memory.admit(0, Urgency::Urgent)).count();
        assert_eq!(urgent_count, URGENT_SIZE_BYTES_MAX / cost(0));
    }

    #[test]
    fn request_that_exceeds_the_pool_is_rejected_until_the_pool_grows() {
        let mut memory = ClientMemory::new(1 << 20, 1);
        assert!(memory.admit(1 << 20, Urgency::Ordinary).is_none());
        assert!(matches!(memory.reserve_admission(1 << 20, || ()), Reserved::Rejected));
        memory.grow_pending(cost(0));
        assert!(memory.admit(1 << 20, Urgency::Ordinary).is_some());
    }
}
