//! `kvraft backup`: saves a running cluster once or continuously, or verifies a backup.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail};
use axum::{Router, routing::get};
use kvraft_client::Client;
use kvraft_migrate::{
    continuous::{self, Metrics},
    read_header, snapshot, verify,
};
use tokio::net::TcpListener;

use super::Terminal;
use crate::common::{
    connection::{Connection, parse_duration},
    signals::Stop,
};

/// Save the data of a running cluster to a file or to S3
///
/// The file is in etcd's snapshot format, so `etcdutl snapshot restore` also accepts it. It is
/// taken from the leader or, if there is none, from the first server that responds. For S3, set
/// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, and for a compatible store also
/// AWS_ENDPOINT_URL.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft backup monday.db
  kvraft backup monday.db --endpoints 10.0.0.1:2379,10.0.0.2:2379
  kvraft restore monday.db --data-dir ./new
  kvraft backup --continuous ./backups
  kvraft restore ./backups --at 2026-12-20T14:05:00Z --data-dir ./new
  kvraft backup --continuous s3://backups/prod --listen-metrics 127.0.0.1:2382
  kvraft backup --verify s3://backups/prod")]
pub(crate) struct BackupArgs {
    /// Destination path, or s3://BUCKET/NAME
    file: PathBuf,
    /// Keep running and save every change to this directory or prefix, which can be restored to any
    /// revision
    #[arg(long, conflicts_with = "overwrite")]
    continuous: bool,
    /// Retention period; older data is deleted
    #[arg(long, value_name = "TIME", default_value = "168h", value_parser = parse_duration, requires = "continuous")]
    keep: Duration,
    /// Interval between full backups, which reduce the changes that a restore must replay
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_duration, requires = "continuous")]
    base_every: Duration,
    /// Serve the backup's Prometheus metrics at /metrics on this IP address and port
    #[arg(long, value_name = "ADDRESS", requires = "continuous")]
    listen_metrics: Option<SocketAddr>,
    /// Save nothing, but check all of an existing backup for damage; needs no cluster
    #[arg(long, conflicts_with_all = ["continuous", "overwrite"])]
    #[arg(conflicts_with_all = ["keep", "base_every", "listen_metrics"])]
    verify: bool,
    /// Overwrite the file if it exists
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: BackupArgs) -> Result<()> {
    let BackupArgs { file, keep, base_every, overwrite, connection, .. } = &args;
    if args.verify {
        return tokio::task::block_in_place(|| verify::run(file, &Terminal));
    }
    if args.continuous {
        let metrics = Metrics::default();
        if let Some(address) = args.listen_metrics {
            serve_metrics(address, metrics.clone()).await?;
        }
        connection.ask(async |client| Ok(read_header(client).await?)).await?;
        let policy = continuous::Policy { keep: *keep, base_every: *base_every };
        let connect = |endpoints: &[String]| connection.client_of(endpoints);
        let (client, terminal) = (connection.client()?, Arc::new(Terminal));
        return continuous::run_with_metrics(client, &connect, file, policy, terminal, metrics)
            .await;
    }
    // Prompt for the password before installing signal handlers, so that Ctrl-C still exits.
    connection.user.login()?;
    let mut stop = Stop::listen().and_hangup();
    let save = async |client: &Client| snapshot::save(client, file, *overwrite, &Terminal).await;
    tokio::select! {
        saved = connection.ask(save) => saved,
        signal = stop.recv() => bail!("{signal}: the backup was not finished"),
    }
}

/// Serves `/metrics` in the background.
async fn serve_metrics(address: SocketAddr, metrics: Metrics) -> Result<()> {
    let listener = TcpListener::bind(address).await;
    let listener =
        listener.with_context(|| format!("--listen-metrics: cannot listen on {address}"))?;
    let page =
        move || async move { ([("content-type", "text/plain; version=0.0.4")], metrics.encode()) };
    tokio::spawn(axum::serve(listener, Router::new().route("/metrics", get(page))).into_future());
    Ok(())
}
