//! `kvraft tracing-server`: collects the traces of nodes until a signal arrives.

use std::{net::SocketAddr, path::PathBuf, process::ExitCode};

use anyhow::Result;
use kvraft_server::{Collector, CollectorConfig, LogFormat, parse_listen_address, stdout};

use crate::common::{
    config_file::{self, overlay},
    panics,
    signals::Stop,
    tls_args::ServiceTls,
};

/// Collect the traces of servers and clients in two files
///
/// Every process started with --tracing-server sends its actions here. They are written as JSON
/// lines and for ShiViz, with a vector clock per node. The files are overwritten at every start.
/// They lag by at most a second, and are complete after a clean stop.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft tracing-server
  kvraft tracing-server --config config/tracing_server.toml
  kvraft cluster -n 3 --tracing-server 127.0.0.1:23000
  kvraft trace check trace_output.log
  kvraft trace convert --to shiviz trace_output.log -o shiviz.log")]
pub(crate) struct TracingServerArgs {
    /// Read the configuration from this file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Address to listen on for nodes [default: 127.0.0.1:23000]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Output file for JSON lines [default: trace_output.log]
    #[arg(long, value_name = "FILE")]
    output_file: Option<PathBuf>,
    /// Output file for ShiViz [default: shiviz_output.log]
    #[arg(long, value_name = "FILE")]
    shiviz_output_file: Option<PathBuf>,
    #[command(flatten, next_help_heading = "TLS")]
    tls: ServiceTls,
}

/// Runs until a signal arrives. Exits with 0 after a clean stop.
pub(crate) async fn run(args: TracingServerArgs) -> Result<ExitCode> {
    let (mut config, tls) = config_file::read_secure::<CollectorConfig>(args.config.as_deref())?;
    overlay!(config, args; listen, output_file, shiviz_output_file);
    kvraft_server::start_logs(LogFormat::Text, "info")?;
    panics::report();
    kvraft_server::raise_open_files_limit();
    let mut stop = Stop::listen();
    let mut collector = Collector::start_over(&args.tls.or(tls), config.clone()).await?;
    stdout().line(&format!("tracing server on {}", collector.local_address()));
    tokio::select! {
        failed = collector.failed() => failed?,
        _ = stop.recv() => {}
    }
    let count = collector.stop().await?;
    let json = config.output_file.display();
    let shiviz = config.shiviz_output_file.display();
    stdout().line(&format!("wrote {count} records to {json} and {shiviz}"));
    Ok(ExitCode::SUCCESS)
}
