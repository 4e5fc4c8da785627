//! The disk space that deletions need, and limits on it.

use bytes::Bytes;
use kvraft_base::{EntryKind, LeaseId, Prng, Reader, Writer};

use super::{
    harness::{Machine, compact, put, range_all},
    script::parse_request,
};
use crate::{
    Command, Origin, RequestError, Response, VERSION_DELETION_LIMITS, WorkBudget,
    deletion_bytes_within, types::disk_cost,
};

/// A store with the keys `a1` to `a9`, attached to lease 7.
fn nine_keys(version: u32) -> Machine {
    let mut machine = Machine::at_version(version);
    machine.run("grant 7 10").result.unwrap();
    for number in 1..=9 {
        machine.run(&format!("put a{number} v lease=7")).result.unwrap();
    }
    machine
}

/// Runs a request that has the space to delete `key_count` keys.
fn limited(machine: &mut Machine, line: &str, key_count: u64) -> Result<Response, RequestError> {
    let deletion_bytes_max = Some(key_count * disk_cost::deletion(b"a1"));
    let command = Command::new(Origin::default(), 0, parse_request(line));
    let payload = Command { deletion_bytes_max, ..command }.encode();
    machine.entry(EntryKind::Command, payload).unwrap().result
}

fn part(key: &'static str, range_end: &'static str) -> RequestError {
    RequestError::DeletionTooLarge { key: key.into(), range_end: range_end.into() }
}

#[test]
fn deletion_over_its_limit_changes_nothing_and_names_a_part() {
    let mut machine = nine_keys(VERSION_DELETION_LIMITS);
    let revision = machine.kv.revision();
    for (line, key_count, expected) in [
        ("del a b", 8, part("a", "a7")),
        ("del a b", 1, RequestError::NoSpaceToDelete),
        ("del a1", 0, RequestError::NoSpaceToDelete),
        ("txn if then ( del b c ) ( del a1 a3 ) ( del a3 b ) else", 8, part("a1", "a3")),
        ("txn if then ( txn if then ( del a2 b ) else ) else", 4, part("a2", "a5")),
        ("revoke 7", 8, RequestError::RevocationTooLarge { key_count: 6 }),
        ("revoke 7", 1, RequestError::NoSpaceToDelete),
    ] {
        assert_eq!(limited(&mut machine, line, key_count), Err(expected.clone()), "{line}");
        let mut writer = Writer::new();
        expected.encode(&mut writer);
        assert_eq!(RequestError::decode(&mut Reader::new(writer.finish())), Ok(expected));
    }
    assert_eq!(machine.kv.revision(), revision);
    limited(&mut machine, "txn if then ( del a a7 ) else ( del a b )", 6).unwrap();
    limited(&mut machine, "del a a7", 0).expect("deleted keys cost nothing");
    limited(&mut machine, "revoke 7", 3).unwrap();
    assert_eq!(machine.range(range_all()).count, 0);
}

#[test]
fn deletion_limit_applies_only_without_room_and_admits_the_largest_lease() {
    let kv = nine_keys(VERSION_DELETION_LIMITS).kv;
    assert_eq!(kv.deletion_memory_max(1 << 20), None);
    let bytes_max = deletion_bytes_within(kv.deletion_memory_max(0).unwrap(), u64::MAX);
    assert!(bytes_max >= 9 * disk_cost::deletion(b"a1"));
}

#[test]
fn completed_checkpoint_leaves_nothing_pending() {
    let mut kv = nine_keys(VERSION_DELETION_LIMITS).kv;
    kv.on_checkpointed(kv.applied());
    assert!(kv.pending_checkpoint(usize::MAX).is_none());
}

#[test]
fn expiry_over_its_limit_keeps_the_lease() {
    let mut machine = nine_keys(VERSION_DELETION_LIMITS);
    for (key_count, left_count) in [(8, 9), (9, 0)] {
        assert_eq!(limited(&mut machine, "expire 7", key_count).unwrap().leases(), [LeaseId(7)]);
        assert_eq!(machine.range(range_all()).count, left_count);
        assert_eq!(machine.kv.lease(LeaseId(7)).is_some(), left_count > 0);
    }
}

#[test]
fn limit_is_undecodable_before_its_version() {
    let mut machine = nine_keys(VERSION_DELETION_LIMITS - 1);
    assert_eq!(limited(&mut machine, "del a b", 9), Err(RequestError::Undecodable));
}

#[test]
fn keys_are_measured_exactly_while_they_change() {
    let mut machine = Machine::default();
    let mut prng = Prng::new(1);
    let mut change = |machine: &mut Machine| {
        let number = prng.between(1, 60);
        let key = format!("{number}{}", "x".repeat(usize::try_from(number).unwrap()));
        let delete = parse_request(&format!("del {key}"));
        let request = if prng.between(0, 3) == 0 { delete } else { put(key, Bytes::new()) };
        machine.request(request).result.unwrap();
    };
    (0..100).for_each(|_| change(&mut machine));
    while !machine.kv.measure_keys(&machine.memory, &mut WorkBudget::of_bytes(1)).unwrap() {
        (0..3).for_each(|_| change(&mut machine));
    }
    (0..30).for_each(|_| change(&mut machine));
    let keys = machine.range(range_all()).kvs.into_iter().map(|kv| kv.key.len() as u64);
    assert_eq!(machine.kv.index.key_sizes.size_bytes, keys.sum::<u64>());
}

#[test]
fn demand_covers_merging_and_cleaning_until_deleted_keys_are_compacted() {
    let mut machine = Machine::default();
    for number in 0..20 {
        machine.request(put(format!("a{number:x>4000}"), "v".repeat(6_000))).result.unwrap();
    }
    while !machine.kv.measure_keys(&machine.memory, &mut WorkBudget::of_bytes(1)).unwrap() {}
    for line in ["put b v", "del a b", "put b w"] {
        machine.run(line).result.unwrap();
        let demand = machine.kv.disk_demand();
        assert!(demand.reclaim_bytes >= 2 * 20 * 4_000, "{line}: {demand:?}");
        assert!(demand.cleaning_bytes >= 20 * 6_000, "{line}: {demand:?}");
    }
    machine.request(compact(machine.kv.revision())).result.unwrap();
    let demand = machine.kv.disk_demand();
    assert_eq!((demand.reclaim_bytes, demand.cleaning_bytes), (0, 0));
}
