//! Loads the index: the manifest, if there is one, and a memtable from the records after its runs.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{Damage, DamagedRow, DecodeError, LeaseId, Records};

use super::{
    CountLog, DiskIndex, EntryBatch, Generation, Index, IndexOptions, Memtable, RequestKind,
    identify::{Claim, Claims},
};
use crate::{
    index::runs::{BlockCache, Manifest, RunCursor, RunEntry, RunReader, Target, Wanted},
    types::{codec::unknown, damage::undecodable, meta::Meta, rev_key::RevKey},
};

/// A batch is inserted when it has this many entries (8 MiB), or when its keys reach
/// `BATCH_SIZE_BYTES_MAX`, which the last key may exceed.
const BATCH_COUNT_MAX: usize = 1 << 16;
const BATCH_SIZE_BYTES_MAX: usize = 4 << 20;

/// Lookups come in key order, so a small block cache suffices.
const CACHE_SIZE_BYTES: usize = 4 << 20;

/// The treatment of a damaged record during a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDamage {
    Fail,
    /// Fail only if the record cannot be [identified](super::identify).
    Identify,
}

pub(crate) struct LoadedIndex {
    pub(crate) index: Index,
    /// The lease of each key that has one.
    pub(crate) attached: BTreeMap<Bytes, LeaseId>,
    /// The records in the table that the last compaction dropped, if the index is in memory.
    pub(crate) removed: Vec<RevKey>,
}

struct Loader<'a> {
    reader: RunReader<'a>,
    manifest: Option<&'a Manifest>,
    meta: &'a Meta,
    on_damage: OnDamage,
    claims: Claims,
    /// Entries that wait to be inserted into `memtable`. They are sorted by key first, because
    /// inserting them in revision order would spend most of the time on CPU cache misses.
    batch: EntryBatch,
    memtable: Memtable,
    /// The last record read.
    last_read: (i64, u32),
    /// The newest revision that may have created or deleted a key. The `CountLog` starts here.
    counted_from: i64,
    attached: BTreeMap<Bytes, LeaseId>,
    removed: Vec<RevKey>,
}

impl LoadedIndex {
    /// Loads the index of a state with `lease_count` leases, for which `is_granted` is true.
    pub(crate) fn load(
        records: &dyn Records,
        meta: &Meta,
        on_damage: OnDamage,
        lease_count: usize,
        is_granted: impl Fn(LeaseId) -> bool,
    ) -> Result<Self, Damage> {
        let manifest = Manifest::load(records, meta)?;
        let options = IndexOptions::default();
        let indexed = manifest.as_ref().map(|manifest| manifest.indexed);
        let mut loader = Loader {
            reader: RunReader { records, cache: &BlockCache::new(CACHE_SIZE_BYTES) },
            manifest: manifest.as_ref(),
            meta,
            on_damage,
            claims: Claims::new(meta.compacted),
            batch: EntryBatch::default(),
            memtable: Memtable::default(),
            last_read: (0, 0),
            counted_from: indexed.unwrap_or(0),
            attached: BTreeMap::new(),
            removed: Vec::new(),
        };
        let first = indexed.map(|it| RevKey { main: it + 1, sub: 0, tombstone: false }.encode());
        let mut outcome = Ok(());
        records.scan_past_damage(&first.unwrap_or_default(), None, &mut |key, row| {
            outcome = loader.add(key, row);
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        outcome?;
        loader.claims.finish()?;
        loader.insert_batch()?;
        loader.attach_from_runs(lease_count, is_granted)?;
        let Loader { memtable, counted_from, attached, removed, .. } = loader;
        let index = Index {
            active: memtable,
            requests: Vec::from_iter(manifest.clone().map(RequestKind::Open)),
            disk: manifest.map(|manifest| DiskIndex::new(manifest, &options)),
            count_log: CountLog::starting_at(counted_from),
            ..Index::default()
        };
        Ok(Self { index, attached, removed })
    }
}

impl Loader<'_> {
    /// Adds the next row of the table of records.
    fn add(&mut self, row_key: &[u8], row: Result<&[u8], DamagedRow>) -> Result<(), Damage> {
        let invalid =
            |error| undecodable(format!("table Records, row {}", row_key.escape_ascii()), &error);
        let rev = self.decode_revision(row_key).map_err(invalid)?;
        match row {
            Ok(row) => {
                let (key, entry) = RunEntry::of_record(rev, row).map_err(invalid)?;
                self.claims.confirm(key, &entry)?;
                self.push(key, entry)
            }
            Err(row) if self.on_damage == OnDamage::Fail => Err(row.damage),
            Err(row) => {
                let claim = Claim::read(rev, row)?;
                let key = claim.key.clone();
                let before = self.newest_generation(&key)?;
                let entry = self.claims.admit(claim, before)?;
                self.push(&key, entry)
            }
        }
    }

    /// The generation of `key` after the records so far, if the key is live.
    fn newest_generation(&mut self, key: &[u8]) -> Result<Option<Generation>, Damage> {
        self.insert_batch()?;
        if let Some(history) = self.memtable.keys.get(key) {
            return Ok(history.generation());
        }
        let runs = self.manifest.map_or(&[][..], |manifest| &manifest.runs);
        let newest = self.reader.find(runs, Target::at(key, i64::MAX))?;
        Ok(newest.and_then(|entry| entry.generation))
    }

    /// Queues an entry for the memtable, and records the newest lease of its key.
    fn push(&mut self, key: &[u8], entry: RunEntry) -> Result<(), Damage> {
        if entry.lease != LeaseId::NONE {
            self.attached.insert(Bytes::copy_from_slice(key), entry.lease);
        } else if !self.attached.is_empty() {
            self.attached.remove(key);
        }
        self.batch.push(key, entry);
        if self.batch.len() == BATCH_COUNT_MAX
            || self.batch.keys_size_bytes() >= BATCH_SIZE_BYTES_MAX
        {
            self.insert_batch()?;
        }
        Ok(())
    }

    /// Decodes a row key, which must follow the previous one and not exceed the store's revision.
    fn decode_revision(&mut self, row_key: &[u8]) -> Result<RevKey, DecodeError> {
        let rev = RevKey::decode(row_key)?;
        if (rev.main, rev.sub) <= self.last_read {
            return Err(unknown("revision of a record, out of order", rev.main.cast_unsigned()));
        }
        if self.meta.revision < rev.main {
            return Err(unknown("revision of a record", rev.main.cast_unsigned()));
        }
        self.last_read = (rev.main, rev.sub);
        Ok(rev)
    }

    fn insert_batch(&mut self) -> Result<(), Damage> {
        let Self { reader, manifest, meta, batch, memtable, counted_from, removed, .. } = self;
        batch.sort();
        for (key, entry) in (0..).map_while(|at| batch.get(at)) {
            let was_live = manifest.map_or(Ok(false), |it| it.was_live(*reader, key, &entry))?;
            // The entry has its own generation, so only the presence of an older one matters.
            let older = was_live.then(Generation::default);
            let recorded = memtable.record(key, older, |_| (entry.change, entry.generation));
            let main = entry.change.rev.main;
            if recorded.delta != 0 {
                *counted_from = main.max(*counted_from);
            }
            // Drop compacted changes immediately, so that a long history is never held in memory.
            let may_drop = recorded.has_earlier || !entry.is_live();
            if manifest.is_none() && main <= meta.compacted && may_drop {
                memtable.compact_key(key, meta.compacted, removed);
            }
        }
        batch.clear();
        Ok(())
    }

    /// Adds the leased keys whose newest change is in a run. Reads only blocks with leased entries.
    fn attach_from_runs(
        &mut self,
        lease_count: usize,
        is_granted: impl Fn(LeaseId) -> bool,
    ) -> Result<(), Damage> {
        if lease_count == 0 {
            return Ok(());
        }
        let Some(Manifest { runs, .. }) = self.manifest else { return Ok(()) };
        for (at, run) in runs.iter().enumerate() {
            let mut cursor = RunCursor::first(self.reader, run, Wanted::Leased)?;
            while let Some((key, entry)) = cursor.current() {
                // The entry counts only if neither the memtable nor a run has a newer one.
                if is_granted(entry.lease)
                    && !self.memtable.contains(key)
                    && self.reader.find(&runs[at..], Target::at(key, i64::MAX))? == Some(*entry)
                {
                    self.attached.insert(Bytes::copy_from_slice(key), entry.lease);
                }
                cursor.advance(self.reader)?;
            }
        }
        Ok(())
    }
}
