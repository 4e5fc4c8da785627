//! Replays the metadata in a changes file. The writer and the restore share this code.

use kvraft_base::{Index, Revision};
use kvraft_kv::{Metadata, MetadataEdit};

use super::item::{Gap, Item};

/// The state after a prefix of a changes file, except for the keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Timeline {
    pub(super) revision: Revision,
    /// `None` in a legacy file. While a gap is open, the metadata at its start.
    pub(super) metadata: Option<Metadata>,
    /// Counts the changes of `metadata`. Marks use it to distinguish states with the same revision.
    pub(super) version: u64,
    /// The log index up to which metadata is recorded, including an open gap.
    pub(super) cursor: Index,
    pub(super) gap: Option<Gap>,
}

impl Timeline {
    pub(super) fn apply(&mut self, item: &Item) {
        match item {
            Item::Begin(place) => *self = Self { revision: place.revision, ..Self::default() },
            Item::Change { revision, .. } => self.revision = *revision,
            Item::Snapshot { version, cursor, metadata } => {
                (self.version, self.cursor) = (*version, *cursor);
                self.metadata = Some(metadata.clone());
            }
            Item::Edits { cursor, edits } => {
                self.cursor = *cursor;
                self.edit(edits);
            }
            Item::Gap { cursor, gap } => (self.cursor, self.gap) = (*cursor, Some(gap.clone())),
            Item::Mark(_) | Item::Resumed | Item::LegacyLease { .. } => {}
        }
        if let Some(gap) = self.gap.take_if(|gap| self.revision >= gap.until) {
            self.edit(&gap.edits);
        }
    }

    pub(super) fn edit(&mut self, edits: &[MetadataEdit]) {
        if let Some(metadata) = self.metadata.as_mut().filter(|_| !edits.is_empty()) {
            metadata.apply(edits);
            self.version = self.version.wrapping_add(1);
        }
    }

    /// The state at the end of the open gap, or the current one if there is no gap.
    pub(super) fn after_gap(&self) -> Self {
        let mut after = self.clone();
        if let Some(gap) = after.gap.take() {
            after.revision = gap.until;
            after.edit(&gap.edits);
        }
        after
    }

    /// The items that reproduce this state at the start of a file.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> {
        let Self { metadata, version, cursor, gap, .. } = self.clone();
        let snapshot = metadata.map(|metadata| Item::Snapshot { version, cursor, metadata });
        snapshot.into_iter().chain(gap.map(|gap| Item::Gap { cursor, gap }))
    }
}
