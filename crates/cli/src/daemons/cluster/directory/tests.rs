use super::*;

/// A reopened directory keeps its size and id, and has one owner at a time.
#[test]
fn kept_directory_is_continued_by_one_owner() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path();
    let directory = ClusterDirectory::kept(path, Some(3)).unwrap();
    let id = directory.cluster_id();
    assert!(!directory.used);
    assert!(ClusterDirectory::kept(path, Some(3)).unwrap_err().to_string().contains("another"));
    drop(directory);
    let refused = ClusterDirectory::kept(path, Some(5)).unwrap_err().to_string();
    assert!(refused.contains("began with 3 servers, not with 5"), "{refused}");
    let mut directory = ClusterDirectory::kept(path, None).unwrap();
    assert!(directory.used && directory.size() == 3);
    directory.remove(2).unwrap();
    drop(directory);
    let directory = ClusterDirectory::kept(path, None).unwrap();
    assert!(directory.is_removed(2) && !directory.is_removed(1), "it is known after a restart");
    assert_eq!(directory.cluster_id(), id);
    assert!(directory.leave().unwrap());
    assert!(path.exists());
}

/// A directory with unrelated files must not be written to.
#[test]
fn foreign_directory_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path();
    fs::write(path.join("letter"), "dear").unwrap();
    let refused = ClusterDirectory::kept(path, Some(1)).unwrap_err().to_string();
    assert!(refused.contains("was not made by"), "{refused}");
}

/// A directory is abandoned if it is marked temporary and no lock in it is held.
#[test]
fn only_unlocked_temporary_directories_are_abandoned() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path();
    fs::create_dir_all(path.join("server-1/data")).unwrap();
    assert!(!is_abandoned(path), "no marker");
    let owner = lock(path).unwrap();
    let marker = Marker::new(1, true);
    write_marker(path, &marker).unwrap();
    assert!(!is_abandoned(path), "its owner lives");
    drop(owner);
    assert!(is_abandoned(path));
    let server = File::create(path.join("server-1/data").join(kvraft_server::LOCK_FILE)).unwrap();
    server.lock().unwrap();
    assert!(!is_abandoned(path), "a server still runs in it");
    drop(server);
    write_marker(path, &Marker { temporary: false, ..marker }).unwrap();
    assert!(!is_abandoned(path), "its data is to be kept");
}
