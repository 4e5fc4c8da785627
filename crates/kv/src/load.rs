//! Rebuilds the state from the table after a restart or a snapshot.
//!
//! Loading reads every record once. Any inconsistency is damage, because only atomic checkpoints
//! write to the table. The one exception is compacted records that the table had not removed yet.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    sync::Weak,
};

use bytes::Bytes;
use kvraft_base::{
    Damage, DecodeError, LeaseId, META_MEMBERS, Members, Position, Records, TableId, checksum,
};

use crate::{
    alarms::Alarms,
    auth::Auth,
    damage::{lost, undecodable},
    index::{Generation, Index, IndexedChange},
    key_value::Fields,
    kv::{Kv, Summary},
    leases::Leases,
    limits::RequestLimits,
    meta::Meta,
    quotas::Quotas,
    removed::CompactedRecords,
    rev_key::RevKey,
    sessions::Sessions,
    version::{StateError, VERSION_FIRST, Versions},
};

impl Kv {
    /// Loads the state of the last checkpoint. An empty table yields an empty store.
    ///
    /// # Errors
    /// [`StateError::Damage`] if rows are missing, unreadable or inconsistent.
    /// [`StateError::Unsupported`] if the state's cluster version is not in `versions`.
    pub fn load(records: &dyn Records, versions: Versions) -> Result<Self, StateError> {
        let Some(meta) = Meta::load(records, versions)? else {
            check_empty(records)?;
            versions.check(VERSION_FIRST)?;
            return Ok(Self::with_versions(versions));
        };
        let members = match records.read(TableId::Meta, META_MEMBERS)? {
            Some(row) => {
                Some(Members::decode(row).map_err(|error| undecodable("configuration", &error))?)
            }
            None => None,
        };
        let mut leases = Leases::default();
        scan(records, TableId::Leases, &mut |key, value| leases.load(key, value))?;
        let mut index = Index::default();
        let mut buffer = IndexBuffer::new(meta.compacted);
        let mut attached = BTreeMap::new();
        let mut after = (0, 0);
        scan(records, TableId::Records, &mut |key, value| {
            let rev = RevKey::decode(key)?;
            if (rev.main, rev.sub) <= after {
                return Err(wrong("revision of a record, out of order", rev.main));
            }
            after = (rev.main, rev.sub);
            let (key, change, generation) = read_record(&mut attached, meta.revision, rev, value)?;
            buffer.push(&mut index, key, change, generation);
            Ok(())
        })?;
        let loaded = meta.applied;
        let removed = Vec::from_iter(buffer.finish(&mut index, loaded));
        leases.load_attached(attached)?;
        let mut sessions = Sessions::default();
        scan(records, TableId::Sessions, &mut |key, value| sessions.load(key, value))?;
        let summary = Summary::of(meta, &index, &sessions, &leases);
        let mut auth = Auth::default();
        scan(records, TableId::Auth, &mut |key, row| auth.load(key, row))?;
        Ok(Self {
            meta,
            members,
            index,
            sessions,
            leases,
            auth,
            limits: RequestLimits::load(records)?,
            alarms: Alarms::load(records)?,
            quotas: Quotas::load(records)?,
            summary,
            loaded,
            removed,
            ..Self::with_versions(versions)
        })
    }
}

/// Checks that a table without state rows has no other rows either.
fn check_empty(records: &dyn Records) -> Result<(), Damage> {
    for table in TableId::ALL {
        let what = format!("table {table:?}");
        scan(records, table, &mut |_, _| Err(DecodeError::Trailing { count: 1 }))
            .map_err(|_| lost(what, "the table has rows but no applied position"))?;
    }
    Ok(())
}

/// A buffer of changes for the index. They arrive in revision order and are inserted in key order
/// for locality, because cache misses dominate the load time with a million keys.
struct IndexBuffer {
    /// The keys, concatenated.
    keys: Vec<u8>,
    changes: Vec<(Range<usize>, IndexedChange, Option<Generation>)>,
    compacted: i64,
    /// The records that the compaction dropped.
    removed: Vec<RevKey>,
}

impl IndexBuffer {
    fn new(compacted: i64) -> Self {
        Self { keys: Vec::new(), changes: Vec::new(), compacted, removed: Vec::new() }
    }

    fn push(
        &mut self,
        index: &mut Index,
        key: &[u8],
        change: IndexedChange,
        generation: Option<Generation>,
    ) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.changes.push((start..self.keys.len(), change, generation));
        if self.changes.len() == BUFFER_COUNT_MAX || self.keys.len() >= BUFFER_SIZE_BYTES_MAX {
            self.flush(index);
        }
    }

    fn finish(mut self, index: &mut Index, loaded: Position) -> Option<CompactedRecords> {
        self.flush(index);
        let records = vec![self.removed];
        (!records[0].is_empty()).then_some(CompactedRecords {
            loaded,
            at: loaded.index,
            records,
            pins: Weak::new(),
        })
    }

    fn flush(&mut self, index: &mut Index) {
        let Self { keys, changes, compacted, removed } = self;
        // The sort is stable, so each key's changes stay in order.
        changes.sort_by(|(one, ..), (other, ..)| keys[one.clone()].cmp(&keys[other.clone()]));
        for (key, change, generation) in changes.drain(..) {
            let key = &keys[key];
            let count = index.record(key, |_| (change, generation));
            // Drop compacted changes immediately, so that a long history is never held in memory.
            if change.rev.main <= *compacted && (count > 1 || change.rev.tombstone) {
                index.compact_key(key, *compacted, removed);
            }
        }
        keys.clear();
    }
}

/// `IndexBuffer` is flushed when it holds this many changes (20 MiB), or when its keys reach
/// `BUFFER_SIZE_BYTES_MAX`, which the last key may exceed.
const BUFFER_COUNT_MAX: usize = 1 << 18;
const BUFFER_SIZE_BYTES_MAX: usize = 16 << 20;

/// Decodes a record and updates `attached`, which maps each key to the lease of its newest record
/// so far.
fn read_record<'a>(
    attached: &mut BTreeMap<Bytes, LeaseId>,
    revision: i64,
    rev: RevKey,
    value: &'a [u8],
) -> Result<(&'a [u8], IndexedChange, Option<Generation>), DecodeError> {
    let fields = Fields::of_record(rev, value)?;
    let size_bytes = u32::try_from(value.len()).map_err(|_| DecodeError::TooLarge {
        what: "record",
        value: value.len() as u64,
        limit: u64::from(u32::MAX),
    })?;
    if revision < rev.main {
        return Err(wrong("revision of a record", rev.main));
    }
    if fields.lease != LeaseId::NONE {
        attached.insert(Bytes::copy_from_slice(fields.key), fields.lease);
    } else if !attached.is_empty() {
        attached.remove(fields.key);
    }
    let Fields { create_revision, version, .. } = fields;
    let generation = (!rev.tombstone).then_some(Generation { create_revision, version });
    let change = IndexedChange { rev, size_bytes, checksum: checksum(value) };
    Ok((fields.key, change, generation))
}

fn wrong(what: &'static str, value: i64) -> DecodeError {
    DecodeError::Unknown { what, value: value.cast_unsigned() }
}

pub(crate) type RowDecoder<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), DecodeError> + 'a;

/// Visits each row of a table, and stops at the first error.
pub(crate) fn scan(
    records: &dyn Records,
    table: TableId,
    take: &mut RowDecoder<'_>,
) -> Result<(), Damage> {
    let mut outcome = Ok(());
    records.scan(table, &[], None, &mut |key, value| match take(key, value) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => {
            outcome =
                Err(undecodable(format!("table {table:?}, row {}", key.escape_ascii()), &error));
            ControlFlow::Break(())
        }
    })?;
    outcome
}
