//! The names of segment files, and their recovery after a crash.
//!
//! The table and an incoming snapshot share one directory. A new file is numbered above every file
//! in it, so they never collide.

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Disk, DiskError, DiskFile};

use crate::error::found;

pub(crate) const DIR: &str = "records";
const EXTENSION: &str = "rec";
/// The extension of the segments that belong to `table.damaged`.
const DAMAGED_EXTENSION: &str = "damaged";

/// Open segment files by number. A missing file has no entry.
pub(in crate::table) type Files = BTreeMap<u64, Arc<dyn DiskFile>>;

pub(in crate::table) fn path(number: u64) -> String {
    path_with(number, EXTENSION)
}

pub(super) fn is_segment(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| extension == EXTENSION)
}

fn path_with(number: u64, extension: &str) -> String {
    format!("{DIR}/{number:016x}.{extension}")
}

/// Lists the numbers of the files with this extension. Other files are ignored.
fn list(disk: &dyn Disk, extension: &str) -> Result<Vec<u64>, DiskError> {
    let number = |name: &String| {
        let number = u64::from_str_radix(name.split_once('.')?.0, 16).ok()?;
        // Ignore huge numbers. New segments are numbered above all existing files, so a stray file
        // could otherwise use up the number range.
        (number < 1 << 48 && path_with(number, extension) == format!("{DIR}/{name}"))
            .then_some(number)
    };
    Ok(found(disk.list(DIR))?.unwrap_or_default().iter().filter_map(number).collect())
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

/// Opens all segments in the directory. With `is_set_aside`, also opens the segments of
/// `table.damaged`, which take precedence over current segments with the same number.
pub(in crate::table) fn open_all(
    disk: &dyn Disk,
    is_set_aside: bool,
) -> Result<BTreeMap<u64, Box<dyn DiskFile>>, DiskError> {
    let mut files = BTreeMap::new();
    for extension in [EXTENSION].into_iter().chain(is_set_aside.then_some(DAMAGED_EXTENSION)) {
        for number in list(disk, extension)? {
            files.insert(number, disk.open(&path_with(number, extension))?);
        }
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
    let above = list(disk, EXTENSION)?.into_iter().max().map_or(1, |number| number + 1);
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
) -> Result<Vec<String>, DiskError> {
    let mut unlisted = list(disk, EXTENSION)?;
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

/// Gives all segments the extension `.damaged`, so that they are preserved with `table.damaged`.
pub(crate) fn set_aside(disk: &dyn Disk) -> Result<(), DiskError> {
    let numbers = list(disk, EXTENSION)?;
    for number in &numbers {
        disk.rename(&path(*number), &path_with(*number, DAMAGED_EXTENSION))?;
    }
    if numbers.is_empty() { Ok(()) } else { disk.sync_dir(DIR) }
}

/// Removes the segments that were kept along with a damaged table. Only a failed sync is an error.
pub(crate) fn remove_set_aside(disk: &dyn Disk) -> Result<(), DiskError> {
    let mut has_removed = false;
    for number in list(disk, DAMAGED_EXTENSION).unwrap_or_default() {
        has_removed |= disk.remove(&path_with(number, DAMAGED_EXTENSION)).is_ok();
    }
    // Some file systems free the space only after this sync.
    if has_removed { disk.sync_dir(DIR) } else { Ok(()) }
}
