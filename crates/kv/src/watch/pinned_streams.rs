//! The streams that need revisions which the feeds have passed: for the previous values of deferred
//! events, or for suspended watchers.
//!
//! Invariant: a stream keeps a revision from being removed only until it has sent the responses that
//! were queued at the time, and only while its client reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvraft_base::Instant;

#[derive(Clone, Debug)]
struct PinnedStream {
    /// Each revision, and the number of bytes that the stream must send before it is released.
    revisions: VecDeque<(i64, usize)>,
    /// The time at which the client counts as stalled, unless it reads.
    stalls_at: Instant,
}

impl PinnedStream {
    fn oldest(&self) -> Option<i64> {
        self.revisions.iter().map(|(revision, _)| *revision).min()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct PinnedStreams {
    streams: BTreeMap<u64, PinnedStream>,
    by_revision: BTreeSet<(i64, u64)>,
    by_deadline: BTreeSet<(Instant, u64)>,
}

impl PinnedStreams {
    /// Keeps `revision` until `stream` has sent `queued_size_bytes`. An earlier `stalls_at` stays.
    pub(super) fn pin(
        &mut self,
        stream: u64,
        revision: i64,
        queued_size_bytes: usize,
        stalls_at: Instant,
    ) {
        let new = || PinnedStream { revisions: VecDeque::new(), stalls_at };
        let mut pinned = self.remove(stream).unwrap_or_else(new);
        pinned.revisions.pop_back_if(|(last, _)| *last == revision);
        pinned.revisions.push_back((revision, queued_size_bytes));
        self.insert(stream, pinned);
    }

    pub(super) fn on_sent(&mut self, stream: u64, size_bytes: usize, stalls_at: Instant) {
        let Some(PinnedStream { mut revisions, .. }) = self.remove(stream) else { return };
        revisions.retain_mut(|(_, remaining)| {
            *remaining = remaining.saturating_sub(size_bytes);
            *remaining > 0
        });
        self.insert(stream, PinnedStream { revisions, stalls_at });
    }

    pub(super) fn on_closed(&mut self, stream: u64) {
        self.remove(stream);
    }

    pub(super) fn release_stalled(&mut self, now: Instant) {
        while let Some(&(stalls_at, stream)) = self.by_deadline.first()
            && stalls_at <= now
        {
            self.remove(stream);
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.by_deadline.first().map_or(Instant::NEVER, |(stalls_at, _)| *stalls_at)
    }

    /// The oldest revision that any stream keeps.
    pub(super) fn oldest(&self) -> Option<i64> {
        self.by_revision.first().map(|(revision, _)| *revision)
    }

    pub(super) fn oldest_of(&self, stream: u64) -> Option<i64> {
        self.streams.get(&stream)?.oldest()
    }

    fn insert(&mut self, stream: u64, pinned: PinnedStream) {
        let Some(oldest) = pinned.oldest() else { return };
        self.by_revision.insert((oldest, stream));
        self.by_deadline.insert((pinned.stalls_at, stream));
        self.streams.insert(stream, pinned);
    }

    fn remove(&mut self, stream: u64) -> Option<PinnedStream> {
        let pinned = self.streams.remove(&stream)?;
        self.by_revision.remove(&(pinned.oldest()?, stream));
        self.by_deadline.remove(&(pinned.stalls_at, stream));
        Some(pinned)
    }
}
