//! Compacted changes that watchers still need.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use kvraft_base::Instant;

use super::{Pair, filled};
use crate::{
    ChangesRequest, Cursor, Request, SpanSet, WorkBudget,
    tests::harness::{compact, delete_all, put},
};

#[test]
fn purge_waits_for_prompt_watchers() {
    let mut pair = filled(16, 100);
    let from = Cursor::at(pair.kv.revision().0 + 1);
    pair.kv.keep_changes_from(from.revision, Instant::ZERO);
    pair.request(Request::DeleteRange(delete_all(false)));
    pair.request(put("k0001", "again"));
    let mut with_prev = SpanSet::default();
    with_prev.insert(Some((Bound::Included(Bytes::new()), Bound::Unbounded)));
    let history = ChangesRequest::of_history(from, Arc::new(with_prev));
    let prompt = ChangesRequest { is_prompt: true, ..history.clone() };
    let read = |pair: &Pair, wanted| {
        let response = pair.kv.changes(&pair.memory, wanted, &mut WorkBudget::UNLIMITED.clone());
        response.unwrap().unwrap().found
    };
    let expected = read(&pair, &history).unwrap();

    pair.request(compact(pair.kv.revision()));
    pair.settle();
    assert!(read(&pair, &history).is_err());
    assert_eq!(read(&pair, &prompt), Ok(expected));

    pair.kv.keep_changes_from(i64::MAX, Instant::ZERO);
    assert!(read(&pair, &prompt).is_err());
    pair.compare_tables();
}
