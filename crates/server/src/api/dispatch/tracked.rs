//! Runs a call in its [`CallContext`], and reports it if it is slow, even if it is cancelled.

use std::{pin::Pin, time::Instant};

use kvraft_replica::policy::fairness::prefix_of;
use tokio::task::futures::TaskLocalFuture;
use tonic::Code;

use crate::{
    api::call_context::{CallContext, ContextCell},
    observe::slow_requests::{FinishedRequest, SlowRequests},
};

/// A call that is being served.
pub(super) struct Tracked<'a, F> {
    pub(super) serving: Pin<&'a mut TaskLocalFuture<ContextCell, F>>,
    /// `None` for methods that may be slow by design, such as locks.
    pub(super) method: Option<&'static str>,
    pub(super) slow_requests: &'a SlowRequests,
}

/// The name of a method whose calls are expected to be quick.
pub(super) fn quick_method(path: &str) -> Option<&'static str> {
    let service = path.strip_prefix("/etcdserverpb.")?;
    let name = service.strip_prefix("KV/").or_else(|| service.strip_prefix("Lease/"))?;
    let quick = ["Range", "Put", "Txn", "DeleteRange", "LeaseGrant", "LeaseRevoke"];
    quick.into_iter().find(|quick| *quick == name)
}

impl<F> Tracked<'_, F> {
    /// Ends the call, and returns its context. Later calls of this method return `None`.
    pub(super) fn end(&mut self, code: Code) -> Option<CallContext> {
        let context = self.serving.as_mut().take_value()?.into_inner();
        let now = Instant::now();
        if let Some(method) = self.method
            && self.slow_requests.is_slow(&context.timeline, now)
        {
            let CallContext { account, user, key, timeline, .. } = &context;
            let request = FinishedRequest {
                method,
                client: &account.address,
                user,
                prefix: prefix_of(key),
                code,
            };
            self.slow_requests.record(&request, timeline.clone(), now);
        }
        Some(context)
    }
}

impl<F> Drop for Tracked<'_, F> {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}
