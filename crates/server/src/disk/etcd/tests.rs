use std::io::Read as _;

use flate2::read::GzDecoder;
use kvraft_base::{ClusterId, MemberId, Members};
use tempfile::TempDir;

use super::*;
use crate::disk::{identity::try_read, layout::holds_etcd_data};

fn unpack(sample: &str) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/etcd-3.7").join(sample);
    let mut bytes = Vec::new();
    GzDecoder::new(File::open(path).unwrap()).read_to_end(&mut bytes).unwrap();
    bytes
}

fn write_etcd_files(data_dir: &Path) {
    for (sample, path) in [("snapshot.db.gz", "member/snap/db"), ("log.wal.gz", "member/wal/0.wal")]
    {
        fs::create_dir_all(data_dir.join(path).parent().unwrap()).unwrap();
        fs::write(data_dir.join(path), unpack(sample)).unwrap();
    }
}

fn read(directory: &EtcdDirectory) -> EtcdData {
    directory.read(None, &CancellationToken::new()).unwrap()
}

fn conversion(data: &EtcdData) -> Conversion {
    let cluster = ClusterId(u64::MAX - 2);
    let member = MemberId(u64::MAX - 9);
    let members = Members::new([member]).unwrap();
    Conversion { cluster, member, members, state: data.state, position: data.reached, source: None }
}

/// Writes etcd's files and a complete copy.
fn stage(data_dir: &Path) -> EtcdDirectory {
    write_etcd_files(data_dir);
    let directory = EtcdDirectory::open(data_dir).unwrap();
    let data = read(&directory);
    directory.convert(&data, &conversion(&data), None, &CancellationToken::new()).unwrap();
    directory
}

fn assert_adopted(data_dir: &Path, kept: &str) {
    let disk = RealDisk::open(data_dir).unwrap();
    kvraft_store::open(&disk, &kvraft_store::Options::default(), None).unwrap();
    assert!(!disk.path().join(ADOPTED).exists());
    for guard in ["snap/.touch", "snap/KVRAFT", "wal/KVRAFT"] {
        assert!(disk.path().join(guard).exists() && !data_dir.join(kept).join(guard).exists());
    }
    assert_eq!(fs::read(data_dir.join(kept).join("snap/db")).unwrap(), unpack("snapshot.db.gz"));
    assert!(data_dir.join(kept).join("wal/0.wal").exists());
}

#[test]
fn copy_counts_until_etcds_files_change() {
    let folder = TempDir::new().unwrap();
    let directory = stage(folder.path());
    let data = read(&directory);
    assert_eq!(data.staged, Some(conversion(&data).seed()));
    assert!(holds_etcd_data(folder.path()) && try_read(folder.path()).is_none());
    assert!(
        EtcdDirectory::open(folder.path()).unwrap_err().to_string().contains("another process")
    );
    fs::remove_dir_all(folder.path().join("member/wal")).unwrap();
    assert_eq!(read(&directory).staged, None);
}

#[test]
fn cancelled_copy_does_not_count() {
    let folder = TempDir::new().unwrap();
    write_etcd_files(folder.path());
    let directory = EtcdDirectory::open(folder.path()).unwrap();
    let data = read(&directory);
    let cancelled = CancellationToken::new();
    cancelled.cancel();
    directory.convert(&data, &conversion(&data), None, &cancelled).unwrap_err();
    assert_eq!(read(&directory), data);
}

#[test]
fn second_adoption_keeps_the_files_of_the_first() {
    let folder = TempDir::new().unwrap();
    stage(folder.path()).commit().unwrap();
    fs::remove_dir_all(folder.path().join(MEMBER)).unwrap();
    assert!(!holds_etcd_data(folder.path()));
    stage(folder.path()).commit().unwrap();
    assert_adopted(folder.path(), "etcd-before-kvraft");
    assert_adopted(folder.path(), "etcd-before-kvraft.2");
}

#[test]
fn files_that_were_restored_into_the_guard_are_adopted() {
    let folder = TempDir::new().unwrap();
    fs::create_dir(folder.path().join(MEMBER)).unwrap();
    guard::write(&folder.path().join(MEMBER), Form::Folder).unwrap();
    write_etcd_files(folder.path());
    assert!(holds_etcd_data(folder.path()));
    stage(folder.path()).commit().unwrap();
    assert_adopted(folder.path(), ETCD_DIRECTORY);
}

/// etcd can still run, so the copy may be outdated by the next start.
#[test]
fn commit_that_is_interrupted_before_etcds_files_move_is_undone() {
    let folder = TempDir::new().unwrap();
    let member = stage(folder.path()).member.clone();
    fs::rename(member.join(STAGING), member.join(ADOPTED)).unwrap();
    drop(RealDisk::open(folder.path()).unwrap());
    assert!(holds_etcd_data(folder.path()) && try_read(folder.path()).is_none());
    assert!(read(&EtcdDirectory::open(folder.path()).unwrap()).staged.is_some());

    fs::rename(member.join(STAGING), member.join(ADOPTED)).unwrap();
    fs::rename(member.join(SNAP), member.join("kvraft.adopted/etcd/snap")).unwrap();
    write_etcd_files(folder.path());
    let error = EtcdDirectory::open(folder.path()).unwrap_err().to_string();
    assert!(error.contains("etcd has run here"), "{error}");
}

#[test]
fn commit_that_is_interrupted_at_any_later_step_is_completed() {
    let renames = [
        ("kvraft.new", "kvraft.adopted"),
        ("snap", "kvraft.adopted/etcd/snap"),
        ("kvraft.adopted/snap", "snap"),
        ("wal", "kvraft.adopted/etcd/wal"),
        ("kvraft.adopted/wal", "wal"),
        ("kvraft.adopted/etcd", "../etcd-before-kvraft"),
        ("kvraft.adopted/identity", "identity"),
        ("kvraft.adopted/journal", "journal"),
    ];
    for count in 2..=renames.len() {
        let folder = TempDir::new().unwrap();
        let member = stage(folder.path()).member.clone();
        for (from, to) in &renames[..count] {
            fs::rename(member.join(from), member.join(to)).unwrap();
        }
        assert!(!holds_etcd_data(folder.path()) && try_read(folder.path()).is_some(), "{count}");
        assert_adopted(folder.path(), ETCD_DIRECTORY);
    }
}
