//! The state machine that decides how a server starts. Production and the simulator share it.
//!
//! Its inputs are the [`Settings`], the [`DiskState`] and the peers' [`Responses`]. The caller
//! repeats three steps: query the peers as [`Startup::query`] asks, call [`Startup::decide`], and
//! carry out the [`Outcome`]. It repeats them while the server runs, because a peer that
//! responds late can show that the server must restart. `docs/internals/startup.md` has a summary.
//!
//! Invariants:
//! - a member that may have voted never starts on another data directory;
//! - a server that has found its cluster, or etcd's data for it, never founds a cluster;
//! - no outcome discards data, except data that provably holds no committed entry;
//! - a server with intact data keeps running until its member is known to be removed.

mod admission;
mod adoption;
mod etcd_data;
mod forced;
mod founding;
mod join;
mod outcome;
mod proof;
mod provenance;
mod reclaim;
mod rejoin;
mod responses;
mod restore;
mod root_password;
mod start_revision;
#[cfg(test)]
mod tests;

use kvraft_base::{ClusterId, MemberId};
use kvraft_kv::VERSION_MEMBER_DIRECTORY;

use self::rejoin::LocalData;
pub use self::{
    admission::{Applicant, Denial, FoundCluster},
    adoption::{AbsentMember, Adoption, Conversion},
    etcd_data::{EtcdData, EtcdState},
    forced::StoredMembers,
    founding::{DerivedIds, ExpectedCluster, SALT_MASK, successor_id},
    join::{Joining, Readded},
    outcome::{Founding, Missing, Outcome, Refusal},
    proof::{DeleteProof, SetAsideProof, Target},
    provenance::{ForeignData, Provenance},
    reclaim::{ReclaimConditions, ReclaimStep, Reclaimer},
    responses::{
        ListedMember, PeerReport, Responses, RunningPeer, identifying_addresses,
        is_quorum_responding,
    },
    restore::{
        InboundPeers, MemberWaitReason, Restore, RestoreReport, RestoreStep, RestoreWait,
        RestoredCopy,
    },
    root_password::{RootConditions, RootFile, RootStep},
    start_revision::{
        START_REVISION_MAX, start_revision_above, start_revision_at, time_of_revision,
    },
};

/// A server changes its derived ids at most this often: before its first start, and once after it.
/// Two clusters that both list it could otherwise make it alternate for ever.
const ID_CHANGE_COUNT_MAX: u32 = 2;

/// The number of brief queries after which a server with `rejoin-if-added` starts without a
/// response.
const READDED_QUERY_COUNT_MAX: u32 = 4;

/// The settings that affect how a server starts.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// This server's name; may be empty.
    pub name: String,
    /// The peer addresses by which a cluster may list this server.
    pub addresses: Vec<String>,
    /// The configured cluster id and member id.
    pub ids: (ClusterId, MemberId),
    /// This server's part in founding its cluster.
    pub role: Role,
    /// The ids of an initial member, if they are derived from the token and the member list.
    pub derived: Option<DerivedIds>,
    /// The clusters in which this server may replace a member.
    pub expected: ExpectedCluster,
    /// The setting `auto-rejoin`.
    pub auto_rejoin: bool,
    /// The setting `rejoin-if-added`.
    pub rejoin_if_added: bool,
    /// The setting `force-new-cluster`.
    pub force_new_cluster: bool,
    /// The setting `member-directory`, which also allows adopting etcd's data.
    pub member_directory: bool,
    /// Whether `restore-from` is set. A [`Restore`] then precedes these decisions.
    pub has_restore: bool,
    /// Whether `restore-at` or `restore-revision` is set.
    pub has_restore_point: bool,
}

impl Settings {
    /// Whether the server may set its data aside to become a new member, and reclaim that space.
    #[must_use]
    pub fn may_rejoin(&self) -> bool {
        self.auto_rejoin || self.rejoin_if_added
    }
}

/// A server's part in founding its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The server joins a running cluster.
    #[default]
    Joiner,
    /// The server is the only initial member.
    SoleFounder,
    /// The server is one of several initial members.
    Founder,
}

impl Role {
    /// The role of a server with this many initial members, or with 0 if it is not one of them.
    #[must_use]
    pub fn of(founder_count: usize) -> Self {
        match founder_count {
            0 => Self::Joiner,
            1 => Self::SoleFounder,
            _ => Self::Founder,
        }
    }
}

/// The state of a server's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskState {
    /// The directory is empty.
    Empty,
    /// The directory is empty, and the cluster has given this server the id of a new member.
    Assigned,
    /// The directory has a member's data, which has not been opened yet.
    Stored,
    /// As `Stored`, and `force-new-cluster` is set but was not set at the previous start.
    Forceable(StoredMembers),
    /// The directory has etcd's data.
    Etcd(Box<EtcdData>),
    /// The data cannot be opened.
    Damaged(Provenance),
    /// The server has started as an initial member, and its log is still empty.
    Unused(ClusterId, MemberId),
    /// The server runs.
    InUse(Status),
    /// The server has stopped, because the directory lacks data that its member once had.
    Rejected(Provenance),
    /// The server has stopped, because its member was removed.
    Removed(Status),
}

/// The state of a running server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The server's member.
    pub member: MemberId,
    /// The ids of the server's cluster.
    pub provenance: Provenance,
    /// Whether the server is a voter in its own configuration.
    pub is_voter: bool,
    /// Whether the server knows a leader.
    pub has_leader: bool,
}

impl DiskState {
    /// The state of a directory that has no identity file, and has not been assigned a member.
    #[must_use]
    pub fn without_identity(settings: &Settings, found: Provenance) -> Self {
        if settings.role == Role::Joiner {
            Self::Rejected(found)
        } else if !found.has_data {
            Self::Empty
        } else if settings.auto_rejoin {
            Self::Damaged(found)
        } else {
            // Opening the directory reports that its identity is missing.
            Self::Stored
        }
    }

    /// The state of the directory on which a server runs.
    #[must_use]
    pub fn of_running(status: Status) -> Self {
        match status.provenance {
            Provenance { cluster: Some(cluster), has_data: false, .. } if status.is_voter => {
                Self::Unused(cluster, status.member)
            }
            _ => Self::InUse(status),
        }
    }
}

/// The responses that the next decision needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// No responses.
    Skip,
    /// The responses within a short timeout. A later one counts for a later decision.
    Brief,
    /// The responses of all peers, each of which may take its full timeout.
    Full,
}

/// The state machine. It lives as long as the server's process.
#[derive(Debug)]
pub struct Startup {
    /// The settings. The caller updates them when the server's ids change.
    pub settings: Settings,
    disk: DiskState,
    /// Whether a peer with a log has responded while this server had no usable data.
    has_found_cluster: bool,
    /// Whether a peer has shown that this server belongs to an etcd cluster.
    has_found_etcd_data: bool,
    /// Set once a cluster with unrelated ids has shown that it lists this sole initial member.
    listing: Option<Refusal>,
    id_change_count: u32,
    /// The number of decisions since the state of the data directory was last recorded.
    decision_count: u32,
}

impl Startup {
    /// Creates the state machine of a new process.
    #[must_use]
    pub fn new(settings: Settings, disk: DiskState) -> Self {
        let has_found_cluster = false;
        let has_found_etcd_data = false;
        let id_change_count = 0;
        let decision_count = 0;
        Self {
            settings,
            disk,
            has_found_cluster,
            has_found_etcd_data,
            listing: None,
            id_change_count,
            decision_count,
        }
    }

    /// The state of the data directory.
    #[must_use]
    pub fn disk(&self) -> &DiskState {
        &self.disk
    }

    /// Records the state of the data directory, after the caller has read or changed it.
    pub fn on_disk(&mut self, disk: DiskState) {
        if disk == DiskState::Assigned {
            self.settings.role = Role::Joiner;
            self.settings.derived = None;
        }
        self.disk = disk;
        self.decision_count = 0;
    }

    /// The responses that [`Self::decide`] needs now.
    #[must_use]
    pub fn query(&self) -> Query {
        let Settings { auto_rejoin, member_directory, derived, .. } = &self.settings;
        let if_needed = |is_needed, query| if is_needed { query } else { Query::Skip };
        match &self.disk {
            DiskState::Stored => if_needed(self.settings.rejoin_if_added, Query::Brief),
            DiskState::Assigned => if_needed(*member_directory, Query::Full),
            DiskState::Forceable(_) | DiskState::Etcd(_) => Query::Full,
            DiskState::Empty if *auto_rejoin || self.settings.role == Role::Joiner => Query::Full,
            DiskState::Empty | DiskState::Unused(..) => {
                let is_needed = *auto_rejoin || derived.is_some() || self.settings.has_restore;
                if_needed(is_needed, Query::Brief)
            }
            // If all peers have new ids, they refuse this server's connections, and so cannot
            // report that it was replaced.
            DiskState::InUse(status) => if_needed(*auto_rejoin && !status.has_leader, Query::Full),
            DiskState::Damaged(_) | DiskState::Rejected(_) | DiskState::Removed(_) => {
                if_needed(*auto_rejoin, Query::Full)
            }
        }
    }

    /// Decides on the next step. For a running server, [`Outcome::Start`] means no change.
    pub fn decide(&mut self, responses: &Responses) -> Outcome {
        let reports = responses.reports(&self.settings);
        // These findings persist, because a peer that stops responding still has its data.
        if !matches!(self.disk, DiskState::InUse(_) | DiskState::Removed(_)) {
            self.has_found_cluster |= reports.iter().any(|report| !report.is_new_founder);
            self.has_found_etcd_data |= responses.has_etcd_data_of(&self.settings);
        }
        self.decision_count = self.decision_count.saturating_add(1);
        let settings = &self.settings;
        let outcome = match &self.disk {
            DiskState::Stored if settings.rejoin_if_added => self.decide_readded(responses),
            DiskState::Stored | DiskState::Assigned => Outcome::Start,
            DiskState::Forceable(stored) => forced::decide(stored, responses),
            DiskState::Etcd(data) => adoption::decide(settings, data, responses),
            DiskState::Empty if settings.role == Role::Joiner => join::decide(settings, responses),
            DiskState::Empty | DiskState::Unused(..) => self.decide_unused(responses, &reports),
            _ if settings.auto_rejoin => self.local_data().next_step(&reports),
            DiskState::InUse(_) => Outcome::Start,
            DiskState::Removed(_) => Outcome::Refuse(Refusal::Removed),
            DiskState::Damaged(_) | DiskState::Rejected(_) => Outcome::Refuse(Refusal::Unusable),
        };
        if matches!(outcome, Outcome::Found(Founding::New | Founding::Late)) {
            assert!(self.disk == DiskState::Empty, "founding a cluster discards no data");
            assert!(!self.has_found_etcd_data, "an empty cluster never replaces etcd's data");
        }
        if outcome == Outcome::Wait(Missing::Cluster) && self.is_needed_to_restore(responses) {
            return Outcome::Refuse(Refusal::RestoreBegan);
        }
        self.settings.expected.check(outcome, responses)
    }

    /// Whether peers wait to restore a backup with this server, which had found a cluster earlier.
    fn is_needed_to_restore(&self, responses: &Responses) -> bool {
        let is_empty = matches!(
            self.disk,
            DiskState::Empty | DiskState::Rejected(Provenance { has_data: false, .. })
        );
        is_empty && self.settings.has_restore && !responses.restoring.is_empty()
    }

    /// Whether a new data directory gets the layout of `member-directory`. A cluster that may still
    /// return to an older build needs the flat layout, because that build reads no other.
    #[must_use]
    pub fn creates_member_directory(&self, responses: &Responses) -> bool {
        // A cluster gets its founding id with its first version.
        let is_older = |RunningPeer { identity, .. }: &RunningPeer| {
            identity.version < VERSION_MEMBER_DIRECTORY && identity.founding != 0
        };
        self.settings.member_directory
            && !responses.running.iter().any(is_older)
            && (self.settings.role != Role::Joiner || !responses.running.is_empty())
    }

    /// Decides for a server with data, whose member may have been removed and added again.
    fn decide_readded(&self, responses: &Responses) -> Outcome {
        if responses.running.is_empty() && self.decision_count < READDED_QUERY_COUNT_MAX {
            return Outcome::QueryAgain;
        }
        Readded::find(&self.settings, responses).map_or(Outcome::Start, Outcome::Rejoin)
    }

    /// Decides for an initial member that has stored no entry.
    fn decide_unused(&mut self, responses: &Responses, reports: &[PeerReport]) -> Outcome {
        let settings = &self.settings;
        let is_empty = self.disk == DiskState::Empty;
        if is_empty && settings.force_new_cluster && !settings.auto_rejoin {
            return Outcome::Refuse(Refusal::NothingToForce);
        }
        let derived = settings.derived.as_ref();
        if let Some(cluster) = derived.and_then(|ids| ids.find_cluster(responses))
            && self.id_change_count < ID_CHANGE_COUNT_MAX
        {
            self.id_change_count += 1;
            return Outcome::Found(Founding::WithIds(cluster));
        }
        // An adopted, restored or recovered cluster has ids that the settings do not yield.
        if settings.role == Role::SoleFounder && self.listing.is_none() {
            self.listing = responses.find_listing(settings);
        }
        let started = derived.and_then(|ids| ids.find_etcd_member(responses)).map(Refusal::Started);
        let outcome = match started.or_else(|| self.listing.clone()) {
            _ if settings.auto_rejoin => self.local_data().next_step(reports),
            Some(refusal) => Outcome::Refuse(refusal),
            None => Outcome::Start,
        };
        let is_late = reports.iter().any(|it| !it.is_new_founder && it.cluster == settings.ids.0);
        let is_founding = if is_empty { !is_late } else { !self.has_found_cluster };
        let is_restoring = settings.has_restore || !responses.restoring.is_empty();
        match outcome {
            // An empty cluster would take the place of the data that a peer is about to adopt.
            Outcome::Start | Outcome::Wait(Missing::Cluster) if self.has_found_etcd_data => {
                Outcome::Wait(Missing::EtcdData)
            }
            Outcome::Start if is_founding && is_restoring => Outcome::Refuse(Refusal::Restoring),
            Outcome::Start if is_empty && !self.has_found_cluster && settings.has_restore_point => {
                Outcome::Refuse(Refusal::RestorePoint)
            }
            Outcome::Start if is_empty && is_late => Outcome::Found(Founding::Late),
            Outcome::Start if is_empty => Outcome::Found(Founding::New),
            outcome => outcome,
        }
    }

    /// Classifies the data directory for `auto-rejoin`.
    fn local_data(&self) -> LocalData {
        // A sole initial member cannot distinguish its first start from a lost disk while the
        // members that joined later are unreachable.
        let may_found = self.settings.role == Role::Founder
            && !self.settings.force_new_cluster
            && !self.has_found_cluster;
        let intact = |Status { member, provenance, .. }: &Status, is_removed| LocalData::Intact {
            member: *member,
            provenance: provenance.clone(),
            is_removed,
        };
        match &self.disk {
            DiskState::Empty if may_found => LocalData::Empty,
            DiskState::Damaged(found) if may_found => LocalData::Unusable(found.clone()),
            DiskState::Damaged(found) | DiskState::Rejected(found) => {
                LocalData::Lost(found.clone())
            }
            DiskState::Unused(cluster, member) => LocalData::Unused(*cluster, *member),
            DiskState::InUse(status) => intact(status, false),
            DiskState::Removed(status) => intact(status, true),
            _ => LocalData::Lost(Provenance::default()),
        }
    }
}
