//! The memory budget for responses, from before they are encoded until the client has read them.
//!
//! It is needed because the HTTP libraries buffer a response of any size until its client reads it.
//!
//! Invariant: streamed responses use at most three quarters of the budget and queue for it, so they
//! cannot crowd out smaller responses, which never wait.
//!
//! Not covered: events for gRPC watchers, which are shared and have a budget of their own.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Responses up to this size are not charged: an open call already uses as much memory.
const SMALL_SIZE_BYTES: usize = 4 << 10;

/// The budget. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ResponseBudget {
    all: Arc<Semaphore>,
    size_bytes_max: usize,
    /// The share of `all` that streamed responses may use.
    streamed: Arc<Semaphore>,
    streamed_size_max: u32,
}

/// A part of the budget, which is returned when the last clone is dropped.
///
/// As an extension of an HTTP response, it marks a body whose memory is already reserved.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservation(Option<Arc<Permits>>);

#[derive(Debug)]
struct Permits {
    all: OwnedSemaphorePermit,
    _streamed: Option<OwnedSemaphorePermit>,
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Reservation {
    fn new(all: OwnedSemaphorePermit, streamed: Option<OwnedSemaphorePermit>) -> Self {
        Self(Some(Arc::new(Permits { all, _streamed: streamed })))
    }

    /// Keeps the reservation until every part of the returned bytes has been dropped.
    pub(crate) fn attach(&self, bytes: Bytes) -> Bytes {
        match self.0 {
            Some(_) => Bytes::from_owner(ReservedBytes { bytes, _reservation: self.clone() }),
            None => bytes,
        }
    }
}

impl ResponseBudget {
    pub(crate) fn new(size_bytes_max: usize) -> Self {
        let size = size_bytes_max.min(Semaphore::MAX_PERMITS);
        let streamed_size = size - size / 4;
        Self {
            all: Arc::new(Semaphore::new(size)),
            size_bytes_max: size,
            streamed: Arc::new(Semaphore::new(streamed_size)),
            streamed_size_max: u32::try_from(streamed_size).unwrap_or(u32::MAX),
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.size_bytes_max - self.all.available_permits()
    }

    /// Reserves memory for a non-streamed response. Returns `None` if the budget is exhausted.
    /// A response that exceeds the budget is charged half of it plus a byte, so that only one is in
    /// progress, and smaller responses continue beside it.
    pub(crate) fn try_reserve(&self, size_bytes: usize) -> Option<Reservation> {
        if size_bytes <= SMALL_SIZE_BYTES {
            return Some(Reservation::default());
        }
        let cost =
            if size_bytes > self.size_bytes_max { self.size_bytes_max / 2 + 1 } else { size_bytes };
        let size = u32::try_from(cost).ok()?;
        Some(Reservation::new(Arc::clone(&self.all).try_acquire_many_owned(size).ok()?, None))
    }

    /// Reserves memory for a result that waits to be streamed, at most half of the part that
    /// streamed responses leave free.
    pub(crate) fn try_reserve_waiting(&self, size_bytes: usize) -> Option<Reservation> {
        self.try_reserve(size_bytes.min(self.size_bytes_max / 8))
    }

    /// Charges `bytes` to the budget until they are dropped. Returns `None` if it is exhausted.
    pub(crate) fn keep(&self, bytes: Bytes) -> Option<Bytes> {
        Some(self.try_reserve(bytes.len())?.attach(bytes))
    }

    /// Reserves the working memory of a streamed response, if that needs no waiting.
    pub(crate) fn try_reserve_streamed(&self, size_bytes: usize) -> Option<Reservation> {
        let size = self.streamed_cost(size_bytes);
        let streamed = Arc::clone(&self.streamed).try_acquire_many_owned(size).ok()?;
        let all = Arc::clone(&self.all).try_acquire_many_owned(size).ok()?;
        Some(Reservation::new(all, Some(streamed)))
    }

    /// Waits for the working memory of a streamed response, in order of arrival.
    pub(crate) async fn reserve_streamed(&self, size_bytes: usize) -> Reservation {
        let size = self.streamed_cost(size_bytes);
        let streamed = Arc::clone(&self.streamed).acquire_many_owned(size).await;
        let all = Arc::clone(&self.all).acquire_many_owned(size).await;
        Reservation::new(all.expect("the budget is never closed"), streamed.ok())
    }

    /// Whether a reservation is sufficient for a streamed response.
    pub(crate) fn covers(&self, reservation: &Reservation, size_bytes: usize) -> bool {
        let cost = self.streamed_cost(size_bytes) as usize;
        reservation.0.as_ref().is_some_and(|permits| permits.all.num_permits() >= cost)
    }

    /// The size to reserve for a streamed response, capped at the part of the budget that streamed
    /// responses may use. A response above the cap is thus the only one being streamed.
    fn streamed_cost(&self, size_bytes: usize) -> u32 {
        u32::try_from(size_bytes).unwrap_or(u32::MAX).min(self.streamed_size_max)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn oversized_responses_are_admitted_one_at_a_time() {
        let budget = ResponseBudget::new(100_000);
        let first = budget.try_reserve(1 << 30).unwrap();
        assert!(budget.try_reserve(1 << 30).is_none() && budget.try_reserve(40_000).is_some());
        drop(first);
        let _streamed = budget.try_reserve_streamed(1 << 30).unwrap();
        let _waiting = budget.try_reserve_waiting(1 << 30).unwrap();
        assert!(budget.try_reserve(10_000).is_some());
    }

    #[test]
    fn a_response_counts_until_its_last_part_is_dropped() {
        let budget = ResponseBudget::new(10_000);
        let answer = |size| Bytes::from(vec![7; size]);
        let mut first = budget.keep(answer(6000)).unwrap();
        assert_eq!(first, answer(6000));
        let end = first.split_off(5999);
        drop(first);
        assert!(budget.keep(answer(6000)).is_none() && budget.keep(answer(100)).is_some());
        drop(end);
        assert!(budget.keep(answer(6000)).is_some());
    }

    #[test]
    fn streamed_responses_queue_and_leave_room_for_small_ones() {
        let budget = ResponseBudget::new(100_000);
        let first = budget.try_reserve_streamed(50_000).unwrap();
        let mut oversized = Box::pin(budget.reserve_streamed(1 << 40));
        assert!(oversized.as_mut().now_or_never().is_none());
        assert!(budget.try_reserve_streamed(10_000).is_none(), "must not overtake a waiter");
        assert!(budget.try_reserve(50_000).is_some());
        assert!(budget.covers(&first, 50_000) && !budget.covers(&first, 50_001));
        drop(first);
        let oversized = oversized.now_or_never().unwrap();
        assert!(budget.covers(&oversized, 1 << 40));
        assert!(budget.try_reserve(25_000).is_some() && budget.try_reserve(25_001).is_none());
    }
}
