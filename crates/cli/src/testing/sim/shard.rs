//! The division of a sweep's seeds into shards.

use std::{fmt, ops::Range};

/// Every `count`-th seed of a sweep, selected by `--shard`. `1 <= index <= count`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shard {
    pub(super) index: u64,
    pub(super) count: u64,
}

impl Shard {
    pub(super) const WHOLE: Self = Self { index: 1, count: 1 };

    pub(super) fn first_seed(self, seeds: &Range<u64>) -> u64 {
        seeds.start.saturating_add(self.index - 1)
    }

    pub(super) fn seed_count(self, seeds: &Range<u64>) -> u64 {
        seeds.end.saturating_sub(self.first_seed(seeds)).div_ceil(self.count)
    }
}

impl fmt::Display for Shard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.index, self.count)
    }
}

pub(super) fn parse_shard(text: &str) -> Result<Shard, String> {
    let parts = text.split_once('/').and_then(|(index, count)| {
        Some(Shard { index: index.parse().ok()?, count: count.parse().ok()? })
    });
    match parts {
        Some(shard) if 1 <= shard.index && shard.index <= shard.count => Ok(shard),
        Some(_) | None => Err("expected I/N with I from 1 to N, as in 1/4".to_owned()),
    }
}
