//! Queues the events of complete revisions for their watchers, within the memory limits.

use kvraft_base::Instant;

use super::{
    WatchHub, WatchOut, WatcherId, matched::MatchedEvents, messages::WATCH_ID_SIZE_BYTES,
    source::Revisions, stream::State, visits,
};
use crate::api::changes::Feed;

impl WatchHub {
    /// Sends `whole`, the revisions `begin..end`, to the watchers of `feed`. Returns the watchers
    /// for whose events there is no memory, each with the revision that it must read from history.
    pub(super) fn deliver(
        &mut self,
        now: Instant,
        feed: Feed,
        (begin, end): (i64, i64),
        whole: Revisions,
        out: &mut Vec<WatchOut>,
    ) -> Vec<(WatcherId, i64)> {
        let Self { streams, behind, waiting_size_bytes, options, large, pinned, .. } = self;
        let mut postponed = Vec::new();
        let interests = match feed {
            Feed::Live => &self.live_interests,
            Feed::CatchUp => &self.lagging_interests,
        };
        let groups: Box<dyn Iterator<Item = _>> = match whole.measured {
            Some(measured) => Box::new(interests.matched_measured(begin, measured)),
            None => Box::new(interests.matched(&whole.changes)),
        };
        for mut matched in groups {
            let events = &mut matched.events;
            // The group's large responses share one buffer.
            let mut buffer = None;
            // The last stream that received all events, and the index of that response in `out`.
            // Further watchers on that stream share the response.
            let mut shared = None;
            for &(id, watch_id) in matched.members {
                visits::record();
                let stream = streams.get_mut(&id).expect("a watcher has a stream");
                let has_room = stream.has_room(*waiting_size_bytes, options);
                let watcher =
                    stream.watchers.get_mut(&watch_id).expect("a group member is a watcher");
                let from = match watcher.state {
                    State::Live { from } => Some(from),
                    State::Behind | State::Suspended => behind.wants_from((id, watch_id), begin),
                };
                let Some(from) = from else { continue };
                let Some(first) = events.first_from(from) else { continue };
                let is_shared = !watcher.fragment && events.is_whole_from(from);
                if is_shared
                    && let Some((last_stream, place)) = shared
                    && last_stream == id
                    && let Some(WatchOut::Respond { response, .. }) = out.get_mut(place)
                {
                    watcher.is_idle = false;
                    response.also.push(watch_id);
                    stream.waiting_size_bytes += WATCH_ID_SIZE_BYTES;
                    *waiting_size_bytes += WATCH_ID_SIZE_BYTES;
                    continue;
                }
                // A response needs room in its stream's queue, and a large one also a buffer.
                let size_bytes_min = options.charged_size_bytes_min(*waiting_size_bytes);
                let large_bytes = events.large_memory_bytes(from, size_bytes_min);
                let is_large = large_bytes.is_some();
                if has_room && buffer.is_none() {
                    buffer = large_bytes.and_then(|size| large.reserve(id, size, options));
                }
                if !has_room || (is_large && buffer.is_none()) {
                    postponed.push(((id, watch_id), first));
                    continue;
                }
                watcher.is_idle = false;
                let pieces = events.responses_from(from, watcher.fragment, options);
                if is_shared {
                    shared = Some((id, out.len()));
                }
                let last = pieces.len() - 1;
                for (place, mut response) in pieces.into_iter().enumerate() {
                    response.watch_id = watch_id;
                    response.revision = end - 1;
                    response.fragment = place < last;
                    *waiting_size_bytes += stream.add(&response);
                    out.push(WatchOut::Respond { stream: id, response });
                }
                if matches!(events, MatchedEvents::Deferred { .. }) {
                    pinned.pin(id, first, stream.waiting_size_bytes, now + options.stall_timeout);
                }
                if is_large && let Some(buffer) = buffer {
                    large.hold(now, id, stream.waiting_size_bytes, buffer);
                }
            }
        }
        postponed
    }
}
