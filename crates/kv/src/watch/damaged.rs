//! Ends the streams whose watchers need a damaged record.
//!
//! A cancellation would be final: after a reported compaction, a client skips the events,
//! although another server may have them. If its stream ends instead, the client resumes each watch
//! where it stopped.

use std::collections::BTreeSet;

use super::{EvictionCause, WatchHub, WatchOut, WatcherId, source::Source, stream::State};
use crate::api::changes::{ChangesRequest, Feed, KeyChange, LostPart};

impl WatchHub {
    /// Evicts the streams that need a lost part of `changes`, the whole revisions from `begin` on.
    /// Then drops the changes that no watcher can receive.
    pub(super) fn evict_for_lost(
        &mut self,
        feed: Feed,
        begin: i64,
        changes: &mut Vec<KeyChange>,
        out: &mut Vec<WatchOut>,
    ) {
        for (change, part) in changes.iter().filter_map(|change| Some((change, change.lost?))) {
            let matching = self.feed(feed).1.needing_lost(change, part);
            let is_waiting = |&(stream, watch_id): &WatcherId| {
                let from = match self.streams[&stream].watchers[&watch_id].state {
                    State::Live { from } => Some(from),
                    State::Behind | State::Suspended => {
                        self.behind.wants_from((stream, watch_id), begin)
                    }
                };
                from.is_some_and(|from| from <= change.revision)
            };
            let waiting = matching.into_iter().filter(is_waiting);
            for stream in waiting.map(|(stream, _)| stream).collect::<BTreeSet<_>>() {
                self.evict(stream, EvictionCause::Damaged, out);
            }
        }
        changes.retain(|change| change.lost != Some(LostPart::Pair));
    }

    /// Evicts the streams that wait for the unreadable changes, so that the feed can serve the
    /// other watchers. `newest` is the store's revision.
    pub(super) fn on_damaged(
        &mut self,
        wanted: &ChangesRequest,
        newest: i64,
        out: &mut Vec<WatchOut>,
    ) {
        let waiting = match wanted.feed {
            Feed::Live => self.live_watchers_before(newest + 1),
            // Lagging watchers at other revisions get their own pages, which may be intact.
            Feed::CatchUp => self.behind.needing(wanted.from.revision..=wanted.from.revision),
        };
        for stream in waiting.into_iter().map(|(stream, _)| stream).collect::<BTreeSet<_>>() {
            self.evict(stream, EvictionCause::Damaged, out);
        }
        match wanted.feed {
            // No remaining up-to-date watcher needs the skipped revisions.
            Feed::Live => self.live = Source::at(newest + 1),
            Feed::CatchUp => self.catch_up = Source::default(),
        }
    }
}
