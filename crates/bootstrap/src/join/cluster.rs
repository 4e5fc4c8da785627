//! Requests to the cluster that a server is joining.
//!
//! The member list is fetched from either client or peer addresses, because `--join` gives the
//! former, while etcd's flags give only the latter. A request to a peer address needs no login, and
//! does not depend on a guessed client port, which another cluster might use.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::join_all;
use kvraft_client::{
    Builder, Client, ClusterIdentity, TlsSettings, diagnosis::without_scheme,
    proto::etcdserverpb::MemberListResponse,
};
use kvraft_server::{ask_directories, ask_members};

use super::{Failure, Login, classify, selection::select};

/// The timeout for one request, including its name lookups and its retries at all endpoints. It
/// doubles after a failed attempt to join, up to the maximum.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Cluster {
    /// The cluster's client endpoints. If `peers` is not empty, the endpoints are guesses based on
    /// the peers' host names.
    pub(super) endpoints: Vec<String>,
    pub(super) login: Login,
    /// The peer addresses, if known.
    pub(super) peers: Vec<String>,
    pub(super) peer_tls: TlsSettings,
    /// The joining server's peer addresses, separated by commas.
    pub(super) own_peer: String,
    /// The number of failed attempts to join.
    pub(super) failure_count: u32,
}

impl Cluster {
    /// The cluster's addresses, for messages.
    pub(super) fn addresses(&self) -> String {
        if self.peers.is_empty() { self.endpoints.join(",") } else { self.peers.join(",") }
    }

    /// Adds the peer addresses of servers that the settings do not name.
    pub(super) fn add_peers(&mut self, mut addresses: Vec<String>) {
        addresses.retain(|address| !self.peers.contains(address));
        self.peers.extend(addresses);
    }

    /// Adds the cause and the fix to the failure of a request whose login was rejected.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let explain = |error: anyhow::Error| {
            let Some(cause) = self.login.describe_rejection(&format!("{error:#}")) else {
                return error;
            };
            anyhow!(
                "{cause} ({error:#}). On a machine that has root's credentials, run `kvraft member \
                 add NAME --peer {}`, and start this server with `join-peers`. Or log in with \
                 --user root, or with root's certificate in --cert and --key (with etcd's flags: \
                 use KVRAFT_USER and KVRAFT_PASSWORD)",
                self.own_peer
            )
        };
        match failure {
            Failure::Transient(error) => Failure::Transient(explain(error)),
            Failure::Permanent(error) => Failure::Permanent(explain(error)),
        }
    }

    /// Checks the addresses and the login's certificates.
    pub(super) fn check(&self) -> Result<()> {
        if let Some(peer) = self.peers.iter().find(|peer| !peer.contains(':')) {
            bail!("join-peers: expected host:port, not {peer:?}");
        }
        self.build_client(Client::builder().endpoints(&self.endpoints)).map(drop)
    }

    /// Returns the member list, and the client if one was needed to fetch it.
    pub(super) async fn list(&self) -> Result<(MemberListResponse, Option<Client>), Failure> {
        if let Some(list) = self.list_of_peers(&self.peers).await? {
            return Ok((list, None));
        }
        let client = self.connect(Client::builder().endpoints(&self.endpoints))?;
        let list = client.member_list().await.map_err(|error| self.explain(classify(error)))?;
        let peers = list.members.iter().flat_map(|member| &member.peer_ur_ls);
        let peers: Vec<_> = peers.map(|url| without_scheme(url).to_owned()).collect();
        // Query the peer addresses only to detect an etcd cluster: etcd would add this server as a
        // member, but could not replicate to it. Unresponsive peers do not matter yet.
        if let Err(error @ Failure::Permanent(_)) = self.list_of_peers(&peers).await {
            return Err(error);
        }
        Ok((list, Some(client)))
    }

    /// Requests the member list from each peer, and returns the newest. Returns `None` if there are
    /// no peers, or if they all wait to adopt etcd's data.
    async fn list_of_peers(&self, peers: &[String]) -> Result<Option<MemberListResponse>, Failure> {
        let answers = join_all(peers.iter().map(|peer| ask_members(peer, &self.peer_tls))).await;
        let mut responses = Vec::new();
        let mut errors = Vec::new();
        for (peer, answer) in peers.iter().zip(answers) {
            match answer {
                Ok(answer) => responses.push(answer),
                // A 404 identifies etcd, which does not serve kvraft's peer protocol.
                Err(why) if why.starts_with("HTTP error: 404") => {
                    return Err(Failure::Permanent(anyhow!(
                        "{peer} is an etcd server, and kvraft cannot join an etcd cluster: stop \
                         all its members, and start kvraft on their data directories"
                    )));
                }
                Err(_) if peers.len() > 1 && self.own_peer.split(',').any(|own| own == peer) => {}
                // Report every peer, because one that is down must not hide another's rejection.
                Err(why) => errors.push(format!("{peer}: {why}")),
            }
        }
        if responses.is_empty() && !errors.is_empty() {
            return Err(Failure::Transient(anyhow!(errors.join("; "))));
        }
        if responses.iter().all(Option::is_none) {
            return Ok(None);
        }
        match select(responses.into_iter().flatten().collect(), peers, &self.own_peer) {
            Some(list) => Ok(Some(list)),
            None => Err(Failure::Transient(anyhow!(
                "the peers that responded may belong to another cluster, because their member \
                 list contains neither this server nor most of the configured peers. If it is the \
                 right cluster, run `kvraft member add NAME --peer {}` there; otherwise check the \
                 list of members",
                self.own_peer
            ))),
        }
    }

    /// Returns a client for a server of the cluster that has sent `list`. Another cluster may
    /// listen at a guessed endpoint, or have the same ids and advertise the same names.
    pub(super) async fn client_of(&self, list: &MemberListResponse) -> Result<Client, Failure> {
        let id = |list: &MemberListResponse| list.header.as_ref().map(|header| header.cluster_id);
        let advertised = list.members.iter().flat_map(|member| &member.client_ur_ls);
        let asked = self.peers.iter().map(|peer| ask_directories(peer, &self.peer_tls));
        let cluster =
            ClusterIdentity::new(id(list).unwrap_or(0), join_all(asked).await.concat(), false);
        // An unreachable member must not hide the errors of the others.
        let mut problems = BTreeSet::new();
        for endpoint in advertised.chain(&self.endpoints) {
            let builder = Client::builder().endpoints([endpoint]);
            let client = self.connect(builder.expect_cluster(&cluster, [endpoint]))?;
            problems.insert(match client.member_list().await.map_err(classify) {
                Ok(found) if id(&found) == id(list) => return Ok(client),
                Ok(_) => format!("{endpoint} serves another cluster"),
                Err(Failure::Transient(error)) => format!("{error:#}"),
                Err(permanent) => return Err(permanent),
            });
        }
        if problems.is_empty() {
            return Err(Failure::Transient(anyhow!("no member advertises a client address")));
        }
        Err(Failure::Transient(anyhow!(Vec::from_iter(problems).join("; "))))
    }

    fn connect(&self, builder: Builder) -> Result<Client, Failure> {
        self.build_client(builder).map_err(Failure::Permanent)
    }

    fn build_client(&self, builder: Builder) -> Result<Client> {
        let factor = 2_u32.saturating_pow(self.failure_count);
        let timeout = REQUEST_TIMEOUT_MIN.saturating_mul(factor).min(REQUEST_TIMEOUT_MAX);
        let mut builder = builder.request_timeout(timeout);
        if let Some(tls) = &self.login.tls {
            builder = builder.tls(tls.clone());
        }
        if let Some((name, password)) = &self.login.user {
            builder = builder.user(name, password);
        }
        builder.build().context("join")
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Joining an etcd cluster must fail early. etcd would add the kvraft server as a member,
    /// although etcd and kvraft cannot replicate to each other.
    #[tokio::test]
    async fn etcd_peer_is_rejected() {
        let etcd = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peers = vec![etcd.local_addr().unwrap().to_string()];
        let answer = async {
            let (mut stream, _) = etcd.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        };
        let cluster = Cluster { peers, ..Cluster::default() };
        let (list, ()) = tokio::join!(cluster.list(), answer);
        let Err(Failure::Permanent(error)) = list else { panic!("etcd was not detected") };
        assert!(error.to_string().contains("is an etcd"), "{error}");
    }
}
