//! Tracks the configurations in the log, and the one in effect at its start.
//!
//! The table stores the configuration of its applied state, but a damaged table is discarded, and
//! by then the corresponding entries have usually been released. Without a configuration, a server
//! that still has its log could not take part in elections. The journal therefore tracks it too.
//!
//! Invariant: `base` is the configuration in effect just before the log's first entry, or `None` if
//! that is not known for certain.

use kvraft_base::{Entry, EntryKind, Index, Members};

/// The configurations in the log, and the one in effect at its start.
#[derive(Clone, Debug, Default)]
pub(super) struct Configurations {
    base: Option<Members>,
    /// The configurations in the log, in order. `None` means that this build cannot decode one.
    changes: Vec<(Index, Option<Members>)>,
}

impl Configurations {
    pub(super) fn at(base: Option<Members>) -> Self {
        Self { base, changes: Vec::new() }
    }

    /// The configuration in effect at the start of the log, if known.
    pub(super) fn base(&self) -> Option<&Members> {
        self.base.as_ref()
    }

    /// The configuration in effect at the end of the log, if known.
    pub(super) fn newest(&self) -> Option<&Members> {
        self.changes.last().map_or_else(|| self.base(), |(_, members)| members.as_ref())
    }

    /// Records that `members` is in effect at `index`, which must not precede the log. If the log
    /// has no configuration entry up to `index`, `members` must also have been in effect at the
    /// log's start.
    pub(super) fn learn(&mut self, index: Index, members: &Members) {
        if self.base.is_none() && self.changes.first().is_none_or(|(at, _)| index < *at) {
            self.base = Some(members.clone());
        }
    }

    /// Records the configurations among the appended `entries`.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Config) {
            self.changes.push((entry.index, Members::decode(entry.payload.clone()).ok()));
        }
    }

    pub(super) fn truncate(&mut self, index: Index) {
        self.changes.retain(|(at, _)| *at <= index);
    }

    /// Advances the start of the log past `index`.
    pub(super) fn release(&mut self, index: Index) {
        let count = self.changes.partition_point(|(at, _)| *at <= index);
        if let Some((_, members)) = self.changes.drain(..count).next_back() {
            self.base = members;
        }
    }
}
