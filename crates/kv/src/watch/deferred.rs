//! The events of a large revision, which a stream takes piece by piece while it sends their response.
//!
//! Invariant: the pieces add up to the bytes that encoding all events at once would produce, and
//! the size of each is known before it is read.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use crate::api::{
    changes::{EventRange, Interest},
    deferred::PairBatch,
};

/// Consecutive events of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Piece {
    /// The sub-revisions from the first event to the last.
    pub(super) subs: Range<u32>,
    /// The end of the sub-revisions whose events have a previous value.
    pub(super) previous_end: u32,
    pub(super) count: usize,
    pub(super) size_bytes: usize,
    /// The events, if they are kept in memory.
    pub(super) encoded: Option<Bytes>,
}

impl Piece {
    pub(super) fn add(&mut self, sub: u32, size_bytes: usize, has_previous: bool) {
        self.subs.end = sub + 1;
        if has_previous {
            self.previous_end = sub + 1;
        }
        self.count += 1;
        self.size_bytes += size_bytes;
    }
}

/// The next part of [`DeferredEvents`].
#[derive(Debug)]
pub enum EventPiece {
    /// Encoded events.
    Loaded(Bytes),
    /// A batch whose only row is the encoded events. It stays readable until the response is
    /// reported as sent, unless its client stalls.
    Unread(PairBatch),
}

impl EventPiece {
    /// The size of the encoded events.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Loaded(events) => events.len(),
            Self::Unread(batch) => batch.encoded_size(),
        }
    }
}

/// The unsent events of one revision for one watcher. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredEvents {
    revision: i64,
    interest: Interest,
    pieces: Arc<[Piece]>,
    /// The part of `pieces` that these events cover.
    range: Range<usize>,
    size_bytes: usize,
}

impl DeferredEvents {
    pub(super) fn new(revision: i64, interest: Interest, pieces: Vec<Piece>) -> Self {
        let size_bytes = pieces.iter().map(|piece| piece.size_bytes).sum();
        Self { revision, interest, range: 0..pieces.len(), pieces: pieces.into(), size_bytes }
    }

    /// The memory that these events keep in use.
    pub(super) fn memory_bytes(&self) -> usize {
        let kept = self.pieces.iter().filter_map(|piece| piece.encoded.as_ref());
        size_of_val(&*self.pieces) + kept.map(Bytes::len).sum::<usize>()
    }

    /// The number of events.
    #[must_use]
    pub fn count(&self) -> usize {
        self.own_pieces().iter().map(|piece| piece.count).sum()
    }

    /// The size of the encoded events.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// A copy of the encoded events, if all of them are in memory.
    #[must_use]
    pub fn loaded(&self) -> Option<Bytes> {
        let pieces = self.own_pieces().iter().map(|piece| piece.encoded.as_deref());
        Some(pieces.collect::<Option<Vec<_>>>()?.concat().into())
    }

    /// Takes the next piece.
    pub fn next_piece(&mut self) -> Option<EventPiece> {
        let piece = &self.pieces[self.range.next()?];
        self.size_bytes -= piece.size_bytes;
        if let Some(events) = &piece.encoded {
            return Some(EventPiece::Loaded(events.clone()));
        }
        let events = Some(Box::new(EventRange {
            revision: self.revision,
            subs: piece.subs.clone(),
            previous_end: piece.previous_end,
            interest: self.interest.clone(),
            size_bytes: piece.size_bytes,
        }));
        Some(EventPiece::Unread(PairBatch { events, ..PairBatch::default() }))
    }

    /// Takes the next pieces, up to `size_bytes_max` in total, or a single larger one.
    pub(super) fn next_fragment(&mut self, size_bytes_max: usize) -> Option<Self> {
        let start = self.range.start;
        let mut fragment = Self { range: start..start, size_bytes: 0, ..self.clone() };
        for piece in self.own_pieces() {
            let size_bytes = fragment.size_bytes + piece.size_bytes;
            if !fragment.range.is_empty() && size_bytes > size_bytes_max {
                break;
            }
            fragment.range.end += 1;
            fragment.size_bytes = size_bytes;
        }
        self.range.start = fragment.range.end;
        self.size_bytes -= fragment.size_bytes;
        (!fragment.range.is_empty()).then_some(fragment)
    }

    fn own_pieces(&self) -> &[Piece] {
        &self.pieces[self.range.clone()]
    }
}
