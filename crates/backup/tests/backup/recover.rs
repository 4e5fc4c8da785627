//! Tests forcing a new cluster from one of three servers, on a simulated disk.

use kvraft_backup::{
    Raise, RecoverError, Survey, check_start_revision, export, finish_raise, force_new_cluster,
    raise_revision, schedule_raise, scheduled_raises, survey,
};
use kvraft_base::{
    ClusterId, Damage, Disk, Entry, EntryKind, HardState, Index, MemberId, MemberInfo, Members,
    Position, Prng, Revision, Term,
};
use kvraft_kv::{Answer, Kv, Query, RangeRequest, Versions};
use kvraft_raft::RoleName;
use kvraft_replica::{Now, OpenOptions};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, OpenError, Options};

use crate::{append, crash, put_entry, run_server};

const ME: MemberId = MemberId(2);
const OLD: ClusterId = ClusterId(7);
const NEW: ClusterId = ClusterId(8);

fn three() -> Members {
    let mut draft = Members::new([MemberId(1), ME, MemberId(3)]).expect("three members").draft();
    draft.id_max = MemberId(5);
    draft.infos.insert(ME, MemberInfo { name: "b".to_owned(), ..MemberInfo::default() });
    draft.finish().expect("a configuration")
}

/// The log: puts, an unfinished joint configuration, and one more put.
fn log() -> Vec<Entry> {
    let mut joint = three().draft();
    joint.voters_outgoing = joint.voters.clone();
    joint.voters = [ME, MemberId(3), MemberId(5)].into();
    let joint = joint.finish().expect("a configuration").encode();
    let mut log: Vec<Entry> = (1..=8).map(|index| put_entry(3, index)).collect();
    log.push(Entry::new(Term(3), Index(9), EntryKind::Config, joint));
    log.push(put_entry(3, 10));
    log
}

/// The directory of a server that was a follower in term 4 and knows of five committed entries.
fn survivor() -> SimDisk {
    let disk = SimDisk::default();
    let identity = Identity { cluster: OLD, member: ME, members: three(), directory: 1 };
    kvraft_store::format(&disk, &identity).expect("the disk is new");
    let hard_state = HardState { term: Term(4), vote: Some(MemberId(1)), commit: Index(5) };
    append(&disk, 1, hard_state, log());
    disk
}

fn inspect(disk: &SimDisk) -> Survey {
    survey(disk, &Options::default()).expect("the directory can be opened")
}

/// The survivor becomes the sole leader, its whole log is committed, and no member id is reused.
#[test]
fn survivor_becomes_the_sole_leader() {
    let disk = survivor();
    let before = inspect(&disk);
    assert!(!before.is_alone() && before.is_whole());
    assert_eq!(before.members.voters_outgoing().len(), 3, "the last configuration is in force");
    assert_eq!((before.cluster, before.last), (OLD, Position::new(Term(3), Index(10))));

    let after = force_new_cluster(&disk, &Options::default(), NEW).expect("the disk works");
    assert!(after.is_alone());
    assert_eq!(inspect(&disk), Survey { notes: Vec::new(), ..after.clone() });
    assert_eq!((after.cluster, after.term), (NEW, Term(5)));
    assert_eq!(after.members.id_max(), MemberId(5));
    assert_eq!(after.members.info(ME).map(|info| info.name.as_str()), Some("b"));

    let replica = run_server(&disk, ME, NEW).expect("the server starts");
    let status = replica.node.raft().status();
    assert_eq!(status.role, RoleName::Leader);
    assert!(Term(5) < status.term && Index(11) < status.commit, "{status:?}");
    assert_eq!(replica.machine.kv().members(), Some(&after.members));
    assert_eq!(replica.machine.kv().revision().0, 10, "nine puts after revision 1");
}

/// A crash leaves either the old or the new cluster, and a retry completes the operation.
#[test]
fn conversion_is_atomic_under_power_loss() {
    let mut prng = Prng::new(17);
    let before = inspect(&survivor());
    for change in 1.. {
        let disk = survivor();
        disk.set_crash_point(change);
        let done = force_new_cluster(&disk, &Options::default(), NEW).is_ok();
        let power_lost = disk.has_lost_power();
        let disk = crash(&disk, &mut prng);
        let found = inspect(&disk);
        assert!(
            found.is_alone() || found == Survey { notes: found.notes.clone(), ..before.clone() }
        );
        assert!(found.is_alone() || !done, "a completed operation must be durable");
        if !found.is_alone() {
            force_new_cluster(&disk, &Options::default(), NEW).expect("the disk works");
        }
        assert_eq!(
            (inspect(&disk).cluster, inspect(&disk).is_alone()),
            (NEW, true),
            "change {change}"
        );
        if !power_lost {
            break;
        }
    }
}

#[test]
fn raising_the_revision_keeps_all_keys_at_every_crash_point() {
    let options = Options::default();
    let mut prng = Prng::new(18);
    assert!(check_start_revision(&survivor(), &options, Revision(10)).is_err());
    assert!(check_start_revision(&survivor(), &options, Revision(11)).is_ok());
    for change in 1.. {
        let disk = survivor();
        let forced = force_new_cluster(&disk, &options, NEW).expect("the disk works");
        disk.set_crash_point(change);
        let is_done = raise_revision(&disk, &options, Revision(500)).is_ok();
        let has_lost_power = disk.has_lost_power();
        let disk = crash(&disk, &mut prng);
        let start = Revision(if is_done { 500 } else { 501 });
        if !is_done {
            let interrupted = run_server(&disk.copy(), ME, NEW).expect("the server starts");
            assert_eq!(interrupted.machine.kv().stats().key_count, 9, "change {change}");
            raise_revision(&disk, &options, start).expect("the disk works");
        }
        // A new member must not derive its state from the old entries.
        let recovered = kvraft_store::open(&disk, &options, None).expect("it opens").recovered;
        assert_eq!(recovered.released, forced.last);

        let replica = run_server(&disk, ME, NEW).expect("the server starts");
        let kv = replica.machine.kv();
        assert_eq!((kv.revision(), kv.compacted(), kv.stats().key_count), (start, start, 9));
        assert_eq!(replica.node.raft().status().role, RoleName::Leader);
        if !has_lost_power {
            break;
        }
    }
}

/// A server starts after the crash, without another attempt at the recovery.
#[test]
fn new_cluster_never_serves_the_old_revision_after_a_crash() {
    let options = Options::default();
    let mut prng = Prng::new(19);
    let recover = |disk: &SimDisk| {
        schedule_raise(disk, Some(Raise { cluster: NEW, start: Revision(500) })).ok()?;
        force_new_cluster(disk, &options, NEW).ok()?;
        finish_raise(disk, &options).ok()
    };
    let before = inspect(&survivor());
    for change in 1.. {
        let disk = survivor();
        disk.set_crash_point(change);
        let is_done = recover(&disk).is_some();
        let has_lost_power = disk.has_lost_power();
        let disk = crash(&disk, &mut prng);
        let raised = finish_raise(&disk, &options).expect("the disk works");
        assert_eq!(scheduled_raises(&disk).expect("the disk works"), []);
        let found = inspect(&disk);
        if found.cluster == OLD {
            assert!(!is_done && raised.is_none(), "change {change}");
            assert_eq!(found, Survey { notes: found.notes.clone(), ..before.clone() });
        } else {
            let replica = run_server(&disk, ME, NEW).expect("the server starts");
            let kv = replica.machine.kv();
            let state = (kv.revision().0, kv.compacted().0, kv.stats().key_count);
            assert_eq!(state, (500, 500, 9), "change {change}");
        }
        if !has_lost_power {
            break;
        }
    }
}

/// The survivor, with this many entries in its table.
fn checkpointed_survivor(entry_count: usize) -> SimDisk {
    let disk = survivor();
    let mut opened = kvraft_store::open(&disk, &Options::default(), None).expect("it opens");
    let table = opened.table.reader().view().expect("it is readable");
    let mut kv = Kv::load(&table, Versions::OF_BUILD).expect("it is empty");
    for entry in &opened.recovered.tail[..entry_count] {
        kv.apply(&table, entry).expect("a put applies");
    }
    let pending = kv.pending_checkpoint(usize::MAX).expect("entries were applied");
    let committed = opened.table.commit_with(&pending.without_records(), || pending.records());
    committed.expect("the disk works");
    disk
}

/// Flips a bit of the table: in a record, or in any other byte that is not zero.
fn damage_table(disk: &SimDisk, prng: &mut Prng) {
    let contents = disk.contents("table");
    let is_in_record = prng.chance(1, 2);
    let is_target = |offset: &usize| match is_in_record {
        true => contents[*offset..].starts_with(b"\n\x02k"),
        false => contents[*offset] != 0,
    };
    let offsets: Vec<_> = (0..contents.len()).filter(is_target).collect();
    let offset = *prng.pick(&offsets).expect("the table has records") as u64;
    assert!(disk.damage("table", offset + prng.below(4), 1 << prng.below(8)));
}

/// The keys that a new process reads from the disk.
fn stored_keys(disk: &SimDisk) -> Vec<String> {
    let opened = kvraft_store::open(disk, &Options::default(), None).expect("it opens");
    let table = opened.table.reader().view().expect("it is readable");
    let kv = Kv::load(&table, Versions::OF_BUILD).expect("the table is intact");
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let answer = kv.query(&table, &Query::Range(all)).expect("the records are intact");
    let Ok(Answer::Range(range)) = answer else { panic!("{answer:?}") };
    range.kvs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

#[test]
fn recovery_keeps_all_keys_of_a_whole_log_despite_damage_and_power_loss() {
    let options = Options::default();
    let recover = |disk: &SimDisk, start| {
        if !survey(disk, &options).is_ok_and(|found| found.is_alone()) {
            force_new_cluster(disk, &options, NEW).map_err(|error| error.to_string())?;
        }
        raise_revision(disk, &options, Revision(start)).map_err(|error| error.to_string())
    };
    for seed in 0..40 {
        let mut prng = Prng::new(seed);
        let disk = checkpointed_survivor(prng.one_of(&[1, 3, 5]));
        damage_table(&disk, &mut prng);
        disk.set_crash_point(prng.between(1, 150));
        let first_attempt = recover(&disk, 500);
        let disk = crash(&disk, &mut prng);
        disk.clear_crash_point();
        if first_attempt.is_err() && recover(&disk, 501).is_err() {
            // A table that cannot be opened is refused. A server's start replaces it.
            let cluster = kvraft_store::read_identity(&disk).expect("it is intact").cluster;
            let started =
                kvraft_replica::open(&disk, OpenOptions::new(ME, cluster), Now::default());
            drop(started.expect("the log replaces the table"));
            assert_eq!(recover(&disk, 502), Ok(()), "seed {seed}");
        }
        let expected = ["k1", "k10", "k2", "k3", "k4", "k5", "k6", "k7", "k8"];
        assert_eq!(stored_keys(&disk), expected, "seed {seed}");
    }
}

#[test]
fn whole_log_replaces_a_damaged_record_before_it_is_shortened() {
    let options = Options::default();
    let disk = checkpointed_survivor(5);
    // The record of `k3` begins with its key, as a protobuf field.
    let offset = disk.contents("table").windows(4).position(|bytes| bytes == b"\n\x02k3");
    assert!(disk.damage("table", offset.expect("the table has the record") as u64, 1));

    force_new_cluster(&disk, &options, NEW).expect("the disk works");
    raise_revision(&disk, &options, Revision(500)).expect("the disk works");
    let opened = kvraft_store::open(&disk, &options, None).expect("it opens");
    opened.table.verify_all().expect("the table was rebuilt");
    drop(opened);
    let replica = run_server(&disk, ME, NEW).expect("the server starts");
    assert_eq!(replica.machine.kv().stats().key_count, 9);
}

/// Lost entries are detected, and the server still leads with the truncated log.
#[test]
fn survivor_with_lost_entries_still_leads() {
    let disk = survivor();
    let hard_state = HardState { term: Term(4), vote: Some(MemberId(1)), commit: Index(10) };
    append(&disk, 2, hard_state, Vec::new());
    assert!(disk.damage("journal/0000000000000001.seg", 700, 1), "the byte is there");
    let before = inspect(&disk);
    assert!(!before.is_whole(), "{before:?}");
    let after = force_new_cluster(&disk, &Options::default(), NEW).expect("the disk works");
    assert!(after.is_whole() && inspect(&disk).is_whole(), "{after:?}");
    let replica = run_server(&disk, ME, NEW).expect("the server starts");
    assert_eq!(replica.node.raft().status().role, RoleName::Leader);
}

/// A server whose journal was truncated may have lost a vote and acknowledged entries. Inspecting
/// or exporting it does not make it startable again; only forcing a new cluster does.
#[test]
fn truncated_journal_stays_unstartable_after_inspection() {
    let disk = survivor();
    // Truncate the journal within its only batch. Recovery must report the loss instead of
    // discarding that batch.
    let segment = disk.open("journal/0000000000000001.seg").expect("the item exists");
    segment.set_len(1024).expect("the disk works");
    let refused = || kvraft_store::open(&disk, &Options::default(), None).map(drop);
    for _ in 0..2 {
        assert!(matches!(refused(), Err(OpenError::HardStateLost { .. })), "{:?}", refused());
        let found = inspect(&disk);
        assert!(found.has_lost_end && !found.is_whole(), "it does not count as a voter: {found:?}");
        let copy = disk.create("copy").expect("the disk works");
        let done =
            export(&disk, ("http", "http"), &*copy, &mut |_| true).expect("the export succeeds");
        assert!(!done.is_whole);
    }
    let after = force_new_cluster(&disk, &Options::default(), NEW).expect("the disk works");
    assert!(after.is_whole() && inspect(&disk).is_whole(), "{after:?}");
    let replica = run_server(&disk, ME, NEW).expect("the server starts");
    assert_eq!(replica.node.raft().status().role, RoleName::Leader);
}

/// Corruption seen once may have been a transient read error. The data can be exported, but cannot
/// seed a new cluster.
#[test]
fn table_marked_as_damaged_can_be_exported() {
    let disk = survivor();
    let opened = kvraft_store::open(&disk, &Options::default(), None).expect("it opens");
    let gone = Damage::Lost { what: "revision 7".into(), detail: "not in the table".into() };
    opened.table.reader().mark_damaged(&gone);
    drop(opened);
    let copy = disk.create("copy").expect("the disk works");
    let done = export(&disk, ("http", "http"), &*copy, &mut |_| true).expect("the export succeeds");
    assert!(done.table_damage.is_some_and(|damage| damage.contains("revision 7")));
    assert!(survey(&disk, &Options::default()).is_err());
}

#[test]
fn unreadable_end_of_the_journal_needs_peers_or_a_new_cluster() {
    let disk = survivor();
    assert!(disk.break_sector("journal/0000000000000001.seg", 512));
    let status = run_server(&disk, ME, OLD).expect("the server starts").node.status();
    assert!(status.log_incomplete && status.role == RoleName::Follower, "{status:?}");
    assert!(!inspect(&disk).is_whole());
    force_new_cluster(&disk, &Options::default(), NEW).expect("the rest is readable");
    run_server(&disk, ME, NEW).expect("the server starts");
}

#[test]
fn absurd_terms_are_refused() {
    let disk = survivor();
    let hard_state = HardState { term: Term(u64::MAX), vote: None, commit: Index(5) };
    append(&disk, 2, hard_state, Vec::new());
    let error = force_new_cluster(&disk, &Options::default(), NEW).expect_err("no term is left");
    assert!(matches!(error, RecoverError::NoRoom { .. }), "{error}");
}
