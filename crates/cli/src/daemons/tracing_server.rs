//! `kvraft tracing-server`: collects the traces of nodes until a signal arrives.

use std::{net::SocketAddr, path::PathBuf, process::ExitCode};

use anyhow::Result;
use kvraft_server::{
    Collector, CollectorConfig, CollectorOptions, LogFormat, parse_listen_address, stdout,
};
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::common::{
    config_file::{self, ConfigArgs, overlay},
    panics,
    signals::Stop,
    tls_args::ServiceTls,
};

/// Collect the traces of servers and clients in two files
///
/// Every process started with --tracing-server sends its actions here. They are written as JSON
/// lines and for ShiViz, with a vector clock per node. The files lag by at most three seconds, and
/// are complete after a clean stop. The ShiViz log is valid at all times, also after a process was
/// killed or restarted. Each start renames existing files, as in trace_output.old-1.log.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft tracing-server
  kvraft tracing-server --config config/tracing_server.toml
  kvraft tracing-server --config-dir samples
  kvraft cluster -n 3 --tracing-server 127.0.0.1:23000
  kvraft trace check trace_output.log
  kvraft trace convert --to shiviz trace_output.log -o shiviz.log")]
pub(crate) struct TracingServerArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Address to listen on for nodes [default: 127.0.0.1:23000]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Output file for JSON lines [default: trace_output.log]
    #[arg(long, value_name = "FILE")]
    output_file: Option<PathBuf>,
    /// Output file for ShiViz [default: shiviz_output.log]
    #[arg(long, value_name = "FILE")]
    shiviz_output_file: Option<PathBuf>,
    /// Leave the token records out of the ShiViz log; the causal order stays the same
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    omit_tokens: Option<bool>,
    #[command(flatten, next_help_heading = "TLS")]
    tls: ServiceTls,
}

/// The configuration file. It repeats the keys of `CollectorConfig`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct FileSettings {
    #[serde(deserialize_with = "listen_address")]
    listen: Option<SocketAddr>,
    output_file: Option<PathBuf>,
    shiviz_output_file: Option<PathBuf>,
    omit_tokens: bool,
}

fn listen_address<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(from)?;
    parse_listen_address(&text).map(Some).map_err(D::Error::custom)
}

/// Runs until a signal arrives. Exits with 0 after a clean stop.
pub(crate) async fn run(args: TracingServerArgs) -> Result<ExitCode> {
    let path = args.config.path("tracing_server.toml");
    let (file, tls) = config_file::read_secure::<FileSettings>(path.as_deref())?;
    let mut config = CollectorConfig::default();
    overlay!(config, file; listen, output_file, shiviz_output_file);
    overlay!(config, args; listen, output_file, shiviz_output_file);
    let omits_tokens = args.omit_tokens.unwrap_or(file.omit_tokens);
    let options = CollectorOptions::default().omit_tokens(omits_tokens);
    kvraft_server::start_logs(LogFormat::Text, "info")?;
    panics::report();
    kvraft_server::raise_open_files_limit();
    let mut stop = Stop::listen();
    let tls = args.tls.or(tls);
    let mut collector = Collector::start(&tls, config.clone(), options).await?;
    stdout().line(&format!("tracing server on {}", collector.local_address()));
    tokio::select! {
        failed = collector.failed() => failed?,
        _ = stop.recv() => {}
    }
    let count = collector.stop().await?;
    let json = config.output_file.display();
    let shiviz = config.shiviz_output_file.display();
    let omitted = if omits_tokens { " (without the token records)" } else { "" };
    stdout().line(&format!("wrote {count} records to {json} and {shiviz}{omitted}"));
    Ok(ExitCode::SUCCESS)
}
