//! `kvraft backup`: saves a running cluster to a snapshot file, or continuously to a directory.

mod continuous;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::DiskFile;
use kvraft_client::{Client, EndpointId, Error};
use sha2::{Digest as _, Sha256};

use crate::{
    common::{
        connection::{Connection, parse_duration},
        signals::Stop,
    },
    data::backup_file::{SUM_SIZE_BYTES, Unfinished, progress, size_text},
    output::print,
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

/// Runs the command.
pub(crate) async fn run(args: BackupArgs) -> Result<()> {
    if args.continuous {
        return continuous::run(&args).await;
    }
    // Prompt for the password before installing signal handlers, so that Ctrl-C still exits.
    args.connection.user.login()?;
    let mut stop = Stop::listen().and_hangup();
    let file = Unfinished::create(&args.file, args.overwrite)?;
    let save = async |client: &Client| {
        let (endpoint, name) = choose(client).await?;
        Ok((save_from(client, endpoint, &*file.file).await?, name))
    };
    let (size, server) = tokio::select! {
        saved = args.connection.ask(save) => saved?,
        // Dropping `file` removes the partial backup.
        signal = stop.asked() => bail!("{signal}: the backup was not finished"),
    };
    file.finish()?;
    let (path, size) = (args.file.display(), size_text(size));
    print(format!("{path}: {size}, saved from {server}\n").as_bytes())
}

/// Downloads a server's snapshot, verifies its checksum, and returns its size.
async fn save_from(client: &Client, endpoint: EndpointId, file: &dyn DiskFile) -> Result<u64> {
    let mut snapshot = client.snapshot(endpoint).await.context("asking for a backup")?;
    let (mut at, mut sum) = (0, Sha256::new());
    let mut bar = None;
    // The last chunk is the checksum of all earlier chunks.
    let mut last = bytes::Bytes::new();
    while let Some(part) = snapshot.next().await.context("receiving the backup")? {
        sum.update(&last);
        file.write_at(at, &part.blob)?;
        at += part.blob.len() as u64;
        let bar = bar.get_or_insert_with(|| progress("saving", part.remaining_bytes + at));
        bar.set_position(at);
        last = part.blob;
    }
    let is_whole = last.len() == SUM_SIZE_BYTES && sum.finalize()[..] == last[..];
    ensure!(is_whole, "what has arrived does not match its checksum: try again");
    Ok(at)
}

/// Returns the server to save from, and its name.
async fn choose(client: &Client) -> Result<(EndpointId, String)> {
    let endpoint = find_server(client).await.context("asking for a backup")?;
    let name = client.endpoints().find(|(id, _)| *id == endpoint).map(|(_, name)| name.to_owned());
    Ok((endpoint, name.unwrap_or_default()))
}

/// Returns the leader, which has every acknowledged write, or else any server that responds.
async fn find_server(client: &Client) -> Result<EndpointId> {
    if let Some(leader) = client.find_leader().await {
        return Ok(leader);
    }
    let mut refusal = None;
    for (endpoint, _) in client.endpoints() {
        match client.status(endpoint).await {
            Ok(_) => return Ok(endpoint),
            // A server's rejection is more informative than a connection error.
            Err(error) if refusal.is_none() || matches!(error, Error::Refused { .. }) => {
                refusal = Some(error);
            }
            Err(_) => {}
        }
    }
    Err(refusal.context("there is no server to ask")?.into())
}
