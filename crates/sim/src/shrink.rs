//! Generic test-case minimization: shrinks a failing input as long as it keeps failing.
//!
//! A [`Shrink`] value has removable items and offers simpler variants of itself. A `judge` callback
//! decides whether a candidate still fails. The search first removes items in ever smaller chunks
//! (Zeller and Hildebrandt 2002), then tries each simplification, and repeats both until neither
//! helps.
//!
//! The judge receives candidates in batches, best first, and returns the first that fails. It may
//! test them in parallel on its own threads without changing the result.
//!
//! Invariants:
//! - the result failed when the judge tested it, or is the initial value;
//! - unless the judge stopped the search, neither removing a single item from the result nor
//!   simplifying it gives a failing value;
//! - candidates are strictly smaller than their source, so the search terminates.
//!
//! Limitation: two items that can only be removed together stay, unless they are adjacent.

#[cfg(test)]
mod tests;

/// A value that can be shrunk.
pub trait Shrink: Clone {
    /// The number of individually removable items.
    fn item_count(&self) -> usize;

    /// Returns a copy without the items in `first..end`.
    #[must_use]
    fn without(&self, first: usize, end: usize) -> Self;

    /// Returns simpler variants, each with the name of the simplification, most aggressive first.
    /// Simplification must have no cycles.
    fn simpler(&self) -> Vec<(String, Self)>;
}

/// The judge's verdict on a batch of candidates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judged<T> {
    /// None of them fails.
    NoneFails,
    /// The index of the first failing candidate, and the value that failed. That value may differ
    /// from the candidate in irrelevant parts, for example if the judge tried another seed.
    Fails(usize, T),
    /// The budget is exhausted; stop the search.
    Stop,
}

/// A progress report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShrinkStep<'a, T> {
    /// The smallest failing value so far.
    pub smallest: &'a T,
    /// The name of the last successful simplification.
    pub what: &'a str,
}

/// The result of shrinking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shrunk<T> {
    /// The smallest failing value.
    pub smallest: T,
    /// The number of accepted candidates.
    pub step_count: usize,
    /// Whether no single removal or simplification of `smallest` still fails. False if `judge`
    /// stopped the search.
    pub is_minimal: bool,
}

/// Shrinks `start`, which must fail.
///
/// `judge` receives candidates, best first, and returns the first that fails. `report` is called
/// after every step.
pub fn shrink<T: Shrink>(
    start: T,
    mut judge: impl FnMut(&[T]) -> Judged<T>,
    mut report: impl FnMut(ShrinkStep<'_, T>),
) -> Shrunk<T> {
    let mut search =
        Search { smallest: start, step_count: 0, judge: &mut judge, report: &mut report };
    let is_minimal = search.run().is_some();
    Shrunk { smallest: search.smallest, step_count: search.step_count, is_minimal }
}

/// The maximum number of candidates per batch. It is limited because each candidate is a full copy.
const BATCH_COUNT_MAX: usize = 32;

struct Search<'a, T> {
    smallest: T,
    step_count: usize,
    judge: &'a mut dyn FnMut(&[T]) -> Judged<T>,
    report: &'a mut dyn FnMut(ShrinkStep<'_, T>),
}

impl<T: Shrink> Search<'_, T> {
    /// Shrinks until no step succeeds. Like the methods below, returns `None` if the judge stops
    /// the search.
    fn run(&mut self) -> Option<()> {
        loop {
            let before = self.step_count;
            self.remove_items()?;
            self.simplify()?;
            if self.step_count == before {
                return Some(());
            }
        }
    }

    /// Removes items in chunks, halving the chunk size each time.
    fn remove_items(&mut self) -> Option<()> {
        let mut chunk_size = self.smallest.item_count();
        while chunk_size > 0 {
            let before = self.step_count;
            self.remove_chunks(chunk_size)?;
            // At chunk size 1, repeat until a whole pass removes nothing.
            if chunk_size > 1 || self.step_count == before {
                chunk_size /= 2;
            }
        }
        Some(())
    }

    fn remove_chunks(&mut self, chunk_size: usize) -> Option<()> {
        // Remove from the end first, because the last items rarely contribute to the failure.
        let mut kept = 0;
        while kept < self.smallest.item_count() {
            let count = self.smallest.item_count();
            let ends = (1..=count - kept).rev().step_by(chunk_size).take(BATCH_COUNT_MAX);
            let chunks: Vec<_> = ends.map(|end| (end.saturating_sub(chunk_size), end)).collect();
            let without = |(first, end): &(usize, usize)| self.smallest.without(*first, *end);
            let candidates: Vec<T> = chunks.iter().map(without).collect();
            kept = match self.judge_all(&candidates)? {
                None => {
                    count - chunks.last().expect("the loop condition leaves at least one chunk").0
                }
                Some((index, smaller)) => {
                    self.accept(smaller, "left out");
                    count - chunks[index].1
                }
            };
        }
        Some(())
    }

    /// Accepts the first simplification that still fails, then continues with the later ones.
    fn simplify(&mut self) -> Option<()> {
        let mut from = 0;
        loop {
            let simpler: Vec<_> = self.smallest.simpler().into_iter().skip(from).collect();
            let (names, candidates): (Vec<String>, Vec<T>) = simpler.into_iter().unzip();
            if candidates.is_empty() {
                return Some(());
            }
            match self.judge_all(&candidates)? {
                None => return Some(()),
                Some((index, smaller)) => {
                    self.accept(smaller, &names[index]);
                    from += index;
                }
            }
        }
    }

    fn judge_all(&mut self, candidates: &[T]) -> Option<Option<(usize, T)>> {
        match (self.judge)(candidates) {
            Judged::NoneFails => Some(None),
            Judged::Fails(index, smaller) => Some(Some((index, smaller))),
            Judged::Stop => None,
        }
    }

    fn accept(&mut self, smaller: T, what: &str) {
        self.smallest = smaller;
        self.step_count += 1;
        (self.report)(ShrinkStep { smallest: &self.smallest, what });
    }
}
