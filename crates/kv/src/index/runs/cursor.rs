//! Iteration over a run's entries.

use kvraft_base::Damage;

use super::{
    Run, RunEntry, RunReader, Target,
    block::BlockCursor,
    entry::{ChildRef, Summary},
    malformed,
};

/// The maximum number of one key's entries that `take_key` reads one by one. Beyond that, a search
/// is cheaper.
const STEP_COUNT_MAX: usize = 32;

/// A filter for a scan of a run. The scan skips blocks that have no matching entry, but may still
/// return entries that do not match.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wanted {
    All,
    Leased,
    /// The entries at this revision or later that update or delete an existing key.
    Superseding(i64),
}

impl Wanted {
    fn is_in(self, summary: Summary) -> bool {
        match self {
            Self::All => true,
            Self::Leased => summary.has_lease,
            Self::Superseding(revision) => summary.superseding >= revision.max(1),
        }
    }
}

/// A position in a run. It owns the blocks on its path, so it does not borrow the table.
#[derive(Clone, Debug)]
pub(crate) struct RunCursor {
    run: Run,
    wanted: Wanted,
    /// From the root to the current leaf.
    path: Vec<BlockCursor>,
    entry: Option<RunEntry>,
    has_skipped: bool,
}

impl RunCursor {
    /// Positions a cursor at the first wanted entry.
    pub(crate) fn first(reader: RunReader<'_>, run: &Run, wanted: Wanted) -> Result<Self, Damage> {
        let path = vec![BlockCursor::new(run.root, reader.block(run.id, run.root, false)?)];
        let mut cursor = Self { run: *run, wanted, path, entry: None, has_skipped: false };
        cursor.advance(reader)?;
        Ok(cursor)
    }

    /// Positions a cursor at the first entry after `target`.
    pub(crate) fn after(
        reader: RunReader<'_>,
        run: &Run,
        target: Target<'_>,
    ) -> Result<Self, Damage> {
        let mut path = Vec::with_capacity(run.height.into());
        let mut number = run.root;
        for level in 1..=run.height {
            let mut block = BlockCursor::new(number, reader.block(run.id, number, true)?);
            let body = block.skip_upto(target).map_err(|_| malformed(run.id, number))?;
            if level < run.height {
                let child = body.and_then(|body| ChildRef::decode(body).ok());
                number = child.ok_or_else(|| malformed(run.id, number))?.number;
            }
            path.push(block);
        }
        let wanted = Wanted::All;
        let mut cursor = Self { run: *run, wanted, path, entry: None, has_skipped: false };
        cursor.advance(reader)?;
        Ok(cursor)
    }

    /// The current key and entry, or `None` at the end.
    pub(crate) fn current(&self) -> Option<(&[u8], &RunEntry)> {
        Some((&self.path.last()?.key, self.entry.as_ref()?))
    }

    pub(super) fn run(&self) -> &Run {
        &self.run
    }

    /// Whether the cursor is at a key before `end`, where `None` is unbounded.
    pub(super) fn is_before(&self, end: Option<&[u8]>) -> bool {
        self.current().is_some_and(|(key, _)| end.is_none_or(|end| key < end))
    }

    /// Moves to the end of the run.
    pub(super) fn finish(&mut self) {
        self.path.clear();
    }

    /// The first key from the cursor on that the run updates or deletes after `revision`.
    pub(super) fn next_superseded(
        &self,
        reader: RunReader<'_>,
        revision: i64,
    ) -> Result<Option<Vec<u8>>, Damage> {
        let wanted = Wanted::Superseding(revision.saturating_add(1));
        let mut ahead = Self { wanted, ..self.clone() };
        while let Some((key, entry)) = ahead.current() {
            if wanted.is_in(Summary::of(entry)) {
                return Ok(Some(key.to_vec()));
            }
            ahead.advance(reader)?;
        }
        Ok(None)
    }

    /// Whether the last step skipped any entries.
    pub(crate) fn has_skipped(&self) -> bool {
        self.has_skipped
    }

    /// Moves to the next entry. The blocks that this reads are not cached, so that a long scan does
    /// not evict those that lookups need.
    pub(crate) fn advance(&mut self, reader: RunReader<'_>) -> Result<(), Damage> {
        self.entry = None;
        self.has_skipped = false;
        let run = self.run.id;
        loop {
            let is_leaf = self.path.len() == usize::from(self.run.height);
            let Some(block) = self.path.last_mut() else { return Ok(()) };
            let number = block.number;
            let damage = |_| malformed(run, number);
            let Some((delta, body, size_bytes)) = block.advance().map_err(damage)? else {
                self.path.pop();
                continue;
            };
            if is_leaf {
                self.entry = Some(RunEntry::decode(delta, body, size_bytes).map_err(damage)?);
                return Ok(());
            }
            let child = ChildRef::decode(body).map_err(damage)?;
            if self.wanted.is_in(child.summary) {
                let block = reader.block(run, child.number, false)?;
                self.path.push(BlockCursor::new(child.number, block));
            } else {
                self.has_skipped = true;
            }
        }
    }

    /// Moves past the entries of `key`, and returns the newest one up to `revision`.
    pub(crate) fn take_key(
        &mut self,
        reader: RunReader<'_>,
        key: &[u8],
        revision: i64,
    ) -> Result<Option<RunEntry>, Damage> {
        let mut found = None;
        for _ in 0..STEP_COUNT_MAX {
            let Some((_, entry)) = self.current().filter(|(at, _)| *at == key) else {
                return Ok(found);
            };
            if entry.change.rev.main <= revision {
                found = Some(*entry);
            }
            self.advance(reader)?;
        }

        // The key has a long history: search for its end, and for the wanted entry.
        let run = self.run;
        *self = Self::after(reader, &run, Target::at(key, i64::MAX))?;
        Ok(reader.descend(&run, Target::at(key, revision))?.1)
    }
}
