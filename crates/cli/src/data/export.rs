//! `kvraft export`: saves a stopped server's state to a snapshot file.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use kvraft_backup::{BackupError, LostChange, SalvageReport};
use kvraft_base::{DiskErrorKind, Escaped, units::format_size};
use kvraft_bootstrap::data_dir::refuse_other_folder;
use kvraft_migrate::snapshot::{export, salvage};
use kvraft_server::RealDisk;
use kvraft_store::{OpenError, OwnerEvidence};

use super::Terminal;

/// Save the data of a stopped server to a file that etcd can restore
///
/// For a running cluster, use `kvraft backup`. If the directory is damaged or has lost a part of
/// its log, the export fails and writes no file.
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft export data.db --data-dir ./data/server-1/data
  etcdutl snapshot restore data.db --data-dir ./etcd")]
pub(crate) struct ExportArgs {
    /// Destination path
    file: PathBuf,
    /// The stopped server's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    overwrite: bool,
    /// Save everything that is readable in a damaged directory, and list the keys that are lost
    #[arg(long)]
    salvage: bool,
}

/// Suggests a fix for a data directory that cannot be opened.
fn advice(problem: DiskErrorKind) -> Option<&'static str> {
    match problem {
        DiskErrorKind::Locked => Some("save a running server with 'kvraft backup'"),
        DiskErrorKind::Denied => Some(
            "the data directory must be writable: if its disk is read-only, copy it to another \
             one, and export the copy",
        ),
        _ => None,
    }
}

pub(crate) fn run(args: &ExportArgs) -> Result<()> {
    let directory = &args.data_dir;
    if !(args.salvage && has_lost_identity(directory)) {
        refuse_other_folder(directory)?;
    }
    let disk = RealDisk::open(directory).map_err(|error| match advice(error.kind) {
        Some(advice) => anyhow::Error::new(error).context(advice),
        None => error.into(),
    })?;
    if args.salvage {
        let report = salvage(&disk, &args.file, args.overwrite, &Terminal::default())?;
        print_salvaged(&args.file, &report);
        return Ok(());
    }
    let done =
        export(&disk, &args.file, args.overwrite, &Terminal::default()).map_err(suggest_salvage)?;
    let path = args.file.display();
    let size = format_size(done.size_bytes);
    let hash = done.hash;
    println!("{path}: {size}, revision {}, hash {} (HashKV)", hash.revision, hash.hash);
    if done.uncommitted > 0 {
        let first = done.last.index.0 - done.uncommitted + 1;
        let last = done.last.index;
        println!(
            "Log entries {first} to {last} may not have been committed, but are included in \
             the exported file."
        );
    }
    Ok(())
}

/// Whether the directory holds a member's data without a usable identity, which salvage accepts.
fn has_lost_identity(directory: &Path) -> bool {
    let Ok(disk) = RealDisk::inspect(directory) else { return false };
    match kvraft_store::read_identity(&disk) {
        Err(OpenError::NotFormatted { .. }) => {
            kvraft_store::refuse_unfinished(&disk).is_ok() && OwnerEvidence::read(&disk).has_data
        }
        Err(OpenError::IdentityLost { .. } | OpenError::Foreign { .. }) => true,
        Ok(_) | Err(_) => false,
    }
}

/// Adds the advice to use `--salvage` if the error is damage to the data directory.
fn suggest_salvage(error: anyhow::Error) -> anyhow::Error {
    if !error.downcast_ref::<BackupError>().is_some_and(BackupError::is_damaged_directory) {
        return error;
    }
    anyhow!("{error:#}. Export another server's data, or add --salvage to save what is readable")
}

fn print_salvaged(file: &Path, report: &SalvageReport) {
    let path = file.display();
    let size = format_size(report.size_bytes);
    println!("{path}: {size}, records saved: {}, lost: {}", report.record_count, report.lost.len());
    report.lost.iter().for_each(|lost| println!("{}", describe_loss(lost)));
    report.problems.iter().for_each(|problem| println!("warning: {problem}"));
    if !report.lost.is_empty() {
        println!(
            "The key names above were read from damaged bytes and may be misspelled. Another \
             server's data may still have these keys."
        );
    }
}

fn describe_loss(LostChange { name, saved }: &LostChange) -> String {
    let key = name
        .key
        .as_ref()
        .map_or_else(|| "(unreadable key)".to_owned(), |it| Escaped(it).to_string());
    let revision = name.revision.map_or_else(|| "?".to_owned(), |revision| revision.to_string());
    let change = if name.is_tombstone { "deletion" } else { "value" };
    let effect = match saved {
        Some(saved) if Some(*saved) > name.revision => {
            format!("; the newer revision {saved} is saved")
        }
        Some(saved) => format!("; the file has the OUTDATED revision {saved}"),
        None => String::new(),
    };
    format!("lost: {key}, {change} of revision {revision}{effect}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A locked directory means that its server is running. Only then is `kvraft backup` suggested.
    #[test]
    fn advice_depends_on_the_disk_error() {
        assert!(advice(DiskErrorKind::Locked).unwrap().contains("kvraft backup"));
        assert!(advice(DiskErrorKind::Denied).unwrap().contains("export the copy"));
        assert_eq!(advice(DiskErrorKind::Failed), None);
    }
}
