//! `auto-rejoin`: gives a server that has lost its data a new member id.
//!
//! [`LocalData::next_step`] decides. This module queries the peers, sends the requests, and
//! restarts the server within its process.
//!
//! Invariants:
//! - a server with intact data keeps running until its member is known to be removed, since the
//!   quorum may need it;
//! - the data directory is unchanged until the leader has committed the replacement, or the peers
//!   have shown that the cluster was never founded;
//! - a sole initial member never founds a cluster, since it cannot distinguish its first start from
//!   a lost disk while the members that joined later are unreachable.

mod old_data;
mod reclaim;
mod waiting;

use std::{
    collections::BTreeSet,
    future::pending,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use kvraft_base::{ClusterId, MemberId, Members, Position, limits::MEMBER_ADDRESSES_MAX};
use kvraft_proto::etcdserverpb::{Member, MemberListResponse};
use kvraft_replica::{
    Fatal,
    policy::{
        LocalData, PeerReport, Provenance, Reclaimer, RejoinStep, is_quorum_responding,
        share_address,
    },
};
use tokio::{sync::watch, time};

pub use self::old_data::REPLACED_DIRECTORY;
use self::{
    old_data::{Fingerprint, failure, read_provenance, set_aside},
    waiting::{Obstacle, Waiting},
};
use super::{
    founder::Founder,
    server::{Server, check_start, exit_process, read_identity},
};
use crate::{
    config::{
        ConfigFile, IdSalt, JoinInfo, MemberConfig, ServerConfig, ServerOptions, strip_http_scheme,
        unsalted_cluster_id,
    },
    observe::logs::hex,
    peers::{Description, Introduction, PeerTls, Replaced, request_replacement, try_describe},
    runtime::start_error::StartError,
};

/// The pause between two attempts of a server that is waiting to rejoin.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The interval at which a running server without a leader checks whether it was replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which an unchanged reason for waiting is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// Extra time for the round trip, added to the request timeout of a request to replace a member.
const ROUND_TRIP_TIME_MAX: Duration = Duration::from_secs(2);

/// The reason why a running server must stop, from [`Rejoiner::monitor`].
#[derive(Debug)]
pub struct DataLoss(Stage);

#[derive(Debug)]
enum Stage {
    /// A peer has rejected the directory.
    Lost,
    /// The member was removed, and has not been replaced yet.
    Removed(LocalData),
    Replaced(Replaced, Fingerprint),
}

/// A fatal error from which the server can recover by rejoining under a new member id.
#[derive(Clone, Copy, Debug)]
enum Rejection {
    /// The directory lacks data that the member once had.
    Lost,
    Removed,
}

/// Starts a server with `auto-rejoin`, and replaces its member whenever its data is lost.
#[derive(Debug)]
pub struct Rejoiner {
    /// The options of every server that [`Self::start`] starts.
    pub options: ServerOptions,
    /// This server's configured name; may be empty.
    name: String,
    expected_cluster: ExpectedCluster,
    /// The peer addresses by which the cluster may list this server.
    own: Vec<String>,
    /// Other servers' peer addresses from the settings and the data directory.
    configured: BTreeSet<String>,
    /// Additional peer addresses, learned from the latest member lists.
    discovered: BTreeSet<String>,
    /// Whether the settings alone suffice to find the cluster.
    has_peer_settings: bool,
    founder_role: FounderRole,
    tls: Option<Arc<PeerTls>>,
    request_timeout: Duration,
    reclaimer: Reclaimer,
    /// The origin of the times that `reclaimer` receives.
    created_at: Instant,
    /// Receives a `Rejection` when the most recently started server hits such a fatal error.
    rejection: watch::Receiver<Option<Rejection>>,
}

/// This server's part in founding its cluster, according to its settings and its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FounderRole {
    /// The server joins a running cluster.
    Joiner,
    /// The server is the only initial member.
    Sole,
    /// The server is one of several initial members.
    OneOfSeveral,
}

/// The result of querying all known peers once.
struct Responses {
    /// The addresses that have responded, and their member lists.
    peers: Vec<(String, Introduction)>,
    /// One report for each element of `peers`.
    reports: Vec<PeerReport>,
    /// The addresses that have not responded.
    silent: Vec<String>,
}

/// The ids of the clusters that the settings allow this server to join.
#[derive(Clone, Copy, Debug)]
enum ExpectedCluster {
    Any,
    Id(ClusterId),
    /// Any id that is derived from the cluster token and an [`IdSalt`]. Holds the unsalted id.
    OfToken(u64),
}

impl ExpectedCluster {
    /// Checks the id of the cluster in which the peer at `address` lists this server.
    fn check(self, listed: ClusterId, address: &str) -> Result<(), NotReplaced> {
        match self {
            Self::Id(stated) if stated != listed => Err(NotReplaced::Refused(format!(
                "the settings specify cluster {stated:x}, but {address} lists this server in \
                 cluster {listed:x}. Correct the cluster id or the peer addresses"
            ))),
            Self::OfToken(id) if IdSalt::between(id, listed.0).is_none() => {
                Err(NotReplaced::Refused(format!(
                    "cluster token mismatch: {address} lists this server in cluster {listed:x}, \
                     whose id is not derived from the configured token. Correct the token or the \
                     peer addresses. If that cluster was restored or recovered, add --cluster-id \
                     0x{listed:x}"
                )))
            }
            Self::Any | Self::Id(_) | Self::OfToken(_) => Ok(()),
        }
    }
}

/// The result of one attempt that did not end in a replacement.
enum NotReplaced {
    Unnecessary,
    RemovedByOperator,
    /// The cluster is not founded yet. Holds this server's initial member id and a peer's response.
    Unfounded(MemberId, Introduction),
    /// The data or the settings are those of another cluster.
    Refused(String),
    Waiting(String),
}

impl Rejoiner {
    /// Creates a `Rejoiner` for the server that `config` describes. `file` holds the unresolved
    /// settings.
    #[must_use]
    pub fn new(file: &ConfigFile, config: &ServerConfig) -> Self {
        let info = config.own_info();
        let is_own =
            |id, name: &str| id == Some(config.member.0) || file.name.as_deref() == Some(name);
        let listed = file.members.iter().filter(|member| is_own(member.id, &member.name));
        let listed = listed.flat_map(|own| own.peer.split(',')).map(|it| it.trim().to_owned());
        let mut own: Vec<_> = info.peer_addresses.into_iter().chain(listed).collect();
        // Drop wildcard addresses: any server may list one, so they do not identify this server.
        own.retain(|address| !address.starts_with("0.0.0.0:") && !address.starts_with("[::]:"));
        own.dedup();
        own.truncate(MEMBER_ADDRESSES_MAX);
        let stated = file.cluster.filter(|_| Founder::new(file).is_none()).map(ClusterId);
        let stored = read_identity(&config.data_dir).ok().flatten();
        let founder_count = match &stored {
            _ if !file.join.is_empty() => 0,
            Some(stored) => stored.founding_members().map_or(0, |it| it.voters().len()),
            None => config.members.len(),
        };
        let mut rejoiner = Self {
            options: ServerOptions::default(),
            name: info.name,
            expected_cluster: stated.map_or(ExpectedCluster::Any, ExpectedCluster::Id),
            own,
            configured: BTreeSet::new(),
            discovered: BTreeSet::new(),
            has_peer_settings: false,
            founder_role: match founder_count {
                0 => FounderRole::Joiner,
                1 => FounderRole::Sole,
                _ => FounderRole::OneOfSeveral,
            },
            tls: None,
            request_timeout: config.request_time_max() + ROUND_TRIP_TIME_MAX,
            reclaimer: Reclaimer::default(),
            created_at: Instant::now(),
            rejection: watch::channel(None).1,
        };
        let others = config.members.iter().filter(|member| member.id != config.member);
        rejoiner.add_peers(others.flat_map(|member| member.info().peer_addresses));
        rejoiner.add_peers(file.join_peers.iter().cloned());
        rejoiner.has_peer_settings = !rejoiner.configured.is_empty() || !file.join.is_empty();
        if let Some(stored) = stored {
            rejoiner.add_peers(addresses_except(&stored.members, stored.member));
        }
        rejoiner
    }

    /// Refuses to join a cluster whose id does not match the cluster id or token in `file`. Call
    /// this if the next start will compare them with the id in the data directory.
    pub fn require_configured_cluster(&mut self, file: &ConfigFile) {
        self.expected_cluster = match (file.cluster, &file.cluster_token) {
            (Some(id), _) => ExpectedCluster::Id(ClusterId(id)),
            (None, Some(_)) => ExpectedCluster::OfToken(unsalted_cluster_id(file)),
            (None, None) => ExpectedCluster::Any,
        };
    }

    /// Whether the settings name another server, through which a server with an empty data
    /// directory can find its cluster.
    #[must_use]
    pub fn has_peer_settings(&self) -> bool {
        self.has_peer_settings
    }

    /// Adds peer addresses of the cluster's other servers.
    pub fn add_peers(&mut self, addresses: impl IntoIterator<Item = String>) {
        let addresses = self.others(addresses);
        self.configured.extend(addresses);
    }

    fn others(&self, addresses: impl IntoIterator<Item = String>) -> BTreeSet<String> {
        let bare = addresses.into_iter().map(|address| strip_http_scheme(&address).to_owned());
        bare.filter(|address| !self.own.contains(address)).collect()
    }

    /// Starts the server. If its data directory is unusable, or is empty although the cluster
    /// exists, first waits until its member is replaced, and updates the ids in `config`.
    ///
    /// # Errors
    /// [`StartError`], as for [`Server::start`].
    pub async fn start(&mut self, config: &mut ServerConfig) -> Result<Server, StartError> {
        if !self.has_peer_settings {
            tracing::warn!(
                "auto-rejoin cannot replace a lost disk, because the settings name no other \
                 server; set `join-peers`"
            );
        }
        let may_found = config.join.is_none() && self.founder_role == FounderRole::OneOfSeveral;
        let unusable = if may_found { LocalData::Unusable } else { LocalData::Lost };
        if config.join.is_none() && matches!(read_identity(&config.data_dir), Ok(None)) {
            let classify = |found: Provenance| {
                if may_found && !found.has_data { LocalData::Empty } else { unusable(found) }
            };
            self.recover_from(classify, config).await?;
        }
        match self.start_server(config).await {
            Err(error) if error.is_data_unusable() && !self.configured.is_empty() => {
                tracing::error!(%error, "data directory is unusable; trying to rejoin the cluster");
                self.recover_from(unusable, config).await?;
                self.start_server(config).await
            }
            started => started,
        }
    }

    /// Waits until the member at this server's address is replaced, and prepares `config` and the
    /// data directory for the new one. The server must not be running.
    ///
    /// # Errors
    /// [`StartError`] if the settings or the data directory cannot be used.
    pub async fn replace(&mut self, config: &mut ServerConfig) -> Result<(), StartError> {
        self.recover_from(LocalData::Lost, config).await.map(drop)
    }

    /// Waits until `server` must be stopped and passed to [`Self::recover`]. It is safe to cancel.
    pub async fn monitor(&mut self, server: &Server, config: &ServerConfig) -> DataLoss {
        let mut rejection = self.rejection.clone();
        let rejected = async {
            let found = rejection.wait_for(Option::is_some).await.ok().and_then(|it| *it);
            let Some(rejection) = found else { return pending().await };
            rejection
        };
        let status_cache = &server.edge().status_cache;
        let volume = Fingerprint::of(&config.data_dir);
        let intact = |is_removed| {
            let (founding, directories) = status_cache.lineage();
            let has_data = status_cache.snapshot().raft.last != Position::ZERO;
            let cluster = Some(config.cluster);
            let provenance = Provenance { cluster, founding, directories, has_data };
            LocalData::Intact { member: config.member, provenance, is_removed }
        };
        let peers =
            || addresses_except(&status_cache.snapshot().raft.membership.members, config.member);
        // While there is no leader, poll the peers to learn whether this member was replaced. If
        // all their ids have changed, they refuse this server's connections, and so cannot report
        // that.
        let replaced = async {
            let mut logged = None;
            loop {
                self.discovered.extend(self.others(peers()));
                self.wait_and_reclaim(CHECK_INTERVAL, config, || status_cache.has_leader()).await;
                if status_cache.has_leader() {
                    continue;
                }
                match self.attempt(&mut intact(false)).await {
                    Ok(replaced) => return replaced,
                    Err(NotReplaced::Refused(reason)) if logged.as_ref() != Some(&reason) => {
                        tracing::error!(%reason, "cannot rejoin with this data directory");
                        logged = Some(reason);
                    }
                    Err(_) => {}
                }
            }
        };
        let stage = tokio::select! {
            replaced = replaced => Stage::Replaced(replaced, volume),
            rejection = rejected => match rejection {
                Rejection::Lost => Stage::Lost,
                Rejection::Removed => Stage::Removed(intact(true)),
            },
        };
        self.discovered.extend(self.others(peers()));
        DataLoss(stage)
    }

    /// Prepares `config` and the data directory for a new member, after the server has stopped.
    /// Returns false if an operator has removed this server, which must then not start again.
    ///
    /// # Errors
    /// [`StartError`] if the settings or the data directory cannot be used.
    pub async fn recover(
        &mut self,
        loss: DataLoss,
        config: &mut ServerConfig,
    ) -> Result<bool, StartError> {
        match loss.0 {
            Stage::Lost => self.recover_from(LocalData::Lost, config).await,
            Stage::Removed(data) => self.recover_from(|_| data, config).await,
            Stage::Replaced(replaced, volume) => {
                self.adopt(&replaced, volume, config).await.map(|()| true)
            }
        }
    }

    async fn start_server(&mut self, config: &ServerConfig) -> Result<Server, StartError> {
        self.load_tls(config)?;
        let (sender, receiver) = watch::channel(None);
        self.rejection = receiver;
        let on_fatal = move |fatal: &Fatal| match fatal {
            _ if !fatal.needs_new_member() => exit_process(fatal),
            Fatal::Removed { .. } => _ = sender.send_replace(Some(Rejection::Removed)),
            _ => _ = sender.send_replace(Some(Rejection::Lost)),
        };
        Server::start_with_options(config.clone(), &self.options, Some(Arc::new(on_fatal))).await
    }

    fn load_tls(&mut self, config: &ServerConfig) -> Result<(), StartError> {
        if self.tls.is_none() && config.peer_tls.is_server_secure() {
            let failed = |error| StartError::Tls { role: "peers", error };
            self.tls = Some(Arc::new(PeerTls::new(&config.peer_tls).map_err(failed)?));
        }
        Ok(())
    }

    /// Replaces this server's member if that is due. `classify` receives the ids that are readable
    /// in the data directory.
    async fn recover_from(
        &mut self,
        classify: impl FnOnce(Provenance) -> LocalData,
        config: &mut ServerConfig,
    ) -> Result<bool, StartError> {
        self.load_tls(config)?;
        // Check first that the server can start. One that cannot would otherwise change the
        // membership again at each restart.
        check_start(config).await?;
        let (volume, data_dir) = (Fingerprint::of(&config.data_dir), config.data_dir.clone());
        let mut data = classify(blocking(move || read_provenance(&data_dir)).await?);
        let mut logged: Option<(String, Instant)> = None;
        loop {
            let reason = match self.attempt(&mut data).await {
                Ok(replaced) => return self.adopt(&replaced, volume, config).await.map(|()| true),
                Err(NotReplaced::Refused(reason)) => {
                    return Err(failure("rejoin with", &config.data_dir, &reason).into());
                }
                Err(NotReplaced::Unnecessary) => return Ok(true),
                Err(NotReplaced::Unfounded(member, Introduction { list, .. })) => {
                    clear_directory(config, volume).await?;
                    take_initial_members(config, member, &list);
                    tracing::warn!("the cluster was never founded; starting as an initial member");
                    return Ok(true);
                }
                Err(NotReplaced::RemovedByOperator) => {
                    tracing::warn!(
                        "this server was removed from the cluster, and no member has its address; \
                         exiting. Its data directory can be deleted"
                    );
                    return Ok(false);
                }
                Err(NotReplaced::Waiting(reason)) => reason,
            };
            let is_repeated = |(last, at): &(String, Instant)| {
                *last == reason && at.elapsed() < REMINDER_INTERVAL
            };
            if !logged.as_ref().is_some_and(is_repeated) {
                tracing::warn!(%reason, "cannot rejoin the cluster yet; retrying");
                logged = Some((reason, Instant::now()));
            }
            time::sleep(RETRY_INTERVAL).await;
            volume.check(&config.data_dir)?;
        }
    }

    /// Queries all known peers once, and requests a replacement if one is due.
    async fn attempt(&mut self, data: &mut LocalData) -> Result<Replaced, NotReplaced> {
        let responses = self.query_peers().await;
        let Responses { peers, reports, .. } = &responses;
        data.observe(reports);
        let targets = match data.next_step(reports) {
            RejoinStep::Replace(targets) => targets,
            RejoinStep::Run => return Err(NotReplaced::Unnecessary),
            RejoinStep::Exit => return Err(NotReplaced::RemovedByOperator),
            RejoinStep::Refuse(foreign) => {
                return Err(NotReplaced::Refused(format!(
                    "{foreign}, so auto-rejoin does not replace it. Mount this server's own \
                     volume, or empty the directory if its data is not needed"
                )));
            }
            RejoinStep::StartOver(at, member) => {
                let (address, introduction) = &peers[at];
                self.expected_cluster.check(reports[at].cluster, address)?;
                return Err(NotReplaced::Unfounded(member, introduction.clone()));
            }
            RejoinStep::Wait(missing) => {
                return Err(self.waiting(&Obstacle::Missing(missing), &responses));
            }
        };
        let mut reasons = Vec::new();
        for (at, member) in targets {
            let (address, ids) = (&peers[at].0, (reports[at].cluster, member));
            self.expected_cluster.check(ids.0, address)?;
            let (tls, timeout) = (self.tls.as_deref(), self.request_timeout);
            match request_replacement(address, tls, ids, &self.own, timeout).await {
                Ok(replaced) => return Ok(replaced),
                Err(reason) => reasons.push(format!("{address}: {reason}")),
            }
        }
        Err(self.waiting(&Obstacle::Rejections(reasons), &responses))
    }

    fn waiting(&self, obstacle: &Obstacle, responses: &Responses) -> NotReplaced {
        let waiting = Waiting {
            obstacle,
            responded: responses.peers.iter().map(|(address, _)| address.as_str()).collect(),
            silent: &responses.silent,
            is_quorum_responding: is_quorum_responding(&responses.reports),
            own_addresses: &self.own,
            is_sole_founder: self.founder_role == FounderRole::Sole,
        };
        NotReplaced::Waiting(waiting.to_string())
    }

    async fn query_peers(&mut self) -> Responses {
        let tls = self.tls.as_deref();
        let mut silent: Vec<_> = self.configured.union(&self.discovered).cloned().collect();
        let queries = silent.iter().map(|address| async move {
            Some((address.clone(), try_describe(address, MemberId::ZERO, tls).await?))
        });
        let responses: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
        if !responses.is_empty() {
            let members = responses.iter().flat_map(|(_, peer)| &peer.introduction.list.members);
            self.discovered = self.others(members.flat_map(|member| member.peer_ur_ls.clone()));
        }
        silent.retain(|address| responses.iter().all(|(responder, _)| responder != address));
        let reports = responses.iter().map(|(_, peer)| self.report_of(peer)).collect();
        let peers = responses.into_iter().map(|(address, peer)| (address, peer.introduction));
        Responses { peers: peers.collect(), reports, silent }
    }

    fn report_of(&self, peer: &Description) -> PeerReport {
        let members = &peer.introduction.list.members;
        let is_own = |member: &&Member| {
            share_address(&member.peer_ur_ls, &self.own)
                && (self.name.is_empty() || member.name.is_empty() || member.name == self.name)
        };
        PeerReport {
            member: peer.identity.member,
            cluster: peer.cluster,
            founding: peer.identity.founding,
            directories: peer.identity.directories.clone(),
            is_new_founder: peer.identity.is_founder && peer.identity.is_empty,
            is_current_leader: peer.identity.is_current_leader,
            members: members.iter().map(|member| MemberId(member.id)).collect(),
            voters: members.iter().filter(|it| !it.is_learner).map(|it| MemberId(it.id)).collect(),
            own_member: members.iter().find(is_own).map(|member| MemberId(member.id)),
        }
    }

    /// Sets the old data aside, and gives `config` the new member's ids.
    async fn adopt(
        &mut self,
        replaced: &Replaced,
        volume: Fingerprint,
        config: &mut ServerConfig,
    ) -> Result<(), StartError> {
        let (member, list) = (replaced.member, &replaced.introduction.list);
        let join = JoinInfo::from_list(&list.members)?;
        clear_directory(config, volume).await?;
        let old = config.member;
        config.members.retain(|listed| listed.id == old || listed.id != member);
        config.members.iter_mut().filter(|own| own.id == old).for_each(|own| own.id = member);
        config.cluster = list.header.map_or(config.cluster, |header| ClusterId(header.cluster_id));
        (config.member, config.join) = (member, Some(join));
        // On a full disk, the new member could not even start. A quorum has just committed the
        // replacement.
        self.reclaimer = Reclaimer::default();
        self.reclaim_space(config, || true).await;
        tracing::info!(member = %hex(member), "rejoining the cluster as a new member");
        Ok(())
    }
}

/// Moves the old member's files out of the way.
async fn clear_directory(config: &ServerConfig, volume: Fingerprint) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    if blocking(move || set_aside(&data_dir, volume)).await? {
        tracing::warn!(
            path = %config.data_dir.join(REPLACED_DIRECTORY).display(),
            "moved the old data aside; delete it once this server is a voter again"
        );
    }
    Ok(())
}

/// Gives `config` the ids and members of a cluster that is not founded yet. The settings may lack
/// them, because they were resolved for a directory with data.
fn take_initial_members(config: &mut ServerConfig, member: MemberId, list: &MemberListResponse) {
    let joined = |urls: &[String]| {
        urls.iter().map(|url| strip_http_scheme(url)).collect::<Vec<_>>().join(",")
    };
    let own = config.members.iter().find(|it| it.id == config.member).cloned();
    let convert = |listed: &Member| match &own {
        Some(own) if listed.id == member.0 => MemberConfig { id: member, ..own.clone() },
        _ => MemberConfig {
            id: MemberId(listed.id),
            name: listed.name.clone(),
            peer: joined(&listed.peer_ur_ls),
            client: joined(&listed.client_ur_ls),
        },
    };
    config.members = list.members.iter().map(convert).collect();
    config.cluster = list.header.map_or(config.cluster, |header| ClusterId(header.cluster_id));
    config.member = member;
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(work).await;
    result.expect("file operations return an error instead of panicking")
}

fn addresses_except(members: &Members, own: MemberId) -> Vec<String> {
    let others = members.ids().into_iter().filter(|id| *id != own);
    others.filter_map(|id| members.info(id)).flat_map(|it| it.peer_addresses.clone()).collect()
}
