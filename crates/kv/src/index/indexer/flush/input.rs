//! The input of a flush: the records of its revisions, as entries in key order.
//!
//! The entries are sorted in memory. A run holds whole revisions, though, and one deletion can have
//! any number of records. Their keys ascend, so those that exceed the batch need no sorting. This
//! *tail* is first only counted, and later read again in windows.
//!
//! Invariants:
//! - the tail belongs to the last revision, and its keys ascend strictly;
//! - a batch grows past its limit only for a revision whose keys do not ascend;
//! - a call that fails to read a record can be repeated.

use std::ops::ControlFlow;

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
    /// The position at which the next scan starts.
    next: RevKey,
    /// The revision of the last record read.
    last_revision: i64,
    batch: SortedEntries,
    tail: Tail,
    /// The part of the tail that is being merged with the batch.
    window: SortedEntries,
}

#[derive(Debug)]
enum Tail {
    Empty,
    /// The first pass has found `count` records in key order, from `first` on.
    Counted {
        first: RevKey,
        count: usize,
        last_key: Vec<u8>,
    },
    /// The revision's keys do not ascend, so the batch takes all of them.
    Unordered,
    /// The second pass has more records to read.
    Unread,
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
            last_revision: indexed,
            batch: SortedEntries::default(),
            tail: Tail::Empty,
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
        let mut is_done = true;
        source.scan(self.next, self.upto, &mut |key, entry| {
            let is_full = is_full(&self.batch.entries, source.options);
            // A full batch ends the run early, but only between two revisions.
            if is_full && self.last_revision < entry.change.rev.main {
                self.upto = self.last_revision;
                return ControlFlow::Break(());
            }
            budget.spend_put(entry.change.size_bytes as usize);
            is_done = self.add(key, entry, is_full) && !budget.is_spent();
            if is_done { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if !is_done {
            return Ok(None);
        }
        self.batch.entries.sort();
        let mut entry_count = self.batch.entries.len();
        if let Tail::Counted { first, count, .. } = self.tail {
            entry_count += count;
            self.next = first;
            self.tail = Tail::Unread;
        }
        Ok(Some(entry_count))
    }

    /// Adds an entry to the batch or the tail. Returns false if the tail must be read again.
    fn add(&mut self, key: &[u8], entry: RunEntry, is_full: bool) -> bool {
        let rev = entry.change.rev;
        self.next = successor(rev);
        self.last_revision = rev.main;
        match &mut self.tail {
            Tail::Empty if is_full => {
                self.tail = Tail::Counted { first: rev, count: 1, last_key: key.to_vec() };
            }
            Tail::Counted { count, last_key, .. } if last_key.as_slice() < key => {
                *count += 1;
                key.clone_into(last_key);
            }
            Tail::Counted { first, .. } => {
                self.next = *first;
                self.tail = Tail::Unordered;
                return false;
            }
            _ => self.batch.entries.push(key, entry),
        }
        true
    }

    /// Reads the next window of the tail, if the last one is used up. Call it before each
    /// [`Self::peek`].
    pub(super) fn fill_window(
        &mut self,
        source: Source<'_>,
        budget: &mut WorkBudget,
    ) -> Result<(), Damage> {
        if !matches!(self.tail, Tail::Unread) || self.window.peek().is_some() {
            return Ok(());
        }
        self.window.entries.clear();
        self.window.taken_count = 0;
        let mut is_last = true;
        let scanned = source.scan(self.next, self.upto, &mut |key, entry| {
            self.window.entries.push(key, entry);
            self.next = successor(entry.change.rev);
            budget.spend_put(entry.change.size_bytes as usize);
            is_last = !budget.is_spent() && !is_full(&self.window.entries, source.options);
            if is_last { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        // The entries before a damaged record stay in the window.
        self.window.entries.sort();
        scanned?;
        if is_last {
            self.tail = Tail::Empty;
        }
        Ok(())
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

    /// Of two changes of one key, the batch has the older one.
    fn is_window_next(&self) -> bool {
        let Some((key, _)) = self.window.peek() else { return false };
        self.batch.peek().is_none_or(|(batch_key, _)| key < batch_key)
    }
}

type EntryVisitor<'a> = dyn FnMut(&[u8], RunEntry) -> ControlFlow<()> + 'a;

impl Source<'_> {
    /// Visits the entries from `first` to the end of revision `upto`.
    fn scan(&self, first: RevKey, upto: i64, visit: &mut EntryVisitor<'_>) -> Result<(), Damage> {
        let end = first_of(upto + 1).encode();
        let mut outcome = Ok(());
        self.records.scan_past_damage(
            &first.encode(),
            Some(&end),
            &mut |row_key, row| match decode(row_key, row, self.substitutes) {
                Ok((key, entry)) => visit(key, entry),
                Err(damage) => {
                    outcome = Err(damage);
                    ControlFlow::Break(())
                }
            },
        )?;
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
