//! `kvraft backup`: saves a running cluster to a snapshot file, or continuously to a directory.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use kvraft_client::Client;
use kvraft_migrate::{continuous, read_header, snapshot};

use super::Terminal;
use crate::common::{
    connection::{Connection, parse_duration},
    signals::Stop,
};

/// Save the data of a running cluster to a file
///
/// The file is in etcd's snapshot format, so `etcdutl snapshot restore` also accepts it. It is
/// taken from the leader or, if there is none, from the first server that responds.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft backup monday.db
  kvraft backup monday.db --endpoints 10.0.0.1:2379,10.0.0.2:2379
  kvraft restore monday.db --data-dir ./new
  kvraft backup --continuous ./backups
  kvraft restore ./backups --at 2026-12-20T14:05:00Z --data-dir ./new")]
pub(crate) struct BackupArgs {
    /// Destination path
    file: PathBuf,
    /// Keep running and save every change to a directory at this path, which can be restored to any
    /// revision
    #[arg(long, conflicts_with = "overwrite")]
    continuous: bool,
    /// Retention period; older data is deleted
    #[arg(long, value_name = "TIME", default_value = "168h", value_parser = parse_duration, requires = "continuous")]
    keep: Duration,
    /// Interval between full backups, which reduce the changes that a restore must replay
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_duration, requires = "continuous")]
    base_every: Duration,
    /// Overwrite the file if it exists
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: BackupArgs) -> Result<()> {
    let BackupArgs { file, keep, base_every, overwrite, connection, .. } = &args;
    if args.continuous {
        connection.ask(async |client| Ok(read_header(client).await?)).await?;
        let policy = continuous::Policy { keep: *keep, base_every: *base_every };
        let connect = |endpoints: &[String]| connection.client_of(endpoints);
        let client = connection.client()?;
        return continuous::run(client, &connect, file, policy, Arc::new(Terminal)).await;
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
