//! The volumes of a case, and the shortage of space on them.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use kvraft_harness::output;

use crate::files::Files;

/// Above the free space at which a follower without a table limits its log. Only used pages count.
pub(crate) const AMPLE_BYTES: u64 = 8 << 30;

/// Mounts a volume in memory.
pub(crate) fn mount(path: &Path, size_bytes: u64) -> Result<()> {
    fs::create_dir_all(path)?;
    let size = format!("size={size_bytes}");
    output(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(path)).map(drop)
}

/// Writes the directory `data` to a new volume at its parent, which leaves `free_bytes`.
pub(crate) fn write_to_full_volume(files: &Files, data: &Path, free_bytes: u64) -> Result<()> {
    let page_size = rustix::fs::statvfs(volume_of(data))?.f_bsize;
    let sizes = files.0.values().flatten().map(|bytes| bytes.len() as u64);
    let used_bytes: u64 = sizes.map(|size| size.next_multiple_of(page_size)).sum();
    mount(volume_of(data), used_bytes + free_bytes)?;
    files.write(data)?;
    let left_bytes = free_space(data)?;
    ensure!(left_bytes == free_bytes, "the volume has {left_bytes} bytes free, not {free_bytes}");
    Ok(())
}

/// Moves the directory `data` from its full volume to the ample one beneath it.
pub(crate) fn leave_full_volume(data: &Path) -> Result<()> {
    let files = Files::read(data)?;
    output(Command::new("umount").arg(volume_of(data)))?;
    files.write(data)
}

/// Returns a flag that makes the disk of `data` count as nearly full. A server allocates a quarter
/// of its reserve if that is at most half of the free space, so this reserve allocates nothing.
pub(crate) fn excessive_reserve_flag(data: &Path) -> Result<String> {
    Ok(format!("--set=limits.disk-reserve={}", 6 * free_space(data)?))
}

fn volume_of(data: &Path) -> &Path {
    data.parent().expect("a data directory is in the folder of its case")
}

fn free_space(path: &Path) -> Result<u64> {
    let volume = rustix::fs::statvfs(path)?;
    Ok(volume.f_bavail * volume.f_frsize)
}
