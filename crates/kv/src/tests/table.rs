//! The interface to the table: checkpoints and corrupt rows.

use bytes::Bytes;
use kvraft_base::{
    Damage, Entry, EntryKind, META_APPLIED, Position, Prng, Revision, TableId, TableOp,
};
use kvraft_fuzzing::{mutated, read_bounded};

use super::{
    harness::{Machine, Memory, put, range_all, session},
    script::{parse_query, parse_request},
};
use crate::{
    AuthRequest, Command, KeyValue, Kv, Origin, Password, Query, Request, Requester, StateError,
    VERSION_AUTH, Versions, types::rev_key::RevKey,
};

fn filled() -> Machine {
    let mut machine = Machine::default();
    for n in 0..5 {
        machine.request(put("k", n.to_string()));
    }
    machine
}

/// A checkpoint holds at least one entry and only whole ones, records its applied position, and is
/// stable until it is written.
#[test]
fn checkpoints_are_whole_entries() {
    let mut machine = filled();
    let first = machine.checkpoint(1).unwrap();
    assert_eq!(first, machine.checkpoint(1).unwrap());
    assert_eq!(first.applied.index.0, 1);
    let marks = |op: &&TableOp| match op {
        TableOp::Put { table, key, .. } => *table == TableId::Meta && key == META_APPLIED,
        TableOp::Delete { .. } => false,
    };
    assert_eq!(first.ops.iter().filter(marks).count(), 1);
    let all = machine.checkpoint(usize::MAX).unwrap();
    assert_eq!(all.applied, machine.kv.applied());
    assert_eq!(all.ops.len(), 5 + 2, "five records and two meta rows");
    assert!(machine.write_checkpoint(1));
    assert_eq!(machine.checkpoint(1).unwrap().applied.index.0, 2);
    while machine.write_checkpoint(1) {}
    assert_eq!(machine.checkpoint(usize::MAX), None);
}

/// A record that is compacted before it is checkpointed is eventually removed from the table.
#[test]
fn compacted_records_are_masked() {
    let mut machine = filled();
    machine.write_checkpoint(1);
    machine.run("compact 6");
    let hash = machine.query(&Query::HashKv { revision: Revision(0) });
    while machine.write_checkpoint(usize::MAX) {}
    assert_eq!(machine.row_count(TableId::Records), 1);
    assert_eq!(machine.query(&Query::HashKv { revision: Revision(0) }), hash);
}

/// A deleted row does not reappear when the earlier entry that wrote it is checkpointed.
#[test]
fn checkpointing_a_write_does_not_undo_a_later_delete() {
    let mut machine = filled();
    machine.run("compact 6");
    let hash = machine.query(&Query::Hash);
    while machine.write_checkpoint(1) {
        assert_eq!(machine.query(&Query::Hash), hash);
    }
}

/// An indexed record that is missing or corrupt in the table is damage, never "not found".
#[test]
fn missing_and_wrong_records_are_damage() {
    let mut machine = filled();
    while machine.write_checkpoint(usize::MAX) {}
    let key = RevKey { main: 6, sub: 0, tombstone: false }.encode();
    let place = (TableId::Records, key);
    let query = |memory: &Memory| machine.kv.query(memory, &Query::Range(range_all()));
    let mut memory = machine.memory.clone();
    let mut row = memory.0.remove(&place).unwrap().to_vec();
    assert!(matches!(query(&memory), Err(Damage::Lost { .. })));
    row[3] ^= 1;
    memory.0.insert(place, row.into());
    assert!(matches!(query(&memory), Err(Damage::Lost { .. })));
}

#[test]
fn missing_result_is_damage() {
    let mut machine = Machine::default();
    machine.request(Request::OpenSession { ttl_ms: 0 });
    machine.request_as(session(1, 1, 0), put("k", "v"));
    while machine.write_checkpoint(usize::MAX) {}
    machine.memory.0.retain(|(table, key), _| *table != TableId::Sessions || key.len() == 8);
    let mut command = Command::decode(machine.log[1].payload.clone()).unwrap();
    command.time_ms += 1;
    let Position { term, index } = machine.kv.applied();
    let entry = Entry::new(term, index.next(), EntryKind::Command, command.encode());
    let applied = machine.kv.apply(&machine.memory, &entry);
    assert!(matches!(applied, Err(StateError::Damage(Damage::Lost { .. }))));
}

/// A table with inconsistent rows fails to load, and no row makes loading panic.
#[test]
fn inconsistent_tables_fail_to_load() {
    let mut machine = filled();
    machine.request(Request::OpenSession { ttl_ms: 0 });
    while machine.write_checkpoint(usize::MAX) {}
    assert!(Kv::load(&machine.memory, Versions::OF_BUILD).is_ok());
    for place in machine.memory.0.keys() {
        let mut memory = machine.memory.clone();
        let row = memory.0.remove(place).unwrap();
        if place.0 == TableId::Meta {
            assert!(Kv::load(&memory, Versions::OF_BUILD).is_err(), "{place:?} is missing");
        }
        for at in 0..row.len() {
            let mut damaged = row.to_vec();
            damaged[at] ^= 0xff;
            memory.0.insert(place.clone(), damaged.into());
            drop(Kv::load(&memory, Versions::OF_BUILD));
        }
        memory.0.insert(place.clone(), Bytes::from_static(b"\xff"));
        assert!(Kv::load(&memory, Versions::OF_BUILD).is_err(), "{place:?} is garbage");
    }
    let mut memory = machine.memory.clone();
    let future = RevKey { main: 99, sub: 0, tombstone: true }.encode();
    memory.0.insert((TableId::Records, future), Bytes::from_static(b"\n\x01k"));
    assert!(Kv::load(&memory, Versions::OF_BUILD).is_err());
    let twice = RevKey { main: 6, sub: 0, tombstone: true }.encode();
    let mut memory = machine.memory;
    memory.0.insert((TableId::Records, twice), Bytes::from_static(b"\n\x01k"));
    assert!(Kv::load(&memory, Versions::OF_BUILD).is_err());
}

/// A table with mutated rows either fails to load or can be served. A restored backup can contain
/// rows with valid checksums that kvraft never wrote.
#[test]
fn corrupt_states_are_rejected_or_usable() {
    let mut machine = Machine::at_version(VERSION_AUTH);
    for line in ["grant 7 60", "put k '' lease=7", "put l 1", "open 0"] {
        machine.run(line);
    }
    let name = Bytes::from_static(b"alice");
    let request = AuthRequest::AddUser { name, password: Password::default() };
    machine.request_by(Requester::server(), None, Request::Auth(request));
    while machine.write_checkpoint(usize::MAX) {}
    // Do not mutate the row of the applied position: `kvraft_store` validates it against the log.
    let is_state = |place: &&(TableId, Bytes)| place.1 != META_APPLIED;
    let places: Vec<_> = machine.memory.0.keys().filter(is_state).cloned().collect();
    let mut served_count = 0;
    for seed in 0..4000 {
        let mut prng = Prng::new(seed);
        let place = prng.pick(&places).unwrap();
        let row = mutated(&machine.memory.0[place], &mut prng);
        let mut memory = machine.memory.clone();
        memory.0.insert(place.clone(), row.into());
        read_bounded(&[], |_| served_count += u64::from(serve(&memory).is_ok()));
    }
    assert!(100 < served_count && served_count < 3900, "{served_count} were served");
    let is_record = |place: &&(TableId, Bytes)| place.0 == TableId::Records;
    let record = places.iter().find(is_record).unwrap();
    let newest = KeyValue::decode(machine.memory.0[record].clone()).unwrap();
    let max_version = KeyValue { version: i64::MAX, ..newest };
    machine.memory.0.insert(record.clone(), max_version.encode());
    serve(&machine.memory).unwrap();
}

fn serve(memory: &Memory) -> Result<(), StateError> {
    let mut kv = Kv::load(memory, Versions::OF_BUILD)?;
    for query in [Query::Range(range_all()), Query::Hash, parse_query("hashkv"), Query::Leases] {
        drop(kv.query(memory, &query)?);
    }
    for request in ["put k 2", "revoke 7", r"del \0 \0 prev"].map(parse_request) {
        let command = Command::new(Origin::default(), 1, request).encode();
        let Position { term, index } = kv.applied();
        kv.apply(memory, &Entry::new(term, index.next(), EntryKind::Command, command))?;
    }
    Ok(())
}
