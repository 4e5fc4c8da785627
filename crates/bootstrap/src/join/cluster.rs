//! Requests to the cluster that a server is joining.
//!
//! There are two paths, because `--join` gives client addresses, while etcd's flags give only peer
//! addresses. A request to a peer address needs no user, and cannot reach a different cluster.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use futures::future::join_all;
use kvraft_client::{Client, TlsSettings, proto::etcdserverpb::MemberListResponse};
use kvraft_server::ask_members;

use super::{Setback, selection::select, setback};
use crate::{admin::member::without_scheme, common::user_args::ClientUser};

/// Timeout for one request, including its retries at all endpoints.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);

pub(super) struct Cluster {
    /// The client endpoints. Only a guess if `peers` is not empty.
    pub(super) endpoints: Vec<String>,
    pub(super) tls: Option<TlsSettings>,
    pub(super) user: ClientUser,
    /// The peer addresses, if known.
    pub(super) peers: Vec<String>,
    pub(super) peer_tls: TlsSettings,
    /// The joining server's peer addresses, separated by commas.
    pub(super) own_peer: String,
}

impl Cluster {
    /// The cluster's addresses, for messages.
    pub(super) fn place(&self) -> String {
        if self.peers.is_empty() { self.endpoints.join(",") } else { self.peers.join(",") }
    }

    /// Returns the member list, and the client if one was needed to fetch it.
    pub(super) async fn list(&self) -> Result<(MemberListResponse, Option<Client>), Setback> {
        if let Some(list) = self.list_of_peers(&self.peers).await? {
            return Ok((list, None));
        }
        let client = self.client(&self.endpoints)?;
        let list = client.member_list().await.map_err(setback)?;
        let peers = list.members.iter().flat_map(|member| &member.peer_ur_ls);
        let peers: Vec<_> = peers.map(|url| without_scheme(url).to_owned()).collect();
        // Unresponsive peers do not matter yet, but an etcd must be detected: it would also add
        // this server.
        if let Err(error @ Setback::Lasting(_)) = self.list_of_peers(&peers).await {
            return Err(error);
        }
        Ok((list, Some(client)))
    }

    /// Returns the newest member list among the peers. `None` if there are no peers, or their
    /// version does not provide the list.
    async fn list_of_peers(&self, peers: &[String]) -> Result<Option<MemberListResponse>, Setback> {
        let answers = join_all(peers.iter().map(|peer| ask_members(peer, &self.peer_tls))).await;
        let (mut told, mut silent) = (Vec::new(), None);
        for (peer, answer) in peers.iter().zip(answers) {
            match answer {
                Ok(answer) => told.push(answer),
                // etcd does not serve this path.
                Err(why) if why.starts_with("HTTP error: 404") => {
                    return Err(Setback::Lasting(anyhow!(
                        "{peer} is an etcd, whose cluster no kvraft can join: take over its data \
                         with `kvraft import` or `kvraft follow`"
                    )));
                }
                Err(why) => silent = Some(anyhow!("{peer}: {why}")),
            }
        }
        match silent {
            Some(error) if told.is_empty() => Err(Setback::Passing(error)),
            _ if told.iter().all(Option::is_none) => Ok(None),
            _ => match select(told.into_iter().flatten().collect(), peers, &self.own_peer) {
                Some(list) => Ok(Some(list)),
                None => Err(Setback::Passing(anyhow!(
                    "the peers that answer list neither this server nor most of the given peers, \
                     so they may belong to another cluster: check the list of members"
                ))),
            },
        }
    }

    /// Returns a client for a server that is verified to be in the cluster of `list`. Another
    /// cluster may use the default port on the same machines.
    pub(super) async fn client_of(&self, list: &MemberListResponse) -> Result<Client, Setback> {
        let id = |list: &MemberListResponse| list.header.as_ref().map(|header| header.cluster_id);
        let told = list.members.iter().flat_map(|member| &member.client_ur_ls);
        let mut problem = Setback::Passing(anyhow!("nobody says where clients are served"));
        for endpoint in told.chain(&self.endpoints) {
            let client = self.client([endpoint])?;
            problem = match client.member_list().await {
                Ok(found) if id(&found) == id(list) => return Ok(client),
                Ok(_) => Setback::Passing(anyhow!("{endpoint} serves another cluster")),
                Err(error) => setback(error),
            };
            if matches!(problem, Setback::Lasting(_)) {
                break;
            }
        }
        Err(problem)
    }

    fn client<'a>(
        &self,
        endpoints: impl IntoIterator<Item = &'a String>,
    ) -> Result<Client, Setback> {
        let client = Client::builder().endpoints(endpoints).request_timeout(REQUEST_TIME_MAX);
        let client = match &self.tls {
            Some(tls) => client.tls(tls.clone()),
            None => client,
        };
        let client = self.user.apply(client).and_then(|client| client.build().context("--join"));
        client.map_err(Setback::Lasting)
    }
}

/// Whether `address` is local to each machine: localhost, loopback or unspecified.
pub(crate) fn is_of_this_machine(address: &str) -> bool {
    let is_unix = address.parse::<kvraft_server::UnixUrl>().is_ok();
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    is_unix
        || host == "localhost"
        || address.is_ok_and(|it| it.is_loopback() || it.is_unspecified())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// etcd lacks the handshake, and would add any server that asks.
    #[tokio::test]
    async fn an_etcd_is_recognized() {
        let etcd = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peers = vec![etcd.local_addr().unwrap().to_string()];
        let answer = async {
            let (mut stream, _) = etcd.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        };
        let cluster = Cluster {
            endpoints: Vec::new(),
            tls: None,
            user: ClientUser::default(),
            peers,
            peer_tls: TlsSettings::default(),
            own_peer: String::new(),
        };
        let (list, ()) = tokio::join!(cluster.list(), answer);
        let Err(Setback::Lasting(error)) = list else { panic!("it was taken for a kvraft") };
        assert!(error.to_string().contains("is an etcd"), "{error}");
    }
}
