//! Applies generated logs to tables that have lost rows, and compares them with the intact state.

use std::collections::BTreeSet;

use kvraft_base::{Entry, LeaseId, Prng, TableId};
use proptest::prelude::*;

use super::{
    harness::{Machine, Memory, range_all, session},
    random,
    script::parse_request,
};
use crate::{Command, Kv, Query, Request, RequestError, Versions};

const TABLES: [TableId; 3] = [TableId::Records, TableId::Leases, TableId::Sessions];

/// A machine whose table has the first half of `requests`, and the entries of the second half.
/// Unless `keeps_rejected` is set, it omits the requests that fail.
fn build_table_and_log(
    requests: Vec<Request>,
    keeps_rejected: bool,
    prng: &mut Prng,
) -> (Machine, Vec<Entry>) {
    let mut machine = Machine::at_version(Versions::OF_BUILD.newest);
    for line in ["open 0", "open 0", "grant 1 60", "grant 2 60"] {
        machine.run(line).result.unwrap();
    }
    let half = requests.len() as u64 / 2;
    let mut checkpointed_count = 0;
    for (number, request) in (0..).zip(requests) {
        if number == half {
            while machine.write_checkpoint(usize::MAX) {}
            checkpointed_count = machine.log.len();
        }
        let session = match prng.chance(1, 2) {
            true => session(prng.between(2, 3), number + 1, prng.between(0, number)),
            false => None,
        };
        let mut next = machine.clone();
        if next.request_as(session, request).result.is_ok() || keeps_rejected {
            machine = next;
        }
    }
    let log = machine.log[checkpointed_count..].to_vec();
    (machine, log)
}

/// Removes a third of the rows of the `damaged` tables, and loads the rest.
fn load_damaged(
    machine: &Machine,
    log: &[Entry],
    damaged: &BTreeSet<TableId>,
    prng: &mut Prng,
) -> (Kv, Memory) {
    let mut table = machine.memory.clone();
    table.0.retain(|(id, _), _| !damaged.contains(id) || prng.chance(2, 3));
    (Kv::load_salvaged(&table, damaged, log).unwrap(), table)
}

#[test]
fn lost_lease_gets_a_placeholder_if_the_log_retries_its_grant() {
    let mut machine = Machine::at_version(Versions::OF_BUILD.newest);
    machine.run("open 0");
    machine.request_as(session(2, 1, 0), parse_request("grant 1 60"));
    while machine.write_checkpoint(usize::MAX) {}
    assert!(machine.request_as(session(2, 1, 0), parse_request("grant 1 60")).duplicate);
    machine.run("put a 1 lease=1");
    machine.memory.0.retain(|(table, _), _| *table != TableId::Leases);
    let log = &machine.log[3..];
    let mut kv = Kv::load_salvaged(&machine.memory, &[TableId::Leases].into(), log).unwrap();
    for entry in log {
        kv.apply(&machine.memory, entry).unwrap();
    }
    assert_eq!(kv.stats().key_count, 1);
}

#[test]
fn lost_lease_gets_a_placeholder_if_the_log_rejects_a_grant_of_it() {
    let mut machine = Machine::at_version(Versions::OF_BUILD.newest);
    machine.run("grant 1 60");
    while machine.write_checkpoint(usize::MAX) {}
    machine.run("grant 1 99999999999").result.unwrap_err();
    for line in ["put a 1 lease=1", "grant 2 30", "put b 1 lease=2"] {
        machine.run(line).result.unwrap();
    }
    machine.memory.0.retain(|(table, _), _| *table != TableId::Leases);
    let log = &machine.log[2..];
    let mut kv = Kv::load_salvaged(&machine.memory, &[TableId::Leases].into(), log).unwrap();
    for entry in log {
        kv.apply(&machine.memory, entry).unwrap();
    }
    assert_eq!(kv.stats().key_count, 2);
    assert_eq!(kv.lease(LeaseId(2)).unwrap().ttl_s, 30, "an accepted grant keeps its TTL");
}

/// The grant's short TTL would delete `b` soon after the restore.
#[test]
fn rejected_grant_does_not_shorten_a_lost_lease_that_had_keys() {
    let mut machine = Machine::at_version(Versions::OF_BUILD.newest);
    machine.run("grant 1 86400");
    machine.run("put a 1 lease=1");
    while machine.write_checkpoint(usize::MAX) {}
    machine.run("del a").result.unwrap();
    machine.run("grant 1 2").result.unwrap_err();
    machine.run("put b 1 lease=1").result.unwrap();
    machine.memory.0.retain(|(table, _), _| *table != TableId::Leases);
    let log = &machine.log[3..];
    let mut kv = Kv::load_salvaged(&machine.memory, &[TableId::Leases].into(), log).unwrap();
    for entry in log {
        kv.apply(&machine.memory, entry).unwrap();
    }
    assert!(kv.lease(LeaseId(1)).unwrap().ttl_s >= 86_400);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn lost_leases_and_sessions_change_no_accepted_write(
        requests in prop::collection::vec(random::request(), 2..60),
        seed: u64,
    ) {
        let prng = &mut Prng::new(seed);
        let (machine, log) = build_table_and_log(requests, false, prng);
        let damaged = [TableId::Leases, TableId::Sessions].into();
        let (mut kv, table) = load_damaged(&machine, &log, &damaged, prng);
        for entry in &log {
            kv.apply(&table, entry).unwrap();
        }
        let all = Query::Range(range_all());
        prop_assert_eq!(kv.query(&table, &all).unwrap(), machine.query(&all));
    }

    /// An accepted put stays accepted. A rejected one stays rejected, unless the table that caused
    /// the rejection is damaged.
    #[test]
    fn unconditional_put_keeps_its_outcome(
        requests in prop::collection::vec(random::request(), 2..60),
        damaged in prop::sample::subsequence(TABLES.to_vec(), 0..=3),
        seed: u64,
    ) {
        let prng = &mut Prng::new(seed);
        let (machine, log) = build_table_and_log(requests, true, prng);
        let damaged = BTreeSet::from_iter(damaged);
        let (mut kv, table) = load_damaged(&machine, &log, &damaged, prng);
        let mut intact = Kv::load(&machine.memory, Versions::OF_BUILD).unwrap();
        for entry in &log {
            let found = kv.apply(&table, entry).unwrap().unwrap().result;
            let expected = intact.apply(&machine.memory, entry).unwrap().unwrap().result;
            let may_be_accepted = match expected {
                Err(RequestError::SessionUnknown) => damaged.contains(&TableId::Sessions),
                Err(RequestError::LeaseNotFound) => damaged.contains(&TableId::Leases),
                _ => false,
            };
            let request = Command::decode(entry.payload.clone()).unwrap().request;
            match request {
                Request::Put(put) if !put.ignore_value && !put.ignore_lease && !may_be_accepted => {
                    prop_assert_eq!(found.err(), expected.err());
                }
                // A placeholder may let this request succeed, so later puts are not comparable.
                Request::GrantLease { .. }
                | Request::RevokeLease { .. }
                | Request::TendLeases { .. }
                | Request::CloseSession { .. } if may_be_accepted => break,
                _ => {}
            }
        }
    }
}
