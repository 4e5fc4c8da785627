//! Checks membership changes before they reach the leader, with etcd's codes and messages, and
//! converts members for clients.
//!
//! Raft enforces its own safety rules. These checks prevent operator mistakes, such as removing a
//! server that the quorum depends on. Like etcd's, they use the local server's current view, and
//! guarantee nothing about later states.

use kvraft_backup::member_url;
use kvraft_base::{MemberId, MemberRole, Members, MembersError, limits, majority};
use kvraft_proto::etcdserverpb as pb;
use kvraft_raft::{ChangeError, Refusal, TransferError};
use tonic::Status;

use crate::config::MemberConfig;

/// The inputs of the checks.
pub(super) struct View<'a> {
    /// The configuration that is to be changed.
    pub(super) members: &'a Members,
    /// The members in this server's configuration, as a fallback where the cluster has no
    /// information.
    pub(super) configured: &'a [MemberConfig],
    /// Whether a member is this server or is connected to it.
    pub(super) reaches: &'a dyn Fn(MemberId) -> bool,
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
    /// A member as clients see it.
    pub(super) fn describe(&self, id: MemberId) -> pb::Member {
        let configured = || self.configured.iter().find(|member| member.id == id);
        let info = match self.members.info(id) {
            Some(info) => info.clone(),
            None => configured().map(MemberConfig::info).unwrap_or_default(),
        };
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

    /// Checks that no member other than `id` uses these addresses.
    pub(super) fn check_addresses(&self, id: MemberId, addresses: &[String]) -> Result<(), Status> {
        let others = self.list().into_iter().filter(|member| member.id != id.0);
        let mut taken = others.flat_map(|member| member.peer_ur_ls);
        if taken.any(|url| urls(self.schemes.peer, addresses).contains(&url)) {
            return Err(Status::failed_precondition("etcdserver: Peer URLs already exists"));
        }
        Ok(())
    }

    /// Checks that the connected voters would be a majority with one more voter: all of three, or
    /// four of five. A single voter always suffices. For a new voter, enough voters must also have
    /// started, unless it is the cluster's second.
    pub(super) fn check_add(&self, is_learner: bool) -> Result<(), Status> {
        let (voters, started) = self.count(|_| true);
        let waits = is_learner || (started == voters && self.needs_next_voter());
        if !waits && started < majority(voters + 1) {
            return Err(not_enough_started());
        }
        let running = self.voters().filter(|id| (self.reaches)(*id)).count();
        let is_healthy = voters == 1 || majority(voters + 1) <= running;
        is_healthy.then_some(()).ok_or_else(unhealthy)
    }

    /// Whether the limits allow a new voter to be a learner first, and to be promoted later.
    pub(super) fn has_room_to_wait(&self) -> bool {
        self.members.voters().len() < limits::VOTERS_MAX
            && self.members.learners().len() < limits::LEARNERS_MAX
    }

    /// Whether a new voter would be needed for the quorum before it has started.
    fn needs_next_voter(&self) -> bool {
        let voters = self.voters().count();
        voters < majority(voters + 1)
    }

    /// Checks that a majority of the remaining voters has started and, unless `id` itself is down,
    /// is connected.
    pub(super) fn check_remove(&self, id: MemberId) -> Result<(), Status> {
        match self.members.role(id) {
            None => return Err(not_found()),
            Some(MemberRole::Learner) => return Ok(()),
            Some(_) => {}
        }
        let (others, started) = self.count(|other| other != id);
        if started < majority(others) {
            return Err(not_enough_started());
        }
        let running = self.voters().filter(|other| *other != id && (self.reaches)(*other)).count();
        if (self.reaches)(id) && running < majority(others) {
            return Err(unhealthy());
        }
        Ok(())
    }

    /// Checks that `id` is a learner, and that the started voters, including it, would be a
    /// majority.
    pub(super) fn check_promote(&self, id: MemberId) -> Result<(), Status> {
        match self.members.role(id) {
            None => return Err(not_found()),
            Some(MemberRole::Learner) => {}
            Some(_) => return Err(not_a_learner()),
        }
        let (voters, started) = self.count(|_| true);
        if started + 1 < majority(voters + 1) {
            return Err(not_enough_started());
        }
        Ok(())
    }

    /// Checks that `id` is a member.
    pub(super) fn check_member(&self, id: MemberId) -> Result<(), Status> {
        self.members.contains(id).then_some(()).ok_or_else(not_found)
    }

    /// Checks that `id` can become leader.
    pub(super) fn check_successor(&self, id: MemberId) -> Result<(), Status> {
        let is_voter = self.members.voters().contains(&id);
        let bad = || Status::failed_precondition("etcdserver: bad leader transferee");
        is_voter.then_some(()).ok_or_else(bad)
    }

    fn voters(&self) -> impl Iterator<Item = MemberId> {
        self.members.voters().iter().copied()
    }

    /// Counts the matching voters, and those of them that have ever started. A started member has a
    /// name.
    fn count(&self, is_counted: impl Fn(MemberId) -> bool) -> (usize, usize) {
        let counted: Vec<_> = self.voters().filter(|id| is_counted(*id)).collect();
        let has_started = |id: &&MemberId| !self.describe(**id).name.is_empty();
        (counted.len(), counted.iter().filter(has_started).count())
    }
}

/// Addresses as `host:port` from what clients send, in order: `http` or `https`, no path. The URL
/// of a Unix socket is kept whole.
pub(super) fn peer_addresses(urls: &[String]) -> Result<Vec<String>, Status> {
    let bad = || Status::invalid_argument("etcdserver: given member URLs are invalid");
    let mut addresses: Vec<String> =
        urls.iter().map(|url| peer_address(url)).collect::<Option<_>>().ok_or_else(bad)?;
    addresses.sort();
    addresses.dedup();
    let count = addresses.len();
    (1..=limits::MEMBER_ADDRESSES_MAX).contains(&count).then_some(addresses).ok_or_else(bad)
}

fn peer_address(url: &str) -> Option<String> {
    if let Ok(url) = url.parse::<crate::UnixUrl>() {
        return Some(url.to_string()).filter(|url| url.len() <= limits::MEMBER_TEXT_SIZE_BYTES_MAX);
    }
    let (scheme, address) = url.trim().split_once("://")?;
    let (host, port) = address.rsplit_once(':')?;
    let has_host = !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ']);
    let is_plain = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
    let fits = address.len() <= limits::MEMBER_TEXT_SIZE_BYTES_MAX;
    let port = port.parse::<u16>().ok().filter(|port| *port != 0);
    let is_http = ["http", "https"].contains(&scheme);
    (is_http && has_host && is_plain && fits && port.is_some()).then(|| address.to_owned())
}

fn urls(scheme: &str, addresses: &[String]) -> Vec<String> {
    addresses.iter().map(|address| member_url(scheme, address)).collect()
}

/// Converts the leader's rejection of a change to an error. Returns `None` if it is transient and
/// the change can be retried.
pub(super) fn refused(refusal: Refusal) -> Option<Status> {
    let too_many = |members: MembersError| match members {
        MembersError::TooManyLearners(_) => {
            Status::failed_precondition("etcdserver: too many learner members in cluster")
        }
        MembersError::NoVoters => not_enough_started(),
        other => Status::failed_precondition(format!("kvraft: {other}")),
    };
    Some(match refusal {
        Refusal::Change(error) => match error {
            ChangeError::IdReused { .. } | ChangeError::AlreadyMember(_) => return None,
            ChangeError::UnknownMember(_) => not_found(),
            ChangeError::NotALearner(_) => not_a_learner(),
            ChangeError::NotInStep(_) => Status::failed_precondition(
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            ChangeError::Impossible(members) => too_many(members),
            ChangeError::Empty
            | ChangeError::TooMany(_)
            | ChangeError::Repeated(_)
            | ChangeError::NotAVoter(_) => Status::failed_precondition(format!("kvraft: {error}")),
        },
        Refusal::Busy => Status::resource_exhausted("etcdserver: too many requests"),
        Refusal::TooLarge => Status::invalid_argument("etcdserver: request is too large"),
        Refusal::NotLeader { .. }
        | Refusal::LogIncomplete
        | Refusal::LeaderChanged
        | Refusal::ChangePending { .. }
        | Refusal::TermNotCommitted
        | Refusal::Transferring { .. } => return None,
        Refusal::Unsupported | Refusal::Transfer(_) => {
            Status::internal(format!("kvraft: {refusal}"))
        }
    })
}

/// Converts a rejected transfer to the request's result. Returns `None` if the transfer can be
/// retried.
pub(super) fn not_transferred(
    to: Option<MemberId>,
    refusal: Refusal,
) -> Option<Result<(), Status>> {
    Some(Err(match refusal {
        // The requested transfer has already happened.
        Refusal::NotLeader { leader: Some(leader) } if to.is_none_or(|to| to == leader) => {
            return Some(Ok(()));
        }
        Refusal::NotLeader { leader: Some(_) } => not_leader(),
        // The new leader is not known yet.
        Refusal::NotLeader { leader: None } => return None,
        Refusal::Transfer(TransferError::Behind(_) | TransferError::Pending(_)) => return None,
        Refusal::Transfer(TransferError::Failed(_)) => transfer_too_long(),
        Refusal::Transfer(TransferError::NotAVoter(_)) => {
            Status::failed_precondition("etcdserver: bad leader transferee")
        }
        other => Status::unavailable(format!("kvraft: {other}")),
    }))
}

pub(super) fn not_leader() -> Status {
    Status::failed_precondition("etcdserver: not leader")
}

pub(super) fn transfer_too_long() -> Status {
    Status::unavailable("etcdserver: request timed out, leader transfer took too long")
}

fn not_found() -> Status {
    Status::not_found("etcdserver: member not found")
}

fn not_a_learner() -> Status {
    Status::failed_precondition("etcdserver: can only promote a learner member")
}

fn not_enough_started() -> Status {
    Status::failed_precondition(
        "etcdserver: re-configuration failed due to not enough started members",
    )
}

fn unhealthy() -> Status {
    Status::unavailable("etcdserver: unhealthy cluster")
}

#[cfg(test)]
mod tests;
