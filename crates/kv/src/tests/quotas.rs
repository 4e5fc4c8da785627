//! Storage quotas per prefix.

use bytes::Bytes;
use kvraft_base::{Prng, Revision, TableId};

use super::harness::{Machine, put, range_all, session};
use crate::{
    Kv, QUOTA_COUNT_MAX, QUOTA_PREFIX_SIZE_BYTES_MAX, Request, RequestError, Response,
    VERSION_STORAGE,
};

fn set(prefix: impl Into<Bytes>, size_bytes_max: impl Into<Option<u64>>) -> Request {
    Request::SetQuota { prefix: prefix.into(), size_bytes_max: size_bytes_max.into() }
}

fn exceeded(prefix: &'static str, size_bytes_max: u64) -> Result<Response, RequestError> {
    Err(RequestError::QuotaExceeded { prefix: prefix.into(), size_bytes_max })
}

/// The size of the live records under `prefix`, according to a range request.
fn live_size(machine: &Machine, prefix: &[u8]) -> u64 {
    let kvs = machine.range(range_all()).kvs.into_iter();
    kvs.filter(|kv| kv.key.starts_with(prefix)).map(|kv| kv.encode().len() as u64).sum()
}

#[test]
fn quotas_cannot_be_set_before_version_8() {
    let mut machine = Machine::at_version(VERSION_STORAGE - 1);
    assert_eq!(machine.request(set("a/", 0)).result, Err(RequestError::Undecodable));
    machine.request(put("a/k", "v")).result.unwrap();
}

#[test]
fn full_prefix_rejects_only_its_own_growth() {
    let mut machine = Machine::at_version(VERSION_STORAGE);
    machine.request(put("a/1", "four")).result.unwrap();
    let size = live_size(&machine, b"a/");
    machine.request(set("a/", 2 * size)).result.unwrap();
    assert_eq!(machine.request(put("a/2", "five!")).result, exceeded("a/", 2 * size));
    machine.request(put("a/2", "four")).result.unwrap();
    assert_eq!(machine.request(put("a/3", "")).result, exceeded("a/", 2 * size));
    machine.request(set("a/", 0)).result.unwrap();
    for accepted in ["put a/1 same", "put a/1 s", "put a more", "put a0 more", "del a/2"] {
        machine.run(accepted).result.unwrap();
    }
    machine.request(set("a/", None)).result.unwrap();
    machine.request(put("a/3", "")).result.unwrap();
}

#[test]
fn transaction_over_a_quota_changes_nothing() {
    let mut machine = Machine::at_version(VERSION_STORAGE);
    machine.request(set("a/", 20)).result.unwrap();
    let both = "txn if then ( put b 1 ) ( put a/1 1 ) ( txn if then ( put a/2 1 ) else ) else";
    assert_eq!(machine.run(both).result, exceeded("a/", 20));
    assert_eq!(machine.kv.revision(), Revision(1));
    let other_branch = "txn if then ( put a/1 1 ) else ( put a/2 1 ) ( put a/3 1 )";
    machine.run(other_branch).result.unwrap();
}

#[test]
fn duplicate_of_a_rejected_put_is_rejected_after_the_quota_is_removed() {
    let mut machine = Machine::at_version(VERSION_STORAGE);
    let op = session(machine.run("open 0").position.index.0, 1, 0);
    for size_bytes_max in [Some(0), None] {
        machine.request(set("k", size_bytes_max)).result.unwrap();
        assert_eq!(machine.request_as(op, put("k", "")).result, exceeded("k", 0));
    }
}

#[test]
fn number_and_prefixes_of_quotas_are_bounded() {
    let mut machine = Machine::at_version(VERSION_STORAGE);
    for size in [0, QUOTA_PREFIX_SIZE_BYTES_MAX + 1] {
        let result = machine.request(set(vec![b'a'; size], 1)).result;
        assert_eq!(result, Err(RequestError::InvalidQuotaPrefix));
    }
    for number in 0..QUOTA_COUNT_MAX {
        machine.request(set(format!("{number}/"), 1)).result.unwrap();
        machine.write_checkpoint(usize::MAX);
    }
    assert_eq!(machine.request(set("more/", 1)).result, Err(RequestError::TooManyQuotas));
    machine.request(set("7/", 2)).result.unwrap();
}

/// Covers nested prefixes, range deletes, revoked leases, compactions and restarts.
#[test]
fn usage_equals_the_live_records_and_never_grows_beyond_the_limit() {
    let mut prng = Prng::new(1);
    let mut machine = Machine::at_version(VERSION_STORAGE);
    let mut rejected_count = 0;
    for _ in 0..800 {
        let key = prng.one_of(&["a", "aa", "aab", "ab", "aba", "abb", "b", "ba"]);
        let value = "v".repeat(prng.one_of(&[1, 20, 127, 128]));
        let before: Vec<_> = machine.kv.quotas().iter().map(|(at, it)| (at.clone(), it)).collect();
        let applied = match prng.below(12) {
            0 => machine.request(set(key, prng.one_of(&[None, Some(150), Some(400)]))),
            1 => machine.run(&format!("del {key} abb")),
            2 => machine.run("grant 1 5"),
            3 => machine.run("revoke 1"),
            4 => machine.run(&format!("compact {}", machine.kv.revision())),
            5 | 6 => machine.run(&format!("put {key} {value} lease=1")),
            7 => machine.run(&format!("put {key} {value} ignore_lease")),
            _ => machine.request(put(key, value)),
        };
        let is_rejected = matches!(applied.result, Err(RequestError::QuotaExceeded { .. }));
        rejected_count += u32::from(is_rejected);
        for (prefix, quota) in before {
            assert!(live_size(&machine, &prefix) <= quota.used_bytes.max(quota.size_bytes_max));
        }
        if prng.chance(1, 10) {
            machine.write_checkpoint(2000);
            machine.crash();
        }
        for (prefix, quota) in machine.kv.quotas().iter() {
            assert_eq!(quota.used_bytes, live_size(&machine, prefix));
        }
    }
    assert!(rejected_count > 10, "{rejected_count}");
}

#[test]
fn salvage_does_not_count_a_lost_record() {
    let mut machine = Machine::at_version(VERSION_STORAGE);
    machine.request(set("a/", 10_000)).result.unwrap();
    machine.request(put("a/1", "small")).result.unwrap();
    machine.request(put("a/1", vec![0; 6_000])).result.unwrap();
    machine.memory.commit(machine.kv.pending_checkpoint(usize::MAX).unwrap().checkpoint());
    let newest = machine.memory.0.keys().rfind(|(table, _)| *table == TableId::Records);
    machine.memory.0.remove(&newest.unwrap().clone());
    machine.kv = Kv::load_salvaged(&machine.memory, &[TableId::Records].into(), &[]).unwrap();
    machine.request(put("a/1", vec![1; 6_000])).result.unwrap();
    machine.run("del a/1").result.unwrap();
    assert_eq!(machine.request(put("a/2", vec![0; 10_000])).result, exceeded("a/", 10_000));
    machine.request(put("a/2", vec![0; 9_900])).result.unwrap();
}
