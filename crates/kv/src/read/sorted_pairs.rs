//! The pairs of a range, kept in response order as they are added. Sorting millions of pairs at the
//! end would stall all other work.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use bytes::Bytes;

use crate::{
    api::{
        deferred::PairRef,
        request::{RangeRequest, SortOrder, SortTarget},
    },
    types::key_value::KeyValue,
};

/// A pair's sort key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Number(i64),
    NumberDescending(Reverse<i64>),
    Value(Bytes),
    ValueDescending(Reverse<Bytes>),
}

impl Rank {
    /// The pair's sort key, or `None` if the range is sorted by key.
    pub(crate) fn of(request: &RangeRequest, kv: &KeyValue) -> Option<Self> {
        let descends = request.sort_order == SortOrder::Descend;
        let number = match request.sort_target {
            SortTarget::Key => return None,
            SortTarget::Value if descends => {
                return Some(Self::ValueDescending(Reverse(kv.value.clone())));
            }
            SortTarget::Value => return Some(Self::Value(kv.value.clone())),
            SortTarget::Version => kv.version,
            SortTarget::Create => kv.create_revision.0,
            SortTarget::Mod => kv.mod_revision.0,
        };
        let rank =
            if descends { Self::NumberDescending(Reverse(number)) } else { Self::Number(number) };
        Some(rank)
    }

    /// Approximate memory use, including the B-tree's overhead per entry.
    fn memory_size(&self) -> usize {
        let value_size = match self {
            Self::Number(_) | Self::NumberDescending(_) => 0,
            Self::Value(value) | Self::ValueDescending(Reverse(value)) => value.len(),
        };
        2 * size_of::<(Self, u64)>() + value_size
    }
}

/// Pairs in the order that a range request specifies.
#[derive(Clone, Debug, Default)]
pub(crate) struct SortedPairs {
    by_key: VecDeque<PairRef>,
    /// The pairs of a range that is not sorted by key. The `u64` is an insertion counter, so that
    /// pairs with equal sort keys keep their order.
    by_rank: BTreeMap<(Rank, u64), PairRef>,
    added_count: u64,
    memory_size: usize,
    encoded_size: usize,
}

impl SortedPairs {
    /// Adds a pair whose key comes after those of all others.
    pub(crate) fn add(&mut self, request: &RangeRequest, rank: Option<Rank>, pair: PairRef) {
        self.memory_size += pair.memory_size() + rank.as_ref().map_or(0, Rank::memory_size);
        self.encoded_size += pair.encoded_size();
        self.added_count += 1;
        match rank {
            Some(rank) => {
                self.by_rank.insert((rank, self.added_count), pair);
            }
            None if request.sort_order == SortOrder::Descend => self.by_key.push_front(pair),
            None => self.by_key.push_back(pair),
        }
    }

    /// Drops the pairs after the first `count`.
    pub(crate) fn truncate(&mut self, count: usize) {
        while self.len() > count {
            let (rank_size, last) = match self.by_rank.pop_last() {
                Some(((rank, _), last)) => (rank.memory_size(), last),
                None => (0, self.by_key.pop_back().expect("len > count")),
            };
            self.memory_size -= last.memory_size() + rank_size;
            self.encoded_size -= last.encoded_size();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len() + self.by_rank.len()
    }

    pub(crate) fn memory_size(&self) -> usize {
        self.memory_size
    }

    pub(crate) fn encoded_size(&self) -> usize {
        self.encoded_size
    }

    pub(crate) fn into_ordered(self) -> VecDeque<PairRef> {
        if self.by_rank.is_empty() { self.by_key } else { self.by_rank.into_values().collect() }
    }
}
