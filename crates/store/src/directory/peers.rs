//! Persists the data directory id of each known peer.
//!
//! A server whose disk was replaced has lost its votes and acknowledged entries. It cannot detect
//! that itself, but its peers can, because they know the same member with a different directory id.
//!
//! Layout: magic, format version, cluster, count, then member and directory for each peer; this
//! server's member and directory, which older builds omit and ignore; CRC-32C of all preceding
//! bytes. The file is written under a temporary name, synced and renamed.
//!
//! Invariant: a peer's record is durable before this server confirms to the peer that it is known.

use std::collections::BTreeMap;

use kvraft_base::{ClusterId, Disk, DiskError, MemberId, Reader, Writer};

use crate::{
    directory::{
        binding::{Binding, UNBOUND},
        detached::unless_postponed,
        small_file,
        unreadable::read_around,
    },
    error::found,
};

pub(crate) const PEERS_PATH: &str = "peers";
pub(crate) const PEERS_TEMP_PATH: &str = "peers.new";
pub(crate) const PEERS_MAGIC: u64 = u64::from_le_bytes(*b"kvraftPE");
const PEERS_VERSION: u32 = 1;

/// Data directory ids by member.
pub type Directories = BTreeMap<MemberId, u64>;

/// Replaces the file, durably.
pub(crate) fn write_peers(
    disk: &dyn Disk,
    owner: Binding,
    peers: &Directories,
) -> Result<(), DiskError> {
    let mut writer = Writer::new();
    writer.u64(PEERS_MAGIC).u32(PEERS_VERSION).u64(owner.cluster.0).count(peers.len());
    for (member, directory) in peers {
        writer.u64(member.0).u64(*directory);
    }
    writer.u64(owner.member.0).u64(owner.directory);
    let bytes = small_file::finish_checked(writer);
    small_file::replace(disk, PEERS_PATH, PEERS_TEMP_PATH, &bytes)
}

/// Reads the file. If it is missing, corrupt or has another owner, all peers are treated as new.
pub(crate) fn read_peers(disk: &dyn Disk, owner: Binding) -> Result<Directories, DiskError> {
    Ok(decode(&read_bytes(disk)?, owner).unwrap_or_default())
}

/// Like [`read_peers`], and binds a file that an older build has written.
pub(crate) fn read_and_bind_peers(
    disk: &dyn Disk,
    owner: Binding,
) -> Result<Directories, DiskError> {
    let bytes = read_bytes(disk)?;
    let Some(peers) = decode(&bytes, owner) else { return Ok(Directories::new()) };
    if decode_with_owner(&bytes).is_some_and(|(binding, _)| binding != owner) {
        // A full disk must not prevent the start. The next one tries again.
        unless_postponed(write_peers(disk, owner, &peers))?;
    }
    Ok(peers)
}

/// Reads the file, whichever cluster owns it. Returns `None` unless it is intact.
pub(crate) fn read_with_owner(disk: &dyn Disk) -> Option<(Binding, Directories)> {
    decode_with_owner(&read_bytes(disk).ok()?)
}

fn read_bytes(disk: &dyn Disk) -> Result<Vec<u8>, DiskError> {
    let Some(file) = found(disk.open(PEERS_PATH))? else { return Ok(Vec::new()) };
    let size = usize::try_from(file.size()?).unwrap_or(usize::MAX).min(PEERS_SIZE_BYTES_MAX);
    Ok(read_around(&*file, 0, size)?.bytes)
}

pub(crate) fn decode(bytes: &[u8], owner: Binding) -> Option<Directories> {
    let (binding, peers) = decode_with_owner(bytes)?;
    (binding.cluster == owner.cluster && binding.shares_directory(owner)).then_some(peers)
}

fn decode_with_owner(bytes: &[u8]) -> Option<(Binding, Directories)> {
    let mut reader = small_file::checked_reader(bytes, PEERS_MAGIC)?;
    if reader.u32("peers version").ok()? != PEERS_VERSION {
        return None;
    }
    let cluster = ClusterId(reader.u64("peers cluster").ok()?);
    let count = reader.count("peers", 16).ok()?;
    let read_ids = |reader: &mut Reader| {
        Some((MemberId(reader.u64("member").ok()?), reader.u64("directory").ok()?))
    };
    let peers = (0..count).map(|_| read_ids(&mut reader)).collect::<Option<_>>()?;
    let (member, directory) = read_ids(&mut reader).unwrap_or((MemberId::ZERO, UNBOUND));
    Some((Binding { cluster, member, directory }, peers))
}

/// The maximum size to read, in case the file is corrupt or not ours. Far above the size needed for
/// all members.
const PEERS_SIZE_BYTES_MAX: usize = 64 * 1024;
