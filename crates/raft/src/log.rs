//! The in-memory view of the log: a window of recent entries, and the terms of older ones.
//!
//! The window bounds memory. A slightly lagging follower is served from it, and one that is further
//! behind from the journal.
//!
//! Invariants:
//! - the window is contiguous and ends at `last`;
//! - terms never decrease along the log;
//! - terms are known at `released`, and from `runs[0]` up to `last`. After a restart, the terms
//!   between `released` and `runs[0]` may be unknown, but those entries are all applied.
//!
//! The caller tracks commitment and durability, and decides what may be truncated or evicted.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Index, Position, Term, blank};
use serde::{Deserialize, Serialize};

/// Recent entries in memory, and terms for as much of the log as is known.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Log {
    /// The position just before the journal's first entry.
    released: Position,
    /// First position of each run of equal terms. Invariant: never empty, and both term and index
    /// increase.
    runs: VecDeque<Position>,
    last: Position,
    window: VecDeque<Entry>,
    window_size_bytes: usize,
}

/// The number of entries above which applied ones are evicted. A size limit is not enough, because
/// a small entry takes several times its encoded size in memory.
const WINDOW_COUNT_MAX: usize = 16_000;

impl Log {
    /// Builds the recovered log. `applied` lies within it, and `tail` holds its last entries,
    /// already validated.
    pub(crate) fn new(released: Position, applied: Position, tail: Vec<Entry>) -> Self {
        let mut log = Self::at(applied);
        log.released = released;
        if let Some(first) = tail.first()
            && first.index <= applied.index
        {
            log.runs[0] = first.position();
        }
        for entry in tail {
            if log.runs.back().is_some_and(|run| run.term < entry.term) {
                log.runs.push_back(entry.position());
            }
            log.last = entry.position();
            log.window_size_bytes += entry.size_bytes();
            log.window.push_back(entry);
        }
        log.join_runs();
        log
    }

    /// The empty log that starts after `position`.
    pub(crate) fn at(position: Position) -> Self {
        Self {
            released: position,
            runs: VecDeque::from([position]),
            last: position,
            window: VecDeque::new(),
            window_size_bytes: 0,
        }
    }

    /// Copies the log with zeroed command payloads up to `upto`. Their checksums are zeroed too,
    /// since they could reveal a short payload.
    pub(crate) fn with_blank_payloads(&self, upto: Index) -> Self {
        let without_payload = |entry: &Entry| {
            let is_kept = upto < entry.index || entry.kind != EntryKind::Command;
            if is_kept {
                return entry.clone();
            }
            let Entry { term, index, kind, ref payload, checksum: _ } = *entry;
            Entry { term, index, kind, payload: blank::zeroes(payload.len()), checksum: 0 }
        };
        Self {
            released: self.released,
            runs: self.runs.clone(),
            last: self.last,
            window: self.window.iter().map(without_payload).collect(),
            window_size_bytes: self.window_size_bytes,
        }
    }

    /// Recomputes the checksums of the blanked entries up to `upto`.
    pub(crate) fn recompute_checksums(&mut self, upto: Index) {
        for entry in self.window.iter_mut().take_while(|entry| entry.index <= upto) {
            let Entry { term, index, kind, ref payload, checksum: _ } = *entry;
            *entry = Entry::new(term, index, kind, payload.clone());
        }
    }

    /// Replaces the payloads of commands after `after` by others of the same length.
    pub(crate) fn replace_commands(
        &mut self,
        after: Index,
        replace: &mut dyn FnMut(&Bytes) -> Bytes,
    ) {
        let Self { released: _, runs: _, last: _, window, window_size_bytes: _ } = self;
        for entry in window.iter_mut().filter(|entry| after < entry.index) {
            entry.replace_command(replace);
        }
    }

    pub(crate) fn last(&self) -> Position {
        self.last
    }

    pub(crate) fn released(&self) -> Position {
        self.released
    }

    pub(crate) fn window_size_bytes(&self) -> usize {
        self.window_size_bytes
    }

    /// First index in memory; `last + 1` when there is none.
    pub(crate) fn window_first(&self) -> Index {
        self.window.front().map_or_else(|| self.last.index.next(), |entry| entry.index)
    }

    fn known_from(&self) -> Index {
        self.runs[0].index
    }

    /// The term at `index`, if that is in the log and known.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.released.index {
            return Some(self.released.term);
        }
        if index < self.known_from() || self.last.index < index {
            return None;
        }
        let after = self.runs.partition_point(|run| run.index <= index);
        Some(self.runs[after - 1].term)
    }

    /// Whether `position` is known to be in the log.
    pub(crate) fn contains(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// The greatest position at or before `index` whose term is known; `None` before `released`.
    pub(crate) fn known_at_or_before(&self, index: Index) -> Option<Position> {
        let index = index.min(self.last.index);
        match self.term_at(index) {
            Some(term) => Some(Position::new(term, index)),
            None => (self.released.index <= index).then_some(self.released),
        }
    }

    /// The greatest index at or before `bound` whose term is at most `term`. If the terms in that
    /// range are unknown, the result is an upper bound on that index.
    pub(crate) fn index_not_above(&self, bound: Index, term: Term) -> Index {
        let bound = bound.min(self.last.index);
        let mut end = self.last.index;
        for run in self.runs.iter().rev() {
            if run.index <= bound && run.term <= term {
                return bound.min(end);
            }
            end = run.index.prev();
        }
        bound.min(end)
    }

    /// The entry at `index`, if it is in memory.
    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        let first = self.window.front()?.index;
        let offset = usize::try_from(index.0.checked_sub(first.0)?).ok()?;
        self.window.get(offset)
    }

    /// The entries from `first` on. Empty if `first` is not in memory.
    pub(crate) fn entries_from(&self, first: Index) -> impl Iterator<Item = &Entry> {
        (first.0..).map_while(|index| self.entry(Index(index)))
    }

    /// Copies the in-memory entries from `first` to `last`, up to `size_bytes_max` bytes. The first
    /// entry is included even if it is larger.
    pub(crate) fn slice(&self, first: Index, last: Index, size_bytes_max: usize) -> Vec<Entry> {
        assert!(
            self.window_first() <= first,
            "entries that are no longer in memory must be fetched from the journal"
        );
        let mut size_bytes = 0;
        let mut entries = Vec::new();
        for entry in self.entries_from(first).take_while(|entry| entry.index <= last) {
            size_bytes += entry.size_bytes();
            if !entries.is_empty() && size_bytes_max < size_bytes {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    /// Whether the total size of the in-memory entries from `first` on exceeds `size_bytes`.
    pub(crate) fn exceeds(&self, first: Index, size_bytes: usize) -> bool {
        let mut sum = 0;
        self.entries_from(first).any(|entry| {
            sum += entry.size_bytes();
            sum > size_bytes
        })
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        assert!(entry.index == self.last.index.next(), "the log is contiguous");
        assert!(self.last.term <= entry.term, "terms never decrease along the log");
        if self.last.term < entry.term {
            self.runs.push_back(entry.position());
        }
        self.last = entry.position();
        self.window_size_bytes += entry.size_bytes();
        self.window.push_back(entry);
    }

    /// Removes the entries from `first` on.
    pub(crate) fn truncate(&mut self, first: Index) {
        assert!(self.known_from() < first, "applied entries must not be truncated");
        assert!(self.window_first() <= first, "unapplied entries are in memory");
        while let Some(entry) = self.window.pop_back_if(|entry| first <= entry.index) {
            self.window_size_bytes -= entry.size_bytes();
        }
        while self.runs.back().is_some_and(|run| first <= run.index) {
            self.runs.pop_back();
        }
        let index = first.prev();
        let term = self
            .term_at(index)
            .expect("the term of the last entry that survives the truncation must be known");
        self.last = Position::new(term, index);
    }

    /// Records that the journal now starts after `position`.
    pub(crate) fn release(&mut self, position: Position) {
        assert!(self.released.index <= position.index, "the released index must not decrease");
        assert!(position.index <= self.last.index, "the released index is past the end of the log");
        if let Some(term) = self.term_at(position.index) {
            assert!(term == position.term, "the journal and the log disagree on a term");
        }
        self.released = position;
        while self.runs.get(1).is_some_and(|run| run.index <= position.index) {
            self.runs.pop_front();
        }
        self.runs[0].index = self.runs[0].index.max(position.index);
        self.join_runs();
    }

    /// Extends the first run (consecutive entries with one term) back to `released`, if both have
    /// the same term. Terms never decrease, so all entries in between have that term too.
    fn join_runs(&mut self) {
        if self.released.term == self.runs[0].term {
            self.runs[0].index = self.released.index;
        }
    }

    /// Evicts the oldest entries from memory until the window fits `size_bytes_max` and
    /// [`WINDOW_COUNT_MAX`]. Entries after `floor` are never evicted.
    pub(crate) fn evict(&mut self, size_bytes_max: usize, floor: Index) {
        while (self.window_size_bytes > size_bytes_max || self.window.len() > WINDOW_COUNT_MAX)
            && let Some(entry) = self.window.pop_front_if(|entry| entry.index <= floor)
        {
            self.window_size_bytes -= entry.size_bytes();
        }
    }
}
