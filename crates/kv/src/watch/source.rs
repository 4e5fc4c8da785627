//! A change feed, for either up-to-date or lagging watchers. It is read in pages and delivered in
//! whole revisions.
//!
//! Invariant: the buffer of a partially read revision holds only the changes that matched one of
//! this feed's watchers. A watcher that joins later must not receive that revision from the buffer.

use bytes::Bytes;

use super::{WatchOptions, interests::Interests, measured::MeasuredRevision};
use crate::api::changes::{ChangePage, Cursor, KeyChange, LostPart};

/// The changes of consecutive revisions, or of a single large one.
#[derive(Clone, Debug, Default)]
pub(super) struct Revisions {
    /// The changes. If `measured` is set, only those with a lost part.
    pub(super) changes: Vec<KeyChange>,
    pub(super) measured: Option<MeasuredRevision>,
    /// The memory of the buffered changes, until they are measured.
    size_bytes: usize,
}

impl Revisions {
    /// Buffers a change of a partially read revision, or only measures it once that is large.
    fn buffer(&mut self, change: KeyChange, interests: &Interests, options: &WatchOptions) {
        // A revision with one change is always kept, because the size of a value is bounded.
        if self.measured.is_none() && self.size_bytes > options.revision_size_bytes_max {
            self.measured = Some(MeasuredRevision::default());
            for earlier in std::mem::take(&mut self.changes) {
                self.buffer(earlier, interests, options);
            }
        }
        let Some(measured) = &mut self.measured else {
            let prev_size = change.prev_kv.as_ref().map_or(0, Bytes::len);
            self.size_bytes += size_of::<KeyChange>() + change.kv.len() + prev_size;
            return self.changes.push(change);
        };
        if change.lost != Some(LostPart::Pair) {
            measured.add(&change, interests, options);
        }
        if change.lost.is_some() {
            self.changes.push(change);
        }
    }
}

/// The read state of one change feed.
#[derive(Clone, Debug, Default)]
pub(super) struct Source {
    /// The next position to read. All earlier revisions have been delivered.
    pub(super) next: Cursor,
    /// The buffered changes of the partially read revision `next.revision`.
    part: Revisions,
    /// The position of the outstanding request.
    pub(super) requested: Option<Cursor>,
}

impl Source {
    pub(super) fn at(revision: i64) -> Self {
        Self { next: Cursor::at(revision), ..Self::default() }
    }

    /// The first revision that is still completely unread.
    pub(super) fn first_unread(&self) -> i64 {
        self.next.revision + i64::from(self.next.sub > 0)
    }

    pub(super) fn is_partially_read(&self, revision: i64) -> bool {
        self.next.sub > 0 && self.next.revision == revision
    }

    /// The revision before which the next page must end, so that a large one is delivered alone.
    pub(super) fn page_end(&self) -> Option<i64> {
        self.part.measured.is_some().then(|| self.next.revision + 1)
    }

    /// Consumes the next page and returns the changes of the revisions that are now complete.
    pub(super) fn take(
        &mut self,
        page: ChangePage,
        interests: &Interests,
        options: &WatchOptions,
    ) -> Revisions {
        let ChangePage { mut changes, next } = page;
        let count = changes.partition_point(|change| change.revision < next.revision);
        let rest = changes.split_off(count);

        // A page that passes the buffered revision completes it.
        let mut whole = Revisions::default();
        if self.next.revision < next.revision {
            whole = std::mem::take(&mut self.part);
        }
        if whole.measured.is_some() {
            changes.into_iter().for_each(|change| whole.buffer(change, interests, options));
        } else {
            whole.changes.append(&mut changes);
        }
        for change in rest.into_iter().filter(|change| interests.is_wanted(change)) {
            self.part.buffer(change, interests, options);
        }
        self.next = next;
        whole
    }

    /// Frees the buffer. The feed must be replaced before it is read again.
    pub(super) fn release(&mut self) {
        self.part = Revisions::default();
    }
}
