//! The states that a crash or damage can leave in a restoring directory.

use std::fs;

use kvraft_base::{ClusterId, Index, MemberId, Members, Position, Revision, Term};
use kvraft_kv::StateHeader;
use kvraft_store::RestoreWriter;

use super::*;
use crate::disk::{identity::try_read, layout, old_data::read_provenance};

const RESTORED: RestoredCopy =
    RestoredCopy { attempt: 1, cluster: ClusterId(7), founding: 3, revision: Revision(4) };

fn identity(cluster: ClusterId) -> Identity {
    let members = Members::new([MemberId(1)]).unwrap();
    Identity { cluster, member: MemberId(1), members, directory: 1 }
}

fn stage(data_dir: &Path) -> StagedRestore {
    let mut staged = StagedRestore::open(data_dir).unwrap();
    let placeholder = identity(ClusterId(1));
    let applied = Position::new(Term(1), Index(1));
    let header = StateHeader { applied, revision: RESTORED.revision, compacted: RESTORED.revision };
    let mut writer = RestoreWriter::begin(&RealDisk::open(&staged.copy_path()).unwrap()).unwrap();
    header.rows(1).into_iter().for_each(|row| writer.add(row).unwrap());
    writer.finish(&placeholder, applied).unwrap();
    staged.write_notes("the notes of an earlier copy").unwrap();
    staged.write_notes("the notes").unwrap();
    staged.finish_copy(RESTORED, &identity(RESTORED.cluster)).unwrap();
    staged
}

fn assert_restored(data_dir: &Path, folder: &Path) {
    layout::check(data_dir, true).unwrap();
    assert_eq!(try_read(data_dir), Some(identity(RESTORED.cluster)));
    clean_up(data_dir).unwrap();
    assert!(["identity", "journal", "table"].iter().all(|name| folder.join(name).exists()));
    assert!(!folder.join(ADOPTED).exists() && !folder_in(data_dir).exists());
}

#[test]
fn staged_copy_survives_a_restart_and_counts_as_empty_until_the_commit() {
    for (wants_member, has_member) in [(false, false), (true, false), (true, true)] {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path();
        let member = root.path().join(MEMBER);
        if has_member {
            fs::create_dir_all(member.join("journal")).unwrap();
        }
        let directory = stage(data_dir).directory;
        assert!(try_read(data_dir).is_none() && !read_provenance(data_dir).unwrap().has_data);
        let staged = StagedRestore::open(data_dir).unwrap();
        assert_eq!((staged.directory, staged.copy), (directory, Some(RESTORED)));
        assert_eq!(staged.read_notes().unwrap(), "the notes");
        assert_eq!(clean_up(data_dir).unwrap_err().kind, DiskErrorKind::Locked);
        staged.commit(wants_member, Form::Folder).unwrap();
        assert_eq!(member.join(layout::WAL).is_dir(), wants_member);
        assert_restored(data_dir, if wants_member { &member } else { data_dir });
    }
}

#[test]
fn interrupted_commit_of_the_flat_layout_is_completed() {
    for moved_count in 0..=3 {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path();
        let adopted = root.path().join(ADOPTED);
        fs::rename(stage(data_dir).copy_path(), &adopted).unwrap();
        for name in &["identity", "journal", "table"][..moved_count] {
            fs::rename(adopted.join(name), data_dir.join(name)).unwrap();
        }
        assert_restored(data_dir, data_dir);
    }
}

#[test]
fn damaged_record_starts_the_restore_over() {
    let root = tempfile::tempdir().unwrap();
    let directory = stage(root.path()).directory;
    let path = folder_in(root.path()).join(RECORD);
    let record = fs::read(&path).unwrap();
    kvraft_fuzzing::read_mutated(&[&record], 1000, |bytes| {
        assert_eq!(decode_record(bytes).is_some(), bytes == record);
    });
    fs::write(&path, &record[1..]).unwrap();
    let staged = StagedRestore::open(root.path()).unwrap();
    assert!(staged.directory != directory && staged.copy.is_none());
    assert!(!staged.copy_path().exists());
}
