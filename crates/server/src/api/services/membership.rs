//! Converts members, their URLs and rejected changes to etcd's messages and errors.

use kvraft_base::{Address, MemberId, MemberInfo, MemberRole, Members, MembersError, limits};
use kvraft_proto::etcdserverpb as pb;
use kvraft_raft::{ChangeError, Refusal, TransferError};
use kvraft_replica::policy::MemberRejection;
use tonic::Status;

use super::errors;
use crate::config::{MemberConfig, UnixUrl};

/// The data from which this server builds member lists for its responses.
pub(super) struct View<'a> {
    pub(super) members: &'a Members,
    /// The members in this server's configuration. They supply the names and addresses that the
    /// replicated membership lacks.
    pub(super) configured: &'a [MemberConfig],
    pub(super) schemes: Schemes,
}

/// The default URL schemes of members. The cluster usually stores addresses without a scheme, since
/// all servers are configured alike.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schemes {
    pub(super) peer: &'static str,
    pub(super) client: &'static str,
}

impl Schemes {
    pub(crate) fn new(peer_has_tls: bool, client_has_tls: bool) -> Self {
        let scheme = |has_tls| if has_tls { "https" } else { "http" };
        Self { peer: scheme(peer_has_tls), client: scheme(client_has_tls) }
    }
}

impl View<'_> {
    pub(super) fn info(&self, id: MemberId) -> MemberInfo {
        let configured = || self.configured.iter().find(|it| it.id == id).map(MemberConfig::info);
        self.members.info(id).cloned().or_else(configured).unwrap_or_default()
    }

    /// A member as clients see it.
    pub(super) fn describe(&self, id: MemberId) -> pb::Member {
        let info = self.info(id);
        pb::Member {
            id: id.0,
            name: info.name,
            peer_ur_ls: urls(self.schemes.peer, &info.peer_addresses),
            client_ur_ls: urls(self.schemes.client, &info.client_addresses),
            is_learner: self.members.role(id) == Some(MemberRole::Learner),
        }
    }

    /// All members, in order of id.
    pub(super) fn list(&self) -> Vec<pb::Member> {
        self.members.ids().into_iter().map(|id| self.describe(id)).collect()
    }
}

/// Converts `http` or `https` URLs without a path to sorted `host:port` addresses. The URL of a
/// Unix socket is kept whole.
pub(super) fn peer_addresses(urls: &[String]) -> Result<Vec<String>, Status> {
    let bad = || Status::invalid_argument("etcdserver: given member URLs are invalid");
    let mut addresses: Vec<String> =
        urls.iter().map(|url| peer_address(url)).collect::<Option<_>>().ok_or_else(bad)?;
    addresses.sort();
    addresses.dedup();
    if !(1..=limits::MEMBER_ADDRESSES_MAX).contains(&addresses.len()) {
        return Err(bad());
    }
    Ok(addresses)
}

fn peer_address(url: &str) -> Option<String> {
    if let Ok(url) = url.parse::<UnixUrl>() {
        return Some(url.to_string()).filter(|url| url.len() <= limits::MEMBER_TEXT_SIZE_BYTES_MAX);
    }
    let url = Address::new(url.trim());
    let (host, port) = url.host_and_port()?;
    let has_host = !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ']);
    // An IPv6 address needs brackets.
    let is_unambiguous = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
    let fits = url.target.len() <= limits::MEMBER_TEXT_SIZE_BYTES_MAX;
    let ends_with_port = port != 0 && !url.target.ends_with('/');
    let is_http = matches!(url.scheme, Some("http" | "https"));
    (is_http && has_host && is_unambiguous && fits && ends_with_port).then(|| url.target.to_owned())
}

fn urls(scheme: &str, addresses: &[String]) -> Vec<String> {
    addresses.iter().map(|address| Address::new(address).to_url(scheme)).collect()
}

/// Converts a rejected change to etcd's error.
pub(super) fn rejected(rejection: MemberRejection) -> Status {
    let precondition = |text: &str| Status::failed_precondition(format!("etcdserver: {text}"));
    let refusal = match rejection {
        MemberRejection::NotFound => return Status::not_found("etcdserver: member not found"),
        MemberRejection::NotALearner => return precondition("can only promote a learner member"),
        MemberRejection::AddressTaken => return precondition("Peer URLs already exists"),
        MemberRejection::NotEnoughStarted => {
            return precondition("re-configuration failed due to not enough started members");
        }
        MemberRejection::Unhealthy => return Status::unavailable("etcdserver: unhealthy cluster"),
        MemberRejection::NeedsDegradedVoter(member) => {
            return Status::failed_precondition(format!(
                "kvraft: this removal would stop writes, because the new quorum needs member \
                 {member:x}, which is stalled or has a nearly full disk; repair it first, as \
                 'kvraft status' advises"
            ));
        }
        MemberRejection::Leader(refusal) => refusal,
    };
    match refusal {
        _ if rejection.is_transient(true) => errors::not_yet(refusal),
        Refusal::Change(error) => match error {
            ChangeError::UnknownMember(_) => rejected(MemberRejection::NotFound),
            ChangeError::NotALearner(_) => rejected(MemberRejection::NotALearner),
            ChangeError::NotInStep(_) => {
                precondition("can only promote a learner member which is in sync with leader")
            }
            ChangeError::Impossible(MembersError::TooManyLearners(_)) => {
                precondition("too many learner members in cluster")
            }
            ChangeError::Impossible(MembersError::NoVoters) => {
                rejected(MemberRejection::NotEnoughStarted)
            }
            ChangeError::Impossible(cause) => {
                Status::failed_precondition(format!("kvraft: {cause}"))
            }
            _ => Status::failed_precondition(format!("kvraft: {error}")),
        },
        Refusal::Busy => Status::resource_exhausted("etcdserver: too many requests"),
        Refusal::TooLarge => Status::invalid_argument("etcdserver: request is too large"),
        _ => Status::internal(format!("kvraft: {refusal}")),
    }
}

/// Converts the final rejection of a leadership transfer to etcd's error.
pub(super) fn not_transferred(refusal: Refusal) -> Status {
    match refusal {
        Refusal::NotLeader { .. } => not_leader(),
        Refusal::Transfer(TransferError::Failed(_)) => transfer_too_long(),
        Refusal::Transfer(TransferError::NotAVoter(_)) => bad_transferee(),
        Refusal::Transfer(_) => errors::not_yet(refusal),
        other => Status::unavailable(format!("kvraft: {other}")),
    }
}

pub(super) fn not_leader() -> Status {
    Status::failed_precondition("etcdserver: not leader")
}

pub(super) fn transfer_too_long() -> Status {
    Status::unavailable("etcdserver: request timed out, leader transfer took too long")
}

pub(super) fn bad_transferee() -> Status {
    Status::failed_precondition("etcdserver: bad leader transferee")
}

#[cfg(test)]
mod tests;
