//! The events of a large revision, which are encoded piece by piece while their response is sent.
//!
//! Invariant: the pieces add up to the bytes that encoding all events at once would produce, and
//! their total size is known before any previous value is read.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use kvraft_base::Writer;

use super::{
    encode::{encode_event, event_field_size},
    packed::{PackedChange, PackedRevision},
};
use crate::api::deferred::{PairBatch, PairRef};

/// Events of one revision that are not encoded yet. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredEvents {
    revision: Arc<PackedRevision>,
    /// The places in `revision` of the changes that match the watcher.
    places: Arc<[usize]>,
    /// The part of `places` that these events cover.
    range: Range<usize>,
    with_prev: bool,
    size_bytes: usize,
}

impl DeferredEvents {
    pub(super) fn new(revision: Arc<PackedRevision>, places: Vec<usize>, with_prev: bool) -> Self {
        let range = 0..places.len();
        let mut events = Self { revision, places: places.into(), range, with_prev, size_bytes: 0 };
        events.size_bytes = events.changes().map(encoded_size).sum();
        events
    }

    /// A copy that does not keep the rest of the revision in memory.
    pub(super) fn detached(&self) -> Self {
        let part = self.revision.extract(&self.places[self.range.clone()]);
        Self::new(Arc::new(part), (0..self.count()).collect(), self.with_prev)
    }

    /// The memory that these events keep in use.
    pub(super) fn memory_bytes(&self) -> usize {
        self.revision.memory_bytes() + size_of_val(&*self.places)
    }

    /// The number of events.
    #[must_use]
    pub fn count(&self) -> usize {
        self.range.len()
    }

    /// The size of the encoded events.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Takes the next events, up to `size_bytes_max` in total, or a single larger one.
    pub fn next_piece(&mut self, size_bytes_max: usize) -> Option<Self> {
        let start = self.range.start;
        let mut piece = Self { range: start..start, size_bytes: 0, ..self.clone() };
        for size_bytes in self.changes().map(encoded_size) {
            if piece.count() > 0 && piece.size_bytes + size_bytes > size_bytes_max {
                break;
            }
            piece.range.end += 1;
            piece.size_bytes += size_bytes;
        }
        self.range.start = piece.range.end;
        self.size_bytes -= piece.size_bytes;
        (piece.count() > 0).then_some(piece)
    }

    /// The previous pairs that [`Self::encode`] needs, if any. They stay readable until the response
    /// is reported as sent, unless its client stalls.
    #[must_use]
    pub fn previous_pairs(&self) -> Option<PairBatch> {
        // Only a compaction from this revision on drops these records.
        let compacted = self.revision.revision() - 1;
        let records = self.changes().filter_map(|change| change.previous);
        let pairs: Vec<_> = records.map(|record| PairRef::record(&record)).collect();
        (!pairs.is_empty()).then(|| PairBatch { pairs, compacted, ..PairBatch::default() })
    }

    /// Encodes the events. `rows` are the pairs of [`Self::previous_pairs`].
    ///
    /// # Panics
    /// If `rows` are other pairs.
    #[must_use]
    pub fn encode(&self, rows: &[Bytes]) -> Bytes {
        let mut writer = Writer::with_capacity(self.size_bytes);
        let mut rows = rows.iter();
        for change in self.changes() {
            let prev_kv = if change.previous.is_some() { rows.next() } else { None };
            encode_event(change.is_delete, change.kv, prev_kv, &mut writer);
        }
        assert_eq!(writer.len(), self.size_bytes, "the events have their announced size");
        writer.finish()
    }

    fn changes(&self) -> impl Iterator<Item = PackedChange<'_>> {
        self.places[self.range.clone()].iter().map(|place| {
            let change = self.revision.get(*place);
            if self.with_prev { change } else { PackedChange { previous: None, ..change } }
        })
    }
}

fn encoded_size(change: PackedChange<'_>) -> usize {
    let prev_size = change.previous.map(|record| record.size_bytes as usize);
    event_field_size(change.is_delete, change.kv.len(), prev_size)
}
