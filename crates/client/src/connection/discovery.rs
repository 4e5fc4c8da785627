//! Checks that an advertised address leads to the cluster that advertises it.
//!
//! A name or a private address can lead elsewhere from the client's machine: to another Kubernetes
//! namespace, to the near end of a tunnel, or to a local cluster.
//!
//! Invariant: if an endpoint has an expected cluster, each connection to it is verified before it
//! carries a request or a password.

use std::time::Duration;

use kvraft_coord::ClusterIdentity;
use kvraft_proto::{
    METADATA_IDENTITY,
    etcdserverpb::{
        Member, MemberListRequest, MemberListResponse, RangeRequest, cluster_client::ClusterClient,
    },
};
use kvraft_session::{EndpointId, Kind};
use tonic::{
    Code, Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
    transport::Channel,
};

use crate::{
    connection::{
        builder::Builder,
        call::rpc,
        client::{Client, kv},
        transport::describe,
    },
    diagnosis::OTHER_CLUSTER,
    error::Error,
};

/// The timeout for verifying a connection, which continues after the connect timeout.
pub(crate) const VERIFY_TIME_MAX: Duration = Duration::from_secs(20);

/// One server's member list, with the cluster identity for verifying the addresses in it.
#[derive(Clone, Debug)]
pub struct Discovery {
    client: Client,
    endpoint: EndpointId,
    identity: ClusterIdentity,
    members: Vec<Member>,
}

impl Client {
    /// Like [`Client::member_list_of`], for a caller that will connect to the members.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn discover(&self, endpoint: EndpointId) -> Result<Discovery, Error> {
        let request = MemberListRequest { linearizable: false };
        let (identity, members) =
            self.inner.call_on(Kind::Repeatable, endpoint, request, list_members).await?;
        Ok(Discovery { client: self.clone(), endpoint, identity, members })
    }
}

impl Discovery {
    /// The members.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The identity of their cluster.
    #[must_use]
    pub fn identity(&self) -> &ClusterIdentity {
        &self.identity
    }

    /// Applies [`Builder::expect_cluster`] to all client URLs of the members. A server that reports
    /// no identity, such as a proxy, passes by its cluster id, so [confirm](Self::confirm) it
    /// before a write.
    pub fn guard(&self, builder: Builder) -> Builder {
        let urls = self.members.iter().flat_map(|member| &member.client_ur_ls);
        match self.identity.cluster_id() {
            // A proxy that lists itself reports no cluster id.
            0 => builder,
            _ => builder.expect_cluster(&self.identity.to_inexact(), urls),
        }
    }

    /// Whether the server at `endpoint` of a [guarded](Self::guard) client belongs to this cluster.
    ///
    /// etcd, proxies and older kvraft report only ids that two clusters can share. For them, this
    /// compares the revision and the leader with those of the server that listed the members, so a
    /// cluster with equal ids, revision, term and leader is not detected. Returns `None` if one of
    /// the two servers cannot serve a linearizable read.
    pub async fn confirm(&self, client: &Client, endpoint: EndpointId) -> Option<bool> {
        if self.identity.is_exact()
            && let Ok(found) = client.discover(endpoint).await
            && found.identity.is_exact()
        {
            return Some(self.identity.admits(&found.identity));
        }
        let cluster_id = self.identity.cluster_id();
        // A proxy that lists itself reports no cluster id.
        if cluster_id == 0 {
            return None;
        }
        if client.status(endpoint).await.ok()?.header?.cluster_id != cluster_id {
            return Some(false);
        }
        let before = ClusterPosition::read(&self.client, self.endpoint).await?;
        let found = ClusterPosition::read(client, endpoint).await?;
        let after = ClusterPosition::read(&self.client, self.endpoint).await?;
        Some(found.is_between(before, after))
    }
}

/// The state of a cluster at the time of a linearizable read.
#[derive(Clone, Copy, Debug)]
struct ClusterPosition {
    /// `None` if the user may not read the key.
    revision: Option<i64>,
    /// The term and its leader.
    leadership: (u64, u64),
}

impl ClusterPosition {
    async fn read(client: &Client, endpoint: EndpointId) -> Option<Self> {
        // Without a leader, the read would wait until its timeout.
        client.status(endpoint).await.ok().filter(|it| it.leader != 0 && !it.is_learner)?;
        let request = RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        let read = client.inner.call_on(Kind::Repeatable, endpoint, request, rpc!(kv, range));
        let revision = match read.await {
            Ok(response) => Some(response.header?.revision),
            Err(Error::Refused { code: Code::PermissionDenied, .. }) => None,
            Err(_) => return None,
        };
        // Request the status again: etcd reports the term of its last applied entry.
        let status = client.status(endpoint).await.ok().filter(|it| it.leader != 0)?;
        Some(Self { revision, leadership: (status.raft_term, status.leader) })
    }

    /// Whether one cluster can report `before`, `self` and `after`, in this order.
    fn is_between(self, before: Self, after: Self) -> bool {
        let revisions = [before, self, after].into_iter().filter_map(|it| it.revision);
        let had_election = before.leadership != after.leadership;
        revisions.is_sorted() && (had_election || self.leadership == before.leadership)
    }
}

/// Checks that the server behind `channel` may belong to the `expected` cluster, without a login.
pub(crate) async fn verify(expected: &ClusterIdentity, channel: Channel) -> Result<(), String> {
    let request = Request::new(MemberListRequest { linearizable: false });
    let found = match list_members(channel, request).await {
        Ok(response) => match response.into_inner().0 {
            // A proxy that lists itself reports no cluster id.
            found if found.cluster_id() == 0 => {
                ClusterIdentity::new(expected.cluster_id(), [], false)
            }
            found => found,
        },
        // If etcd or an older server demands a login, it reveals no cluster id.
        Err(status)
            if needs_login(&status) || status.metadata().contains_key(METADATA_IDENTITY) =>
        {
            read_identity(status.metadata(), expected.cluster_id())
        }
        Err(status) => return Err(describe(&status)),
    };
    if expected.admits(&found) { Ok(()) } else { Err(OTHER_CLUSTER.to_owned()) }
}

fn needs_login(status: &Status) -> bool {
    matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied)
}

async fn list_members(
    channel: Channel,
    mut request: Request<MemberListRequest>,
) -> Result<Response<(ClusterIdentity, Vec<Member>)>, Status> {
    request.metadata_mut().insert(METADATA_IDENTITY, MetadataValue::from_static("true"));
    let response = ClusterClient::new(channel).member_list(request).await?;
    let (metadata, MemberListResponse { header, members }, _) = response.into_parts();
    let identity = read_identity(&metadata, header.map_or(0, |header| header.cluster_id));
    Ok(Response::new((identity, members)))
}

/// Returns the identity in a response's metadata, or else one that has only the id `cluster`.
fn read_identity(metadata: &MetadataMap, cluster: u64) -> ClusterIdentity {
    let text = metadata.get(METADATA_IDENTITY).and_then(|value| value.to_str().ok());
    let identity = text.and_then(|text| kvraft_coord::decode(text).ok());
    identity.unwrap_or_else(|| ClusterIdentity::new(cluster, [], false))
}

#[cfg(test)]
mod tests;
