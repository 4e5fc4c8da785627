//! The order of a pipeline's operations.
//!
//! Invariant: an operation on single keys waits for all earlier operations on any of those keys,
//! and for all earlier range operations. A range operation waits for all earlier operations.

use std::{collections::HashMap, hash::BuildHasher as _};

use bytes::Bytes;
use kvraft_proto::etcdserverpb::{TxnRequest, request_op::Request as Op};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Cancelled when an operation ends.
type Ended = CancellationToken;

/// Tracks the operations that later ones must wait for.
#[derive(Debug, Default)]
pub(super) struct Sequencer {
    /// The last operation on each key, by the key's hash. A hash collision only causes an
    /// unnecessary wait.
    keys: HashMap<u64, Ended>,
    /// The last range operation.
    range: Option<Ended>,
    /// The length above which completed operations are evicted from `keys`.
    keys_max: usize,
}

/// An operation's position in the order. Dropping it marks the operation as completed.
#[derive(Debug)]
pub(super) struct Turn {
    earlier: Vec<Ended>,
    _ends: DropGuard,
}

impl Sequencer {
    /// Enqueues an operation on `keys`, or on a range if `keys` is `None`.
    pub(super) fn enqueue(&mut self, keys: Option<&[Bytes]>) -> Turn {
        let ended = Ended::new();
        let ends = ended.clone().drop_guard();
        let mut earlier = Vec::new();
        if let Some(keys) = keys {
            let hashes: Vec<_> = keys.iter().map(|key| self.keys.hasher().hash_one(key)).collect();
            earlier.extend(self.range.clone());
            earlier.extend(hashes.iter().filter_map(|hash| self.keys.get(hash).cloned()));
            self.keys.extend(hashes.into_iter().map(|hash| (hash, ended.clone())));
        } else {
            earlier.extend(self.keys.drain().map(|(_, ended)| ended));
            earlier.extend(self.range.replace(ended));
        }
        if self.keys.len() > self.keys_max {
            self.keys.retain(|_, ended| !ended.is_cancelled());
            self.keys_max = 2 * self.keys.len();
        }
        Turn { earlier, _ends: ends }
    }
}

impl Turn {
    /// Waits until all earlier conflicting operations have completed.
    pub(super) async fn wait(&mut self) {
        while let Some(ended) = self.earlier.last() {
            ended.cancelled().await;
            self.earlier.pop();
        }
    }
}

/// Returns the keys that a transaction accesses, or `None` if it accesses a range.
pub(super) fn keys_of(request: &TxnRequest) -> Option<Vec<Bytes>> {
    let compared = request.compare.iter().map(|it| Some((&it.key, &it.range_end[..])));
    let ops = request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref());
    let used = ops.map(|op| match op {
        Op::RequestRange(range) => Some((&range.key, &range.range_end[..])),
        Op::RequestPut(put) => Some((&put.key, &[][..])),
        Op::RequestDeleteRange(delete) => Some((&delete.key, &delete.range_end[..])),
        // A nested transaction can access any key, and is rare.
        Op::RequestTxn(_) => None,
    });
    let single_key = |named: Option<(&Bytes, &[u8])>| {
        named.filter(|(_, range_end)| range_end.is_empty()).map(|(key, _)| key.clone())
    };
    compared.chain(used).map(single_key).collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kvraft_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp};

    use super::*;

    /// Operations conflict only on the same key, except that a range conflicts with all.
    #[test]
    fn conflicting_operations_run_in_order() {
        let mut sequencer = Sequencer::default();
        let mut on = |keys: &[&'static str]| {
            sequencer.enqueue(Some(&keys.iter().copied().map(Bytes::from).collect::<Vec<_>>()))
        };
        let is_ready = |turn: &mut Turn| turn.wait().now_or_never().is_some();
        let mut a = on(&["a"]);
        let mut b = on(&["b"]);
        let mut both = on(&["a", "b", "b"]);
        assert!(is_ready(&mut a) && is_ready(&mut b) && !is_ready(&mut both));
        let mut range = sequencer.enqueue(None);
        let mut last = sequencer.enqueue(Some(&["c".into()]));
        drop(a);
        assert!(!is_ready(&mut both));
        drop(b);
        assert!(is_ready(&mut both) && !is_ready(&mut range));
        drop(both);
        assert!(is_ready(&mut range) && !is_ready(&mut last));
        drop(range);
        assert!(is_ready(&mut last));
    }

    /// Completed operations are evicted, however many keys were used.
    #[test]
    fn completed_operations_are_evicted() {
        let mut sequencer = Sequencer::default();
        for number in 0..1000 {
            drop(sequencer.enqueue(Some(&[format!("key {number}").into()])));
        }
        assert!(sequencer.keys.len() < 10);
    }

    /// A transaction on single keys does not block operations on other keys.
    #[test]
    fn transaction_conflicts_only_on_its_keys() {
        let op = |request| RequestOp { request: Some(request) };
        let put = |key| op(Op::RequestPut(PutRequest { key, ..PutRequest::default() }));
        let delete = |range_end| {
            let key = "b".into();
            let delete = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
            op(Op::RequestDeleteRange(delete))
        };
        let of = |failure| {
            let success = vec![put("a".into())];
            keys_of(&TxnRequest { success, failure: vec![failure], ..TxnRequest::default() })
        };
        assert_eq!(of(delete("".into())), Some(vec!["a".into(), "b".into()]));
        assert_eq!(of(delete("d".into())), None);
        assert_eq!(of(op(Op::RequestTxn(TxnRequest::default()))), None);
    }
}
