//! Routes the replica's outputs to the peer transport, logs, status cache and metrics.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{ClusterId, Index, MemberId, MemberInfo, MemberRole, Position};
use kvraft_coord::ClusterIdentity;
use kvraft_kv::VERSION_MEMBER_DIRECTORY;
use kvraft_proto::etcdserverpb as pb;
use kvraft_raft::{Event, Membership};
use kvraft_replica::{
    ConnectionKind, Fatal, MemoryBudget, NotSent, PeerIdentity, VersionHold,
    policy::{PermissionGate, fairness::SchedulerOptions},
};
use kvraft_store::Identity;
use parking_lot::Mutex;

use crate::{
    config::ServerConfig,
    observe::{
        audit::AuditLog, command_log::CommandLog, logs::hex, metrics::Metrics, tracer::Tracer,
    },
    peers::{Introduction, PeerNet, Peers, SendError},
    runtime::{
        delegation::Delegation,
        driver::ServerStatus,
        flight::flush_flight_recorders,
        memory::MemoryMonitor,
        redirects::Redirects,
        scheduler::RequestScheduler,
        shared_gate::SharedGate,
        status_cache::{KnownMembers, StatusCache},
    },
};

/// Called once on a fatal error. Ends the process, or notifies a test.
pub type FatalHandler = Arc<dyn Fn(&Fatal) + Send + Sync>;

/// The IO side of one server, shared by the replica's threads and the API.
pub(crate) struct ServerEdge {
    pub(crate) status_cache: Arc<StatusCache>,
    pub(crate) gate: SharedGate,
    pub(crate) delegation: Delegation,
    pub(crate) redirects: Redirects,
    /// Whether this server has started with a root password, even one without effect.
    pub(crate) has_root_password: AtomicBool,
    /// The peer transport. It is set late, because it needs the driver, which needs this
    /// `ServerEdge`. Frames sent before then are dropped, which Raft tolerates.
    pub(crate) peers: OnceLock<PeerNet>,
    pub(crate) on_fatal: FatalHandler,
    pub(crate) tracer: Option<Arc<Tracer>>,
    pub(crate) command_log: Option<CommandLog>,
    pub(crate) metrics: Arc<Metrics>,
    /// Set before any request is served, if the audit log is enabled.
    pub(crate) audit: OnceLock<Arc<AuditLog>>,
    pub(crate) scheduler: RequestScheduler,
    pub(crate) memory: Arc<MemoryMonitor>,
    pub(crate) peer_buffers: crate::config::memory::PeerBuffers,
    pub(crate) auto_rejoin: bool,
    pub(crate) version_hold: VersionHold,
    pub(crate) request_timeout: Duration,
    /// The id of this server's data directory.
    pub(crate) directory: OnceLock<u64>,
    me: MemberId,
    cluster: ClusterId,
    data_dir: PathBuf,
    /// This server's configured name, which may be empty.
    name: String,
    /// The configured peer addresses of all members, including this one.
    configured: BTreeMap<MemberId, Vec<String>>,
    /// The configured peer addresses by member name. A member that joined later is found by name,
    /// because its id differs from the configured one.
    configured_names: BTreeMap<String, Vec<String>>,
    /// The members last logged as out of space.
    out_of_space: Mutex<Vec<MemberId>>,
    /// Serializes updates to the transport, so that the latest configuration is applied last.
    peers_update: Mutex<()>,
}

impl ServerEdge {
    pub(crate) fn new(
        config: &ServerConfig,
        version_hold: VersionHold,
        budget: MemoryBudget,
        tracer: Option<Arc<Tracer>>,
        on_fatal: FatalHandler,
    ) -> Self {
        let configured = config.members.iter().map(|it| (it.id, it.info().peer_addresses));
        let mut configured: BTreeMap<_, _> = configured.collect();
        let MemberInfo { name, peer_addresses: own, .. } = config.own_info();
        if !own.is_empty() {
            configured.insert(config.member, own);
        }
        let others = config.members.iter().filter(|it| it.id != config.member);
        let named = others.filter(|it| !it.name.is_empty());
        let metrics = Arc::new(Metrics::new(config));
        metrics.activity.limit_memory(budget);
        let gate = PermissionGate::new(config.election_timeout, config.request_time_max());
        Self {
            status_cache: Arc::default(),
            gate: SharedGate::new(gate),
            delegation: Delegation::new(),
            redirects: Redirects::default(),
            has_root_password: AtomicBool::new(false),
            peers: OnceLock::new(),
            on_fatal,
            tracer,
            command_log: config.options.log_commands.then(CommandLog::default),
            metrics,
            audit: OnceLock::new(),
            scheduler: RequestScheduler::new(SchedulerOptions {
                queued_size_bytes_max: config.limits.waiting_size_max(),
                overdue_after: config.request_time_max() / 7,
                ..SchedulerOptions::default()
            }),
            memory: Arc::new(MemoryMonitor::new(budget)),
            peer_buffers: config.limits.peer_buffers(budget),
            auto_rejoin: config.auto_rejoin,
            version_hold,
            request_timeout: config.request_time_max(),
            directory: OnceLock::new(),
            me: config.member,
            cluster: config.cluster,
            data_dir: config.data_dir.clone(),
            name,
            configured,
            configured_names: named.map(|it| (it.name.clone(), it.info().peer_addresses)).collect(),
            out_of_space: Mutex::default(),
            peers_update: Mutex::default(),
        }
    }

    /// Returns the peers to dial and their addresses: first those from the membership, then the
    /// configured ones.
    ///
    /// During a change, both old and new members are included. It is not yet known which will
    /// remain, and the eventual leader must be able to reach this server.
    pub(crate) fn peers_of(&self, known: &KnownMembers) -> Peers {
        let settled = known.settled();
        let memberships = [Some(known.in_force()), settled];
        let mut addresses = BTreeMap::<MemberId, Vec<String>>::from([(self.me, Vec::new())]);
        let mut names = BTreeMap::new();
        for members in memberships.into_iter().flatten().map(|membership| &membership.members) {
            for id in members.ids() {
                let candidates = addresses.entry(id).or_default();
                let Some(MemberInfo { name, peer_addresses, .. }) = members.info(id) else {
                    continue;
                };
                names.entry(id).or_insert(name);
                add_new(candidates, peer_addresses);
            }
        }
        for (id, candidates) in &mut addresses {
            let by_name = names.get(id).and_then(|name| self.configured_names.get(*name));
            add_new(candidates, self.configured.get(id).into_iter().chain(by_name).flatten());
        }
        Peers {
            addresses,
            settled: settled.map(|membership| membership.index),
            id_max: settled.map_or(MemberId::ZERO, |membership| membership.members.id_max()),
            introduction: self.introduction(known.committed()),
        }
    }

    /// The data that identifies this server's cluster, for handshakes. `stored` is the identity
    /// stored in the data directory.
    pub(crate) fn peer_identity(&self, stored: &Identity) -> PeerIdentity {
        let known = self.status_cache.members().borrow().clone();
        // Read the status first, so that the founding id is at least as recent.
        let status = self.status_cache.snapshot();
        let is_empty = status.raft.last == Position::ZERO;
        let (founding, directories) = self.status_cache.lineage();
        let members = &known.in_force().members;
        let mut identity = PeerIdentity::new(stored, members, is_empty, (founding, &directories));
        identity.is_current_leader = status.is_current_leader;
        let stored_name = members.info(self.me).map_or("", |info| &info.name);
        let is_renamed =
            !self.name.is_empty() && !stored_name.is_empty() && self.name != stored_name;
        // Another name and no configured peers suggest a copy of the data that is meant to run
        // alone.
        identity.is_standalone = is_renamed && self.configured.keys().all(|id| *id == self.me);
        identity.version = status.cluster_version;
        for (id, addresses) in self.peers_of(&known).addresses {
            identity.add_addresses(id, addresses);
        }
        identity
    }

    /// The data that identifies this server's cluster, for clients.
    pub(crate) fn cluster_identity(&self) -> ClusterIdentity {
        let (_, peers) = self.status_cache.lineage();
        let directories = peers.into_values().chain(self.directory.get().copied());
        // Every build that supports this version reports its identity.
        let is_exact = self.status_cache.snapshot().cluster_version >= VERSION_MEMBER_DIRECTORY;
        ClusterIdentity::new(self.cluster.0, directories, is_exact)
    }

    /// Builds the member list for a joining server that knows only peer addresses.
    pub(crate) fn introduction(&self, membership: &Membership) -> Introduction {
        let members = &membership.members;
        let member = |id| {
            let info = members.info(id).cloned().unwrap_or_default();
            pb::Member {
                id: id.0,
                name: info.name,
                peer_ur_ls: info.peer_addresses,
                client_ur_ls: info.client_addresses,
                is_learner: members.role(id) == Some(MemberRole::Learner),
            }
        };
        let header = pb::ResponseHeader { cluster_id: self.cluster.0, ..Default::default() };
        let members = members.ids().into_iter().map(member).collect();
        Introduction {
            index: membership.index,
            list: pb::MemberListResponse { header: Some(header), members },
        }
    }

    /// Passes the latest configuration to the transport.
    pub(crate) fn update_peers(&self) {
        let _guard = self.peers_update.lock();
        if let Some(peers) = self.peers.get() {
            let known = self.status_cache.members().borrow().clone();
            peers.set_peers(self.peers_of(&known));
        }
    }

    /// Handles a peer's claim that the configuration at `index` excludes this server. The claim may
    /// be false: the peer may belong to another cluster with the same name that was given one of
    /// this cluster's addresses.
    pub(crate) fn on_removal_claim(&self, peer: MemberId, index: Index) {
        let leader_known = self.status_cache.snapshot().raft.leader.is_some();
        if leader_known
            || disproves_removal(self.status_cache.members().borrow().settled(), self.me, index)
        {
            tracing::error!(
                peer = %hex(peer),
                %index,
                "ignored a peer's claim that this server was removed, because it is still a member \
                 here. If the cluster was recreated after losing a majority of its disks, stop the \
                 servers whose data you want to discard"
            );
        } else if self.status_cache.is_new_founder() {
            self.on_fatal(Fatal::FounderRemoved { member: self.me, peer, index });
        } else {
            self.on_fatal(Fatal::Removed { index });
        }
    }

    /// Logs when a member runs out of space, and when it recovers.
    fn log_disk_space(&self, out_of_space: &[MemberId]) {
        let mut logged = self.out_of_space.lock();
        if *logged == out_of_space {
            return;
        }
        for id in out_of_space.iter().filter(|id| !logged.contains(id)) {
            tracing::warn!(
                member = %hex(id),
                "member is low on disk space or over its quota; writes of values are rejected. Delete \
                 keys and compact, free disk space, or raise the quota"
            );
        }
        for id in logged.iter().filter(|id| !out_of_space.contains(id)) {
            tracing::info!(member = %hex(id), "member has enough space again");
        }
        *logged = out_of_space.to_vec();
    }

    /// Whether `id` is this server or a connected peer.
    pub(crate) fn reaches(&self, id: MemberId) -> bool {
        let connected = |peers: &PeerNet| peers.counts().get(&id).is_some_and(|it| it.connected);
        id == self.me || self.peers.get().is_some_and(connected)
    }

    /// Queues a frame for the next [`Self::flush_peers`]. The frame may be dropped; only an
    /// immediate drop returns an error.
    pub(crate) fn enqueue_for_peer(
        &self,
        to: MemberId,
        kind: ConnectionKind,
        frame: Bytes,
    ) -> Result<(), NotSent> {
        if self.command_log.is_some() {
            CommandLog::on_frame_sent(to, &frame);
        }
        let frame = match &self.tracer {
            Some(tracer) => tracer.on_frame_sent(to, frame),
            None => frame,
        };
        // The transport drops and counts frames that it cannot send. The replica tolerates lost
        // frames.
        let peers = self.peers.get().ok_or(NotSent::Closed)?;
        peers.enqueue(to, kind, frame).map_err(|error| match error {
            SendError::Closed | SendError::Stranger => NotSent::Closed,
            SendError::Full | SendError::TooLarge => NotSent::Full,
        })
    }

    /// Starts writing the queued frames, without blocking.
    pub(crate) fn flush_peers(&self) {
        if let Some(peers) = self.peers.get() {
            peers.flush();
        }
    }

    pub(crate) fn on_event(&self, event: &Event) {
        match event {
            Event::AdmissionAwaited { silent } => self.log_admission_wait(silent),
            _ => log_event(event),
        }
        // Only a handshake reveals a second cluster. A peer that has just started may have passed
        // its handshake before it knew its founding id, and would never repeat it.
        if let Event::StrangerMet { peer, .. } = event
            && let Some(peers) = self.peers.get()
        {
            peers.close_incoming(*peer);
        }
        if let Some(tracer) = &self.tracer {
            tracer.on_event(event);
        }
        if let Some(log) = &self.command_log {
            log.on_event(event);
        }
    }

    fn log_admission_wait(&self, silent: &[MemberId]) {
        let addresses = silent.iter().filter_map(|id| self.configured.get(id)).flatten();
        tracing::warn!(
            addresses = %addresses.cloned().collect::<Vec<_>>().join(", "),
            "data directory is new; waiting for members {} to confirm that they do not know this \
             member with a different one. Start them with the same member list: a new cluster \
             needs all initial members, or a majority with founds-with-majority. If the cluster \
             is not new, check that the right volume is mounted. If they were removed or lost, \
             remove this member too, and start it on an empty directory with --join instead of \
             --initial-cluster (with etcd's flags: --initial-cluster-state=existing); without a \
             quorum, see 'kvraft recover --help'. If they are running and the cluster has never \
             served a request, a volume was recreated during the first start: empty the data \
             directories of all initial members",
            silent.iter().map(hex).collect::<Vec<_>>().join(", ")
        );
    }

    /// Handles a membership configuration that took effect or was committed. The first `Core::turn`
    /// always calls this.
    pub(crate) fn on_members(&self, membership: &Membership) {
        let Membership { index, members, committed } = membership;
        tracing::info!(%index, committed, "membership is {:x}", members.as_ref());
        let is_removed = !membership.is_pending() && members.has_removed(self.me);
        if let Some(tracer) = &self.tracer {
            tracer.on_members(membership);
        }
        self.status_cache.set_members(membership, is_removed);
        self.update_peers();
    }

    /// Logs a fatal error and calls the [`FatalHandler`], which ends the process. With
    /// `auto-rejoin`, the handler may instead stop only this server, which then rejoins as a new
    /// member.
    pub(crate) fn on_fatal(&self, fatal: Fatal) {
        match &fatal {
            Fatal::Removed { .. } if self.auto_rejoin => tracing::warn!("{fatal}; stopping"),
            _ if self.auto_rejoin && fatal.needs_new_member() => tracing::warn!(
                "the data directory lacks data that this member once had; stopping to rejoin as a \
                 new member. If a volume is only unmounted, mount it and restart this server"
            ),
            Fatal::Removed { .. } => tracing::warn!(
                "{fatal}; exiting. Its id is never reused, and its data directory can be deleted. To \
                 add this server again, start it on an empty directory with --join instead of \
                 --initial-cluster (with etcd's flags: --initial-cluster-state=existing)"
            ),
            Fatal::TableDiscarded => tracing::warn!("{fatal}; stopping"),
            Fatal::RecordLost(_) => tracing::error!(
                "fatal error: {fatal}: 'kvraft export salvaged.db --data-dir {} --salvage'",
                self.data_dir.display()
            ),
            _ => tracing::error!("fatal error: {fatal}"),
        }
        // A removed leader's last frames transfer its leadership.
        self.flush_peers();
        flush_flight_recorders();
        if let Some(audit) = self.audit.get() {
            audit.flush();
        }
        (self.on_fatal)(&fatal);
    }

    /// Publishes the core's status. Called after each `Core::turn`.
    pub(crate) fn on_status(&self, status: ServerStatus) {
        self.log_disk_space(&status.out_of_space);
        self.metrics.on_leader(status.raft.leader);
        self.metrics.integrity.count_restored(&status.raft);
        self.status_cache.publish(status);
    }
}

/// Appends the addresses that are not in `known` yet.
fn add_new<'a>(known: &mut Vec<String>, more: impl IntoIterator<Item = &'a String>) {
    for address in more {
        if !known.contains(address) {
            known.push(address.clone());
        }
    }
}

/// Whether `settled` contains `me` and has a log index of at least `index`. `settled` is the latest
/// committed configuration with no change in progress. A true result proves that `me` was not
/// removed at or before `index`, because ids are never reused.
fn disproves_removal(settled: Option<&Membership>, me: MemberId, index: Index) -> bool {
    settled.is_some_and(|known| index <= known.index && known.members.contains(me))
}

/// Logs leadership changes at info level, signs of damage as warnings, and details at debug level.
fn log_event(event: &Event) {
    match event {
        Event::BecameLeader { term } => tracing::info!(%term, "became leader"),
        Event::BecameFollower { term, leader: Some(leader) } => {
            tracing::info!(%term, leader = %hex(leader), "became follower");
        }
        Event::BecameFollower { term, leader: None } => {
            tracing::info!(%term, "became follower; leader unknown");
        }
        Event::BecameCandidate { term } => tracing::info!(%term, "became candidate"),
        Event::QuorumLost { term } => tracing::warn!(%term, "lost contact with the quorum"),
        Event::SnapshotNeeded { peer, next } => {
            tracing::info!(peer = %hex(peer), %next, "follower needs a snapshot");
        }
        Event::SnapshotInstalled { position } => {
            tracing::info!(%position, "installed a snapshot");
        }
        Event::LogTruncated { first, .. } => {
            tracing::info!(%first, "truncated log entries that conflict with the leader");
        }
        Event::FollowerRegressed { peer, matched, last } => {
            tracing::warn!(
                peer = %hex(peer), %matched, %last, "follower has lost entries that it acknowledged"
            );
        }
        Event::LogRepaired { durable } => {
            tracing::info!(%durable, "log repaired; voting again");
        }
        Event::LogPadded { peer, first, last } => tracing::warn!(
            peer = %hex(peer), %first, %last,
            "appended no-ops, so that a follower that lost uncommitted entries can vote again"
        ),
        Event::BecamePreCandidate { term } => {
            tracing::debug!(%term, "became pre-candidate");
        }
        Event::VoteGranted { term, candidate } => {
            tracing::debug!(%term, candidate = %hex(candidate), "granted vote");
        }
        Event::CommitAdvanced { commit } => tracing::debug!(%commit, "committed"),
        Event::LearnerPromoted { id } => {
            tracing::info!(member = %hex(id), "promoting a learner that has caught up");
        }
        Event::DiskHangs { term } => {
            tracing::warn!(%term, "disk is stalled; giving up leadership");
        }
        Event::Dismissed { term } => tracing::info!(%term, "stepped down; no longer a voter"),
        Event::TransferBegun { to } => tracing::info!(to = %hex(to), "transferring leadership"),
        Event::HigherPriorityFound { peer, priority } => {
            tracing::info!(peer = %hex(peer), priority, "a voter has a higher leader priority");
        }
        Event::TransferDone { to } => tracing::info!(to = %hex(to), "transferred leadership"),
        Event::TransferFailed { to } => {
            tracing::warn!(to = %hex(to), "leadership transfer failed");
        }
        Event::Admitted => tracing::info!(
            "joined the cluster; no peer knows this member with a different data directory"
        ),
        Event::StrangerMet { peer, is_other_state } => log_foreign_peer(*peer, *is_other_state),
        // `ServerEdge` logs configuration changes, and the wait for admission.
        Event::ConflictFound { .. }
        | Event::AdmissionAwaited { .. }
        | Event::MembersChanged { .. }
        | Event::MembersCommitted { .. }
        | Event::AppendLost { .. }
        | Event::Ignored { .. } => tracing::debug!("{event:?}"),
    }
}

fn log_foreign_peer(peer: MemberId, is_other_state: bool) {
    let why = if is_other_state {
        "its data has a different founding id: the cluster was recreated after losing a majority \
         of its disks. Stop the servers whose data you want to discard, and rejoin them with empty \
         directories"
    } else {
        "one of the two servers knows the other with a different data directory"
    };
    tracing::error!(peer = %hex(peer), "ignoring peer: {why}");
}

#[cfg(test)]
mod tests;
