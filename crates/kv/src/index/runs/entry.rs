//! The bodies of the items in a run's blocks, after the revision and sub-revision.
//!
//! ```text
//! leaf:  record size << 2 | has lease << 1 | is tombstone, u32 checksum,
//!        [revision - creation revision, version], [lease]
//! inner: block number, newest superseding revision, has lease
//! ```

use kvraft_base::{DecodeError, LeaseId, Writer, checksum, put_varint};

use super::block::{Malformed, put_revision, put_signed, take, take_revision, take_signed};
use crate::{
    index::Generation,
    types::{indexed_change::IndexedChange, key_value::Fields, rev_key::RevKey},
};

/// Everything that the index knows about one record, except its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunEntry {
    pub(crate) change: IndexedChange,
    /// `None` for a tombstone.
    pub(crate) generation: Option<Generation>,
    pub(crate) lease: LeaseId,
    /// The change in the number of live keys: -1, 0 or 1.
    pub(crate) delta: i8,
    /// The entry's size in the block that it was read from, with its compressed key; otherwise 0.
    pub(crate) stored_bytes: u32,
}

impl RunEntry {
    /// Decodes a record, and returns its key and an entry whose delta is not set yet.
    pub(crate) fn of_record(rev: RevKey, row: &[u8]) -> Result<(&[u8], Self), DecodeError> {
        let Fields { key, create_revision, version, lease, .. } = Fields::of_record(rev, row)?;
        let size_bytes = u32::try_from(row.len()).map_err(|_| DecodeError::TooLarge {
            what: "record",
            value: row.len() as u64,
            limit: u64::from(u32::MAX),
        })?;
        let generation = (!rev.tombstone).then_some(Generation { create_revision, version });
        let change = IndexedChange { rev, size_bytes, checksum: checksum(row) };
        Ok((key, Self { change, generation, lease, delta: 0, stored_bytes: 0 }))
    }

    pub(crate) fn is_live(&self) -> bool {
        !self.change.rev.tombstone
    }

    /// Whether the key was live before this change.
    pub(crate) fn has_predecessor(&self) -> bool {
        // `delta = is_live - was_live`.
        self.delta < i8::from(self.is_live())
    }

    pub(super) fn encode(&self, writer: &mut Writer) {
        let IndexedChange { rev, size_bytes, checksum } = self.change;
        put_revision(writer, rev.main, rev.sub);
        let has_lease = self.lease != LeaseId::NONE;
        let flags = u64::from(has_lease) << 1 | u64::from(rev.tombstone);
        put_varint(writer, u64::from(size_bytes) << 2 | flags);
        writer.u32(checksum);
        if let Some(Generation { create_revision, version }) = self.generation {
            put_signed(writer, rev.main.wrapping_sub(create_revision));
            put_signed(writer, version);
        }
        if has_lease {
            put_signed(writer, self.lease.0);
        }
    }

    pub(super) fn decode(
        delta: i64,
        mut body: &[u8],
        stored_bytes: usize,
    ) -> Result<Self, Malformed> {
        let (main, sub) = take_revision(&mut body)?;
        let head: u64 = take(&mut body)?;
        let size_bytes = u32::try_from(head >> 2).map_err(|_| Malformed)?;
        let (checksum, mut body) = body.split_first_chunk().ok_or(Malformed)?;
        let rev = RevKey { main, sub, tombstone: head & 1 == 1 };
        let mut generation = None;
        if !rev.tombstone {
            let create_revision = main.wrapping_sub(take_signed(&mut body)?);
            generation = Some(Generation { create_revision, version: take_signed(&mut body)? });
        }
        let lease = if head & 2 == 0 { LeaseId::NONE } else { LeaseId(take_signed(&mut body)?) };
        let change = IndexedChange { rev, size_bytes, checksum: u32::from_le_bytes(*checksum) };
        let delta = i8::try_from(delta).ok().filter(|it| (-1..=1).contains(it)).ok_or(Malformed)?;
        let stored_bytes = u32::try_from(stored_bytes).map_err(|_| Malformed)?;
        Ok(Self { change, generation, lease, delta, stored_bytes })
    }
}

/// A summary of all entries under a block. A scan uses it to skip blocks that have no entry it
/// needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Summary {
    /// The newest revision at which an entry updates or deletes an existing key, or 0 if none does.
    pub(super) superseding: i64,
    pub(super) has_lease: bool,
}

impl Summary {
    pub(super) fn of(entry: &RunEntry) -> Self {
        let superseding = if entry.delta == 1 { 0 } else { entry.change.rev.main };
        Self { superseding, has_lease: entry.lease != LeaseId::NONE }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.superseding = self.superseding.max(other.superseding);
        self.has_lease |= other.has_lease;
    }
}

/// An inner block's reference to a block.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChildRef {
    pub(super) number: u32,
    pub(super) summary: Summary,
}

impl ChildRef {
    pub(super) fn encode(self, (main, sub): (i64, u32), writer: &mut Writer) {
        put_revision(writer, main, sub);
        put_varint(writer, self.number.into());
        put_varint(writer, self.summary.superseding.cast_unsigned());
        writer.bool(self.summary.has_lease);
    }

    pub(super) fn decode(mut body: &[u8]) -> Result<Self, Malformed> {
        take_revision(&mut body)?;
        let number = take(&mut body)?;
        let superseding = take(&mut body)?;
        let has_lease = take::<u8>(&mut body)? == 1;
        Ok(Self { number, summary: Summary { superseding, has_lease } })
    }
}
