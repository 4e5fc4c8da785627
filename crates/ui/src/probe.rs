//! Requests one server's status, metrics and busiest keys.

use std::{sync::Arc, time::Duration};

use crate::health::{Metrics, Observation, Scraper};
use anyhow::Result;
use kvraft_client::{
    Builder, Client, Code, Discovery, EndpointId, Error,
    diagnosis::{OTHER_CLUSTER, USER_NAME_EMPTY, connection_hint},
    proto::{
        etcdserverpb::{Member, StatusResponse},
        kvraft::v1::TopResponse,
    },
};
use tokio::time::timeout;

use crate::Options;

/// The timeout of each request. One stalled server delays the whole overview by this much.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(1_500);

/// The timeout for comparing two servers, which takes ten requests.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(4);

/// The failure of a member that has no probe.
pub(crate) const NO_ADDRESS: &str = "advertises no usable address";

/// How many of its busiest prefixes and clients each server is asked for. This is more than the
/// page shows, because the busiest across the cluster need not be the busiest on any one server.
const TOP_ROW_COUNT: u32 = 32;

/// The connections to one address.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) address: String,
    client: Client,
    scraper: Scraper,
}

/// The responses of one server.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) address: String,
    pub(crate) status: Result<StatusResponse, Failure>,
    pub(crate) discovery: Option<Discovery>,
    pub(crate) metrics: Result<Arc<Metrics>, String>,
    pub(crate) top: Option<Result<TopResponse, Failure>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) cause: String,
    /// Whether the server responded, but rejected the request.
    pub(crate) is_rejected: bool,
}

impl Server {
    pub(crate) fn new(address: &str, builder: Builder, options: &Options) -> Result<Self> {
        let client = builder.endpoints([address]).build()?;
        let scraper = Scraper::new(address, options.tls.as_ref())?;
        Ok(Self { address: address.to_owned(), client, scraper })
    }

    pub(crate) async fn probe(&self) -> Probe {
        let client = &self.client;
        let only = EndpointId(0);
        let address = self.address.clone();
        let status = with_timeout(client.status(only)).await;
        let Ok(StatusResponse { kvraft_version, .. }) = &status else {
            return Probe {
                address,
                status,
                discovery: None,
                metrics: Err(String::new()),
                top: None,
            };
        };
        let top = async {
            let is_etcd = kvraft_version.is_empty();
            if is_etcd {
                return None;
            }
            Some(with_timeout(client.top(only, TOP_ROW_COUNT)).await)
        };
        let metrics = self.scraper.scrape(REQUEST_TIME_MAX);
        let (discovery, metrics, top) =
            tokio::join!(with_timeout(client.discover(only)), metrics, top);
        Probe { address, status, discovery: discovery.ok(), metrics, top }
    }

    /// Whether this server belongs to the cluster of `reference`, or `None` if that is unknown.
    pub(crate) async fn confirm(&self, reference: &Discovery) -> Option<bool> {
        timeout(CONFIRM_TIME_MAX, reference.confirm(&self.client, EndpointId(0))).await.ok()?
    }
}

impl Probe {
    /// Discards the responses of a server of another cluster.
    pub(crate) fn reject(&mut self) {
        self.status = Err(Failure { cause: OTHER_CLUSTER.to_owned(), is_rejected: false });
        self.discovery = None;
        self.top = None;
        self.metrics = Err(String::new());
    }

    /// Adds advice to a connection failure. If the address is known to be right, a closed
    /// connection only means that the server has stopped.
    pub(crate) fn add_advice(&mut self, is_address_right: bool) {
        if let Err(Failure { cause, is_rejected: false }) = &mut self.status
            && let Some(hint) = connection_hint(cause)
            && !(is_address_right && hint.contains("https://"))
        {
            *cause = format!("{cause}. {hint}");
        }
    }

    /// The cluster id and the member id that the server reported.
    pub(crate) fn ids(&self) -> Option<(u64, u64)> {
        let header = self.status.as_ref().ok()?.header.as_ref()?;
        Some((header.cluster_id, header.member_id))
    }
}

/// Converts a member's responses to the input of the findings.
pub(crate) fn observation(member: &Member, probe: Option<&Probe>) -> Observation {
    let member = member.clone();
    let Some(probe) = probe else { return Observation::failed(member, NO_ADDRESS, false) };
    match &probe.status {
        Ok(status) => Observation::new(member, status.clone(), probe.metrics.clone()),
        Err(failure) => Observation::failed(member, &failure.cause, failure.is_rejected),
    }
}

/// Awaits a request for at most [`REQUEST_TIME_MAX`], and rewords its error for the page.
async fn with_timeout<T>(request: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
    let (cause, is_rejected) = match timeout(REQUEST_TIME_MAX, request).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(Error::Refused { message, .. })) if message == USER_NAME_EMPTY => {
            ("authentication is enabled: log in with --user NAME".to_owned(), true)
        }
        Ok(Err(Error::Refused { code: Code::PermissionDenied, .. })) => {
            ("permission denied: this needs the role root".to_owned(), true)
        }
        Ok(Err(Error::Unavailable { cause, .. })) => {
            (cause.split(" (os error").next().unwrap_or_default().to_owned(), false)
        }
        Ok(Err(error)) => (error.to_string(), true),
        Err(_elapsed) => ("no response".to_owned(), false),
    };
    Err(Failure { cause, is_rejected })
}
