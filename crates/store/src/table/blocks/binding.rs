//! The [`Binding`] in the header sector of a table. Every write of the header includes it.
//!
//! Layout, after redb's header: cluster, member, directory, CRC-32C of the sector up to there.
//!
//! An older build keeps these bytes, even if it gives the directory other ids. Their checksum
//! therefore covers redb's header, so that the first commit of such a build unbinds the table.

use std::ops::Range;

use bytes::Bytes;
use kvraft_base::{ClusterId, Disk, DiskError, MemberId, Reader, Writer, checksum};

use super::{
    BLOCK_BYTES, HEADER_BYTES_MAX, HEADER_LEN, HEADER_MAGIC, HEADER_MAGIC_AT, header_sum,
    is_header_intact,
};
use crate::{
    directory::{binding::Binding, table_files::TABLE_PATH},
    table::sums::SECTOR_BYTES,
};

const IDS: Range<usize> = HEADER_BYTES_MAX..SUM.start;
const SUM: Range<usize> = HEADER_LEN.start - 4..HEADER_LEN.start;
pub(super) const SIZE_BYTES: usize = 8 + 8 + 8 + 4;

pub(super) fn encode(sector: &mut [u8; SECTOR_BYTES], binding: Option<Binding>) {
    let Some(Binding { cluster, member, directory }) = binding else {
        sector[IDS.start..SUM.end].fill(0);
        return;
    };
    let mut ids = Writer::new();
    ids.u64(cluster.0).u64(member.0).u64(directory);
    sector[IDS].copy_from_slice(ids.as_slice());
    let sum = checksum(&sector[..IDS.end]);
    sector[SUM].copy_from_slice(&sum.to_le_bytes());
}

pub(super) fn decode(sector: &[u8; SECTOR_BYTES]) -> Option<Binding> {
    if is_blank(&sector[IDS]) || sector[SUM] != checksum(&sector[..IDS.end]).to_le_bytes() {
        return None;
    }
    let mut ids = Reader::new(Bytes::copy_from_slice(&sector[IDS]));
    Some(Binding {
        cluster: ClusterId(ids.u64("cluster").ok()?),
        member: MemberId(ids.u64("member").ok()?),
        directory: ids.u64("directory").ok()?,
    })
}

/// The binding of the table at `path`, unless it is unbound or unreadable.
pub(crate) fn read_binding(disk: &dyn Disk, path: &str) -> Option<Binding> {
    let mut sector = [0; SECTOR_BYTES];
    disk.open(path).ok()?.read_at(0, &mut sector).ok()?;
    decode(&sector)
}

/// Atomically and durably changes the binding of the table, which must be closed.
pub(crate) fn write_binding(disk: &dyn Disk, binding: Option<Binding>) -> Result<(), DiskError> {
    let file = disk.open(TABLE_PATH)?;
    let mut sector = [0; SECTOR_BYTES];
    file.read_at(0, &mut sector)?;
    // A new checksum would hide the damage from the next start.
    if !is_header_intact(&sector) {
        return Ok(());
    }
    encode(&mut sector, binding);
    let sum = header_sum(&sector);
    sector[SECTOR_BYTES - 4..].copy_from_slice(&sum.to_le_bytes());
    file.write_at(0, &sector)?;
    file.sync()
}

/// Whether a file that begins with `head` is a table, or one whose header a crash has lost.
pub(crate) fn is_table(head: &[u8]) -> bool {
    head.get(HEADER_MAGIC_AT) == Some(&HEADER_MAGIC[..])
        || head.first_chunk().and_then(decode).is_some()
        || is_blank(&head[..head.len().min(BLOCK_BYTES)])
}

fn is_blank(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
