//! Client configuration.

use std::{
    collections::{BTreeMap, hash_map::RandomState},
    hash::{BuildHasher as _, Hasher as _},
    io,
    sync::Arc,
    time::Duration,
};

use kvraft_coord::ClusterIdentity;
use kvraft_net::tls::{Connector, TlsError, TlsSettings};
use kvraft_session::{ConfigError, EndpointId, Mode, RetryPolicy, Session};
use kvraft_trace::clock::is_identity;
use tokio::{runtime::Handle, sync::watch};

use crate::{
    connection::{
        client::Client,
        coordinator::{self, CoordinatorAddress},
        joined::{Progress, WaitFor},
        login::User,
        tracer::Tracer,
        transport::{Server, needs_tls},
    },
    diagnosis::without_credentials,
    error::Error,
};

/// The default idle lifetime of a session.
const SESSION_TTL: Duration = Duration::from_secs(600);

/// Lower and upper bounds of the default connect timeout. The minimum suffices for a TLS handshake
/// with a nearby server.
const CONNECT_TIME_MIN: Duration = Duration::from_millis(250);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);

/// Settings of a [`Client`]; see [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct Builder {
    endpoints: Vec<String>,
    /// The cluster to which each discovered address must lead.
    expected_clusters: BTreeMap<String, ClusterIdentity>,
    /// The address of the coordinator that provides the endpoints.
    coordinator: Option<String>,
    tls: Option<TlsSettings>,
    user: Option<User>,
    /// `None` selects the default.
    connect_timeout: Option<Duration>,
    request_timeout: Duration,
    retry: RetryPolicy,
    session_ttl: Option<Duration>,
    has_only_session: bool,
    wait_for: WaitFor,
    on_wait: Option<fn(&str)>,
    /// The address of the tracing server, and this client's name in the traces.
    tracing: Option<(String, String)>,
}

/// The reason why [`Builder::connect`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The configuration is invalid.
    #[error(transparent)]
    Build(#[from] BuildError),
    /// The servers rejected the client, or did not respond in time.
    #[error(transparent)]
    Client(#[from] Error),
    /// The coordinator is unavailable, or did not report a leader in time.
    #[error("coordinator {address}: {cause}")]
    Coordinator {
        /// The configured address.
        address: String,
        /// The underlying error.
        cause: io::Error,
    },
}

/// An invalid client configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// An endpoint is not a valid address.
    #[error("endpoint {endpoint:?}: {reason}")]
    Endpoint {
        /// The configured endpoint.
        endpoint: String,
        /// The reason why it is invalid.
        reason: String,
    },
    /// A certificate or key is unusable.
    #[error("TLS: {0}")]
    Tls(TlsError),
    /// The trace identity is invalid.
    #[error("{0:?} is not a valid trace identity: use one word of at most 128 bytes")]
    Identity(String),
    /// Tracing is enabled, but the client was built outside a tokio runtime.
    #[error("a client with tracing must be built inside a tokio runtime")]
    NoRuntime,
    /// The connect timeout is zero, so no connection could succeed.
    #[error("the connect timeout must be greater than zero")]
    ConnectTimeoutZero,
    /// Another setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            expected_clusters: BTreeMap::new(),
            coordinator: None,
            tls: None,
            user: None,
            connect_timeout: None,
            request_timeout: Duration::from_secs(5),
            retry: RetryPolicy::default(),
            session_ttl: None,
            has_only_session: false,
            wait_for: WaitFor::default(),
            on_wait: None,
            tracing: None,
        }
    }
}

impl Builder {
    /// Sets the servers, which the client tries starting with the first. `https://host:port` uses
    /// TLS, `http://host:port` uses plain text, and `host:port` uses TLS if [`Builder::tls`] is
    /// set.
    ///
    /// List every server: the client does not discover new members. Clients with the same list all
    /// start with the same server, so shuffle it if many processes share a cluster.
    pub fn endpoints<I, S>(mut self, endpoints: I) -> Self
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        let endpoints = endpoints.into_iter();
        self.endpoints = endpoints.map(|endpoint| without_credentials(&endpoint.into())).collect();
        self
    }

    /// Verifies that each new connection to one of `addresses` leads to `cluster`, and treats it as
    /// failed otherwise. The check opens a second connection. Use it for addresses that the cluster
    /// has advertised; see [`Client::discover`]. This adds no endpoint: an address has an effect
    /// only if [`Builder::endpoints`] has the same string.
    pub fn expect_cluster<I, S>(mut self, cluster: &ClusterIdentity, addresses: I) -> Self
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        let addresses = addresses.into_iter().map(|address| without_credentials(&address.into()));
        let expected = addresses.map(|address| (address, cluster.clone()));
        self.expected_clusters.extend(expected);
        self
    }

    /// Gets the endpoints and the leader from the coordinator at `address` (`host:port` or
    /// `https://host:port`) instead of [`Builder::endpoints`].
    ///
    /// [`Builder::connect`] queries the coordinator and waits up to the request timeout for a
    /// leader. The endpoints are fixed from then on. The client keeps receiving leader changes, and
    /// sends its requests to a new leader if that leader is one of the endpoints, including
    /// pending requests that it may repeat. It does not use an endpoint that leads to another
    /// cluster.
    pub fn coordinator(mut self, address: impl Into<String>) -> Self {
        self.coordinator = Some(without_credentials(&address.into()));
        self
    }

    /// Sets the trusted CA and the client's certificate and key. The files are reloaded when they
    /// change. By default, `https` trusts the system's CAs.
    pub fn tls(mut self, tls: TlsSettings) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the credentials. The client logs in when a call first needs a token, and again when the
    /// token becomes invalid. The credentials are not checked while [authentication](crate::Auth)
    /// is disabled. Each login attempt is limited by [`RetryPolicy::attempt_timeout`].
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some(User { name: name.into(), password: password.into() });
        self
    }

    /// Sets the connect timeout. The default is half the request timeout, which leaves time to try
    /// another server, clamped to between 250 ms and 1 s. A connection attempt that takes longer
    /// continues in the background, and serves the next retry or operation. A request to one
    /// specific server waits for it until the request timeout.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = Some(timeout);
        self
    }

    pub(crate) fn connect_time_max(&self) -> Duration {
        let default = || (self.request_timeout / 2).clamp(CONNECT_TIME_MIN, CONNECT_TIME_MAX);
        self.connect_timeout.unwrap_or_else(default)
    }

    /// Sets the timeout of an operation, including all retries; 5 s by default. An attempt in
    /// progress may exceed it by up to 50 ms.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Sets the retry policy.
    pub fn retry(mut self, retry: RetryPolicy) -> Self {
        self.retry = retry;
        self
    }

    /// Opens a session on the first write, so that a write with an unknown outcome can be retried
    /// and is still applied only once. Requires kvraft servers. An idle session expires after ten
    /// minutes, or after [`Builder::session_ttl`].
    ///
    /// This covers puts, deletes, transactions and compactions. Changes to members, users and roles
    /// are still sent at most once, and may fail with [`Error::Unknown`].
    pub fn exactly_once(mut self) -> Self {
        self.session_ttl.get_or_insert(SESSION_TTL);
        self
    }

    /// Like [`Builder::exactly_once`], with a custom session TTL.
    pub fn session_ttl(mut self, ttl: Duration) -> Self {
        self.session_ttl = Some(ttl);
        self
    }

    /// Like [`Builder::exactly_once`], but never opens a second session. Once the session is lost,
    /// all operations that it covers are rejected, so another client can fence this one with
    /// [`Client::close_session`]. A client that does not write for the session TTL also loses its
    /// session, and must be rebuilt.
    ///
    /// Leases, locks and elections are not part of the session: a fenced client can still acquire
    /// and keep them.
    pub fn only_session(mut self) -> Self {
        self.has_only_session = true;
        self.exactly_once()
    }

    /// Makes [`Builder::connect`] wait, without a timeout, until all configured servers have
    /// joined, not just a majority. With a wrong address or CA it waits forever: limit it with
    /// `tokio::time::timeout`, and call [`Client::status`] on each endpoint to find the cause.
    pub fn wait_for_all(mut self) -> Self {
        self.wait_for.all_servers = true;
        self
    }

    /// Makes [`Builder::connect`] wait, without a timeout, until the [coordinator](Self::coordinator)
    /// runs and knows a leader. A coordinator forms a new cluster only from all its servers, but
    /// unlike [`Builder::wait_for_all`], this does not wait for a server that has failed since.
    pub fn wait_for_coordinator(mut self) -> Self {
        self.wait_for.coordinator = true;
        self
    }

    /// Makes [`Builder::connect`] call `report` with what it waits for, such as "servers 4 and 5"
    /// or "a leader". The text is for humans. A short wait is not reported.
    pub fn on_wait(mut self, report: fn(&str)) -> Self {
        self.on_wait = Some(report);
        self
    }

    /// Records the client's actions under the name `identity`, and sends them in the background to
    /// the tracing server at `address` (`host:port` or `https://host:port`). Also enables
    /// [`Builder::exactly_once`], because traces identify all operations, including reads, by their
    /// sequence numbers.
    pub fn trace_to(mut self, address: impl Into<String>, identity: impl Into<String>) -> Self {
        self.tracing = Some((without_credentials(&address.into()), identity.into()));
        self.exactly_once()
    }

    /// Builds the client and, if configured, queries the coordinator, waits for all servers and
    /// opens the session. With none of these options it opens no connection, like
    /// [`Builder::build`]. To check the addresses and password, read a key: `client.get("any
    /// key").await?`.
    ///
    /// # Errors
    /// The errors of [`Builder::build`] and [`Client::wait_for_all`]. Also fails if no session is
    /// opened within the request timeout.
    pub async fn connect(mut self) -> Result<Client, ConnectError> {
        let waits_for_all = self.wait_for.all_servers;
        let mut progress = Progress::new(self.on_wait);
        let client = match self.coordinator.take() {
            Some(address) => self.connect_via(address).await?,
            None => self.build()?,
        };
        if waits_for_all {
            client.wait_for_all_reporting(&mut progress).await?;
        }
        progress.during("a leader", client.open_session(client.inner.now())).await?;
        Ok(client)
    }

    /// Builds the client from the coordinator's response, and spawns a task that follows leader
    /// changes.
    async fn connect_via(mut self, address: String) -> Result<Client, ConnectError> {
        let tracer = self.start_tracer()?;
        let name = match &self.tracing {
            Some((_, identity)) => identity.clone(),
            None => format!("client-{}", std::process::id()),
        };
        let coordinator = CoordinatorAddress {
            address: address.clone(),
            tls: self.tls.clone().unwrap_or_default(),
        };
        let wait_for = self.wait_for;
        let progress = Progress::new(self.on_wait);
        let timeout = self.request_timeout;
        let query =
            coordinator::query(&coordinator, &name, tracer.as_ref(), wait_for, progress, timeout);
        let is_unlimited = wait_for.coordinator || wait_for.all_servers;
        let time_max = if is_unlimited { Duration::MAX } else { timeout };
        let answer = tokio::time::timeout(time_max, query).await;
        let timed_out =
            || io::Error::new(io::ErrorKind::TimedOut, format!("no leader after {time_max:?}"));
        let (info, watch) = answer
            .unwrap_or_else(|_elapsed| Err(timed_out()))
            .map_err(|cause| ConnectError::Coordinator { address: address.clone(), cause })?;
        self.endpoints = info.endpoints;
        let client = self.build_with(tracer)?;
        client.expect_cluster_of(&watch);
        // The coordinator lists the leader first.
        client.inner.reported_leader.get_or_init(|| watch::Sender::new(EndpointId(0)));
        let inner = Arc::downgrade(&client.inner);
        tokio::spawn(coordinator::follow(inner, coordinator, name, Some(watch), info.server));
        Ok(client)
    }

    /// Builds the client, which connects on first use.
    ///
    /// # Errors
    /// Fails if an endpoint is invalid, there are no endpoints, a duration is zero, a certificate
    /// is unusable, or tracing cannot start. With a coordinator there are no endpoints yet: use
    /// [`Builder::connect`].
    pub fn build(self) -> Result<Client, BuildError> {
        let tracer = self.start_tracer()?;
        self.build_with(tracer)
    }

    fn build_with(self, tracer: Option<Tracer>) -> Result<Client, BuildError> {
        let connect_time_max = self.connect_time_max();
        if connect_time_max.is_zero() {
            return Err(BuildError::ConnectTimeoutZero);
        }
        let config = kvraft_session::Config {
            endpoint_count: self.endpoints.len(),
            mode: Mode::Roaming,
            retry: self.retry,
            operation_timeout: self.request_timeout,
        };
        // The seed is used only for retry jitter, so the standard library's hasher is random
        // enough.
        let session = Session::new(config, RandomState::new().build_hasher().finish())?;
        let is_secure = |endpoint: &String| needs_tls(endpoint, self.tls.is_some());
        let tls = match self.endpoints.iter().any(is_secure) {
            true => Some(
                Connector::new(&self.tls.clone().unwrap_or_default(), &["h2"])
                    .map_err(BuildError::Tls)?,
            ),
            false => None,
        };
        let tls = tls.map(Arc::new);
        let servers = self.endpoints.iter().map(|endpoint| {
            let tls = if is_secure(endpoint) { tls.clone() } else { None };
            Server::new(endpoint, connect_time_max, tls, self.expected_clusters.get(endpoint))
                .map_err(|reason| BuildError::Endpoint { endpoint: endpoint.clone(), reason })
        });
        let servers = servers.collect::<Result<Vec<_>, _>>()?;
        let reopens_session = !self.has_only_session;
        Ok(Client::new(
            servers,
            session,
            self.session_ttl,
            reopens_session,
            self.request_timeout,
            tracer,
            self.user,
        ))
    }

    /// Starts recording the client's actions, if tracing is configured.
    fn start_tracer(&self) -> Result<Option<Tracer>, BuildError> {
        let Some((address, identity)) = &self.tracing else { return Ok(None) };
        if !is_identity(identity) {
            return Err(BuildError::Identity(identity.clone()));
        }
        let runtime = Handle::try_current().map_err(|_| BuildError::NoRuntime)?;
        let tls = self.tls.clone().unwrap_or_default();
        Ok(Some(Tracer::start(identity, address.clone(), tls, &runtime)))
    }
}
