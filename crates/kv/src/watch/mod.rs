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
//! - if a client stops reading, its stream's queue stays bounded. Such a stream can delay only the
//!   large responses of other streams, and only until it is evicted.

mod damaged;
mod delivery;
mod encode;
mod interests;
mod lagging;
mod large;
mod messages;
mod ranges;
mod source;
mod stalled;
mod stream;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use kvraft_base::Instant;

pub use self::{
    encode::{Event, decode_events},
    messages::{EvictionCause, WatchIn, WatchOptions, WatchOut, WatchRequest, WatchResponse},
};
use self::{
    interests::{Interest, Interests},
    lagging::LaggingWatchers,
    large::LargeBuffers,
    source::Source,
    stream::{State, Stream, Watcher},
};
use crate::api::changes::{ChangesError, ChangesRequest, ChangesResponse, Cursor, Feed};

/// The maximum number of watchers per server.
pub const WATCHER_COUNT_MAX: usize = 1 << 20;

/// The maximum total size of all watchers' keys.
const KEYS_SIZE_BYTES_MAX: usize = 256 << 20;

/// Identifies a watcher by its stream and watch id.
pub(crate) type WatcherId = (u64, i64);

/// All watchers of one server, and how far each has been notified.
#[derive(Clone, Debug, Default)]
pub struct WatchHub {
    options: WatchOptions,
    streams: BTreeMap<u64, Stream>,
    interests: Interests,
    watcher_count: usize,
    /// The total size of the watched keys.
    keys_size_bytes: usize,
    live: Source,
    /// When to request the next live changes. They accumulate until then.
    live_due: Instant,
    catch_up: Source,
    behind: LaggingWatchers,
    suspended_count: usize,
    /// Streams with a pending progress request.
    progress_streams: BTreeSet<u64>,
    /// When each stream's idle watchers get their next progress notification.
    progress_due: BTreeSet<(Instant, u64)>,
    waiting_size_bytes: usize,
    large: LargeBuffers,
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
    #[must_use]
    pub fn watcher_count(&self) -> usize {
        self.watcher_count
    }

    /// The number of watchers that are catching up from history.
    #[must_use]
    pub fn behind_count(&self) -> usize {
        self.behind.len() + self.suspended_count
    }

    /// The bytes queued for all streams.
    #[must_use]
    pub fn waiting_size_bytes(&self) -> usize {
        self.waiting_size_bytes
    }

    /// The memory of the large buffers that queued responses use.
    #[must_use]
    pub fn large_buffers_size_bytes(&self) -> usize {
        self.large.size_bytes()
    }

    /// Whether a revision has been read in part, so the next step may encode a large response.
    #[must_use]
    pub fn has_partial_revision(&self) -> bool {
        self.live.next.sub > 0 || self.catch_up.next.sub > 0
    }

    /// The time at which the hub must be stepped even if no input arrives.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let is_batching = self.live.requested.is_none() && self.watcher_count > 0;
        let live_due = if is_batching { self.live_due } else { Instant::NEVER };
        let progress_due = self.progress_due.first().map_or(Instant::NEVER, |(due, _)| *due);
        live_due.min(progress_due).min(self.large.deadline())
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
                WatchIn::Progress { stream, revision } => {
                    if let Some(found) = self.streams.get_mut(&stream) {
                        let oldest = found.progress_wanted.map_or(revision.0, |wanted| wanted.0);
                        found.progress_wanted = Some((oldest, revision.0));
                        self.progress_streams.insert(stream);
                    }
                }
                WatchIn::Sent { stream, size_bytes } => {
                    if let Some(found) = self.streams.get_mut(&stream) {
                        found.waiting_size_bytes -= size_bytes;
                        self.waiting_size_bytes -= size_bytes;
                        self.large.on_sent(now, stream, size_bytes);
                        self.resume_watchers(stream);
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
        let watcher = (stream, watch_id);
        let interest = self.interests.add(&interest, watcher);
        self.watcher_count += 1;
        self.keys_size_bytes += interest.keys_size_bytes();
        let state = if is_live { State::Live { from: next } } else { State::Behind { next } };
        if !is_live {
            self.behind.push(watcher);
        }
        found.watchers.insert(
            watch_id,
            Watcher {
                interest,
                start_revision: request.start_revision,
                state,
                progress_notify: request.progress_notify,
                skips_page: self.catch_up.is_partially_read(next),
                is_idle: true,
                fragment: request.fragment,
                is_suspended: false,
            },
        );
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
        if request.start_revision < 0 {
            Some("etcdserver: mvcc: required revision has been compacted")
        } else if is_empty {
            Some("mvcc: watcher range is empty")
        } else if *watch_id != 0 && self.streams[&stream].watchers.contains_key(watch_id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else if self.watcher_count >= WATCHER_COUNT_MAX
            || self.keys_size_bytes + key.len() + range_end.len() > KEYS_SIZE_BYTES_MAX
        {
            Some("kvraft: too many watchers on this server")
        } else {
            None
        }
    }

    fn cancel(&mut self, stream: u64, watch_id: i64, out: &mut Vec<WatchOut>) {
        if let Some(removed) = self.remove((stream, watch_id)) {
            if removed.is_behind() {
                self.behind.retain(|other| *other != (stream, watch_id));
            }
            let revision = self.notified_revision();
            let canceled =
                WatchResponse { watch_id, revision, canceled: true, ..WatchResponse::default() };
            self.send(stream, canceled, out);
        }
    }

    /// Removes a watcher from everything except the `behind` queue.
    fn remove(&mut self, watcher: WatcherId) -> Option<Watcher> {
        let removed = self.streams.get_mut(&watcher.0)?.watchers.remove(&watcher.1)?;
        self.remove_interest(&removed, watcher);
        self.watcher_count -= 1;
        self.keys_size_bytes -= removed.interest.keys_size_bytes();
        Some(removed)
    }

    fn close(&mut self, id: u64) {
        self.evicted.remove(&id);
        let Some(stream) = self.streams.remove(&id) else { return };
        self.large.on_closed(id);
        self.progress_streams.remove(&id);
        self.progress_due.remove(&(stream.progress_due, id));
        self.waiting_size_bytes -= stream.waiting_size_bytes;
        self.watcher_count -= stream.watchers.len();
        if stream.watchers.values().any(Watcher::is_behind) {
            self.behind.retain(|(other, _)| *other != id);
        }
        for (watch_id, watcher) in stream.watchers {
            self.remove_interest(&watcher, (id, watch_id));
            self.keys_size_bytes -= watcher.interest.keys_size_bytes();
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

    fn source(&mut self, feed: Feed) -> &mut Source {
        match feed {
            Feed::Live => &mut self.live,
            Feed::CatchUp => &mut self.catch_up,
        }
    }

    fn on_changes(&mut self, now: Instant, changes: ChangesResponse, out: &mut Vec<WatchOut>) {
        let ChangesResponse { wanted, found } = changes;
        let source = self.source(wanted.feed);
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
        if let Some(revision) = self.interests.first_without_prev(&page.changes, &wanted.with_prev)
        {
            // A watcher that needs previous values was added after this page was requested, so the
            // page lacks them. Reread from this revision.
            self.interests.rebuild_with_prev();
            page.changes.retain(|change| change.revision < revision);
            page.next = wanted.from.max(Cursor::at(revision));
            has_more = true;
        }
        let end = page.next.revision;
        let whole = match wanted.feed {
            Feed::Live => self.live.take(page, &self.interests),
            Feed::CatchUp => self.catch_up.take(page, &self.interests),
        };
        let queued_before = out.len();
        self.deliver(now, wanted.feed, (begin, end), &whole, out);
        match wanted.feed {
            Feed::Live if has_more => self.live_due = now,
            Feed::Live => {
                let response_count = out.len() - queued_before;
                self.live_due = now + self.options.batch_delay(response_count, whole.len());
            }
            Feed::CatchUp => {
                self.behind.on_read(begin, end);
                if begin < end {
                    self.advance_lagging(begin, end);
                }
            }
        }
    }

    /// Cancels the watchers of a feed whose next revision has been compacted.
    fn on_compacted(&mut self, wanted: &ChangesRequest, compacted: i64, out: &mut Vec<WatchOut>) {
        let from = wanted.from.revision;
        let mut compacted_watchers = BTreeSet::new();
        for (stream, found) in &self.streams {
            for (watch_id, watcher) in &found.watchers {
                let next = match (wanted.feed, watcher.state) {
                    (Feed::Live, State::Live { from: first }) => first.max(from),
                    (Feed::CatchUp, State::Behind { next }) => next,
                    (Feed::Live | Feed::CatchUp, _) => continue,
                };
                if next < compacted {
                    compacted_watchers.insert((*stream, *watch_id));
                }
            }
        }
        *self.source(wanted.feed) = Source::at(compacted);
        self.behind.retain(|watcher| !compacted_watchers.contains(watcher));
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

    /// After the revisions `begin..end` were delivered from history, advances the lagging watchers
    /// that needed them to `end`. Watchers that skipped this page, for example because their stream
    /// was full, do not advance.
    fn advance_lagging(&mut self, begin: i64, end: i64) {
        let (live, streams) = (self.live.first_unread(), &mut self.streams);
        self.behind.retain(|(stream, watch_id)| {
            let stream = streams.get_mut(stream).expect("a watcher has a stream");
            let watcher = stream.watchers.get_mut(watch_id).expect("a lagging watcher exists");
            if std::mem::take(&mut watcher.skips_page) {
                return true;
            }
            if let State::Behind { next } = &mut watcher.state
                && (begin..end).contains(next)
            {
                *next = end;
                if live <= end {
                    watcher.state = State::Live { from: end };
                }
            }
            watcher.is_behind()
        });
    }

    /// Requests the next changes from the state machine, for both up-to-date and lagging watchers.
    fn request_changes(&mut self, now: Instant, out: &mut Vec<WatchOut>) {
        if self.watcher_count == 0 {
            return;
        }
        let with_prev = self.interests.with_prev();
        let wanted = |feed, from| ChangesRequest { feed, from, with_prev: Arc::clone(&with_prev) };
        // A pending progress request needs the newest changes, so skip the batching delay.
        let is_due = self.live_due <= now || !self.progress_streams.is_empty();
        if is_due && self.live.requested != Some(self.live.next) {
            self.live.requested = Some(self.live.next);
            out.push(WatchOut::ReadChanges(wanted(Feed::Live, self.live.next)));
        }
        if self.catch_up.requested.is_some() {
            return;
        }
        if self.behind.is_empty() {
            self.catch_up = Source::default();
            return;
        }
        let Self { streams, waiting_size_bytes, options, large, .. } = self;
        let needed = |(id, watch_id): &WatcherId| {
            let stream = &streams[id];
            let next = stream.watchers[watch_id].next_behind();
            next.filter(|_| stream.has_room(*waiting_size_bytes, options) && !large.is_blocked(*id))
        };
        let read_upto = self.catch_up.next.revision;
        let Some(next) = self.behind.next(read_upto, needed) else { return };
        if self.catch_up.next.revision != next {
            self.catch_up = Source::at(next);
        }
        self.catch_up.requested = Some(self.catch_up.next);
        out.push(WatchOut::ReadChanges(wanted(Feed::CatchUp, self.catch_up.next)));
    }

    // Progress.

    fn notify_progress(&mut self, out: &mut Vec<WatchOut>) {
        let revision = self.notified_revision();
        let is_synced = |stream: &Stream| {
            stream.progress_wanted.is_some_and(|(oldest, _)| oldest <= revision)
                && stream.watchers.values().all(|watcher| watcher.is_synced(revision))
        };
        let notified: Vec<u64> = self
            .progress_streams
            .iter()
            .copied()
            .filter(|id| is_synced(&self.streams[id]))
            .collect();
        for id in notified {
            let stream = self.streams.get_mut(&id).expect("the stream is open");
            let newest = stream.progress_wanted.map(|(_, newest)| newest);
            let left = newest.filter(|newest| revision < *newest);
            stream.progress_wanted = left.map(|newest| (newest, newest));
            if left.is_none() {
                self.progress_streams.remove(&id);
            }
            if !stream.watchers.is_empty() {
                let progress = WatchResponse { watch_id: -1, revision, ..Default::default() };
                self.send(id, progress, out);
            }
        }
    }

    fn notify_idle(&mut self, now: Instant, out: &mut Vec<WatchOut>) {
        let revision = self.notified_revision();
        while let Some(&(due, id)) = self.progress_due.first().filter(|(due, _)| *due <= now) {
            self.progress_due.remove(&(due, id));
            let stream = self.streams.get_mut(&id).expect("a closed stream has no timer");
            stream.progress_due = now + self.options.progress_interval;
            self.progress_due.insert((stream.progress_due, id));
            let has_room = stream.has_room(self.waiting_size_bytes, &self.options);
            let mut idle = Vec::new();
            for (watch_id, watcher) in &mut stream.watchers {
                let was_idle = std::mem::replace(&mut watcher.is_idle, true);
                let is_due = has_room && watcher.progress_notify && was_idle;
                if is_due && watcher.is_synced(revision) {
                    idle.push(*watch_id);
                }
            }
            for watch_id in idle {
                let progress = WatchResponse { watch_id, revision, ..Default::default() };
                self.send(id, progress, out);
            }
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
