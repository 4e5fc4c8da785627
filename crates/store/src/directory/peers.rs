//! Persists the data directory id of each known peer.
//!
//! A server whose disk was replaced has lost its votes and acknowledged entries. It cannot detect
//! that itself, but its peers can, because they know the same member with a different directory id.
//!
//! Layout: magic, format version, cluster, count, then member and directory for each peer; CRC-32C
//! of all preceding bytes. The file is written under a temporary name, synced and renamed.
//!
//! Invariant: a peer's record is durable before this server confirms to the peer that it is known.

use std::collections::BTreeMap;

use kvraft_base::{ClusterId, Disk, DiskError, MemberId, Reader, Writer};

use crate::{
    directory::{small_file, unreadable::read_around},
    error::found,
};

pub(crate) const PEERS_PATH: &str = "peers";
pub(crate) const PEERS_TEMP_PATH: &str = "peers.new";
const PEERS_MAGIC: u64 = u64::from_le_bytes(*b"kvraftPE");
const PEERS_VERSION: u32 = 1;

/// Data directory ids by member.
pub type Directories = BTreeMap<MemberId, u64>;

/// Replaces the file, durably.
pub(crate) fn write_peers(
    disk: &dyn Disk,
    cluster: ClusterId,
    peers: &Directories,
) -> Result<(), DiskError> {
    let mut writer = Writer::new();
    writer.u64(PEERS_MAGIC).u32(PEERS_VERSION).u64(cluster.0).count(peers.len());
    for (member, directory) in peers {
        writer.u64(member.0).u64(*directory);
    }
    let bytes = small_file::finish_checked(writer);
    small_file::replace(disk, PEERS_PATH, PEERS_TEMP_PATH, &bytes)
}

/// Reads the file. If it is missing, corrupt or from another cluster, all peers are treated as new.
pub(crate) fn read_peers(disk: &dyn Disk, cluster: ClusterId) -> Result<Directories, DiskError> {
    Ok(decode(&read_bytes(disk)?, cluster).unwrap_or_default())
}

/// Reads the file, whichever cluster owns it. Returns `None` unless it is intact.
pub(crate) fn read_with_owner(disk: &dyn Disk) -> Option<(ClusterId, Directories)> {
    decode_with_owner(&read_bytes(disk).ok()?)
}

fn read_bytes(disk: &dyn Disk) -> Result<Vec<u8>, DiskError> {
    let Some(file) = found(disk.open(PEERS_PATH))? else { return Ok(Vec::new()) };
    let size = usize::try_from(file.size()?).unwrap_or(usize::MAX).min(PEERS_SIZE_BYTES_MAX);
    Ok(read_around(&*file, 0, size)?.bytes)
}

pub(crate) fn decode(bytes: &[u8], cluster: ClusterId) -> Option<Directories> {
    decode_with_owner(bytes).filter(|(owner, _)| *owner == cluster).map(|(_, peers)| peers)
}

fn decode_with_owner(bytes: &[u8]) -> Option<(ClusterId, Directories)> {
    let mut reader = small_file::checked_reader(bytes, PEERS_MAGIC)?;
    if reader.u32("peers version").ok()? != PEERS_VERSION {
        return None;
    }
    let owner = ClusterId(reader.u64("peers cluster").ok()?);
    let count = reader.count("peers", 16).ok()?;
    let peer = |reader: &mut Reader| {
        Some((MemberId(reader.u64("member").ok()?), reader.u64("directory").ok()?))
    };
    Some((owner, (0..count).map(|_| peer(&mut reader)).collect::<Option<_>>()?))
}

/// The maximum size to read, in case the file is corrupt or not ours. Far above the size needed for
/// all members.
const PEERS_SIZE_BYTES_MAX: usize = 64 * 1024;
