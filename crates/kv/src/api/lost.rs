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
        match self.obsolete_at {
            _ if self.is_tombstone => false,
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
        match request {
            _ if self.0.is_empty() => false,
            Request::Put(put) => self.are_needed_by_put(put),
            Request::DeleteRange(delete) => self.are_needed_by_delete(delete),
            Request::Txn(txn) => self.are_needed_by_txn(txn),
            _ => false,
        }
    }

    fn are_needed_by_put(&self, put: &PutRequest) -> bool {
        let reads_previous = put.prev_kv || put.ignore_value || put.ignore_lease;
        reads_previous && self.has_visible(&put.key, &[], Revision(0))
    }

    fn are_needed_by_delete(&self, delete: &DeleteRangeRequest) -> bool {
        delete.prev_kv && self.has_visible(&delete.key, &delete.range_end, Revision(0))
    }

    fn are_needed_by_range(&self, range: &RangeRequest) -> bool {
        // The index has all other fields of a key's newest record, but not always of older ones.
        let reads_records =
            !range.keys_only || range.sort_target == SortTarget::Value || range.revision.0 > 0;
        reads_records
            && !range.count_only
            && self.has_visible(&range.key, &range.range_end, range.revision)
    }

    fn are_needed_by_txn(&self, txn: &TxnRequest) -> bool {
        let is_compared = txn.compare.iter().any(|compare| {
            matches!(compare.target, CompareTarget::Value(_))
                && self.has_visible(&compare.key, &compare.range_end, Revision(0))
        });
        is_compared
            || txn.success.iter().chain(&txn.failure).any(|op| match op {
                RequestOp::Range(range) => self.are_needed_by_range(range),
                RequestOp::Put(put) => self.are_needed_by_put(put),
                RequestOp::DeleteRange(delete) => self.are_needed_by_delete(delete),
                RequestOp::Txn(txn) => self.are_needed_by_txn(txn),
            })
    }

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
