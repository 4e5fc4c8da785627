//! Converts etcd's events to equivalent requests: one transaction per revision.
//!
//! Invariant: operations keep the order of the events, so that each record gets the same revision
//! as in etcd.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{checksum, checksum_append, limits};
use kvraft_client::proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::{Event, event::EventType},
};
use prost::Message as _;

/// Maximum operations per transaction level. Larger changes use nested transactions. The servers
/// allow four levels of this width, which hold a million operations.
const WIDTH: usize = limits::TXN_OPS_MAX / 4;

/// A put or a deletion.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Operation {
    Put {
        key: Bytes,
        value: Bytes,
        lease: i64,
    },
    /// Deletes `key..range_end`, or only `key` if `range_end` is empty.
    Delete {
        key: Bytes,
        range_end: Bytes,
    },
}

/// All of etcd's changes at one revision.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Change {
    pub(super) revision: i64,
    /// The operations, in event order. Never empty.
    pub(super) operations: Vec<Operation>,
    /// Checksum of the complete events, including versions. Equal for identical changes.
    pub(super) checksum: u32,
}

/// Groups events by revision. The events must be in order and cover whole revisions.
pub(super) fn by_revision(events: Vec<Event>) -> VecDeque<Change> {
    let mut changes: VecDeque<Change> = VecDeque::new();
    for event in events {
        let sum = checksum(&event.encode_to_vec());
        let is_deleted = event.r#type() == EventType::Delete;
        let Some(pair) = event.kv else { continue };
        let revision = pair.mod_revision;
        let key = pair.key;
        let operation = match is_deleted {
            true => Operation::Delete { key, range_end: Bytes::new() },
            false => Operation::Put { key, value: pair.value, lease: pair.lease },
        };
        match changes.back_mut() {
            Some(last) if last.revision == revision => {
                last.operations.push(operation);
                last.checksum = checksum_append(last.checksum, &sum.to_le_bytes());
            }
            _ => {
                changes.push_back(Change { revision, operations: vec![operation], checksum: sum });
            }
        }
    }
    changes
}

impl Operation {
    pub(super) fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => key,
        }
    }

    fn request(&self) -> RequestOp {
        let request = match self.clone() {
            Self::Put { key, value, lease } => {
                Request::RequestPut(PutRequest { key, value, lease, ..Default::default() })
            }
            Self::Delete { key, range_end } => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end,
                ..Default::default()
            }),
        };
        RequestOp { request: Some(request) }
    }
}

impl Change {
    /// Approximate memory usage.
    pub(super) fn size_bytes(&self) -> usize {
        let size = |operation: &Operation| match operation {
            Operation::Put { key, value, .. } => key.len() + value.len(),
            Operation::Delete { key, .. } => key.len(),
        };
        self.operations.iter().map(|operation| size(operation) + size_of::<Operation>()).sum()
    }

    /// The leases that the puts refer to.
    pub(super) fn leases(&self) -> impl Iterator<Item = i64> {
        self.operations.iter().filter_map(|operation| match operation {
            Operation::Put { lease, .. } if *lease != 0 => Some(*lease),
            _ => None,
        })
    }

    /// Returns a comparison that holds only once this change is applied, or `None` if no such
    /// comparison exists. For a change with only deletions, it checks that a deleted key is absent.
    /// `earlier` holds the preceding changes that may not be applied yet. If one of them puts that
    /// key, its absence proves nothing, so the result is `None`.
    pub(super) fn guard<'a>(&self, earlier: impl Iterator<Item = &'a Self>) -> Option<Compare> {
        let is_put = |operation: &&Operation| matches!(operation, Operation::Put { .. });
        let (key, target, union) = match self.operations.iter().find(is_put) {
            Some(put) => (put.key(), CompareTarget::Mod, TargetUnion::ModRevision(self.revision)),
            None => {
                let key = self.operations[0].key();
                let mut earlier = earlier.flat_map(|change| &change.operations).filter(is_put);
                if earlier.any(|put| put.key() == key) {
                    return None;
                }
                (key, CompareTarget::Version, TargetUnion::Version(0))
            }
        };
        Some(Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: key.clone(),
            target_union: Some(union),
            ..Default::default()
        })
    }

    /// Returns [`Self::request`], unless it exceeds the default request limit.
    pub(super) fn transaction(&self, after: Option<Compare>) -> Option<TxnRequest> {
        let request = self.request(after);
        (request.encoded_len() <= limits::REQUEST_SIZE_BYTES_MAX).then_some(request)
    }

    /// Builds one transaction that makes the whole change if `after` holds.
    pub(super) fn request(&self, after: Option<Compare>) -> TxnRequest {
        let mut success: Vec<RequestOp> = self.operations.iter().map(Operation::request).collect();
        while success.len() > WIDTH {
            let inner = success.chunks(WIDTH).map(|chunk| {
                let inner = TxnRequest { success: chunk.to_vec(), ..Default::default() };
                RequestOp { request: Some(Request::RequestTxn(inner)) }
            });
            success = inner.collect();
        }
        let compare = after.into_iter().collect();
        TxnRequest { compare, success, ..Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::mvccpb::KeyValue;

    use super::*;

    fn event(r#type: EventType, key: &str, mod_revision: i64, lease: i64) -> Event {
        let key = key.to_owned().into();
        let value = "v".into();
        let kv = KeyValue { key, value, mod_revision, lease, ..Default::default() };
        Event { r#type: r#type.into(), kv: Some(kv), prev_kv: None }
    }

    fn delete(key: &str) -> Operation {
        Operation::Delete { key: key.to_owned().into(), range_end: Bytes::new() }
    }

    fn deletes(count: usize) -> Change {
        let operations = (0..count).map(|n| delete(&format!("{n:06}"))).collect();
        Change { revision: 7, operations, checksum: 0 }
    }

    /// Collects the keys in execution order, with their nesting depth.
    fn flatten_keys(request: &TxnRequest, depth: usize, found: &mut Vec<(Bytes, usize)>) {
        assert!(request.success.len() <= WIDTH);
        for operation in &request.success {
            match operation.request.as_ref().unwrap() {
                Request::RequestTxn(inner) => flatten_keys(inner, depth + 1, found),
                Request::RequestDeleteRange(delete) => found.push((delete.key.clone(), depth)),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn events_are_grouped_by_revision_in_order() {
        let put = |key: &str, lease| Operation::Put {
            key: key.to_owned().into(),
            value: "v".into(),
            lease,
        };
        let events = vec![
            event(EventType::Put, "b", 5, 3),
            event(EventType::Delete, "a", 5, 0),
            event(EventType::Put, "a", 6, 0),
        ];
        let changes = by_revision(events);
        let found = changes.iter().map(|change| (change.revision, change.operations.clone()));
        let wanted = vec![(5, vec![put("b", 3), delete("a")]), (6, vec![put("a", 0)])];
        assert_eq!(found.collect::<Vec<_>>(), wanted);
        assert_eq!(changes[0].leases().collect::<Vec<_>>(), [3]);
    }

    /// One revision can delete thousands of keys, when a lease expires or a range is deleted.
    #[test]
    fn many_operations_become_nested_transactions() {
        for (count, levels) in [(1, 1), (WIDTH, 1), (WIDTH + 1, 2), (40_000, 4)] {
            let change = deletes(count);
            let mut found = Vec::new();
            flatten_keys(&change.transaction(None).unwrap(), 1, &mut found);
            let keys: Vec<&Bytes> = change.operations.iter().map(Operation::key).collect();
            assert_eq!(found.iter().map(|(key, _)| key).collect::<Vec<_>>(), keys);
            assert_eq!(found.iter().map(|(_, depth)| *depth).max(), Some(levels));
            assert!(levels * WIDTH <= limits::TXN_OPS_MAX);
        }
        assert_eq!(deletes(200_000).transaction(None), None, "too large");
    }

    #[test]
    fn guard_holds_only_after_its_change() {
        let put = |revision, key: &'static str| {
            let put = Operation::Put { key: key.into(), value: "v".into(), lease: 0 };
            Change { revision, operations: vec![delete("a"), put], checksum: 0 }
        };
        let guard = put(6, "p").guard([].iter()).unwrap();
        assert_eq!(
            (&guard.key[..], guard.target_union),
            (&b"p"[..], Some(TargetUnion::ModRevision(6)))
        );
        let guard = deletes(2).guard([put(6, "p")].iter()).unwrap();
        assert_eq!(
            (&guard.key[..], guard.target_union),
            (&b"000000"[..], Some(TargetUnion::Version(0)))
        );
        // Revision 5 puts the deleted key and may not be applied yet, so the key's absence would
        // not prove that the deletion was applied.
        assert_eq!(deletes(2).guard([put(5, "000000"), put(6, "p")].iter()), None);
    }
}
