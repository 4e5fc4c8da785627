//! Converts a data directory to a new cluster, with a new cluster id and a new log tail.
//!
//! After a permanent loss of quorum, one surviving server continues as its own cluster. Its journal
//! and its identity file both contain the cluster id, and must change atomically.
//!
//! The steps are:
//! 1. Write a staged segment with the whole new log.
//! 2. Rename the marker, which holds the new identity, into place. This is the commit point.
//! 3. Rename the segment into place.
//! 4. Replace the identity file.
//! 5. Remove the marker.
//!
//! [`crate::open`] completes an interrupted conversion.
//!
//! Marker layout: magic, segment number, the new identity file (length-prefixed), CRC-32C of all
//! preceding bytes.
//!
//! Invariants:
//! - nothing that recovery uses changes before the marker is renamed;
//! - the marker is renamed only once the segment is durable, and removed only once the identity is.

use kvraft_base::{Disk, DiskError, Entry, HardState, Writer};

use crate::{
    directory::{
        identity::{IDENTITY_SIZE_BYTES_MAX, Identity, encode, parse, write_identity},
        small_file,
    },
    error::{OpenError, found},
    journal::{NewLog, check_log, publish_new_cluster_segment},
    recovery::open::Opened,
};

pub(crate) const NEW_CLUSTER_PATH: &str = "refound";
pub(crate) const NEW_CLUSTER_TEMP_PATH: &str = "refound.new";
const NEW_CLUSTER_MAGIC: u64 = u64::from_le_bytes(*b"kvraftRF");
/// Combined size of the magic, segment number, length and checksum.
const FIXED_BYTES: usize = 8 + 8 + 4 + 4;

/// Converts an open directory to `identity`, with a log that holds `entries` and begins at the
/// table's position. A crash leaves either the old directory or the new one.
///
/// # Errors
/// [`OpenError::Gap`] when the table ends before the journal begins, and disk failures.
///
/// # Panics
/// When the entries do not follow the table, or the hard state is behind them.
pub fn form_new_cluster(
    disk: &dyn Disk,
    opened: Opened,
    identity: &Identity,
    hard_state: HardState,
    entries: &[Entry],
) -> Result<(), OpenError> {
    let (prev, released) = (opened.recovered.applied, opened.recovered.released);
    if prev.index < released.index {
        return Err(OpenError::Gap { applied: prev, released });
    }
    check_log(prev, hard_state, entries);
    let (cluster, member) = (identity.cluster, identity.member);
    let log = NewLog { cluster, member, prev, hard_state, entries };
    let segment = opened.journal.write_new_cluster_segment(log)?;
    drop(opened);
    write_marker(disk, segment, identity)?;
    finish(disk).map(drop)
}

/// Completes a conversion whose marker is in place. Returns whether there was a marker.
pub(crate) fn finish(disk: &dyn Disk) -> Result<bool, OpenError> {
    let Some((segment, identity)) = read_marker(disk)? else { return Ok(false) };
    // A killed process may have renamed the marker without making the rename durable.
    disk.sync_dir("")?;
    publish_new_cluster_segment(disk, segment)?;
    write_identity(disk, &identity)?;
    disk.remove(NEW_CLUSTER_PATH)?;
    disk.sync_dir("")?;
    Ok(true)
}

fn write_marker(disk: &dyn Disk, segment: u64, identity: &Identity) -> Result<(), DiskError> {
    let mut writer = Writer::new();
    writer.u64(NEW_CLUSTER_MAGIC).u64(segment).bytes(&encode(identity));
    let bytes = small_file::finish_checked(writer);
    small_file::replace(disk, NEW_CLUSTER_PATH, NEW_CLUSTER_TEMP_PATH, &bytes)
}

/// Reads the segment number and the identity from the marker, if it exists.
pub(crate) fn read_marker(disk: &dyn Disk) -> Result<Option<(u64, Identity)>, OpenError> {
    let Some(file) = found(disk.open(NEW_CLUSTER_PATH))? else { return Ok(None) };
    let damaged = |detail: &str| OpenError::Damaged {
        path: NEW_CLUSTER_PATH.into(),
        detail: format!("marker of an unfinished recovery: {detail}"),
    };
    let bounds = FIXED_BYTES..=FIXED_BYTES + IDENTITY_SIZE_BYTES_MAX;
    let size = usize::try_from(file.size()?).ok().filter(|size| bounds.contains(size));
    let Some(size) = size else { return Err(damaged("invalid file size")) };
    let reader = small_file::checked_reader(&file.read_vec(0, size)?, NEW_CLUSTER_MAGIC);
    let mut reader = reader.ok_or_else(|| damaged("wrong checksum or magic"))?;
    let fields = reader.u64("segment").ok().zip(reader.bytes("identity").ok());
    let (segment, identity) = fields.ok_or_else(|| damaged("cannot be decoded"))?;
    Ok(Some((segment, parse(&identity, NEW_CLUSTER_PATH)?)))
}
