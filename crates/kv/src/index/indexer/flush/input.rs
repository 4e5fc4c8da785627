//! The input of a flush: the records of its revisions, as entries in key order.
//!
//! The entries are sorted in memory, in a batch of limited size. A run holds whole revisions, though,
//! and one deletion can have any number of records. The keys of a deletion ascend, so those that
//! exceed the batch need no sorting. This *tail* is first only counted, and later read in windows.
//!
//! Invariants:
//! - the tail consists of consecutive records whose keys ascend strictly;
//! - a batch grows past its limit only by the records after the tail, which are the later operations
//!   of a transaction;
//! - a call that fails to read a record can be repeated.

use std::ops::{ControlFlow, Range};

use kvraft_base::{Damage, DamagedRow, Records};

use super::super::Substitutes;
use crate::{
    index::{EntryBatch, IndexOptions, runs::RunEntry},
    types::{damage::undecodable, rev_key::RevKey, work_budget::WorkBudget},
};

/// The table's records, with substitutes for the lost ones.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) records: &'a dyn Records,
    pub(super) substitutes: &'a Substitutes,
    pub(super) options: &'a IndexOptions,
}

#[derive(Debug)]
pub(super) struct FlushInput {
    /// The last revision of the run.
    upto: i64,
    /// The position at which the first pass continues.
    next: RevKey,
    batch: SortedEntries,
    tail: Option<Tail>,
    /// The part of the tail that is being merged with the batch.
    window: SortedEntries,
}

#[derive(Debug)]
struct Tail {
    /// The records that no window has held yet.
    unread: Range<RevKey>,
    count: usize,
    last_key: Vec<u8>,
}

#[derive(Debug, Default)]
struct SortedEntries {
    entries: EntryBatch,
    taken_count: usize,
}

impl SortedEntries {
    fn peek(&self) -> Option<(&[u8], RunEntry)> {
        self.entries.get(self.taken_count)
    }
}

impl FlushInput {
    /// The input for the revisions after `indexed`, at most up to `upto`.
    pub(super) fn new(indexed: i64, upto: i64) -> Self {
        Self {
            upto,
            next: first_of(indexed + 1),
            batch: SortedEntries::default(),
            tail: None,
            window: SortedEntries::default(),
        }
    }

    /// The last revision of the run. It is final once [`Self::read`] has returned a count.
    pub(super) fn upto(&self) -> i64 {
        self.upto
    }

    /// Continues the first pass. After the last record, returns the number of entries.
    pub(super) fn read(
        &mut self,
        source: Source<'_>,
        budget: &mut WorkBudget,
    ) -> Result<Option<usize>, Damage> {
        let mut is_paused = false;
        source.scan(self.next..first_of(self.upto + 1), &mut |key, entry| {
            let is_full = is_full(&self.batch.entries, source.options);
            // A full batch ends the run early, but only between two revisions.
            if is_full && self.next.main < entry.change.rev.main {
                self.upto = self.next.main;
                return ControlFlow::Break(());
            }
            self.add(key, entry, is_full);
            budget.spend_put(entry.change.size_bytes as usize);
            is_paused = budget.is_spent();
            if is_paused { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if is_paused {
            return Ok(None);
        }
        self.batch.entries.sort();
        let tail_count = self.tail.as_ref().map_or(0, |tail| tail.count);
        Ok(Some(self.batch.entries.len() + tail_count))
    }

    /// Adds an entry to the tail if possible, and otherwise to the batch.
    fn add(&mut self, key: &[u8], entry: RunEntry, is_batch_full: bool) {
        let next = successor(entry.change.rev);
        match &mut self.tail {
            None if is_batch_full => {
                let unread = self.next..next;
                self.tail = Some(Tail { unread, count: 1, last_key: key.to_vec() });
            }
            Some(tail) if tail.unread.end == self.next && tail.last_key.as_slice() < key => {
                tail.unread.end = next;
                tail.count += 1;
                key.clone_into(&mut tail.last_key);
            }
            _ => self.batch.entries.push(key, entry),
        }
        self.next = next;
    }

    /// Reads the next window of the tail, if the last one is used up. Call it before each
    /// [`Self::peek`].
    pub(super) fn fill_window(
        &mut self,
        source: Source<'_>,
        budget: &mut WorkBudget,
    ) -> Result<(), Damage> {
        let Some(tail) = &mut self.tail else { return Ok(()) };
        if tail.unread.is_empty() || self.window.peek().is_some() {
            return Ok(());
        }
        self.window.entries.clear();
        self.window.taken_count = 0;
        let scanned = source.scan(tail.unread.clone(), &mut |key, entry| {
            self.window.entries.push(key, entry);
            tail.unread.start = successor(entry.change.rev);
            budget.spend_put(entry.change.size_bytes as usize);
            let is_paused = budget.is_spent() || is_full(&self.window.entries, source.options);
            if is_paused { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        // The entries before a damaged record stay in the window.
        self.window.entries.sort();
        scanned
    }

    /// The next entry, by key and then by revision.
    pub(super) fn peek(&self) -> Option<(&[u8], RunEntry)> {
        if self.is_window_next() { self.window.peek() } else { self.batch.peek() }
    }

    /// Moves past the entry that [`Self::peek`] returns.
    pub(super) fn advance(&mut self) {
        let entries = if self.is_window_next() { &mut self.window } else { &mut self.batch };
        entries.taken_count += 1;
    }

    fn is_window_next(&self) -> bool {
        let Some((key, entry)) = self.window.peek() else { return false };
        self.batch.peek().is_none_or(|(batch_key, batch_entry)| {
            (key, entry.change.rev) < (batch_key, batch_entry.change.rev)
        })
    }
}

type EntryVisitor<'a> = dyn FnMut(&[u8], RunEntry) -> ControlFlow<()> + 'a;

impl Source<'_> {
    fn scan(&self, range: Range<RevKey>, visit: &mut EntryVisitor<'_>) -> Result<(), Damage> {
        let end = range.end.encode();
        let mut outcome = Ok(());
        self.records.scan_past_damage(&range.start.encode(), Some(&end), &mut |row_key, row| {
            match decode(row_key, row, self.substitutes) {
                Ok((key, entry)) => visit(key, entry),
                Err(damage) => {
                    outcome = Err(damage);
                    ControlFlow::Break(())
                }
            }
        })?;
        outcome
    }
}

fn first_of(main: i64) -> RevKey {
    RevKey { main, sub: 0, tombstone: false }
}

fn successor(rev: RevKey) -> RevKey {
    RevKey { main: rev.main, sub: rev.sub.saturating_add(1), tombstone: false }
}

fn is_full(batch: &EntryBatch, options: &IndexOptions) -> bool {
    let exceeds = |size: usize, max: u64| size as u64 > max.saturating_add(max / 4);
    exceeds(batch.len(), options.memtable_count_max)
        || exceeds(batch.keys_size_bytes(), options.keys_size_bytes_max())
}

/// The key and entry of a record, or its substitute if it is damaged.
fn decode<'a>(
    row_key: &[u8],
    row: Result<&'a [u8], DamagedRow>,
    substitutes: &'a Substitutes,
) -> Result<(&'a [u8], RunEntry), Damage> {
    let invalid = |error| undecodable(format!("record {}", row_key.escape_ascii()), &error);
    let rev = RevKey::decode(row_key).map_err(invalid)?;
    match row {
        Ok(row) => RunEntry::of_record(rev, row).map_err(invalid),
        Err(row) => substitutes.get(&rev).map(|(key, entry)| (&key[..], *entry)).ok_or(row.damage),
    }
}
