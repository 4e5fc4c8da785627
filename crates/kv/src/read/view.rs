//! Reading the state at one revision: ranges and comparisons.

use std::cmp::Ordering;

use bytes::Bytes;
use kvraft_base::{Damage, Records, Revision};

use crate::{
    api::{
        request::{Compare, CompareResult, CompareTarget, RangeRequest, SortOrder, SortTarget},
        request_error::RequestError,
    },
    index::{Count, Found, Index, Walk},
    read::options::ReadOptions,
    state::{leases::Leases, overlay::Overlay},
    types::{
        damage::{lost, undecodable},
        indexed_change::IndexedChange,
        key_value::KeyValue,
        record_pin::PinSource,
        span::Span,
        version::VERSION_STORAGE,
        work_budget::WorkBudget,
    },
};

/// The reason why a read stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Rejected(#[from] RequestError),
    #[error(transparent)]
    Damage(#[from] Damage),
}

impl ReadError {
    /// Moves a rejected request into the inner `Result`, and storage damage into the outer one.
    pub(crate) fn split<T>(result: Result<T, Self>) -> Result<Result<T, RequestError>, Damage> {
        match result {
            Ok(value) => Ok(Ok(value)),
            Err(Self::Rejected(rejected)) => Ok(Err(rejected)),
            Err(Self::Damage(damage)) => Err(damage),
        }
    }
}

/// A read-only view of the key-value state at one revision.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) index: &'a Index,
    pub(crate) overlay: &'a Overlay,
    pub(crate) leases: &'a Leases,
    pub(crate) records: &'a dyn Records,
    pub(crate) options: &'a ReadOptions,
    pub(crate) pins: &'a PinSource,
    /// The store's revision for this reader. Inside a transaction that has made changes, it is the
    /// revision being created.
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) cluster_version: u32,
    /// Whether the view is used to apply a log entry rather than to answer a query.
    pub(crate) is_applying: bool,
}

impl<'a> View<'a> {
    /// A key's change at `revision`, if the key is live then.
    pub(crate) fn find(
        &self,
        key: &[u8],
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Option<Found>, Damage> {
        Ok(self.index.find(self.records, key, revision, budget)?.filter(Found::is_live))
    }

    /// Iterates over a span's keys at `revision`, skipping those before `from`.
    pub(crate) fn walk(
        &self,
        span: Span<'a>,
        from: &[u8],
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Walk<'a>, Damage> {
        self.index.walk(self.records, (span, from), revision, budget)
    }

    /// Counts the keys that [`View::walk`] would find live, if that is possible without a walk.
    pub(crate) fn count(
        &self,
        span: Span<'_>,
        from: &[u8],
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Count, Damage> {
        // The replay of a flight recording must split an entry into the same steps as the original
        // run. So an entry still walks the keys before `VERSION_STORAGE`, as older builds did, and
        // at a past revision, because that count needs the `CountLog`, which is not recorded.
        let is_replayable = self.cluster_version >= VERSION_STORAGE && revision == self.revision;
        if self.is_applying && !is_replayable {
            return Ok(Count::Unavailable);
        }
        match span.interval(from) {
            Some(keys) => self.index.count(self.records, &keys, revision, budget),
            None => Ok(Count::Unavailable),
        }
    }

    /// The record of a change.
    pub(crate) fn record(&self, change: &IndexedChange) -> Result<KeyValue, Damage> {
        let row = self.row(change)?;
        KeyValue::decode(row).map_err(|error| undecodable(record_name(change), &error))
    }

    /// The encoded record of a put, verified against the index.
    pub(crate) fn row(&self, change: &IndexedChange) -> Result<Bytes, Damage> {
        let row = self.overlay.read_record(self.records, change.rev)?;
        let row: Bytes = row.ok_or_else(|| lost(record_name(change), "missing"))?;
        if !change.matches(&row) {
            return Err(lost(record_name(change), "checksum mismatch"));
        }
        Ok(row)
    }

    /// Builds a change's record, without its value, from the index. Returns `None` if the index
    /// lacks the fields.
    pub(crate) fn head(&self, key: &[u8], found: &Found) -> Option<KeyValue> {
        let generation = found.generation?;
        Some(KeyValue {
            key: Bytes::copy_from_slice(key),
            create_revision: Revision(generation.create_revision),
            mod_revision: Revision(found.change.rev.main),
            version: generation.version,
            value: Bytes::new(),
            lease: found.lease.unwrap_or_else(|| self.leases.of_key(key)),
        })
    }

    /// Resolves a requested revision to the one to read.
    pub(crate) fn resolve(&self, wanted: Revision) -> Result<i64, RequestError> {
        match wanted.0 {
            revision if self.revision < revision => Err(RequestError::FutureRevision),
            revision if revision <= 0 => Ok(self.revision),
            revision if revision < self.compacted => Err(RequestError::Compacted),
            revision => Ok(revision),
        }
    }

    /// Checks the revision of a range inside a transaction. Unlike in a plain range, a negative
    /// revision is checked too.
    pub(crate) fn check_revision(&self, wanted: Revision) -> Result<(), RequestError> {
        match wanted.0 {
            0 => Ok(()),
            revision if self.revision < revision => Err(RequestError::FutureRevision),
            revision if revision < self.compacted => Err(RequestError::Compacted),
            _ => Ok(()),
        }
    }
}

fn record_name(change: &IndexedChange) -> String {
    format!("record {}_{}", change.rev.main, change.rev.sub)
}

impl RangeRequest {
    /// Whether the limit applies to the unfiltered pairs in key order, so that the scan can stop
    /// collecting at the limit.
    pub(crate) fn can_stop_at_limit(&self) -> bool {
        let ascends_by_key =
            self.sort_target == SortTarget::Key && self.sort_order == SortOrder::Ascend;
        (ascends_by_key || self.sort_order == SortOrder::None) && !self.is_filtered()
    }

    /// Whether the request filters by creation or modification revision.
    pub(crate) fn is_filtered(&self) -> bool {
        let filters = [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ];
        filters.iter().any(|filter| filter.0 != 0)
    }

    /// Whether the response depends on values.
    pub(crate) fn needs_values(&self) -> bool {
        !self.keys_only || self.sort_target == SortTarget::Value
    }

    /// Whether a pair passes the filters.
    pub(crate) fn admits(&self, kv: &KeyValue) -> bool {
        let at_least = |min: Revision, value: Revision| min.0 == 0 || min <= value;
        let at_most = |max: Revision, value: Revision| max.0 == 0 || value <= max;
        at_least(self.min_mod_revision, kv.mod_revision)
            && at_most(self.max_mod_revision, kv.mod_revision)
            && at_least(self.min_create_revision, kv.create_revision)
            && at_most(self.max_create_revision, kv.create_revision)
    }
}

impl Compare {
    /// Whether the comparison holds for a missing key. A value comparison never holds, because a
    /// missing value is not an empty value. All other fields count as zero.
    pub(crate) fn holds_for_missing_key(&self) -> bool {
        !self.compares_value() && self.holds(&KeyValue::default())
    }

    pub(crate) fn compares_value(&self) -> bool {
        matches!(self.target, CompareTarget::Value(_))
    }

    pub(crate) fn holds(&self, kv: &KeyValue) -> bool {
        let ordering = match &self.target {
            CompareTarget::Version(version) => kv.version.cmp(version),
            CompareTarget::Create(revision) => kv.create_revision.cmp(revision),
            CompareTarget::Mod(revision) => kv.mod_revision.cmp(revision),
            CompareTarget::Value(value) => kv.value.cmp(value),
            CompareTarget::Lease(lease) => kv.lease.cmp(lease),
        };
        match self.result {
            CompareResult::Equal => ordering == Ordering::Equal,
            CompareResult::Greater => ordering == Ordering::Greater,
            CompareResult::Less => ordering == Ordering::Less,
            CompareResult::NotEqual => ordering != Ordering::Equal,
        }
    }
}
