//! Checks requests against the cluster's request limits before they are proposed.

use std::time::Duration;

use kvraft_kv::{RequestError, RequestLimits};
use tokio::time::Instant;
use tonic::Status;

use super::{
    Service,
    errors::{self, Certainty},
};

/// Interval at which a request that waits for higher limits is checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Service {
    /// Validates a request of `size_bytes`. `check` receives the limit on operations.
    ///
    /// This member's configured limits take effect only once they are committed, shortly after it
    /// starts. Until then, a request that needs them waits.
    pub(super) async fn check_limits(
        &self,
        size_bytes: usize,
        check: impl Fn(usize) -> Result<(), RequestError>,
    ) -> Result<(), Status> {
        let check = |limits: RequestLimits| match size_bytes > limits.size_bytes_max {
            true => Err(RequestError::TooLarge),
            false => check(limits.txn_ops_max),
        };
        if check(self.board().request_limits()).is_ok() {
            return Ok(());
        }
        let expected = self.board().request_limits().max_each(self.published().configured_limits);
        check(expected).map_err(errors::refused)?;
        let until = Instant::now() + self.0.request_timeout;
        while let Err(error) = check(self.board().request_limits()) {
            if Instant::now() >= until {
                // With a leader, the cause is a member of an older release, which keeps the
                // cluster at a version with fixed limits.
                return Err(match self.board().is_led() {
                    true => errors::refused(error),
                    false => errors::timed_out(Certainty::Failed),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
