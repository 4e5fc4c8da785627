//! The events that match one group of watchers, in either of the two forms of complete revisions.

use std::iter;

use super::{DeferredEvents, WatchOptions, WatchResponse, encode::Events};

pub(super) enum MatchedEvents<'a> {
    /// Revisions that are in memory with their previous values.
    Loaded(Events<'a>),
    /// One large revision.
    Deferred { revision: i64, events: DeferredEvents },
}

impl MatchedEvents<'_> {
    /// The revision of the first event at or after `from`.
    pub(super) fn first_from(&self, from: i64) -> Option<i64> {
        match self {
            Self::Loaded(events) => events.first_from(from),
            Self::Deferred { revision, .. } => (from <= *revision).then_some(*revision),
        }
    }

    /// Whether all events are at or after `from`.
    pub(super) fn is_whole_from(&self, from: i64) -> bool {
        match self {
            Self::Loaded(events) => events.is_whole_from(from),
            Self::Deferred { revision, .. } => from <= *revision,
        }
    }

    /// The memory that a response with the events from `from` on keeps in use, if those events
    /// take at least `size_bytes_min`.
    pub(super) fn large_memory_bytes(&self, from: i64, size_bytes_min: usize) -> Option<usize> {
        let (size_bytes, memory_bytes) = match self {
            Self::Loaded(events) => (events.size_from(from), events.size_bytes),
            Self::Deferred { events, .. } => (events.size_bytes(), events.memory_bytes()),
        };
        (size_bytes >= size_bytes_min).then_some(memory_bytes)
    }

    /// One response or several fragments, in which only the events from `from` on are set.
    pub(super) fn responses_from(
        &mut self,
        from: i64,
        is_fragmented: bool,
        options: &WatchOptions,
    ) -> Vec<WatchResponse> {
        match self {
            Self::Loaded(events) => {
                let pieces = events.pieces_from(from, is_fragmented, options).into_iter();
                pieces.map(|events| WatchResponse { events, ..Default::default() }).collect()
            }
            Self::Deferred { events, .. } if is_fragmented => {
                let mut rest = events.clone();
                let pieces = iter::from_fn(|| rest.next_fragment(options.fragment_size_bytes));
                pieces.map(|piece| deferred_response(piece, options)).collect()
            }
            Self::Deferred { events, .. } => vec![deferred_response(events.clone(), options)],
        }
    }
}

fn deferred_response(events: DeferredEvents, options: &WatchOptions) -> WatchResponse {
    // A small response is cheaper to send if it can be merged with others.
    if events.size_bytes() < options.large_size_bytes
        && let Some(events) = events.loaded()
    {
        return WatchResponse { events, ..Default::default() };
    }
    WatchResponse { deferred: Some(Box::new(events)), ..Default::default() }
}
