//! Ends a watch stream on a cut-off server, so that its client resumes it on another.
//!
//! The client resumes each watcher after the last revision that it has received. For an idle watcher,
//! that revision may be compacted by now. One that has received nothing resumes at the revision of
//! its creation, and would get an event from before it. So each watcher is first notified of this
//! server's revision.
//!
//! A watcher that starts after that revision, such as one that follows a write on another member,
//! must get no notification, and would hold up those of the others. It is withdrawn without a
//! response, and the client resumes it unchanged.

use std::collections::{HashMap, VecDeque};

use futures::future::BoxFuture;
use kvraft_kv::{WatchRequest, WatchResponse};
use kvraft_replica::policy::{MovedStream, stream_hold};
use tonic::codegen::http::HeaderMap;

use super::{Service, metadata::is_movable};
use crate::runtime::watch::WatchStream;

/// The `watch_id` of a progress notification for a whole stream.
const ALL_WATCHERS: i64 = -1;

enum Stage {
    /// The client might not resume the stream.
    Stays,
    /// The future completes when the stream must move.
    Serving(BoxFuture<'static, ()>),
    AwaitsProgress,
}

pub(super) struct WatchMove {
    stage: Stage,
    /// The start revisions of the watchers that are requested but not yet created, in order.
    creating: VecDeque<i64>,
    /// The start revision of each watcher that may need a notification. 0 means its creation.
    starts: HashMap<i64, i64>,
}

impl WatchMove {
    pub(super) fn new(service: &Service, headers: &HeaderMap) -> Self {
        let stage = match is_movable(headers) {
            true => Stage::Serving(Box::pin(wait_until_due(service.clone()))),
            false => Stage::Stays,
        };
        Self { stage, creating: VecDeque::new(), starts: HashMap::new() }
    }

    pub(super) fn on_create(&mut self, request: &WatchRequest) {
        if !matches!(self.stage, Stage::Stays) {
            self.creating.push_back(request.start_revision);
        }
    }

    /// Waits until [`Self::begin`] must be called. Cancel-safe.
    pub(super) async fn due(&mut self) {
        match &mut self.stage {
            // The id of a watcher, which withdrawing it needs, arrives with its first response.
            Stage::Serving(due) if self.creating.is_empty() => due.await,
            _ => std::future::pending().await,
        }
    }

    pub(super) fn begin(&mut self, service: &Service, watch: &WatchStream) {
        let revision = service.published_status().revision;
        for (watch_id, _) in self.starts.extract_if(|_, start| *start > revision) {
            watch.cancel(watch_id);
        }
        watch.ask_progress(revision);
        self.stage = Stage::AwaitsProgress;
    }

    /// Tracks the watchers, and addresses the awaited notification to each of them. Returns whether
    /// the client may see the response.
    pub(super) fn on_response(&mut self, response: &mut WatchResponse) -> bool {
        if response.created {
            let start = self.creating.pop_front();
            self.starts.extend(start.map(|start| (response.watch_id, start)));
        }
        let is_withdrawn = response.canceled && self.starts.remove(&response.watch_id).is_none();
        if !self.has_begun() {
            return true;
        }
        if response.watch_id == ALL_WATCHERS {
            response.also = self.starts.drain().map(|(watch_id, _)| watch_id).collect();
            let Some(watch_id) = response.also.pop() else { return false };
            response.watch_id = watch_id;
        }
        !is_withdrawn
    }

    /// Whether the stream is about to end. The client resends its unread requests elsewhere.
    pub(super) fn has_begun(&self) -> bool {
        matches!(self.stage, Stage::AwaitsProgress)
    }

    /// Whether the stream can end without the loss of a watcher.
    pub(super) fn is_ready(&self) -> bool {
        self.has_begun() && self.starts.is_empty()
    }
}

/// Returns a future that completes when this server is cut off, and a stream that opens now has
/// been held for long enough.
fn wait_until_due(service: Service) -> impl Future<Output = ()> {
    let account = service.account();
    let now = service.0.driver.now();
    let hold = stream_hold(service.0.request_timeout, now, *account.moved_stream.lock());
    // Only a client that returns during the outage may have no other member.
    let has_returned = service.status_cache().is_cut_off();
    async move {
        service.0.driver.sleep_until(now + hold).await;
        service.status_cache().wait_until_cut_off().await;
        if has_returned {
            let ended_at = service.0.driver.now();
            *account.moved_stream.lock() = Some(MovedStream { ended_at, hold });
        }
    }
}
