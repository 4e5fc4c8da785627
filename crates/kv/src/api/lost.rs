//! The records of which no intact copy is known, and the writes that need them.
//!
//! A committed entry must wait for a record that it reads, and so blocks all later entries. Such a
//! write is therefore rejected before it is proposed.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::Revision;

use crate::{
    api::request::{
        CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, Request, RequestOp,
        SortTarget, TxnRequest,
    },
    types::span::Span,
};

/// A change whose record is lost.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostRecord {
    /// The changed key.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: Revision,
    /// Whether the change deleted the key.
    pub is_tombstone: bool,
    /// A revision whose compaction removes the record, or `None` if it is the key's current value.
    pub obsolete_at: Option<Revision>,
}

impl LostRecord {
    /// Whether a read at `revision` may return this record. 0 is the current revision.
    fn is_visible_at(&self, revision: Revision) -> bool {
        if self.is_tombstone {
            return false;
        }
        match self.obsolete_at {
            None => revision.0 <= 0 || self.revision <= revision,
            Some(obsolete_at) => self.revision <= revision && revision < obsolete_at,
        }
    }
}

/// A server's lost records, ordered by key. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostRecords(Arc<[LostRecord]>);

impl LostRecords {
    pub(crate) fn new(mut records: Vec<LostRecord>) -> Self {
        records.sort_by(|one, other| one.key.cmp(&other.key));
        Self(records.into())
    }

    /// The records, ordered by key.
    #[must_use]
    pub fn as_slice(&self) -> &[LostRecord] {
        &self.0
    }

    /// Whether applying `request` may read a lost record. Both branches of a transaction count, and
    /// the limits and filters of its ranges are ignored.
    #[must_use]
    pub fn are_needed_by(&self, request: &Request) -> bool {
        let is_lost =
            |read: &ValueRead| self.has_visible(&read.key, &read.range_end, read.revision);
        !self.0.is_empty() && value_reads(request).iter().any(is_lost)
    }

    /// The key ranges whose values `request` may read, as pairs of key and range end.
    #[must_use]
    pub fn ranges_read_by(request: &Request) -> Vec<(Bytes, Bytes)> {
        value_reads(request).into_iter().map(|read| (read.key, read.range_end)).collect()
    }

    /// Whether a read of this key range at `revision` may return a lost record.
    fn has_visible(&self, key: &[u8], range_end: &[u8], revision: Revision) -> bool {
        let span = Span::new(key, range_end);
        let interval = span.interval(&[]);
        let is_in_span = |record: &&LostRecord| {
            span.single() == Some(&record.key[..])
                || interval.as_ref().is_some_and(|keys| keys.contains(&record.key))
        };
        let first = self.0.partition_point(|record| record.key[..] < *key);
        self.0[first..].iter().take_while(is_in_span).any(|record| record.is_visible_at(revision))
    }
}

/// A key range whose records a write may read.
struct ValueRead {
    key: Bytes,
    range_end: Bytes,
    revision: Revision,
}

impl ValueRead {
    fn current(key: &Bytes, range_end: &Bytes) -> Self {
        Self { key: key.clone(), range_end: range_end.clone(), revision: Revision(0) }
    }

    fn of_put(put: &PutRequest) -> Option<Self> {
        let reads_previous = put.prev_kv || put.ignore_value || put.ignore_lease;
        reads_previous.then(|| Self::current(&put.key, &Bytes::new()))
    }

    fn of_delete(delete: &DeleteRangeRequest) -> Option<Self> {
        delete.prev_kv.then(|| Self::current(&delete.key, &delete.range_end))
    }

    fn of_range(range: &RangeRequest) -> Option<Self> {
        // The index has all other fields of a key's newest record, but not always of older ones.
        let reads_records =
            !range.keys_only || range.sort_target == SortTarget::Value || range.revision.0 > 0;
        let read = Self { revision: range.revision, ..Self::current(&range.key, &range.range_end) };
        (reads_records && !range.count_only).then_some(read)
    }
}

fn value_reads(request: &Request) -> Vec<ValueRead> {
    let mut reads = Vec::new();
    match request {
        Request::Put(put) => reads.extend(ValueRead::of_put(put)),
        Request::DeleteRange(delete) => reads.extend(ValueRead::of_delete(delete)),
        Request::Txn(txn) => add_txn_reads(txn, &mut reads),
        _ => {}
    }
    reads
}

fn add_txn_reads(txn: &TxnRequest, reads: &mut Vec<ValueRead>) {
    for compare in &txn.compare {
        if matches!(compare.target, CompareTarget::Value(_)) {
            reads.push(ValueRead::current(&compare.key, &compare.range_end));
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            RequestOp::Range(range) => reads.extend(ValueRead::of_range(range)),
            RequestOp::Put(put) => reads.extend(ValueRead::of_put(put)),
            RequestOp::DeleteRange(delete) => reads.extend(ValueRead::of_delete(delete)),
            RequestOp::Txn(txn) => add_txn_reads(txn, reads),
        }
    }
}
