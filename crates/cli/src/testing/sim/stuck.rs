//! Detects seeds of a sweep in which a server's step hangs. A run can only be stopped between
//! events.
//!
//! Counts polls instead of elapsed time, because suspending the whole process would make every seed
//! look stuck.

use std::{collections::BTreeMap, mem, time::Duration};

/// Interval between polls.
pub(super) const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// For each running seed, its number of cancellation checks, and for how many consecutive polls
/// that number was unchanged.
#[derive(Default)]
pub(super) struct Stuck {
    seeds: BTreeMap<u64, (u64, u128)>,
}

impl Stuck {
    /// Records each running seed's number of cancellation checks. Returns a seed that has made none
    /// for `time_max`.
    pub(super) fn look(&mut self, asked: BTreeMap<u64, u64>, time_max: Duration) -> Option<u64> {
        let before = mem::take(&mut self.seeds);
        for (seed, count) in asked {
            let same = before.get(&seed).filter(|(before, _)| *before == count);
            self.seeds.insert(seed, (count, same.map_or(0, |(_, looks)| looks + 1)));
        }
        let look_count_max = time_max.as_millis() / LOOK_PAUSE.as_millis();
        let stuck = self.seeds.iter().find(|(_, (_, looks))| look_count_max <= *looks);
        stuck.map(|(seed, _)| *seed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_seed_that_asks_no_more_is_stuck() {
        let mut stuck = Stuck::default();
        let mut look = |count| stuck.look(BTreeMap::from([(7, 5), (8, count)]), LOOK_PAUSE * 3);
        assert_eq!([1, 2, 3].map(&mut look), [None; 3]);
        assert_eq!(look(4), Some(7));
    }
}
