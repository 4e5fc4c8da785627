//! Skips deleted keys without visiting them.
//!
//! A key's deltas in the oldest `n` runs add up to 1 if the key is live at their end, and to 0
//! otherwise. An interval of keys whose deltas add up to 0 thus has no live key, and an exponential
//! search over the trees' separators finds the block in which such an interval ends.
//!
//! Reads therefore need not wait for a merge to rewrite a large index.
//!
//! Invariant: no skipped key is live at the requested revision, as far as the runs know.

use kvraft_base::Damage;

use super::{Run, RunCursor, RunReader, Target, block::BlockCursor, entry::ChildRef, malformed};

/// A search for the end of an interval without live keys.
struct Gap<'a> {
    reader: RunReader<'a>,
    /// The runs that have entries in the interval.
    runs: Vec<Run>,
    /// The sum of the deltas in `runs` before the interval.
    base: i64,
    /// `low <= end of the interval < high`, where `None` is unbounded.
    low: Vec<u8>,
    high: Option<Vec<u8>>,
}

impl RunReader<'_> {
    /// Moves the cursors to within one block of the next key that is live at `revision`, or to
    /// `end`. They must cover all runs that begin by `revision`, and be between the same two keys.
    pub(crate) fn skip_deleted(
        self,
        cursors: &mut [RunCursor],
        end: Option<&[u8]>,
        revision: i64,
    ) -> Result<(), Damage> {
        let mut high = end.map(<[u8]>::to_vec);
        // The sums describe the end of the runs, so they miss a key that was deleted after
        // `revision`. Stop before any such key.
        for cursor in cursors.iter().filter(|it| it.run().last_revision > revision) {
            high = high.into_iter().chain(cursor.next_superseded(self, revision)?).min();
        }
        let inside = || cursors.iter().filter(|it| it.is_before(high.as_deref()));
        let Some(low) = inside().filter_map(|it| Some(it.current()?.0)).min() else {
            return Ok(());
        };
        let runs: Vec<_> = inside().map(|it| *it.run()).collect();
        let base = self.sum_before(&runs, Some(low))?;
        let next = Gap { reader: self, runs, base, low: low.to_vec(), high }.find_end()?;
        for cursor in cursors.iter_mut().filter(|it| it.is_before(next.as_deref())) {
            match &next {
                Some(key) => *cursor = RunCursor::after(self, cursor.run(), Target::before(key))?,
                None => cursor.finish(),
            }
        }
        Ok(())
    }
}

impl Gap<'_> {
    /// Returns a key before which the interval has no live key, or `None` if it has none at all.
    fn find_end(mut self) -> Result<Option<Vec<u8>>, Damage> {
        if self.reader.sum_before(&self.runs, self.high.as_deref())? == self.base {
            return Ok(self.high);
        }

        // Descend each run's tree along `low`. Each level has finer separators to raise it to.
        for run in self.runs.clone() {
            let mut number = run.root;
            for _ in 1..run.height {
                let block = self.reader.block(run.id, number, true)?;
                self.search_block(run.id, BlockCursor::new(number, block.clone()))?;
                let hit = block.seek(Target::at(&self.low, i64::MAX)).ok().flatten();
                let child = hit.and_then(|hit| ChildRef::decode(hit.body).ok());
                number = child.ok_or_else(|| malformed(run.id, number))?.number;
            }
        }
        Ok(Some(self.low))
    }

    /// Raises `low` to the last separator of an inner block that has no live key before it. The
    /// stride doubles until it overshoots, so a short interval takes few probes.
    fn search_block(&mut self, run: u64, mut block: BlockCursor) -> Result<(), Damage> {
        let number = block.number;
        let damage = |_| malformed(run, number);
        block.skip_upto(Target::at(&self.low, i64::MAX)).map_err(damage)?;
        let mut stride = 1_usize;
        let mut has_overshot = false;
        while stride > 0 {
            let mut ahead = block.clone();
            let mut is_inside = true;
            for _ in 0..stride {
                is_inside &= ahead.advance().map_err(damage)?.is_some();
            }
            if is_inside && self.extend_to(&ahead.key)? {
                block = ahead;
            } else {
                has_overshot = true;
            }
            stride = if has_overshot { stride / 2 } else { stride * 2 };
        }
        Ok(())
    }

    /// Narrows the bounds with one probe. Returns whether no key before `key` is live.
    fn extend_to(&mut self, key: &[u8]) -> Result<bool, Damage> {
        if self.high.as_deref().is_some_and(|high| high <= key) {
            return Ok(false);
        }
        let is_empty = self.reader.sum_before(&self.runs, Some(key))? == self.base;
        if is_empty {
            key.clone_into(&mut self.low);
        } else {
            self.high = Some(key.to_vec());
        }
        Ok(is_empty)
    }
}
