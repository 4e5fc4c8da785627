use kvraft_base::{ClusterId, MemberId, Members};
use kvraft_store::Identity;
use tempfile::TempDir;

use super::*;
use crate::disk::{layout, staged_restore};

/// The names that the store or the server deletes or replaces, and that a sole member can lack.
const NEEDED_NAMES: &str = "identity.new peers peers.new install install.new refound refound.new \
                            restore reserve probe forced table.new table.part table.rebuild \
                            table.unreadable";

fn formatted(member_count: u64) -> TempDir {
    let folder = TempDir::new().unwrap();
    let members = Members::new((1..=member_count).map(MemberId)).unwrap();
    let identity = Identity { cluster: ClusterId(1), member: MemberId(1), members, directory: 1 };
    kvraft_store::format(&RealDisk::open(folder.path()).unwrap(), &identity).unwrap();
    folder
}

fn place(folder: &Path, name: &str) {
    let path = folder.join(name);
    fs::create_dir_all(parent_of(&path)).unwrap();
    fs::write(path, "mine\n").unwrap();
}

fn assert_kept(folder: &Path, name: &str) {
    assert_eq!(fs::read_to_string(folder.join(name)).ok().as_deref(), Some("mine\n"), "{name}");
}

#[test]
fn users_entries_with_needed_names_are_refused_and_never_removed() {
    for suffix in ["", "/notes"] {
        let new = (TempDir::new().unwrap(), "identity table table.damaged journal records");
        for (root, more) in [new, (formatted(1), "")] {
            let folder = root.path();
            let names = NEEDED_NAMES.split(' ').chain(more.split_whitespace());
            names.clone().for_each(|name| place(folder, &format!("{name}{suffix}")));
            let error = layout::check(folder, false).unwrap_err().to_string().replace(". ", ", ");
            for name in names.clone() {
                assert!(error.contains(&format!("/{name},")), "{name}: {error}");
            }
            remove_all(folder, &server_files(folder)).unwrap();
            names.for_each(|name| assert_kept(folder, &format!("{name}{suffix}")));
        }
    }
}

#[test]
fn users_files_beside_the_servers_outlast_the_member() {
    let names = "journal/notes journal/0000000000000001.seg.old records/notes flight/1.flight \
                 journal.new peers.part LOCK .volatile/notes kvraft.restore/backup.db";
    let root = formatted(1);
    let folder = root.path();
    names.split(' ').for_each(|name| place(folder, name));
    place(folder, "flight/000000000001.flight");
    layout::check(folder, false).unwrap();
    staged_restore::clean_up(folder).unwrap();
    assert_eq!(member_files(folder), ["journal", "flight", "table", "identity"]);
    remove_all(folder, &member_files(folder)).unwrap();
    remove_lock(folder).unwrap();
    assert!(member_files(folder).is_empty());
    names.split(' ').for_each(|name| assert_kept(folder, name));
}

#[test]
fn blank_files_are_the_servers_only_where_it_has_run() {
    for contents in [&[][..], &[0; 28]] {
        for (root, is_own) in [(TempDir::new().unwrap(), false), (formatted(1), true)] {
            for name in ["install.new", "reserve"] {
                fs::write(root.path().join(name), contents).unwrap();
                assert_eq!(server_files(root.path()).contains(&name.to_owned()), is_own, "{name}");
            }
        }
    }
}

#[test]
fn overwritten_files_of_a_member_count_as_damage() {
    let root = formatted(3);
    for name in ["peers", "table", "table.damaged.2", "identity"] {
        place(root.path(), name);
        layout::check(root.path(), false).unwrap();
        assert!(member_files(root.path()).contains(&name.to_owned()), "{name}");
    }
}

#[test]
fn garbled_byte_does_not_prevent_a_start() {
    let root = formatted(1);
    let mut reserve = vec![0; 4096];
    reserve[7] = 0xff;
    fs::write(root.path().join("reserve"), reserve).unwrap();
    fs::write(root.path().join("peers"), b"kv\xffaftPE and more").unwrap();
    layout::check(root.path(), false).unwrap();
}

#[test]
fn member_layout_needs_no_name_outside_member() {
    let root = TempDir::new().unwrap();
    for name in ["install", "table", "records/notes", "journal"] {
        place(root.path(), name);
    }
    layout::check(root.path(), true).unwrap();
    place(root.path(), "member/install");
    layout::check(root.path(), true).unwrap_err();
}
