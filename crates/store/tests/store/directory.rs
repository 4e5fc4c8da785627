//! Directory ownership, and rejection of invalid directories.

use kvraft_base::{ClusterId, Index, MemberId, Members, checksum, checksum_seeded};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, Note, OpenError, format, is_formatted, open, reformat};

use crate::{
    disk::{DiskExt, losses, new_disk},
    world::{
        OPTIONS, append_all, checkpoint, configuration, crash_at_each_step, entry, formatted,
        hard_state, identity, open_error, opened, release, write,
    },
};

#[test]
fn directory_of_another_cluster_or_member_is_rejected() {
    let disk = formatted();
    let right = (ClusterId(77), MemberId(1));
    assert!(open(&disk, &OPTIONS, Some(right)).is_ok());
    for wrong in [(ClusterId(78), MemberId(1)), (ClusterId(77), MemberId(2))] {
        let error = open(&disk, &OPTIONS, Some(wrong)).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
        assert!(error.to_string().contains("member 1 of cluster 77 (0x4d)"), "{error}");
    }
}

#[test]
fn segment_of_another_member_is_rejected() {
    let other = new_disk();
    format(&other, &Identity { member: MemberId(2), ..identity() }).unwrap();
    let disk = formatted();
    let path = "journal/0000000000000001.seg";
    disk.set_contents(path, &other.contents(path));
    let error = open_error(&disk);
    assert!(matches!(&error, OpenError::Foreign { path: named, .. } if named == path), "{error}");
}

#[test]
fn newer_formats_are_rejected_with_the_required_version() {
    let disk = formatted();
    let mut bytes = disk.contents("identity");
    bytes[12] = 9;
    let body = bytes.len() - 4;
    let sum = checksum(&bytes[..body]).to_le_bytes();
    bytes[body..].copy_from_slice(&sum);
    disk.set_contents("identity", &bytes);
    let error = open_error(&disk);
    let newer = OpenError::Newer { path: "identity".into(), needed: 9, supported: 1 };
    assert_eq!(error, newer);

    let disk = formatted();
    let path = "journal/0000000000000001.seg";
    let mut bytes = disk.contents(path);
    bytes[12] = 9;
    let sum = checksum_seeded(1, &bytes[..508]).to_le_bytes();
    bytes[508..512].copy_from_slice(&sum);
    disk.set_contents(path, &bytes);
    assert_eq!(open_error(&disk), OpenError::Newer { path: path.into(), needed: 9, supported: 1 });
}

#[test]
fn error_for_a_damaged_identity_names_the_file() {
    let whole = formatted();
    let size = whole.contents("identity").len();
    for at in 0..size {
        let disk = whole.copy();
        disk.flip("identity", at, 16);
        let error = open_error(&disk);
        assert!(matches!(error, OpenError::IdentityLost { .. }), "byte {at}: {error}");
        let disk = whole.copy();
        disk.set_contents("identity", &whole.contents("identity")[..at]);
        let error = open_error(&disk);
        assert!(error.to_string().contains("identity"), "cut at {at}: {error}");
    }
}

/// An empty directory cannot be opened. A used one cannot be formatted again, even without its
/// identity file.
#[test]
fn format_rejects_a_used_directory() {
    let empty = new_disk();
    assert!(!is_formatted(&empty).unwrap());
    let error = open_error(&empty);
    assert!(matches!(error, OpenError::NotFormatted { .. }), "{error}");

    let disk = formatted();
    assert!(matches!(format(&disk, &identity()), Err(OpenError::InUse { .. })));
    let mut at = opened(&disk);
    at.journal.append(&write(hard_state(1, 1, 0), None, Vec::new())).unwrap();
    drop(at);
    kvraft_base::Disk::remove(&disk, "identity").unwrap();
    let error = format(&disk, &identity()).unwrap_err();
    let shows = |error: &OpenError, ending: &str| {
        let is_named = error.to_string().starts_with("identity: no such file");
        is_named && error.to_string().contains(&format!("{ending} holds a member's data"))
    };
    assert!(shows(&error, ".seg"), "{error}");

    let disk = formatted();
    opened(&disk).table.commit(&checkpoint(&[entry(1, 1, 1)])).unwrap();
    kvraft_base::Disk::remove(&disk, "identity").unwrap();
    let error = format(&disk, &identity()).unwrap_err();
    assert!(shows(&error, "table"), "{error}");
}

/// Builds a journal that begins after the table's position. If given, `members` is the
/// configuration at entry 19.
fn with_a_gap(founders: &[u64], members: Option<&[u64]>, commit: u64) -> SimDisk {
    let disk = new_disk();
    let of = |ids: &[u64]| Members::new(ids.iter().copied().map(MemberId)).unwrap();
    format(&disk, &Identity { members: of(founders), ..identity() }).unwrap();
    let mut at = opened(&disk);
    for index in 1..=20 {
        let entry = match members {
            Some(ids) if index == 19 => configuration(1, index, &of(ids)),
            _ => entry(1, index, 300),
        };
        at.journal.append(&write(hard_state(1, 1, commit), None, vec![entry])).unwrap();
    }
    at.journal.sync().unwrap();
    let released = release(&mut at.journal, Index(15)).unwrap();
    assert!(Index(0) < released.index);
    disk
}

/// A gap between table and journal is an error only if there is no other voter that could send a
/// snapshot. The current configuration decides this, not the initial members.
#[test]
fn a_gap_between_table_and_journal_is_refused() {
    for founders in [&[1][..], &[1, 2, 3]] {
        let error = open_error(&with_a_gap(founders, Some(&[1]), 20));
        assert!(matches!(error, OpenError::Gap { .. }), "{founders:?}: {error}");
        let at = opened(&with_a_gap(founders, Some(&[1, 2, 3]), 20));
        let is_state_missing = |note: &Note| matches!(note, Note::StateMissing { .. });
        assert!(at.recovered.notes.iter().any(is_state_missing), "{founders:?}");
    }
    assert!(matches!(open_error(&with_a_gap(&[1], None, 20)), OpenError::Gap { .. }));
}

/// Leftovers of interrupted operations are removed and reported. Unknown files are kept.
#[test]
fn leftovers_are_removed() {
    let disk = formatted();
    let leftovers = ["table.new", "identity.new", "journal/0000000000000002.new"];
    for path in leftovers.iter().chain(&["lock", "journal/0000000000000001.seg.old"]) {
        kvraft_base::Disk::create(&disk, path).unwrap();
    }
    let at = opened(&disk);
    for path in leftovers {
        let note = Note::LeftoverRemoved { path: path.into() };
        assert!(at.recovered.notes.contains(&note), "{path}");
    }
    let paths = disk.paths();
    assert!(paths.contains(&"lock".into()) && paths.iter().any(|it| it.ends_with(".seg.old")));
    assert!(!paths.iter().any(|path| path.ends_with(".new")));
}

#[test]
fn reformat_survives_a_crash_at_any_point() {
    let other = Identity { cluster: ClusterId(78), ..identity() };
    let unused = formatted();
    drop(opened(&unused));
    for (at, disk, is_done) in crash_at_each_step(&unused, |disk| reformat(disk, &other).is_ok()) {
        for loss in losses(at, 1) {
            let disk = disk.after_crash(loss);
            if !is_formatted(&disk).unwrap() {
                assert!(!is_done, "operation {at}");
                format(&disk, &other).unwrap();
            }
            let found = opened(&disk).identity;
            assert!(found == other || (!is_done && found == identity()), "operation {at}");
        }
    }
}

#[test]
fn reformat_refuses_a_directory_with_a_vote() {
    let disk = formatted();
    append_all(&mut opened(&disk), hard_state(1, 2, 0), [Vec::new()]);
    let error = reformat(&disk, &Identity { cluster: ClusterId(78), ..identity() }).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    assert_eq!(opened(&disk).identity, identity());
}

/// A snapshot's first records can reach the disk before the journal has synced the leader's term.
#[test]
fn reformat_refuses_a_directory_with_a_record_segment_or_a_damaged_table() {
    let other = Identity { cluster: ClusterId(78), ..identity() };
    for path in ["records/0000000000000001.rec", "table.damaged"] {
        let disk = formatted();
        kvraft_base::Disk::create_dir(&disk, "records").unwrap();
        kvraft_base::Disk::create(&disk, path).unwrap();
        let error = reformat(&disk, &other).unwrap_err();
        assert!(matches!(error, OpenError::InUse { .. }), "{path}: {error}");
        assert_eq!(kvraft_store::read_identity(&disk).unwrap(), identity());
    }
}
