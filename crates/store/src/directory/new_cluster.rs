//! The marker that commits a [conversion to a new cluster](crate::form_new_cluster).
//!
//! Marker layout: magic, segment number, the new identity file (length-prefixed), CRC-32C of all
//! preceding bytes.

use kvraft_base::{Disk, DiskError, Writer};

use crate::{
    directory::{
        binding::Binding,
        identity::{IDENTITY_SIZE_BYTES_MAX, Identity, encode, parse, read_file},
        small_file,
    },
    error::{OpenError, found},
};

pub(crate) const NEW_CLUSTER_PATH: &str = "refound";
pub(crate) const NEW_CLUSTER_TEMP_PATH: &str = "refound.new";
pub(crate) const NEW_CLUSTER_MAGIC: u64 = u64::from_le_bytes(*b"kvraftRF");
/// Combined size of the magic, segment number, length and checksum.
const FIXED_BYTES: usize = 8 + 8 + 4 + 4;

pub(crate) fn write_marker(
    disk: &dyn Disk,
    segment: u64,
    identity: &Identity,
) -> Result<(), DiskError> {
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
    let identity = parse(&identity, NEW_CLUSTER_PATH)?;
    if let Ok(stored) = read_file(disk) {
        Binding::of(&identity).check_directory(NEW_CLUSTER_PATH, Binding::of(&stored))?;
    }
    Ok(Some((segment, identity)))
}
