//! Merges key changes from a watch with metadata from polling, in the order of the cluster's log.
//!
//! Invariants:
//! - `released <= min(received, polled)`: a key change is released only when the metadata up to its
//!   revision is known, so no restore has a key without the authentication that protected it;
//! - a batch ends between two log entries, so every prefix of whole batches is a consistent state.

use std::collections::VecDeque;

use kvraft_base::{Index, Revision};
use kvraft_kv::{KeyValue, Metadata, MetadataContent, MetadataEdit, MetadataUpdate};

use super::{
    ArchiveError, Mark,
    item::{Gap, Item, Row},
    timeline::Timeline,
};

/// The size at which the queue of key changes or the metadata queue applies backpressure. A single
/// revision may exceed it. It also bounds a batch, of which a write holds several copies.
const QUEUE_SIZE_BYTES_MAX: usize = 8 << 20;
/// The interval between time marks while the cluster does not change.
const IDLE_MARK_INTERVAL_MS: u64 = 1000;

/// Archive items that are appended to a changes file with one write and one sync.
#[derive(Debug)]
pub struct Batch(pub(super) Vec<Item>);

/// Buffers key changes and metadata from the cluster until they can be written in log order.
#[derive(Debug)]
pub struct Sequencer {
    /// The cluster's revision and metadata as of the latest poll.
    polled: Timeline,
    last_mark: Mark,
    /// The mark of the latest poll, if it was omitted because the cluster is idle.
    omitted_mark: Option<Mark>,
    is_first_update: bool,
    /// The newest revision that has been returned in a batch.
    released: Revision,
    /// The rows of the revisions after `released`.
    changes: VecDeque<Vec<Row>>,
    changes_size_bytes: usize,
    /// Metadata changes and time marks that are not in a batch yet. Each is paired with a revision,
    /// and must be written after that revision's key changes.
    pending: VecDeque<(Revision, Item)>,
    pending_size_bytes: usize,
}

impl Sequencer {
    pub(super) fn new(written: &Timeline, last_mark: Mark) -> Self {
        Self {
            polled: written.after_gap(),
            last_mark,
            omitted_mark: None,
            is_first_update: true,
            released: written.revision,
            changes: VecDeque::new(),
            changes_size_bytes: 0,
            pending: VecDeque::new(),
            pending_size_bytes: 0,
        }
    }

    /// The log index after which the next poll must start.
    #[must_use]
    pub fn cursor(&self) -> Index {
        self.polled.cursor
    }

    /// The metadata at the newest poll.
    #[must_use]
    pub fn metadata(&self) -> Option<&Metadata> {
        self.polled.metadata.as_ref()
    }

    /// The newest revision that the watch has delivered.
    #[must_use]
    pub fn received(&self) -> Revision {
        Revision(self.released.0.saturating_add_unsigned(self.changes.len() as u64))
    }

    /// Whether the cluster has revisions that the watch has not delivered yet.
    #[must_use]
    pub fn is_watch_behind(&self) -> bool {
        self.received() < self.polled.revision
    }

    /// Whether the queue of key changes has room, so that the caller may read more from the watch.
    #[must_use]
    pub fn accepts_changes(&self) -> bool {
        self.changes_size_bytes < QUEUE_SIZE_BYTES_MAX
    }

    /// Whether the metadata queue has room, so that the caller may poll for more metadata changes.
    #[must_use]
    pub fn accepts_updates(&self) -> bool {
        self.pending_size_bytes < QUEUE_SIZE_BYTES_MAX
    }

    /// Adds a put or a deletion at `pair.mod_revision`. All changes of a revision must be added
    /// before the next [`Self::take_batch`]. Returns false if earlier revisions are missing.
    #[must_use]
    pub fn add_change(&mut self, pair: &KeyValue, is_tombstone: bool) -> bool {
        let received = self.received();
        if received.0.checked_add(1) == Some(pair.mod_revision.0) {
            self.changes.push_back(Vec::with_capacity(1));
        } else if received != pair.mod_revision {
            return false;
        }
        let Some(rows) = self.changes.back_mut() else { return false };
        let bytes = match is_tombstone {
            true => KeyValue { key: pair.key.clone(), ..KeyValue::default() }.encode(),
            false => pair.encode(),
        };
        let row = Row { is_tombstone, bytes };
        self.changes_size_bytes += row_size_bytes(&row);
        rows.push(row);
        true
    }

    /// Adds the response to a poll from [`Self::cursor`], which arrived at `wall_ms`.
    ///
    /// # Errors
    /// [`ArchiveError::OtherCluster`] when the revision has gone backwards.
    pub fn add_update(&mut self, update: MetadataUpdate, wall_ms: u64) -> Result<(), ArchiveError> {
        let MetadataUpdate { index, revision, content } = update;
        let from = self.polled.revision;
        if revision < from {
            return Err(ArchiveError::OtherCluster);
        }
        match content {
            MetadataContent::Changes(changes) => {
                for change in changes {
                    let item = Item::Edits { cursor: change.index, edits: change.edits };
                    self.push(change.revision, item);
                }
            }
            MetadataContent::Full(metadata) => {
                let edits = self.polled.metadata.get_or_insert_default().diff(&metadata);
                if revision > from || !edits.is_empty() {
                    let gap = Gap { from, until: revision, edits };
                    self.push(from, Item::Gap { cursor: index, gap });
                    self.polled = self.polled.after_gap();
                }
            }
        }
        self.polled.revision = revision;
        if self.polled.cursor != index {
            self.push(revision, Item::Edits { cursor: index, edits: Vec::new() });
        }
        let mark = Mark { revision, wall_ms, metadata_version: Some(self.polled.version) };
        if std::mem::take(&mut self.is_first_update) && !mark.is_same_state(self.last_mark) {
            self.push(revision, Item::Resumed);
        }
        let is_due = wall_ms.abs_diff(self.last_mark.wall_ms) >= IDLE_MARK_INTERVAL_MS;
        self.omitted_mark = Some(mark);
        if is_due || !mark.is_same_state(self.last_mark) {
            self.mark_latest_poll();
        }
        Ok(())
    }

    /// Records the time of the latest poll, up to which the backup can then be restored.
    pub fn mark_latest_poll(&mut self) {
        if let Some(mark) = self.omitted_mark.take() {
            self.last_mark = mark;
            self.push(mark.revision, Item::Mark(mark));
        }
    }

    fn push(&mut self, after: Revision, item: Item) {
        self.polled.apply(&item);
        self.pending_size_bytes += pending_size_bytes(&item);
        self.pending.push_back((after, item));
    }

    /// Takes all buffered items that are ready to be written.
    pub fn take_batch(&mut self) -> Option<Batch> {
        let mut items = Vec::new();
        loop {
            let released = self.released;
            while let Some((_, item)) = self.pending.pop_front_if(|(after, _)| *after <= released) {
                self.pending_size_bytes -= pending_size_bytes(&item);
                items.push(item);
            }
            let is_polled = released < self.polled.revision;
            if !is_polled {
                break;
            }
            let Some(rows) = self.changes.pop_front() else { break };
            self.changes_size_bytes -= rows.iter().map(row_size_bytes).sum::<usize>();
            self.released.0 += 1;
            items.push(Item::Change { revision: self.released, rows });
        }
        (!items.is_empty()).then_some(Batch(items))
    }
}

fn row_size_bytes(row: &Row) -> usize {
    size_of::<Item>() + row.bytes.len()
}

fn pending_size_bytes(item: &Item) -> usize {
    let edits = match item {
        Item::Edits { edits, .. } | Item::Gap { gap: Gap { edits, .. }, .. } => &edits[..],
        _ => &[],
    };
    size_of::<Item>() + edits.iter().map(MetadataEdit::size_bytes).sum::<usize>()
}
