//! Ends the streams whose watchers need a damaged record.
//!
//! A cancellation would be final: after a reported compaction, a client skips the events,
//! although another server may have them. If its stream ends instead, the client resumes each watch
//! where it stopped.

use super::{EvictionCause, WatchHub, WatchOut, source::Source, stream::State};
use crate::api::changes::{ChangesRequest, Feed};

impl WatchHub {
    /// Evicts the streams that wait for the unreadable changes, so that the feed can serve the
    /// other watchers. `newest` is the store's revision.
    pub(super) fn on_damaged(
        &mut self,
        wanted: &ChangesRequest,
        newest: i64,
        out: &mut Vec<WatchOut>,
    ) {
        let is_waiting = |state| match (wanted.feed, state) {
            (Feed::Live, State::Live { from }) => from <= newest,
            // Lagging watchers at other revisions get their own pages, which may be intact.
            (Feed::CatchUp, State::Behind { next }) => next == wanted.from.revision,
            (Feed::Live | Feed::CatchUp, _) => false,
        };
        let mut waiting = Vec::new();
        for (id, stream) in &self.streams {
            if stream.watchers.values().any(|watcher| is_waiting(watcher.state)) {
                waiting.push(*id);
            }
        }
        for stream in waiting {
            self.evict(stream, EvictionCause::Damaged, out);
        }
        match wanted.feed {
            // No remaining up-to-date watcher needs the skipped revisions.
            Feed::Live => self.live = Source::at(newest + 1),
            Feed::CatchUp => self.catch_up = Source::default(),
        }
    }
}
