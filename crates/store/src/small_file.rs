//! Small files with a trailing checksum, which are replaced atomically.
//!
//! Invariant: after a crash, the path holds either the old file or the new one.

use bytes::Bytes;
use kvraft_base::{Disk, DiskError, Writer, checksum};

/// Returns the written bytes followed by their CRC-32C.
pub(crate) fn finish_checked(mut writer: Writer) -> Bytes {
    let sum = checksum(writer.as_slice());
    writer.u32(sum);
    writer.finish()
}

/// Returns the bytes before the checksum, or `None` on a mismatch.
pub(crate) fn checked_body(bytes: &[u8]) -> Option<&[u8]> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    (checksum(body).to_le_bytes() == *sum).then_some(body)
}

/// Durably replaces the file at `path` in the data directory, by writing and renaming `temp_path`.
pub(crate) fn replace(
    disk: &dyn Disk,
    path: &str,
    temp_path: &str,
    bytes: &[u8],
) -> Result<(), DiskError> {
    let file = disk.create(temp_path)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    disk.rename(temp_path, path)?;
    disk.sync_dir("")
}
