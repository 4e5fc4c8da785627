//! Saves a running cluster or a stopped server to a file in etcd's snapshot format.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::{Exported, Progress, SalvageReport};
use kvraft_base::{DiskFile, units::format_size};
use kvraft_client::Client;
use kvraft_server::{LOCK_FILE, REPLACED_DIRECTORY, RealDisk};

pub use crate::download::Accept;
use crate::{
    Reporter,
    bucket::Store,
    download::download,
    file::{self, PartialFile},
};

/// Saves a running cluster to `path`. Dropping the future removes the partial file.
pub async fn save(
    client: &Client,
    path: &Path,
    overwrite: bool,
    accept: Accept,
    reporter: &dyn Reporter,
) -> Result<()> {
    let fetch = async |file: &dyn DiskFile| {
        let server = download(client, accept, file, reporter).await?;
        anyhow::Ok((file.size()?, server))
    };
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
            let saved = fetch(&*file).await.map_err(file::explain_temporary)?;
            store.upload("", &*file, overwrite, reporter).await?;
            saved
        }
        None => {
            let partial = PartialFile::create(path, overwrite)?;
            let saved = fetch(&*partial.file).await?;
            partial.finish()?;
            saved
        }
    };
    reporter.info(&format!("{}: {}, saved from {server}", path.display(), format_size(size)))
}

/// Saves the data directory of a stopped server to `path`. Fails if its data is known to be
/// incomplete or wrong.
pub fn export(
    disk: &RealDisk,
    path: &Path,
    overwrite: bool,
    reporter: &dyn Reporter,
) -> Result<Exported> {
    write_stopped(disk, path, overwrite, reporter, |file, progress| {
        let done = kvraft_backup::export(disk, SCHEMES, file, progress)?;
        done.check_complete()?;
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
