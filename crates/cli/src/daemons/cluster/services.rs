//! `kvraft cluster --coord --trace`: runs the coordinator and the tracing server in this process.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use kvraft_server::{
    Collector, CollectorConfig, CollectorOptions, CoordConfig, CoordServer, ServerConfig,
    TlsSettings, parse_listen_address,
};
use tokio::net::TcpListener;

use super::screen::Screen;

#[derive(clap::Args, Debug)]
pub(super) struct ServiceArgs {
    /// Also run a coordinator, which chooses the leader and serves clients at this address [default: 127.0.0.1:23009]
    #[arg(
        long,
        value_name = "ADDRESS",
        num_args = 0..=1,
        default_missing_value = "127.0.0.1:23009",
        value_parser = parse_listen_address
    )]
    pub(super) coord: Option<SocketAddr>,
    /// Also run a tracing server at this address, which writes trace_output.log and
    /// shiviz_output.log in the current directory [default: 127.0.0.1:23000]
    #[arg(
        long,
        value_name = "ADDRESS",
        num_args = 0..=1,
        default_missing_value = "127.0.0.1:23000",
        value_parser = parse_listen_address,
        conflicts_with = "tracing_server"
    )]
    trace: Option<SocketAddr>,
    /// Leave the token records out of the ShiViz log; the causal order stays the same
    #[arg(long, requires = "trace")]
    omit_tokens: bool,
}

#[derive(Default)]
pub(super) struct Services {
    coordinator: Option<CoordServer>,
    /// The address at which the servers reach the coordinator.
    coordinator_address: Option<SocketAddr>,
    /// The listener at that address, if it is a proxy's.
    coordinator_proxy: Option<TcpListener>,
    collector: Option<Collector>,
}

impl Services {
    /// Starts the requested services for the cluster of `server`.
    pub(super) async fn start(
        args: &ServiceArgs,
        server: &ServerConfig,
        has_proxies: bool,
        screen: Screen,
    ) -> Result<Self> {
        let mut services = Self::default();
        let mut server = server.clone();
        if let Some(listen) = args.trace {
            let config = CollectorConfig { listen, ..Default::default() };
            let options = CollectorOptions::default().omit_tokens(args.omit_tokens);
            let tls = TlsSettings::default();
            let collector = Collector::start(&tls, config, options).await;
            let collector = collector.context("cannot start the tracing server of --trace")?;
            screen.print(&format!("tracing server on {}", collector.local_address()));
            services.collector = Some(collector);
            services.apply(&mut server);
        }
        if let Some(listen_clients) = args.coord {
            let config = CoordConfig {
                num_servers: server.members.len(),
                report_interval_ms: server.heartbeat_interval.as_millis().try_into()?,
                // The servers learn this port from their files, so any free one will do.
                listen_servers: ([127, 0, 0, 1], 0).into(),
                listen_clients,
                tracing_server: server.tracing_server,
                ..CoordConfig::default()
            };
            config.validate().map_err(anyhow::Error::msg)?;
            let token = server.cluster.0.to_string();
            let coordinator = CoordServer::start(
                TlsSettings::default(),
                config,
                token,
                screen.coordinator_printer(),
            )
            .await;
            let coordinator = coordinator.context("cannot start the coordinator of --coord")?;
            let mut servers = coordinator.servers_address();
            if has_proxies {
                let listener = TcpListener::bind((servers.ip(), 0)).await;
                let listener = listener.context("cannot start the coordinator's proxy")?;
                servers = listener.local_addr()?;
                services.coordinator_proxy = Some(listener);
            }
            services.coordinator_address = Some(servers);
            let clients = coordinator.clients_address();
            screen
                .print(&format!("coordinator for servers on {servers}, for clients on {clients}"));
            services.coordinator = Some(coordinator);
        }
        Ok(services)
    }

    /// Points a server at the services.
    pub(super) fn apply(&self, server: &mut ServerConfig) {
        if let Some(collector) = &self.collector {
            server.tracing_server = Some(collector.local_address().to_string());
        }
        if let Some(address) = self.coordinator_address {
            server.coord = Some(address.to_string());
        }
    }

    /// The address at which the coordinator serves clients.
    pub(super) fn coordinator_for_clients(&self) -> Option<SocketAddr> {
        self.coordinator.as_ref().map(CoordServer::clients_address)
    }

    /// Takes the listener of the coordinator's proxy, with the address that it forwards to.
    pub(super) fn take_coordinator_proxy(&mut self) -> Option<(TcpListener, SocketAddr)> {
        let upstream = self.coordinator.as_ref()?.servers_address();
        Some((self.coordinator_proxy.take()?, upstream))
    }

    pub(super) async fn stop_coordinator(&mut self) {
        if let Some(coordinator) = self.coordinator.take() {
            coordinator.stop().await;
        }
    }

    /// Stops the coordinator, and then the tracing server, which receives its last records.
    pub(super) async fn stop(mut self, screen: Screen) -> Result<()> {
        self.stop_coordinator().await;
        if let Some(collector) = self.collector {
            let count = collector.stop().await?;
            let CollectorConfig { output_file, shiviz_output_file, .. } = Default::default();
            let json = output_file.display();
            let shiviz = shiviz_output_file.display();
            screen.print(&format!("wrote {count} records to {json} and {shiviz}"));
        }
        Ok(())
    }
}
