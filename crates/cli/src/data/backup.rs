//! `kvraft backup`: saves a running cluster once or continuously, or verifies a backup.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail};
use axum::{
    Router,
    extract::{RawQuery, Request, State},
    http::StatusCode,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::get,
};
use kvraft_client::Client;
use kvraft_migrate::{
    continuous::{self, Metrics},
    snapshot, verify,
};
use kvraft_server::WebGuard;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::Terminal;
use crate::common::{connection::Connection, signals::Stop, units::parse_duration};

/// Save the data of a running cluster to a file or to S3
///
/// The file is in etcd's snapshot format, so `etcdutl snapshot restore` also accepts it. It has
/// every write that was acknowledged before the command began. The command tries the leader and
/// then the other endpoints, and skips a member that has no quorum or a CORRUPT alarm. For S3, set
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
    pub(crate) continuous: bool,
    /// Retention period, such as 30d; older data is deleted
    #[arg(long, value_name = "TIME", default_value = "168h", value_parser = parse_duration, requires = "continuous")]
    keep: Duration,
    /// Interval between full backups, which reduce the changes that a restore must replay
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_duration, requires = "continuous")]
    base_every: Duration,
    /// Serve the backup's /metrics and /readyz on this IP address and port
    #[arg(long, value_name = "ADDRESS", requires = "continuous")]
    listen_metrics: Option<SocketAddr>,
    /// Save nothing, but check all of an existing backup for damage; needs no cluster
    #[arg(long, conflicts_with_all = ["continuous", "overwrite"])]
    #[arg(conflicts_with_all = ["keep", "base_every", "listen_metrics"])]
    verify: bool,
    /// Overwrite the file if it exists
    #[arg(long)]
    overwrite: bool,
    /// If no endpoint has a quorum, save a member's own state, which may lack acknowledged writes
    #[arg(long, conflicts_with_all = ["continuous", "verify"])]
    allow_stale: bool,
    /// If a CORRUPT alarm applies to every endpoint, save data that may be wrong
    #[arg(long, conflicts_with_all = ["continuous", "verify"])]
    allow_corrupt: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: BackupArgs) -> Result<()> {
    let BackupArgs { file, overwrite, connection, .. } = &args;
    if args.verify {
        return tokio::task::block_in_place(|| verify::run(file, &Terminal::default()));
    }
    if args.continuous {
        return run_continuously(&args).await;
    }
    // Prompt for the password before installing signal handlers, so that Ctrl-C still exits.
    connection.user.login()?;
    let mut stop = Stop::listen().and_hangup();
    let accept = snapshot::Accept { stale: args.allow_stale, corrupt: args.allow_corrupt };
    let save = async |client: &Client| {
        snapshot::save(client, file, *overwrite, accept, &Terminal::default()).await
    };
    tokio::select! {
        saved = connection.ask(save) => saved,
        signal = stop.recv() => bail!("{signal}: the backup was not finished"),
    }
}

async fn run_continuously(args: &BackupArgs) -> Result<()> {
    let BackupArgs { file, connection, .. } = args;
    let metrics = Metrics::default();
    if let Some(address) = args.listen_metrics {
        serve_metrics(address, metrics.clone()).await?;
    }
    let policy = continuous::Policy { keep: args.keep, base_every: args.base_every };
    let builder = connection.client_builder()?;
    let mut signals = Stop::listen().and_hangup();
    let stop = CancellationToken::new();
    let terminal = Arc::new(Terminal { shutdown: stop.clone(), ..Terminal::default() });
    let run = continuous::run(builder, file, policy, terminal, metrics, &stop);
    let saving = connection.ask(async |_| run.await);
    let second_signal = async {
        let signal = signals.recv().await;
        eprintln!("{signal}: saving the last changes; repeat the signal to exit at once");
        stop.cancel();
        signals.recv().await
    };
    tokio::select! {
        saved = saving => saved,
        signal = second_signal => bail!("{signal}: the backup may lack the newest changes"),
    }
}

/// Serves `/metrics` and `/readyz` in the background.
async fn serve_metrics(address: SocketAddr, metrics: Metrics) -> Result<()> {
    let listener = TcpListener::bind(address).await;
    let listener =
        listener.with_context(|| format!("--listen-metrics: cannot listen on {address}"))?;
    let router =
        Router::new().route("/metrics", get(metrics_page)).route("/readyz", get(readiness));
    let guard = middleware::from_fn_with_state(Arc::default(), reject_web_pages);
    tokio::spawn(axum::serve(listener, router.layer(guard).with_state(metrics)).into_future());
    Ok(())
}

async fn reject_web_pages(guard: State<Arc<WebGuard>>, request: Request, next: Next) -> Response {
    match guard.admit(&request, false) {
        Ok(_) => next.run(request).await,
        Err(forbidden) => forbidden.into_response().into_response(),
    }
}

async fn metrics_page(metrics: State<Metrics>, RawQuery(query): RawQuery) -> Response {
    // The chart probes `/metrics?ready`, which also succeeds with an image that lacks `/readyz`.
    if query.as_deref() == Some("ready") {
        return readiness(metrics).await;
    }
    ([("content-type", "text/plain; version=0.0.4")], metrics.encode()).into_response()
}

async fn readiness(metrics: State<Metrics>) -> Response {
    match metrics.check_ready() {
        Ok(()) => "ok\n".into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}
