//! Deferred pairs of large responses are unaffected by later writes and compactions.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use kvraft_base::{ClientId, Damage, Instant, OpId, Revision, TableId};

use super::harness::{Machine, compact, delete_all, put, range_all, session};
use crate::{
    Answer, DeferredPairs, INLINE_SIZE_BYTES_MAX, KeyValue, Query, RangeRequest, Request,
    RequestError, Response, SortOrder, SortTarget, types::record_pin::PIN_TIME_MAX,
};

const KEY_COUNT: u8 = 6;

/// Large keys with large values. The orders by key, revision and value all differ.
fn filled() -> (Machine, Vec<KeyValue>) {
    let mut machine = Machine::default();
    let mut pairs = Vec::new();
    for number in (0..KEY_COUNT).map(|place| place * 5 % KEY_COUNT) {
        let key = Bytes::from(vec![1 + number; 300_000]);
        machine.request(put(&key, vec![number.wrapping_mul(100); 200_000])).result.unwrap();
        pairs.extend(machine.range(RangeRequest { key, ..RangeRequest::default() }).kvs);
        if number == 3 {
            while machine.write_checkpoint(usize::MAX) {}
        }
    }
    pairs.sort_by(|a, b| a.key.cmp(&b.key));
    (machine, pairs)
}

/// Reads all batches, and asserts that their encoded size equals the precomputed one.
pub(super) fn read_all(
    machine: &Machine,
    pairs: &mut DeferredPairs,
) -> Result<Vec<KeyValue>, RequestError> {
    let mut kvs = Vec::new();
    let mut encoded = kvraft_base::Writer::new();
    while let Some(batch) = pairs.next_batch(1 << 20) {
        let (stored, rest) = batch.read_stored(&machine.memory);
        let rest = machine.query(&Query::Pairs(rest.unwrap_or_default()))?;
        let Answer::Pairs(rest) = rest else { panic!("no pairs") };
        for row in stored.complete(rest) {
            crate::types::key_value::put_bytes(&mut encoded, 2, &row);
            kvs.push(KeyValue::decode(row).unwrap());
        }
    }
    assert_eq!(encoded.finish().len(), pairs.sizes().encoded);
    Ok(kvs)
}

/// Compacts at a new revision, and removes all unpinned records from the table.
pub(super) fn compact_all(machine: &mut Machine) {
    machine.request(put("\0", "")).result.unwrap();
    machine.request(compact(machine.kv.revision())).result.unwrap();
    while machine.write_checkpoint(usize::MAX) {}
}

#[test]
fn deferred_pairs_are_sorted_filtered_and_limited() {
    let (machine, pairs) = filled();
    for sort_target in [SortTarget::Key, SortTarget::Mod, SortTarget::Value] {
        for keys_only in [false, true] {
            let sort_order = SortOrder::Descend;
            let min_mod_revision = Revision(3);
            let sorted = RangeRequest { sort_target, sort_order, limit: 4, ..range_all() };
            let request = RangeRequest { min_mod_revision, keys_only, ..sorted };
            let mut expected = pairs.clone();
            expected.retain(|kv| kv.mod_revision >= min_mod_revision);
            expected.sort_by(|a, b| match sort_target {
                SortTarget::Mod => b.mod_revision.cmp(&a.mod_revision),
                SortTarget::Value => b.value.cmp(&a.value),
                _ => b.key.cmp(&a.key),
            });
            expected.truncate(4);
            if keys_only {
                expected.iter_mut().for_each(|kv| kv.value.clear());
            }
            let found = machine.range(request);
            assert!(found.kvs.is_empty() && found.more && found.count == 6);
            let kvs = read_all(&machine, &mut found.deferred.unwrap()).unwrap();
            assert!(kvs == expected, "{sort_target:?}, {keys_only}");
        }
    }
}

#[test]
fn only_queued_and_corrupt_records_need_the_state_machine() {
    let (mut machine, _) = filled();
    let batch = machine.range(range_all()).deferred.unwrap().next_batch(usize::MAX).unwrap();
    let left = |machine: &Machine| batch.clone().read_stored(&machine.memory).1;
    assert_eq!(left(&machine).unwrap().pairs.len(), 2);
    while machine.write_checkpoint(usize::MAX) {}
    assert_eq!(left(&machine), None);
    let row = machine.memory.0.values_mut().next().unwrap();
    *row = [&row[..row.len() - 1], b"?"].concat().into();
    let corrupt = left(&machine).unwrap();
    assert_eq!(corrupt.pairs.len(), 1);
    assert!(machine.kv.query(&machine.memory, &Query::Pairs(corrupt)).is_err());
}

#[test]
fn each_record_is_prefetched_once_and_one_batch_ahead() {
    let (machine, _) = filled();
    let mut pairs = machine.range(range_all()).deferred.unwrap();
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let unread_hash = hasher.hash_one(machine.range(range_all()).deferred.unwrap());
    assert_eq!(hasher.hash_one(&pairs), unread_hash);
    let batches: Vec<_> = std::iter::from_fn(|| pairs.next_batch(1 << 20)).collect();
    assert_ne!(hasher.hash_one(&pairs), unread_hash);
    let keys_of = |batches: &[crate::PairBatch]| {
        let pairs = batches.iter().flat_map(|batch| &batch.pairs);
        let mut keys: Vec<_> = pairs.map(|pair| pair.change().unwrap().rev.encode()).collect();
        keys.sort();
        keys
    };
    let prefetched: Vec<_> = batches.iter().map(crate::PairBatch::prefetch_keys).collect();
    assert_eq!(prefetched, [keys_of(&batches[..2]), keys_of(&batches[2..]), Vec::new()]);
}

#[test]
fn compacted_records_stay_until_the_response_is_dropped() {
    let (mut machine, pairs) = filled();
    let mut listed = machine.range(range_all()).deferred.unwrap();
    assert!(listed.sizes().memory < 1000);
    // The first compaction drops none of the records that `listed` refers to. The second drops all
    // of them, but they must stay readable while `listed` exists.
    machine.request(put("\0", "")).result.unwrap();
    compact_all(&mut machine);
    let Ok(Response::DeleteRange(deleted)) = machine.run(r"del \0 \0 prev").result else {
        panic!("no deletion")
    };
    compact_all(&mut machine);
    assert!(read_all(&machine, &mut listed).unwrap() == pairs);
    drop(listed);
    compact_all(&mut machine);
    let mut previous = deleted.deferred.unwrap();
    assert!(read_all(&machine, &mut previous).unwrap()[1..] == pairs);
    drop(previous);
    while machine.write_checkpoint(usize::MAX) {}
    assert_eq!(machine.row_count(TableId::Records), 1);
}

#[test]
fn an_expired_pin_fails_the_response_and_a_lost_record_is_damage() {
    let (mut machine, _) = filled();
    let mut listed = machine.range(range_all()).deferred.unwrap();
    let batch = Query::Pairs(listed.next_batch(1).unwrap());
    let lost = machine.kv.query(&super::harness::Memory::default(), &batch);
    assert!(matches!(lost, Err(Damage::Lost { .. })));

    machine.request(Request::DeleteRange(delete_all(false)));
    compact_all(&mut machine);
    let late = Instant::ZERO + PIN_TIME_MAX;
    let applied = machine.kv.applied().index;
    while let Some(key) = machine.removing.next_key(late, applied) {
        machine.memory.0.remove(&(TableId::Records, key));
    }
    assert_eq!(read_all(&machine, &mut listed), Err(RequestError::Compacted));
}

/// Whether a session stores a result is part of the replicated state, so deferring pairs must not
/// change that decision.
#[test]
fn a_session_keeps_every_result_that_fits() {
    let mut machine = Machine::default();
    let opened = machine.request(Request::OpenSession { ttl_ms: 0 });
    let client = ClientId(opened.position.index.0);
    let cases = [(1, INLINE_SIZE_BYTES_MAX - 100, true), (2, INLINE_SIZE_BYTES_MAX, false)];
    for (op, size, is_kept) in cases {
        machine.request(put("k", vec![7; size])).result.unwrap();
        let session = session(client.0, op, op - 1);
        let delete = Request::DeleteRange(delete_all(true));
        let first = machine.request_as(session, delete.clone()).result;
        assert_eq!(first.as_ref().is_ok_and(Response::has_deferred), !is_kept);
        let dropped = Err(RequestError::ResultDropped { client, op: OpId(op) });
        let again = machine.request_as(session, delete).result;
        assert!(again == if is_kept { first } else { dropped });
    }
}
