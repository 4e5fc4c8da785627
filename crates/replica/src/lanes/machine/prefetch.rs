//! Keeps a cold disk from blocking the thread that applies entries and sends heartbeats.
//!
//! Once the key index is on the disk, any put may read the table. After one read has missed the
//! page cache, entries and queries wait until other threads have prefetched their rows. Waiting
//! ends after several prefetches without a miss.
//!
//! Kernel read-ahead cannot replace these threads: in an index lookup, each page determines the next.
//!
//! Invariants: at most one prefetch is running, and prefetching affects only latency.

use kvraft_base::{Index, Ticket};
use kvraft_kv::{Prefetch, Query, ReadCursor};

use super::{MachineLane, ReadAhead};

/// After this many consecutive prefetches without a cache miss, the table is assumed to be cached
/// and prefetching stops.
const WARM_COUNT: u8 = 8;

#[derive(Debug, Default)]
pub(super) struct Prefetching {
    /// The number of prefetches without a cache miss still needed until the table counts as cached.
    /// While it is 0, entries and queries do not wait for prefetches.
    cold_count: u8,
    /// Whether there was a cache miss that [`Prefetching::take_miss`] has not returned yet.
    has_missed: bool,
    /// The last entry whose rows have been prefetched.
    fetched_upto: Index,
    /// The prefetch in progress: the last log index that it covers, and the queries that wait for
    /// it.
    running: Option<(Index, Vec<(Ticket, ReadCursor)>)>,
    /// The reads collected for the next prefetch. `waiting` holds the queries that need them.
    next: Option<Prefetch>,
    waiting: Vec<(Ticket, ReadCursor)>,
}

impl Prefetching {
    /// Whether a read has needed the disk since the last call.
    pub(super) fn take_miss(&mut self, read_ahead: &mut dyn ReadAhead) -> bool {
        std::mem::take(&mut self.has_missed) | read_ahead.is_wanted()
    }
}

impl MachineLane {
    /// Starts prefetching if a read on this thread has needed the disk.
    pub(super) fn note_misses(&mut self) {
        if self.kv.is_index_on_disk() && self.read_ahead.as_mut().is_some_and(|it| it.is_wanted()) {
            self.prefetching.cold_count = WARM_COUNT;
            self.prefetching.has_missed = true;
        }
    }

    /// Whether the next entry need not wait for a prefetch.
    pub(super) fn is_prefetched(&self) -> bool {
        let Prefetching { cold_count, fetched_upto, .. } = self.prefetching;
        cold_count == 0 || self.backlog.front().is_none_or(|entry| entry.index <= fetched_upto)
    }

    /// Starts a query, or makes it wait for the next prefetch.
    pub(super) fn begin_reading(&mut self, ticket: Ticket, query: Box<Query>) {
        let Prefetching { cold_count, next, waiting, .. } = &mut self.prefetching;
        if *cold_count > 0 {
            let next = next.get_or_insert_with(|| Prefetch::new(&self.kv));
            let count = next.len();
            next.add_query(&self.kv, &query);
            if next.len() > count {
                return waiting.push((ticket, ReadCursor::new(query)));
            }
        }
        self.readings.push_back((ticket, ReadCursor::new(query)));
    }

    /// Starts a prefetch for the waiting queries and for the entries that one call of `step` can
    /// apply.
    pub(super) fn start_prefetch(&mut self) {
        self.note_misses();
        let is_needed = !self.is_prefetched() || !self.prefetching.waiting.is_empty();
        if !is_needed || self.prefetching.running.is_some() {
            return;
        }
        let mut prefetch = self.prefetching.next.take().unwrap_or_else(|| Prefetch::new(&self.kv));
        let mut upto = self.prefetching.fetched_upto;
        let mut size_bytes = 0;
        for entry in self.backlog.iter().take(self.options.apply_count_max) {
            if upto < entry.index && size_bytes < self.options.slice_size_bytes {
                prefetch.add_entry(&self.kv, entry);
                upto = entry.index;
                size_bytes += entry.size_bytes();
            }
        }
        self.prefetching.running = Some((upto, std::mem::take(&mut self.prefetching.waiting)));
        let is_started = match (&mut self.read_ahead, self.table.reader()) {
            (Some(it), Some(table)) if !prefetch.is_empty() => it.start(table.clone(), prefetch),
            _ => false,
        };
        // No completion will arrive, so release the waiting queries and entries now.
        if !is_started {
            self.on_prefetched(false);
        }
    }

    pub(super) fn on_prefetched(&mut self, has_missed: bool) {
        let Prefetching { cold_count, fetched_upto, running, .. } = &mut self.prefetching;
        let Some((upto, readings)) = running.take() else { return };
        *cold_count = if has_missed { WARM_COUNT } else { cold_count.saturating_sub(1) };
        *fetched_upto = upto;
        self.readings.extend(readings);
    }
}
