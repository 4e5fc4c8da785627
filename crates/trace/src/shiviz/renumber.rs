//! Gives a part of a trace vector clocks of its own.
//!
//! A new clock is the merge of the new clocks of the record's causes, plus one tick. So the new
//! clocks are valid whatever the old ones were: they start at 1, have no gaps or cycles, and name
//! only records that were renumbered earlier.
//!
//! If the old clocks are valid and causes come before their effects, happens-before among the
//! renumbered records is unchanged, however many other records are left out.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use crate::{
    clock::{CLOCK_NODES_MAX, Identity, VectorClock},
    record::Record,
};

/// The new clocks of the records so far.
#[derive(Debug)]
pub(super) struct Renumberer {
    hosts: BTreeMap<Identity, VecDeque<Renumbered>>,
    /// The host of each retained clock that is not its host's latest, oldest first.
    evictable: VecDeque<Identity>,
    size_bytes: usize,
    size_bytes_max: usize,
}

#[derive(Debug)]
struct Renumbered {
    old_number: u64,
    clock: VectorClock,
}

impl Renumberer {
    /// Creates a renumberer that retains about `size_bytes_max` of clocks. A record loses its link
    /// to a cause whose clock was evicted.
    pub(super) fn new(size_bytes_max: usize) -> Self {
        Self { hosts: BTreeMap::new(), evictable: VecDeque::new(), size_bytes: 0, size_bytes_max }
    }

    /// Returns the new clock of `record`. `previous` is the old clock of its host's previous
    /// record.
    pub(super) fn renumber(&mut self, record: &Record, previous: &VectorClock) -> VectorClock {
        let latest = self.hosts.get(&record.identity).and_then(VecDeque::back);
        let mut clock = latest.map(|latest| latest.clock.clone()).unwrap_or_default();
        clock.tick(&record.identity);
        for (host, number) in new_causes(record, previous) {
            let Some(cause) = self.find(host, number) else { continue };
            let increased = cause.increased_since(&clock);
            let added_count = increased.filter(|(name, _)| clock.get(name) == 0).count();
            if clock.len() + added_count <= CLOCK_NODES_MAX {
                clock.merge(cause);
            }
        }
        self.retain(record, clock.clone());
        clock
    }

    /// Returns the new clock of the last record of `host` whose old number is at most `number`.
    fn find(&self, host: &str, number: u64) -> Option<&VectorClock> {
        let records = self.hosts.get(host)?;
        let count = records.partition_point(|record| record.old_number <= number);
        Some(&records[count.checked_sub(1)?].clock)
    }

    fn retain(&mut self, record: &Record, clock: VectorClock) {
        self.size_bytes += size_bytes(&clock);
        let records = self.hosts.entry(Arc::clone(&record.identity)).or_default();
        if !records.is_empty() {
            self.evictable.push_back(Arc::clone(&record.identity));
        }
        records.push_back(Renumbered { old_number: record.own(), clock });
        while self.size_bytes > self.size_bytes_max
            && let Some(host) = self.evictable.pop_front()
        {
            let records = self.hosts.get_mut(&host).expect("a host is never removed");
            let evicted = records.pop_front().expect("each evictable clock is retained");
            self.size_bytes -= size_bytes(&evicted.clock);
        }
    }
}

/// The components of other hosts that have increased since `previous`.
pub(super) fn new_causes<'a>(
    record: &'a Record,
    previous: &'a VectorClock,
) -> impl Iterator<Item = (&'a Identity, u64)> {
    record.clock.increased_since(previous).filter(|(host, _)| **host != record.identity)
}

/// The approximate memory for one retained clock.
fn size_bytes(clock: &VectorClock) -> usize {
    128 + 24 * clock.len()
}
