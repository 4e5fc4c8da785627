//! Ends a watch stream on a cut-off server, so that its client resumes it on another.
//!
//! The client resumes each watcher after the last revision that it has received. For an idle watcher,
//! that revision may be compacted by now. One that has received nothing resumes at the revision of
//! its creation, and would get an event from before it. So a progress notification comes first.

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
    Ready,
}

pub(super) struct WatchMove {
    stage: Stage,
    /// No watcher of the stream resumes from an earlier revision.
    revision_min: i64,
}

impl WatchMove {
    pub(super) fn new(service: &Service, headers: &HeaderMap) -> Self {
        let revision_min = i64::MAX;
        if !is_movable(headers) {
            return Self { stage: Stage::Stays, revision_min };
        }
        let service = service.clone();
        let account = service.account();
        let now = service.0.driver.now();
        let hold = stream_hold(service.0.request_timeout, now, *account.moved_stream.lock());
        let due = async move {
            service.0.driver.sleep_until(now + hold).await;
            service.status_cache().wait_until_cut_off().await;
            let ended_at = service.0.driver.now();
            *account.moved_stream.lock() = Some(MovedStream { ended_at, hold });
        };
        Self { stage: Stage::Serving(Box::pin(due)), revision_min }
    }

    /// Records a new watcher. `revision` is this server's current one.
    pub(super) fn on_create(&mut self, request: &WatchRequest, revision: i64) {
        let start = if request.start_revision > 0 { request.start_revision } else { revision };
        self.revision_min = self.revision_min.min(start);
    }

    /// Waits until [`Self::begin`] must be called. Cancel-safe.
    pub(super) async fn due(&mut self) {
        match &mut self.stage {
            Stage::Serving(due) => due.await,
            Stage::Stays | Stage::AwaitsProgress | Stage::Ready => std::future::pending().await,
        }
    }

    pub(super) fn begin(&mut self, service: &Service, watch: &WatchStream) {
        let status = service.published_status();
        // A stream that has just been resumed needs no further notification.
        if self.revision_min > status.revision {
            self.stage = Stage::Ready;
            return;
        }
        watch.ask_progress(status.revision);
        self.stage = Stage::AwaitsProgress;
    }

    pub(super) fn on_response(&mut self, response: &WatchResponse) {
        let is_progress = response.watch_id == ALL_WATCHERS && !response.created;
        if is_progress && matches!(self.stage, Stage::AwaitsProgress) {
            self.stage = Stage::Ready;
        }
    }

    /// Whether the stream can end without the loss of a watcher.
    pub(super) fn is_ready(&self) -> bool {
        matches!(self.stage, Stage::Ready)
    }
}
