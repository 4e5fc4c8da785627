//! Keeps compacted changes readable until the prompt watchers have read them.
//!
//! One large revision can delay the watch feeds by seconds, and a client may compact meanwhile. So a
//! compaction that overtakes a feed is pinned: it takes effect for all other readers, but its
//! records stay in the table.
//!
//! Invariants:
//! - the pinned compactions are the newest ones, without a gap;
//! - for `revision > readable_from`, every change and its previous value can be read;
//! - a compaction stays pinned for at most [`PIN_TIME_MAX`].

use std::collections::{BTreeMap, VecDeque};

use kvraft_base::Instant;

use crate::{
    machine::kv::Kv,
    types::{
        indexed_change::IndexedChange,
        record_pin::{PIN_TIME_MAX, RecordPin},
        rev_key::RevKey,
    },
};

/// The most predecessors that are kept (about 20 MiB): twice the changes of a full in-memory index.
const PREDECESSOR_COUNT_MAX: usize = 1 << 18;

#[derive(Debug, Default)]
pub(crate) struct WatchedHistory {
    /// The oldest revision that a prompt watcher may need.
    pub(super) from: Option<i64>,
    compactions: VecDeque<PinnedCompaction>,
    /// The previous values of compacted changes. Only an index in memory needs this, because it
    /// drops changes at once.
    pub(super) predecessors: BTreeMap<RevKey, IndexedChange>,
}

#[derive(Debug)]
struct PinnedCompaction {
    /// The compaction revisions before and after this compaction.
    before: i64,
    revision: i64,
    /// Set by the next call that has the time.
    expires_at: Option<Instant>,
    _pin: RecordPin,
}

/// A copy of the state must not pin the records of the original.
impl Clone for WatchedHistory {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Kv {
    /// Keeps the changes from `revision` on readable for prompt
    /// watchers, even if later entries compact them, and releases older ones.
    pub fn keep_changes_from(&mut self, revision: i64, now: Instant) {
        let history = &mut self.watched_history;
        history.from = Some(revision);
        let unstamped = history.compactions.iter_mut().rev();
        for compaction in unstamped.take_while(|compaction| compaction.expires_at.is_none()) {
            compaction.expires_at = Some(now + PIN_TIME_MAX);
        }
        loop {
            let first_needed = revision.max(self.readable_from() + 1);
            let WatchedHistory { compactions, predecessors, .. } = &mut self.watched_history;
            while let Some(first) = predecessors.first_entry()
                && first.key().main < first_needed
            {
                first.remove();
            }
            let is_too_large = predecessors.len() > PREDECESSOR_COUNT_MAX;
            let is_released = |compaction: &mut PinnedCompaction| {
                let has_expired = compaction.expires_at.is_some_and(|at| at <= now);
                compaction.revision < revision || has_expired || is_too_large
            };
            if compactions.pop_front_if(is_released).is_none() {
                return;
            }
        }
    }

    /// The time at which [`Kv::keep_changes_from`] must be called to release an expired pin.
    #[must_use]
    pub fn pin_deadline(&self) -> Option<Instant> {
        self.watched_history.compactions.front()?.expires_at
    }

    /// The compaction revision that applies to prompt watchers.
    pub(super) fn readable_from(&self) -> i64 {
        let oldest = self.watched_history.compactions.front();
        oldest.map_or(self.meta.compacted, |compaction| compaction.before)
    }

    /// Raises the compaction revision. Call it before the pins are rotated.
    pub(super) fn set_compacted(&mut self, revision: i64) {
        let before = std::mem::replace(&mut self.meta.compacted, revision);
        let history = &mut self.watched_history;
        if history.from.is_some_and(|from| from <= revision) {
            let _pin = self.pins.lasting_pin();
            history.compactions.push_back(PinnedCompaction {
                before,
                revision,
                expires_at: None,
                _pin,
            });
        }
    }
}
