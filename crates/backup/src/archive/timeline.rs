//! Replays the metadata in a changes file. The writer and the restore share this code.

use kvraft_base::{Index, Revision};
use kvraft_kv::{Metadata, MetadataEdit};

use super::item::{Gap, Item};

/// The revision and metadata (users, roles and leases) that result from replaying a changes file up
/// to some point.
#[derive(Clone, Debug, Default)]
pub(super) struct Timeline {
    pub(super) revision: Revision,
    /// The users, roles and leases, or `None` in a legacy file. Within a `Gap`, this is the
    /// metadata at the start of the gap.
    pub(super) metadata: Option<Metadata>,
    /// Counts the changes of `metadata`. Marks use it to distinguish states with the same revision.
    pub(super) version: u64,
    /// The Raft log index up to which metadata changes are recorded, including those in `gap`.
    pub(super) cursor: Index,
    pub(super) gap: Option<Gap>,
}

impl Timeline {
    pub(super) fn apply(&mut self, item: &Item) {
        match item {
            Item::Begin(place) => *self = Self { revision: place.revision, ..Self::default() },
            Item::Change { revision, .. } => self.revision = *revision,
            Item::Snapshot { version, cursor, metadata } => {
                self.version = *version;
                self.cursor = *cursor;
                self.metadata = Some(metadata.clone());
            }
            Item::Edits { cursor, edits } => {
                self.cursor = *cursor;
                self.edit(edits);
            }
            Item::Gap { cursor, gap } => {
                self.cursor = *cursor;
                self.gap = Some(gap.clone());
            }
            Item::Mark(_) | Item::Resumed | Item::LegacyLease { .. } => {}
        }
        if let Some(gap) = self.gap.take_if(|gap| self.revision >= gap.until) {
            self.edit(&gap.edits);
        }
    }

    pub(super) fn edit(&mut self, edits: &[MetadataEdit]) {
        if let Some(metadata) = self.metadata.as_mut()
            && !edits.is_empty()
        {
            metadata.apply(edits);
            self.version = self.version.wrapping_add(1);
        }
    }

    /// Returns this timeline advanced to the end of its metadata gap, or unchanged if it has none.
    pub(super) fn after_gap(&self) -> Self {
        let mut after = self.clone();
        if let Some(gap) = after.gap.take() {
            after.revision = gap.until;
            after.edit(&gap.edits);
        }
        after
    }

    /// The items to write at the start of a new changes file, so that replaying it reproduces this
    /// timeline.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> {
        let Self { metadata, version, cursor, gap, .. } = self.clone();
        let snapshot = metadata.map(|metadata| Item::Snapshot { version, cursor, metadata });
        snapshot.into_iter().chain(gap.map(|gap| Item::Gap { cursor, gap }))
    }
}
