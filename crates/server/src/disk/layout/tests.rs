use kvraft_base::{ClusterId, DiskErrorKind, MemberId, Members};
use kvraft_store::Identity;
use tempfile::TempDir;

use super::*;
use crate::disk::identity::try_read;

/// Creates the entries: files, and folders for names that end in a slash.
fn directory(entries: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for entry in entries.split_whitespace() {
        let path = folder.path().join(entry);
        fs::create_dir_all(if entry.ends_with('/') { &path } else { path.parent().unwrap() })
            .unwrap();
        if !entry.ends_with('/') {
            fs::write(path, "").unwrap();
        }
    }
    folder
}

fn flat() -> TempDir {
    let folder = directory("member peers.pem flight/000000000001.flight");
    let member = MemberId(1);
    let members = Members::new([member]).unwrap();
    let identity = Identity { cluster: ClusterId(1), member, members, directory: 1 };
    kvraft_store::format(&RealDisk::open(folder.path()).unwrap(), &identity).unwrap();
    folder
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<_> =
        entries.map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn assert_moved(data_dir: &Path) {
    let disk = RealDisk::open(data_dir).unwrap();
    assert_eq!(disk.path(), data_dir.join(MEMBER));
    assert_eq!(names(data_dir), ["member", "peers.pem"]);
    assert!(
        disk.path().join("flight/000000000001.flight").exists() && disk.path().join(SNAP).is_file()
    );
    kvraft_store::open(&disk, &kvraft_store::Options::default(), None).unwrap();
}

#[test]
fn partly_copied_or_deleted_directories_are_refused() {
    for (entries, problem) in [
        ("", ""),
        ("member/ LOCK", ""),
        ("identity journal/", ""),
        ("identity journal/ member", ""),
        ("member/identity member/journal/ member/snap", ""),
        ("member/journal/ member/snap", ""),
        ("member/identity member/snap", ""),
        ("member/snap/db member/wal/", ""),
        ("etcd-before-kvraft/snap/db", ""),
        ("replaced/table member", ""),
        ("member/identity member/journal/ member/snap/KVRAFT member/wal/0.wal", ""),
        ("member/snap/KVRAFT member/snap/db member/wal/KVRAFT", ""),
        ("member/snap/KVRAFT", "incomplete copy"),
        ("member/wal/KVRAFT", "incomplete copy"),
        ("member/identity member/journal/ member/snap/.touch/ member/wal/", "or emptied"),
        ("member/identity member/snap/KVRAFT member/snap/db", "both kvraft's data and etcd's"),
        ("member LOCK", "incomplete copy"),
        ("member/snap", "incomplete copy"),
        ("member/identity member/journal/", "was deleted"),
        ("identity member/identity member/snap", "data twice"),
        ("identity member/snap/db", "and etcd's in"),
        ("member/identity member/snap/db", "both kvraft's data and etcd's"),
    ] {
        let folder = directory(entries);
        let error = check(folder.path(), true).err().map(|it| it.to_string()).unwrap_or_default();
        assert!(
            error.contains(problem) && error.is_empty() == problem.is_empty(),
            "{entries}: {error}"
        );
    }
}

#[test]
fn etcds_data_is_refused_without_the_member_layout() {
    let error = check(directory("member/snap/db").path(), false).unwrap_err().to_string();
    assert!(error.contains("kvraft etcd"), "{error}");
}

#[test]
fn new_member_layout_leaves_nothing_beside_member() {
    let folder = directory("");
    create_member_directory(folder.path()).unwrap();
    let disk = RealDisk::open(folder.path()).unwrap();
    assert_eq!(names(folder.path()), ["member"]);
    assert_eq!(RealDisk::open(disk.path()).unwrap_err().kind, DiskErrorKind::Locked);
}

#[test]
fn move_that_is_interrupted_at_any_step_is_completed() {
    let whole = flat();
    move_to_member_directory(RealDisk::open(whole.path()).unwrap()).unwrap();
    assert_moved(whole.path());
    let files = server_files(flat().path());
    for moved_count in 0..=files.len() + 1 {
        let folder = flat();
        let data_dir = folder.path();
        let moving = folder.path().join(MOVING);
        fs::create_dir(&moving).unwrap();
        for name in files.iter().take(moved_count) {
            fs::rename(data_dir.join(name), moving.join(name)).unwrap();
        }
        if moved_count > files.len() {
            fs::remove_file(data_dir.join(MEMBER)).unwrap();
        }
        assert!(try_read(data_dir).is_some() && check(data_dir, true).is_ok(), "{moved_count}");
        assert_moved(data_dir);
    }
}

#[test]
fn move_that_cannot_complete_is_undone() {
    let folder = flat();
    let data_dir = folder.path();
    fs::remove_file(data_dir.join(MEMBER)).unwrap();
    fs::create_dir_all(data_dir.join("member/notes")).unwrap();
    let before = names(data_dir);
    move_to_member_directory(RealDisk::open(data_dir).unwrap()).unwrap_err();
    assert_eq!(names(data_dir), before);
}

#[test]
fn guard_takes_either_form_after_an_interruption_at_any_step() {
    for entries in [
        "snap",
        "snap kvraft.guard/",
        "snap kvraft.guard/KVRAFT",
        "snap wal/KVRAFT kvraft.guard/.touch/",
        "snap wal/KVRAFT kvraft.guard/.touch/KVRAFT kvraft.guard/KVRAFT",
        "wal/KVRAFT kvraft.guard/.touch/KVRAFT kvraft.guard/KVRAFT",
        "wal/KVRAFT kvraft.guard",
        "snap/.touch/KVRAFT snap/KVRAFT wal/KVRAFT kvraft.guard",
        "snap/KVRAFT",
    ] {
        for form in [Form::File, Form::Folder] {
            let folder =
                directory(&format!(" identity journal/ {entries}").replace(' ', " member/"));
            let member = folder.path().join(MEMBER);
            check(folder.path(), true).unwrap();
            guard::update(&member, form).unwrap();
            check(folder.path(), true).unwrap();
            assert_eq!(names(&member), ["identity", "journal", "snap", "wal"], "{entries}");
            assert_eq!(member.join("snap/.touch").is_dir(), form == Form::Folder, "{entries}");
            guard::remove(&member).unwrap();
            assert_eq!(names(&member), ["identity", "journal"], "{entries}");
        }
    }
}

#[test]
fn new_guard_is_completed_after_an_interruption_at_any_step() {
    for entries in [
        "",
        "kvraft.guard/",
        "kvraft.guard/wal/ kvraft.guard/snap/",
        "kvraft.guard/wal/KVRAFT kvraft.guard/snap",
        "kvraft.guard/wal/KVRAFT snap",
        "kvraft.guard/wal/KVRAFT snap/KVRAFT snap/.touch/KVRAFT",
        "wal/KVRAFT kvraft.guard/snap/KVRAFT",
        "wal/KVRAFT",
        "wal/KVRAFT snap/KVRAFT snap/.touch/KVRAFT kvraft.guard/",
    ] {
        for form in [Form::File, Form::Folder] {
            let all = format!(" journal/ {entries}");
            let folder = directory(&all.trim_end().replace(' ', " member/"));
            let member = folder.path().join(MEMBER);
            check(folder.path(), true).unwrap();
            guard::create(&member, form).unwrap();
            assert_eq!(names(&member), ["journal", "snap", "wal"], "{entries}");
            assert_eq!(names(&member.join(WAL)), ["KVRAFT"], "{entries}");
            match form {
                Form::File => assert!(member.join(SNAP).is_file(), "{entries}"),
                Form::Folder => {
                    assert_eq!(names(&member.join(SNAP)), [".touch", "KVRAFT"], "{entries}");
                    assert_eq!(names(&member.join("snap/.touch")), ["KVRAFT"], "{entries}");
                }
            }
        }
    }
}

#[test]
fn other_files_in_the_guard_are_never_deleted() {
    for other in ["snap/db", "snap/backup.db", "wal/0.wal"] {
        let folder = directory(&format!("snap/KVRAFT wal/KVRAFT {other}"));
        drop(guard::write(folder.path(), Form::File));
        guard::remove(folder.path()).unwrap();
        assert!(folder.path().join(other).exists(), "{other}");
    }
}
