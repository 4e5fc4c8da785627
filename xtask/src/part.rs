//! Divides the seeds or cases of a long check into parts.
//!
//! Invariant: each seed or case belongs to exactly one part.

use std::ops::Range;

use anyhow::{Result, ensure};

#[derive(Clone, Copy)]
pub(crate) struct Part {
    /// `1 <= number <= count`.
    pub(crate) number: u32,
    pub(crate) count: u32,
}

impl Default for Part {
    /// The whole check.
    fn default() -> Self {
        Self { number: 1, count: 1 }
    }
}

impl Part {
    pub(crate) fn all(count: u32) -> impl Iterator<Item = Self> {
        (1..=count).map(move |number| Self { number, count })
    }

    /// Returns this part's share of the `seed_count` seeds from `first`.
    pub(crate) fn seeds(self, first: u64, seed_count: u64) -> Range<u64> {
        let end_of = |number: u32| first + seed_count * u64::from(number) / u64::from(self.count);
        end_of(self.number - 1)..end_of(self.number)
    }

    /// Returns this part's cases. Neighbors often take equally long, so they go to different parts.
    ///
    /// # Errors
    /// Fails if none is left, because the part would then run nothing, or everything.
    pub(crate) fn select<T>(self, cases: impl IntoIterator<Item = T>) -> Result<Vec<T>> {
        let Self { number, count } = self;
        let share = cases.into_iter().skip(number as usize - 1).step_by(count as usize);
        let selected: Vec<_> = share.collect();
        ensure!(!selected.is_empty(), "part {number} of {count} has no case: use fewer parts");
        Ok(selected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_each_seed_and_case_once() {
        for count in 1..=10 {
            assert!(Part::all(count).flat_map(|part| part.seeds(70, 10)).eq(70..80));
            let mut cases: Vec<_> =
                Part::all(count).flat_map(|part| part.select(0..10).unwrap()).collect();
            cases.sort_unstable();
            assert_eq!(cases, Vec::from_iter(0..10));
        }
    }

    #[test]
    fn part_without_a_case_is_rejected() {
        assert!(Part { number: 3, count: 3 }.select(0..2).is_err());
    }
}
