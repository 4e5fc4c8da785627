//! The identity file, which records the member and cluster that own a data directory.
//!
//! Formatting writes it last, so its presence also shows that the directory is complete.
//!
//! Layout: magic, format version, minimum reader version, group, cluster, member, bootstrap members
//! (length-prefixed), directory, CRC-32C of all preceding bytes.

use bytes::Bytes;
use kvraft_base::{
    ClusterId, DecodeError, Disk, DiskError, DiskErrorKind, DiskFile, MemberId, Members, Reader,
    Writer, checksum, checksum_seeded,
};

use crate::{
    directory::{new_cluster, small_file},
    error::{OpenError, found},
};

/// Version of the on-disk formats that this build writes, and the newest it reads.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// The minimum format version that a reader must support to read this build's files.
pub(crate) const READER_VERSION_MIN: u32 = 1;
pub(crate) const IDENTITY_PATH: &str = "identity";
pub(crate) const IDENTITY_TEMP_PATH: &str = "identity.new";
/// The Raft group id. Always 0; reserved for several groups per directory.
const GROUP: u64 = 0;
pub(crate) const IDENTITY_MAGIC: u64 = u64::from_le_bytes(*b"kvraftID");

/// The member and cluster that own a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// This member.
    pub member: MemberId,
    /// The configuration the cluster was started with.
    pub members: Members,
    /// A unique random id, generated when the directory is created. Peers use it to recognize the
    /// disk that holds this member's votes and acknowledged entries. Never 0.
    pub directory: u64,
}

impl Identity {
    /// The cluster's initial configuration, or `None` if this member joined later. An initial
    /// member is listed as a voter in `members`. A member that joined later is listed as a learner,
    /// and its `members` holds the configuration at the time it joined.
    #[must_use]
    pub fn founding_members(&self) -> Option<&Members> {
        Some(&self.members).filter(|members| members.is_voter(self.member))
    }
}

/// Whether the directory holds a complete identity.
///
/// # Errors
/// Disk failures.
pub fn is_formatted(disk: &dyn Disk) -> Result<bool, DiskError> {
    Ok(found(disk.open(IDENTITY_PATH))?.is_some())
}

pub(crate) fn write_identity(disk: &dyn Disk, identity: &Identity) -> Result<(), DiskError> {
    small_file::replace(disk, IDENTITY_PATH, IDENTITY_TEMP_PATH, &encode(identity))
}

/// Writes [`IDENTITY_TEMP_PATH`]. The caller must sync the file before renaming it.
pub(crate) fn stage_identity(
    disk: &dyn Disk,
    identity: &Identity,
) -> Result<Box<dyn DiskFile>, DiskError> {
    let file = disk.create(IDENTITY_TEMP_PATH)?;
    file.write_at(0, &encode(identity))?;
    Ok(file)
}

pub(crate) fn encode(identity: &Identity) -> Bytes {
    let mut writer = Writer::new();
    writer.u64(IDENTITY_MAGIC).u32(FORMAT_VERSION).u32(READER_VERSION_MIN);
    writer
        .u64(GROUP)
        .u64(identity.cluster.0)
        .u64(identity.member.0)
        .bytes(&identity.members.encode());
    writer.u64(identity.directory);
    small_file::finish_checked(writer)
}

/// Reads the directory's identity. After an interrupted conversion to a new cluster, this returns
/// the new identity, because [`crate::open`] would complete the conversion.
///
/// # Errors
/// [`OpenError`] if the directory is unformatted, damaged, of a newer version, or unreadable.
pub fn read_identity(disk: &dyn Disk) -> Result<Identity, OpenError> {
    if let Some((_, identity)) = new_cluster::read_marker(disk)? {
        return Ok(identity);
    }
    read_file(disk)
}

/// Reads the identity file itself.
pub(super) fn read_file(disk: &dyn Disk) -> Result<Identity, OpenError> {
    let file = match disk.open(IDENTITY_PATH) {
        Ok(file) => file,
        Err(error) if error.kind == DiskErrorKind::NotFound => {
            return Err(OpenError::NotFormatted { path: error.path });
        }
        Err(error) => return Err(error.into()),
    };
    let size = usize::try_from(file.size()?).ok().filter(|size| *size <= IDENTITY_SIZE_BYTES_MAX);
    let Some(size) = size else {
        let detail = "invalid file size".into();
        return Err(OpenError::IdentityLost { path: IDENTITY_PATH.into(), detail });
    };
    let read = crate::directory::unreadable::read_around(&*file, 0, size)?;
    if !read.bad_sectors.is_empty() {
        let detail = "repeated read error".into();
        return Err(OpenError::IdentityLost { path: IDENTITY_PATH.into(), detail });
    }
    parse(&read.bytes, IDENTITY_PATH)
}

/// Validates and decodes an identity file. Errors refer to `path`.
pub(crate) fn parse(bytes: &[u8], path: &str) -> Result<Identity, OpenError> {
    let damaged = |detail: String| OpenError::IdentityLost { path: path.into(), detail };
    let Some((body, sum)) = bytes.split_last_chunk::<4>() else {
        return Err(damaged("invalid file size".into()));
    };
    if !body.starts_with(&IDENTITY_MAGIC.to_le_bytes()) {
        return Err(damaged("not a kvraft identity file".into()));
    }
    if checksum(body).to_le_bytes() != *sum {
        return Err(damaged("checksum mismatch".into()));
    }
    let mut reader = Reader::new(Bytes::copy_from_slice(body));
    let (needed, identity) = decode(&mut reader).map_err(|error| damaged(error.to_string()))?;
    // Check the version after the checksum, so that damage is not reported as a newer format.
    if needed > FORMAT_VERSION {
        let supported = FORMAT_VERSION;
        return Err(OpenError::Newer { path: path.into(), needed, supported });
    }
    identity.ok_or_else(|| damaged("members cannot be decoded".into()))
}

/// The minimum reader version, and the identity if this build can read that version.
fn decode(reader: &mut Reader) -> Result<(u32, Option<Identity>), DecodeError> {
    reader.u64("identity magic")?;
    reader.u32("identity format version")?;
    let needed = reader.u32("identity reader version")?;
    if needed > FORMAT_VERSION {
        return Ok((needed, None));
    }
    reader.u64("identity group")?;
    let cluster = ClusterId(reader.u64("identity cluster")?);
    let member = MemberId(reader.u64("identity member")?);
    let members = Members::decode(reader.bytes("identity members")?)?;
    // Releases before 0.2 did not generate a directory id. An id derived from the other fields is
    // enough to distinguish such a directory from a newly created one.
    let directory = reader.u64("identity directory").unwrap_or_else(|_| {
        let parts = checksum_seeded(cluster.0, &members.encode());
        member.0.rotate_left(32) ^ u64::from(parts) | 1
    });
    Ok((needed, Some(Identity { cluster, member, members, directory })))
}

/// The maximum size to read, in case the file is corrupt or not ours. Far above the size needed for
/// seven members.
pub(crate) const IDENTITY_SIZE_BYTES_MAX: usize = 64 * 1024;
