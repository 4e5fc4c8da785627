//! Carries out the decisions of [`Startup`]: reads the disk, queries the peers, and starts and
//! restarts the server within its process.

mod admission;
mod adopt;
mod calls;
mod directory;
mod founder;
mod monitor;
mod queries;
mod reclaim;
mod replace;
mod restore;
mod restore_job;
mod revision;
mod waiting;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use kvraft_base::ClusterId;
use kvraft_replica::{
    Fatal,
    startup::{
        Applicant, DiskState, ExpectedCluster, Founding, Outcome, Query, Reclaimer, Refusal,
        Responses, Role, Settings, Startup, identifying_addresses,
    },
};
use tokio::{sync::watch, time};

pub use self::{
    admission::AdmissionError,
    calls::Calls,
    monitor::Restart,
    restore_job::{BackupReader, RestoreJob},
    revision::choose_start_revision,
};
use self::{
    adopt::Adopter,
    founder::Founder,
    monitor::{Cause, Stop},
    queries::Queries,
    replace::Replacement,
    waiting::{Obstacle, WaitLog},
};
use super::{
    root_password,
    server::{Server, check_layout, check_start, exit_process, read_identity},
};
use crate::{
    config::{ConfigFile, ServerConfig, unsalted_cluster_id},
    disk::{layout, old_data::Fingerprint, pending_root::PendingRoot, refusal},
    runtime::{edge::FatalHandler, start_error::StartError},
};

/// The beginning of the warning that a server logs when it founds a cluster without a password.
pub const FOUNDING_WARNING: &str = "founding a new, empty cluster without authentication";

/// The pause between two attempts of a server that is waiting.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Starts a server on whatever its data directory holds, and restarts it when its ids must change
/// or it has discarded its table.
///
/// Call [`Self::start`], and [`Self::monitor`] while the server runs. If that returns, stop the
/// server, call [`Self::resume`], and start again. A server that joins a cluster needs
/// [`ServerConfig::join`] first. `kvraft-bootstrap` does all of this.
#[derive(Debug)]
pub struct Starter {
    /// Its ids change only while no server runs.
    config: ServerConfig,
    startup: Startup,
    applicant: Applicant,
    founder: Option<Founder>,
    queries: Queries,
    /// Whether the settings alone suffice to find the cluster.
    has_peer_settings: bool,
    /// Whether a new data directory gets the member layout.
    creates_member_directory: bool,
    reclaimer: Reclaimer,
    /// The origin of the times that `reclaimer` receives.
    created_at: Instant,
    /// Receives a value when the most recently started server must restart.
    stop: watch::Receiver<Option<Stop>>,
}

/// The result of carrying out one outcome.
enum Step {
    Ready,
    /// An operator has removed this server.
    Removed,
    DecideAgain,
    Wait(Obstacle),
}

impl Starter {
    /// Creates a `Starter` for the server that `config` describes. `file` holds the unresolved
    /// settings.
    #[must_use]
    pub fn new(file: &ConfigFile, config: ServerConfig) -> Self {
        let is_own =
            |id, name: &str| id == Some(config.member.0) || file.name.as_deref() == Some(name);
        let listed = file.members.iter().filter(|member| is_own(member.id, &member.name));
        let listed = listed.flat_map(|own| own.peer.split(',')).map(|it| it.trim().to_owned());
        let info = config.own_info();
        let addresses =
            identifying_addresses(info.peer_addresses.into_iter().chain(listed).collect());
        let mut queries = Queries::new(addresses.clone());
        let others = config.members.iter().filter(|member| member.id != config.member);
        queries.add(others.flat_map(|member| member.info().peer_addresses));
        queries.add(file.join_peers.clone());
        let is_joining = !file.join.is_empty();
        let has_peer_settings = is_joining || queries.has_peers();
        let founder_count = match read_identity(&config.data_dir) {
            Ok(Some(stored)) => {
                queries.add_members(&stored.members, stored.member);
                stored.founding_members().map_or(0, |members| members.voters().len())
            }
            _ => config.members.len(),
        };
        let role = if is_joining { Role::Joiner } else { Role::of(founder_count) };
        let mut settings = Settings { name: info.name, addresses, role, ..Settings::default() };
        settings.auto_rejoin = config.auto_rejoin;
        let founder = Founder::new(file);
        // Without a `Founder`, the configured cluster id is not a derived one, so it must match
        // exactly.
        if founder.is_none()
            && let Some(stated) = file.cluster
        {
            settings.expected = ExpectedCluster::Id(ClusterId(stated));
        }
        Self {
            config,
            startup: Startup::new(settings, DiskState::Stored),
            applicant: admission::applicant(file),
            founder,
            queries,
            has_peer_settings,
            creates_member_directory: false,
            reclaimer: Reclaimer::default(),
            created_at: Instant::now(),
            stop: watch::channel(None).1,
        }
    }

    /// Refuses to rejoin a cluster whose id does not match the cluster id or token in `file`. Call
    /// this if the next start will compare them with the id in the data directory.
    pub fn require_configured_cluster(&mut self, file: &ConfigFile) {
        self.startup.settings.expected = match (file.cluster, &file.cluster_token) {
            (Some(id), _) => ExpectedCluster::Id(ClusterId(id)),
            (None, Some(_)) => ExpectedCluster::OfToken(ClusterId(unsalted_cluster_id(file))),
            (None, None) => ExpectedCluster::Any,
        };
    }

    /// The configuration, with the current ids.
    #[must_use]
    pub fn config(&self) -> &ServerConfig {
        &self.config
    }

    /// Whether the settings name another server, through which a server with an empty data
    /// directory can find its cluster.
    #[must_use]
    pub fn has_peer_settings(&self) -> bool {
        self.has_peer_settings
    }

    /// Adds peer addresses of the cluster's other servers.
    pub fn add_peers(&mut self, addresses: impl IntoIterator<Item = String>) {
        self.queries.add(addresses);
    }

    /// Starts the server. This may wait for other servers indefinitely, and may change the ids. If
    /// it is cancelled, the data directory is left as after a crash.
    ///
    /// # Errors
    /// [`StartError`], also if the server must not start on its data.
    pub async fn start(&mut self) -> Result<Server, StartError> {
        self.configure()?;
        let auto_rejoin = self.startup.settings.auto_rejoin;
        if auto_rejoin && !self.has_peer_settings {
            tracing::warn!(
                "auto-rejoin cannot replace a lost disk, because the settings name no other \
                 server; set `join-peers` (with etcd's flags: list them in --initial-cluster)"
            );
        }
        crate::observe::audit::check(&self.config.options)?;
        // The directory may have changed since the caller's check, especially before a restart.
        check_layout(&self.config.data_dir, &self.config.options)?;
        // Before any wait, because the next start may lack the password.
        root_password::prepare(&self.config).await?;
        if layout::holds_etcd_data(&self.config.data_dir) {
            self.config.check_distinct_listeners()?;
            let mut adopter = Adopter::start(self).await?;
            let prepared = self.prepare(Some(&mut adopter)).await;
            adopter.stop(prepared.is_err()).await;
            prepared?;
        } else {
            self.read_disk().await?;
            self.prepare(None).await?;
        }
        match self.launch().await {
            Err(error) if error.is_data_unusable() && auto_rejoin && self.queries.has_peers() => {
                tracing::error!(%error, "data directory is unusable; trying to rejoin the cluster");
                self.startup
                    .on_disk(DiskState::Damaged(directory::provenance(&self.config).await?));
                self.prepare(None).await?;
                self.launch().await
            }
            started => started,
        }
    }

    /// With `auto-rejoin`, waits until the member at this server's address is replaced, and
    /// prepares the data directory for the new one. The server must not be running.
    ///
    /// # Errors
    /// [`StartError`] if the settings or the data directory cannot be used.
    pub async fn replace(&mut self) -> Result<(), StartError> {
        self.resume(Restart(Cause::Rejected)).await.map(drop)
    }

    /// Prepares the ids and the data directory for the next start, after the server has stopped.
    /// Returns false if an operator has removed this server, which must then not start again.
    ///
    /// # Errors
    /// [`StartError`] if the settings or the data directory cannot be used.
    pub async fn resume(&mut self, restart: Restart) -> Result<bool, StartError> {
        self.configure()?;
        let disk = match restart.0 {
            Cause::OtherIds(cluster) => {
                self.use_ids_of(cluster)?;
                return Ok(true);
            }
            Cause::Replaced(new, volume) => {
                self.become_member(new, volume).await?;
                return Ok(true);
            }
            Cause::Rejected => DiskState::Rejected(directory::provenance(&self.config).await?),
            Cause::TableDiscarded => return Ok(true),
            Cause::Disk(disk) => disk,
        };
        self.startup.on_disk(disk);
        self.prepare(None).await
    }

    /// Updates the state machine's settings from the configuration.
    fn configure(&mut self) -> Result<(), StartError> {
        let settings = &mut self.startup.settings;
        settings.ids = (self.config.cluster, self.config.member);
        settings.force_new_cluster = self.config.options.force_new_cluster;
        settings.member_directory = self.config.options.member_directory;
        settings.rejoin_if_added = self.config.options.rejoin_if_added;
        settings.has_restore = self.config.options.restore_from.is_set();
        settings.has_restore_point = self.config.options.restore_point_key().is_some();
        settings.derived = match &self.founder {
            Some(founder) if settings.role != Role::Joiner => founder.derived_ids(&self.config),
            _ => None,
        };
        self.queries.configure(&self.config, settings.may_rejoin())
    }

    /// Decides and acts until the server may start. Returns false if it was removed.
    async fn prepare(&mut self, mut adopter: Option<&mut Adopter>) -> Result<bool, StartError> {
        // Check first that the server can start. One that cannot would otherwise change the
        // membership again at each restart.
        if self.startup.query() == Query::Full && adopter.is_none() {
            check_start(&self.config).await?;
        }
        let volume = Fingerprint::of(&self.config.data_dir);
        let mut log = WaitLog::default();
        let mut calls = Calls::default();
        loop {
            let responses = self.queries.run(self.startup.query(), None).await;
            self.follow_calls(std::mem::take(&mut calls)).await;
            self.creates_member_directory = self.startup.creates_member_directory(&responses);
            let step = match (self.startup.decide(&responses), &mut adopter) {
                (Outcome::Adopt(step), Some(adopter)) => {
                    // A conversion may take longer than a supervisor allows a rejected server.
                    log.clear_rejection();
                    adopter.run(step, self).await?
                }
                (outcome, _) => self.carry_out(outcome, &responses, volume).await?,
            };
            match step {
                Step::Ready => return Ok(true),
                Step::Removed => return Ok(false),
                Step::DecideAgain => continue,
                Step::Wait(obstacle) => log.log(&obstacle, &responses, &self.startup.settings),
            }
            if adopter.is_none() {
                calls = self.listen_for_calls();
            }
            time::sleep(RETRY_INTERVAL).await;
            // Another volume may have been mounted during the wait.
            volume.check(&self.config.data_dir)?;
            if let Some(adopter) = &adopter {
                adopter.check_location()?;
            }
        }
    }

    /// Acts on one decision of the state machine. `volume` identifies the data that it was based
    /// on.
    async fn carry_out(
        &mut self,
        outcome: Outcome,
        responses: &Responses,
        volume: Fingerprint,
    ) -> Result<Step, StartError> {
        match outcome {
            Outcome::Start | Outcome::Found(Founding::Late) => {}
            Outcome::Found(Founding::New) => warn_of_founding(&self.config),
            Outcome::Found(Founding::WithIds(cluster)) => {
                self.use_ids_of(cluster)?;
                return Ok(Step::DecideAgain);
            }
            Outcome::Found(Founding::Again(at, member, proof)) => {
                replace::clear_directory(&self.config, volume, proof).await?;
                self.start_over(member, &responses.running[at]);
                warn_of_founding(&self.config);
            }
            Outcome::Found(Founding::Forced) => self.force_new_cluster().await?,
            Outcome::Replace(targets) => {
                return match self.request_replacement(targets, responses, None).await? {
                    Replacement::Granted(new) => {
                        self.become_member(new, volume).await?;
                        Ok(Step::DecideAgain)
                    }
                    Replacement::Declined(reasons) => Ok(Step::Wait(Obstacle::Rejections(reasons))),
                };
            }
            Outcome::Rejoin(readded) => {
                if let Some(new) = replace::check_readded(&readded, responses, &self.config).await?
                {
                    self.become_member(new, volume).await?;
                    return Ok(Step::DecideAgain);
                }
            }
            Outcome::QueryAgain => return Ok(Step::DecideAgain),
            Outcome::Wait(missing) => return Ok(Step::Wait(Obstacle::Missing(missing))),
            Outcome::Refuse(removed @ Refusal::Removed) => {
                tracing::warn!("{removed}");
                return Ok(Step::Removed);
            }
            Outcome::Refuse(reason) => return Err(refusal(&self.config.data_dir, &reason).into()),
            Outcome::Adopt(_) | Outcome::Join(_) => {
                unreachable!("only etcd's data is adopted, and `read_disk` rules out joining")
            }
        }
        Ok(Step::Ready)
    }

    /// Gives a server that has stored no entry the ids of `cluster`.
    fn use_ids_of(&mut self, cluster: ClusterId) -> Result<(), StartError> {
        if let Some(founder) = &self.founder {
            self.config = founder.adopt(&self.config, cluster)?;
        }
        if matches!(self.startup.disk(), DiskState::Unused(..)) {
            self.startup.on_disk(DiskState::Stored);
        }
        self.configure()
    }

    /// Starts the server, with a handler that passes recoverable fatal errors to [`Self::monitor`].
    async fn launch(&mut self) -> Result<Server, StartError> {
        // On a full disk, a new member could not even create its files.
        self.reclaim_before_start().await;
        self.arrange_directory().await?;
        let (sender, receiver) = watch::channel(None);
        self.stop = receiver;
        let auto_rejoin = self.startup.settings.auto_rejoin;
        let on_fatal: FatalHandler = Arc::new(move |fatal: &Fatal| match fatal {
            Fatal::TableDiscarded => _ = sender.send_replace(Some(Stop::TableDiscarded)),
            _ if !auto_rejoin || !fatal.needs_new_member() => exit_process(fatal),
            Fatal::Removed { .. } => _ = sender.send_replace(Some(Stop::Removed)),
            _ => _ = sender.send_replace(Some(Stop::Rejected)),
        });
        self.config.validate()?;
        let root_hash = root_password::stored_hash(&self.config).await?;
        Server::start_prepared(self.config.clone(), root_hash, self.applicant.token, Some(on_fatal))
            .await
    }
}

fn warn_of_founding(config: &ServerConfig) {
    let event = match PendingRoot::of(&config.data_dir).path().exists() {
        true => "founding a new, empty cluster with a root password",
        false => FOUNDING_WARNING,
    };
    tracing::warn!(
        data = %config.data_dir.display(),
        "{event}, because the data directory is empty \
         and no peer with data has responded; if this cluster has run before, stop this server \
         and mount its volume"
    );
}
