//! Counts the keys of a range deletion, so that its command can be limited to the available memory.

use kvraft_kv::{Answer, Query, Requester};
use kvraft_replica::policy::RangeDeletion;
use tonic::Status;

use super::Service;

impl Service {
    /// Returns the limit for the deletion's command.
    pub(super) async fn deletion_bytes_max(
        &self,
        deletion: RangeDeletion<'_>,
    ) -> Result<u64, Status> {
        let mut counts = Vec::new();
        for query in deletion.queries() {
            // A client may have the permission to delete keys that it cannot read.
            let query = Query::OnBehalfOf { by: Requester::server(), query: Box::new(query) };
            // The first read shows that this server's state is recent enough.
            let answer = self.query_once(Box::new(query), counts.is_empty()).await?;
            // The state machine reports an invalid range, in its order of checks.
            let Ok(Answer::Range(range)) = answer else { break };
            counts.push(range.count.unsigned_abs());
        }
        Ok(deletion.bytes_max(&counts))
    }
}
