//! Reserves the memory for the results of reads and writes.
//!
//! Invariants:
//! - a read that must wait drops its answer, and is repeated once it has the memory;
//! - a write waits before it is proposed, so one that took effect never fails for lack of memory.

use std::sync::Arc;

use kvraft_kv::{
    Answer, Query, RangeResponse, Request, Requester, Response, ResponseOp, SessionOp,
};
use kvraft_replica::{
    Failure,
    policy::client_memory::{Pool, memory_of_answer, memory_of_response, result_bytes_max},
};
use tonic::Status;

use super::{GrpcResult, LargeResponse, Service, errors, layout::Layout};
use crate::{
    api::{call_context::CallContext, message::Repeatable},
    runtime::{
        client_memory::{Account, Reservation, Reserving, SMALL_SIZE_BYTES},
        request_memory::unreserved_bytes,
    },
};

/// The form in which the dispatcher sends a handler's message.
pub(super) enum Delivery {
    /// Encoded at once, within this reservation.
    Whole(Reservation),
    /// Replaced by a response that reads its pairs while it is sent.
    Large(Box<LargeResponse>),
}

impl Delivery {
    pub(super) fn respond<T>(self, message: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(message);
        match self {
            Self::Whole(reservation) if reservation.is_empty() => {}
            Self::Whole(reservation) => {
                drop(response.extensions_mut().insert(Arc::new(reservation)))
            }
            Self::Large(large) => drop(response.extensions_mut().insert(*large)),
        }
        response
    }
}

impl Service {
    /// The account of the current call's connection.
    pub(super) fn account(&self) -> Arc<Account> {
        let of_call = CallContext::with(|call| Arc::clone(&call.account));
        of_call.unwrap_or_else(|| Arc::clone(&self.0.own_account))
    }

    /// Reads keys as the user `known`, or else as the caller, and reserves the answer's memory.
    pub(super) async fn read_reserved(
        &self,
        known: Option<Requester>,
        query: Query,
        mut linearizable: bool,
    ) -> Result<(Answer, Reservation), Status> {
        // The memory that the first attempt has waited for. The second attempt always returns.
        let mut estimate = None;
        loop {
            let answer =
                self.read_keys_as(known.clone(), Box::new(query.clone()), linearizable).await?;
            let (pool, size_bytes) = memory_of_answer(&answer);
            if size_bytes <= SMALL_SIZE_BYTES {
                return Ok((answer, Reservation::default()));
            }
            let account = self.account();
            if let Some(estimate) = estimate {
                return Ok((answer, account.correct(estimate, pool, size_bytes)));
            }
            let queued = match account.reserve(pool, size_bytes, Some(0)) {
                Reserving::Granted(reservation) => return Ok((answer, reservation)),
                queued => queued,
            };
            drop(answer);
            estimate = Some(queued.wait().await.ok_or_else(errors::response_queue_full)?);
            // The first read has shown that this server's state is recent enough.
            linearizable = false;
        }
    }

    /// Responds to a read whose pairs are deferred.
    pub(super) fn stream_answer<T: Default>(
        &self,
        layout: Layout,
        reservation: Reservation,
    ) -> GrpcResult<T> {
        let large = LargeResponse::new(self, layout, reservation, Some(Repeatable))?;
        Ok(Delivery::Large(Box::new(large)).respond(T::default()))
    }

    /// Proposes a request, and reserves the memory of its response.
    async fn propose_reserved(
        &self,
        request: Request,
        size_bytes: usize,
        session: Option<SessionOp>,
    ) -> Result<(Response, Reservation), Status> {
        let account = self.account();
        let result_bytes = result_bytes_max(&request, session.is_some());
        let reserving =
            account.reserve(Pool::Results, result_bytes, Some(unreserved_bytes(size_bytes)));
        let estimate = reserving.wait().await.ok_or_else(|| errors::failed(Failure::Busy))?;
        let response = self.propose(request, size_bytes, session).await?;
        // The batches of deferred pairs are never rejected, so this charge must bound the number of
        // such responses.
        let batch_bytes = if response.has_deferred() { 2 * SMALL_SIZE_BYTES } else { 0 };
        let size_bytes = batch_bytes + memory_of_response(&response);
        Ok((response, account.correct(estimate, Pool::Results, size_bytes)))
    }

    /// Proposes a transaction that consists of one read, and returns the response to that read.
    pub(super) async fn read_through_log(
        &self,
        request: Request,
        size_bytes: usize,
    ) -> Result<(RangeResponse, Reservation), Status> {
        let (response, reservation) = self.propose_reserved(request, size_bytes, None).await?;
        let Response::Txn(mut txn) = response else { return Err(errors::unexpected_reply()) };
        match txn.responses.pop() {
            Some(ResponseOp::Range(range)) => Ok((range, reservation)),
            _ => Err(errors::unexpected_reply()),
        }
    }

    /// Proposes a write to keys. Any deferred pairs move from its response to the [`Delivery`].
    pub(super) async fn write_reserved(
        &self,
        request: Request,
        size_bytes: usize,
        session: Option<SessionOp>,
    ) -> Result<(Response, Delivery), Status> {
        let (mut response, reservation) =
            self.propose_reserved(request, size_bytes, session).await?;
        if !response.has_deferred() {
            return Ok((response, Delivery::Whole(reservation)));
        }
        let header = self.header(response.revision());
        let layout = match &mut response {
            Response::Put(put) => Layout::put(put, header),
            Response::DeleteRange(delete) => Layout::delete(delete, header),
            Response::Txn(txn) => Layout::txn(txn, header),
            _ => return Err(errors::unexpected_reply()),
        };
        let large = LargeResponse::new(self, layout, reservation, None)?;
        Ok((response, Delivery::Large(Box::new(large))))
    }
}
