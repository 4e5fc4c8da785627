//! The bounded, non-blocking send queue of a connection.
//!
//! Invariants:
//! - at most the caller's limit is queued, regardless of the peer, plus a reserve for small frames,
//!   so that heartbeats are sent even when data has filled the queue;
//! - a frame larger than the default frame size limit may exceed that bound by its own size;
//! - nothing is queued without a connection: such frames are dropped and counted. Stale frames
//!   would only delay new ones after a reconnect.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::limits;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{SendError, writer::SharedWriter};

#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct State {
    frames: VecDeque<Bytes>,
    size_bytes: usize,
    /// `None` without a connection.
    writer: Option<SharedWriter>,
}

impl Queue {
    /// Starts accepting frames, because a connection is up.
    pub(super) fn open(&self, writer: SharedWriter) {
        self.state.lock().writer = Some(writer);
    }

    pub(super) fn writer(&self) -> Option<SharedWriter> {
        self.state.lock().writer.clone()
    }

    /// Drops the queued frames, and rejects new ones until the next `open`. Returns the number
    /// dropped.
    pub(super) fn close(&self) -> u64 {
        let mut state = self.state.lock();
        let count = state.frames.len() as u64;
        *state = State::default();
        count
    }

    /// Adds a frame, unless there is no connection or the queue is full. Wakes no task.
    pub(super) fn push(&self, frame: Bytes, limit: usize) -> Result<(), SendError> {
        let mut state = self.state.lock();
        if state.writer.is_none() {
            return Err(SendError::Closed);
        }
        let is_oversized = frame.len() > limits::FRAME_SIZE_BYTES_MAX;
        let has_room = match is_oversized {
            true => state.size_bytes <= limit,
            false => limits::peer_frame_fits(frame.len(), state.size_bytes, limit),
        };
        if !has_room {
            return Err(SendError::Full);
        }
        state.size_bytes += limits::peer_frame_cost(frame.len());
        state.frames.push_back(frame);
        Ok(())
    }

    /// Dequeues up to `size_bytes_max` of frames. The first frame is taken even if it is larger.
    pub(super) fn take(&self, size_bytes_max: usize) -> Vec<Bytes> {
        let mut state = self.state.lock();
        let mut taken = Vec::new();
        let mut size_bytes = 0;
        let mut cost_bytes = 0;
        while let Some(frame) = state.frames.front() {
            if !taken.is_empty() && size_bytes + frame.len() > size_bytes_max {
                break;
            }
            size_bytes += frame.len();
            cost_bytes += limits::peer_frame_cost(frame.len());
            taken.extend(state.frames.pop_front());
        }
        state.size_bytes -= cost_bytes;
        taken
    }

    /// The queued bytes, including per-frame overhead.
    pub(super) fn size_bytes(&self) -> u64 {
        self.state.lock().size_bytes as u64
    }

    /// Makes the current or next call to [`Self::arrived`] return.
    pub(super) fn notify(&self) {
        self.arrived.notify_one();
    }

    pub(super) fn notify_if_pending(&self) {
        if !self.state.lock().frames.is_empty() {
            self.notify();
        }
    }

    /// Waits for [`Self::notify`]. The queue may be empty if a direct write is unfinished.
    pub(super) async fn arrived(&self) {
        self.arrived.notified().await;
    }
}
