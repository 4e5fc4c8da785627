//! Waits until all servers have joined.

use std::time::Duration;

use futures::future::join_all;
use kvraft_session::EndpointId;
use tonic::Code;

use crate::{connection::client::Client, error::Error};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Client {
    /// Waits, without a timeout, until all configured servers have joined: each one responds, is a
    /// voter, and knows a leader. The cluster itself needs only a majority to serve clients.
    ///
    /// # Errors
    /// [`Error::Mixed`] if the servers belong to different clusters, and [`Error::Refused`] if one
    /// rejects the user or password. Waiting would not fix either.
    pub async fn wait_for_all(&self) -> Result<(), Error> {
        while !self.have_all_joined().await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn have_all_joined(&self) -> Result<bool, Error> {
        let endpoints: Vec<(EndpointId, String)> =
            self.endpoints().map(|(endpoint, name)| (endpoint, name.to_owned())).collect();
        let requests = endpoints.iter().map(|(endpoint, _)| self.status(*endpoint));
        let mut first: Option<(u64, &str)> = None;
        let mut have_all = true;
        for ((_, name), status) in endpoints.iter().zip(join_all(requests).await) {
            let status = match status {
                Ok(status) => status,
                // Authentication failed because of a missing user or a wrong password. Waiting does
                // not help.
                Err(error @ Error::Refused { code: Code::InvalidArgument, .. }) => {
                    return Err(error);
                }
                Err(_) => {
                    have_all = false;
                    continue;
                }
            };
            let cluster = status.header.as_ref().map_or(0, |header| header.cluster_id);
            let (known, one) = *first.get_or_insert((cluster, name));
            if known != cluster {
                return Err(Error::Mixed { one: one.to_owned(), other: name.clone() });
            }
            have_all &= status.leader != 0 && !status.is_learner;
        }
        Ok(have_all)
    }
}
