//! Verifies the SHA-256 that follows the database in a snapshot.
//!
//! The database's own header gives its size, so the checksum is found even if the file was padded.

use kvraft_base::DiskFile;

use super::BackupError;
use crate::bolt::Bolt;

const SUM_SIZE_BYTES: usize = 32;

/// Verifies a snapshot of kvraft or etcd.
///
/// `sha256` hashes the given number of bytes from the start of the file. The caller supplies it,
/// because the fast implementations are in libraries that a deterministic crate cannot use.
///
/// # Errors
/// [`BackupError::WrongChecksum`], [`BackupError::NoChecksum`], [`BackupError::RawDatabase`], and
/// errors of the file.
pub fn verify_checksum(
    file: &dyn DiskFile,
    sha256: impl FnOnce(u64) -> Result<[u8; SUM_SIZE_BYTES], BackupError>,
) -> Result<(), BackupError> {
    let bolt = Bolt::open(file)?;
    let size = bolt.size_bytes();
    let page_size = bolt.page_size_bytes();
    let file_size = file.size()?;
    let tail = file.read_vec(size, to_usize(page_size.min(file_size - size)))?;
    let (stored, padding) = tail.split_at(tail.len().min(SUM_SIZE_BYTES));
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    if !is_zero(stored) && sha256(size)? == stored {
        return Ok(());
    }
    // No checksum matches, so this may be a raw etcd database. Its data is followed by whole
    // preallocated pages, which hold zeroes or an unfinished transaction.
    let is_page = stored.starts_with(&(size / page_size).to_le_bytes()) || !is_zero(padding);
    let may_be_raw = file_size.is_multiple_of(page_size) && !bolt.is_from_writer();
    if may_be_raw && (is_zero(stored) || is_page) {
        return Err(BackupError::RawDatabase);
    }
    match is_zero(stored) || stored.len() < SUM_SIZE_BYTES {
        true => Err(BackupError::NoChecksum),
        false => Err(BackupError::WrongChecksum),
    }
}

fn to_usize(size: u64) -> usize {
    usize::try_from(size).expect("a page is at most 64 KiB")
}
