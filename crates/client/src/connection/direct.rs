//! Single requests to a specific server, without failover.

use std::{
    error::Error as _,
    sync::Arc,
    time::{Duration, Instant},
};

use kvraft_session::{EndpointId, Failure, Kind};
use tonic::{Request, Response, Status, transport::Channel};

use crate::{
    connection::{
        call::AttemptError,
        client::Inner,
        dialer::{FAILURE_CACHE_TIME_MAX, is_connect_timeout},
        login::AuthToken,
        transport::{classify, describe},
    },
    error::Error,
};

impl Inner {
    /// Sends a request to `endpoint`, and retries only if the server requires a new token or the
    /// connection is slow to open. Only [`Kind::Once`] requests can have an unknown outcome.
    pub(crate) async fn call_on<Q, R, F, Fut>(
        self: &Arc<Self>,
        kind: Kind,
        endpoint: EndpointId,
        message: Q,
        rpc: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let server = self.server(endpoint);
        let is_in_doubt = |failure| kind == Kind::Once && failure == Failure::Unknown;
        let no_response = |failure, cause: String| {
            let endpoint = server.name.clone();
            match is_in_doubt(failure) {
                true => Error::Unknown { endpoint, cause },
                false => Error::Unavailable { endpoint, cause },
            }
        };
        let deadline = self.real_time(self.now() + self.request_timeout);
        let mut auth = AuthToken::new(self, false);
        let mut token = auth.cached().cloned();
        let mut connect_failure = None;
        loop {
            let mut request = Request::new(message.clone());
            if let Some(token) = &token {
                token.write(&mut request);
            }
            // A request that is still pending after the connect timeout has a connection, so an
            // earlier connect failure is not the cause of its timeout.
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining > server.connect_timeout {
                connect_failure = None;
            }
            let earlier_cause = connect_failure.take();
            let answer = tokio::time::timeout_at(deadline.into(), rpc(server.channel(), request));
            let status = match answer.await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_elapsed) => {
                    let cause = "timed out waiting for a response".to_owned();
                    return Err(no_response(Failure::Unknown, earlier_cause.unwrap_or(cause)));
                }
            };
            let failure = classify(&status);
            // The connect timeout leaves time for another server, but this request has none.
            // An attempt that reached the deadline would make the outcome of a change unknown.
            let margin = if kind == Kind::Once { server.connect_timeout } else { Duration::ZERO };
            let can_retry = FAILURE_CACHE_TIME_MAX.saturating_add(margin)
                < deadline.saturating_duration_since(Instant::now());
            if failure == Failure::NotSent && is_connect_timeout(&status) && can_retry {
                connect_failure = Some(server.describe(&status));
                tokio::time::sleep(FAILURE_CACHE_TIME_MAX).await;
                continue;
            }
            let is_transport_error = status.source().is_some();
            if is_transport_error || is_in_doubt(failure) {
                return Err(no_response(failure, server.describe(&status)));
            }
            if !auth.should_refresh(status.message()) {
                return Err(Error::Refused { code: status.code(), message: describe(&status) });
            }
            token = match auth.get(deadline).await {
                Ok(token) => token.cloned(),
                Err(AttemptError { failure: Failure::Denied, code, cause, .. }) => {
                    return Err(Error::Refused { code, message: cause });
                }
                Err(failed) => return Err(no_response(Failure::NotSent, failed.cause)),
            };
        }
    }
}
