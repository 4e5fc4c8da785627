//! Tests of scrubbing and repair, mostly with damage on every server at once.

use std::time::Duration;

use kvraft_base::{Disk as _, Instant, MemberId};
use kvraft_kv::{
    Answer, CompactRequest, EvictionCause, PutRequest, Query, RangeRequest, Request, Response,
    Versions, WatchIn, WatchRequest, decode_events,
};
use kvraft_raft::{Body, Change};
use kvraft_replica::{
    ClientRequest, Failure, Frame, Host, IntegrityEvent, IntegrityOptions, LaneId, LaneIn,
    LaneOutput, Now, OpenOptions, Outcome, StoredPart, route,
};

use crate::harness::{A, B, C, D, ReplicaGroup as Group};

const ALL: [MemberId; 3] = [A, B, C];
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

fn unscrubbed(options: &mut OpenOptions) {
    options.store.record_segment_size_bytes = 8 << 10;
    options.machine.checkpoint_interval = RETRY_INTERVAL * 5;
    options.node.version_interval = RETRY_INTERVAL;
    options.integrity = IntegrityOptions {
        scrub_interval: None,
        comparison_interval: Some(RETRY_INTERVAL * 10),
        retry_interval: RETRY_INTERVAL,
        ..IntegrityOptions::default()
    };
}

fn scrubbed(options: &mut OpenOptions) {
    unscrubbed(options);
    options.integrity.scrub_interval = Some(RETRY_INTERVAL * 25);
}

fn key(id: MemberId) -> String {
    format!("cold {id}")
}

fn value(id: MemberId) -> String {
    format!("<value {id}>")
}

fn put(key: String, value: String) -> Request {
    let key = key.into();
    let value = value.into();
    Request::Put(PutRequest { key, value, prev_kv: true, ..PutRequest::default() })
}

/// A cluster with three records, each named after one server. The records are stored in segments
/// and are no longer in any journal.
fn filled(tune: fn(&mut OpenOptions)) -> Group {
    let mut group = Group::led_by_a_tuned(tune);
    until(&mut group, |it| it.kv(C).cluster_version() == Versions::OF_BUILD.newest);
    for id in ALL {
        group.propose(A, put(key(id), value(id)));
    }
    push_out_of_journals(&mut group, &ALL);
    group
}

fn push_out_of_journals(group: &mut Group, ids: &[MemberId]) {
    group.rounds(10);
    let last = group.status(A).last.index;
    until(group, |it| {
        it.put(A, 500);
        ids.iter().all(|id| it.status(*id).released.index > last)
    });
    group.advance(RETRY_INTERVAL * 10);
}

#[track_caller]
fn until(group: &mut Group, mut is_done: impl FnMut(&mut Group) -> bool) {
    for _ in 0..10_000 {
        if is_done(group) {
            return;
        }
        group.rounds(5);
    }
    panic!("timed out; fatal errors: {:?}; last event: {:?}", group.fatals, group.integrity.last());
}

/// Flips a bit in each occurrence of `text` in the files whose path starts with `prefix`.
#[track_caller]
fn flip(group: &Group, id: MemberId, prefix: &str, text: &str) {
    let disk = &group.disks[&id];
    let mut is_hit = false;
    for path in disk.paths().iter().filter(|path| path.starts_with(prefix)) {
        for (at, window) in disk.contents(path).windows(text.len()).enumerate() {
            is_hit |= window == text.as_bytes() && disk.damage(path, at as u64 + 1, 1);
        }
    }
    assert!(is_hit, "{text} is not in {prefix}");
}

/// Damages two of the three records on each server, so that each record is intact on only one
/// server.
fn damage_records_everywhere(group: &Group) {
    for id in ALL {
        let others = ALL.into_iter().filter(|other| *other != id);
        others.for_each(|other| flip(group, id, "records/", &value(other)));
    }
}

fn repaired_count(group: &Group, id: MemberId, wanted: StoredPart) -> u64 {
    let count = |(by, event): &(MemberId, IntegrityEvent)| match event {
        IntegrityEvent::Repaired { part, count, .. } if *by == id && *part == wanted => *count,
        _ => 0,
    };
    group.integrity.iter().map(count).sum()
}

fn get(group: &mut Group, id: MemberId, key: String) -> Result<String, Failure> {
    let query = Box::new(Query::Range(RangeRequest { key: key.into(), ..Default::default() }));
    let ticket = group.request(id, ClientRequest::Query { query, linearizable: false });
    until(group, |it| it.reply(ticket).is_some());
    match group.reply(ticket) {
        Some(Outcome::Answered(Ok(Answer::Range(range)))) => {
            Ok(String::from_utf8_lossy(&range.kvs[0].value).into_owned())
        }
        Some(Outcome::Failed(failure)) => Err(*failure),
        other => panic!("{other:?}"),
    }
}

#[test]
fn follower_with_an_outdated_configuration_gets_copies_from_its_leader() {
    let mut group = filled(unscrubbed);
    // C receives no more entries, like a server whose window is full.
    group.pass = Box::new(|sent| match &sent.frame {
        Frame::Raft(messages) => {
            sent.to != C || messages.iter().all(|it| matches!(it.body, Body::Heartbeat { .. }))
        }
        Frame::SnapshotChunk(_) => sent.to != C,
        _ => true,
    });
    let info = kvraft_base::MemberInfo::default();
    let joining = group.change(A, vec![Change::AddLearner { id: D, info, promote: true }]);
    group.start_new(D, joining);
    until(&mut group, |it| it.members(D) == "(1 2 3 4)");
    group.rounds(20);
    group.change(A, vec![Change::Demote { id: C }]);
    group.change(A, vec![Change::Remove { id: A }, Change::Remove { id: B }]);
    until(&mut group, |it| it.follows(C, D));
    for id in [A, B] {
        if group.is_running(id) {
            group.stop(id);
        }
    }
    assert_eq!(group.members(C), "(1 2 3)");

    flip(&group, C, "records/", &value(A));
    assert_eq!(get(&mut group, C, key(A)), Ok(value(A)));
    assert_eq!(repaired_count(&group, C, StoredPart::Records), 1);
}

/// Watches a key on A from the first revision, and returns the first output after the creation.
fn watch(group: &mut Group, key: String) -> LaneOutput {
    let request = WatchRequest { key: key.into(), start_revision: 1, ..WatchRequest::default() };
    let create = WatchIn::Create { stream: 1, request, revision: group.kv(A).revision() };
    group.replica(A).inboxes.deliver(LaneIn::Watch(create));
    let mut outputs = Vec::new();
    until(group, |it| {
        it.step_watchers(A, &mut outputs);
        outputs.len() > 1
    });
    outputs.swap_remove(1)
}

fn restart_all(group: &mut Group) {
    ALL.into_iter().for_each(|id| group.stop(id));
    ALL.into_iter().for_each(|id| group.start(id));
}

/// Every server serves every record, none has exited, and no alarm was raised.
#[track_caller]
fn assert_intact(group: &mut Group) {
    for (id, owner) in ALL.into_iter().flat_map(|id| ALL.map(|owner| (id, owner))) {
        assert_eq!(get(group, id, key(owner)), Ok(value(owner)));
    }
    assert!(group.fatals.is_empty(), "{:?}", group.fatals);
    assert_eq!(group.kv(A).alarms().count(), 0);
}

#[test]
fn scrubber_repairs_records_that_nothing_reads() {
    let mut group = filled(|options| {
        scrubbed(options);
        options.integrity.comparison_interval = None;
    });
    damage_records_everywhere(&group);
    until(&mut group, |it| ALL.iter().all(|id| repaired_count(it, *id, StoredPart::Records) == 2));
    group.pass = Box::new(|_| false);
    restart_all(&mut group);
    assert_intact(&mut group);
}

#[test]
fn damage_found_at_a_start_is_repaired() {
    let mut group = filled(unscrubbed);
    damage_records_everywhere(&group);
    restart_all(&mut group);
    assert_intact(&mut group);
}

fn only_reads(options: &mut OpenOptions) {
    unscrubbed(options);
    options.integrity.comparison_interval = None;
}

#[test]
fn query_waits_for_the_repair() {
    let mut group = filled(only_reads);
    damage_records_everywhere(&group);
    assert_intact(&mut group);
    assert_eq!(repaired_count(&group, A, StoredPart::Records), 2);
}

#[test]
fn watch_waits_for_the_repair() {
    let mut group = filled(only_reads);
    flip(&group, A, "records/", &value(B));
    let LaneOutput::WatchResponse { response, .. } = watch(&mut group, key(B)) else { panic!() };
    assert_eq!(decode_events(&response.events).unwrap()[0].kv.value, value(B));
}

#[test]
fn unrepaired_record_ends_the_watch_stream_instead_of_reporting_a_compaction() {
    let mut group = filled(only_reads);
    flip(&group, A, "records/", &value(B));
    group.isolate(A);
    let output = watch(&mut group, key(B));
    assert!(matches!(output, LaneOutput::WatchEvicted(1, EvictionCause::Damaged)), "{output:?}");
}

/// The table lane never runs, so it neither repairs the record nor reports it as lost.
#[test]
fn stalled_repair_ends_the_watch_stream() {
    let mut group = filled(only_reads);
    flip(&group, A, "records/", &value(B));
    let request = WatchRequest { key: key(B).into(), start_revision: 1, ..WatchRequest::default() };
    let create = WatchIn::Create { stream: 1, request, revision: group.kv(A).revision() };
    let mut now = Now { instant: group.now, wall_ms: 1 };
    let replica = group.replica(A);
    replica.inboxes.deliver(LaneIn::Watch(create));
    let mut outputs = Vec::new();
    for lane in [LaneId::Watch, LaneId::Machine].repeat(100) {
        now.instant = now.instant + RETRY_INTERVAL * 10;
        replica.step(lane, now, &mut outputs);
        let internal = outputs
            .extract_if(.., |it| matches!(it, LaneOutput::Machine(_) | LaneOutput::Watch(_)));
        internal.for_each(|output| route(output, &mut replica.inboxes));
    }
    let is_eviction =
        |it: &LaneOutput| matches!(it, LaneOutput::WatchEvicted(1, EvictionCause::Damaged));
    assert!(outputs.iter().any(is_eviction), "{outputs:?}");
}

#[test]
fn entry_waits_for_the_repair() {
    let mut group = filled(only_reads);
    damage_records_everywhere(&group);
    let ticket = group.propose(A, put(key(B), value(B)));
    until(&mut group, |it| it.reply(ticket).is_some());
    let Some(Outcome::Done(Ok(Response::Put(done)))) = group.reply(ticket) else { panic!() };
    assert_eq!(done.prev_kv.as_ref().map(|old| old.value.clone()), Some(value(B).into()));
    assert_intact(&mut group);
    assert_eq!(group.kv(A).state_hash(), group.kv(B).state_hash());
}

/// A cluster in which C has a damaged record, and gets no copy until the network heals.
fn c_awaits_a_copy() -> Group {
    let mut group = filled(|options| {
        only_reads(options);
        options.machine.index.memtable_count_max = 64;
    });
    flip(&group, C, "records/", &value(B));
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Integrity(_)));
    group
}

#[test]
fn machine_sleeps_while_a_query_waits_for_a_suspended_entry() {
    let mut group = c_awaits_a_copy();
    group.propose(C, put(key(B), value(B)));
    until(&mut group, |it| it.kv(C).is_applying());
    let query = Box::new(Query::Leases);
    let ticket = group.request(C, ClientRequest::Query { query, linearizable: false });
    group.rounds(2);
    assert!(group.reply(ticket).is_none());
    assert!(group.replica(C).deadline(LaneId::Machine) > Instant::ZERO);
    group.heal();
    until(&mut group, |it| matches!(it.reply(ticket), Some(Outcome::Answered(Ok(_)))));
}

/// Overwrites and compacts the record of [`c_awaits_a_copy`], and expects C to rebuild its table.
fn assert_rebuilt_after_compaction(mut group: Group) {
    let blind = PutRequest { key: key(B).into(), value: value(B).into(), ..PutRequest::default() };
    let ticket = group.propose(A, Request::Put(blind));
    until(&mut group, |it| it.reply(ticket).is_some());
    let revision = group.kv(A).revision();
    let ticket = group.propose(A, Request::Compact(CompactRequest { revision, physical: true }));
    until(&mut group, |it| it.reply(ticket).is_some());
    let index = group.kv(A).applied().index;
    until(&mut group, |it| [A, B].iter().all(|id| it.replica(*id).table.is_compacted(index)));
    group.heal();
    group.advance(RETRY_INTERVAL * 50);
    assert!(matches!(group.fatals[..], [(C, _)]), "{:?}", group.integrity);
    group.fatals.clear();
    group.start(C);
    until(&mut group, |it| it.kv(C).applied() == it.kv(A).applied());
    assert_intact(&mut group);
}

#[test]
fn table_is_rebuilt_if_the_index_needs_a_record_that_peers_have_compacted() {
    let mut group = c_awaits_a_copy();
    until(&mut group, |it| {
        it.put(A, 1);
        it.kv(C).is_index_on_disk()
    });
    assert_rebuilt_after_compaction(group);
}

#[test]
fn table_is_rebuilt_if_a_start_needs_a_record_that_peers_have_compacted() {
    let mut group = c_awaits_a_copy();
    group.stop(C);
    group.start(C);
    assert!(group.replica(C).machine.is_loading());
    assert_rebuilt_after_compaction(group);
}

#[test]
fn snapshot_waits_for_the_repair() {
    let mut group = filled(only_reads);
    flip(&group, A, "records/", &value(B));
    flip(&group, B, "records/", &value(A));
    group.isolate(C);
    push_out_of_journals(&mut group, &[A, B]);
    group.heal();
    until(&mut group, |it| it.kv(C).applied() == it.kv(A).applied());
    assert_eq!(repaired_count(&group, A, StoredPart::Records), 1);
    assert_intact(&mut group);
}

#[test]
fn record_without_a_copy_affects_only_its_key() {
    let mut group = filled(scrubbed);
    ALL.into_iter().for_each(|id| flip(&group, id, "records/", &value(A)));
    assert_eq!(get(&mut group, A, key(A)), Err(Failure::Damaged));
    let is_lost =
        |event: &_| matches!(event, IntegrityEvent::Status(it) if it.lost_record_count == 1);
    assert!(group.integrity.iter().any(|(_, event)| is_lost(event)));
    assert_eq!(get(&mut group, A, key(B)), Ok(value(B)));
    let ticket = group.put(A, 1);
    until(&mut group, |it| matches!(it.reply(ticket), Some(Outcome::Done(Ok(_)))));
    assert!(group.fatals.is_empty() && group.kv(A).alarms().count() == 0);
}

#[test]
fn cached_blocks_of_the_table_file_are_rewritten() {
    let mut group = filled(scrubbed);
    ALL.into_iter().for_each(|id| flip(&group, id, "table", "applied"));
    until(&mut group, |it| ALL.iter().all(|id| repaired_count(it, *id, StoredPart::Table) > 0));
    restart_all(&mut group);
    assert_intact(&mut group);
}

#[test]
fn table_is_discarded_only_while_another_server_is_intact() {
    let mut group = filled(|options| {
        scrubbed(options);
        options.store.cache_size_bytes = 64 << 10;
    });
    ALL.into_iter().for_each(|id| flip(&group, id, "table", "applied"));
    group.advance(RETRY_INTERVAL * 300);
    assert!(group.fatals.is_empty(), "{:?}", group.fatals);
    flip(&group, A, "table", "aqplied");
    for _ in [B, C] {
        until(&mut group, |it| !it.fatals.is_empty());
        group.advance(RETRY_INTERVAL * 10);
        let [(id, _)] = std::mem::take(&mut group.fatals)[..] else { panic!("several exited") };
        group.start(id);
    }
    until(&mut group, |it| ALL.iter().all(|id| it.kv(*id).applied() == it.kv(A).applied()));
    assert_intact(&mut group);
}

#[test]
fn damaged_journals_and_identities_do_not_prevent_a_restart() {
    let mut group = filled(scrubbed);
    group.propose(A, put("recent".into(), "<recent>".into()));
    group.rounds(10);
    for id in ALL {
        flip(&group, id, "journal/", "<recent>");
        assert!(group.disks[&id].damage("identity", 20, 1));
    }
    until(&mut group, |it| ALL.iter().all(|id| repaired_count(it, *id, StoredPart::Journal) == 2));
    restart_all(&mut group);
    until(&mut group, |it| it.status(A).leader.is_some());
    let ticket = group.put(A, 1);
    until(&mut group, |it| matches!(it.reply(ticket), Some(Outcome::Done(Ok(_)))));
    assert_eq!(get(&mut group, C, "recent".into()), Ok("<recent>".into()));
    assert_intact(&mut group);
}

/// Every server loses the same files, so that only the open handles still have the data.
#[test]
fn deleted_or_replaced_files_are_restored() {
    let cases = [("records/", true), ("journal/", true), ("table", true), ("", false)];
    for (prefix, is_replaced) in cases {
        let mut group = filled(only_reads);
        let is_hit = |path: &String| path.starts_with(prefix) && path != "reserve";
        for disk in group.disks.values() {
            for path in disk.paths().into_iter().filter(is_hit) {
                disk.remove(&path).unwrap();
                if is_replaced && path != "journal/newest" {
                    disk.set_contents(&path, b"another file");
                }
            }
        }
        // Segments are rotated and released before the next check, too.
        push_out_of_journals(&mut group, &ALL);
        group.advance(RETRY_INTERVAL * 10);
        for id in ALL {
            let parts = StoredPart::ALL.into_iter().filter(|it| it.name() != "journal");
            for part in parts.filter(|part| is_hit(&format!("{}/", part.name()))) {
                assert!(repaired_count(&group, id, part) > 0, "{prefix}: {part:?}");
            }
        }
        group.pass = Box::new(|_| false);
        restart_all(&mut group);
        assert_intact(&mut group);
    }
}

#[test]
fn deleted_journal_keeps_its_last_entries() {
    let mut group = filled(only_reads);
    group.propose(A, put("recent".into(), "<recent>".into()));
    group.rounds(10);
    let last = group.status(B).last;
    let disk = group.disks[&B].clone();
    let paths = disk.paths().into_iter().filter(|path| path.starts_with("journal/"));
    paths.for_each(|path| disk.remove(&path).unwrap());
    until(&mut group, |it| repaired_count(it, B, StoredPart::Journal) >= 2);
    group.stop(B);
    group.start(B);
    assert!(group.status(B).last.index >= last.index && !group.status(B).log_incomplete);
}

#[test]
fn restoration_waits_for_disk_space() {
    let mut group = filled(|options| {
        only_reads(options);
        options.store.reserve_size_bytes = 0;
        options.node.reserve_size_bytes = 0;
    });
    group.advance(RETRY_INTERVAL * 20);
    let disk = group.disks[&B].clone();
    disk.set_capacity(Some(disk.size_bytes() + 512));
    let paths = disk.paths().into_iter().filter(|path| path.starts_with("records/"));
    paths.for_each(|path| disk.remove(&path).unwrap());
    group.advance(RETRY_INTERVAL * 20);
    assert!(group.replica(B).table.damage_status().piece_counts[1] > 0);
    disk.set_capacity(None);
    until(&mut group, |it| it.replica(B).table.damage_status().piece_counts == [0; 3]);
    group.isolate(B);
    restart_all(&mut group);
    assert_intact(&mut group);
}
