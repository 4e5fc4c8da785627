//! Counts the keys of a range deletion, so that its command can be limited to the available memory.

use kvraft_kv::{Answer, Query, Requester};
use kvraft_replica::policy::RangeDeletion;
use tokio::time::timeout;
use tonic::Status;

use super::Service;

impl Service {
    /// Returns the limit for the command of `user`, if it needs one. Uncounted ranges get the lowest
    /// limit.
    pub(super) async fn deletion_bytes_max(
        &self,
        deletion: RangeDeletion<'_>,
        user: &[u8],
    ) -> Result<Option<u64>, Status> {
        let mut counts = Vec::new();
        // A client without a login must not cause work that it could not request directly.
        let will_be_denied = user.is_empty() && self.gate().get().applied_auth_status().enabled;
        if !will_be_denied {
            let counting = self.count_keys(&deletion, &mut counts);
            timeout(self.0.request_timeout, counting).await.unwrap_or(Ok(()))?;
        }
        if let Some(query) = deletion.size_query(&counts)
            && let Some(size_bytes) = self.measure_keys(query).await
            && !deletion.needs_limit(&counts, size_bytes)
        {
            return Ok(None);
        }
        Ok(Some(deletion.bytes_max(&counts)))
    }

    /// Runs a query for the size of keys. After a failure, the deletion can still use its limit.
    async fn measure_keys(&self, query: Query) -> Option<u64> {
        let query = Query::OnBehalfOf { by: Requester::server(), query: Box::new(query) };
        let measuring = self.query_once(Box::new(query), false);
        match timeout(self.0.request_timeout / 2, measuring).await {
            Ok(Ok(Ok(Answer::KeysSize(size_bytes)))) => Some(size_bytes),
            _ => None,
        }
    }

    /// Appends the number of keys in each range to `counts`, which thus survive a timeout.
    async fn count_keys(
        &self,
        deletion: &RangeDeletion<'_>,
        counts: &mut Vec<u64>,
    ) -> Result<(), Status> {
        for query in deletion.queries() {
            // A client may have the permission to delete keys that it cannot read.
            let query = Query::OnBehalfOf { by: Requester::server(), query: Box::new(query) };
            // The first read shows that this server's state is recent enough.
            let answer = self.query_once(Box::new(query), counts.is_empty()).await?;
            // The state machine reports an invalid range, in its order of checks.
            let Ok(Answer::Range(range)) = answer else { break };
            counts.push(range.count.unsigned_abs());
        }
        Ok(())
    }
}
