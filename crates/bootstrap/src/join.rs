//! `kvraft server --join`: makes a new server a member of a running cluster before it starts.
//!
//! The server gets its identity from the cluster. It looks for its peer address in the member list,
//! where `member add` or an earlier attempt may have put it, and otherwise adds itself. An
//! interrupted attempt leaves only an unresponsive learner, so it is safe to retry.
//!
//! Invariants:
//! - a member that may have voted never starts on an empty directory, since it would have forgotten
//!   its vote (Raft §5.2). A named member has been started before, and is rejected. An unnamed one
//!   may have started and lost its data before publishing its name: a voter is therefore replaced
//!   by a new member, while a learner is reused, since no quorum counted it;
//! - every attempt has a timeout, and reports what it is waiting for.

mod cluster;
mod selection;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use kvraft_base::{ClusterId, MemberId};
use kvraft_client::{
    Error, NewMember, TlsSettings,
    proto::etcdserverpb::{Member, ResponseHeader},
};
use kvraft_server::{JoinInfo, ServerConfig};
use tokio::net::TcpStream;

use self::cluster::Cluster;
pub(crate) use self::cluster::is_of_this_machine;
use super::{RunningCluster, ServerArgs};
use crate::{
    admin::member::without_scheme,
    common::{
        diagnosis::{WANTS_USER, advice},
        user_args::ClientUser,
    },
};

/// Overall timeout for joining.
const JOIN_TIME_MAX: Duration = Duration::from_secs(60);

/// Delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This server's cluster and member ids, and the member list.
struct Membership {
    cluster: u64,
    member: u64,
    members: Vec<Member>,
}

/// The failure of a join attempt.
enum Setback {
    /// A transient error, worth retrying.
    Passing(anyhow::Error),
    /// A permanent error.
    Lasting(anyhow::Error),
}

/// TLS settings and credentials for the cluster's client API.
pub(super) struct Login {
    tls: Option<TlsSettings>,
    user: ClientUser,
}

impl Login {
    pub(super) fn new(args: &ServerArgs) -> Self {
        Self { tls: args.join_tls.settings(), user: args.join_user.clone() }
    }
}

/// Joins a server without data to the cluster, and updates `config` with its ids.
pub(super) async fn join(
    config: &mut ServerConfig,
    RunningCluster { endpoints, peers, as_learner }: RunningCluster,
    login: Login,
) -> Result<()> {
    let info = config.own_info();
    let peer = info.peer_addresses.join(",");
    if peer.is_empty() {
        bail!(
            "nobody can reach peers at {}: say where with --advertise-peer HOST:PORT",
            config.listen_peer
        );
    }
    // Check the ports first, so that a server that cannot start is not added as a member.
    kvraft_server::check_ports(config)?;
    let own_tls = Some(&config.client_tls).filter(|tls| tls.is_server_secure());
    let own_tls = own_tls.map(|tls| as_client(tls, &config.peer_tls));
    let cluster = Cluster {
        endpoints,
        tls: login.tls.or(own_tls),
        user: login.user,
        peers,
        peer_tls: config.peer_tls.clone(),
        own_peer: peer.clone(),
    };
    let kind = if as_learner { NewMember::Learner } else { NewMember::LearnerToPromote };
    let own = Own { name: info.name, peer, kind };
    let membership = obtain_membership(&cluster, &own)
        .await
        .with_context(|| format!("joining the cluster at {} as {}", cluster.place(), own.peer))?;
    say(&format!("joining cluster {:x} as member {:x}", membership.cluster, membership.member));
    config.cluster = ClusterId(membership.cluster);
    // Move the advertised addresses from the placeholder id to the assigned one.
    let id = MemberId(membership.member);
    config.members.iter_mut().filter(|own| own.id == config.member).for_each(|own| own.id = id);
    config.member = id;
    config.join = Some(JoinInfo::from_list(&membership.members)?);
    Ok(())
}

/// Derives client TLS settings from this server's own, since all servers normally share a CA. If
/// clients need no certificates, the CA may only appear in the peer settings.
fn as_client(own: &TlsSettings, peer: &TlsSettings) -> TlsSettings {
    let of_peers = peer.trusted_ca_file.clone().filter(|ca| own.is_signed_by(ca));
    let trusted_ca_file = own.trusted_ca_file.clone().or(of_peers);
    TlsSettings { skip_verify: own.self_signed, trusted_ca_file, ..own.clone() }
}

/// Reports progress.
fn say(text: &str) {
    kvraft_server::stderr().line(text);
}

/// The server that is joining.
struct Own {
    name: String,
    /// Its peer addresses, separated by commas.
    peer: String,
    kind: NewMember,
}

/// Retries until this server is a member or the timeout expires.
async fn obtain_membership(cluster: &Cluster, own: &Own) -> Result<Membership> {
    let start = Instant::now();
    loop {
        let error = match attempt(cluster, own).await {
            Ok(membership) => return Ok(membership),
            Err(Setback::Lasting(error)) => return Err(error),
            Err(Setback::Passing(error)) => error,
        };
        let Some(left) = JOIN_TIME_MAX.checked_sub(start.elapsed()) else {
            return Err(error.context(format!("gave up after {} s", JOIN_TIME_MAX.as_secs())));
        };
        let error = format!("{error:#}");
        say(&format!("joining: {error}; trying again for {} s", left.as_secs()));
        if let Some(advice) = advice(&error) {
            say(advice);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn attempt(cluster: &Cluster, own: &Own) -> Result<Membership, Setback> {
    let (list, client) = cluster.list().await?;
    refuse_hidden(&list.members, own).await.map_err(Setback::Lasting)?;
    let found = find_own(&list.members, own).map_err(Setback::Lasting)?;
    if let Some(Found::Learner(member)) = found {
        return membership(list.header, member, list.members);
    }
    let client = match client {
        Some(client) => client,
        None => cluster.client_of(&list).await?,
    };
    if let Some(Found::Voter(member)) = found {
        say(&format!("joining: a new member takes the place of voter {member:x}"));
        // If the response is lost, the next attempt sees the outcome in the member list.
        client.member_remove(member).await.map_err(setback)?;
    }
    let added = match client.member_add(own.peer.split(','), own.kind).await {
        Ok(added) => added,
        // The member may have been added anyway. The next attempt checks the list.
        Err(error @ Error::Unknown { .. }) => return Err(Setback::Passing(error.into())),
        Err(error) => return Err(setback(error)),
    };
    let member = added.member.map_or(0, |member| member.id);
    membership(added.header, member, added.members)
}

/// Rejects a cluster in which a voter advertises only local addresses. This server would receive
/// the log, but could never respond.
async fn refuse_hidden(members: &[Member], own: &Own) -> Result<()> {
    if own.peer.split(',').all(is_of_this_machine) {
        return Ok(());
    }
    for voter in members.iter().filter(|member| !member.is_learner) {
        let addresses: Vec<_> = voter.peer_ur_ls.iter().map(|url| without_scheme(url)).collect();
        if !addresses.iter().all(|address| is_of_this_machine(address)) {
            continue;
        }
        let Some(address) = addresses.first() else { continue };
        // The voter may be on this machine.
        if TcpStream::connect(address).await.is_err() {
            let (id, name) = (voter.id, &voter.name);
            bail!(
                "member {id:x} ({name}) says that the others reach it at {address}, where no other \
                 machine can: run `kvraft member update {id:x} --peer HOST:PORT` with its real \
                 address, and start this server again"
            );
        }
    }
    Ok(())
}

fn membership(
    header: Option<ResponseHeader>,
    member: u64,
    members: Vec<Member>,
) -> Result<Membership, Setback> {
    match header.map(|header| header.cluster_id) {
        Some(cluster) if cluster != 0 && member != 0 => Ok(Membership { cluster, member, members }),
        _ => Err(Setback::Lasting(anyhow::anyhow!("the answer names no cluster or no member"))),
    }
}

/// The unnamed member at this server's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Learner(u64),
    /// A member that may have voted.
    Voter(u64),
}

/// Finds this server's entry in the list. Fails if the server must not start at its address.
fn find_own(members: &[Member], own: &Own) -> Result<Option<Found>> {
    let is_own = |url: &String| own.peer.split(',').any(|peer| peer == without_scheme(url));
    let is_at_home = |member: &&Member| member.peer_ur_ls.iter().any(is_own);
    let Some(found) = members.iter().find(is_at_home) else {
        let namesake = |member: &&Member| !own.name.is_empty() && member.name == own.name;
        if let Some(other) = members.iter().find(namesake) {
            let peers = other.peer_ur_ls.join(",");
            bail!(
                "the name {} is that of member {:x} at {peers}: choose another",
                own.name,
                other.id
            );
        }
        return Ok(None);
    };
    if !found.name.is_empty() {
        let (id, name) = (found.id, &found.name);
        bail!(
            "member {id:x} ({name}) is at {} and has been started before, but this data directory \
             is empty: a server that has lost its data comes back as a new member, after \
             `kvraft member remove {id:x}`",
            own.peer
        );
    }
    let place = if found.is_learner { Found::Learner } else { Found::Voter };
    Ok(Some(place(found.id)))
}

/// Classifies an error as transient or permanent.
fn setback(error: Error) -> Setback {
    if matches!(&error, Error::Refused { message, .. } if message == WANTS_USER) {
        let hint = "authentication is on: say with --user, or KVRAFT_USER and KVRAFT_PASSWORD, who \
                    adds this server";
        return Setback::Lasting(anyhow::Error::new(error).context(hint));
    }
    let passes = match &error {
        Error::Refused { code, message } => {
            // A membership change is in progress, or the address was just added.
            *code != tonic::Code::Unimplemented
                && PASSING_REFUSALS.iter().any(|text| message.contains(text))
        }
        Error::Unavailable { .. } | Error::Unknown { .. } | Error::SessionLost { .. } => true,
        // Treat all other errors as permanent.
        _ => false,
    };
    if passes { Setback::Passing(error.into()) } else { Setback::Lasting(error.into()) }
}

const PASSING_REFUSALS: [&str; 4] =
    ["unhealthy cluster", "Peer URLs already exists", "not enough started members", "under way"];

#[cfg(test)]
mod tests {
    use std::{fs, net::TcpListener, path::PathBuf};

    use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair};

    use super::*;

    /// The peer CA is trusted if it also signed the certificate for clients.
    #[test]
    fn the_ca_of_peers_is_used_if_it_fits() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, pem: String| -> Option<PathBuf> {
            let path = directory.path().join(name);
            fs::write(&path, pem).unwrap();
            Some(path)
        };
        let ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let (ours, other) = (ca("ours"), ca("other"));
        let server = CertificateParams::new(["a".to_owned()]).unwrap();
        let server = server.signed_by(&KeyPair::generate().unwrap(), &ours).unwrap();
        let own = TlsSettings { cert_file: write("a", server.pem()), ..TlsSettings::default() };
        for (name, ca, is_used) in [("ours", ours, true), ("other", other, false)] {
            let trusted_ca_file = write(name, ca.pem());
            let peer = TlsSettings { trusted_ca_file, ..TlsSettings::default() };
            assert_eq!(as_client(&own, &peer).trusted_ca_file.is_some(), is_used, "{name}");
        }
    }

    fn own(name: &str, peer: &str) -> Own {
        Own { name: name.to_owned(), peer: peer.to_owned(), kind: NewMember::LearnerToPromote }
    }

    fn member(id: u64, name: &str, peer: &str) -> Member {
        let peer_ur_ls = vec![format!("http://{peer}")];
        Member { id, name: name.to_owned(), peer_ur_ls, ..Member::default() }
    }

    /// An unreachable voter must update its address first.
    #[tokio::test]
    async fn a_voter_that_hides_is_named() {
        let refusal = async |voter: &str, peer: &str| {
            let refused = refuse_hidden(&[member(26, "a", voter)], &own("b", peer)).await;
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

    /// A server takes over the unnamed learner at its address, or else becomes a new member.
    #[test]
    fn a_server_finds_itself() {
        let learner = Member { is_learner: true, ..member(2, "", "h:2") };
        let list = [member(1, "a", "h:1"), learner, member(4, "", "h:4")];
        assert_eq!(find_own(&list, &own("b", "h:2")).unwrap(), Some(Found::Learner(2)));
        assert_eq!(find_own(&list, &own("d", "h:4")).unwrap(), Some(Found::Voter(4)));
        assert_eq!(find_own(&list, &own("c", "h:3")).unwrap(), None);
        assert_eq!(find_own(&list, &own("", "h:3")).unwrap(), None);
        let error = find_own(&list, &own("x", "h:1")).unwrap_err().to_string();
        assert!(error.contains("member 1 (a)") && error.contains("empty"), "{error}");
        let error = find_own(&list, &own("a", "h:3")).unwrap_err().to_string();
        assert!(error.contains("the name a is that of member 1 at http://h:1"), "{error}");
    }
}
