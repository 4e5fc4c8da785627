//! The items of a changes file, and their encoding.

use bytes::Bytes;
use kvraft_base::{DecodeError, Index, LeaseId, Reader, Revision, Writer};
use kvraft_kv::{Metadata, MetadataEdit};

use super::{Mark, Place};

/// The format version. Files with any other version are rejected.
const FORMAT: u32 = 1;

const BEGIN: u8 = 0;
const LEGACY_MARK: u8 = 1;
const LEGACY_LEASE: u8 = 2;
const CHANGE: u8 = 3;
const MARK: u8 = 4;
const SNAPSHOT: u8 = 5;
const EDITS: u8 = 6;
const GAP: u8 = 7;
const RESUMED: u8 = 8;

/// One event in the history of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Item {
    /// The first item of a file.
    Begin(Place),
    Mark(Mark),
    /// The backup was not running between the previous time mark and the next one, and the cluster
    /// changed in that time.
    Resumed,
    /// The granted TTL of a lease, or 0 if unknown. Only legacy files have these.
    LegacyLease {
        id: LeaseId,
        ttl_s: i64,
    },
    /// All key changes of one revision.
    Change {
        revision: Revision,
        rows: Vec<Row>,
    },
    /// The whole metadata, so that a file can be read without its predecessors.
    Snapshot {
        version: u64,
        cursor: Index,
        metadata: Metadata,
    },
    /// The metadata edits of one log entry. If `edits` is empty, the item only advances `cursor`.
    Edits {
        cursor: Index,
        edits: Vec<MetadataEdit>,
    },
    Gap {
        cursor: Index,
        gap: Gap,
    },
}

/// A span of revisions for which metadata is known only at both ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) from: Revision,
    pub(super) until: Revision,
    /// The edits that turn the metadata at `from` into the metadata at `until`.
    pub(super) edits: Vec<MetadataEdit>,
}

/// The change of one key, encoded as in etcd's database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Whether the key was deleted.
    pub is_tombstone: bool,
    /// The encoded key-value pair. For a deletion, it holds only the key.
    pub bytes: Bytes,
}

impl Row {
    /// A copy that does not keep the row's frame in memory.
    pub(super) fn detached(&self) -> Self {
        Self { is_tombstone: self.is_tombstone, bytes: Bytes::copy_from_slice(&self.bytes) }
    }

    fn encode(&self, body: &mut Writer) {
        body.bool(self.is_tombstone).bytes(&self.bytes);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { is_tombstone: reader.bool("deletion")?, bytes: reader.bytes("pair")? })
    }
}

impl Item {
    pub(super) fn encode(&self, body: &mut Writer) {
        match self {
            Self::Begin(Place { cluster, revision, newest }) => {
                body.u8(BEGIN).u32(FORMAT).u64(*cluster).i64(revision.0).bool(newest.is_some());
                newest.iter().for_each(|row| row.encode(body));
            }
            Self::Mark(Mark { revision, wall_ms, metadata_version: None }) => {
                body.u8(LEGACY_MARK).i64(revision.0).u64(*wall_ms);
            }
            Self::Mark(Mark { revision, wall_ms, metadata_version: Some(version) }) => {
                body.u8(MARK).i64(revision.0).u64(*wall_ms).u64(*version);
            }
            Self::Resumed => {
                body.u8(RESUMED);
            }
            Self::LegacyLease { id, ttl_s } => {
                body.u8(LEGACY_LEASE).i64(id.0).i64(*ttl_s);
            }
            Self::Change { revision, rows } => {
                body.u8(CHANGE).i64(revision.0).count(rows.len());
                rows.iter().for_each(|row| row.encode(body));
            }
            Self::Snapshot { version, cursor, metadata } => {
                metadata.encode(body.u8(SNAPSHOT).u64(*version).u64(cursor.0));
            }
            Self::Edits { cursor, edits } => {
                MetadataEdit::encode_all(edits, body.u8(EDITS).u64(cursor.0));
            }
            Self::Gap { cursor, gap: Gap { from, until, edits } } => {
                body.u8(GAP).u64(cursor.0).i64(from.0).i64(until.0);
                MetadataEdit::encode_all(edits, body);
            }
        }
    }

    pub(super) fn decode_all(body: Bytes) -> Result<Vec<Self>, DecodeError> {
        let mut reader = Reader::new(body);
        let mut items = Vec::new();
        while reader.remaining() > 0 {
            items.push(Self::decode(&mut reader)?);
        }
        Ok(items)
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let revision = |reader: &mut Reader| reader.i64("revision").map(Revision);
        let cursor = |reader: &mut Reader| reader.u64("cursor").map(Index);
        Ok(match reader.u8("kind of item")? {
            BEGIN => {
                let format = reader.u32("format")?;
                if format != FORMAT {
                    return Err(DecodeError::Unknown { what: "format", value: format.into() });
                }
                let cluster = reader.u64("cluster")?;
                let revision = revision(reader)?;
                let has_newest = reader.bool("newest change")?;
                let newest = has_newest.then(|| Row::decode(reader)).transpose()?;
                Self::Begin(Place { cluster, revision, newest })
            }
            kind @ (LEGACY_MARK | MARK) => Self::Mark(Mark {
                revision: revision(reader)?,
                wall_ms: reader.u64("time")?,
                metadata_version: (kind == MARK).then(|| reader.u64("version")).transpose()?,
            }),
            RESUMED => Self::Resumed,
            LEGACY_LEASE => {
                Self::LegacyLease { id: LeaseId(reader.i64("lease")?), ttl_s: reader.i64("ttl")? }
            }
            CHANGE => {
                let revision = revision(reader)?;
                let count = reader.count("changes", 5)?;
                let rows = (0..count).map(|_| Row::decode(reader)).collect::<Result<_, _>>()?;
                Self::Change { revision, rows }
            }
            SNAPSHOT => Self::Snapshot {
                version: reader.u64("version")?,
                cursor: cursor(reader)?,
                metadata: Metadata::decode(reader)?,
            },
            EDITS => {
                Self::Edits { cursor: cursor(reader)?, edits: MetadataEdit::decode_all(reader)? }
            }
            GAP => {
                let cursor = cursor(reader)?;
                let from = revision(reader)?;
                let until = revision(reader)?;
                Self::Gap {
                    cursor,
                    gap: Gap { from, until, edits: MetadataEdit::decode_all(reader)? },
                }
            }
            other => {
                return Err(DecodeError::Unknown { what: "kind of item", value: other.into() });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::*;

    /// A crafted file can have valid checksums, so the decoder must handle arbitrary bytes.
    #[test]
    fn mutated_items_do_not_panic() {
        let revision = Revision(17);
        let cursor = Index(30);
        let row = Row { is_tombstone: false, bytes: Bytes::from_static(b"\n\x01k") };
        let edits = vec![MetadataEdit::Lease { id: LeaseId(5), ttl_s: Some(60) }];
        let items = [
            Item::Begin(Place { cluster: 7, revision, newest: Some(row.clone()) }),
            Item::Mark(Mark { revision, wall_ms: 1, metadata_version: None }),
            Item::Mark(Mark { revision, wall_ms: 1, metadata_version: Some(3) }),
            Item::Resumed,
            Item::LegacyLease { id: LeaseId(5), ttl_s: 60 },
            Item::Change { revision, rows: vec![row.clone(), row] },
            Item::Snapshot { version: 3, cursor, metadata: Metadata::default() },
            Item::Edits { cursor, edits: edits.clone() },
            Item::Gap { cursor, gap: Gap { from: revision, until: Revision(20), edits } },
        ];
        let body = |items: &[Item]| {
            let mut body = Writer::new();
            items.iter().for_each(|item| item.encode(&mut body));
            body.finish()
        };
        assert_eq!(Item::decode_all(body(&items)).as_deref(), Ok(&items[..]));
        read_mutated(&[body(&items)], 5000, |bytes| {
            if let Ok(items) = Item::decode_all(Bytes::copy_from_slice(bytes)) {
                assert_eq!(Item::decode_all(body(&items)), Ok(items));
            }
        });
    }
}
