//! Storage quotas per key prefix, and the queues of the fair scheduler. Only kvraft servers have
//! these.

use bytes::Bytes;
use kvraft_proto::kvraft::v1::{
    ListQuotasRequest, QueuesRequest, QueuesResponse, Quota, SetQuotaRequest, SetQuotaResponse,
    activity_client::ActivityClient, quotas_client::QuotasClient,
};
use kvraft_session::{EndpointId, Kind};

use crate::{
    connection::{call::rpc, client::Client},
    error::Error,
};

impl Client {
    /// Limits the size of the live keys and values under `prefix`. `None` removes the quota.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn set_quota(
        &self,
        prefix: impl Into<Bytes>,
        size_bytes_max: Option<u64>,
    ) -> Result<SetQuotaResponse, Error> {
        let request = SetQuotaRequest { prefix: prefix.into(), size_bytes_max };
        let pending = self.begin(Kind::Repeatable, false).mark_write();
        pending.run(request, rpc!(QuotasClient::new, set)).await
    }

    /// Lists the quotas and their usage, ordered by prefix.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        let rpc = rpc!(QuotasClient::new, list);
        Ok(self.call(Kind::Repeatable, ListQuotasRequest {}, rpc).await?.quotas)
    }

    /// Returns the longest queues of the given server's scheduler, at most `limit`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn queues(&self, endpoint: EndpointId, limit: u32) -> Result<QueuesResponse, Error> {
        let rpc = rpc!(ActivityClient::new, queues);
        self.inner.call_on(Kind::Repeatable, endpoint, QueuesRequest { limit }, rpc).await
    }
}
