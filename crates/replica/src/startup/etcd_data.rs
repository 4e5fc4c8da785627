//! The facts about an etcd member's data directory that decide how a cluster adopts it.

use kvraft_base::{
    ClusterId, DecodeError, Index, MemberId, Members, Position, Reader, Term, Writer,
};

use super::forced::StoredMembers;

/// A summary of etcd's files in a data directory. A server that waits to adopt them reports it to
/// its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdData {
    /// The ids in the WAL, or `None` if there is no WAL.
    pub ids: Option<(ClusterId, MemberId)>,
    /// The members, with their names and addresses, or `None` if the files list none.
    pub members: Option<Members>,
    /// Whether etcd has not run in a cluster since this data was created, as after a restore.
    pub is_restored: bool,
    /// The state in the database.
    pub state: EtcdState,
    /// The index of the last change in the WAL that the database or `members` lacks, or 0.
    pub last_request: u64,
    /// As `last_request`, among the changes that the WAL marks as committed.
    pub last_committed_request: u64,
    /// The highest term and the highest index that the member can have reported to a client.
    pub reached: Position,
    /// Whether the member holds keys of the v2 API.
    pub has_v2_keys: bool,
    /// Whether the database has a `CORRUPT` alarm, for any member.
    pub has_corrupt_alarm: bool,
    /// Whether the records of a fetched database contradict those of this one.
    pub is_contradicted: bool,
    /// The [seed](super::Conversion::seed) of the converted copy, once that is durable.
    pub staged: Option<u64>,
}

/// Identifies the contents of an etcd database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EtcdState {
    /// The consistent index: the last entry of etcd's log that the database includes.
    pub index: u64,
    /// A hash of the keys, leases, users and roles. It ignores compacted records, which each member
    /// deletes at its own pace, so healthy members with equal indexes have equal hashes.
    pub hash: u64,
    /// A checksum of everything that a conversion copies, including compacted records. Databases
    /// with equal checksums convert to equal tables.
    pub checksum: u64,
}

impl EtcdData {
    /// The members that a forced adoption leaves, or `None` if the files list none. The adoption
    /// drops the requests that only the WAL has, and etcd may have acknowledged those.
    #[must_use]
    pub fn stored_members(&self) -> Option<StoredMembers> {
        let (cluster, member) = self.ids.unzip();
        let is_whole = self.last_request <= self.state.index;
        Some(StoredMembers { cluster, members: self.members.clone()?, member, is_whole })
    }

    /// Appends the encoded summary to `writer`.
    pub fn encode(&self, writer: &mut Writer) {
        let (cluster, member) = self.ids.unwrap_or_default();
        writer.bool(self.ids.is_some()).u64(cluster.0).u64(member.0);
        writer.bytes(&self.members.as_ref().map(Members::encode).unwrap_or_default());
        writer
            .bool(self.is_restored)
            .u64(self.state.index)
            .u64(self.state.hash)
            .u64(self.state.checksum);
        writer.u64(self.last_request).u64(self.last_committed_request).bool(self.has_v2_keys);
        writer.bool(self.staged.is_some()).u64(self.staged.unwrap_or(0));
        writer.u64(self.reached.term.0).u64(self.reached.index.0).bool(self.has_corrupt_alarm);
        writer.bool(self.is_contradicted);
    }

    /// Decodes a summary.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let has_ids = reader.bool("has ids")?;
        let ids = (ClusterId(reader.u64("cluster")?), MemberId(reader.u64("member")?));
        let members = Some(reader.bytes("members")?).filter(|members| !members.is_empty());
        let mut data = Self {
            ids: has_ids.then_some(ids),
            members: members.map(Members::decode).transpose()?,
            is_restored: reader.bool("is restored")?,
            state: EtcdState {
                index: reader.u64("consistent index")?,
                hash: reader.u64("hash")?,
                checksum: reader.u64("checksum")?,
            },
            last_request: reader.u64("last request")?,
            last_committed_request: reader.u64("last committed request")?,
            has_v2_keys: reader.bool("has v2 keys")?,
            staged: reader.bool("has a copy")?.then_some(reader.u64("seed")?),
            ..Self::default()
        };
        // Builds up to cluster version 10 omit these fields. The defaults are safe: such a peer's
        // copy has another seed, so the adoption waits.
        if reader.remaining() > 0 {
            data.reached = Position::new(Term(reader.u64("term")?), Index(reader.u64("index")?));
            data.has_corrupt_alarm = reader.bool("has a CORRUPT alarm")?;
            data.is_contradicted = reader.bool("is contradicted")?;
        }
        Ok(data)
    }
}
