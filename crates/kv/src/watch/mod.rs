//! The watch hub, which tracks all watchers of a server and delivers their events.
//!
//! The hub performs no IO. It reads changes from the state machine ([`ChangesRequest`]) and emits
//! responses for streams. Up-to-date watchers share one live feed. A watcher that starts at an old
//! revision or reads slowly catches up from history, which is read only on demand.
//!
//! Invariants:
//! - a watcher receives every matching change exactly once, in order and in whole revisions;
//! - a stream gets a progress notification for a revision only after all its watchers have received
//!   their events up to that revision;
//! - a watcher that has been up to date survives a compaction, unless its client stalls or the pin expires;
//! - if a client stops reading, its stream's queue stays bounded. Such a stream can delay only the
//!   large responses of other streams, and only until it is evicted.
//!
//! Each feed has its own index, so a page visits only that feed's watchers of the changed keys.

mod damaged;
mod deferred;
mod delivery;
mod encode;
mod interests;
mod lagging;
mod large;
mod matched;
mod measured;
mod merge;
mod messages;
mod outbox;
mod pinned_streams;
mod places;
mod previous;
mod progress;
mod ranges;
mod requests;
mod source;
mod stalled;
mod stream;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::Instant;

pub use self::{
    deferred::{DeferredEvents, EventPiece},
    messages::{EvictionCause, WatchIn, WatchOptions, WatchOut, WatchRequest, WatchResponse},
    outbox::{WatchBacklog, WatchOutbox},
};
use self::{
    interests::Interests,
    lagging::LaggingWatchers,
    large::LargeBuffers,
    pinned_streams::PinnedStreams,
    source::Source,
    stream::{State, Stream, Watcher},
};
pub use crate::types::event::{Event, decode_events};
use crate::{
    api::changes::{ChangesError, ChangesRequest, ChangesResponse, Cursor, Feed, Interest},
    types::visits,
};

/// The maximum number of watchers per server.
pub(crate) const WATCHER_COUNT_MAX: usize = 1 << 20;

/// The maximum total size of all watchers' keys.
const KEYS_SIZE_BYTES_MAX: usize = 256 << 20;

/// The approximate memory of a watcher, and of a group of watchers with the same keys and filters.
const WATCHER_SIZE_BYTES: usize = 400;
const GROUP_SIZE_BYTES: usize = 1000;

/// Identifies a watcher by its stream and watch id.
pub(crate) type WatcherId = (u64, i64);

/// All watchers of one server, and how far each has been notified.
#[derive(Clone, Debug, Default)]
pub struct WatchHub {
    options: WatchOptions,
    streams: BTreeMap<u64, Stream>,
    live_interests: Interests,
    lagging_interests: Interests,
    watcher_count: usize,
    /// The total size of the watched keys.
    keys_size_bytes: usize,
    live: Source,
    /// When to request the next live changes. They accumulate until then.
    live_due: Instant,
    catch_up: Source,
    behind: LaggingWatchers,
    suspended_count: usize,
    /// The earliest time of the next check for stalled streams.
    stall_check_due: Instant,
    /// Streams with a pending progress request, by the revision at which it can be answered.
    progress_streams: BTreeSet<(i64, u64)>,
    /// When each stream's idle watchers get their next progress notification.
    progress_due: BTreeSet<(Instant, u64)>,
    waiting_size_bytes: usize,
    large: LargeBuffers,
    pinned: PinnedStreams,
    /// The [`ChangesRequest::keep_from`] of the last request.
    kept_from: Option<i64>,
    /// Evicted streams for which [`WatchIn::Close`] has not arrived yet.
    evicted: BTreeSet<u64>,
}

impl WatchHub {
    /// Creates a hub without watchers.
    #[must_use]
    pub fn new(options: WatchOptions) -> Self {
        Self { options, ..Self::default() }
    }

    /// The number of watchers.
    #[cfg(test)]
    pub(crate) fn watcher_count(&self) -> usize {
        self.watcher_count
    }

    /// The number of watchers that are catching up from history.
    #[must_use]
    pub fn behind_count(&self) -> usize {
        self.behind.len() + self.suspended_count
    }

    /// The approximate memory of the watchers and their queued responses.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        // Streams share their responses, but each counts them in full.
        let queued_bytes = self.waiting_size_bytes.min(self.options.streams_size_bytes_max);
        self.watchers_size_bytes() + queued_bytes
    }

    fn watchers_size_bytes(&self) -> usize {
        let group_count = self.live_interests.group_count() + self.lagging_interests.group_count();
        self.watcher_count * WATCHER_SIZE_BYTES
            + group_count * GROUP_SIZE_BYTES
            + self.keys_size_bytes
    }

    /// The bytes queued for all streams.
    #[cfg(test)]
    pub(crate) fn waiting_size_bytes(&self) -> usize {
        self.waiting_size_bytes
    }

    /// The memory of the large buffers that queued responses use.
    #[cfg(test)]
    pub(crate) fn large_buffers_size_bytes(&self) -> usize {
        self.large.size_bytes()
    }

    /// Each counter's name, its value, and a recount that visits all watchers. For the simulator.
    #[must_use]
    pub fn recount(&self) -> [(&'static str, usize, usize); 5] {
        let watchers = || self.streams.values().flat_map(|stream| stream.watchers.values());
        let behind = watchers().filter(|it| !matches!(it.state, State::Live { .. }));
        let keys = watchers().map(|it| it.interest.key.len() + it.interest.range_end.len());
        let queues = self.streams.values().map(|stream| stream.waiting_size_bytes);
        [
            ("the number of watchers", self.watcher_count, watchers().count()),
            ("the number of lagging watchers", self.behind_count(), behind.count()),
            ("the number of progress timers", self.progress_due.len(), self.streams.len()),
            ("the size of the watched keys", self.keys_size_bytes, keys.sum()),
            ("the size of the watch queues", self.waiting_size_bytes, queues.sum()),
        ]
    }

    /// The time at which the hub must be stepped even if no input arrives.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let is_batching = self.live.requested.is_none() && self.watcher_count > 0;
        let live_due = if is_batching { self.live_due } else { Instant::NEVER };
        let progress_due = self.progress_due.first().map_or(Instant::NEVER, |(due, _)| *due);
        // Until a stalled stream is suspended, its watchers keep compacted records.
        let has_prompt = self.behind.oldest_prompt().is_some();
        let stall_check_due = if has_prompt { self.stall_check_due } else { Instant::NEVER };
        let deadlines =
            [progress_due, stall_check_due, self.large.deadline(), self.pinned.deadline()];
        deadlines.into_iter().fold(live_due, Instant::min)
    }

    /// Processes all pending inputs.
    pub fn step(&mut self, now: Instant, inbox: &mut Vec<WatchIn>, out: &mut Vec<WatchOut>) {
        for input in inbox.drain(..) {
            match input {
                WatchIn::Create { stream, .. } if self.evicted.contains(&stream) => {}
                WatchIn::Create { stream, request, revision } => {
                    self.create(now, stream, request, revision.0, out);
                }
                WatchIn::Cancel { stream, watch_id } => self.cancel(stream, watch_id, out),
                WatchIn::Progress { stream, revision } => self.request_progress(stream, revision.0),
                WatchIn::Sent { stream, size_bytes } => {
                    if let Some(found) = self.streams.get_mut(&stream) {
                        found.waiting_size_bytes -= size_bytes;
                        self.waiting_size_bytes -= size_bytes;
                        self.large.on_sent(now, stream, size_bytes);
                        self.resume_watchers(stream);
                        self.renew_pins(now, stream, size_bytes);
                    }
                }
                WatchIn::Close(stream) => self.close(stream),
                WatchIn::Changes(changes) => self.on_changes(now, changes, out),
            }
        }
        for stream in self.large.make_room(now, &self.options) {
            self.evict(stream, EvictionCause::Stalled, out);
        }
        self.suspend_stalled_watchers(now);
        self.pinned.release_stalled(now);
        self.notify_idle(now, out);
        self.notify_progress(out);
        self.request_changes(now, out);
    }

    fn create(
        &mut self,
        now: Instant,
        stream: u64,
        mut request: WatchRequest,
        revision: i64,
        out: &mut Vec<WatchOut>,
    ) {
        self.open_stream(now, stream);
        if self.watcher_count == 0 {
            // The live feed does not advance without watchers, so restart it at the next revision.
            self.live = Source::at(revision + 1);
        }
        // Up-to-date watchers may have received newer changes since the request arrived. If so,
        // create this watcher at that newer revision.
        let revision = revision.max(self.live.first_unread() - 1);
        if request.key.is_empty() {
            request.key = Bytes::from_static(b"\0");
        }
        let created = WatchResponse { revision, created: true, ..WatchResponse::default() };
        if let Some(cancel_reason) = self.rejection_reason(stream, &request) {
            let response = WatchResponse { watch_id: -1, canceled: true, cancel_reason, ..created };
            return self.send(stream, response, out);
        }
        let found = self.streams.get_mut(&stream).expect("opened above");
        let watch_id = found.id_for(request.watch_id);
        let next = match request.start_revision {
            0 => revision + 1,
            start => start,
        };
        let is_live = self.live.first_unread() <= next;
        let interest = Interest {
            key: request.key,
            range_end: request.range_end,
            with_prev: request.prev_kv,
            no_put: request.no_put,
            no_delete: request.no_delete,
        };
        let watcher = Watcher {
            interest,
            start_revision: request.start_revision,
            state: if is_live { State::Live { from: next } } else { State::Behind },
            progress_notify: request.progress_notify,
            is_idle: true,
            fragment: request.fragment,
        };
        self.insert((stream, watch_id), watcher);
        if !is_live {
            self.behind.insert((stream, watch_id), next, self.catch_up.is_partially_read(next));
        }
        self.send(stream, WatchResponse { watch_id, ..created }, out);
    }

    /// Registers a stream when its first request arrives.
    fn open_stream(&mut self, now: Instant, stream: u64) {
        if !self.streams.contains_key(&stream) {
            // Stagger the notifications of streams that open at the same time.
            let stagger = self.options.progress_interval / 100 * stagger_slot(stream);
            let due = now + self.options.progress_interval + stagger;
            self.progress_due.insert((due, stream));
            self.streams.insert(stream, Stream::new(due));
        }
    }

    /// The reason to reject a watcher, if any. Uses etcd's message where etcd rejects it too.
    fn rejection_reason(&self, stream: u64, request: &WatchRequest) -> Option<&'static str> {
        let WatchRequest { key, range_end, watch_id, .. } = request;
        let is_empty = !matches!(range_end.as_ref(), [] | [0]) && range_end <= key;
        let is_full = self.watcher_count >= WATCHER_COUNT_MAX
            || self.watchers_size_bytes() >= self.options.watchers_size_bytes_max
            || self.keys_size_bytes + key.len() + range_end.len() > KEYS_SIZE_BYTES_MAX;
        if request.start_revision < 0 {
            Some("etcdserver: mvcc: required revision has been compacted")
        } else if is_empty {
            Some("mvcc: watcher range is empty")
        } else if *watch_id != 0 && self.streams[&stream].watchers.contains_key(watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else if is_full {
            Some("kvraft: too many watchers on this server")
        } else {
            None
        }
    }

    fn cancel(&mut self, stream: u64, watch_id: i64, out: &mut Vec<WatchOut>) {
        if self.remove((stream, watch_id)).is_some() {
            let revision = self.notified_revision();
            let canceled =
                WatchResponse { watch_id, revision, canceled: true, ..WatchResponse::default() };
            self.send(stream, canceled, out);
        }
    }

    /// Adds a watcher to its stream and to the index for its state. The caller records the position
    /// of a watcher that is not live.
    fn insert(&mut self, id: WatcherId, mut watcher: Watcher) {
        let interest = &mut watcher.interest;
        match watcher.state {
            State::Live { .. } => *interest = self.live_interests.add(interest, id),
            State::Behind => *interest = self.lagging_interests.add(interest, id),
            State::Suspended => self.suspended_count += 1,
        }
        self.watcher_count += 1;
        self.keys_size_bytes += interest.keys_size_bytes();
        self.streams.get_mut(&id.0).expect("the stream is open").insert(id.1, watcher);
        self.schedule_progress(id.0);
    }

    fn remove(&mut self, id: WatcherId) -> Option<Watcher> {
        let watcher = self.streams.get_mut(&id.0)?.remove(id.1)?;
        self.unindex(id, &watcher);
        self.schedule_progress(id.0);
        Some(watcher)
    }

    /// Removes a watcher from everything except its stream.
    fn unindex(&mut self, id: WatcherId, watcher: &Watcher) {
        match watcher.state {
            State::Live { .. } => self.live_interests.remove(&watcher.interest, id),
            State::Behind => {
                self.lagging_interests.remove(&watcher.interest, id);
                self.behind.remove(id);
            }
            State::Suspended => self.suspended_count -= 1,
        }
        self.watcher_count -= 1;
        self.keys_size_bytes -= watcher.interest.keys_size_bytes();
    }

    /// Changes a watcher's state, and moves it to the index for that state.
    fn set_state(&mut self, id: WatcherId, state: State) {
        let watcher = self.remove(id).expect("the watcher exists");
        self.insert(id, Watcher { state, ..watcher });
    }

    /// Makes a watcher catch up from history, starting at the revision `next`.
    fn fall_behind(&mut self, id: WatcherId, next: i64, is_prompt: bool) {
        self.set_state(id, State::Behind);
        self.behind.insert(id, next, self.catch_up.is_partially_read(next));
        if is_prompt {
            self.behind.mark_prompt(next);
        }
    }

    fn close(&mut self, id: u64) {
        self.evicted.remove(&id);
        let Some(stream) = self.streams.remove(&id) else { return };
        self.large.on_closed(id);
        self.pinned.on_closed(id);
        if let Some(revision) = stream.progress_revision {
            self.progress_streams.remove(&(revision, id));
        }
        self.progress_due.remove(&(stream.progress_due, id));
        self.waiting_size_bytes -= stream.waiting_size_bytes;
        for (watch_id, watcher) in &stream.watchers {
            self.unindex((id, *watch_id), watcher);
        }
    }

    fn evict(&mut self, stream: u64, cause: EvictionCause, out: &mut Vec<WatchOut>) {
        self.close(stream);
        self.evicted.insert(stream);
        out.push(WatchOut::Evict(stream, cause));
    }

    /// The revision up to which all live watchers have been notified.
    fn notified_revision(&self) -> i64 {
        self.live.next.revision - 1
    }

    // Changes.

    fn feed(&mut self, feed: Feed) -> (&mut Source, &mut Interests) {
        match feed {
            Feed::Live => (&mut self.live, &mut self.live_interests),
            Feed::CatchUp => (&mut self.catch_up, &mut self.lagging_interests),
        }
    }

    /// Delivers the revisions that a page completes, and moves watchers between the two feeds.
    fn on_changes(&mut self, now: Instant, changes: ChangesResponse, out: &mut Vec<WatchOut>) {
        let ChangesResponse { wanted, found } = changes;
        let options = self.options;
        let (source, interests) = self.feed(wanted.feed);
        if source.requested != Some(wanted.from) {
            return; // The request was superseded.
        }
        source.requested = None;
        let begin = source.next.revision;
        let mut page = match found {
            Ok(found) => found,
            Err(ChangesError::Compacted(at)) => return self.on_compacted(&wanted, at.0, out),
            Err(ChangesError::Damaged { newest }) => {
                return self.on_damaged(&wanted, newest.0, out);
            }
        };
        // A page that exhausted its budget ends within a revision, so more changes may follow.
        let mut has_more = page.next.sub > 0;
        if let Some(revision) = interests.first_without_prev(&page.changes, &wanted.with_prev) {
            // A watcher that needs previous values was added after this page was requested, so the
            // page lacks them. Reread from this revision.
            page.changes.retain(|change| change.revision < revision);
            page.next = wanted.from.max(Cursor::at(revision));
            has_more = true;
        }

        // A large revision is delivered alone, so the later ones are read again.
        if let Some(end) = source.page_end().filter(|end| Cursor::at(*end) < page.next) {
            page.changes.retain(|change| change.revision < end);
            page.next = Cursor::at(end);
            has_more = true;
        }
        let end = page.next.revision;
        let mut whole = source.take(page, interests, &options);
        self.evict_for_lost(wanted.feed, begin, &mut whole.changes, out);
        let change_count = whole.changes.len();
        let queued_before = out.len();
        let postponed = self.deliver(now, wanted.feed, (begin, end), whole, out);
        match wanted.feed {
            Feed::Live => {
                postponed.into_iter().for_each(|(id, next)| self.fall_behind(id, next, true));
                let delay = self.options.batch_delay(out.len() - queued_before, change_count);
                self.live_due = if has_more { now } else { now + delay };
            }
            Feed::CatchUp => {
                postponed.into_iter().for_each(|(id, next)| self.behind.insert(id, next, true));
                self.behind.on_read(begin, end);
                // The watchers that have reached the live feed join it.
                if self.live.first_unread() <= end {
                    for id in self.behind.needing(end..=end) {
                        self.set_state(id, State::Live { from: end });
                    }
                }
            }
        }
    }

    /// The up-to-date watchers that need a revision before `end` from the live feed. The linear
    /// scan is acceptable: it runs only after a failed read, which ends almost all of them.
    fn live_watchers_before(&self, end: i64) -> Vec<WatcherId> {
        let is_before = |(stream, watch_id): &WatcherId| {
            visits::record();
            let state = self.streams[stream].watchers[watch_id].state;
            matches!(state, State::Live { from } if from.max(self.live.next.revision) < end)
        };
        self.live_interests.watchers().filter(is_before).collect()
    }

    /// Cancels the watchers of a feed whose next revision has been compacted. A suspended watcher
    /// belongs to no feed, and is cancelled after it resumes.
    fn on_compacted(&mut self, wanted: &ChangesRequest, compacted: i64, out: &mut Vec<WatchOut>) {
        let compacted_watchers = match wanted.feed {
            Feed::Live => self.live_watchers_before(compacted),
            Feed::CatchUp => {
                // Prompt watchers may still be served, unless this was their own request.
                let mut watchers = self.behind.needing(..compacted);
                watchers.retain(|id| !self.behind.is_prompt_watcher(*id));
                if wanted.is_prompt && self.behind.is_prompt(wanted.from.revision) {
                    let next = wanted.from.revision;
                    watchers.extend(self.behind.needing(next..=next));
                }
                watchers
            }
        };
        *self.feed(wanted.feed).0 = Source::at(compacted);
        for (stream, watch_id) in compacted_watchers {
            self.remove((stream, watch_id));
            let canceled = WatchResponse {
                watch_id,
                canceled: true,
                compact_revision: compacted,
                ..WatchResponse::default()
            };
            self.send(stream, canceled, out);
        }
    }

    fn send(&mut self, stream: u64, response: WatchResponse, out: &mut Vec<WatchOut>) {
        let found = self.streams.get_mut(&stream).expect("the stream is open");
        self.waiting_size_bytes += found.add(&response);
        out.push(WatchOut::Respond { stream, response });
    }
}

/// The delay of a stream's progress notifications, from 0 to 9 percent of the progress interval, so
/// that streams are not all notified at once.
fn stagger_slot(stream: u64) -> u32 {
    u32::try_from(stream % 10).expect("the value is below 10")
}
