//! The names of segment files, and their recovery after a crash.
//!
//! The table and an incoming snapshot share one directory. A new file is numbered above every file
//! in it, so they never collide.

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Disk, DiskError, DiskFile};

use crate::{directory::replacement::Replacement, error::found};

pub(crate) const DIR: &str = "records";
pub(in crate::table) const EXTENSION: &str = "rec";

/// Open segment files by number. A missing file has no entry.
pub(in crate::table) type Files = BTreeMap<u64, Arc<dyn DiskFile>>;

pub(in crate::table) fn path(number: u64) -> String {
    path_with(number, EXTENSION)
}

pub(super) fn is_segment(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| extension == EXTENSION)
}

pub(in crate::table) fn path_with(number: u64, extension: &str) -> String {
    format!("{DIR}/{number:016x}.{extension}")
}

/// Lists the number and the extension of each file whose name begins like a segment's.
pub(crate) fn list_all(disk: &dyn Disk) -> Result<Vec<(u64, String)>, DiskError> {
    let names = found(disk.list(DIR))?.unwrap_or_default();
    Ok(names.iter().filter_map(|name| parse_name(name)).collect())
}

/// Splits a name that begins like a segment's into its number and its extension.
pub(in crate::table) fn parse_name(name: &str) -> Option<(u64, String)> {
    let (digits, extension) = name.split_once('.')?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    // Ignore huge numbers. New segments are numbered above all existing files, so a stray file
    // could otherwise use up the number range.
    (number < 1 << 48 && path_with(number, extension) == format!("{DIR}/{name}"))
        .then(|| (number, extension.to_owned()))
}

/// Lists the numbers of the segments. Other files are ignored.
pub(in crate::table) fn list(disk: &dyn Disk) -> Result<Vec<u64>, DiskError> {
    let segments = list_all(disk)?.into_iter().filter(|(_, extension)| extension == EXTENSION);
    Ok(segments.map(|(number, _)| number).collect())
}

pub(in crate::table) fn open(
    disk: &dyn Disk,
    numbers: impl IntoIterator<Item = u64>,
) -> Result<Files, DiskError> {
    let mut files = Files::new();
    for number in numbers {
        files.extend(found(disk.open(&path(number)))?.map(|file| (number, Arc::from(file))));
    }
    Ok(files)
}

/// Creates a file whose number is at least `number_min`. Its name is not durable yet.
pub(super) fn create(
    disk: &dyn Disk,
    number_min: u64,
    is_first: bool,
) -> Result<(u64, Arc<dyn DiskFile>), DiskError> {
    // Another program may have deleted the directory.
    if is_first || found(disk.list(DIR))?.is_none() {
        disk.create_dir(DIR)?;
        disk.sync_dir("")?;
    }
    // Segments that were set aside count too, so that they can get their names back.
    let above = list_all(disk)?.into_iter().map(|(number, _)| number + 1).max().unwrap_or(1);
    let number = above.max(number_min);
    Ok((number, disk.create(&path(number))?.into()))
}

/// Removes these segment files. Also syncs the directory, because some file systems free the space
/// only then.
pub(in crate::table) fn remove(disk: &dyn Disk, numbers: &[u64]) -> Result<(), DiskError> {
    let mut is_changed = false;
    for number in numbers {
        is_changed |= found(disk.remove(&path(*number)))?.is_some();
    }
    if is_changed { disk.sync_dir(DIR) } else { Ok(()) }
}

/// Removes the files that `lengths` does not list, and truncates the others to their length.
/// Returns the paths of the removed files.
pub(in crate::table) fn trim(
    disk: &dyn Disk,
    lengths: &BTreeMap<u64, u64>,
    files: &Files,
    _: Replacement,
) -> Result<Vec<String>, DiskError> {
    let mut unlisted = list(disk)?;
    unlisted.retain(|number| !lengths.contains_key(number));
    remove(disk, &unlisted)?;
    for (number, length) in lengths {
        if let Some(file) = files.get(number)
            && file.size()? > *length
        {
            file.set_len(*length)?;
        }
    }
    Ok(unlisted.into_iter().map(path).collect())
}
