//! Tracks the busiest keys and clients of this server, and the last client to change each key.
//!
//! Invariants:
//! - memory is bounded: [`NAME_COUNT_MAX`] folders and clients, and [`CHANGES_SIZE_BYTES_MAX`] of
//!   changes;
//! - to keep the cost low, one in [`SAMPLE`] small requests is counted, with a weight of
//!   [`SAMPLE`]. Sampling is pseudo-random, because a fixed stride could always hit the same client
//!   if clients take turns;
//! - every request of at least [`LARGE_SIZE_BYTES`] is counted, and is reported for at least one
//!   [`PERIOD`].
//!
//! Not covered: `RangeStream`, and requests from before the server started.

mod changes;
mod ranking;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use kvraft_proto::kvraft::v1::{Change, ChangesRequest, TopResponse};
use kvraft_replica::{MemoryBudget, MemoryShare};
use parking_lot::Mutex;

pub(crate) use self::changes::{Changed, Write};
use self::{changes::Changes, ranking::Ranking};

/// Maximum number of folders (key prefixes), and of clients, tracked at a time.
const NAME_COUNT_MAX: usize = 256;
/// Maximum length of a stored name. A key can be as large as a request.
const NAME_SIZE_BYTES_MAX: usize = 256;
/// The sampling rate: one in this many small requests is counted.
const SAMPLE: u64 = 16;
/// Requests of this size are not sampled. Counting costs little compared with processing them.
const LARGE_SIZE_BYTES: usize = 8 << 10;
/// Memory limit for recorded changes.
const CHANGES_SIZE_BYTES_MAX: usize = 4 << 20;
/// Length of a counting period. A report covers the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// Activity statistics for this server's own clients.
pub(crate) struct Activity {
    request_count: AtomicU64,
    periods: Mutex<Periods>,
    changes: Mutex<Changes>,
}

struct Periods {
    /// The start of the current period.
    began: Instant,
    now: Load,
    last: Load,
}

#[derive(Default)]
struct Load {
    folders: Ranking,
    clients: Ranking,
}

impl Activity {
    pub(crate) fn new() -> Self {
        let periods =
            Periods { began: Instant::now(), now: Load::default(), last: Load::default() };
        Self {
            request_count: AtomicU64::new(0),
            periods: Mutex::new(periods),
            changes: Mutex::new(Changes::new(CHANGES_SIZE_BYTES_MAX)),
        }
    }

    /// Lowers the limit for recorded changes. Call it before the first change.
    pub(crate) fn limit_memory(&self, budget: MemoryBudget) {
        *self.changes.lock() = Changes::new(budget.cap(CHANGES_SIZE_BYTES_MAX, MemoryShare::Batch));
    }

    /// Counts a request if it is large or sampled. `describe` returns its access type and key.
    pub(crate) fn count<'a>(
        &self,
        client: &str,
        size_bytes: usize,
        describe: impl FnOnce() -> (Access, &'a [u8]),
    ) {
        let weight = if size_bytes < LARGE_SIZE_BYTES { SAMPLE } else { 1 };
        let number = self.request_count.fetch_add(1, Ordering::Relaxed);
        if !kvraft_base::mix(number).is_multiple_of(weight) {
            return;
        }
        let (access, key) = describe();
        let mut periods = self.periods.lock();
        periods.rotate();
        periods.now.folders.add(folder(key), access, size_bytes, weight);
        periods.now.clients.add(client.as_bytes(), access, size_bytes, weight);
    }

    /// Records changes, evicting the oldest.
    pub(crate) fn record_changes(&self, write: &Write<'_>, changes: &[Changed]) {
        let mut known = self.changes.lock();
        for change in changes {
            known.add(write, change);
        }
    }

    /// Returns the busiest folders and clients.
    pub(crate) fn top(&self, limit: usize) -> TopResponse {
        let mut periods = self.periods.lock();
        periods.rotate();
        let Periods { began, now, last } = &*periods;
        TopResponse {
            period_ms: u64::try_from((PERIOD + began.elapsed()).as_millis()).unwrap_or(u64::MAX),
            folders: Ranking::busiest([&last.folders, &now.folders], limit),
            clients: Ranking::busiest([&last.clients, &now.clients], limit),
        }
    }

    /// Returns the changes to the requested keys, newest first.
    pub(crate) fn changes(&self, wanted: &ChangesRequest, limit: usize) -> Vec<Change> {
        self.changes.lock().find(wanted, limit)
    }
}

impl Periods {
    /// Begins a new period if the current one has ended.
    fn rotate(&mut self) {
        let elapsed = self.began.elapsed();
        if elapsed >= 2 * PERIOD {
            *self = Self { began: Instant::now(), now: Load::default(), last: Load::default() };
        } else if elapsed >= PERIOD {
            self.last = std::mem::take(&mut self.now);
            self.began += PERIOD;
        }
    }
}

/// Returns the key up to its last slash. Without a slash, returns it up to its first digit, because
/// related keys usually differ by a number.
fn folder(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(NAME_SIZE_BYTES_MAX)];
    match key.iter().rposition(|&letter| letter == b'/') {
        Some(slash) => &key[..=slash],
        None => key.split(u8::is_ascii_digit).next().unwrap_or(key),
    }
}

#[cfg(test)]
mod tests {
    use kvraft_proto::kvraft::v1::Busy;

    use super::*;

    #[test]
    fn related_keys_share_a_folder() {
        for (key, expected) in
            [("/registry/pods/a", "/registry/pods/"), ("key007", "key"), ("name", "name"), ("", "")]
        {
            assert_eq!(folder(key.as_bytes()), expected.as_bytes(), "{key}");
        }
        assert_eq!(folder(&[b'a'; 1 << 20]).len(), NAME_SIZE_BYTES_MAX);
    }

    #[test]
    fn busiest_client_is_ranked_first() {
        let activity = Activity::new();
        for number in 0..SAMPLE * 300 {
            // Many clients with few requests, and one client with many.
            let other = format!("10.0.0.{number}:1");
            let client = if number.is_multiple_of(3) { &other } else { "10.0.0.9:2379" };
            activity.count(client, 10, || (Access::Write, b"/a/b"));
        }
        let top = activity.top(1);
        assert_eq!(top.clients.len(), 1);
        assert_eq!(top.clients[0].name.as_ref(), b"10.0.0.9:2379");
        let Busy { name, reads, writes, size_bytes } = &top.folders[0];
        assert_eq!((name.as_ref(), *reads, *size_bytes), (b"/a/".as_slice(), 0, writes * 10));
        assert!((SAMPLE * 200..SAMPLE * 400).contains(writes), "{writes}");
    }

    #[test]
    fn single_large_write_is_reported_beside_many_small_ones() {
        let activity = Activity::new();
        activity.count("writer", 1_000_000, || (Access::Write, b"large/value"));
        for number in 0..SAMPLE * 2000 {
            let key = format!("small/{}/key", number % 1000);
            activity.count("other", 20, || (Access::Write, key.as_bytes()));
        }
        let expected = [Busy { name: "large/".into(), reads: 0, writes: 1, size_bytes: 1_000_000 }];
        assert_eq!(activity.top(1).folders, expected);
        activity.periods.lock().began -= PERIOD;
        assert_eq!(activity.top(1).folders, expected);
        activity.periods.lock().began -= PERIOD;
        assert_eq!(activity.top(1).folders, []);
    }

    #[test]
    fn alternating_clients_are_all_sampled() {
        let activity = Activity::new();
        for number in 0..SAMPLE * 1000 {
            let client = format!("10.0.0.{}:1", number % SAMPLE);
            activity.count(&client, 0, || (Access::Read, b"k"));
        }
        let clients = activity.top(NAME_COUNT_MAX).clients;
        let reads: Vec<u64> = clients.iter().map(|client| client.reads).collect();
        assert_eq!(reads.len() as u64, SAMPLE);
        assert!(reads.iter().all(|reads| (500..1500).contains(reads)), "{reads:?}");
    }
}
