//! The requests with which the watch hub reads changes in revision order, and their responses.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use kvraft_base::Revision;

use crate::types::{span::Span, span_set::SpanSet};

/// A position in the sequence of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cursor {
    /// The revision of the next change.
    pub revision: i64,
    /// The number of earlier changes in that revision.
    pub sub: u32,
}

impl Cursor {
    /// The position before the first change of `revision`.
    #[must_use]
    pub fn at(revision: i64) -> Self {
        Self { revision, sub: 0 }
    }
}

/// The consumer of a stream of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Feed {
    /// Watchers that are up to date.
    Live,
    /// Watchers that are catching up from history.
    CatchUp,
}

/// A request for the changes starting at a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The requesting feed.
    pub feed: Feed,
    /// The position of the first change.
    pub from: Cursor,
    /// The keys whose previous value a watcher needs. Previous values of other keys are not read,
    /// because a large deletion could otherwise use unbounded memory.
    pub(crate) with_prev: Arc<SpanSet<Bytes>>,
    /// Whether the request is for prompt watchers: those that have been up to date, and whose
    /// clients still read. They also receive the changes that were compacted in the meantime.
    pub(crate) is_prompt: bool,
    /// The oldest revision that any prompt watcher needs, for
    /// [`Kv::keep_changes_from`](crate::Kv::keep_changes_from).
    pub keep_from: Option<i64>,
}

impl ChangesRequest {
    /// A request for uncompacted history.
    #[must_use]
    pub fn of_history(from: Cursor, with_prev: Arc<SpanSet<Bytes>>) -> Self {
        Self { feed: Feed::CatchUp, from, with_prev, is_prompt: false, keep_from: None }
    }
}

/// One change to one key, as sent to watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The revision of the change.
    pub revision: i64,
    /// The number of earlier changes in that revision.
    pub sub: u32,
    /// The key.
    pub key: Bytes,
    /// Whether the key was deleted.
    pub is_delete: bool,
    /// The encoded key-value pair, as sent to watchers.
    pub kv: Bytes,
    /// The encoded previous pair, if it was requested and is available.
    pub prev_kv: Option<Bytes>,
    /// The part that is missing because its record is lost. Watchers that need it must fail.
    pub lost: Option<LostPart>,
}

/// The part of a [`KeyChange`] whose record is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostPart {
    /// The changed pair, of which only the key is known.
    Pair,
    /// The previous pair.
    Previous,
}

/// The response to a [`ChangesRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesResponse {
    /// The request.
    pub wanted: ChangesRequest,
    /// The changes, or the reason why they cannot be read.
    pub found: Result<ChangePage, ChangesError>,
}

/// The reason why the requested changes cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangesError {
    /// The requested position is before this compaction revision.
    Compacted(Revision),
    /// A record that the changes need is damaged on this server, and was not repaired in time.
    Damaged {
        /// The store's current revision.
        newest: Revision,
    },
}

/// A page of consecutive changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangePage {
    /// The changes, in order.
    pub changes: Vec<KeyChange>,
    /// The position to continue from. All changes before its revision have been read.
    pub next: Cursor,
}

/// A watcher's key range and filters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Interest {
    pub(crate) key: Bytes,
    /// As in a range request: empty selects the single key, and `"\0"` is unbounded.
    pub(crate) range_end: Bytes,
    pub(crate) with_prev: bool,
    pub(crate) no_put: bool,
    pub(crate) no_delete: bool,
}

impl Interest {
    pub(crate) fn keys_size_bytes(&self) -> usize {
        self.key.len() + self.range_end.len()
    }

    /// Whether the filters admit this kind of change.
    pub(crate) fn wants(&self, is_delete: bool) -> bool {
        if is_delete { !self.no_delete } else { !self.no_put }
    }

    /// Whether a change of `key` is an event for the watcher.
    pub(crate) fn matches(&self, key: &[u8], is_delete: bool) -> bool {
        let span = Span::new(&self.key, &self.range_end);
        let is_inside = span.interval(&[]).is_some_and(|keys| keys.contains(key));
        self.wants(is_delete) && (is_inside || span.single() == Some(key))
    }
}

/// Consecutive events of one revision, which the hub has measured but not kept.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct EventRange {
    pub(crate) revision: i64,
    /// The sub-revisions from the first event to the last.
    pub(crate) subs: Range<u32>,
    /// Only the events before this sub-revision have their previous value. A compaction may have
    /// removed the others while the hub measured them.
    pub(crate) previous_end: u32,
    pub(crate) interest: Interest,
    /// The size of the encoded events.
    pub(crate) size_bytes: usize,
}
