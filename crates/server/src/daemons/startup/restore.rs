//! Carries out the steps of a [`Restore`], and keeps the server's ports alive meanwhile.

use std::time::Instant;

use kvraft_base::{DiskError, Revision};
use kvraft_kv::{VERSION_GUARD_FOLDER, VERSION_MEMBER_DIRECTORY, Versions};
use kvraft_replica::startup::{
    InboundPeers, Query, Responses, Restore, RestoreReport, RestoreStep, RestoreWait, RestoredCopy,
};
use kvraft_store::Identity;
use tokio::{sync::watch, task::JoinSet, time};
use tokio_util::sync::CancellationToken;

use super::{
    BackupReader, RETRY_INTERVAL, RestoreJob, Starter, directory::provenance, waiting::WaitLog,
};
use crate::{
    api::serving::Ports,
    config::{ConfigError, FilePath, ServerConfig, ServerOptions, derived_id},
    daemons::{
        root_password,
        server::{check_start, load_tls, read_identity},
    },
    disk::{
        RealDisk,
        etcd::progress::track,
        guard::Form,
        layout::holds_etcd_data,
        old_data::{Fingerprint, read_provenance},
        pending_root::PendingRoot,
        staged_restore::{self, StagedRestore},
    },
    net::listener::Port,
    observe::logs::{Severity, hex, log_unfiltered},
    os::{
        blocking::{run_blocking, run_cancellable},
        random_u64,
    },
    peers::{FetchError, RestoreState, Standby, fetch_restored},
    runtime::start_error::StartError,
};

impl Starter {
    /// Carries out the option `restore-from`, before [`Self::start`]. This waits until all initial
    /// members have restored the backup, and then takes the new ids and returns true. It
    /// returns false if the server has data or must join a cluster. It is safe to cancel.
    ///
    /// # Errors
    /// [`StartError`] if the settings, the backup or the data directory cannot be used.
    pub async fn restore(&mut self, read: BackupReader) -> Result<bool, StartError> {
        self.configure()?;
        let volume = Fingerprint::of(&self.config.data_dir);
        if let Some(reason) = self.reason_not_to_restore().await? {
            tracing::warn!("restore-from is ignored, because {reason}");
            return Ok(false);
        }
        if root_password::prepare(&self.config).await?.is_some() {
            // The start uses the stored hash: a password in a pipe cannot be read twice.
            self.config.options.root_password_file = FilePath::default();
            self.config.options.root_password_variable.clear();
        }
        check_start(&self.config).await?;
        let mut restorer = Restorer::start(self)?;
        let agreed = restorer.run(self, volume, read).await;
        restorer.tasks.shutdown().await;
        let agreed = match agreed {
            Ok(agreed) => agreed,
            Err(error) => {
                restorer.abandon(&self.config);
                return Err(error);
            }
        };
        let Some(copy) = agreed else {
            tracing::warn!(
                "restore-from is ignored, because this server's cluster is running and keeps its \
                 data. Remove the setting"
            );
            return Ok(false);
        };
        self.config = restorer.commit(copy, &self.config)?;
        Ok(true)
    }

    /// Checks the settings that [`Self::restore`] needs to read a backup.
    ///
    /// # Errors
    /// [`ConfigError`] if the settings state ids.
    pub fn check_restore(&self) -> Result<(), ConfigError> {
        if !self.may_change_ids() {
            return Err(ConfigError::of("restore-from", &RestoreWait::ExplicitIds));
        }
        Ok(())
    }

    fn may_change_ids(&self) -> bool {
        self.founder.as_ref().is_some_and(|founder| !founder.has_explicit_ids)
    }

    /// Whether a running peer belongs to this server's cluster. Fails if all belong to others.
    async fn finds_own_cluster(&self, responses: &Responses) -> Result<bool, StartError> {
        let mut result = Ok(false);
        for peer in &responses.running {
            match self.check_cluster(&self.startup.settings, peer.cluster, &peer.members).await {
                Ok(()) => return Ok(true),
                Err(error) if error.is_transient() => {
                    tracing::warn!(reason = %error, "cannot restore the backup yet; retrying");
                    return Ok(false);
                }
                Err(error) => result = Err(error.at(&peer.address)),
            }
        }
        result
    }

    async fn reason_not_to_restore(&self) -> Result<Option<&'static str>, DiskError> {
        let is_unformatted = matches!(read_identity(&self.config.data_dir), Ok(None));
        let is_empty = is_unformatted
            && !holds_etcd_data(&self.config.data_dir)
            && !provenance(&self.config).await?.has_data;
        Ok(Restore::reason_to_ignore(&self.startup.settings, is_empty))
    }
}

/// A server that waits to restore a backup. It is alive for probes, but not ready.
struct Restorer {
    restore: Restore,
    staged: StagedRestore,
    state: watch::Sender<RestoreState>,
    /// The tasks that hold the ports.
    tasks: JoinSet<()>,
}

impl Restorer {
    /// Opens or resumes the staged restore, and starts to serve probes and peers.
    fn start(starter: &Starter) -> Result<Self, StartError> {
        let config = &starter.config;
        let derived = &starter.startup.settings.derived;
        let restore = Restore {
            cluster: config.cluster,
            members: config.first_members()?,
            derived: if starter.may_change_ids() { derived.clone() } else { None },
            start_revision: config.options.restore_start_revision,
            accepts_remote_peers: config.accepts_remote_peers(),
        };
        let staged = run_blocking(|| StagedRestore::open(&config.data_dir))?;
        if staged.copy.is_some() {
            match run_blocking(|| staged.read_notes()) {
                Ok(notes) => log_notes(&notes),
                Err(error) => tracing::warn!(%error, "the age of the restored data is unknown"),
            }
        }
        let tls = load_tls(config)?;
        let ports = Ports::bind(config)?;
        let peer_ports = Port::bind_peers(config)?;
        let state = watch::Sender::new(RestoreState {
            report: RestoreReport {
                member: config.member,
                settings: hash_settings(&restore, config),
                directory: staged.directory,
                ..RestoreReport::default()
            },
            members: restore.members.clone(),
            files: None,
            inbound: InboundPeers::default(),
        });
        let mut restorer = Self { restore, staged, state, tasks: JoinSet::new() };
        restorer.report_copy(restorer.staged.copy)?;
        let probes =
            ports.serve_unready(tls.clients, config.client_cert_auth, "restoring a backup");
        restorer.tasks.spawn(probes);
        let standby = Standby::Restoring(restorer.state.clone());
        restorer.tasks.spawn(standby.serve(peer_ports, tls.peers));
        Ok(restorer)
    }

    /// Returns the copy to commit, or `None` if this server's cluster is running.
    async fn run(
        &mut self,
        starter: &mut Starter,
        volume: Fingerprint,
        read: BackupReader,
    ) -> Result<Option<RestoredCopy>, StartError> {
        let config = &starter.config;
        let mut log = WaitLog::default();
        let listening_since = Instant::now();
        loop {
            let responses = starter.queries.run(Query::Full, None).await;
            volume.check(&config.data_dir)?;
            self.staged.check_location()?;
            let state = self.state.borrow().clone();
            let own = state.current_report();
            let mut inbound = state.inbound;
            inbound.listen_time = listening_since.elapsed();
            match self.restore.decide(&own, &inbound, &responses) {
                RestoreStep::Commit(copy) => return Ok(Some(copy)),
                RestoreStep::Skip => {
                    if starter.finds_own_cluster(&responses).await? {
                        return Ok(None);
                    }
                }
                RestoreStep::Acknowledge(attempt) => {
                    self.state.send_modify(|state| state.report.attempt = attempt);
                }
                RestoreStep::Read(revision) => {
                    let (founding, revision) = self.read(revision, &config.options, read).await?;
                    let cluster = self.restore.new_cluster_id(random_u64());
                    let copy = RestoredCopy { attempt: own.attempt, cluster, founding, revision };
                    self.finish_copy(copy, config)?;
                }
                RestoreStep::Fetch(source, copy) => {
                    match self.fetch(&source, copy, starter).await {
                        Ok(()) => self.finish_copy(copy, config)?,
                        Err(FetchError::Disk(error)) => return Err(error.into()),
                        Err(FetchError::Peer(reason)) => {
                            log.log_restore(&format!("fetching from {source}: {reason}"), false);
                        }
                    }
                }
                RestoreStep::Wait(wait) => {
                    let reason = wait.to_string();
                    // A peer closes its port while it starts on its copy, so only a reminder warns.
                    let may_be_starting = own.copy.is_some() && log.is_new(&reason);
                    log.log_restore(&reason, wait.is_routine() || may_be_starting);
                }
            }
            time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Reads the backup into a new copy, and returns its founding id and its revision.
    async fn read(
        &mut self,
        start_revision: Revision,
        options: &ServerOptions,
        read: BackupReader,
    ) -> Result<(u64, Revision), StartError> {
        self.discard_copy()?;
        tracing::info!(revision = start_revision.0, "restoring the backup");
        log_unfiltered(
            Severity::Warning,
            "restore-from is set, and all members have empty data directories. If the setting is \
             left from an earlier restore, the cluster loses all writes since then: stop all \
             servers, remove the setting, and mount their volumes",
        );
        if options.restore_start_revision == Some(start_revision) {
            tracing::warn!(
                "restore-start-revision is valid for one restore; raise it before another"
            );
        }
        let options = options.clone();
        let data_dir = self.staged.copy_path();
        let reading = run_cancellable(move |cancelled| {
            read(&RestoreJob {
                version_hold: options.version_hold.version(),
                options,
                data_dir,
                start_revision,
                cancelled: cancelled.clone(),
            })
        });
        let failed = |error| ConfigError::of("restore-from failed", &error);
        let (revision, notes) = reading.await.map_err(failed)?;
        self.record_notes(&notes)?;
        Ok((run_blocking(|| read_provenance(&self.staged.copy_path()))?.founding, revision))
    }

    /// Replaces this server's copy with the files of the member at `source`.
    async fn fetch(
        &mut self,
        source: &str,
        copy: RestoredCopy,
        starter: &Starter,
    ) -> Result<(), FetchError> {
        self.discard_copy()?;
        tracing::info!(source, "fetching the restored data");
        let disk = RealDisk::open(&self.staged.copy_path())?;
        // Dropping this future cancels the transfer.
        let track = |size| track("fetching the restored data", size, &CancellationToken::new());
        let tls = starter.queries.tls.as_deref();
        fetch_restored(source, tls, copy, starter.config.member, &disk, track).await?;
        let notes = format!("the log of the member at {source} has the age of the restored data");
        Ok(self.record_notes(&notes)?)
    }

    fn record_notes(&self, notes: &str) -> Result<(), DiskError> {
        log_notes(notes);
        run_blocking(|| self.staged.write_notes(notes))
    }

    /// Deletes the files of a failed restore, unless they include a complete copy.
    fn abandon(self, config: &ServerConfig) {
        // Another volume may have been mounted.
        if self.staged.check_location().is_err() || self.staged.copy.is_some() {
            return;
        }
        drop(self);
        if let Err(error) = run_blocking(|| staged_restore::abandon(&config.data_dir)) {
            tracing::warn!(%error, "cannot delete the files of the failed restore");
        }
    }

    fn discard_copy(&mut self) -> Result<(), DiskError> {
        self.report_copy(None)?;
        run_blocking(|| self.staged.discard_copy())
    }

    /// Gives a complete copy this server's identity, and offers it to the peers.
    fn finish_copy(&mut self, copy: RestoredCopy, config: &ServerConfig) -> Result<(), StartError> {
        let restored = self.with_ids_of(copy, config);
        let identity = Identity {
            cluster: restored.cluster,
            member: restored.member,
            members: restored.first_members()?,
            directory: self.staged.directory,
        };
        run_blocking(|| self.staged.finish_copy(copy, &identity))?;
        Ok(self.report_copy(Some(copy))?)
    }

    /// Sets the copy that the peer port reports and serves.
    fn report_copy(&self, copy: Option<RestoredCopy>) -> Result<(), DiskError> {
        let files = match copy {
            Some(_) => Some(RealDisk::inspect_folder(&self.staged.copy_path())?),
            None => None,
        };
        self.state.send_modify(|state| {
            state.report.copy = copy;
            state.files = files;
        });
        Ok(())
    }

    fn with_ids_of(&self, copy: RestoredCopy, config: &ServerConfig) -> ServerConfig {
        config.clone().with_mapped_ids(copy.cluster, |id| self.restore.member_in(copy.cluster, id))
    }

    /// Makes the copy this server's data, and returns `config` with its ids.
    fn commit(self, copy: RestoredCopy, config: &ServerConfig) -> Result<ServerConfig, DiskError> {
        let config = self.with_ids_of(copy, config);
        let options = &config.options;
        let hold = options.version_hold;
        let wants_member_directory =
            options.member_directory && hold.allows(VERSION_MEMBER_DIRECTORY);
        let form = if hold.allows(VERSION_GUARD_FOLDER) { Form::Folder } else { Form::File };
        run_blocking(|| self.staged.commit(wants_member_directory, form))?;
        tracing::info!(
            cluster = format_args!("{:x}", copy.cluster),
            member = %hex(config.member),
            revision = copy.revision.0,
            "restored the backup"
        );
        Ok(config)
    }
}

fn log_notes(notes: &str) {
    for note in notes.lines() {
        match note.strip_prefix("Warning: ") {
            Some(warning) => tracing::warn!("{warning}"),
            None if tracing::enabled!(tracing::Level::INFO) => tracing::info!("{note}"),
            // The operator needs the age of the data at any log level.
            None => log_unfiltered(Severity::Warning, note),
        }
    }
}

/// Hashes everything that determines the restored data and the members' ids.
fn hash_settings(restore: &Restore, config: &ServerConfig) -> u64 {
    let options = &config.options;
    let number = |revision: Option<Revision>| revision.map_or(0, |it| it.0).to_string();
    // Members of different releases must compute the same hash, so keep this form and order.
    let mut parts = vec![
        options.restore_from.as_written().to_owned(),
        options.restore_at.clone(),
        number(options.restore_revision),
        options.restore_approximate_auth.to_string(),
        number(options.restore_start_revision),
    ];
    let version = options.version_hold.version().unwrap_or(Versions::OF_BUILD.newest);
    let has_password = PendingRoot::of(&config.data_dir).path().exists();
    parts.push(format!("{version} {:x} {has_password}", restore.cluster));
    parts.extend(restore.members.voters().iter().map(|id| format!("{id:x}")));
    derived_id(&parts.join("\n"), "")
}
