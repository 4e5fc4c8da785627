//! Tests that a salvage saves the writes in the log even if the table is damaged.

use kvraft_backup::{EtcdFile, SalvageReport, salvage};
use kvraft_base::{
    ClientId, ClusterId, Disk as _, Entry, EntryKind, HardState, Index, LeaseId, MemberId, Members,
    MemoryTable, OpId, Revision, SessionOp, TableOp, Term,
};
use kvraft_kv::{
    Command, Compare, CompareTarget, DeleteRangeRequest, Kv, Origin, PutRequest, Request,
    RequestOp, TxnRequest, Versions,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, RestoreWriter};

use crate::{append, etcd::restore_at};

/// The row that contains this number is damaged.
const MARK: u32 = 77_777_777;
const LEASE: LeaseId = LeaseId(1);

fn command(request: Request) -> Command {
    Command::new(Origin::default(), 1, request)
}

fn put(key: &'static str, lease: LeaseId) -> Request {
    Request::Put(PutRequest { key: key.into(), lease, ..PutRequest::default() })
}

/// Creates a directory whose table has applied `checkpointed` from index 2 on, and whose log holds
/// only `logged`.
fn create_directory(checkpointed: Vec<Request>, logged: Vec<Command>) -> SimDisk {
    let entry = |(command, index): (Command, u64)| {
        Entry::new(Term(1), Index(index), EntryKind::Command, command.encode())
    };
    let raise = Request::RaiseVersion { version: Versions::OF_BUILD.newest };
    let mut kv = Kv::new();
    let mut table = MemoryTable::default();
    for entry in [raise].into_iter().chain(checkpointed).map(command).zip(1..).map(entry) {
        kv.apply(&table, &entry).expect("the table is intact");
    }
    table.commit(kv.pending_checkpoint(usize::MAX).expect("entries were applied").checkpoint());

    let disk = SimDisk::default();
    let mut writer = RestoreWriter::begin(&disk).expect("the disk is new");
    for ((table, key), value) in table.0 {
        writer.add(TableOp::Put { table, key, value }).expect("the disk works");
    }
    let members = Members::new([MemberId(1)]).expect("one member");
    let identity = Identity { cluster: ClusterId(7), member: MemberId(1), members, directory: 1 };
    writer.finish(&identity, kv.applied()).expect("the disk works");
    let commit = kv.applied().index;
    let entries = logged.into_iter().zip(commit.0 + 1..).map(entry).collect();
    append(&disk, 1, HardState { term: Term(1), vote: None, commit }, entries);
    disk
}

fn damage_marked_row(disk: &SimDisk) {
    let mut is_damaged = false;
    for path in disk.paths() {
        for (offset, bytes) in disk.contents(&path).windows(size_of_val(&MARK)).enumerate() {
            if bytes == MARK.to_le_bytes() {
                is_damaged |= disk.damage(&path, offset as u64, 1);
            }
        }
    }
    assert!(is_damaged, "no row has the mark");
}

/// Returns the key of each salvaged record, and checks that the backup can be restored.
fn salvage_keys(disk: &SimDisk) -> (Vec<String>, SalvageReport) {
    let file = SimDisk::default().create("backup").expect("the disk is new");
    let report = salvage(disk, ("http", "http"), &*file, &mut |_| true).expect("it is readable");
    restore_at(&SimDisk::default(), &*file, None, None).expect("the backup is valid");
    let mut keys = Vec::new();
    let read = EtcdFile::open(&*file).expect("the backup is valid").records(&mut |record, _| {
        keys.push(record.key.escape_ascii().to_string());
        Ok(())
    });
    read.expect("the backup is valid");
    (keys, report)
}

fn has_problem(report: &SalvageReport, text: &str) -> bool {
    report.problems.iter().any(|problem| problem.contains(text))
}

fn keys_to_check(report: &SalvageReport) -> Vec<&str> {
    let warnings = report.problems.iter().filter_map(|problem| problem.strip_prefix("check "));
    warnings.filter_map(|warning| warning.split(':').next()).collect()
}

/// Attaches the key "old" to a lease, and detaches it with a marked put.
fn attach_and_detach() -> Vec<Request> {
    // The size gives the outdated value its own block, which stays intact.
    let large = vec![1; 100_000].into();
    let outdated =
        PutRequest { key: "old".into(), value: large, lease: LEASE, ..Default::default() };
    let value = MARK.to_le_bytes().to_vec().into();
    vec![
        Request::GrantLease { lease: LEASE, ttl_s: 60 },
        Request::Put(outdated),
        Request::Put(PutRequest { key: "old".into(), value, ..PutRequest::default() }),
    ]
}

#[test]
fn key_that_an_outdated_lease_deletes_is_reported() {
    let revoke = command(Request::RevokeLease { lease: LEASE });
    let disk = create_directory(attach_and_detach(), vec![revoke]);
    damage_marked_row(&disk);
    assert_eq!(keys_to_check(&salvage_keys(&disk).1), ["old"]);
}

/// The deletion of a lost key creates no revision, so the comparison of an intact key fails.
#[test]
fn keys_of_a_transaction_after_shifted_revisions_are_reported() {
    let value = MARK.to_le_bytes().to_vec().into();
    let lost = Request::Put(PutRequest { key: "lost".into(), value, ..PutRequest::default() });
    let delete = |key: &'static str, end: &'static str| DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    };
    let target = CompareTarget::Mod(Revision(4));
    let txn = TxnRequest {
        compare: vec![Compare { key: "intact".into(), target, ..Compare::default() }],
        success: vec![RequestOp::Put(PutRequest { key: "intact".into(), ..Default::default() })],
        failure: vec![RequestOp::DeleteRange(delete("x", "y"))],
    };
    let logged =
        [Request::DeleteRange(delete("lost", "")), put("intact", LeaseId::NONE), Request::Txn(txn)];
    let disk = create_directory(vec![lost], logged.map(command).into());
    assert!(salvage_keys(&disk).1.problems.is_empty());
    damage_marked_row(&disk);
    assert_eq!(keys_to_check(&salvage_keys(&disk).1), ["intact", "the keys from x to y"]);
}

#[test]
fn log_is_saved_if_an_outdated_value_has_a_revoked_lease() {
    let mut checkpointed = attach_and_detach();
    checkpointed.push(Request::RevokeLease { lease: LEASE });
    let update = PutRequest { key: "old".into(), ignore_lease: true, ..PutRequest::default() };
    let logged = [put("new", LeaseId::NONE), put("rejected", LEASE), Request::Put(update)];
    let disk = create_directory(checkpointed, logged.map(command).into());
    damage_marked_row(&disk);
    let (keys, report) = salvage_keys(&disk);
    assert_eq!(keys, ["old", "new", "old"], "{report:?}");
    assert_eq!(keys_to_check(&report), ["old", "rejected"]);
}

#[test]
fn put_with_a_lost_lease_is_saved() {
    let grant = Request::GrantLease { lease: LEASE, ttl_s: MARK.into() };
    let disk = create_directory(vec![grant], vec![command(put("new", LEASE))]);
    damage_marked_row(&disk);
    let (keys, report) = salvage_keys(&disk);
    assert_eq!(keys, ["new"], "{report:?}");
    assert!(has_problem(&report, "leases are missing"), "{report:?}");
}

#[test]
fn put_of_a_lost_session_is_saved_once() {
    let session = Some(SessionOp { client: ClientId(2), op: OpId(1), acked: OpId(0) });
    let retried = Command { session, ..command(put("new", LeaseId::NONE)) };
    let open = Request::OpenSession { ttl_ms: MARK.into() };
    let disk = create_directory(vec![open], vec![retried.clone(), retried]);
    damage_marked_row(&disk);
    let (keys, report) = salvage_keys(&disk);
    assert_eq!(keys, ["new"], "{report:?}");
    assert!(has_problem(&report, "sessions are missing"), "{report:?}");
}

#[test]
fn log_is_saved_up_to_an_entry_that_cannot_be_applied() {
    let raise = Request::RaiseVersion { version: Versions::OF_BUILD.newest + 1 };
    let logged = [put("before", LeaseId::NONE), raise, put("after", LeaseId::NONE)];
    let disk = create_directory(Vec::new(), logged.map(command).into());
    let (keys, report) = salvage_keys(&disk);
    assert_eq!(keys, ["before"], "{report:?}");
    assert!(has_problem(&report, "the last 2 log entries are left out"), "{report:?}");
}

/// A flipped bit in the list of tables can make one table point to the intact rows of another.
#[test]
fn backup_is_restorable_if_the_root_of_a_table_is_wrong() {
    let disk = create_directory(
        vec![Request::GrantLease { lease: LEASE, ttl_s: 60 }, put("old", LEASE)],
        vec![command(put("new", LEASE))],
    );
    let table = disk.contents("table");
    let mut damaged_count = 0;
    for start in (0..table.len()).filter(|at| table[*at..].starts_with(b"leases")) {
        // Page numbers are small, and follow a flag that is set.
        for offset in (start..start + 1024).filter(|at| table[at - 1] == 1) {
            for mask in [1, 2, 4, 8] {
                disk.damage("table", offset as u64, mask);
                let (_, report) = salvage_keys(&disk);
                assert!(!has_problem(&report, "entries are left out"), "{report:?}");
                damaged_count += u32::from(has_problem(&report, "the list of tables is damaged"));
                disk.damage("table", offset as u64, mask);
            }
        }
    }
    assert!(damaged_count > 0);
}
