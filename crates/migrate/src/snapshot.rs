//! Saves a running cluster or a stopped server to a file in etcd's snapshot format.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kvraft_backup::{Exported, Progress, SalvageReport};
use kvraft_base::{DiskFile, units::format_size};
use kvraft_client::{Client, EndpointId, Error};
use kvraft_server::{LOCK_FILE, REPLACED_DIRECTORY, RealDisk};
use openssl::sha::Sha256;
use tokio::{sync::mpsc, task::spawn_blocking};

use crate::{
    Reporter,
    bucket::Store,
    file::{self, PartialFile},
};

/// The number of received parts that may wait to be hashed. A part has up to 32 KiB.
const QUEUED_COUNT_MAX: usize = 32;

/// Saves a running cluster to `path`. Dropping the future removes the partial file.
pub async fn save(
    client: &Client,
    path: &Path,
    overwrite: bool,
    reporter: &dyn Reporter,
) -> Result<()> {
    let (size, server) = match Store::open(path)? {
        Some(store) => {
            let is_name = !path.as_os_str().as_encoded_bytes().ends_with(b"/");
            ensure!(
                is_name && !store.is_prefix().await?,
                "{} is a prefix: name an object in it, such as monday.db, or use --continuous \
                 without --overwrite",
                path.display()
            );
            if !overwrite {
                store.reject_existing("").await?;
            }
            // With a local copy, the server need not keep its snapshot open during a slow upload.
            let file = file::temporary()?;
            let saved = fetch(client, &*file, reporter).await.map_err(file::explain_temporary)?;
            store.upload("", &*file, overwrite, reporter).await?;
            saved
        }
        None => {
            let partial = PartialFile::create(path, overwrite)?;
            let saved = fetch(client, &*partial.file, reporter).await?;
            partial.finish()?;
            saved
        }
    };
    reporter.info(&format!("{}: {}, saved from {server}", path.display(), format_size(size)))
}

/// Downloads a snapshot, and returns its size and the name of the server that sent it.
async fn fetch(
    client: &Client,
    file: &dyn DiskFile,
    reporter: &dyn Reporter,
) -> Result<(u64, String)> {
    let (endpoint, server) = choose_server(client).await?;
    Ok((download(client, endpoint, file, reporter).await?, server))
}

/// Saves the data directory of a stopped server to `path`.
pub fn export(
    disk: &RealDisk,
    path: &Path,
    overwrite: bool,
    reporter: &dyn Reporter,
) -> Result<Exported> {
    write_stopped(disk, path, overwrite, reporter, |file, progress| {
        let done = kvraft_backup::export(disk, SCHEMES, file, progress)?;
        Ok((done.size_bytes, done))
    })
}

/// Saves everything that is readable in the damaged data directory of a stopped server to `path`.
pub fn salvage(
    disk: &RealDisk,
    path: &Path,
    overwrite: bool,
    reporter: &dyn Reporter,
) -> Result<SalvageReport> {
    write_stopped(disk, path, overwrite, reporter, |file, progress| {
        let done = kvraft_backup::salvage(disk, SCHEMES, file, progress)?;
        ensure!(
            done.record_count > 0 || (done.lost.is_empty() && done.problems.is_empty()),
            "no record is readable"
        );
        Ok((done.size_bytes, done))
    })
}

/// The schemes of the members' URLs in the backup of a stopped server.
const SCHEMES: (&str, &str) = ("http", "http");

/// Creates a snapshot file. `write` fills it, and returns its size and a summary.
fn write_stopped<T>(
    disk: &RealDisk,
    path: &Path,
    overwrite: bool,
    reporter: &dyn Reporter,
    write: impl FnOnce(&dyn DiskFile, &mut Progress<'_>) -> Result<(u64, T)>,
) -> Result<T> {
    reject_server_file(disk, path)?;
    let partial = PartialFile::create(path, overwrite)?;
    let file = &*partial.file;
    let segments = std::fs::read_dir(disk.path().join("records")).into_iter().flatten().flatten();
    let paths = segments.map(|entry| entry.path()).chain([disk.path().join("table")]);
    let table_size = paths.filter_map(|path| path.metadata().ok()).map(|it| it.len()).sum();
    let (size_bytes, done) = write(file, &mut reporter.step("writing", table_size))
        .with_context(|| format!("data directory {}", disk.path().display()))?;
    let sum = file::sha256(file, size_bytes, &mut reporter.step("checksum", size_bytes))?;
    file.write_at(size_bytes, &sum)?;
    partial.finish()?;
    Ok(done)
}

/// Fails if an export to `path` would replace or join the files that it reads.
fn reject_server_file(disk: &RealDisk, path: &Path) -> Result<()> {
    let resolve = |it: &Path| it.canonicalize().with_context(|| it.display().to_string());
    let destination = resolve(file::parent_of(path))?.join(path.file_name().unwrap_or_default());
    let directory = resolve(disk.path())?;
    let Ok(inside) = destination.strip_prefix(directory) else { return Ok(()) };
    let name = inside.iter().next().and_then(|name| name.to_str()).unwrap_or_default();
    let others = [LOCK_FILE, REPLACED_DIRECTORY, "journal", "records", "member", "snap", "wal"];
    ensure!(
        kvraft_store::Signature::of(name).is_none() && !others.contains(&name),
        "{} belongs to the server: choose a path outside the data directory",
        path.display()
    );
    Ok(())
}

/// Downloads a server's snapshot, verifies its checksum, and returns its size.
pub(crate) async fn download(
    client: &Client,
    endpoint: EndpointId,
    file: &dyn DiskFile,
    reporter: &dyn Reporter,
) -> Result<u64> {
    let mut snapshot = client.snapshot(endpoint).await.context("requesting a snapshot")?;
    let (unhashed, parts) = mpsc::channel(QUEUED_COUNT_MAX);
    let is_intact = spawn_blocking(|| ends_with_checksum(parts));
    let mut size = 0;
    let mut progress = None;
    while let Some(part) = snapshot.next().await.context("receiving the snapshot")? {
        let part_size = part.blob.len() as u64;
        file.write_at(size, &part.blob)?;
        size += part_size;
        let start = || reporter.step("saving", part.remaining_bytes + size);
        ensure!(progress.get_or_insert_with(start)(part_size), "the backup was cancelled");
        unhashed.send(part.blob).await?;
    }
    drop(unhashed);
    ensure!(is_intact.await?, "the snapshot does not match its checksum: try again");
    Ok(size)
}

/// Whether the last part is the SHA-256 of all earlier parts. Blocks until the channel is closed.
fn ends_with_checksum(mut parts: mpsc::Receiver<Bytes>) -> bool {
    let mut sum = Sha256::new();
    let mut last = Bytes::new();
    while let Some(part) = parts.blocking_recv() {
        sum.update(&last);
        last = part;
    }
    sum.finish()[..] == last[..]
}

/// Returns the id and name of the leader, which has every acknowledged write, or else of any server
/// that responds.
pub(crate) async fn choose_server(client: &Client) -> Result<(EndpointId, String)> {
    let leader = client.find_leader().await;
    if let Some((endpoint, name)) = client.endpoints().find(|(id, _)| Some(*id) == leader) {
        return Ok((endpoint, name.to_owned()));
    }
    let mut failure = None;
    for (endpoint, name) in client.endpoints() {
        match client.status(endpoint).await {
            Ok(_) => return Ok((endpoint, name.to_owned())),
            // A server's rejection is more informative than a connection error.
            Err(error) if failure.is_none() || matches!(error, Error::Refused { .. }) => {
                failure = Some(error);
            }
            Err(_) => {}
        }
    }
    Err(failure.context("no endpoint is given")?).context("requesting a snapshot")
}
