//! Who is behind, and what of history is read for them next.
//!
//! The reading begins with whoever lacks most and takes along whom it passes, since each on its own
//! would read all of it again. Every other part is for whoever lacks least, who would otherwise wait
//! until the reading has come that far.

use super::WatcherId;

/// Watchers that catch up from history, and who is next.
#[derive(Clone, Debug, Default)]
pub(super) struct Behind {
    watchers: Vec<WatcherId>,
    /// How far the reading is that takes others along.
    history_next: i64,
    /// The next part is for whoever lacks least.
    is_turn_of_nearest: bool,
    /// The last part was not even one whole revision.
    is_amid_revision: bool,
}

impl Behind {
    pub(super) fn push(&mut self, watcher: WatcherId) {
        self.watchers.push(watcher);
    }

    pub(super) fn retain(&mut self, stays: impl FnMut(&WatcherId) -> bool) {
        self.watchers.retain(stays);
    }

    pub(super) fn len(&self) -> usize {
        self.watchers.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Revisions from the first up to and without the last have been read.
    pub(super) fn on_read(&mut self, begin: i64, end: i64) {
        self.is_amid_revision = begin == end;
        if self.history_next == begin {
            self.history_next = end;
        }
    }

    /// The revision with which the next part begins, where the last one ended at `read_upto`.
    /// `needed` says what a watcher needs next, or `None` if it has no room for that.
    pub(super) fn next(
        &mut self,
        read_upto: i64,
        needed: impl Fn(&WatcherId) -> Option<i64>,
    ) -> Option<i64> {
        let is_needed = |revision| self.watchers.iter().any(|it| needed(it) == Some(revision));
        // With other parts in between, a revision that takes several would never be read.
        if self.is_amid_revision && is_needed(read_upto) {
            return Some(read_upto);
        }
        self.is_turn_of_nearest = !self.is_turn_of_nearest;
        if self.is_turn_of_nearest {
            return self.watchers.iter().filter_map(needed).max();
        }
        if !is_needed(self.history_next) {
            self.history_next = self.watchers.iter().filter_map(needed).min()?;
        }
        Some(self.history_next)
    }
}
