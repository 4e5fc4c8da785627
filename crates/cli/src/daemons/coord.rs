//! `kvraft coord`: forms a cluster, monitors its servers and sends election hints, until a signal
//! arrives.

use std::{
    net::SocketAddr,
    process::ExitCode,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, anyhow};
use kvraft_client::TlsSettings;
use kvraft_client::diagnosis::without_credentials;
use kvraft_server::{CoordConfig, CoordServer, LogFormat, parse_listen_address};

use crate::common::{
    colours,
    config_file::{self, ConfigArgs, overlay},
    connection::parse_service,
    panics,
    signals::Stop,
    tls_args::ServiceTls,
};

/// Run a coordinator, which forms a cluster and speeds up elections
///
/// Servers started with --coord register here and receive the member list once all have joined. The
/// coordinator then monitors their health and directs clients to the leader. When the leader fails,
/// it notifies the server with the most up-to-date log. These are only hints: servers keep working
/// without a coordinator, and wait for its choice only with the setting coord-chooses-leader.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft coord --servers 3
  kvraft coord --config config/coord.toml
  kvraft coord --config-dir samples
  kvraft server --coord 127.0.0.1:23002      three times, in separate terminals
  kvraft put --coord 127.0.0.1:23009 KEY VALUE")]
pub(crate) struct CoordArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Number of servers in the cluster [default: 3]
    #[arg(short = 'n', long = "servers", value_name = "COUNT")]
    num_servers: Option<usize>,
    /// Consecutive reports that a server may miss before it is considered dead [default: 3]
    #[arg(long, value_name = "COUNT")]
    lost_msgs_thresh: Option<u32>,
    /// Address to listen on for servers [default: 127.0.0.1:23002]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen_servers: Option<SocketAddr>,
    /// Address to listen on for clients [default: 127.0.0.1:23009]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen_clients: Option<SocketAddr>,
    /// Send traces to this tracing server
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service)]
    tracing_server: Option<String>,
    #[command(flatten, next_help_heading = "TLS")]
    tls: ServiceTls,
    /// For tests: report the leader as dead to every server at this interval, even if it is alive
    #[arg(long, value_name = "MILLISECONDS", hide = true)]
    lie_interval_ms: Option<u64>,
}

/// Runs until a signal arrives. Exits with 0 after a clean stop.
pub(crate) async fn run(args: CoordArgs) -> Result<ExitCode> {
    let (config, tls) = resolve(args)?;
    kvraft_server::start_logs(LogFormat::Text, "warn")?;
    panics::report();
    kvraft_server::raise_open_files_limit();
    let mut stop = Stop::listen();
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let token = format!("{}-{}", since.as_nanos(), std::process::id());
    let coordinator = CoordServer::start(tls, config, token, print_line).await?;
    let servers = coordinator.servers_address();
    let clients = coordinator.clients_address();
    print_line(&format!("coordinator for servers on {servers}, for clients on {clients}"));
    stop.recv().await;
    coordinator.stop().await;
    Ok(ExitCode::SUCCESS)
}

/// Prints a line without blocking, even if standard output is not read.
fn print_line(line: &str) {
    kvraft_server::stdout().line(&colours::highlight(line));
}

/// Merges the flags and the configuration file. Flags take precedence.
fn resolve(args: CoordArgs) -> Result<(CoordConfig, TlsSettings)> {
    let path = args.config.path("coord.toml");
    let (mut config, tls) = config_file::read_secure::<CoordConfig>(path.as_deref())?;
    overlay!(config, args; num_servers, lost_msgs_thresh, listen_servers, listen_clients);
    overlay!(config, args; tracing_server, lie_interval_ms);
    config.tracing_server = config.tracing_server.as_deref().map(without_credentials);
    config.validate().map_err(|error| anyhow!(error))?;
    Ok((config, args.tls.or(tls)))
}
