//! Carries out the adoption of etcd's data, and keeps the server's ports alive meanwhile.

use std::sync::Arc;

use kvraft_base::DiskError;
use kvraft_replica::startup::{Adoption, Conversion, DiskState, EtcdData};
use kvraft_store::Identity;
use tokio::{sync::watch, task::JoinSet, time};
use tokio_util::sync::CancellationToken;

use super::{RETRY_INTERVAL, Starter, Step, revision, waiting::Obstacle};
use crate::{
    api::serving::Ports,
    config::JoinInfo,
    daemons::server::load_tls,
    disk::{
        etcd::{Converted, EtcdDirectory, progress::track},
        refusal, total_size,
    },
    net::{late_address, listener::Port},
    observe::logs::hex,
    os::{
        blocking::{on_thread, run_cancellable},
        random_u64,
    },
    peers::{FetchError, Standby, fetch_database},
    runtime::start_error::StartError,
};

/// A server that waits to adopt etcd's data. It is alive for probes, but not ready.
pub(super) struct Adopter {
    directory: Arc<EtcdDirectory>,
    /// The summary that the peers receive.
    data: watch::Sender<EtcdData>,
    /// The tasks that hold the ports.
    tasks: JoinSet<()>,
}

impl Adopter {
    /// Reads etcd's files, and passes their summary to the state machine.
    pub(super) async fn start(starter: &mut Starter) -> Result<Self, StartError> {
        let config = &starter.config;
        let directory = Arc::new(EtcdDirectory::open(&config.data_dir)?);
        let tls = load_tls(config)?;
        let mut tasks = JoinSet::new();
        late_address::wait_for(config.listen_addresses().map(|address| address.ip())).await;
        let ports = Ports::bind(config)?;
        let reason = "adopting etcd's data";
        tasks.spawn(ports.serve_unready(tls.clients, config.client_cert_auth, reason));
        tracing::info!(data = %config.data_dir.display(), "found etcd's data; checking it");
        let reader = Arc::clone(&directory);
        let wal_dir = starter.config.options.etcd_wal_dir.clone();
        let data = run_cancellable(move |cancelled| reader.read(wal_dir.get(), cancelled));
        let data = watch::Sender::new(data.await?);
        let standby = Standby::Adopting(Arc::clone(&directory), data.subscribe());
        tasks.spawn(standby.serve(Port::bind_peers(config)?, tls.peers));
        let own = data.borrow().clone();
        let (cluster, member) = own.ids.unwrap_or_default();
        tracing::info!(
            cluster = format_args!("{cluster:x}"),
            member = %hex(member),
            index = own.state.index,
            hash = format_args!("{:x}", own.state.hash),
            "checked etcd's data"
        );
        if let Some(members) = &own.members {
            starter.queries.add_members(members, member);
        }
        starter.startup.on_disk(DiskState::Etcd(Box::new(own)));
        Ok(Self { directory, data, tasks })
    }

    pub(super) fn check_location(&self) -> Result<(), DiskError> {
        self.directory.check_location()
    }

    /// Releases the ports. After a failure, first gives the peers time to read this server's
    /// summary, so that they report the same cause.
    pub(super) async fn stop(mut self, has_failed: bool) {
        if has_failed {
            time::sleep(RETRY_INTERVAL * 4).await;
        }
        self.tasks.shutdown().await;
    }

    /// Carries out one step. After a commit, `starter` has the ids of etcd's member.
    pub(super) async fn run(
        &self,
        step: Adoption,
        starter: &mut Starter,
    ) -> Result<Step, StartError> {
        let directory = Arc::clone(&self.directory);
        match step {
            Adoption::Convert(conversion) => {
                return self.convert(*conversion, starter).await;
            }
            Adoption::Commit => {
                if starter.startup.settings.force_new_cluster {
                    self.schedule_raise(starter).await?;
                }
                on_thread(move || directory.commit()).await?;
            }
            Adoption::AsLearner(cluster, member, members) => {
                let members = JoinInfo { members }.first_members(member)?;
                let identity = Identity { cluster, member, members, directory: random_u64() | 1 };
                on_thread(move || {
                    directory.discard_copy()?;
                    directory.format(&identity)?;
                    directory.commit()
                })
                .await?;
            }
        }
        if let Some((cluster, member)) = self.data.borrow().ids {
            starter.config = starter.config.clone().with_ids(cluster, member);
        }
        starter.startup.on_disk(DiskState::Stored);
        tracing::info!(member = %hex(starter.config.member), "adopted etcd's data");
        if starter.startup.settings.force_new_cluster {
            tracing::warn!(
                "forced a new cluster with this server as its only member; remove \
                 force-new-cluster, and add the other servers with empty data directories"
            );
        }
        Ok(Step::Ready)
    }

    /// Marks the copy of a forced adoption, if its revision must be raised before it serves.
    async fn schedule_raise(&self, starter: &Starter) -> Result<(), DiskError> {
        let stored = self.data.borrow().stored_members();
        let is_wanted = revision::is_raise_wanted(&starter.config.options, stored.as_ref());
        let cluster = self.data.borrow().ids.map_or(starter.config.cluster, |(cluster, _)| cluster);
        let directory = Arc::clone(&self.directory);
        on_thread(move || revision::schedule(&directory.open_copy()?, cluster, is_wanted)).await
    }

    /// Writes a new copy, and reports the result to the peers. A failed copy is deleted.
    async fn convert(
        &self,
        conversion: Conversion,
        starter: &mut Starter,
    ) -> Result<Step, StartError> {
        self.report(starter, |data| data.staged = None);
        let seed = conversion.seed();
        let copy_count = 1 + u64::from(conversion.source.is_some());
        let reserve_bytes = starter.config.reserve_on(total_size(&starter.config.data_dir));
        let written = self.write_copy(conversion, starter).await;
        let written = written.and_then(|converted| {
            self.directory.check_space(reserve_bytes)?;
            Ok(converted)
        });
        if !matches!(written, Ok(Converted::Staged)) {
            // Return the space, which etcd may need. The first error is the one to report.
            drop(self.directory.discard_copy());
        }
        match written {
            Ok(Converted::Staged) => {
                tracing::info!("converted etcd's data");
                self.report(starter, |data| data.staged = Some(seed));
            }
            Ok(Converted::Contradiction) => {
                self.report(starter, |data| data.is_contradicted = true)
            }
            Err(FetchError::Peer(reason)) => return Ok(Step::Wait(Obstacle::Fetch(reason))),
            Err(FetchError::Disk(error)) => {
                let needed_bytes = self.directory.database().size()? * copy_count + reserve_bytes;
                let reason = format!(
                    "{error}. etcd's files are unchanged. Check that about {} MiB are free, and \
                     start again",
                    needed_bytes.div_ceil(1 << 20)
                );
                return Err(refusal(&starter.config.data_dir, &reason).into());
            }
        }
        Ok(Step::DecideAgain)
    }

    /// Converts the local database, or a peer's if `conversion` names a source.
    async fn write_copy(
        &self,
        conversion: Conversion,
        starter: &Starter,
    ) -> Result<Converted, FetchError> {
        let directory = Arc::clone(&self.directory);
        let index = conversion.state.index;
        directory.discard_copy()?;
        let mut fetched = None;
        if let Some(source) = &conversion.source {
            tracing::info!(source, index, "fetching etcd's newest database");
            let file = fetched.insert(directory.create_fetched()?);
            let tls = starter.queries.tls.as_deref();
            let ids = (conversion.cluster, conversion.member);
            let size = directory.database().size()?;
            // Dropping this future cancels the transfer.
            let never = CancellationToken::new();
            let progress = track("fetching etcd's database", size, &never);
            fetch_database(source, tls, ids, file, progress).await?;
        }
        tracing::info!(index, "converting etcd's data");
        let own = self.data.borrow().clone();
        let converted = run_cancellable(move |cancelled| {
            directory.convert(&own, &conversion, fetched, cancelled)
        });
        converted.await.map_err(FetchError::Disk)
    }

    /// Changes the summary, for the peers and the state machine.
    fn report(&self, starter: &mut Starter, change: impl FnOnce(&mut EtcdData)) {
        self.data.send_modify(change);
        starter.startup.on_disk(DiskState::Etcd(Box::new(self.data.borrow().clone())));
    }
}
