//! A running server: disk, replica, peers and gRPC, started and stopped together.
//!
//! Invariants:
//! - if [`Server::start`] fails, it leaves no lock, port or thread behind;
//! - when [`Server::stop`] returns, all accepted writes are on disk and the lock is released.
//!
//! Settings cannot be changed at runtime.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{ClusterId, Disk, Instant};
use kvraft_kv::{Origin, VERSION_GUARD_FOLDER, Versions, WatchOptions};
use kvraft_net::tls::Acceptor;
use kvraft_replica::{
    ClientRequest, DiskSize, Fatal, IntegrityOptions, MachineOptions, MemoryBudget, NodeOptions,
    Now, OpenOptions, Outcome, Replica, SNAPSHOT_CHUNK_BYTES,
};
use kvraft_store::{Identity, Options};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    api::{auth::Tokens, serving::Ports},
    config::{ConfigError, ServerConfig, ServerOptions, describe_listen},
    daemons::{
        auto_tls, coord::CoordinatorLink, peer_events::PeerEvents, root_password, security_check,
        version_hold,
    },
    disk::{
        FLIGHT_DIRECTORY, RealDisk,
        guard::{self, Form},
        layout, second_cluster, total_size,
        volatile::VolatileDisk,
    },
    net::{
        late_address,
        listener::{Port, check_socket_path},
    },
    observe::{audit::AuditWriter, logs::hex, tracer::Tracer},
    os::{blocking::on_thread, exit::exit, output::flush_output, random_u64, wall_ms, wall_time},
    peers::{LeaseTerms, PeerConfig, PeerNet, PeerTls},
    runtime::{
        announce::announce,
        compactor::compaction_loop,
        driver::Driver,
        edge::{FatalHandler, ServerEdge},
        flight::{self, Flight, FlightConfig},
        guard_updater::GuardUpdater,
        location::LocationMonitor,
        request_memory::RequestMemory,
        start_error::StartError,
        status_cache::StatusCache,
    },
};

/// Timeout for draining in-flight requests at shutdown.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(3);

/// Timeout for the leadership transfer at shutdown, which usually takes milliseconds.
const TRANSFER_TIMEOUT_MAX: Duration = Duration::from_secs(3);

/// How long a removed server still waits for the results of pending requests.
const REMOVED_GRACE: Duration = Duration::from_millis(100);

/// The time within which a running peer on another machine redials: twice its longest backoff.
const REMOTE_REDIAL_TIME_MAX: Duration = Duration::from_secs(2);

/// The same for a peer on this machine, which redials every 100 ms.
const LOCAL_REDIAL_TIME_MAX: Duration = Duration::from_millis(500);

/// A running server.
pub struct Server {
    client_address: SocketAddr,
    driver: Arc<Driver>,
    edge: Arc<ServerEdge>,
    location: LocationMonitor,
    audit: Option<AuditWriter>,
    /// The timeout for the leadership transfer: one election timeout, since a new election would
    /// not be faster, capped so that it does not delay shutdown for long. `None` if the coordinator
    /// chooses the successor.
    transfer_timeout: Option<Duration>,
    stopping: DropGuard,
    serving: JoinHandle<()>,
    /// Background tasks that are aborted at shutdown.
    tasks: JoinSet<()>,
    /// The task that reports to the coordinator, if there is one.
    coordinator_link: JoinSet<()>,
    /// The task that sends trace records, if tracing is enabled.
    traces: Option<kvraft_net::recorder::Sender>,
}

impl Server {
    /// Starts a server on its configured ids. If its disk or state can no longer be trusted, a
    /// thread that runs the replica calls `on_fatal`. With `None`, the process ends instead.
    ///
    /// # Errors
    /// [`StartError`].
    #[doc(hidden)]
    pub async fn start(
        config: ServerConfig,
        on_fatal: Option<FatalHandler>,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let wants_restore = config.options.restore_from.is_set() && config.join.is_none();
        if wants_restore && read_identity(&config.data_dir)?.is_none() {
            let why = "`Server` cannot restore a backup; use `Bootstrap::restore`";
            return Err(ConfigError::of("restore-from", &why).into());
        }
        let root_hash = root_password::prepare(&config).await?;
        Self::start_prepared(config, root_hash, None, on_fatal).await
    }

    /// Binds the ports, opens the data directory, and starts the replica, the peer transport and
    /// the API. `root_hash` is the result of [`root_password::prepare`]. `token` is reported to
    /// servers that want to join.
    pub(super) async fn start_prepared(
        mut config: ServerConfig,
        root_hash: Option<Bytes>,
        token: Option<ClusterId>,
        on_fatal: Option<FatalHandler>,
    ) -> Result<Self, StartError> {
        let budget = config.options.memory_budget();
        let disk_size = fit_defaults(&mut config, budget);
        config.check_distinct_listeners()?;
        let options = &config.options;
        if options.member_directory {
            auto_tls::store_certificate(&config);
        }
        let tls = load_tls(&config)?;
        late_address::wait_for(config.listen_addresses().map(|address| address.ip())).await;
        let ports = Ports::bind(&config)?.with_root_hash(root_hash);
        let peers = Port::bind_peers(&config)?;
        let incarnation = new_incarnation();
        let open_config = config.clone();
        let (replica, disk) =
            on_thread(move || open(&open_config, budget, disk_size, incarnation)).await?;
        let tracer = config.tracing_server.is_some().then(|| {
            let trace_id = random_u64() >> 1;
            Tracer::new(&config.tracing_identity(), config.cluster, config.member, trace_id)
        });
        let on_fatal = fatal_handler(on_fatal, disk.path().to_owned());
        let hold = options.version_hold;
        let edge = Arc::new(ServerEdge::new(&config, hold, budget, tracer, on_fatal));
        edge.directory.get_or_init(|| replica.identity.directory);
        edge.metrics.integrity.on_recovered(&replica.notes);
        let audit = start_audit(&config, &edge)?;
        let folder = disk.path().to_owned();
        let has_member_layout = folder != config.data_dir;
        let guard = has_member_layout.then(|| GuardUpdater::new(folder.clone()));
        let location =
            LocationMonitor::start(disk, guard, Arc::clone(&edge)).map_err(StartError::Thread)?;
        let identity = replica.identity.clone();
        let driver = start_driver(replica, &config, &folder, incarnation, &edge)?;
        let events =
            PeerEvents::new(&driver, Arc::clone(&ports.tokens), &edge, identity, options, token);
        start_peers(&config, incarnation, peers, tls.peers, events, &edge);
        let client_address = ports.client_address;
        let stopping = CancellationToken::new();
        let serving =
            ports.serve((&config, options), incarnation, tls.clients, &driver, &edge, &stopping);
        log_start(&config, client_address, budget);
        let tasks = start_tasks(&config, incarnation, client_address, &driver, &edge);
        let link = CoordinatorLink::new(&config, &driver, &edge);
        let transfer_timeout = config.election_timeout.min(TRANSFER_TIMEOUT_MAX);
        let traced = edge.tracer.as_deref().zip(config.tracing_server.clone());
        let traces = traced.map(|(tracer, at)| tracer.start_sender(at, config.outward_tls()));
        Ok(Self {
            client_address,
            driver,
            edge,
            location,
            audit,
            transfer_timeout: (!config.defers_to_coordinator()).then_some(transfer_timeout),
            stopping: stopping.drop_guard(),
            serving,
            tasks,
            coordinator_link: link.into_iter().map(CoordinatorLink::run).collect(),
            traces,
        })
    }

    /// The main client address, with the bound port; [`LISTEN_OFF`](crate::LISTEN_OFF) if it is off.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.client_address
    }

    /// Whether this server considers itself the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.edge.status_cache.snapshot().raft.role == kvraft_raft::RoleName::Leader
    }

    /// Waits while this server has no leader, and a peer responds but the handshake fails. Passes
    /// each new reason to `report`. Peers that are down cause no wait, so the members of a stopped
    /// cluster can start one at a time. The future also completes once this server has stopped.
    pub fn wait_until_accepted<F: FnMut(&str)>(
        &self,
        report: F,
    ) -> impl Future<Output = ()> + use<F> {
        super::acceptance::wait_until_accepted(Arc::downgrade(&self.edge), report)
    }

    pub(crate) fn edge(&self) -> &ServerEdge {
        &self.edge
    }

    /// Stops the server. Transfers leadership, stops accepting requests, briefly drains those in
    /// flight, then stops the peer transport and the replica.
    pub async fn stop(mut self) {
        tracing::info!("stopping");
        self.transfer_leadership().await;
        drop(self.stopping);
        self.tasks.abort_all();
        let abort = self.serving.abort_handle();
        if tokio::time::timeout(DRAIN_TIME_MAX, self.serving).await.is_err() {
            tracing::warn!("timed out draining requests; aborting them");
            abort.abort();
        }
        if let Some(peers) = self.edge.peers.get() {
            peers.shutdown().await;
        }
        // A leader's heartbeats would cancel the coordinator's hint, so they must end first.
        self.coordinator_link.shutdown().await;
        let driver = Arc::clone(&self.driver);
        let stopped = tokio::task::spawn_blocking(move || {
            drop(self.location);
            driver.stop();
            drop(self.audit);
        });
        stopped.await.expect("stopping only joins threads, so it cannot panic");
        if let Some(traces) = self.traces {
            traces.stop().await;
        }
        tracing::info!("stopped");
    }

    /// Transfers leadership, so that the cluster does not wait for an election timeout. Best
    /// effort.
    async fn transfer_leadership(&self) {
        let Some(timeout) = self.transfer_timeout else { return };
        if !self.is_leader() {
            return;
        }
        let transfer = self.driver.ask(|_| ClientRequest::Transfer { to: None });
        match tokio::time::timeout(timeout, transfer).await {
            Ok(Some(Outcome::Transferred(Ok(leader)))) => {
                tracing::info!(leader = %hex(leader), "transferred leadership");
            }
            Ok(Some(Outcome::Transferred(Err(refusal)))) => {
                tracing::info!(reason = %refusal, "leadership transfer failed");
            }
            Ok(_) | Err(_) => tracing::info!("leadership transfer timed out"),
        }
    }
}

/// Starts the background tasks that are aborted at shutdown.
fn start_tasks(
    config: &ServerConfig,
    incarnation: u64,
    client_address: SocketAddr,
    driver: &Arc<Driver>,
    edge: &Arc<ServerEdge>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(announce(
        Arc::clone(driver),
        Arc::clone(&edge.status_cache),
        config.member,
        config.own_info(),
        client_address,
    ));
    if let Some(retention) = config.auto_compaction {
        let origin = Origin { member: config.member, incarnation, ..Origin::default() };
        let status_cache = Arc::clone(&edge.status_cache);
        tasks.spawn(compaction_loop(retention, origin, Arc::clone(driver), status_cache));
    }
    tasks.spawn(log_when_ready(Arc::clone(edge)));
    tasks.spawn(security_check::monitor(config.clone()));
    tasks.spawn(abandon_when_removed(Arc::clone(driver), Arc::clone(&edge.status_cache)));
    tasks
}

/// Lowers the defaults in `config` to fit the memory and the disk, and returns the disk's size.
fn fit_defaults(config: &mut ServerConfig, budget: MemoryBudget) -> DiskSize {
    let disk_size = total_size(&config.data_dir);
    config.fit(budget, disk_size);
    if disk_size.is_small() {
        tracing::info!(
            disk_reserve_bytes = config.limits.disk_reserve,
            journal_segment_bytes = config.limits.journal_segment_size,
            "small disk; lowered the default reserve and file sizes"
        );
    }
    disk_size
}

/// Logs the field `"status":"SERVING"`, which the etcd module of Testcontainers for Node awaits.
async fn log_when_ready(edge: Arc<ServerEdge>) {
    let mut gate = edge.gate.subscribe();
    if gate.wait_for(|gate| gate.is_ready()).await.is_ok() {
        tracing::info!(status = "SERVING", "gRPC health status changed");
    }
}

fn log_start(config: &ServerConfig, client_address: SocketAddr, budget: MemoryBudget) {
    tracing::info!(
        member = %hex(config.member),
        cluster = format_args!("{:x}", config.cluster),
        clients = %describe_listen(client_address, &config.listen_client_unix),
        peers = %describe_listen(config.listen_peer, &config.listen_peer_unix),
        data = %config.data_dir.display(),
        version = env!("CARGO_PKG_VERSION"),
        memory_limit_mib = (budget.limit_bytes() < u64::MAX).then_some(budget.limit_bytes() >> 20),
        "serving"
    );
}

/// Fails pending requests soon after this server is removed, so that clients can try another. A
/// removed server receives no more entries, so it would never learn their outcomes.
async fn abandon_when_removed(driver: Arc<Driver>, status_cache: Arc<StatusCache>) {
    status_cache.removed().await;
    // Leave time to apply the entries that precede the removal, so that their requests get results.
    tokio::time::sleep(REMOVED_GRACE).await;
    driver.abandon();
}

/// Returns a handler that records what the next start must know in the server's `folder`. It then
/// calls `custom`, or else ends the process.
fn fatal_handler(custom: Option<FatalHandler>, folder: PathBuf) -> FatalHandler {
    let end = custom.unwrap_or_else(|| Arc::new(exit_process));
    Arc::new(move |fatal| {
        if matches!(fatal, Fatal::SecondCluster { .. })
            && let Err(error) = second_cluster::record(&folder)
        {
            tracing::error!(%error, "cannot mark the second cluster; do not restart this server");
        }
        end(fatal);
    })
}

/// Ends the process. As in etcd, a removed server exits with 0, so that a supervisor that restarts
/// on failure leaves it stopped.
pub(super) fn exit_process(fatal: &Fatal) {
    flush_output();
    let is_removed = matches!(fatal, Fatal::Removed { .. });
    exit(if is_removed { 0 } else { 1 });
}

/// Checks that a server could start on an empty data directory: its keys, its ports, and its access
/// to the directory.
pub(super) async fn check_start(config: &ServerConfig) -> Result<(), StartError> {
    load_tls(config)?;
    check_tokens(config)?;
    late_address::wait_for(config.listen_addresses().map(|address| address.ip())).await;
    check_ports(config)?;
    Ok(RealDisk::open(&config.data_dir).map(drop)?)
}

/// Reads the identity in a data directory without locking it. Returns `None` if the directory is
/// not initialized.
///
/// # Errors
/// [`StartError::Disk`] or [`StartError::Format`] if the directory is unreadable, corrupt or from a
/// later version, or if a restore into it is unfinished.
pub fn read_identity(data_dir: &Path) -> Result<Option<Identity>, StartError> {
    crate::disk::identity::read(data_dir)
}

/// Whether `folder` is a data directory, even a corrupt one. Opening it reports the corruption.
#[must_use]
pub fn is_data_directory(folder: &Path) -> bool {
    !matches!(read_identity(folder), Ok(None))
}

/// Checks that no script has copied, replaced or deleted only a part of a data directory, and that
/// `options` allow adopting any data of etcd in it.
///
/// # Errors
/// [`StartError::Disk`], which names the next step.
pub fn check_layout(data_dir: &Path, options: &ServerOptions) -> Result<(), StartError> {
    layout::check(data_dir, options.member_directory)?;
    Ok(version_hold::check_adoption(data_dir, options.version_hold)?)
}

/// Opens the data directory, initializes it if necessary, and runs recovery.
fn open(
    config: &ServerConfig,
    budget: MemoryBudget,
    disk_size: DiskSize,
    incarnation: u64,
) -> Result<(Replica, RealDisk), StartError> {
    // Check the layout now that it is final, because formatting deletes files in its folder.
    layout::check(&config.data_dir, false)?;
    let (real, disk): (_, Box<dyn Disk>) = if config.volatile_disk {
        tracing::warn!("VOLATILE DISK: unsynced data is lost when this process is killed");
        let volatile = VolatileDisk::open(&config.data_dir)?;
        (volatile.real().clone(), Box::new(volatile))
    } else {
        let real = RealDisk::open(&config.data_dir)?;
        (real.clone(), Box::new(real))
    };
    second_cluster::check(&config.data_dir, real.path())?;
    let hold = config.options.version_hold;
    let is_flat = real.path() == config.data_dir;
    if !kvraft_store::is_formatted(disk.as_ref())? {
        kvraft_store::clear_for_new_member(disk.as_ref())?;
        tracing::info!(data = %config.data_dir.display(), "initializing a new data directory");
        let identity = Identity {
            cluster: config.cluster,
            member: config.member,
            members: config.first_members()?,
            directory: random_u64() | 1,
        };
        if !is_flat {
            let form = if hold.allows(VERSION_GUARD_FOLDER) { Form::Folder } else { Form::File };
            guard::create(real.path(), form)?;
        }
        kvraft_store::format_for_start(disk.as_ref(), &identity)?;
    }
    if is_flat {
        layout::write_flat_guard(&config.data_dir);
    }
    // Pass `Instant::ZERO`, because the replica's monotonic clock starts only when the driver
    // starts.
    let now = Now { instant: Instant::ZERO, wall_ms: wall_ms() };
    let replica_options = open_options(config, budget, disk_size, incarnation);
    let replica = kvraft_replica::open(disk.as_ref(), replica_options, now)?;
    version_hold::log(hold, replica.machine.kv().cluster_version());
    Ok((replica, real))
}

fn open_options(
    config: &ServerConfig,
    budget: MemoryBudget,
    disk_size: DiskSize,
    incarnation: u64,
) -> OpenOptions {
    let options = &config.options;
    // The sizes that have no setting keep their defaults for this memory and disk.
    let mut defaults = OpenOptions::new(config.member, config.cluster);
    defaults.limit_memory(budget);
    defaults.limit_disk(disk_size);
    let Options { record_segment_size_bytes, rewrite_from_bytes, .. } = defaults.store;
    let MachineOptions { index, reads, .. } = defaults.machine;
    OpenOptions {
        integrity: IntegrityOptions {
            scrub_interval: Some(config.scrub_interval).filter(|it| !it.is_zero()),
            comparison_interval: Some(config.corrupt_check_interval).filter(|it| !it.is_zero()),
            retry_interval: config.election_timeout.max(Duration::from_secs(1)) / 2,
            ..IntegrityOptions::default()
        },
        raft: kvraft_raft::Config {
            defers_to_coordinator: config.defers_to_coordinator(),
            ..config.raft()
        },
        store: Options { record_segment_size_bytes, rewrite_from_bytes, ..config.limits.store() },
        node: NodeOptions {
            // A request that waits for a leader has had no effect. Reject it before the request
            // timeout, so that the client gets a definite failure instead of an unknown outcome.
            parked_time_max: config.request_time_max() * 7 / 8,
            clock_drift_ppm_max: config.clock_drift_max,
            founding_delay: founding_delay(config),
            founds_with_majority: options.founds_with_majority,
            auto_rejoin: config.auto_rejoin,
            ..config.limits.node()
        },
        machine: MachineOptions { index, reads, ..config.limits.machine() },
        watch: WatchOptions {
            progress_interval: config.limits.watch_progress_notify_interval,
            ..defaults.watch
        },
        snapshot_chunk_bytes: SNAPSHOT_CHUNK_BYTES,
        versions: Versions::OF_BUILD,
        version_hold: options.version_hold,
        cluster: config.cluster,
        incarnation,
        seed: random_u64(),
    }
}

/// The time within which the peers of an earlier data directory connect, if they are running.
fn founding_delay(config: &ServerConfig) -> Duration {
    if config.accepts_remote_peers() {
        REMOTE_REDIAL_TIME_MAX.max(config.election_timeout * 2)
    } else if config.has_fixed_peer_address() {
        LOCAL_REDIAL_TIME_MAX
    } else {
        Duration::ZERO
    }
}

/// Starts the driver that runs the replica, and returns once the initial status is published.
fn start_driver(
    replica: Replica,
    config: &ServerConfig,
    folder: &Path,
    incarnation: u64,
    edge: &Arc<ServerEdge>,
) -> Result<Arc<Driver>, StartError> {
    let status_cache = Arc::clone(&edge.status_cache);
    let edge = Arc::clone(edge);
    let memory =
        RequestMemory::new(config.limits.waiting_size_max(), config.limits.unread_size_max())
            .within(edge.memory.budget)
            .with_send_queue(edge.peer_buffers.queue_size);
    let flight = start_flight(config, folder, incarnation, edge.memory.budget);
    let driver =
        Driver::start(replica, memory, incarnation, flight, edge).map_err(StartError::Thread)?;
    // Publish the membership now, because the driver may not process its first batch of inputs for
    // a while.
    let first = status_cache.snapshot().raft.membership;
    status_cache.set_first_members(&first);
    Ok(Arc::new(driver))
}

fn start_audit(
    config: &ServerConfig,
    edge: &ServerEdge,
) -> Result<Option<AuditWriter>, ConfigError> {
    let status_cache = Arc::clone(&edge.status_cache);
    let is_disk_low =
        move || status_cache.try_snapshot().is_some_and(|it| it.condition.is_disk_low);
    let writer = AuditWriter::start(config, edge.memory.budget, is_disk_low)?;
    if let Some(AuditWriter(log)) = &writer {
        edge.audit.get_or_init(|| Arc::clone(log));
    }
    Ok(writer)
}

/// Starts the flight recorder. The server also runs if this fails.
fn start_flight(
    config: &ServerConfig,
    folder: &Path,
    incarnation: u64,
    budget: MemoryBudget,
) -> Option<Flight> {
    let directory = folder.join(FLIGHT_DIRECTORY);
    // Restrict access even if recording is disabled, because old recordings may remain.
    if let Err(error) = flight::make_private(&directory) {
        let directory = directory.display();
        tracing::warn!(
        %directory, %error, "cannot restrict access to flight recordings"
                );
    }
    if config.flight_recorder == 0 {
        return None;
    }
    let flight_config = FlightConfig {
        directory,
        size_bytes: config.flight_recorder,
        cluster: config.cluster,
        member: config.member,
        incarnation,
    };
    match Flight::start(flight_config, budget) {
        Ok(flight) => Some(flight),
        Err(error) => {
            tracing::warn!(%error, "cannot start the flight recorder; running without it");
            None
        }
    }
}

/// The TLS configuration of the two ports. `None` for a port without a certificate.
pub(super) struct Tls {
    pub(super) clients: Option<Acceptor>,
    pub(super) peers: Option<Arc<PeerTls>>,
}

/// Reads the certificates and keys of a configuration, and verifies the server's own certificates
/// against the trusted CAs and the advertised hosts. Logs security settings that have no effect.
///
/// # Errors
/// [`StartError::Tls`], which names the file.
pub(super) fn check_tls(config: &ServerConfig) -> Result<(), StartError> {
    load_tls(config)?;
    security_check::check(config)
}

/// Checks that the configured Unix sockets can be created. Changes nothing, and succeeds while a
/// server listens on them.
///
/// # Errors
/// [`StartError::Config`], which names the socket.
pub(super) fn check_socket_paths(config: &ServerConfig) -> Result<(), StartError> {
    let urls = [&config.listen_client_unix, &config.listen_peer_unix, &config.listen_metrics_unix];
    Ok(urls.into_iter().flatten().try_for_each(check_socket_path)?)
}

/// Binds all addresses for clients, peers and metrics, and releases them. Needs a tokio runtime.
///
/// # Errors
/// The error that [`Server::start`] would return.
fn check_ports(config: &ServerConfig) -> Result<(), StartError> {
    config.check_distinct_listeners()?;
    let listeners = config.listeners_by_role().into_iter();
    let ports = listeners.map(|(role, address)| Port::bind(role, &address));
    // Hold all ports at once, as a running server does.
    Ok(ports.collect::<Result<Vec<_>, _>>().map(drop)?)
}

/// Loads the token signing keys as at startup.
///
/// # Errors
/// [`StartError::Tokens`], which names the file.
pub(super) fn check_tokens(config: &ServerConfig) -> Result<(), StartError> {
    Tokens::new(config).map(drop).map_err(StartError::Tokens)
}

/// Reads the certificates and keys of both ports.
pub(super) fn load_tls(config: &ServerConfig) -> Result<Tls, StartError> {
    let failed = |role| move |error| StartError::Tls { role, error };
    let accept = || auto_tls::client_acceptor(config);
    let clients =
        config.client_tls.is_server_secure().then(accept).transpose().map_err(failed("clients"))?;
    let peers =
        config.peer_tls.is_server_secure().then(|| PeerTls::new(&config.peer_tls)).transpose();
    Ok(Tls { clients, peers: peers.map_err(failed("peers"))?.map(Arc::new) })
}

fn start_peers(
    config: &ServerConfig,
    incarnation: u64,
    ports: Vec<Port>,
    tls: Option<Arc<PeerTls>>,
    events: PeerEvents,
    edge: &Arc<ServerEdge>,
) {
    let mut peers = PeerConfig::new(
        config.cluster,
        config.member,
        incarnation,
        config.listen_peer,
        edge.peers_of(&edge.status_cache.members().borrow()),
        config.heartbeat_interval,
    );
    peers.tls = tls;
    // Stay connected to a removed member for somewhat longer than Raft keeps notifying it.
    peers.linger = peers.linger.max(config.election_timeout * 3);
    peers.lease = config.lease_reads.then_some(LeaseTerms {
        election_timeout: config.election_timeout,
        drift_ppm_max: config.clock_drift_max,
    });
    let mut net = PeerNet::start(ports, peers, events);
    net.queue_size_bytes_max = edge.peer_buffers.queue_size;
    edge.peers.set(net).expect("the transport is started once");
    // Apply any membership change that arrived before the peer transport existed.
    edge.update_peers();
}

/// Generates this run's incarnation. It exceeds all earlier ones if the clock is correct, and its
/// random bits make it unique even if not.
pub(super) fn new_incarnation() -> u64 {
    const RANDOM_BITS: u64 = (1 << 10) - 1;
    let now = u64::try_from(wall_time().as_nanos()).unwrap_or(u64::MAX);
    (now & !RANDOM_BITS) | (random_u64() & RANDOM_BITS)
}
