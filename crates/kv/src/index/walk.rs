//! Iteration over the keys of a range, merged from memtables and runs.

use std::{iter::Peekable, ops::Bound};

use kvraft_base::Damage;

use super::{Found, Memtable, RangeTombstone};
use crate::{
    index::{
        history::History,
        key_map,
        memtable::ENTRY_SIZE_BYTES,
        runs::{Run, RunCursor, RunReader, Target},
    },
    types::span::Interval,
};

/// A key, and its change at the walk's revision if it is live then.
pub(crate) type Visit<'a> = (&'a [u8], Option<Found>);

/// Visits the keys that are live at a revision, in order. Other keys that have a change may be
/// visited too, so that the caller can bound its work.
pub(crate) enum Walk<'a> {
    /// At most one key.
    Single(Option<Visit<'a>>),
    /// The only memtable of an index without runs.
    Memtable {
        keys: key_map::Iter<'a, History>,
        end: Option<&'a [u8]>,
        revision: i64,
    },
    Merged(Merged<'a>),
}

pub(crate) struct Merged<'a> {
    reader: RunReader<'a>,
    /// `memtables` and `runs` are both ordered newest first.
    memtables: Vec<Peekable<key_map::Iter<'a, History>>>,
    runs: Vec<RunCursor>,
    range_tombstone: Option<&'a RangeTombstone>,
    end: Option<&'a [u8]>,
    revision: i64,
    key: Vec<u8>,
    /// The approximate size of the deleted keys in the runs since the last live one or the last
    /// skip. Skipping costs about as much as visiting a block, so it starts at `block_size_bytes`.
    deleted_bytes: u64,
    block_size_bytes: u64,
}

impl<'a> Walk<'a> {
    /// `memtables` are ordered newest first, and `runs` oldest first.
    pub(crate) fn merged(
        memtables: impl Iterator<Item = &'a Memtable>,
        (reader, runs): (RunReader<'a>, &[Run]),
        keys: &Interval<'a>,
        revision: i64,
        block_size_bytes: usize,
    ) -> Result<Self, Damage> {
        let first = Bound::Included(&*keys.first);
        let memtables = memtables.map(|it| it.keys.iter_from(first).peekable()).collect();
        let runs = runs.iter().rev().filter(|run| run.first_revision <= revision);
        let runs = runs.map(|run| RunCursor::after(reader, run, Target::before(&keys.first)));
        let runs = runs.collect::<Result<_, _>>()?;
        Ok(Self::Merged(Merged {
            reader,
            memtables,
            runs,
            range_tombstone: None,
            end: keys.end,
            revision,
            key: Vec::new(),
            deleted_bytes: 0,
            block_size_bytes: block_size_bytes as u64,
        }))
    }

    /// Hides the keys that `tombstone` has deleted from a merged walk.
    pub(super) fn masked_by(mut self, tombstone: Option<&'a RangeTombstone>) -> Self {
        if let Self::Merged(merged) = &mut self {
            merged.range_tombstone = tombstone;
        }
        self
    }

    pub(crate) fn next_key(&mut self) -> Result<Option<Visit<'_>>, Damage> {
        match self {
            Self::Single(visit) => Ok(visit.take()),
            Self::Memtable { keys, end, revision } => {
                let next = keys.next().filter(|(key, _)| end.is_none_or(|end| *key < end));
                let live =
                    |history| Found::in_history(history, *revision, true).filter(Found::is_live);
                Ok(next.map(|(key, history)| (key, live(history))))
            }
            Self::Merged(merged) => merged.next_key(),
        }
    }
}

impl Merged<'_> {
    fn next_key(&mut self) -> Result<Option<Visit<'_>>, Damage> {
        let Self { reader, memtables, runs, end, revision, key, deleted_bytes, .. } = self;
        if *deleted_bytes >= self.block_size_bytes {
            reader.skip_deleted(runs, *end, *revision)?;
            *deleted_bytes = 0;
        }

        // The next key is the least one at which any memtable or run stands.
        let in_memory = memtables.iter_mut().filter_map(|keys| Some(keys.peek()?.0));
        let on_disk = runs.iter().filter_map(|run| Some(run.current()?.0));
        let least = on_disk.min().into_iter().chain(in_memory.min()).min();
        let Some(least) = least.filter(|least| end.is_none_or(|end| *least < end)) else {
            return Ok(None);
        };
        key.clear();
        key.extend_from_slice(least);
        let mut found = None;
        let mut is_newest = true;

        // Advance every source past that key. The newest source with a visible change wins.
        for keys in memtables {
            if let Some((_, history)) = keys.next_if(|(next, _)| *next == key.as_slice()) {
                found = found.or_else(|| Found::in_history(history, *revision, is_newest));
                is_newest = false;
            }
        }
        let mut entry = None;
        for run in runs {
            entry = entry.or(run.take_key(*reader, key, *revision)?);
        }
        match entry {
            Some(entry) if entry.is_live() => *deleted_bytes = 0,
            Some(_) => *deleted_bytes += key.len() as u64 + ENTRY_SIZE_BYTES,
            None => {}
        }
        found = found.or_else(|| entry.map(Found::from));
        if let Some(tombstone) = self.range_tombstone {
            found = found.map(|found| tombstone.mask(key, *revision, found));
        }
        Ok(Some((key, found.filter(Found::is_live))))
    }
}
