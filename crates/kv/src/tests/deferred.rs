//! Deferred pairs of large responses are unaffected by later writes and compactions.

use bytes::Bytes;
use kvraft_base::{ClientId, Damage, Instant, OpId, Revision, TableId};

use super::harness::Machine;
use crate::{
    Answer, CompactRequest, DeferredPairs, DeleteRangeRequest, INLINE_SIZE_BYTES_MAX, KeyValue,
    PutRequest, Query, RangeRequest, RangeResponse, Request, RequestError, Response, SessionOp,
    SortOrder, SortTarget, removed::PIN_TIME_MAX,
};

const KEY_COUNT: u8 = 6;

fn put(machine: &mut Machine, key: Bytes, value: Vec<u8>) {
    let put = PutRequest { key, value: value.into(), ..PutRequest::default() };
    machine.request(Request::Put(put)).result.unwrap();
}

/// Large keys with large values. The orders by key, revision and value all differ.
fn filled() -> (Machine, Vec<KeyValue>) {
    let (mut machine, mut pairs) = (Machine::default(), Vec::new());
    for number in (0..KEY_COUNT).map(|place| place * 5 % KEY_COUNT) {
        let key = Bytes::from(vec![1 + number; 300_000]);
        put(&mut machine, key.clone(), vec![number.wrapping_mul(100); 200_000]);
        pairs.extend(range(&machine, RangeRequest { key, ..RangeRequest::default() }).kvs);
        if number == 3 {
            while machine.write_checkpoint(usize::MAX) {}
        }
    }
    pairs.sort_by(|a, b| a.key.cmp(&b.key));
    (machine, pairs)
}

fn all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

fn range(machine: &Machine, range: RangeRequest) -> RangeResponse {
    match machine.query(&Query::Range(range)) {
        Ok(Answer::Range(range)) => range,
        other => panic!("{other:?}"),
    }
}

/// Reads all batches, and checks the announced size.
pub(super) fn read_all(
    machine: &Machine,
    pairs: &mut DeferredPairs,
) -> Result<Vec<KeyValue>, RequestError> {
    let (mut kvs, mut encoded) = (Vec::new(), kvraft_base::Writer::new());
    while let Some(batch) = pairs.next_batch(1 << 20) {
        let Answer::Pairs(rows) = machine.query(&Query::Pairs(batch))? else { panic!("no pairs") };
        for row in rows {
            crate::key_value::put_bytes(&mut encoded, 2, &row);
            kvs.push(KeyValue::decode(row).unwrap());
        }
    }
    assert_eq!(encoded.finish().len(), pairs.sizes().encoded);
    Ok(kvs)
}

fn delete_all(prev_kv: bool) -> Request {
    Request::DeleteRange(DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv })
}

/// Compacts at a new revision, and removes all unpinned records from the table.
fn compact(machine: &mut Machine) {
    put(machine, "\0".into(), Vec::new());
    let compact = CompactRequest { revision: machine.kv.revision(), physical: false };
    machine.request(Request::Compact(compact)).result.unwrap();
    while machine.write_checkpoint(usize::MAX) {}
}

fn record_count(machine: &Machine) -> usize {
    machine.memory.0.keys().filter(|(table, _)| *table == TableId::Records).count()
}

#[test]
fn deferred_pairs_are_sorted_filtered_and_limited() {
    let (machine, pairs) = filled();
    for sort_target in [SortTarget::Key, SortTarget::Mod, SortTarget::Value] {
        for keys_only in [false, true] {
            let (sort_order, limit, min_mod_revision) = (SortOrder::Descend, 4, Revision(3));
            let request = RangeRequest {
                sort_target,
                sort_order,
                limit,
                min_mod_revision,
                keys_only,
                ..all()
            };
            let mut expected = pairs.clone();
            expected.retain(|kv| kv.mod_revision >= min_mod_revision);
            expected.sort_by(|a, b| match sort_target {
                SortTarget::Mod => b.mod_revision.cmp(&a.mod_revision),
                SortTarget::Value => b.value.cmp(&a.value),
                _ => b.key.cmp(&a.key),
            });
            expected.truncate(4);
            expected.iter_mut().filter(|_| keys_only).for_each(|kv| kv.value.clear());
            let found = range(&machine, request);
            assert!(found.kvs.is_empty() && found.more && found.count == 6);
            let kvs = read_all(&machine, &mut found.deferred.unwrap()).unwrap();
            assert!(kvs == expected, "{sort_target:?}, {keys_only}");
        }
    }
}

#[test]
fn compacted_records_stay_until_the_response_is_dropped() {
    let (mut machine, pairs) = filled();
    let mut listed = range(&machine, all()).deferred.unwrap();
    assert!(listed.sizes().memory < 1000);
    // The first compaction removes none of the listed records, and the second removes all.
    put(&mut machine, "\0".into(), Vec::new());
    compact(&mut machine);
    let Ok(Response::DeleteRange(deleted)) = machine.request(delete_all(true)).result else {
        panic!("no deletion")
    };
    compact(&mut machine);
    assert!(read_all(&machine, &mut listed).unwrap() == pairs);
    drop(listed);
    compact(&mut machine);
    let mut previous = deleted.deferred.unwrap();
    assert!(read_all(&machine, &mut previous).unwrap()[1..] == pairs);
    drop(previous);
    while machine.write_checkpoint(usize::MAX) {}
    assert_eq!(record_count(&machine), 1);
}

#[test]
fn an_expired_pin_fails_the_response_and_a_lost_record_is_damage() {
    let (mut machine, _) = filled();
    let mut listed = range(&machine, all()).deferred.unwrap();
    let batch = Query::Pairs(listed.next_batch(1).unwrap());
    let lost = machine.kv.query(&super::harness::Memory::default(), &batch);
    assert!(matches!(lost, Err(Damage::Lost { .. })));

    machine.request(delete_all(false));
    compact(&mut machine);
    let (late, applied) = (Instant::ZERO + PIN_TIME_MAX, machine.kv.applied().index);
    while let Some(key) = machine.removing.next_key(late, applied) {
        machine.memory.0.remove(&(TableId::Records, key));
    }
    assert_eq!(read_all(&machine, &mut listed), Err(RequestError::Compacted));
}

/// Whether a result is kept is replicated state, so deferring must not change it.
#[test]
fn a_session_keeps_every_result_that_fits() {
    let mut machine = Machine::default();
    let opened = machine.request(Request::OpenSession { ttl_ms: 0 });
    let client = ClientId(opened.position.index.0);
    let cases = [(1, INLINE_SIZE_BYTES_MAX - 100, true), (2, INLINE_SIZE_BYTES_MAX, false)];
    for (op, size, is_kept) in cases {
        put(&mut machine, "k".into(), vec![7; size]);
        let session = Some(SessionOp { client, op: OpId(op), acked: OpId(op - 1) });
        let first = machine.request_as(session, delete_all(true)).result;
        assert_eq!(first.as_ref().is_ok_and(Response::has_deferred), !is_kept);
        let dropped = Err(RequestError::ResultDropped { client, op: OpId(op) });
        let again = machine.request_as(session, delete_all(true)).result;
        assert!(again == if is_kept { first } else { dropped });
    }
}
