//! Queues the events of complete revisions for their watchers, within the memory limits.

use kvraft_base::Instant;

use super::{WatchHub, WatchOut, WatchResponse, messages::WATCH_ID_SIZE_BYTES, stream::State};
use crate::api::changes::{Feed, KeyChange};

impl WatchHub {
    /// Sends `changes`, the revisions `begin..end`, to the watchers of `feed`. If there is no
    /// memory for a watcher's events, the watcher falls behind and later reads them from history.
    pub(super) fn deliver(
        &mut self,
        now: Instant,
        feed: Feed,
        (begin, end): (i64, i64),
        changes: &[KeyChange],
        out: &mut Vec<WatchOut>,
    ) {
        let Self { streams, behind, catch_up, waiting_size_bytes, options, large, .. } = self;
        for mut matched in self.interests.matched(changes) {
            let events = &mut matched.events;
            // The last stream that received all events, and the index of that response in `out`.
            // Further watchers on that stream share the response.
            let mut shared = None;
            for &(id, watch_id) in matched.members {
                let stream = streams.get_mut(&id).expect("a watcher has a stream");
                let has_room = stream.has_room(*waiting_size_bytes, options);
                let watcher =
                    stream.watchers.get_mut(&watch_id).expect("a group member is a watcher");
                let Some(from) = watcher.wants_from(feed, begin) else { continue };
                let Some(first) = events.first_from(from) else { continue };
                let is_shared = !watcher.fragment && events.is_whole_from(from);
                if let Some((_, place)) = shared.filter(|(last, _)| is_shared && *last == id)
                    && let Some(WatchOut::Respond { response, .. }) = out.get_mut(place)
                {
                    watcher.is_idle = false;
                    response.also.push(watch_id);
                    stream.waiting_size_bytes += WATCH_ID_SIZE_BYTES;
                    *waiting_size_bytes += WATCH_ID_SIZE_BYTES;
                    continue;
                }
                let is_large = events.size_from(from) >= options.large_size_bytes;
                if has_room && is_large && events.buffer.is_none() {
                    events.buffer = large.reserve(id, events.size_bytes, options);
                }
                if !has_room || (is_large && events.buffer.is_none()) {
                    if !watcher.is_behind() {
                        behind.push((id, watch_id));
                    }
                    watcher.state = State::Behind { next: first };
                    watcher.skips_page = feed == Feed::CatchUp || catch_up.is_partially_read(first);
                    continue;
                }
                watcher.is_idle = false;
                let pieces = events.pieces_from(from, watcher.fragment, options);
                if is_shared {
                    shared = Some((id, out.len()));
                }
                let last = pieces.len() - 1;
                for (place, events) in pieces.into_iter().enumerate() {
                    let (revision, fragment) = (end - 1, place < last);
                    let response = WatchResponse {
                        watch_id,
                        revision,
                        fragment,
                        events,
                        ..Default::default()
                    };
                    *waiting_size_bytes += stream.add(&response);
                    out.push(WatchOut::Respond { stream: id, response });
                }
                if let Some(buffer) = events.buffer.filter(|_| is_large) {
                    large.hold(now, id, stream.waiting_size_bytes, buffer);
                }
            }
        }
    }
}
