//! Metadata: users, roles, the authentication switch and leases.
//!
//! This state has no revisions, so a watch does not report it. A continuous backup polls for its
//! changes with [`Query::Metadata`](crate::Query::Metadata) instead.
//!
//! It excludes the key that signs tokens, and the remaining time of leases.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{DecodeError, Index, LeaseId, Reader, Revision, Writer};

use crate::types::codec::{check_version, decode_lease, unknown};

/// Version of the encoding of a [`MetadataUpdate`].
const VERSION: u8 = 1;

/// All metadata at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Metadata {
    /// Rows of the auth table.
    pub(crate) auth_rows: BTreeMap<Bytes, Bytes>,
    /// Granted TTL in seconds, by lease id.
    pub(crate) leases: BTreeMap<LeaseId, i64>,
}

/// A change of one item of [`Metadata`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum MetadataEdit {
    /// Grants or removes a lease.
    Lease {
        /// The lease id.
        id: LeaseId,
        /// The granted TTL in seconds; `None` removes the lease.
        ttl_s: Option<i64>,
    },
    /// Writes or removes a row of the auth table.
    Auth {
        /// The row's key.
        key: Bytes,
        /// The new row; `None` removes it.
        row: Option<Bytes>,
    },
}

/// The edits of one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MetadataChange {
    /// The entry's index.
    pub index: Index,
    /// The store's revision after the entry.
    pub revision: Revision,
    /// The edits, which take effect together.
    pub edits: Vec<MetadataEdit>,
}

/// The response to [`Query::Metadata`](crate::Query::Metadata).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MetadataUpdate {
    /// The last applied entry; the cursor for the next query.
    pub index: Index,
    /// The store's revision after the entry at `index`.
    pub revision: Revision,
    /// The metadata as of the entry at `index`, either in full or as a list of changes.
    pub content: MetadataContent,
}

/// The changes since the caller's cursor, or the whole metadata if those are unavailable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum MetadataContent {
    /// Every change after the cursor, in log order.
    Changes(Vec<MetadataChange>),
    /// All metadata, sent when the server no longer has every change after the caller's cursor.
    Full(Metadata),
}

impl Metadata {
    /// The granted TTL in seconds, by lease id.
    #[must_use]
    pub fn leases(&self) -> &BTreeMap<LeaseId, i64> {
        &self.leases
    }

    /// Applies edits in order.
    pub fn apply(&mut self, edits: &[MetadataEdit]) {
        for edit in edits {
            match edit.clone() {
                MetadataEdit::Lease { id, ttl_s } => set(&mut self.leases, id, ttl_s),
                MetadataEdit::Auth { key, row } => set(&mut self.auth_rows, key, row),
            }
        }
    }

    /// Returns the edits that turn `self` into `target`.
    #[must_use]
    pub fn diff(&self, target: &Self) -> Vec<MetadataEdit> {
        let auth = diff(&self.auth_rows, &target.auth_rows);
        let leases = diff(&self.leases, &target.leases);
        auth.map(|(key, row)| MetadataEdit::Auth { key, row })
            .chain(leases.map(|(id, ttl_s)| MetadataEdit::Lease { id, ttl_s }))
            .collect()
    }

    /// Appends the encoding.
    pub fn encode(&self, writer: &mut Writer) {
        MetadataEdit::encode_all(&Self::default().diff(self), writer);
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut metadata = Self::default();
        metadata.apply(&MetadataEdit::decode_all(reader)?);
        Ok(metadata)
    }
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// The entries that turn `from` into `to`, with `None` for a removed key.
fn diff<K: Ord + Clone, V: PartialEq + Clone>(
    from: &BTreeMap<K, V>,
    to: &BTreeMap<K, V>,
) -> impl Iterator<Item = (K, Option<V>)> {
    let removed = from.keys().filter(|key| !to.contains_key(key)).map(|key| (key.clone(), None));
    let written = to.iter().filter(|(key, value)| from.get(key) != Some(value));
    removed.chain(written.map(|(key, value)| (key.clone(), Some(value.clone()))))
}

impl MetadataEdit {
    /// Approximate size in memory.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Lease { .. } => 0,
                Self::Auth { key, row } => key.len() + row.as_ref().map_or(0, Bytes::len),
            }
    }

    /// Appends the encoding of a list of edits.
    pub fn encode_all(edits: &[Self], writer: &mut Writer) {
        writer.count(edits.len());
        for edit in edits {
            match edit {
                Self::Lease { id, ttl_s: Some(ttl_s) } => writer.u8(1).i64(id.0).i64(*ttl_s),
                Self::Lease { id, ttl_s: None } => writer.u8(2).i64(id.0),
                Self::Auth { key, row: Some(row) } => writer.u8(3).bytes(key).bytes(row),
                Self::Auth { key, row: None } => writer.u8(4).bytes(key),
            };
        }
    }

    /// Decodes the output of [`Self::encode_all`].
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode_all(reader: &mut Reader) -> Result<Vec<Self>, DecodeError> {
        let count = reader.count("metadata edits", 5)?;
        (0..count).map(|_| Self::decode(reader)).collect()
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        // Copy rows because they are long-lived: a slice would keep the whole input in memory.
        let copy = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
        Ok(match reader.u8("metadata edit")? {
            1 => Self::Lease { id: decode_lease(reader)?, ttl_s: Some(reader.i64("ttl")?) },
            2 => Self::Lease { id: decode_lease(reader)?, ttl_s: None },
            3 => {
                let key = copy(reader.bytes("auth key")?);
                Self::Auth { key, row: Some(copy(reader.bytes("auth row")?)) }
            }
            4 => Self::Auth { key: copy(reader.bytes("auth key")?), row: None },
            other => return Err(unknown("metadata edit", other)),
        })
    }
}

impl MetadataUpdate {
    /// Encodes the update for a client.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u8(VERSION).u64(self.index.0).i64(self.revision.0);
        match &self.content {
            MetadataContent::Full(metadata) => metadata.encode(writer.bool(true)),
            MetadataContent::Changes(changes) => {
                writer.bool(false).count(changes.len());
                for MetadataChange { index, revision, edits } in changes {
                    MetadataEdit::encode_all(edits, writer.u64(index.0).i64(revision.0));
                }
            }
        }
        writer.finish()
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        check_version(&mut reader, "metadata version", VERSION)?;
        let position = |reader: &mut Reader| {
            Ok::<_, DecodeError>((Index(reader.u64("index")?), Revision(reader.i64("revision")?)))
        };
        let (index, revision) = position(&mut reader)?;
        let content = if reader.bool("is full")? {
            MetadataContent::Full(Metadata::decode(&mut reader)?)
        } else {
            let mut changes = Vec::new();
            for _ in 0..reader.count("metadata changes", 20)? {
                let (index, revision) = position(&mut reader)?;
                let edits = MetadataEdit::decode_all(&mut reader)?;
                changes.push(MetadataChange { index, revision, edits });
            }
            MetadataContent::Changes(changes)
        };
        reader.finish()?;
        Ok(Self { index, revision, content })
    }
}
