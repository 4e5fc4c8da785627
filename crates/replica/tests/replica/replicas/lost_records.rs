//! Tests of damaged records that have no copy.

#![expect(clippy::unwrap_used, reason = "tests may unwrap")]

mod generated;

use std::{ops::ControlFlow, time::Duration};

use kvraft_base::{Damage, Disk as _, MemberId, Records as _, Revision, TableId};
use kvraft_kv::{
    Answer, CompactRequest, Compare, CompareTarget, DeleteRangeRequest, EvictionCause,
    IndexOptions, LostRecords, PutRequest, Query, RangeRequest, RangeResponse, Request, RequestOp,
    Response, TxnRequest, Versions, WatchIn, WatchRequest, decode_events,
};
use kvraft_replica::{
    Fatal, Host as _, IntegrityEvent, IntegrityOptions, LaneIn, LaneOutput, OpenOptions, Outcome,
};

use crate::harness::{A, B, C, ReplicaGroup as Group};

const MILLISECOND: Duration = Duration::from_millis(1);

fn in_memory(options: &mut OpenOptions) {
    options.store.record_segment_size_bytes = 8 << 10;
    options.machine.checkpoint_interval = MILLISECOND * 2;
    options.node.version_interval = MILLISECOND;
    options.integrity = IntegrityOptions {
        scrub_interval: Some(MILLISECOND * 100),
        comparison_interval: None,
        retry_interval: MILLISECOND * 4,
        ..IntegrityOptions::default()
    };
}

fn on_disk(options: &mut OpenOptions) {
    in_memory(options);
    options.machine.index = IndexOptions::tiny(24);
    options.machine.slice_size_bytes = 4 << 10;
}

#[track_caller]
fn until(group: &mut Group, mut is_done: impl FnMut(&mut Group) -> bool) {
    for _ in 0..5000 {
        if is_done(group) {
            return;
        }
        group.rounds(2);
        group.now = group.now + MILLISECOND;
    }
    panic!("timed out; fatal errors: {:?}; last event: {:?}", group.fatals, group.integrity.last());
}

fn wait(group: &mut Group, time: Duration) {
    let end = group.now + time;
    until(group, |it| it.now >= end);
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn range(key: &str, revision: i64) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), revision: Revision(revision), ..Default::default() }
}

/// Applies a request, and returns the store's revision.
#[track_caller]
fn apply(group: &mut Group, request: Request) -> i64 {
    let ticket = group.propose(A, request);
    until(group, |it| it.reply(ticket).is_some());
    let reply: Option<&Response> = match group.reply(ticket) {
        Some(Outcome::Done(result)) => result.as_ref().ok(),
        _ => None,
    };
    assert!(reply.is_some(), "{:?}", group.reply(ticket));
    group.kv(A).revision().0
}

fn write(group: &mut Group, key: &str, value: &str) -> i64 {
    apply(group, Request::Put(put(key, value)))
}

fn compact(group: &mut Group, revision: i64) {
    let request = CompactRequest { revision: Revision(revision), ..Default::default() };
    apply(group, Request::Compact(request));
}

fn checkpoint(group: &mut Group) {
    until(group, |it| {
        let applied = it.kv(A).applied().index;
        it.replica(A).table.checkpointed() == applied
    });
}

/// Writes until the journals of `ids` cannot rebuild their tables.
fn release_journals(group: &mut Group, ids: &[MemberId]) {
    until(group, |it| it.kv(A).cluster_version() == Versions::OF_BUILD.newest);
    while ids.iter().any(|id| group.status(*id).released.index.0 == 0) {
        write(group, "filler", &"x".repeat(1000));
    }
}

/// The revisions of the old and the current value of `note`, after which `other` is written.
fn write_notes(group: &mut Group) -> (i64, i64) {
    let revisions = (write(group, "note", "<old value>"), write(group, "note", "<current value>"));
    write(group, "other", &"o".repeat(100));
    checkpoint(group);
    wait(group, MILLISECOND * 10);
    revisions
}

fn sole_member(tune: fn(&mut OpenOptions)) -> (Group, (i64, i64)) {
    let mut group = Group::alone(tune);
    release_journals(&mut group, &[A]);
    let revisions = write_notes(&mut group);
    (group, revisions)
}

/// The segments and offsets at which `bytes` are stored.
fn find(group: &Group, id: MemberId, bytes: &[u8]) -> Vec<(String, u64)> {
    let disk = &group.disks[&id];
    let mut found = Vec::new();
    for path in disk.paths().into_iter().filter(|path| path.starts_with("records/")) {
        let contents = disk.contents(&path);
        let offsets = (0..).zip(contents.windows(bytes.len())).filter(|(_, it)| *it == bytes);
        found.extend(offsets.map(|(offset, _)| (path.clone(), offset)));
    }
    found
}

#[track_caller]
fn flip(group: &Group, id: MemberId, text: &str, mask: u8) {
    let found = find(group, id, text.as_bytes());
    assert!(!found.is_empty(), "{text} is in no segment");
    found.iter().for_each(|(path, at)| assert!(group.disks[&id].damage(path, *at, mask)));
}

/// Restarts A. Returns false if it exits instead of loading its state.
fn restart(group: &mut Group) -> bool {
    if group.is_running(A) {
        group.stop(A);
    }
    group.fatals.clear();
    group.integrity.clear();
    let files = |group: &Group| {
        let disk = &group.disks[&A];
        disk.paths().iter().map(|path| disk.contents(path)).collect::<Vec<_>>()
    };
    let before = files(group);
    if let Err(error) = group.try_start(A) {
        assert!(error.to_string().contains("--salvage"), "{error}");
        assert!(files(group) == before, "the refusal has changed a file");
        return false;
    }
    until(group, |it| {
        !it.fatals.is_empty() || (it.leads(A) && it.kv(A).applied() == it.status(A).last)
    });
    group.fatals.is_empty()
}

fn read(group: &mut Group, request: RangeRequest) -> Result<RangeResponse, Damage> {
    let machine = &group.replica(A).machine;
    match machine.kv().query(machine.reader(), &Query::Range(request))? {
        Ok(Answer::Range(response)) => Ok(response),
        other => panic!("{other:?}"),
    }
}

fn value(group: &mut Group, key: &str, revision: i64) -> Option<String> {
    let response = read(group, range(key, revision)).ok()?;
    Some(String::from_utf8_lossy(&response.kvs[0].value).into_owned())
}

/// The lost records that A has reported last.
fn lost(group: &Group) -> LostRecords {
    let reported = group.integrity.iter().rev().find_map(|(id, event)| match event {
        IntegrityEvent::Lost(lost) if *id == A => Some(lost.clone()),
        _ => None,
    });
    reported.unwrap_or_default()
}

/// Waits until A reports exactly this lost record of `note`.
#[track_caller]
fn await_lost_note(group: &mut Group, revision: i64, obsolete_at: Option<i64>) {
    until(group, |it| {
        matches!(lost(it).as_slice(), [record] if record.key == "note"
            && (record.revision.0, record.obsolete_at) == (revision, obsolete_at.map(Revision)))
    });
}

/// Waits until no damage is left, and checks that none was reported as repaired.
#[track_caller]
fn assert_removed(group: &mut Group) {
    until(group, |it| {
        it.replica(A).table.damage_status() == Default::default() && lost(it).as_slice().is_empty()
    });
    let backup = group.replica(A).table.begin_backup().unwrap();
    backup.scan(TableId::Records, &[], None, &mut |_, _| ControlFlow::Continue(())).unwrap();
    let events = || group.integrity.iter().map(|(_, event)| event);
    assert!(events().any(|event| matches!(event, IntegrityEvent::Removed(_))));
    assert!(!events().any(|event| matches!(event, IntegrityEvent::Repaired { .. })));
}

/// The revisions that a new watcher on A receives, or `None` if its stream is ended.
fn watch(group: &mut Group, request: WatchRequest) -> Option<Vec<i64>> {
    let stream = group.now.0;
    let create = WatchIn::Create { stream, request, revision: group.kv(A).revision() };
    group.replica(A).inboxes.deliver(LaneIn::Watch(create));
    let mut outputs = Vec::new();
    for _ in 0..100 {
        group.step_watchers(A, &mut outputs);
        group.rounds(1);
    }
    group.replica(A).inboxes.deliver(LaneIn::Watch(WatchIn::Close(stream)));
    let mut revisions = Vec::new();
    for output in outputs {
        match output {
            LaneOutput::WatchResponse { response, .. } => {
                let events = decode_events(&response.events).unwrap();
                revisions.extend(events.iter().map(|event| event.kv.mod_revision.0));
            }
            LaneOutput::WatchEvicted(_, EvictionCause::Damaged) => return None,
            other => panic!("{other:?}"),
        }
    }
    Some(revisions)
}

/// With the index on disk, a start reads no old record, and so does not find its damage.
#[test]
fn whole_log_is_not_released_before_the_table_of_a_start_is_verified() {
    for is_damaged in [false, true] {
        let mut group = Group::alone(|options| {
            on_disk(options);
            options.integrity.scrub_interval = None;
            options.node.retain_count = 100;
        });
        until(&mut group, |it| it.kv(A).cluster_version() == Versions::OF_BUILD.newest);
        let (_, current) = write_notes(&mut group);
        until(&mut group, |it| {
            write(it, "other", &"o".repeat(100));
            wait(it, MILLISECOND * 10);
            it.replica(A).table.index_status().indexed > current
        });
        assert_eq!(group.status(A).released.index.0, 0);
        if is_damaged {
            flip(&group, A, "<current value>", 0xff);
        }
        assert!(restart(&mut group));
        until(&mut group, |it| {
            // A rebuild from the journal needs a restart.
            if !it.is_running(A) {
                it.start(A);
            }
            it.put(A, 100);
            it.status(A).released.index.0 > 0
        });
        assert_eq!(value(&mut group, "note", 0).as_deref(), Some("<current value>"));
    }
}

#[test]
fn sole_member_starts_without_an_overwritten_value() {
    for mask in [0x04, 0xff] {
        let (mut group, (old, current)) = sole_member(in_memory);
        let hash = group.kv(A).retained_digest();
        flip(&group, A, "<old value>", mask);
        assert!(restart(&mut group));
        assert_eq!(group.kv(A).retained_digest(), hash);
        assert_eq!(value(&mut group, "note", 0).unwrap(), "<current value>");
        assert_eq!(value(&mut group, "note", old), None);
        await_lost_note(&mut group, old, Some(current));
        compact(&mut group, current);
        assert_removed(&mut group);
    }
}

#[test]
fn current_value_with_a_flipped_bit_is_removed_by_a_deletion_and_a_compaction() {
    for tune in [in_memory, on_disk] {
        let (mut group, (_, current)) = sole_member(tune);
        flip(&group, A, "<current value>", 0x04);
        assert!(restart(&mut group));
        await_lost_note(&mut group, current, None);
        assert_eq!(value(&mut group, "note", 0), None);
        assert!(value(&mut group, "other", 0).is_some());
        let deleted = apply(&mut group, Request::DeleteRange(delete("note")));
        await_lost_note(&mut group, current, Some(deleted));
        assert!(restart(&mut group));
        await_lost_note(&mut group, current, Some(deleted));
        compact(&mut group, deleted);
        assert_removed(&mut group);
    }
}

#[test]
fn sole_member_exits_for_an_unidentified_record_and_serves_once_it_is_back() {
    let (mut group, _) = sole_member(in_memory);
    flip(&group, A, "<current value>", 0x03);
    for _ in 0..2 {
        assert!(!restart(&mut group) && group.fatals.is_empty(), "{:?}", group.fatals);
    }
    flip(&group, A, "?current value>", 0x03);
    assert!(restart(&mut group));
    assert_eq!(value(&mut group, "note", 0).unwrap(), "<current value>");
}

/// Stops A, and removes the segment of the current value of `note`, or truncates it before that.
fn cut_segment(group: &mut Group, is_missing: bool) {
    let (path, offset) = find(group, A, b"<current value>").remove(0);
    group.stop(A);
    let disk = group.disks[&A].reboot();
    let contents = disk.contents(&path);
    disk.remove(&path).unwrap();
    if !is_missing {
        disk.set_contents(&path, &contents[..usize::try_from(offset).unwrap()]);
    }
    disk.sever();
    group.disks.insert(A, disk);
}

#[test]
fn index_on_disk_names_the_keys_of_a_missing_or_truncated_segment() {
    for is_missing in [true, false] {
        let (mut group, _) = sole_member(on_disk);
        until(&mut group, |it| {
            let revision = write(it, "other", &"o".repeat(100));
            wait(it, MILLISECOND * 10);
            it.replica(A).table.index_status().indexed == revision
        });
        cut_segment(&mut group, is_missing);
        group.start(A);
        wait(&mut group, MILLISECOND * 250);
        assert_eq!(value(&mut group, "note", 0), None);
        for record in lost(&group).as_slice().iter().filter(|it| it.obsolete_at.is_none()) {
            write(&mut group, str::from_utf8(&record.key).unwrap(), &"new".repeat(10));
        }
        checkpoint(&mut group);
        assert!(restart(&mut group));
        wait(&mut group, MILLISECOND * 250);
        let obsolete_at = lost(&group).as_slice().iter().map(|it| it.obsolete_at.unwrap()).max();
        compact(&mut group, obsolete_at.unwrap().0);
        assert_removed(&mut group);
        assert!(restart(&mut group));
        assert_eq!(value(&mut group, "note", 0).unwrap(), "new".repeat(10));
    }
}

#[test]
fn sole_member_exits_for_a_missing_or_truncated_segment() {
    for is_missing in [true, false] {
        let (mut group, _) = sole_member(in_memory);
        cut_segment(&mut group, is_missing);
        assert!(!restart(&mut group) && group.fatals.is_empty(), "{:?}", group.fatals);
    }
}

#[test]
fn sole_member_exits_for_a_committed_entry_that_needs_a_lost_record() {
    let (mut group, _) = sole_member(in_memory);
    flip(&group, A, "<current value>", 0x04);
    group.propose(A, Request::Put(PutRequest { prev_kv: true, ..put("note", "new") }));
    until(&mut group, |it| !it.fatals.is_empty());
    assert!(matches!(group.fatals[..], [(A, Fatal::RecordLost(_))]), "{:?}", group.fatals);
    assert!(!restart(&mut group));
    flip(&group, A, "8current value>", 0x04);
    assert!(restart(&mut group));
    assert_eq!(value(&mut group, "note", 0).unwrap(), "new");
}

#[test]
fn only_writes_that_read_a_lost_record_need_it() {
    let (mut group, (old, current)) = sole_member(in_memory);
    flip(&group, A, "<current value>", 0x04);
    await_lost_note(&mut group, current, None);
    let note = || put("note", "new");
    let txn = |target, op| {
        let compare = vec![Compare { target, key: "note".into(), ..Default::default() }];
        Request::Txn(TxnRequest {
            compare,
            success: vec![RequestOp::Put(put("a", "")), op],
            failure: vec![],
        })
    };
    let reading = |range| txn(CompareTarget::Mod(Revision(current)), RequestOp::Range(range));
    let all = DeleteRangeRequest { range_end: "\0".into(), prev_kv: true, ..delete("a") };
    for request in [
        Request::Put(PutRequest { prev_kv: true, ..note() }),
        Request::Put(PutRequest { ignore_lease: true, ..note() }),
        Request::DeleteRange(all),
        txn(CompareTarget::Value("v".into()), RequestOp::Put(note())),
        reading(range("note", 0)),
        reading(range("note", current)),
    ] {
        assert!(lost(&group).are_needed_by(&request), "{request:?}");
    }
    for request in [
        Request::Put(PutRequest { prev_kv: true, ..put("other", "") }),
        reading(RangeRequest { keys_only: true, ..range("note", 0) }),
        reading(RangeRequest { range_end: "note".into(), ..range("a", 0) }),
        reading(range("note", old)),
        Request::Put(note()),
        Request::Put(PutRequest { prev_kv: true, ..note() }),
    ] {
        assert!(!lost(&group).are_needed_by(&request), "{request:?}");
        apply(&mut group, request);
    }
    assert!(lost(&group).are_needed_by(&reading(range("note", current))));
}

#[test]
fn lost_record_ends_only_the_watches_that_need_it() {
    let (mut group, (old, current)) = sole_member(in_memory);
    flip(&group, A, "<old value>", 0x04);
    await_lost_note(&mut group, old, Some(current));
    let from = |key: &'static str, start_revision, prev_kv| WatchRequest {
        key: key.into(),
        start_revision,
        prev_kv,
        ..Default::default()
    };
    assert_eq!(watch(&mut group, from("other", old, true)), Some(vec![current + 1]));
    assert_eq!(watch(&mut group, from("note", old, false)), None);
    assert_eq!(watch(&mut group, from("note", current, false)), Some(vec![current]));
    assert_eq!(watch(&mut group, from("note", current, true)), None);
    compact(&mut group, current);
    assert_eq!(watch(&mut group, from("note", current, true)), Some(vec![current]));
}

#[test]
fn cluster_starts_with_the_same_record_damaged_on_all_servers() {
    let mut group = Group::led_by_a_tuned(in_memory);
    release_journals(&mut group, &[A, B, C]);
    let (old, current) = write_notes(&mut group);
    for id in [A, B, C] {
        flip(&group, id, "<old value>", 0x04);
        group.stop(id);
    }
    [A, B, C].into_iter().for_each(|id| group.start(id));
    await_lost_note(&mut group, old, Some(current));
    until(&mut group, |it| it.status(A).leader.is_some());
    assert_eq!(value(&mut group, "note", 0).unwrap(), "<current value>");
    compact(&mut group, current);
    assert_removed(&mut group);
    assert!(group.fatals.is_empty(), "{:?}", group.fatals);
}
