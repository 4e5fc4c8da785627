//! The client, its session, and queries about its servers.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures::{Stream, stream};
use kvraft_base::{ClientId, OpId};
use kvraft_proto::{
    etcdserverpb::{
        AlarmRequest, AlarmResponse, HashKvRequest, HashKvResponse, StatusRequest, StatusResponse,
        alarm_request::AlarmAction, kv_client::KvClient, maintenance_client::MaintenanceClient,
    },
    kvraft::v1::{
        ChangesRequest, ChangesResponse, CloseRequest, TopRequest, TopResponse,
        activity_client::ActivityClient, session_client::SessionClient,
    },
};
use kvraft_session::{EndpointId, Kind, Session};
use parking_lot::{Mutex, MutexGuard};
use tonic::transport::Channel;

use crate::{
    connection::{
        builder::Builder,
        call::rpc,
        login::{Login, User},
        tracer::Tracer,
        transport::Server,
    },
    error::Error,
};

/// The timeout of each status request when querying several servers.
const STATUS_TIME_MAX: Duration = Duration::from_secs(2);

/// A client of one cluster. Clones share connections and session.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    servers: Vec<Server>,
    /// Locked briefly, never across an await.
    session: Mutex<Session>,
    pub(crate) session_ttl: Option<Duration>,
    /// Whether a new session may be opened after one is lost.
    pub(crate) reopens_session: bool,
    /// Whether a session was ever opened. The lock is held while a session is being opened, so that
    /// concurrent callers open only one.
    pub(crate) opening: tokio::sync::Mutex<bool>,
    /// The epoch of the session's clock.
    pub(crate) origin: Instant,
    pub(crate) request_timeout: Duration,
    /// Set if tracing is enabled.
    pub(crate) tracer: Option<Tracer>,
    /// The latest leader that the coordinator has reported. Set if the client has a coordinator.
    pub(crate) reported_leader: OnceLock<tokio::sync::watch::Sender<EndpointId>>,
    /// Set if the client has credentials.
    pub(crate) login: Option<Login>,
}

impl Inner {
    pub(crate) fn session(&self) -> MutexGuard<'_, Session> {
        self.session.lock()
    }

    pub(crate) fn server(&self, endpoint: EndpointId) -> &Server {
        &self.servers[endpoint.0]
    }
}

impl Client {
    /// Returns a builder for a new client.
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(crate) fn new(
        servers: Vec<Server>,
        session: Session,
        session_ttl: Option<Duration>,
        reopens_session: bool,
        request_timeout: Duration,
        tracer: Option<Tracer>,
        user: Option<User>,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                servers,
                session: Mutex::new(session),
                session_ttl,
                reopens_session,
                opening: tokio::sync::Mutex::default(),
                origin: Instant::now(),
                request_timeout,
                tracer,
                reported_leader: OnceLock::new(),
                login: user.map(Login::new),
            }),
        }
    }

    /// Returns the status of the given server.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn status(&self, endpoint: EndpointId) -> Result<StatusResponse, Error> {
        let rpc = rpc!(MaintenanceClient::new, status);
        self.inner.call_on(Kind::Repeatable, endpoint, StatusRequest {}, rpc).await
    }

    /// Returns the busiest keys and clients of the given server, at most `limit` of each.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn top(&self, endpoint: EndpointId, limit: u32) -> Result<TopResponse, Error> {
        let rpc = rpc!(ActivityClient::new, top);
        self.inner.call_on(Kind::Repeatable, endpoint, TopRequest { limit }, rpc).await
    }

    /// Returns the recent key changes that were made through the given server, and the clients that
    /// made them.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn changes(
        &self,
        endpoint: EndpointId,
        wanted: ChangesRequest,
    ) -> Result<ChangesResponse, Error> {
        self.inner
            .call_on(Kind::Repeatable, endpoint, wanted, rpc!(ActivityClient::new, changes))
            .await
    }

    /// Returns the hash of the given server's store up to `revision`, or up to the latest revision
    /// if it is 0.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn hash_kv(
        &self,
        endpoint: EndpointId,
        revision: i64,
    ) -> Result<HashKvResponse, Error> {
        let rpc = rpc!(MaintenanceClient::new, hash_kv);
        self.inner.call_on(Kind::Repeatable, endpoint, HashKvRequest { revision }, rpc).await
    }

    /// Lists, activates or deactivates alarms. etcd rejects puts while a `Nospace` alarm is active.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Error> {
        let mut pending = self.begin(Kind::Repeatable, false);
        if request.action() != AlarmAction::Get {
            pending = pending.mark_write();
        }
        pending.run(request, rpc!(MaintenanceClient::new, alarm)).await
    }

    /// Queries all servers for the leader, and makes it the preferred endpoint. Returns `None` if
    /// there is no leader, or if it is not among the endpoints.
    pub async fn find_leader(&self) -> Option<EndpointId> {
        if let Some(tracer) = &self.inner.tracer {
            tracer.on_leader_request();
        }
        let (leader, member) = self.query_leader().await?;
        if let Some(tracer) = &self.inner.tracer {
            tracer.on_leader_response(member);
        }
        Some(leader)
    }

    /// Polls for the leader every `interval`, makes it the preferred endpoint, and yields each
    /// change. `known` is the leader that the caller already knows, which is not yielded first.
    pub fn leader_changes(
        &self,
        known: Option<EndpointId>,
        interval: Duration,
    ) -> impl Stream<Item = Option<EndpointId>> + Send + 'static {
        stream::unfold((self.clone(), known), move |(client, known)| async move {
            loop {
                tokio::time::sleep(interval).await;
                let found = client.query_leader().await;
                let leader = found.map(|(endpoint, _)| endpoint);
                if leader == known {
                    continue;
                }
                if let (Some(tracer), Some((_, member))) = (&client.inner.tracer, found) {
                    tracer.on_leader_changed(member);
                }
                return Some((leader, (client, leader)));
            }
        })
    }

    /// Returns the leader's endpoint and member id, and makes that endpoint the preferred one.
    async fn query_leader(&self) -> Option<(EndpointId, u64)> {
        let mut requests = tokio::task::JoinSet::new();
        for (endpoint, _) in self.endpoints() {
            let client = self.clone();
            // A stalled server must not hold up the responses of the others.
            let status =
                tokio::time::timeout(STATUS_TIME_MAX, async move { client.status(endpoint).await });
            requests.spawn(async move { (endpoint, status.await) });
        }
        let mut newest: Option<(u64, EndpointId, u64)> = None;
        while let Some(response) = requests.join_next().await {
            let Ok((endpoint, Ok(Ok(status)))) = response else { continue };
            let member = status.header.map_or(0, |header| header.member_id);
            // A deposed leader may still report itself as leader, in a lower term.
            let is_leader = status.leader != 0 && status.leader == member;
            if is_leader && newest.is_none_or(|(term, ..)| term < status.raft_term) {
                newest = Some((status.raft_term, endpoint, member));
            }
        }
        let (_, leader, member) = newest?;
        self.inner.session().prefer(leader);
        Some((leader, member))
    }

    /// Closes the session, so that the servers can release it before it expires. Also stops
    /// tracing, and flushes pending records for at most one second.
    ///
    /// # Errors
    /// See [`Error`]. Even after an error, the session is not reused.
    pub async fn close(&self) -> Result<(), Error> {
        let client = {
            let mut session = self.inner.session();
            let client = session.client();
            session.detach();
            client
        };
        let closed = match client {
            Some(client) => match self.close_session(client).await {
                // The session is already gone: it expired, or an earlier attempt closed it but the
                // response was lost.
                Err(Error::SessionLost { .. }) => Ok(()),
                closed => closed,
            },
            None => Ok(()),
        };
        if let Some(tracer) = &self.inner.tracer {
            tracer.stop().await;
        }
        closed
    }

    /// Closes another client's session. That client's in-flight requests are rejected from then on.
    /// If that client uses [`Builder::only_session`], all its later writes are rejected too.
    ///
    /// # Errors
    /// See [`Error`]. Returns [`Error::SessionLost`] if the session does not exist or belongs to
    /// another user.
    pub async fn close_session(&self, ClientId(client_id): ClientId) -> Result<(), Error> {
        let rpc = rpc!(SessionClient::new, close);
        self.call(Kind::Repeatable, CloseRequest { client_id }, rpc).await.map(drop)
    }

    /// The configured endpoints.
    pub fn endpoints(&self) -> impl Iterator<Item = (EndpointId, &str)> {
        let numbered = self.inner.servers.iter().enumerate();
        numbered.map(|(at, server)| (EndpointId(at), server.name.as_str()))
    }

    /// The raw channel to a server, for calls that need neither authentication nor retries. It
    /// connects on first use.
    ///
    /// # Panics
    /// If called outside a tokio runtime, unless a request has already been sent to this server.
    #[must_use]
    pub fn channel(&self, endpoint: EndpointId) -> Channel {
        self.inner.server(endpoint).channel()
    }

    /// The configured address of the server that gets the next request.
    #[must_use]
    pub fn preferred(&self) -> &str {
        let endpoint = self.inner.session().preferred();
        &self.inner.server(endpoint).name
    }

    /// The open session and its last sequence number, if exactly-once is enabled and the client has
    /// written.
    #[must_use]
    pub fn session(&self) -> Option<(ClientId, OpId)> {
        let session = self.inner.session();
        Some((session.client()?, session.last_op()?))
    }
}

/// A KV client without tonic's 4 MiB limit on responses. etcd's client has no limit either.
pub(crate) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}
