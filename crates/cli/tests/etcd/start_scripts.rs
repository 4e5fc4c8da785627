//! Tests the scripts and images that inspect or choose the data directory before a start.

use std::fs;

use kvraft_server::read_identity;

use crate::{launch::get, site::Site};

#[test]
fn guard_file_becomes_a_folder_while_the_server_runs() {
    let site = Site::new("guard", 1);
    let [snap, wal] = ["snap", "wal"].map(|it| site.folder.join("m0.etcd/member").join(it));
    drop(site.start(0, "", &[]));
    assert!(!snap.join("db").exists());
    fs::remove_dir_all(&snap).and_then(|()| fs::remove_dir_all(&wal)).unwrap();
    assert!(site.refusal("", &[]).contains("put an empty file in its place"));
    fs::write(&snap, "").unwrap();
    let are_folders = || snap.is_dir() && wal.is_dir();
    site.start(0, "", &[]).wait_for(|| are_folders().then_some(()).ok_or_else(String::new));
}

/// Each round but the first begins as after a crash while the files were set aside.
#[test]
fn removed_member_joins_as_the_member_that_was_added_for_it() {
    let site = Site::new("readded", 3);
    let [first, _second, mut third] = [0, 1, 2].map(|server| site.start(server, "", &[]));
    let member = site.folder.join("m2.etcd/member");
    let id = || format!("{:x}", read_identity(&member).unwrap().unwrap().member);
    let restart = || {
        let server = site.start(2, "--initial-cluster-state=existing", &[]);
        server.wait_for(|| get(&site.client(2), "/readyz"));
        assert_eq!(server.wait_for(|| site.run(2, "get k --print-value-only")), "v\n");
        server
    };
    third.wait_for(|| site.run(2, "put k v"));
    for moved in [&[][..], &["journal"], &["journal", "records", "table", "peers"]] {
        drop(third);
        first.wait_for(|| site.run(0, "put k v"));
        first.wait_for(|| site.run(0, &format!("member remove {}", id())));
        let added =
            first.wait_for(|| site.run(0, &format!("member add m2 --peer {}", site.peer(2))));
        for name in moved.iter().filter(|name| member.join(name).exists()) {
            fs::create_dir_all(member.join("replaced.new")).unwrap();
            fs::rename(member.join(name), member.join("replaced.new").join(name)).unwrap();
        }
        third = restart();
        assert!(added.contains(&id()) && third.log().contains("start script"), "{added}");
        assert!(member.join("replaced/journal").is_dir() && member.join("wal").is_dir());
    }
    drop(third);
    // A start that reaches the leader deletes the data of the earlier rounds.
    first.wait_for(|| {
        assert!(!restart().log().contains("start script"));
        let earlier = [1, 2].map(|at| member.join(format!("replaced.earlier-{at}")).exists());
        if earlier == [false; 2] { Ok(()) } else { Err(format!("{earlier:?}")) }
    });
}

#[test]
fn no_cluster_is_founded_beside_etcds_default_folder() {
    let variable = &[("ETCD_DATA_DIR", "volume/data")][..];
    for (place, flags, variables) in [
        ("m0.etcd", "", variable),
        (".", "", variable),
        ("volume/m0.etcd", "--data-dir volume/data", &[]),
        ("volume/data/m0.etcd", "--data-dir volume/data", &[]),
    ] {
        let site = Site::new("default-folder", 1);
        let database = site.folder.join(place).join("member/snap/db");
        fs::create_dir_all(database.parent().unwrap()).unwrap();
        fs::write(&database, "").unwrap();
        assert!(site.refusal(flags, variables).contains("found etcd's data in"), "{place}");
        fs::remove_file(&database).unwrap();
        drop(site.start(0, flags, variables));
        fs::write(&database, "").unwrap();
        assert!(site.start(0, flags, variables).log().contains("found etcd's data in"), "{place}");
    }
}
