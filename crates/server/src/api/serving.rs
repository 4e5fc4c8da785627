//! The ports for clients, probes and Prometheus.
//!
//! Invariant: the metrics port serves only the monitoring endpoints, since it may not use TLS.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvraft_net::tls::Acceptor;
use kvraft_replica::policy::{
    PermissionGate,
    client_memory::{CONNECTION_SIZE_BYTES, Pool},
    liveness::KeepAlive,
};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::{
    api::{
        auth::{Passwords, Tokens},
        dispatch::Dispatcher,
        services,
        transport::{
            Endpoint,
            accept::{self, ClientTls, ConnectionPermits},
            connections, gateway,
            web_guard::WebGuard,
        },
    },
    config::{ListenAddress, ServerConfig, ServerOptions, TlsMode},
    disk::pending_root::PendingRoot,
    net::listener::Port,
    runtime::{
        client_memory::Account,
        driver::{Condition, Driver},
        edge::ServerEdge,
        start_error::StartError,
    },
};

/// The bound ports and the token keys, acquired before anything else starts.
pub(crate) struct Ports {
    /// The first client address, with the port that the OS has assigned.
    pub(crate) client_address: SocketAddr,
    clients: Vec<(Port, TlsMode)>,
    metrics: Vec<(Port, TlsMode)>,
    web_guard: Arc<WebGuard>,
    /// The token provider, which also handles peers' token usage frames.
    pub(crate) tokens: Arc<Tokens>,
    root_hash: Option<Bytes>,
}

impl Ports {
    pub(crate) fn bind(config: &ServerConfig) -> Result<Self, StartError> {
        let mut client_address = config.listen_client;
        let mut clients = Vec::new();
        for (address, mode) in config.client_listeners() {
            let port = Port::bind("clients", &address)?;
            if address == ListenAddress::Tcp(client_address) {
                client_address.set_port(port.number().unwrap_or_default());
            }
            clients.push((port, mode));
        }
        let metrics = config.metrics_listeners().into_iter();
        let metrics = metrics.map(|(address, mode)| Ok((Port::bind("metrics", &address)?, mode)));
        let metrics = metrics.collect::<Result<_, StartError>>()?;
        let tokens = Arc::new(Tokens::new(config).map_err(StartError::Tokens)?);
        let web_guard = Arc::new(WebGuard::new(config));
        Ok(Self { client_address, clients, metrics, web_guard, tokens, root_hash: None })
    }

    /// With the hash of a password, clients must wait until `root` exists and authentication is on.
    pub(crate) fn with_root_hash(self, hash: Option<Bytes>) -> Self {
        Self { root_hash: hash, ..self }
    }

    /// Responds to probes as a server that is alive but not ready, until the future is dropped.
    pub(crate) async fn serve_unready(
        self,
        tls: Option<Acceptor>,
        client_cert_auth: bool,
        reason: &'static str,
    ) {
        let tls = tls.map(|tls| Arc::new(ClientTls::new(tls, client_cert_auth)));
        let accept = |ports: Vec<(Port, TlsMode)>, permits: ConnectionPermits| {
            let accept = |(port, mode)| accept::clients(port, mode, tls.clone(), &permits).boxed();
            ports.into_iter().map(accept).collect::<Vec<_>>()
        };
        let clients = accept(self.clients, ConnectionPermits::new());
        let metrics = accept(self.metrics, ConnectionPermits::of_probes());
        let accepted = stream::select_all(clients.into_iter().chain(metrics));
        connections::serve_unready(accepted, self.web_guard, reason).await;
    }

    /// Serves until the server stops.
    pub(crate) fn serve(
        self,
        (config, options): (&ServerConfig, &ServerOptions),
        incarnation: u64,
        tls: Option<Acceptor>,
        driver: &Arc<Driver>,
        edge: &Arc<ServerEdge>,
        stopping: &CancellationToken,
    ) -> JoinHandle<()> {
        let (reporter, health) = tonic_health::server::health_reporter();
        tokio::spawn(Arc::clone(&self.tokens).broadcast_usage(Arc::clone(edge), stopping.clone()));
        let reporting = Arc::clone(edge);
        spawn_until(stopping, async move {
            reporting.scheduler.report_to(&reporting.peers).await;
        });
        edge.gate.update(|gate| gate.set_awaits_root(self.root_hash.is_some()));
        let service = services::Service(Arc::new(services::ServiceState {
            driver: Arc::clone(driver),
            edge: Arc::clone(edge),
            cluster: config.cluster,
            member: config.member,
            incarnation,
            request_timeout: config.request_time_max(),
            election_timeout: config.election_timeout,
            load_balancer: config.load_balancer.clone(),
            replicates_reads: options.replicate_reads,
            stopping: stopping.clone(),
            members: config.members.clone(),
            schemes: services::Schemes::new(config.peer_tls.is_server_secure(), tls.is_some()),
            own_account: Account::open(&driver.request_memory().clients, 0, "".into()),
            snapshot_slots: Default::default(),
            known_queues: Default::default(),
            passwords: Passwords::new(config.bcrypt_cost),
            root_hash: self.root_hash,
            tokens: self.tokens,
        }));
        if service.0.root_hash.is_some() || options.has_root_password() {
            edge.has_root_password.store(true, Ordering::Relaxed);
            let setup = service.clone().set_up_root(PendingRoot::of(&config.data_dir));
            spawn_until(stopping, setup);
        }
        let gate = edge.gate.subscribe();
        let condition = edge.status_cache.condition();
        let audit = edge.redirects.is_audit_redirecting.subscribe();
        tokio::spawn(report_health(reporter, gate, condition, audit, stopping.clone()));
        spawn_until(stopping, service.clone().report_audit());
        spawn_until(stopping, service.clone().confirm_permissions());
        spawn_until(stopping, service.clone().serve_delegated_checks());
        spawn_until(stopping, service.clone().log_rejections());
        let health = health.accept_compressed(CompressionEncoding::Gzip);
        let routes = services::routes(&service).add_service(health);
        let permits = ConnectionPermits::new().with_memory(Arc::clone(&edge.memory));
        tokio::spawn(monitor_memory(service.clone(), permits.clone()));
        let dispatcher = Dispatcher::new(routes, service);
        let tls = tls.map(|tls| Arc::new(ClientTls::new(tls, config.client_cert_auth)));
        let probe_permits = ConnectionPermits::of_probes();
        for (port, mode) in self.metrics {
            let connections = accept::clients(port, mode, tls.clone(), &probe_permits);
            tokio::spawn(connections::serve_probes(
                connections,
                dispatcher.clone(),
                Arc::clone(&self.web_guard),
                stopping.clone(),
            ));
        }
        let accept = |(port, mode)| accept::clients(port, mode, tls.clone(), &permits).boxed();
        let clients = stream::select_all(self.clients.into_iter().map(accept));
        let gateway = Arc::new(gateway::Settings {
            is_enabled: config.enable_grpc_gateway,
            hosts: config.host_whitelist.clone(),
        });
        let keep_alive =
            KeepAlive::new(options.grpc_keepalive_interval, options.grpc_keepalive_timeout);
        let endpoint = Endpoint { dispatcher, gateway, web_guard: self.web_guard, keep_alive };
        tokio::spawn(connections::serve(clients, endpoint, stopping.clone()))
    }
}

/// Runs `work` in a task that ends at shutdown.
fn spawn_until(stopping: &CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(stopping.clone().run_until_cancelled_owned(work));
}

/// Runs the monitors of memory and of stalled clients until the server stops.
async fn monitor_memory(service: services::Service, connections: ConnectionPermits) {
    let limit_bytes = service.0.edge.memory.budget.limit_bytes();
    let stopping = service.0.stopping.clone();
    let memory = Arc::clone(&service.0.edge.memory);
    let clients = Arc::clone(&service.0.driver.request_memory().clients);
    let measure = move || {
        let services::ServiceState { driver, edge, .. } = &*service.0;
        let responses = [Pool::Results, Pool::Selections, Pool::Responses, Pool::Json];
        vec![
            ("connections", connections.open_count() * CONNECTION_SIZE_BYTES),
            ("requests", driver.request_memory().used_bytes()),
            ("responses", driver.request_memory().clients.used_bytes(&responses)),
            ("watches", edge.metrics.watch.memory_bytes.load(Ordering::Relaxed)),
            ("peers", driver.peer_frames_size_bytes()),
        ]
    };
    // The thread ends when this function drops `_running`.
    let (_running, stopped) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().name("kvraft-memory".to_owned());
    if let Err(error) = thread.spawn(move || memory.run(&stopped, measure)) {
        tracing::warn!(%error, "cannot start the memory monitor; running without it");
    }
    stopping.run_until_cancelled(clients.monitor(limit_bytes)).await;
}

/// Maintains the gRPC health status. The server as a whole is healthy while it runs, since a
/// restart would not restore a leader. The service `etcdserverpb.KV` reports readiness: a leader is
/// known, so are the permissions, and the server does not redirect its clients.
async fn report_health(
    mut reporter: HealthReporter,
    mut gate: watch::Receiver<PermissionGate>,
    mut condition: watch::Receiver<Condition>,
    mut is_audit_redirecting: watch::Receiver<bool>,
    stopping: CancellationToken,
) {
    // The empty name is the server as a whole.
    reporter.set_service_status("", ServingStatus::Serving).await;
    let mut was_ready = false;
    loop {
        let is_available = condition.borrow_and_update().unavailability.is_none()
            && !*is_audit_redirecting.borrow_and_update();
        let ready = gate.borrow_and_update().is_ready() && is_available;
        if ready && !was_ready {
            // Programs that launch etcd wait for this exact message.
            tracing::info!("ready to serve client requests");
            was_ready = true;
        }
        let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status("etcdserverpb.KV", status).await;
        tokio::select! {
            changed = gate.changed() => if changed.is_err() { return },
            changed = condition.changed() => if changed.is_err() { return },
            changed = is_audit_redirecting.changed() => if changed.is_err() { return },
            () = stopping.cancelled() => break,
        }
    }
    for service in ["", "etcdserverpb.KV"] {
        reporter.set_service_status(service, ServingStatus::NotServing).await;
        // End the health watch streams, or shutdown would wait for them.
        reporter.clear_service_status(service).await;
    }
}
