//! Small files with a trailing checksum, which are replaced atomically.
//!
//! Invariant: after a crash, the path holds either the old file or the new one.

use bytes::Bytes;
use kvraft_base::{Disk, DiskError, Reader, Writer, checksum};

/// Returns the written bytes followed by their CRC-32C.
pub(crate) fn finish_checked(mut writer: Writer) -> Bytes {
    let sum = checksum(writer.as_slice());
    writer.u32(sum);
    writer.finish()
}

/// Returns a reader for the bytes after `magic`, or `None` if the checksum or the magic is wrong.
pub(crate) fn checked_reader(bytes: &[u8], magic: u64) -> Option<Reader> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    let fields = body.strip_prefix(&magic.to_le_bytes())?;
    (checksum(body).to_le_bytes() == *sum).then(|| Reader::new(Bytes::copy_from_slice(fields)))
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
