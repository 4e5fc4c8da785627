//! Scheduling of history reads for lagging watchers.
//!
//! A shared scan starts at the watcher that is furthest behind and also serves each watcher whose
//! revision it reaches, so history is not reread for each one. Pages alternate between this scan
//! and the watcher that is least behind, which would otherwise wait for the scan.

use super::WatcherId;

/// The watchers that are catching up from history, and the scheduling state.
#[derive(Clone, Debug, Default)]
pub(super) struct LaggingWatchers {
    watchers: Vec<WatcherId>,
    /// The next revision of the history scan that lagging watchers share.
    history_next: i64,
    /// Whether the most recently chosen page of history is for the watcher that is least behind.
    /// Pages for that watcher alternate with pages of the scan that all lagging watchers share.
    serves_nearest: bool,
    /// Whether the last page ended without completing a revision.
    is_mid_revision: bool,
}

impl LaggingWatchers {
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

    /// Records that the revisions in `begin..end` were read.
    pub(super) fn on_read(&mut self, begin: i64, end: i64) {
        self.is_mid_revision = begin == end;
        if self.history_next == begin {
            self.history_next = end;
        }
    }

    /// Chooses the revision at which the next page of history starts. The previous page ended at
    /// `read_upto`. `needed` returns the revision that a watcher needs next, or `None` if its
    /// stream is full.
    pub(super) fn next(
        &mut self,
        read_upto: i64,
        needed: impl Fn(&WatcherId) -> Option<i64>,
    ) -> Option<i64> {
        let is_needed = |revision| self.watchers.iter().any(|it| needed(it) == Some(revision));
        // Finish a partially read revision first. It would never complete if pages for other
        // watchers were read in between.
        if self.is_mid_revision && is_needed(read_upto) {
            return Some(read_upto);
        }
        self.serves_nearest = !self.serves_nearest;
        if self.serves_nearest {
            return self.watchers.iter().filter_map(needed).max();
        }
        if !is_needed(self.history_next) {
            self.history_next = self.watchers.iter().filter_map(needed).min()?;
        }
        Some(self.history_next)
    }
}
