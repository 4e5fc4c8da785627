//! The connection and the progress of the call that the current task serves.
//!
//! The dispatcher sets this task-local. The services use it to identify the client to the fair
//! scheduler, and to record the time of each stage. Work without a context, such as a health check,
//! bypasses the scheduler.

use std::{cell::RefCell, sync::Arc, time::Instant};

use bytes::Bytes;
use futures::stream;
use http_body::Body as _;
use http_body_util::{BodyExt as _, StreamBody};
use kvraft_base::Index;
use kvraft_replica::policy::redirect::Client;
use tokio::task::futures::TaskLocalFuture;
use tonic::{body::Body, codegen::http::Response};

use crate::{
    observe::slow_requests::{Stage, Timeline},
    runtime::client_memory::Account,
};

/// The value of the task-local. It is boxed, because every poll swaps it in and out.
pub(crate) type ContextCell = Box<RefCell<CallContext>>;

tokio::task_local! {
    static CALL: ContextCell;
}

#[derive(Clone, Debug)]
pub(crate) struct CallContext {
    /// The client's connection.
    pub(crate) account: Arc<Account>,
    /// The authenticated user. Empty until it is verified, and without authentication.
    pub(crate) user: Bytes,
    /// The key of the last request that the call submitted.
    pub(crate) key: Bytes,
    pub(crate) timeline: Timeline,
    /// Whether a linearizable read has succeeded since the call arrived. Its further reads are then
    /// linearizable without a read index.
    pub(crate) has_passed_barrier: bool,
    pub(crate) client: Client,
    pub(crate) arrived: Instant,
    /// The time from which a cut-off server rejects the call's requests, to redirect it.
    pub(crate) redirectable_from: Option<tokio::time::Instant>,
    /// Whether a request that the call has submitted may have changed something.
    pub(crate) may_have_effect: bool,
}

impl CallContext {
    pub(crate) fn new(account: Arc<Account>) -> Self {
        let user = Bytes::new();
        let key = Bytes::new();
        let arrived = Instant::now();
        let timeline = Timeline::new(arrived);
        Self {
            account,
            user,
            key,
            timeline,
            has_passed_barrier: false,
            client: Client::Other,
            arrived,
            redirectable_from: None,
            may_have_effect: false,
        }
    }

    /// Runs `work` in this context.
    pub(crate) fn scope<F: Future>(self, work: F) -> TaskLocalFuture<ContextCell, F> {
        CALL.scope(Box::new(RefCell::new(self)), work)
    }

    /// Wraps a response so that each frame of its body is also produced in this context.
    pub(crate) fn scope_body(self, response: Response<Body>) -> Response<Body> {
        if response.body().is_end_stream() {
            return response;
        }
        let next = move |mut body: Body| {
            self.clone().scope(async move { body.frame().await.map(|frame| (frame, body)) })
        };
        response.map(|body| Body::new(StreamBody::new(stream::unfold(body, next))))
    }

    /// Calls `access` with the current context. Returns `None` if there is none.
    pub(crate) fn with<R>(access: impl FnOnce(&mut Self) -> R) -> Option<R> {
        CALL.try_with(|context| access(&mut context.borrow_mut())).ok()
    }

    /// Records that the current call begins a stage.
    pub(crate) fn enter(stage: Stage) {
        Self::with(|context| context.timeline.enter(stage, Instant::now()));
    }

    /// Records the core's reply to the current call, which reflects the log up to `index`.
    pub(crate) fn on_reply(index: Index) {
        Self::with(|context| context.timeline.on_reply(index, Instant::now()));
    }

    /// The time from which the current call may be redirected for lack of a leader.
    pub(crate) fn redirectable_from() -> Option<tokio::time::Instant> {
        Self::with(
            |context| if context.may_have_effect { None } else { context.redirectable_from },
        )?
    }

    /// Records the verified user of the current call.
    pub(crate) fn set_user(user: &Bytes) {
        Self::with(|context| context.user = user.clone());
    }
}
