//! The state that a restoring member reports to its peers.

use kvraft_base::{ClusterId, DecodeError, MemberId, Reader, Revision, Writer};

/// The report of a member that has `restore-from` and an empty data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The member's configured id.
    pub member: MemberId,
    /// A hash of the settings that must be equal on all members.
    pub settings: u64,
    /// The random id of the data directory. It is durable before it is reported.
    pub directory: u64,
    /// The attempt that this process has last acknowledged, or 0.
    pub attempt: u64,
    /// The member's clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The member's copy, once that is durable.
    pub copy: Option<RestoredCopy>,
}

/// Identifies the result of reading a backup once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredCopy {
    /// The attempt in which the backup was read.
    pub attempt: u64,
    /// The id of the restored cluster.
    pub cluster: ClusterId,
    /// Its founding id.
    pub founding: u64,
    /// Its first revision.
    pub revision: Revision,
}

impl RestoreReport {
    /// Appends the encoded report to `writer`.
    pub fn encode(&self, writer: &mut Writer) {
        writer.u64(self.member.0).u64(self.settings).u64(self.directory);
        writer.u64(self.attempt).u64(self.wall_ms).bool(self.copy.is_some());
        if let Some(copy) = self.copy {
            copy.encode(writer);
        }
    }

    /// Decodes a report.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            member: MemberId(reader.u64("member")?),
            settings: reader.u64("settings")?,
            directory: reader.u64("directory")?,
            attempt: reader.u64("attempt")?,
            wall_ms: reader.u64("clock")?,
            copy: reader.bool("has a copy")?.then(|| RestoredCopy::decode(reader)).transpose()?,
        })
    }
}

impl RestoredCopy {
    /// Appends the encoded ids to `writer`.
    pub fn encode(&self, writer: &mut Writer) {
        writer.u64(self.attempt).u64(self.cluster.0).u64(self.founding).i64(self.revision.0);
    }

    /// Decodes the ids.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            attempt: reader.u64("attempt")?,
            cluster: ClusterId(reader.u64("cluster")?),
            founding: reader.u64("founding id")?,
            revision: Revision(reader.i64("revision")?),
        })
    }
}
