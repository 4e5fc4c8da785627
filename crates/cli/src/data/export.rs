//! `kvraft export`: saves a stopped server's state to a snapshot file.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use kvraft_backup::{export, sha256};
use kvraft_base::DiskErrorKind;
use kvraft_server::RealDisk;

use crate::{
    common::data_dir::refuse_other_folder,
    data::backup_file::{Unfinished, advance, progress, size_text},
    output::print,
};

/// Save the data of a stopped server to a file that etcd can restore
///
/// For a running cluster, use `kvraft backup`.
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

/// Runs the command.
pub(crate) fn run(args: &ExportArgs) -> Result<()> {
    let directory = &args.data_dir;
    refuse_other_folder(directory)?;
    let disk = RealDisk::open(directory).map_err(|error| match advice(error.kind) {
        Some(advice) => anyhow::Error::new(error).context(advice),
        None => error.into(),
    })?;
    let unfinished = Unfinished::create(&args.file, args.overwrite)?;
    let table_size = std::fs::metadata(directory.join("table")).map_or(0, |table| table.len());
    let bar = progress("writing", table_size);
    let done = export(&disk, ("http", "http"), &*unfinished.file, &mut advance(&bar));
    let done = done.with_context(|| format!("data directory {}", directory.display()))?;
    let bar = progress("checksum", done.size_bytes);
    let sum = sha256(&*unfinished.file, done.size_bytes, &mut advance(&bar))?;
    unfinished.file.write_at(done.size_bytes, &sum)?;
    unfinished.finish()?;
    let mut text = format!(
        "{}: {}, revision {}, hash {} (HashKV)\n",
        args.file.display(),
        size_text(done.size_bytes),
        done.hash.revision,
        done.hash.hash,
    );
    if 0 < done.uncommitted {
        text.push_str(&format!(
            "The end of its log, from index {} to {}, may not have been committed. It is in the \
             file.\n",
            done.last.index.0 - done.uncommitted + 1,
            done.last.index
        ));
    }
    if !done.is_whole {
        text.push_str(
            "A part of this server's log is LOST, and with it perhaps acknowledged writes. If another \
             server is left, save its data instead.\n",
        );
    }
    if let Some(damage) = done.table_damage {
        text.push_str(&format!(
            "{damage}. All that is there could be read, but keys may be missing. If another server is \
             left, save its data instead.\n"
        ));
    }
    print(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `kvraft backup` only works with a running server.
    #[test]
    fn each_problem_has_its_own_advice() {
        assert!(advice(DiskErrorKind::Locked).unwrap().contains("kvraft backup"));
        assert!(advice(DiskErrorKind::Denied).unwrap().contains("export the copy"));
        assert_eq!(advice(DiskErrorKind::Failed), None);
    }
}
