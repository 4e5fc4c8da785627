//! Tests that data moved between etcd and kvraft keeps etcd's hash.

use std::{collections::BTreeMap, io::Read as _, ops::ControlFlow};

use bytes::Bytes;
use kvraft_backup::{
    BackupError, Digest, EtcdFile, Missing, NewCluster, Overrides, RestoreOptions, Restored,
    bolt::{Bolt, BoltWriter},
    export, missing_in_wal, restore, restore_with_overrides, stored_version, summarize_member,
    verify, verify_checksum,
};
use kvraft_base::{
    ClusterId, Disk, DiskFile, HardState, Index, LeaseId, MemberId, Members, Prng, Revision, Term,
};
use kvraft_fuzzing::mutated;
use kvraft_kv::{KeyValue, Versions};
use kvraft_raft::RoleName;
use kvraft_replica::Replica;
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, OpenError};
use sha2::{Digest as _, Sha256};

use crate::{append, crash, put_entry};

const ME: MemberId = MemberId(1);
/// The sample's hash according to `etcdctl endpoint hashkv` on etcd 3.7.
const ETCDS_HASH: u32 = 3_779_582_133;

pub(crate) fn file_of(bytes: &[u8]) -> Box<dyn DiskFile> {
    SimDisk::default().set_contents("file", bytes)
}

fn unpack(packed: &[u8]) -> Box<dyn DiskFile> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(packed).read_to_end(&mut bytes).expect("the sample is intact");
    file_of(&bytes)
}

fn sample() -> Box<dyn DiskFile> {
    unpack(include_bytes!("../../../../testdata/etcd-3.7/snapshot.db.gz"))
}

fn new_cluster() -> NewCluster {
    let members = Members::new([ME]).expect("one member");
    NewCluster { token: "test".into(), member: ME, members, directory: 1 }
}

fn restore_to(disk: &SimDisk, file: &dyn DiskFile) -> Result<Restored, BackupError> {
    restore_with(disk, file, RestoreOptions::default())
}

fn restore_with(
    disk: &SimDisk,
    file: &dyn DiskFile,
    options: RestoreOptions,
) -> Result<Restored, BackupError> {
    restore(disk, &EtcdFile::open(file)?, &new_cluster(), options, &mut |_| true)
}

fn run(disk: &dyn Disk, restored: &Restored) -> Replica {
    crate::run_server(disk, ME, restored.cluster).expect("the server starts")
}

#[test]
fn restored_etcd_snapshot_has_the_same_hash() {
    let disk = SimDisk::default();
    let file = sample();
    let restored = restore_to(&disk, &*file).expect("it is restored");
    assert_eq!((restored.revision, restored.compacted), (Revision(17), Revision(8)));
    assert_eq!((restored.record_count, restored.lease_count), (825, 2));
    assert_eq!((restored.user_count, restored.role_count), (2, 1));
    assert_eq!(verify(&disk, &restored).expect("the copy matches").hash, ETCDS_HASH);
    let replica = run(&disk, &restored);
    assert_eq!(replica.node.raft().status().role, RoleName::Leader);
    let kv = replica.machine.kv();
    assert_eq!((kv.revision(), kv.leases().count()), (Revision(17), 2));
}

#[test]
fn export_and_restore_round_trip() {
    let first = SimDisk::default();
    let second = SimDisk::default();
    let file = file_of(&[]);
    let restored = restore_to(&first, &*sample()).expect("restored");
    let done =
        export(&first, ("http", "http"), &*file, &mut |_| true).expect("the export succeeds");
    assert_eq!((done.hash.hash, done.uncommitted), (ETCDS_HASH, 0));
    let again = restore_to(&second, &*file).expect("restored");
    assert_eq!(again, restored, "the cluster id is derived from the contents");
    assert_eq!(verify(&second, &again).expect("the copy matches").hash, ETCDS_HASH);
    // Users and roles are also byte-identical to etcd's.
    let mut ours = read_buckets(&*file, usize::MAX);
    let mut etcds = read_buckets(&*sample(), usize::MAX);
    for buckets in [&mut ours, &mut etcds] {
        buckets.retain(|name, _| !["key", "meta"].contains(name));
        // etcd writes this key only if authentication has been enabled.
        buckets.entry("auth").or_default().remove(&b"authEnabled"[..]);
    }
    assert_eq!(ours, etcds);
}

#[test]
fn compaction_at_revision_zero_is_exported() {
    let row = [&[0; 8][..], b"_", &[0; 8]].concat();
    let names = ["scheduledCompactRev", "finishedCompactRev"];
    let meta = names.map(|name| (name.into(), row.clone())).into();
    let disk = SimDisk::default();
    let file = write_buckets(&[("key", [].into()), ("meta", meta)].into());
    assert_eq!(restore_to(&disk, &*file).expect("restored").compacted, Revision(0));
    let copy = file_of(&[]);
    export(&disk, ("http", "http"), &*copy, &mut |_| true).expect("the export succeeds");
    assert_eq!(restore_to(&SimDisk::default(), &*copy).expect("restored").compacted, Revision(0));
}

/// With authentication on, a restore and an export still read everything.
#[test]
fn authentication_stays_on() {
    // A name, a password and a role.
    let root = b"\x0a\x04root\x12\x04hash\x1a\x04root".to_vec();
    let auth = ("auth", [(b"authEnabled".to_vec(), vec![1])].into());
    let users = ("authUsers", [(b"root".to_vec(), root)].into());
    let disk = SimDisk::default();
    let file = write_buckets(&[auth, users, ("key", [].into())].into());
    let restored = restore_to(&disk, &*file).expect("restored");
    verify(&disk, &restored).expect("the copy matches");
    assert!(run(&disk, &restored).machine.kv().auth_status().enabled);
    let copy = file_of(&[]);
    export(&disk, ("http", "http"), &*copy, &mut |_| true).expect("the export succeeds");
    assert!(EtcdFile::open(&*copy).expect("it can be read").has_auth);
}

/// Revisions that clients have seen are not reused, and all history counts as compacted.
#[test]
fn revision_bump_marks_history_as_compacted() {
    for mark_compacted in [true, false] {
        let disk = SimDisk::default();
        let options = RestoreOptions { bump_revision: 1000, mark_compacted };
        let restored = restore_with(&disk, &*sample(), options).expect("restored");
        assert_eq!((restored.revision, restored.compacted), (Revision(1017), Revision(1017)));
        verify(&disk, &restored).expect("the copy matches");
        let replica = run(&disk, &restored);
        assert_eq!(replica.machine.kv().compacted(), Revision(1017));
    }
    let options = RestoreOptions { bump_revision: u64::MAX, mark_compacted: true };
    let error =
        restore_with(&SimDisk::default(), &*sample(), options).expect_err("the revision overflows");
    assert!(matches!(error, BackupError::NoRoom { .. }), "{error}");
}

pub(crate) fn restore_at(
    disk: &SimDisk,
    file: &dyn DiskFile,
    start: Option<i64>,
    hold: Option<u32>,
) -> Result<Restored, BackupError> {
    let options = RestoreOptions::default();
    let mut overrides = Overrides::default();
    overrides.start_revision = start.map(Revision);
    overrides.version_hold = hold;
    let file = EtcdFile::open(file)?;
    restore_with_overrides(disk, &file, &new_cluster(), options, overrides, &mut |_| true)
}

#[test]
fn start_revision_must_exceed_that_of_the_backup() {
    let file = sample();
    let start_at = |start| restore_at(&SimDisk::default(), &*file, Some(start), None);
    for start in [18, 1 << 52] {
        let restored = start_at(start).expect("restored");
        assert_eq!((restored.revision.0, restored.compacted.0), (start, start));
    }
    for start in [i64::MIN, 17] {
        assert!(matches!(start_at(start), Err(BackupError::StartTooLow { .. })));
    }
    assert!(matches!(start_at(i64::MAX), Err(BackupError::NoRoom { .. })));
}

#[test]
fn held_restore_has_the_version_and_formats_of_the_hold() {
    // These keys are long enough for an index on disk.
    let file = crate::single_pass::database_of(30_000, &vec![Vec::new(); 148]);
    let newest = Versions::OF_BUILD.newest;
    let mut clusters = Vec::new();
    for (hold, version) in [(4, 5), (7, 7), (8, 8), (newest + 1, newest)] {
        let disk = SimDisk::default();
        let restored = restore_at(&disk, &*file, None, Some(hold)).expect("restored");
        verify(&disk, &restored).expect("the copy matches");
        assert_eq!(stored_version(&disk).expect("it can be read"), version);
        assert_eq!(disk.paths().iter().any(|it| it.starts_with("records/")), version >= 8);
        assert_eq!(run(&disk, &restored).machine.kv().is_index_on_disk(), version >= 8);
        assert!(!clusters.contains(&restored.cluster), "different versions must not mix");
        clusters.push(restored.cluster);
    }
}

/// A crash leaves either a complete directory or one on which no server starts.
#[test]
fn restore_is_atomic_under_power_loss() {
    let mut prng = Prng::new(3);
    let mut refused = 0;
    for change in 1.. {
        let disk = SimDisk::default();
        disk.set_crash_point(change);
        let done = restore_to(&disk, &*sample());
        let power_lost = disk.has_lost_power();
        let disk = crash(&disk, &mut prng);
        if kvraft_store::is_formatted(&disk).expect("the disk works") {
            let whole = restore_to(&SimDisk::default(), &*sample());
            let hash = verify(&disk, &whole.expect("restored")).expect("the directory is complete");
            assert_eq!(hash.hash, ETCDS_HASH, "change {change}");
        } else {
            assert!(done.is_err(), "a completed operation must be durable");
            // A server started on a partially restored directory must not initialize an empty
            // store.
            let has_begun = disk.list("").expect("the disk works").contains(&"table.new".into());
            let NewCluster { member, members, directory, .. } = new_cluster();
            let empty = Identity { cluster: ClusterId(7), member, members, directory };
            let formatted = kvraft_store::format(&disk, &empty);
            assert!(formatted.is_err() || !has_begun, "change {change}");
            refused += u32::from(matches!(formatted, Err(OpenError::Unfinished { .. })));
        }
        if !power_lost {
            break;
        }
    }
    assert!(refused > 10, "{refused} were refused");
}

#[test]
fn export_includes_unapplied_log_entries() {
    let disk = SimDisk::default();
    let members = Members::new([ME, MemberId(2)]).expect("two members");
    let identity = Identity { cluster: ClusterId(7), member: ME, members, directory: 1 };
    kvraft_store::format(&disk, &identity).expect("the disk is new");
    let hard_state = HardState { term: Term(1), vote: None, commit: Index(7) };
    let entries = (1..=9).map(|index| put_entry(1, index)).collect();
    append(&disk, 1, hard_state, entries);
    let file = file_of(&[]);
    let done = export(&disk, ("http", "http"), &*file, &mut |_| true).expect("the export succeeds");
    assert_eq!((done.hash.revision, done.uncommitted), (Revision(10), 2));
    let restored = restore_to(&SimDisk::default(), &*file).expect("restored");
    assert_eq!((restored.revision, restored.record_count), (Revision(10), 9));
}

/// etcd keeps a key whose lease is gone. A restore keeps it too, and recreates the lease.
#[test]
fn key_with_a_missing_lease_is_kept() {
    let mut rows = BTreeMap::new();
    for (revision, key, lease) in [(2, "a", 7), (3, "b", 8), (4, "b", 0)] {
        let row_key = [&i64::to_be_bytes(revision)[..], b"_", &[0; 8]].concat();
        let create_revision = Revision(revision.min(3));
        let mod_revision = Revision(revision);
        let key = Bytes::from(key);
        let value = Bytes::new();
        let version = revision - create_revision.0 + 1;
        let lease = LeaseId(lease);
        let row = KeyValue { key, create_revision, mod_revision, version, value, lease }.encode();
        rows.insert(row_key, row.to_vec());
    }
    let disk = SimDisk::default();
    let file = write_buckets(&[("key", rows)].into());
    let restored = restore_to(&disk, &*file).expect("restored");
    assert_eq!((restored.lease_count, restored.lost_lease_count), (1, 1));
    verify(&disk, &restored).expect("it can be loaded");
}

/// After etcd is killed, its WAL can hold requests that are not in its database.
#[test]
fn requests_only_in_the_wal_are_detected() {
    let log = || vec![unpack(include_bytes!("../../../../testdata/etcd-3.7/log.wal.gz"))];
    let file = sample();
    let whole = EtcdFile::open(&*file).expect("the sample can be read").consistent_index;
    assert_eq!(missing_in_wal(&log(), whole).expect("the disk works"), None);
    let missing = missing_in_wal(&log(), whole - 5).expect("the disk works");
    assert_eq!(missing, Some(Missing { count: 5, last: whole }));
    let garbage = file_of(&[0xff; 5000]);
    assert!(matches!(missing_in_wal(&[garbage], 0), Err(BackupError::Wal(_))));
}

type Buckets = BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Reads up to `row_count_max` rows of each bucket that a restore uses.
fn read_buckets(file: &dyn DiskFile, row_count_max: usize) -> Buckets {
    let bolt = Bolt::open(file).expect("the file is valid");
    let mut buckets = Buckets::new();
    for name in ["auth", "authRoles", "authUsers", "key", "lease", "meta"] {
        let rows = buckets.entry(name).or_default();
        let scanned = bolt.scan(bolt.bucket(name).expect("the bucket exists"), &mut |key, row| {
            rows.insert(key.to_vec(), row.to_vec());
            if rows.len() < row_count_max {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        scanned.expect("the file is valid");
    }
    buckets
}

/// The sample without most of its keys.
fn small_sample() -> Buckets {
    read_buckets(&*sample(), 20)
}

pub(crate) fn write_buckets(buckets: &Buckets) -> Box<dyn DiskFile> {
    let file = file_of(&[]);
    let mut writer = BoltWriter::new(&*file);
    for (name, rows) in buckets {
        writer.bucket(name).expect("the disk works");
        rows.iter().for_each(|(key, row)| writer.put(key, row).expect("the disk works"));
    }
    writer.finish().expect("the disk works");
    file
}

#[test]
fn authentication_needs_root() {
    let mut buckets = small_sample();
    buckets.get_mut("auth").expect("the item exists").insert(b"authEnabled".to_vec(), vec![1]);
    let root = b"\x0a\x04root\x1a\x04root".to_vec();
    for (user, is_enough) in [("root", true), ("ruth", false)] {
        let users = [(user.as_bytes().to_vec(), root.clone())].into();
        buckets.insert("authUsers", users);
        let file = write_buckets(&buckets);
        let restored = restore_to(&SimDisk::default(), &*file);
        let is_refused = matches!(restored, Err(BackupError::NoRoot));
        assert!(restored.is_ok() == is_enough && is_refused != is_enough, "{user}: {restored:?}");
    }
}

/// `etcdutl snapshot restore --bump-revision` leaves an empty row at the revision that it has raised.
#[test]
fn snapshot_with_a_bumped_revision_is_restored() {
    let mut buckets = small_sample();
    for revision in [1_000, 2_000_i64] {
        let key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
        buckets.get_mut("key").expect("the item exists").insert(key, Vec::new());
    }
    let disk = SimDisk::default();
    let file = write_buckets(&buckets);
    let restored = restore_to(&disk, &*file).expect("restored");
    assert_eq!(restored.revision, Revision(2_000));
    verify(&disk, &restored).expect("the copy matches");
    assert_eq!(run(&disk, &restored).machine.kv().revision(), Revision(2_000));
}

/// A lease without keys affects no revision, but must still change the cluster id, because the
/// servers would serve different data.
#[test]
fn different_leases_give_a_different_cluster_id() {
    let mut buckets = small_sample();
    let cluster = |buckets: &Buckets| {
        let restored = restore_to(&SimDisk::default(), &*write_buckets(buckets));
        restored.expect("restored").cluster
    };
    let before = cluster(&buckets);
    assert_eq!(cluster(&buckets), before);
    // A lease id and a TTL.
    let key = 99_i64.to_be_bytes().to_vec();
    let row = vec![8, 99, 16, 60];
    buckets.get_mut("lease").expect("the item exists").insert(key, row);
    assert_ne!(cluster(&buckets), before);
}

/// A file with both a put and a tombstone at the same revision and sub-revision is rejected.
#[test]
fn duplicate_revision_is_rejected() {
    let mut buckets = small_sample();
    let records = buckets.get_mut("key").expect("the item exists");
    let (key, _) = records.first_key_value().expect("some");
    records.insert([key, &b"t"[..]].concat(), b"\x0a\x01b".to_vec());
    let restored = restore_to(&SimDisk::default(), &*write_buckets(&buckets));
    assert!(matches!(restored, Err(BackupError::Row { .. })), "{restored:?}");
}

/// A readable database with arbitrary rows is either rejected, or restored to a state that can be
/// served.
#[test]
fn mutated_rows_are_rejected_or_servable() {
    let whole = small_sample();
    let mut restored_count = 0;
    for seed in 0..200 {
        let mut prng = Prng::new(seed);
        let mut buckets = whole.clone();
        let names: Vec<_> = whole.keys().copied().collect();
        let rows = buckets.get_mut(prng.pick(&names).expect("some")).expect("the item exists");
        let keys: Vec<_> = rows.keys().cloned().collect();
        let key = prng.pick(&keys).expect("no bucket is empty");
        let row = rows.remove(key).expect("the item exists");
        let key = if prng.chance(1, 4) { mutated(key, &mut prng) } else { key.clone() };
        rows.insert(key, mutated(&row, &mut prng));
        rows.remove(&b""[..]);
        let disk = SimDisk::default();
        let file = write_buckets(&buckets);
        if let Ok(restored) = restore_to(&disk, &*file) {
            verify(&disk, &restored).expect("the restored state can be served");
            restored_count += 1;
        }
    }
    assert!(20 < restored_count && restored_count < 180, "{restored_count} were restored");
}

/// The first 20 kB of an etcd WAL, and the offsets at which its frames end.
fn wal_frames() -> (Vec<u8>, Vec<usize>) {
    let log = unpack(include_bytes!("../../../../testdata/etcd-3.7/log.wal.gz"));
    let mut ends = Vec::new();
    let mut end = 0;
    while end < 20_000 {
        let size = log.read_vec(end as u64, 4).expect("the sample is longer");
        let size = u32::from_le_bytes(size.try_into().expect("four bytes were read"));
        end += 8 + (size as usize).next_multiple_of(8);
        ends.push(end);
    }
    (log.read_vec(0, end).expect("the sample is longer"), ends)
}

/// The number of writes in a WAL and the index of the last, or `None` if it is reported as damaged.
fn writes_in(log: &[u8]) -> Option<(usize, u64)> {
    match missing_in_wal(&[file_of(log)], 0) {
        Ok(missing) => Some(missing.map_or((0, 0), |it| (it.count, it.last))),
        Err(BackupError::Wal(_)) => None,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn torn_wal_is_read_up_to_its_last_whole_frame() {
    let (log, ends) = wal_frames();
    for (&start, &end) in ends.iter().zip(&ends[1..]) {
        let [before, after] = [start, end].map(|end| writes_in(&log[..end]).expect("it is intact"));
        assert!(after == before || (after.0 == before.0 + 1 && after.1 > before.1), "{end}");
        // Up to 7 bytes at the end of a frame are padding.
        for torn in [start + 1, start.midpoint(end), end - 8] {
            assert_eq!(writes_in(&log[..torn]), Some(before), "{torn}");
        }
    }
    assert_eq!(writes_in(&log), Some((9, 13)), "3 puts, 2 lease grants and 4 transactions");
}

/// Damage that is followed by intact frames must not pass for the end of the WAL.
#[test]
fn flipped_bit_in_a_wal_hides_no_write() {
    let (log, ends) = wal_frames();
    let whole = writes_in(&log);
    for offset in (0..ends[ends.len() - 2]).step_by(19) {
        let mut damaged = log.clone();
        damaged[offset] ^= 1 << (offset / 8 % 8);
        assert!([None, whole].contains(&writes_in(&damaged)), "{offset}");
    }
}

/// Unless the damage is reported, no write before it is lost, and none is invented.
#[test]
fn mutated_wal_is_read_up_to_the_damage_or_rejected() {
    let (log, ends) = wal_frames();
    let prefixes: Vec<_> = ends.iter().map(|end| writes_in(&log[..*end])).collect();
    let mut read_count = 0;
    for seed in 0..1000 {
        let damaged = mutated(&log, &mut Prng::new(seed));
        let intact_bytes = log.iter().zip(&damaged).take_while(|(old, new)| old == new).count();
        let last_intact = ends.partition_point(|end| *end <= intact_bytes).saturating_sub(1);
        let writes = writes_in(&damaged);
        assert!(writes.is_none() || prefixes[last_intact..].contains(&writes), "seed {seed}");
        read_count += usize::from(writes.is_some());
    }
    assert!(10 < read_count && read_count < 500, "{read_count} were read");
}

pub(crate) fn bytes_of(file: &dyn DiskFile) -> Vec<u8> {
    let size = file.size().expect("the disk works");
    file.read_vec(0, usize::try_from(size).expect("it is small")).expect("the disk works")
}

#[test]
fn checksum_is_verified_wherever_the_file_ends() {
    let own = write_buckets(&small_sample());
    let size = own.size().expect("the disk works");
    let sum = Sha256::digest(bytes_of(&*own));
    own.write_at(size, &sum).expect("the disk works");
    for (whole, is_etcds) in [(bytes_of(&*own), false), (bytes_of(&*sample()), true)] {
        let check = |bytes: &[u8], size: usize| {
            let mut bytes = bytes.to_vec();
            bytes.resize(size, 0);
            verify_checksum(&*file_of(&bytes), |size| {
                let size = usize::try_from(size).expect("it is small");
                Ok(Sha256::digest(&bytes[..size]).into())
            })
        };
        let size = whole.len();
        let pages = whole.len().next_multiple_of(4096);
        let mut damaged = whole.clone();
        // Unused space in a meta page, which only the checksum covers.
        damaged[1000] ^= 1;
        for padded in [size, size + 1, size.next_multiple_of(512), pages, pages + 8192] {
            check(&whole, padded).expect("it is intact");
            assert!(matches!(check(&damaged, padded), Err(BackupError::WrongChecksum)), "{padded}");
        }
        for cut in [1, 31, 33] {
            assert!(check(&whole, size - cut).is_err(), "{cut}");
        }
        for raw_size in [size - 32, pages] {
            match check(&whole[..size - 32], raw_size).expect_err("it has no checksum") {
                BackupError::RawDatabase => assert!(is_etcds),
                error => assert!(!is_etcds && matches!(error, BackupError::NoChecksum)),
            }
        }
    }
}

/// An export does not store a lease's remaining time in etcd's `RemainingTTL` field, because etcd
/// would then limit every later keep-alive to that time.
#[test]
fn remaining_lease_time_is_kept_but_hidden_from_etcd() {
    let mut buckets = small_sample();
    // Lease 99 has 5 of 60 seconds left.
    let key = 99_i64.to_be_bytes();
    buckets.insert("lease", [(key.to_vec(), vec![8, 99, 16, 60, 24, 5])].into());
    buckets.insert("key", BTreeMap::new());
    let mut file = write_buckets(&buckets);
    for _ in 0..2 {
        let disk = SimDisk::default();
        restore_to(&disk, &*file).expect("restored");
        file = file_of(&[]);
        export(&disk, ("http", "http"), &*file, &mut |_| true).expect("the export succeeds");
        let bolt = Bolt::open(&*file).expect("it can be read");
        let row =
            bolt.last(bolt.bucket("lease").expect("the item exists")).expect("it can be read");
        assert_eq!(row, Some((key.to_vec(), vec![8, 99, 16, 60, 0xc0, 0x3e, 5])));
    }
}

/// A database with puts (`+`) and deletions (`-`) of one-letter keys at revisions 2 and up, where
/// `..` is a record that etcd has deleted. A compaction at revision 5 has at least begun.
fn database_of(history: &str, is_finished: bool) -> Box<dyn DiskFile> {
    let row = |(change, revision): (&str, u8)| {
        let [kind, key] = *change.as_bytes().first_chunk()?;
        let is_put = change.starts_with('+');
        let row = [0x0a, 1, key, 0x10, 2, 0x18, revision, 0x20, 1];
        let row_key = kvraft_kv::record_key(Revision(revision.into()), 0, !is_put).to_vec();
        (kind != b'.').then(|| (row_key, row[..if is_put { row.len() } else { 3 }].to_vec()))
    };
    let records = history.split(' ').zip(2..).filter_map(row).collect();
    let names = ["scheduledCompactRev", "finishedCompactRev"].into_iter();
    let compacted = |name: &str| (name.into(), [&5_u64.to_be_bytes()[..], b"_", &[0; 8]].concat());
    let meta = names.take(1 + usize::from(is_finished)).map(compacted).collect();
    write_buckets(&[("key", records), ("meta", meta)].into())
}

fn digest_of(history: &str, is_finished: bool) -> Digest {
    let file = database_of(history, is_finished);
    let file = EtcdFile::open(&*file).expect("the file is valid");
    file.digest(&mut |_| true).expect("the file is valid")
}

#[test]
fn hash_of_a_member_does_not_depend_on_the_progress_of_a_compaction() {
    let begun = digest_of("+a +a +b -b +a", false);
    for (history, is_finished) in
        [(".. +a +b -b +a", false), (".. +a .. -b +a", true), (".. +a .. .. +a", true)]
    {
        let digest = digest_of(history, is_finished);
        assert!(digest.hash == begun.hash && digest.checksum != begun.checksum, "{history}");
    }
    for history in [".. .. .. .. +a", ".. +a +b .. +a", ".. +a .. .. +b"] {
        assert_ne!(digest_of(history, true).hash, begun.hash, "{history}");
    }
}

#[test]
fn newer_database_continues_an_older_one_only_with_equal_records() {
    let begun = ("+a +a +b -b +a", false);
    let finished = (".. +a .. -b +a", true);
    for (older, newer, continues) in [
        (begun, (".. +a .. .. +a +c", true), true),
        (finished, ("+a +a +b -b +a +c", false), true),
        (finished, (".. +a .. .. +a", true), true),
        (finished, (".. +a .. -b +x +c", true), false),
        (finished, (".. +a .. -b .. +c", true), false),
        (finished, (".. .. .. -b +a +c", true), false),
        (finished, ("+x +a .. -b +a +c", true), false),
        (finished, (".. +a .. -b", true), false),
        (begun, (".. .. .. -b +a +c", true), false),
        (begun, (".. +a +b .. +a +c", true), false),
    ] {
        let files = [older, newer].map(|(history, is_finished)| database_of(history, is_finished));
        let [old, new] = files.each_ref().map(|it| EtcdFile::open(&**it).expect("it is valid"));
        assert_eq!(new.continues(&old, &mut |_| true).ok(), Some(continues), "{newer:?}");
    }
}

#[test]
fn hash_of_a_member_does_not_depend_on_its_minimum_lease_ttl() {
    let [short, long] = [2, 8].map(|ttl| {
        let lease = (7_u64.to_be_bytes().to_vec(), vec![0x08, 7, 0x10, ttl]);
        let file = write_buckets(&[("key", [].into()), ("lease", [lease].into())].into());
        EtcdFile::open(&*file).and_then(|it| it.digest(&mut |_| true)).expect("the file is valid")
    });
    assert!(short.hash == long.hash && short.checksum != long.checksum);
}

#[test]
fn wal_names_a_member_that_the_database_lists() {
    let wal = [unpack(include_bytes!("../../../../testdata/etcd-3.7/log.wal.gz"))];
    let file = sample();
    let file = EtcdFile::open(&*file).expect("the sample is intact");
    let summary = summarize_member(&file, &[], &wal, &mut |_| true).expect("the sample is intact");
    let members = &summary.members;
    let (_, member) = summary.ids.expect("a WAL begins with its ids");
    assert!(members.voters.contains(&member), "{members:?}");
    assert!(!members.infos[&member].peer_addresses[0].contains("://"));
    assert_eq!((summary.last_request, summary.is_restored), (0, false));
}
