//! Decides how empty initial members restore a backup, before their ordinary start.
//!
//! 1. Each member reports its settings and the random id of its empty directory. A hash of all
//!    those identifies the attempt, which each member then acknowledges.
//! 2. The member with the lowest id reads the backup, and chooses the cluster id and the revision.
//! 3. The others fetch its copy.
//! 4. Once all members have a durable copy, each starts on it.
//!
//! Every initial member is needed, because a silent one may have newer data. But a majority that
//! starts first without `restore-from` founds an empty cluster.
//!
//! Invariants:
//! - a backup is read only after every member has reported an empty directory;
//! - a copy belongs to one attempt. After the loss of a directory, it is therefore never fetched
//!   again: it may have served revisions, and that directory's member may have voted;
//! - a copy is discarded only after all members have acknowledged another attempt, so none of them
//!   is about to start on it.
//!
//! If the backup is unreadable or a disk is full, that member exits, and tries again at its next
//! start. A volume that is lost after a member has started must be replaced. If a quorum of the
//! server's own cluster responds, it joins that cluster instead; for another cluster, it exits.

mod report;
mod waiting;

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId, Members, Revision, majority, mix};

pub use self::{
    report::{RestoreReport, RestoredCopy},
    waiting::{MemberWaitReason, RestoreWait},
};
use super::{
    DerivedIds, ListedMember, Responses, Role, RunningPeer, SALT_MASK, Settings,
    is_quorum_responding, start_revision_at,
};

/// The greatest difference between two clocks that count as agreeing.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// Exceeds the time between a running server's attempts to connect to a host that was unreachable.
const LISTEN_TIME: Duration = Duration::from_secs(10);
/// The same on loopback, where an attempt fails at once.
const LOCAL_LISTEN_TIME: Duration = Duration::from_secs(2);

/// The settings of an initial member that has `restore-from` and an empty data directory.
#[derive(Clone, Debug)]
pub struct Restore {
    /// The configured cluster id.
    pub cluster: ClusterId,
    /// The initial members, with their configured ids.
    pub members: Members,
    /// The derived ids, or `None` if the settings state ids, which prevents a restore.
    pub derived: Option<DerivedIds>,
    /// The setting `restore-start-revision`.
    pub start_revision: Option<Revision>,
    /// Whether other machines can reach the peer port.
    pub accepts_remote_peers: bool,
}

/// The attempts of running servers to connect. They reveal members that the settings do not list.
#[derive(Clone, Debug, Default)]
pub struct InboundPeers {
    /// The time for which the peer port has been open.
    pub listen_time: Duration,
    /// The addresses of an unlisted caller. It is never forgotten, because it may only be down.
    unlisted: Option<String>,
}

impl InboundPeers {
    /// Records an attempt by the server with these addresses. `members` are the initial ones.
    pub fn record(&mut self, members: &Members, addresses: &[String]) {
        let is_caller = |member: &ListedMember| addresses.iter().any(|it| member.is_at(it));
        if !ListedMember::all(members).iter().any(is_caller) {
            self.unlisted = Some(addresses.join(","));
        }
    }
}

/// The next step of a restore. The caller decides again after each, except `Commit` and `Skip`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// Report this attempt.
    Acknowledge(u64),
    /// Discard any copy, and read the backup into a new one that starts at this revision.
    Read(Revision),
    /// Discard any copy, and fetch this one from the peer at this address.
    Fetch(String, RestoredCopy),
    /// Start on this copy, which is the local one.
    Commit(RestoredCopy),
    /// A cluster is running. Join it as any empty server does.
    Skip,
    /// Query the peers again later.
    Wait(RestoreWait),
}

/// A member that has reported an empty directory.
struct Participant<'a> {
    member: ListedMember,
    /// `None` for this server.
    address: Option<&'a str>,
    report: &'a RestoreReport,
}

impl Restore {
    /// The reason why a server with `restore-from` takes no part in a restore, if there is one.
    #[must_use]
    pub fn reason_to_ignore(settings: &Settings, is_empty: bool) -> Option<&'static str> {
        if !is_empty {
            Some("the data directory has data")
        } else if settings.role == Role::Joiner {
            Some("this server is not an initial member")
        } else {
            // Each restored member would otherwise force a cluster of its own.
            settings.force_new_cluster.then_some("force-new-cluster is set")
        }
    }

    /// A new cluster id. It differs only by its salt, so the same settings restart the server.
    #[must_use]
    pub fn new_cluster_id(&self, random: u64) -> ClusterId {
        ClusterId(self.cluster.0 ^ (random & SALT_MASK))
    }

    /// The id that a configured member has in the restored `cluster`.
    #[must_use]
    pub fn member_in(&self, cluster: ClusterId, member: MemberId) -> MemberId {
        self.derived.as_ref().map_or(member, |ids| ids.member_in(cluster, member))
    }

    /// Decides on the next step. `responses` must be from a query that began after the last step.
    #[must_use]
    pub fn decide(
        &self,
        own: &RestoreReport,
        inbound: &InboundPeers,
        responses: &Responses,
    ) -> RestoreStep {
        if let Some(copy) = own.copy.filter(|copy| self.is_awaited(own.member, copy, responses)) {
            return RestoreStep::Commit(copy);
        }
        // Without a quorum, nothing can be joined, and the operator may still empty the survivors.
        let mut with_log = responses.reports(&Settings::default());
        with_log.retain(|report| !report.is_new_founder);
        if is_quorum_responding(&with_log) {
            return RestoreStep::Skip;
        }
        self.advance(own, inbound, responses).unwrap_or_else(RestoreStep::Wait)
    }

    /// Whether peers have started on `copy`, list `member`, and know no directory id for it.
    fn is_awaited(&self, member: MemberId, copy: &RestoredCopy, responses: &Responses) -> bool {
        let member = self.member_in(copy.cluster, member);
        let has_copy = |peer: &&RunningPeer| {
            (peer.cluster, peer.identity.founding) == (copy.cluster, copy.founding)
        };
        let awaits = |peer: &RunningPeer| {
            peer.members.iter().any(|listed| listed.id == member)
                && !peer.identity.directories.contains_key(&member)
        };
        let mut started = responses.running.iter().filter(has_copy).peekable();
        started.peek().is_some() && started.all(awaits)
    }

    fn advance(
        &self,
        own: &RestoreReport,
        inbound: &InboundPeers,
        responses: &Responses,
    ) -> Result<RestoreStep, RestoreWait> {
        let all = self.participants(own, responses)?;
        if self.derived.is_none() {
            return Err(RestoreWait::ExplicitIds);
        }
        self.check_unlisted(&all, inbound, responses)?;
        let attempt = all.iter().fold(own.settings, |hash, it| mix(hash ^ it.report.directory));
        if own.attempt != attempt {
            return Ok(RestoreStep::Acknowledge(attempt));
        }
        require(&all, MemberWaitReason::Checking, |report| report.attempt == attempt)?;
        let source = all.first().expect("a cluster has a member");
        match (source.report.copy.filter(|copy| copy.attempt == attempt), source.address) {
            (None, None) => self.choose_revision(&all).map(RestoreStep::Read),
            (None, Some(_)) => {
                Err(RestoreWait::Members(vec![(source.member.clone(), MemberWaitReason::Reading)]))
            }
            (Some(copy), Some(address)) if own.copy != Some(copy) => {
                Ok(RestoreStep::Fetch(address.to_owned(), copy))
            }
            (Some(copy), _) => {
                require(&all, MemberWaitReason::Fetching, |report| report.copy == Some(copy))?;
                Ok(RestoreStep::Commit(copy))
            }
        }
    }

    /// The reports of all members, in the order of their ids.
    fn participants<'a>(
        &self,
        own: &'a RestoreReport,
        responses: &'a Responses,
    ) -> Result<Vec<Participant<'a>>, RestoreWait> {
        let mut all = Vec::new();
        let mut absent = Vec::new();
        for member in ListedMember::all(&self.members) {
            let expected = (member.id, own.settings);
            match responses.restoring.iter().find(|(address, _)| member.is_at(address)) {
                _ if member.id == own.member => {
                    all.push(Participant { member, address: None, report: own });
                }
                Some((address, report)) if (report.member, report.settings) == expected => {
                    all.push(Participant { member, address: Some(address), report });
                }
                Some(_) => absent.push((member, MemberWaitReason::OtherSettings)),
                None => {
                    let reason = wait_reason(&member, responses);
                    absent.push((member, reason));
                }
            }
        }
        if absent.is_empty() { Ok(all) } else { Err(RestoreWait::Members(absent)) }
    }

    /// Fails if a server that joined later, and so is not an initial member, may have data.
    fn check_unlisted(
        &self,
        all: &[Participant<'_>],
        inbound: &InboundPeers,
        responses: &Responses,
    ) -> Result<(), RestoreWait> {
        let unknown = responses.silent.iter().chain(&responses.unidentified);
        let unknown = unknown.filter(|address| !all.iter().any(|it| it.member.is_at(address)));
        let mut suspects = addresses_with_data(responses).chain(unknown).chain(&inbound.unlisted);
        if let Some(address) = suspects.next() {
            return Err(RestoreWait::Unlisted(address.clone()));
        }
        let needed = if self.accepts_remote_peers { LISTEN_TIME } else { LOCAL_LISTEN_TIME };
        if inbound.listen_time < needed { Err(RestoreWait::Listening) } else { Ok(()) }
    }

    /// Uses the median clock, so that a minority of wrong ones has no effect.
    fn choose_revision(&self, all: &[Participant<'_>]) -> Result<Revision, RestoreWait> {
        let mut clocks: Vec<u64> = all.iter().map(|it| it.report.wall_ms).collect();
        clocks.sort_unstable();
        let median = clocks[clocks.len() / 2];
        let agreeing = clocks.iter().filter(|clock| clock.abs_diff(median) <= CLOCK_SKEW_MS_MAX);
        let is_agreed = agreeing.count() >= majority(clocks.len());
        let by_clock = if is_agreed { start_revision_at(median) } else { None };
        // A stated revision may be left from an earlier restore.
        by_clock.max(self.start_revision).ok_or(RestoreWait::Clocks)
    }
}

/// Waits for the members whose reports are not `is_done`.
fn require(
    all: &[Participant<'_>],
    reason: MemberWaitReason,
    is_done: impl Fn(&RestoreReport) -> bool,
) -> Result<(), RestoreWait> {
    let pending = all.iter().filter(|it| !is_done(it.report));
    let pending: Vec<_> = pending.map(|it| (it.member.clone(), reason)).collect();
    if pending.is_empty() { Ok(()) } else { Err(RestoreWait::Members(pending)) }
}

fn addresses_with_data(responses: &Responses) -> impl Iterator<Item = &String> {
    let running = responses.running.iter().map(|peer| &peer.address);
    let adopting = responses.adopting.iter().map(|(address, _)| address);
    running.chain(adopting).chain(&responses.etcd)
}

fn wait_reason(member: &ListedMember, responses: &Responses) -> MemberWaitReason {
    if addresses_with_data(responses).any(|address| member.is_at(address)) {
        MemberWaitReason::HasData
    } else if responses.unidentified.iter().any(|address| member.is_at(address)) {
        MemberWaitReason::Unidentified
    } else {
        MemberWaitReason::Silent
    }
}
