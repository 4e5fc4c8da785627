//! Restores files that another program has deleted or replaced while this process has them open.
//!
//! Such a file is *detached*. Its data remains readable through the open handle, and is lost when
//! the process ends.
//!
//! Invariant: only a failed sync makes a restoration fatal. After any other error, ending the
//! process would destroy the data, so the caller tries again later.

use kvraft_base::{Damage, Disk, DiskError, DiskErrorKind, DiskFile};

use crate::{directory::unreadable::read_around, error::found};

const PIECE_BYTES: usize = 1 << 20;

pub(crate) fn damage(path: String) -> Damage {
    let detail = "the file was deleted or replaced; keep the server running until it is repaired";
    Damage::Lost { what: path, detail: detail.into() }
}

/// Copies `source` to a new, synced file at `path`, whose name is not durable yet.
pub(crate) fn copy(
    disk: &dyn Disk,
    source: &dyn DiskFile,
    path: &str,
) -> Result<Box<dyn DiskFile>, DiskError> {
    let size = source.size()?;
    // A copy that filled the disk would make other writes fail.
    if disk.free_bytes()? / 2 < size {
        let kind = DiskErrorKind::Full;
        let detail = "no space for a copy".to_owned();
        return Err(DiskError { kind, operation: "copy", path: path.into(), detail });
    }
    // Do not truncate a file that has taken the name: it may have other links.
    found(disk.remove(path))?;
    let target = disk.create(path)?;
    let copy_piece = |offset: u64| {
        let size = usize::try_from(size - offset).map_or(PIECE_BYTES, |it| it.min(PIECE_BYTES));
        target.write_at(offset, &read_around(source, offset, size)?.bytes)
    };
    let copied = (0..size).step_by(PIECE_BYTES).try_for_each(copy_piece);
    copied.inspect_err(|_| drop(disk.remove(path)))?;
    target.sync()?;
    Ok(target)
}

/// Renames a file that has taken the name of a detached one to `PATH.foreign`, or `PATH.foreign.2`
/// and so on. It may be an intact copy, which an operator has put in place of a damaged file.
pub(crate) fn keep_foreign(disk: &dyn Disk, path: &str) -> Result<(), DiskError> {
    let mut target = format!("{path}.foreign");
    for number in 2.. {
        if found(disk.open(&target))?.is_none() {
            break;
        }
        target = format!("{path}.foreign.{number}");
    }
    if found(disk.rename(path, &target))?.is_some() {
        disk.sync_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir))?;
    }
    Ok(())
}

/// Creates the directory `dir` durably, in case it was deleted with its files.
pub(crate) fn restore_dir(disk: &dyn Disk, dir: &str) -> Result<(), DiskError> {
    disk.create_dir(dir)?;
    disk.sync_dir("")
}

/// Maps the errors after which a restoration may be tried again to `None`.
pub(crate) fn unless_postponed<T>(result: Result<T, DiskError>) -> Result<Option<T>, DiskError> {
    match result {
        Err(error)
            if error.kind != DiskErrorKind::Severed && !error.operation.starts_with("sync") =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}
