//! Turns the queued responses of a stream into the messages that its client receives.
//!
//! Invariant: each queued byte is reported as sent exactly once, at the latest when the stream has
//! nothing left to send. A large response is reported only after it has been sent.

use std::collections::VecDeque;

use super::{WatchResponse, merge::merge_responses};

/// The responses that [`WatchHub`](super::WatchHub) has queued for one stream.
pub trait WatchBacklog {
    /// Takes the oldest response.
    fn pop(&mut self) -> Option<WatchResponse>;

    /// Whether no response is queued.
    fn is_empty(&self) -> bool;
}

impl WatchBacklog for VecDeque<WatchResponse> {
    fn pop(&mut self) -> Option<WatchResponse> {
        self.pop_front()
    }

    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

/// Merges a stream's small responses, and splits those for many watchers.
#[derive(Debug)]
pub struct WatchOutbox {
    large_size_bytes: usize,
    /// Responses that were taken from the backlog together, and merged.
    ready: VecDeque<WatchResponse>,
    /// Whether the next response in the backlog continues a fragment.
    is_after_fragment: bool,
    /// A response that is addressed to several watchers, and has been returned for only some of
    /// them so far.
    partial: Option<WatchResponse>,
    /// The size of the dequeued responses that have not been reported as sent.
    unreported_bytes: usize,
    /// Whether the last dequeued response is large.
    is_sending_large: bool,
}

impl WatchOutbox {
    /// Creates an outbox that merges responses up to `large_size_bytes`, and reports its progress
    /// at least that often.
    #[must_use]
    pub fn new(large_size_bytes: usize) -> Self {
        Self {
            large_size_bytes,
            ready: VecDeque::new(),
            is_after_fragment: false,
            partial: None,
            unreported_bytes: 0,
            is_sending_large: false,
        }
    }

    /// The number of responses that have left the backlog, but have not been returned.
    #[must_use]
    pub fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Returns the next message. The caller must have sent any previous large one. `report`
    /// receives the sizes for [`WatchIn::Sent`](super::WatchIn::Sent).
    pub fn next(
        &mut self,
        backlog: &mut dyn WatchBacklog,
        report: &mut dyn FnMut(usize),
    ) -> Option<WatchResponse> {
        let mut response = self.partial.take().or_else(|| self.dequeue(backlog, report))?;
        // A response for many watchers is sent in parts, so that the client's requests are handled
        // in between.
        let Some(part) = response.split_off(self.large_size_bytes / 2) else {
            return Some(response);
        };
        self.partial = Some(response);
        Some(part)
    }

    /// Takes the next merged response. Small ones are reported as sent in batches.
    fn dequeue(
        &mut self,
        backlog: &mut dyn WatchBacklog,
        report: &mut dyn FnMut(usize),
    ) -> Option<WatchResponse> {
        // The caller asks for more, so it has finished sending the previous large response.
        if std::mem::take(&mut self.is_sending_large) {
            report(std::mem::take(&mut self.unreported_bytes));
        }
        if self.ready.is_empty() {
            self.unreported_bytes += self.merge_waiting(backlog);
        }
        let response = self.ready.pop_front()?;
        self.is_sending_large = self.is_large(&response);
        if self.is_sending_large {
            self.unreported_bytes += response.size_bytes();
        } else if self.ready.is_empty()
            && (self.unreported_bytes >= self.large_size_bytes || backlog.is_empty())
        {
            report(std::mem::take(&mut self.unreported_bytes));
        }
        Some(response)
    }

    /// Moves responses to `ready`, up to the size of a large response. Returns their total size,
    /// without a large one, which counts once it is sent.
    fn merge_waiting(&mut self, backlog: &mut dyn WatchBacklog) -> usize {
        let mut mergeable = Vec::new();
        let mut last = None;
        let mut size_bytes = 0;
        while let Some(response) = backlog.pop() {
            let is_fitting = !self.is_large(&response)
                && size_bytes + response.size_bytes() < self.large_size_bytes;
            size_bytes += if self.is_large(&response) { 0 } else { response.size_bytes() };
            // Clients take the revision from the first fragment, so no fragment is merged.
            let follows_fragment =
                std::mem::replace(&mut self.is_after_fragment, response.fragment);
            if !is_fitting || follows_fragment || response.fragment {
                last = Some(response);
                break;
            }
            mergeable.push(response);
        }
        self.ready = merge_responses(mergeable).into();
        self.ready.extend(last);
        size_bytes
    }

    fn is_large(&self, response: &WatchResponse) -> bool {
        response.deferred.is_some() || response.events.len() >= self.large_size_bytes
    }
}
