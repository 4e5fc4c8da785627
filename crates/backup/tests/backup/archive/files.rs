//! Folders with damaged, truncated, missing, expired and legacy files.

use kvraft_backup::{
    BackupError,
    archive::{Accuracy, Archive, ArchiveError, ArchiveWriter, base_name},
};
use kvraft_base::{Disk, LeaseId, Prng, Revision, Writer, checksum_seeded};
use kvraft_kv::{CompactRequest, Request};
use kvraft_simdisk::SimDisk;

use super::cluster::{Backup, Cluster, State, enable_auth, put, restore_state};

/// A backup with a base at revision 1, and changes up to revision 40 in several files.
fn sample() -> (Cluster, SimDisk, Backup) {
    let mut cluster = Cluster::new();
    let folder = SimDisk::default();
    let mut backup = Backup::open(&mut cluster, &folder).unwrap();
    cluster.save_base(&folder).unwrap();
    for _ in 2..=40 {
        cluster.apply(put("key", 0));
        backup.catch_up(&mut cluster);
    }
    (cluster, folder, backup)
}

fn logs(folder: &SimDisk) -> Vec<String> {
    folder.list("").unwrap().into_iter().filter(|name| name.starts_with("changes-")).collect()
}

fn restored(folder: &SimDisk, revision: Option<i64>) -> Result<State, BackupError> {
    restore_state(folder, &Archive::open(folder)?.choose(revision.map(Revision))?)
}

fn refusal(folder: &SimDisk, revision: Option<i64>) -> String {
    restored(folder, revision).unwrap_err().to_string()
}

#[test]
fn key_is_not_saved_before_the_authentication_that_protects_it() {
    let (mut cluster, folder, mut backup) = sample();
    enable_auth(&mut cluster);
    cluster.apply(put("secret", 0));
    assert!(backup.watch(&cluster, 1));
    backup.write().unwrap();
    assert_eq!(restored(&folder, None).unwrap().revision, Revision(40));
    backup.catch_up(&mut cluster);
    assert_eq!(&restored(&folder, None).unwrap(), cluster.state_at(cluster.now_ms));
    for name in logs(&folder) {
        let bytes = folder.contents(&name);
        assert!(!String::from_utf8_lossy(&bytes).contains("signing secret"));
    }
}

#[test]
fn time_within_a_short_stop_is_refused_if_the_state_changed() {
    let (mut cluster, folder, _) = sample();
    let stopped_ms = cluster.now_ms;
    enable_auth(&mut cluster);
    let enabled_ms = cluster.now_ms;
    Backup::open(&mut cluster, &folder).unwrap().catch_up(&mut cluster);
    let archive = Archive::open(&folder).unwrap();
    let error = archive.choose_at(enabled_ms).unwrap_err().to_string();
    assert!(error.contains("was not running"), "{error}");
    for wall_ms in [stopped_ms, cluster.now_ms] {
        let chosen = archive.choose_at(wall_ms).unwrap();
        assert_eq!(&restore_state(&folder, &chosen).unwrap(), cluster.state_at(wall_ms));
    }
}

#[test]
fn time_after_the_last_poll_is_refused() {
    let (mut cluster, folder, mut backup) = sample();
    let choose =
        |wall_ms| Archive::open(&folder).unwrap().choose_at(wall_ms).map(|it| it.revision());
    // An idle cluster's poll gets no mark of its own until the backup stops.
    backup.catch_up(&mut cluster);
    assert!(choose(cluster.now_ms).is_err());
    backup.sequencer.mark_latest_poll();
    backup.write().unwrap();
    assert_eq!(choose(cluster.now_ms).unwrap(), Revision(40));
    let error = choose(cluster.now_ms + 1).unwrap_err().to_string();
    assert!(error.contains("after the end"), "{error}");

    cluster.now_ms += 60_000;
    Backup::open(&mut cluster, &folder).unwrap().catch_up(&mut cluster);
    assert_eq!(choose(cluster.now_ms - 30_000).unwrap(), Revision(40), "nothing has changed");
}

#[test]
fn everything_that_has_arrived_shares_one_batch() {
    let (mut cluster, _, mut backup) = sample();
    for lease in 1..=100 {
        cluster.apply(Request::GrantLease { lease: LeaseId(lease), ttl_s: 5 });
        cluster.apply(put("key", lease));
        assert!(backup.watch(&cluster, 1));
    }
    backup.poll(&mut cluster);
    backup.write().unwrap();
    assert_eq!(backup.writer.place().revision, Revision(140));
}

#[test]
fn truncation_at_any_length_is_refused() {
    let (cluster, folder, _) = sample();
    for name in logs(&folder).iter().rev().take(2) {
        let file = folder.open(name).unwrap();
        let whole = folder.contents(name);
        for size in (0..whole.len() as u64).rev() {
            file.set_len(size).unwrap();
            let archive = Archive::open(&folder).unwrap();
            let error = archive.choose(None).expect_err("it is truncated").to_string();
            assert!(error.contains(&format!("{name} is truncated")), "{size}: {error}");
            assert!(archive.choose_at(cluster.now_ms).is_err(), "{size}");
        }
        file.write_at(0, &whole).unwrap();
    }
}

#[test]
fn resumed_backup_fetches_truncated_changes_again() {
    let (mut cluster, folder, _) = sample();
    let file = folder.open(logs(&folder).last().unwrap()).unwrap();
    file.set_len(file.size().unwrap() - 30).unwrap();
    Backup::open(&mut cluster, &folder).unwrap().catch_up(&mut cluster);
    assert_eq!(&restored(&folder, None).unwrap(), cluster.state_at(cluster.now_ms));
}

/// A resumed backup would otherwise cut off the rest of the file.
#[test]
fn failed_read_is_not_taken_for_the_end_of_the_changes() {
    let (_, folder, _) = sample();
    for read_count in 1.. {
        let copy = folder.copy();
        copy.arm_read_failure(read_count);
        let chosen = Archive::open(&copy).unwrap().choose(None).map(drop);
        let outcome = chosen.and_then(|()| ArchiveWriter::resume(&copy));
        assert!(logs(&folder).iter().all(|name| copy.peek_size(name) == folder.peek_size(name)));
        assert_eq!(outcome.is_err(), copy.take_read_failure(), "read {read_count}");
        if outcome.is_ok() {
            break;
        }
    }
}

#[test]
fn missing_changes_files_are_refused() {
    let (cluster, folder, _) = sample();
    for name in logs(&folder).iter().rev() {
        folder.remove(name).unwrap();
        assert!(refusal(&folder, None).contains("missing"));
        let archive = Archive::open(&folder).unwrap();
        assert!(archive.choose_at(0).is_err() && archive.choose_at(cluster.now_ms).is_err());
    }
    assert_eq!(restored(&folder, Some(1)).unwrap().revision, Revision(1));
}

#[test]
fn changed_byte_is_reported_and_earlier_revisions_stay_restorable() {
    let (_, folder, _) = sample();
    let mut prng = Prng::new(6);
    let logs = logs(&folder);
    for name in [&logs[1], &logs[logs.len() - 1]] {
        let file = folder.open(name).unwrap();
        // The rest of the header's sector is padding.
        for at in (0..21).chain((0..100).map(|_| prng.between(512, file.size().unwrap() - 1))) {
            let byte = file.read_vec(at, 1).unwrap()[0];
            file.write_at(at, &[byte ^ 4]).unwrap();
            let archive = Archive::open(&folder).unwrap();
            let (BackupError::Archive(ArchiveError::Damaged { reached, broken })
            | BackupError::Archive(ArchiveError::Missing {
                reached, broken: Some(broken), ..
            })) = archive.choose(None).expect_err("it is damaged")
            else {
                panic!("byte {at} of {name} is not reported");
            };
            assert!(&broken.file == name && broken.at <= at, "{broken}, and not {at}");
            assert_eq!(archive.choose(Some(reached)).unwrap().revision(), reached);
            file.write_at(at, &[byte]).unwrap();
        }
    }
}

#[test]
fn states_before_the_first_base_are_refused_after_expiry() {
    let (mut cluster, folder, mut backup) = sample();
    cluster.save_base(&folder).unwrap();
    cluster.apply(put("later", 0));
    backup.catch_up(&mut cluster);
    let count = logs(&folder).len();
    let mut archive = Archive::open(&folder).unwrap();
    archive.remove_before(Revision(40)).unwrap();
    assert!(archive.bases() == [Revision(40)] && logs(&folder).len() < count);
    assert_eq!(&restored(&folder, None).unwrap(), cluster.state_at(cluster.now_ms));
    assert!(refusal(&folder, Some(39)).contains("begins with revision 40"));
    for (began_ms, _) in cluster.history.iter().filter(|(_, state)| state.revision.0 < 40) {
        assert!(archive.choose_at(began_ms + 5).is_err());
    }
}

/// Time marks fill a file, so that the next one is named after the revision of the base.
#[test]
fn expiry_keeps_every_time_after_the_first_base() {
    let (mut cluster, folder, mut backup) = sample();
    cluster.save_base(&folder).unwrap();
    let saved_ms = cluster.now_ms;
    for _ in 0..30 {
        cluster.now_ms += 1000;
        backup.catch_up(&mut cluster);
    }
    assert!(logs(&folder).last().unwrap().ends_with("040.log"));
    let mut archive = Archive::open(&folder).unwrap();
    archive.remove_before(Revision(40)).unwrap();
    assert_eq!(archive.choose_at(saved_ms).unwrap().revision(), Revision(40));
}

#[test]
fn check_finds_damage_that_the_newest_base_hides() {
    let (mut cluster, folder, _) = sample();
    cluster.save_base(&folder).unwrap();
    let check = || Archive::open(&folder).unwrap().check_changes(&mut |_| true).unwrap();
    assert!(check().problems.is_empty() && check().revisions == [Revision(1)..=Revision(40)]);
    for pair in logs(&folder).windows(2) {
        let name = &pair[0];
        let whole = folder.contents(&pair[0]);
        folder.open(name).unwrap().write_at(600, &[!whole[600]]).unwrap();
        assert!(check().problems[0].starts_with(&format!("{name} is damaged")));
        folder.remove(name).unwrap();
        assert_eq!(check().problems, [format!("the changes file before {} is missing", pair[1])]);
        folder.create(name).unwrap().write_at(0, &whole).unwrap();
    }
}

#[test]
fn changes_after_a_compaction_need_a_new_base() {
    let (mut cluster, folder, mut backup) = sample();
    (41..=50).for_each(|_| cluster.apply(put("key", 0)));
    cluster.apply(Request::Compact(CompactRequest { revision: Revision(50), physical: false }));
    assert!(!backup.watch(&cluster, 1));
    Backup::start(&mut cluster, &folder, Some(backup)).unwrap();
    let error = refusal(&folder, None);
    assert!(error.contains("revision 50 is not in") && error.contains("1 to 40"), "{error}");
    cluster.save_base(&folder).unwrap();
    assert_eq!(restored(&folder, None).unwrap().revision, Revision(50));
}

#[test]
fn renamed_base_is_refused() {
    let (_, folder, _) = sample();
    let mut name = base_name(Revision(1));
    for revision in [20, i64::MAX] {
        let old = std::mem::replace(&mut name, base_name(Revision(revision)));
        folder.rename(&old, &name).unwrap();
        assert!(refusal(&folder, None).contains("renamed"));
    }
}

/// The legacy file has a put whose lease is later revoked, the deletion of that key, and a put
/// whose lease still exists.
#[test]
fn legacy_folder_is_restored_and_continued() {
    let mut cluster = Cluster::new();
    let folder = SimDisk::default();
    cluster.save_base(&folder).unwrap();
    let mut body = Writer::new();
    body.u8(0).u32(1).u64(7).i64(1).bool(false).u8(1).i64(1).u64(0);
    for lease in [8, 9] {
        cluster.apply(Request::GrantLease { lease: LeaseId(lease), ttl_s: 30 });
        cluster.apply(put("key", lease));
        let pair = &cluster.state_at(cluster.now_ms).keys[0];
        body.u8(2).i64(lease).i64(30);
        body.u8(3).i64(pair.mod_revision.0).count(1).bool(false).bytes(&pair.encode());
        if lease == 8 {
            cluster.apply(Request::RevokeLease { lease: LeaseId(lease) });
            body.u8(3).i64(3).count(1).bool(true).bytes(b"\n\x03key");
        }
    }
    let size = u32::try_from(body.len()).unwrap().to_le_bytes();
    let mut frame = Writer::new();
    frame.raw(&size).u32(checksum_seeded(0, &size)).u32(checksum_seeded(0, body.as_slice()));
    let file = folder.create(&format!("changes-{:020}.log", 1)).unwrap();
    file.write_at(0, frame.raw(body.as_slice()).as_slice()).unwrap();
    let legacy_end = cluster.state_at(cluster.now_ms).clone();
    assert_eq!(Archive::open(&folder).unwrap().choose(None).unwrap().accuracy(), Accuracy::Legacy);
    assert_eq!(restored(&folder, None).unwrap(), legacy_end);
    // A torn write looks like a truncated copy, so the caller must name the revision.
    file.write_at(file.size().unwrap(), &size).unwrap();
    assert!(refusal(&folder, None).contains("has an incomplete frame"));
    assert_eq!(restored(&folder, Some(4)).unwrap(), legacy_end);

    enable_auth(&mut cluster);
    (5..=6).for_each(|_| cluster.apply(put("secret", 0)));
    Backup::open(&mut cluster, &folder).unwrap().catch_up(&mut cluster);
    assert_eq!(restored(&folder, Some(4)).unwrap(), legacy_end);
    assert!(refusal(&folder, Some(5)).contains("between revisions 4 and 6"));
    assert_eq!(&restored(&folder, None).unwrap(), cluster.state_at(cluster.now_ms));
}
