//! Checks requests against the cluster's request limits before they are proposed.

use kvraft_kv::{RequestError, RequestLimits};
use kvraft_replica::policy::{LimitCheck, check_limits};
use tokio::time::Instant;
use tonic::Status;

use super::{
    Service,
    errors::{self, Certainty},
};

impl Service {
    /// Validates a request of `size_bytes`. `check` receives the limit on operations.
    pub(super) async fn check_limits(
        &self,
        size_bytes: usize,
        check: impl Fn(usize) -> Result<(), RequestError>,
    ) -> Result<(), Status> {
        let check = |limits: RequestLimits| match size_bytes > limits.size_bytes_max {
            true => Err(RequestError::TooLarge),
            false => check(limits.txn_ops_max),
        };
        if check(self.status_cache().request_limits()).is_ok() {
            return Ok(());
        }
        // The cluster may be about to adopt this server's configured limits, so a rejection can
        // wait.
        let until = Instant::now() + self.0.request_timeout;
        loop {
            let cache = self.status_cache();
            let configured = self.published_status().configured_limits;
            let time_left = until - Instant::now();
            match check_limits(
                check,
                cache.request_limits(),
                configured,
                time_left,
                cache.has_leader(),
            ) {
                None => return Ok(()),
                Some(LimitCheck::Wait(delay)) => tokio::time::sleep(delay).await,
                Some(LimitCheck::Reject(error)) => return Err(errors::refused(error)),
                Some(LimitCheck::TimedOut) => return Err(errors::timed_out(Certainty::Failed)),
            }
        }
    }
}
