//! Makes a new server a member of a running cluster before it starts.
//!
//! [`Startup`] decides from the cluster's member list. This module fetches that list, and changes
//! the members through the client API, which may need a login.
//!
//! Invariant: every attempt has a timeout, and reports what it is waiting for.

mod cluster;
mod login;
mod selection;

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use kvraft_base::{Address, ClusterId, DiskError, MemberId, MemberInfo};
use kvraft_client::{
    Client, Error, NewMember,
    diagnosis::{connection_hint, without_scheme},
    proto::etcdserverpb::{Member, ResponseHeader},
};
use kvraft_replica::startup::{
    DiskState, Joining, ListedMember, Outcome, Responses, Role, RunningPeer, Settings, Startup,
};
use kvraft_server::{Joined, PendingJoin, ServerConfig, Starter, join_coordinator};
use tokio::net::TcpStream;

use self::cluster::Cluster;
pub use self::login::Login;
use crate::Resolved;

const JOIN_TIME_MAX: Duration = Duration::from_secs(60);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This server's cluster and member ids, and the member list.
struct Membership {
    cluster: u64,
    member: u64,
    members: Vec<Member>,
}

enum Failure {
    /// An error that a retry may resolve.
    Transient(anyhow::Error),
    /// An error that ends the join.
    Permanent(anyhow::Error),
}

/// The result of a join attempt that did not fail.
enum Place {
    Member(Membership),
    /// This server was a member before and has lost its data, so `auto-rejoin` must replace that
    /// member. Holds the cluster's peer addresses.
    Lost(Vec<String>),
}

/// Waits until all servers have registered with the coordinator, and returns `config` with the
/// assigned membership.
pub(super) async fn register(
    config: &ServerConfig,
    wanted: Option<MemberId>,
) -> Result<ServerConfig, crate::Error> {
    let address = config.coord.as_deref().ok_or(kvraft_server::ConfigError::Coord)?;
    let own = config.members.iter().find(|member| member.id == config.member);
    let (peer, client) = config.own_addresses();
    let name = own.map_or(&config.name, |own| &own.name);
    let tls = config.outward_tls();
    let joined = join_coordinator(&tls, address, wanted, name, &peer, &client).await?;
    if let Some(wanted) = wanted.filter(|wanted| *wanted != joined.member) {
        let id = joined.member;
        tracing::warn!(
            "member id {wanted} is taken, so this server is member {id}; set `member` to {id} or \
             remove it before the next start"
        );
    }
    let Joined { member, cluster, members } = joined;
    let config = ServerConfig { member, cluster, members, ..config.clone() };
    config.validate()?;
    Ok(config)
}

/// Checks the settings for joining, without contacting the cluster.
pub(super) fn check_settings(resolved: &Resolved, login: &Login) -> Result<(), crate::Error> {
    cluster_of(resolved, login)?.check().map_err(crate::Error::JoinRejected)
}

fn cluster_of(resolved: &Resolved, login: &Login) -> Result<Cluster, crate::Error> {
    let Resolved { config, file, .. } = resolved;
    let own_peer = config.own_info().peer_addresses.join(",");
    if own_peer.is_empty() {
        return Err(crate::Error::Settings(anyhow!(
            "peers cannot connect to {}: set --advertise-peer HOST:PORT (with etcd's flags: \
             --initial-advertise-peer-urls)",
            config.listen_peer
        )));
    }
    Ok(Cluster {
        endpoints: file.join.clone(),
        login: login.completed(&config.client_tls, &config.peer_tls),
        peers: file.join_peers.clone(),
        peer_tls: config.peer_tls.clone(),
        own_peer,
        failure_count: 0,
    })
}

/// Joins a server without data to its cluster, and returns its configuration as a member.
pub(super) async fn join(resolved: &Resolved, login: &Login) -> Result<ServerConfig, crate::Error> {
    let Resolved { config, file, flags, .. } = resolved;
    let in_data_dir = |error| crate::Error::in_data_dir(error, &config.data_dir);
    record(resolved).map_err(|error| in_data_dir(error.into()))?;
    let mut starter = resolved.starter();
    let mut cluster = cluster_of(resolved, login)?;
    starter.prepare_to_join().await.map_err(in_data_dir)?;
    cluster.check().map_err(crate::Error::JoinRejected)?;
    let kind = if file.learner { NewMember::Learner } else { NewMember::LearnerToPromote };
    let own = Joiner {
        name: config.own_info().name,
        peer: cluster.own_peer.clone(),
        kind,
        // The id in a file may be a placeholder, which the cluster's id overrides.
        cluster: if flags.has_cluster { file.cluster } else { None },
        may_rejoin: config.auto_rejoin,
    };
    let membership = match obtain_membership(&mut cluster, &own, &mut starter).await? {
        Place::Member(membership) => membership,
        Place::Lost(peers) => {
            starter.add_peers(peers);
            starter.replace().await.map_err(in_data_dir)?;
            return Ok(starter.config().clone());
        }
    };
    tracing::info!(
        cluster = format_args!("{:x}", membership.cluster),
        member = format_args!("{:x}", membership.member),
        "joining the cluster"
    );
    let Membership { cluster, member, members } = membership;
    Ok(config.as_member(ClusterId(cluster), MemberId(member), &members)?)
}

/// Ensures that a later start continues this join, even without its settings.
fn record(resolved: &Resolved) -> Result<(), DiskError> {
    let record = PendingJoin::of(&resolved.config.data_dir);
    if !resolved.continues_join {
        return record.write(&resolved.file);
    }
    tracing::warn!(
        join = %resolved.file.join.join(","),
        "continuing the join that an earlier start began; to found a new cluster instead, \
         stop this server and delete {}",
        record.path().display()
    );
    Ok(())
}

struct Joiner {
    name: String,
    /// Its peer addresses, separated by commas.
    peer: String,
    kind: NewMember,
    /// The id that its cluster must have.
    cluster: Option<u64>,
    may_rejoin: bool,
}

impl Joiner {
    fn decide(&self, list: &[Member]) -> Outcome {
        let listed = |member: &Member| ListedMember {
            id: MemberId(member.id),
            info: MemberInfo {
                name: member.name.clone(),
                peer_addresses: member.peer_ur_ls.clone(),
                client_addresses: member.client_ur_ls.clone(),
            },
            is_learner: member.is_learner,
        };
        let settings = Settings {
            name: self.name.clone(),
            addresses: self.peer.split(',').map(str::to_owned).collect(),
            role: Role::Joiner,
            auto_rejoin: self.may_rejoin,
            ..Settings::default()
        };
        let peer = RunningPeer { members: list.iter().map(listed).collect(), ..Default::default() };
        let responses = Responses { running: vec![peer], ..Responses::default() };
        Startup::new(settings, DiskState::Empty).decide(&responses)
    }
}

/// Retries until this server is a member or the timeout expires.
async fn obtain_membership(
    cluster: &mut Cluster,
    own: &Joiner,
    starter: &mut Starter,
) -> Result<Place, crate::Error> {
    let start = Instant::now();
    let addresses = cluster.addresses();
    let context = || format!("joining the cluster at {addresses} as {}", own.peer);
    loop {
        let calls = starter.listen_for_calls();
        let error = match attempt(cluster, own, starter).await {
            Ok(place) => {
                calls.close().await;
                return Ok(place);
            }
            Err(Failure::Permanent(error)) => {
                calls.close().await;
                return Err(crate::Error::JoinRejected(error.context(context())));
            }
            Err(Failure::Transient(error)) => error,
        };
        let Some(left) = JOIN_TIME_MAX.checked_sub(start.elapsed()) else {
            let error = error.context(format!("timed out after {} s", JOIN_TIME_MAX.as_secs()));
            calls.close().await;
            return Err(crate::Error::JoinTimedOut(error.context(context())));
        };
        let error = format!("{error:#}");
        let hint = connection_hint(&error);
        let seconds_left = left.as_secs();
        tracing::warn!(%error, hint, seconds_left, "cannot join the cluster yet; retrying");
        cluster.failure_count += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
        cluster.add_peers(starter.follow_calls(calls).await);
    }
}

async fn attempt(cluster: &Cluster, own: &Joiner, starter: &Starter) -> Result<Place, Failure> {
    let (list, client) = cluster.list().await?;
    let found = list.header.map_or(0, |header| header.cluster_id);
    if let Some(stated) = own.cluster.filter(|stated| *stated != found) {
        return Err(Failure::Permanent(anyhow!(
            "the settings specify cluster {stated:x}, but this is cluster {found:x}. Correct the \
             cluster id or the addresses"
        )));
    }
    check_voters_reachable(&list.members, own).await.map_err(Failure::Permanent)?;
    let addresses = own.peer.split(',').map(str::to_owned).collect();
    match starter.check_admission(&list, addresses).await {
        Ok(()) => {}
        Err(error) if error.is_transient() => return Err(Failure::Transient(error.into())),
        Err(error) => return Err(Failure::Permanent(error.into())),
    }
    let voter = match own.decide(&list.members) {
        Outcome::Join(Joining::Add) => None,
        Outcome::Join(Joining::InsteadOf(voter)) => Some(voter.0),
        Outcome::Join(Joining::AsLearner(id)) => {
            return membership(list.header, id.0, list.members);
        }
        Outcome::Replace(_) => {
            return Ok(Place::Lost(
                list.members.into_iter().flat_map(|it| it.peer_ur_ls).collect(),
            ));
        }
        Outcome::Refuse(reason) => return Err(Failure::Permanent(reason.into())),
        other => unreachable!("a joining server with a member list cannot decide on {other:?}"),
    };
    let added = async {
        let client = match client {
            Some(client) => client,
            None => cluster.client_of(&list).await?,
        };
        add_member(&client, own, voter).await
    };
    added.await.map_err(|failure| cluster.explain(failure))
}

/// Adds this server through the client API, after removing the unstarted `voter` at its address.
async fn add_member(client: &Client, own: &Joiner, voter: Option<u64>) -> Result<Place, Failure> {
    if let Some(member) = voter {
        tracing::info!(voter = format_args!("{member:x}"), "replacing an unstarted voter");
        // If the response is lost, the next attempt sees the outcome in the member list.
        client.member_remove(member).await.map_err(classify)?;
    }
    // If the response is lost, the next attempt finds the added member in the member list.
    let added = client.member_add(own.peer.split(','), own.kind).await.map_err(classify)?;
    let member = added.member.map_or(0, |member| member.id);
    membership(added.header, member, added.members)
}

/// Fails if a voter advertises only local peer addresses, such as 127.0.0.1, that this server
/// cannot reach. After joining, this server could receive the log from that voter, but never
/// respond.
async fn check_voters_reachable(members: &[Member], own: &Joiner) -> Result<()> {
    if own.peer.split(',').all(|address| Address::new(address).is_local()) {
        return Ok(());
    }
    for voter in members.iter().filter(|member| !member.is_learner) {
        let addresses: Vec<_> = voter.peer_ur_ls.iter().map(|url| without_scheme(url)).collect();
        if !addresses.iter().all(|address| Address::new(address).is_local()) {
            continue;
        }
        let Some(address) = addresses.first() else { continue };
        // A local address is fine if the voter runs on this machine, so try to connect.
        if TcpStream::connect(address).await.is_err() {
            let id = voter.id;
            let name = &voter.name;
            bail!(
                "member {id:x} ({name}) advertises the peer address {address}, which other \
                 machines cannot reach: run `kvraft member update {id:x} --peer HOST:PORT` with \
                 its real address, and start this server again"
            );
        }
    }
    Ok(())
}

fn membership(
    header: Option<ResponseHeader>,
    member: u64,
    members: Vec<Member>,
) -> Result<Place, Failure> {
    match header.map(|header| header.cluster_id) {
        Some(cluster) if cluster != 0 && member != 0 => {
            Ok(Place::Member(Membership { cluster, member, members }))
        }
        _ => Err(Failure::Permanent(anyhow!("the response lacks the cluster id or the member id"))),
    }
}

/// Classifies an error as transient or permanent.
fn classify(error: Error) -> Failure {
    let is_transient = match &error {
        Error::Refused { code, message } => {
            // These rejections are transient: another membership change is in progress, or this
            // server's peer address was just added.
            *code != tonic::Code::Unimplemented
                && TRANSIENT_REJECTIONS.iter().any(|text| message.contains(text))
        }
        Error::Unavailable { .. } | Error::Unknown { .. } | Error::SessionLost { .. } => true,
        _ => false,
    };
    if is_transient { Failure::Transient(error.into()) } else { Failure::Permanent(error.into()) }
}

const TRANSIENT_REJECTIONS: [&str; 3] =
    ["unhealthy cluster", "Peer URLs already exists", "not enough started members"];

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use kvraft_replica::startup::Refusal;

    use super::*;

    fn own(name: &str, peer: &str) -> Joiner {
        Joiner {
            name: name.to_owned(),
            peer: peer.to_owned(),
            kind: NewMember::LearnerToPromote,
            cluster: None,
            may_rejoin: false,
        }
    }

    fn member(id: u64, name: &str, peer: &str) -> Member {
        let peer_ur_ls = vec![format!("http://{peer}")];
        Member { id, name: name.to_owned(), peer_ur_ls, ..Member::default() }
    }

    #[tokio::test]
    async fn unreachable_voter_must_update_its_address_first() {
        let refusal = async |voter: &str, peer: &str| {
            let refused = check_voters_reachable(&[member(26, "a", voter)], &own("b", peer)).await;
            refused.err().map(|error| error.to_string())
        };
        let error = refusal("0.0.0.0:1", "b:2380").await.unwrap();
        assert!(error.contains("`kvraft member update 1a --peer"), "{error}");
        for (voter, peer) in [("a:2380", "b:2380"), ("127.0.0.1:1", "127.0.0.1:2380")] {
            assert_eq!(refusal(voter, peer).await, None, "{voter}");
        }
        let here = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(refusal(&here.local_addr().unwrap().to_string(), "b:2380").await, None);
    }

    #[test]
    fn server_takes_over_the_unnamed_member_at_its_address() {
        let learner = Member { is_learner: true, ..member(2, "", "h:2") };
        let list = [member(1, "a", "h:1"), learner, member(4, "", "h:4")];
        let decide = |name, peer| own(name, peer).decide(&list);
        assert_eq!(decide("b", "h:2"), Outcome::Join(Joining::AsLearner(MemberId(2))));
        assert_eq!(decide("d", "h:4"), Outcome::Join(Joining::InsteadOf(MemberId(4))));
        assert_eq!(decide("c", "h:3"), Outcome::Join(Joining::Add));
        assert_eq!(decide("", "h:3"), Outcome::Join(Joining::Add));
        assert_eq!(decide("x", "h:1"), Outcome::Refuse(Refusal::Started(MemberId(1))));
        let Outcome::Refuse(error) = decide("a", "h:3") else { panic!("the name is taken") };
        let error = error.to_string();
        assert!(error.contains("the name a is already used by member 1 at http://h:1"), "{error}");
    }
}
