//! Files that come from another data directory, or from a build that does not bind them.

use kvraft_base::{ClusterId, Disk as _, MemberId, checksum, checksum_seeded};
use kvraft_simdisk::SimDisk;
use kvraft_store::{
    Identity, Import, OpenError, RestoreWriter, Rewrite, check_bindings, claim_state,
    form_new_cluster, format, salvage,
};

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        OPTIONS, append_all, applied_row, checkpoint, crash_at_each_step, entry, formatted,
        hard_state, identity, open_error, opened, position, rows, snapshot,
    },
};

const SEGMENT: &str = "journal/0000000000000001.seg";

/// The same ids as [`identity`], on another disk.
fn twin() -> Identity {
    Identity { directory: 6, ..identity() }
}

/// A directory whose log has the same positions for every `owner`, but other entries.
fn used(owner: &Identity) -> SimDisk {
    let disk = new_disk();
    format(&disk, owner).unwrap();
    let mut at = opened(&disk);
    let log = [1, 2].map(|index| entry(1, index, usize::try_from(owner.directory).unwrap()));
    append_all(&mut at, hard_state(1, 1, 2), [log.to_vec()]);
    at.table.commit(&checkpoint(&log[..1])).unwrap();
    at.journal.remember(&[(MemberId(3), owner.directory)].into()).unwrap();
    drop(at);
    disk
}

fn with_file(disk: &SimDisk, path: &str, source: &SimDisk) -> SimDisk {
    let mixed = disk.copy();
    mixed.set_contents(path, &source.contents(path));
    mixed
}

fn is_bound(source: &SimDisk, path: &str) -> bool {
    check_bindings(&with_file(&used(&twin()), path, source)).is_err()
}

fn convert(disk: &SimDisk) -> Result<(), OpenError> {
    let at = kvraft_store::open(disk, &OPTIONS, None)?;
    let new = Identity { cluster: ClusterId(78), ..identity() };
    form_new_cluster(disk, at, &new, hard_state(2, 1, 1), &[entry(2, 2, 1)])
}

#[test]
fn foreign_file_is_refused_without_a_change() {
    let other_cluster = Identity { cluster: ClusterId(78), ..twin() };
    let other_member = Identity { member: MemberId(2), ..twin() };
    for other in [twin(), other_cluster, other_member] {
        for path in ["table", SEGMENT, "identity", "peers"] {
            let disk = with_file(&used(&identity()), path, &used(&other));
            let before = disk.files();
            let error = check_bindings(&disk).unwrap_err();
            assert!(error.to_string().starts_with(path), "{error}");
            if path == "peers" {
                assert!(opened(&disk.copy()).recovered.peers.is_empty());
            } else {
                assert!(matches!(open_error(&disk), OpenError::Foreign { .. }));
            }
            assert_eq!(disk.files(), before, "{path}");
        }
    }
}

#[test]
fn foreign_table_is_refused_and_not_salvaged_under_any_name() {
    let foreign = used(&twin()).contents("table");
    for path in ["table", "table.new", "table.part", "table.damaged", "table.damaged.2"] {
        let disk = formatted();
        disk.set_contents(path, &foreign);
        assert!(check_bindings(&disk).is_err(), "{path}");
        assert!(rows(&salvage(&disk).unwrap().table).is_empty(), "{path}");
    }
}

#[test]
fn salvage_reads_the_log_despite_a_foreign_damaged_or_missing_identity() {
    let own = used(&identity());
    let expected = salvage(&own).unwrap().entries;
    assert_eq!(expected.len(), 2);
    let disk = with_file(&own, "identity", &used(&twin()));
    assert_eq!(salvage(&disk).unwrap().entries, expected);
    disk.flip("identity", 30, 1);
    assert_eq!(salvage(&disk).unwrap().entries, expected);
    disk.remove("identity").unwrap();
    assert_eq!(salvage(&disk).unwrap().entries, expected);
    assert!(salvage(&with_file(&own, SEGMENT, &used(&twin()))).unwrap().entries.is_empty());
}

#[test]
fn one_foreign_file_does_not_make_a_salvage_skip_the_table() {
    let disk = with_file(&used(&identity()), "identity", &used(&twin()));
    disk.remove(SEGMENT).unwrap();
    assert_eq!(rows(&salvage(&disk).unwrap().table).len(), 1);
    let disk = with_file(&used(&identity()), SEGMENT, &used(&twin()));
    disk.remove("identity").unwrap();
    assert!(salvage(&disk).unwrap_err().to_string().contains("confirms neither"));
}

#[test]
fn copy_that_became_a_new_cluster_is_foreign() {
    let original = used(&identity());
    let copy = original.copy();
    convert(&copy).unwrap();
    check_bindings(&copy).unwrap();
    for disk in [with_file(&original, "table", &copy), with_file(&copy, "table", &original)] {
        assert!(matches!(open_error(&disk), OpenError::Foreign { .. }));
    }
}

#[test]
fn foreign_conversion_is_not_completed() {
    let own = used(&identity());
    let mut crashed = crash_at_each_step(&own, |disk| convert(disk).is_ok())
        .map(|(_, disk, _)| disk.after_crash(Loss::Nothing));
    let source = crashed.find(|disk| disk.paths().contains(&"refound".into())).unwrap();
    let disk = with_file(&used(&twin()), "refound", &source);
    let before = disk.files();
    assert!(open_error(&disk).to_string().starts_with("refound: belongs to"));
    assert_eq!(disk.files(), before);
}

#[test]
fn rewritten_and_received_tables_are_bound_before_the_next_start() {
    let disk = used(&identity());
    let at = opened(&disk);
    let mut rewrite = Rewrite::begin(&disk).unwrap();
    while !rewrite.copy_slice(&at.table, 100).unwrap() {}
    let table = rewrite.install(&disk, &OPTIONS).unwrap();
    assert!(is_bound(&disk, "table"));

    let chunks = snapshot();
    let start = (position(9, 1000), &chunks[0]);
    let mut import = Import::begin_or_resume(&disk, &OPTIONS, &table, start).unwrap();
    chunks.into_iter().for_each(|chunk| import.push(chunk).unwrap());
    drop((at, table));
    import.install().unwrap();
    assert!(is_bound(&disk, "table"));
    assert_eq!(opened(&disk).recovered.applied, position(9, 1000));
}

fn restored() -> SimDisk {
    let disk = new_disk();
    let mut writer = RestoreWriter::begin(&disk).unwrap();
    writer.add(applied_row(position(1, 1))).unwrap();
    writer.finish(&identity(), position(1, 1)).unwrap();
    disk
}

#[test]
fn restored_table_is_bound_until_another_member_claims_it() {
    assert!(is_bound(&restored(), "table"));
    let disk = with_file(&new_disk(), "table", &restored());
    claim_state(&disk, &twin()).unwrap();
    assert_eq!(opened(&disk).identity, twin());
}

#[test]
fn refused_format_keeps_the_journal_of_a_restored_directory() {
    let disk = restored();
    disk.remove("identity").unwrap();
    let before = disk.files();
    assert!(matches!(format(&disk, &identity()), Err(OpenError::IdentityLost { .. })));
    assert_eq!(disk.files(), before);
}

/// A directory as an older build leaves it.
fn unbound() -> SimDisk {
    let disk = used(&identity());
    for (path, binding, seed) in [("table", 444..472, 0), (SEGMENT, 16..24, 1)] {
        let mut bytes = disk.contents(path);
        bytes[binding].fill(0);
        let sum = checksum_seeded(seed, &bytes[..508]);
        bytes[508..512].copy_from_slice(&sum.to_le_bytes());
        disk.set_contents(path, &bytes);
    }
    let mut peers = disk.contents("peers");
    peers.truncate(peers.len() - 20);
    let sum = checksum(&peers);
    peers.extend(sum.to_le_bytes());
    disk.set_contents("peers", &peers);
    disk
}

#[test]
fn start_binds_the_files_of_an_older_build_despite_a_crash_at_any_point() {
    let old = unbound();
    assert!(["table", "peers", SEGMENT].iter().all(|path| !is_bound(&old, path)));
    let start = |disk: &SimDisk| kvraft_store::open(disk, &OPTIONS, None).is_ok();
    for (step, disk, _) in crash_at_each_step(&old, start) {
        for loss in losses(step, 1) {
            let disk = disk.after_crash(loss);
            let mut at = opened(&disk);
            assert_eq!((at.recovered.last, at.recovered.peers.len()), (position(1, 2), 1));
            append_all(&mut at, hard_state(2, 1, 2), [Vec::new()]);
            let disk = disk.after_crash(Loss::All);
            for path in ["table", "peers", disk.segments().last().unwrap()] {
                assert!(is_bound(&disk, path), "{path} after step {step}");
            }
        }
    }
}
