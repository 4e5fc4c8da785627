//! The memory of one request, from its first byte until it is answered.
//!
//! Invariant: a request never waits while it holds a reservation, or two half-received requests
//! could wait for each other. To grow, it releases its reservation and queues for the total.

use std::sync::Arc;

use kvraft_replica::{Failure, policy::client_memory::Pool};
use tonic::Status;

use crate::{
    api::errors,
    runtime::{
        client_memory::{Account, Reservation, SMALL_SIZE_BYTES},
        request_memory::RequestMemory,
    },
};

#[derive(Debug)]
pub(crate) struct RequestPermit {
    pub(crate) account: Arc<Account>,
    used_bytes: usize,
    reserved_bytes: usize,
    reservation: Reservation,
}

impl RequestPermit {
    pub(crate) fn new(account: Arc<Account>) -> Self {
        let reservation = Reservation::default();
        Self { account, used_bytes: 0, reserved_bytes: SMALL_SIZE_BYTES, reservation }
    }

    /// Whether the request is charged to the pool.
    pub(crate) fn is_large(&self) -> bool {
        !self.reservation.is_empty()
    }

    /// Records that a message of `size_bytes` has replaced all that was charged. The reservation
    /// stays, and covers the decoding of that message.
    pub(crate) fn on_converted(&mut self, size_bytes: usize) {
        self.used_bytes = size_bytes;
    }

    /// Charges `size_bytes` more, and waits if the reservation does not cover them. It then also
    /// reserves the `expected_bytes` that the client has yet to send.
    pub(crate) async fn add(
        &mut self,
        memory: &RequestMemory,
        size_bytes: usize,
        expected_bytes: usize,
    ) -> Result<(), Status> {
        self.used_bytes = self.used_bytes.saturating_add(size_bytes);
        if self.used_bytes > memory.request_size_bytes_max().max(SMALL_SIZE_BYTES) {
            return Err(errors::exceeds_request_memory());
        }
        if self.used_bytes <= self.reserved_bytes {
            return Ok(());
        }
        // The margin usually covers the decoded request, which saves a second wait.
        let total_bytes = self.used_bytes + expected_bytes + SMALL_SIZE_BYTES;
        // Flow control keeps the rest of the request in the client.
        let kept_bytes = self.used_bytes + expected_bytes.min(memory.stream_window_bytes);
        self.reservation = Reservation::default();
        let reserving = self.account.reserve(Pool::Requests, total_bytes, Some(kept_bytes));
        self.reservation = reserving.wait().await.ok_or_else(|| errors::failed(Failure::Busy))?;
        self.reserved_bytes = total_bytes;
        Ok(())
    }
}
