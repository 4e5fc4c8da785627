//! Tests backups of real servers, and the import of real etcd data.

mod completeness;

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Output, Stdio},
};

use crate::{
    fixtures::{ETCD_3_4, unpack, write_etcd_data},
    nodes::{
        KVRAFT, assert_fails, assert_succeeds, found, nodes, run, signal, spawn, success, text,
    },
};

/// Runs `restore` or `import`.
fn load(command: &str, source: &Path, data: &Path, flags: &[&str]) -> Output {
    run(&[&[command, text(source), "--data-dir", text(data)], flags].concat())
}

/// A backup restores to a new cluster, including users. Existing data is not overwritten, and a
/// damaged backup is rejected.
#[test]
fn backup_restores_to_a_new_cluster() {
    let mut nodes = nodes("backup", 4);
    found(&mut nodes[..3], &[]);
    nodes[0].put("color", "blue");
    nodes[0].wait(&["user", "add", "root:r"], |printed| printed.contains("created"));
    nodes[0].wait(&["auth", "enable"], |printed| printed.contains("Enabled"));
    let endpoints = format!("{},{}", nodes[1].client, nodes[0].client);
    let file = nodes[0].data.with_extension("db");
    let backup = ["backup", text(&file), "--endpoints", &endpoints, "--user", "root:r"];
    success(&run(&backup));
    assert_fails(&run(&backup), &["--overwrite"]);
    success(&run(&[&backup[..], &["--overwrite"]].concat()));

    let data = nodes[0].data.clone();
    let new = nodes[3].data.clone();
    let export = ["export", text(&file), "--data-dir", text(&data), "--overwrite"];
    assert_fails(&run(&export), &["another process"]);
    nodes[..3].iter_mut().for_each(|node| node.kill());
    let damaged = file.with_extension("damaged");
    let mut bytes = fs::read(&file).unwrap();
    bytes[9000] ^= 1;
    fs::write(&damaged, bytes).unwrap();
    // The restore checks the target directory first, so it reports that directory and not the
    // damaged backup file.
    assert_fails(&load("restore", &damaged, &data, &[]), &["is not empty"]);

    assert_fails(&load("restore", &damaged, &new, &[]), &["damaged"]);
    assert!(!nodes[3].data.exists());
    let bytes = fs::read(&file).unwrap();
    fs::write(&damaged, &bytes[..bytes.len() - 32]).unwrap();
    assert_fails(&load("restore", &damaged, &new, &[]), &["checksum at its end is missing"]);
    let forced = nodes[3].data.with_extension("forced");
    let output = load("restore", &damaged, &forced, &["--skip-hash-check"]);
    assert_succeeds(&output, &["not verified"]);
    assert_fails(&load("restore", &data, &new, &[]), &["kvraft export"]);

    success(&load("restore", &file, &new, &["--name", "s3"]));
    nodes[3].start(&[]);
    nodes[3].wait(&["get", "color", "--user", "root:r"], |printed| printed == "color\nblue\n");
    nodes[3].wait(&["member", "list", "--user", "root:r"], |list| list.contains(&nodes[3].peer));
    let printed = nodes[3].execute(&["get", "color"]);
    assert!(!printed.status.success(), "authentication stays enabled");
}

/// A server with a damaged record that no peer can repair reports that it is not ready. `kvraft
/// export --salvage` then saves everything except that record.
#[test]
fn salvage_saves_all_but_the_damaged_record() {
    let mut nodes = nodes("salvage", 2);
    let limits = ["journal-segment-size=64KiB", "retained-entries=1", "retained-size=1KiB"];
    let settings = limits.map(|limit| format!("--set=limits.{limit}"));
    let mut flags: Vec<_> = settings.iter().map(String::as_str).collect();
    flags.push("--set=scrub-interval=1s");
    found(&mut nodes[..1], &flags);
    let data = nodes[0].data.clone();
    let file = nodes[0].data.with_extension("db");
    nodes[0].put("intact", "1");
    nodes[0].put("cold", "<cold value>");
    let find_record = || {
        let paths = fs::read_dir(data.join("records")).into_iter().flatten().flatten();
        paths.map(|entry| entry.path()).find_map(|path| {
            let bytes = fs::read(&path).ok()?;
            Some((path, bytes.windows(12).position(|it| it == b"<cold value>")?))
        })
    };
    let filler = "v".repeat(70_000);
    (0..20).for_each(|_| nodes[0].put("warm", &filler));
    let (path, offset) = nodes[0].wait_for(|| {
        nodes[0].put("tick", "1");
        let is_released = {
            let log = run(&["log", text(&data)]);
            log.status.success() && !success(&log).contains("cold")
        };
        if !is_released {
            return Err("the journal has the record".to_owned());
        }
        find_record().ok_or_else(|| "no segment has the record".to_owned())
    });
    let segment = fs::File::options().write(true).open(path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&segment, b"?", offset as u64).unwrap();
    nodes[0].wait_for_text("[-]data_corruption", || nodes[0].request("GET /readyz").body);
    let checked = nodes[0].execute(&["status", "--check"]);
    assert_fails(&checked, &["CRITICAL damage: s0 has damaged data", "kvraft export"]);
    nodes[0].put("recent", "2");
    nodes[0].kill();

    let export = ["export", text(&file), "--data-dir", text(&data)];
    assert_fails(&run(&export), &["--salvage"]);
    assert_succeeds(
        &run(&[&export[..], &["--salvage"]].concat()),
        &["lost: 1", "lost: cold, value"],
    );
    success(&load("restore", &file, &nodes[1].data, &["--name", "s1"]));
    nodes[1].start(&[]);
    nodes[1].wait(&["get", "a", "s"], |printed| printed == "intact\n1\nrecent\n2\n");
}

/// An interrupted backup removes its partial file, which would otherwise fill the disk.
#[test]
fn interrupted_backup_removes_its_file() {
    let nodes = nodes("backup-stopped", 1);
    let folder = nodes[0].data.parent().unwrap();
    let count = || fs::read_dir(folder).unwrap().count();
    // This listener accepts a connection but never responds.
    let silent = TcpListener::bind(&nodes[0].client).unwrap();
    let mut backup = Command::new(KVRAFT);
    backup.args(["backup", text(&folder.join("x.db")), "--endpoints", &nodes[0].client]);
    backup.args(["--command-timeout", "10m"]).stdin(Stdio::null());
    let mut backup = backup.spawn().unwrap();
    let _connection = silent.accept().unwrap();
    assert_eq!(count(), 1);
    signal(&backup, "TERM");
    assert_eq!(backup.wait().unwrap().code(), Some(1));
    assert_eq!(count(), 0);
}

/// An imported etcd data directory has the hash that etcd reported.
#[test]
fn etcd_data_directory_is_imported() {
    let nodes = nodes("import", 1);
    let etcd = nodes[0].data.with_extension("etcd");
    unpack("etcd-3.7/snapshot.db.gz", &etcd.join("member/snap/db"));
    let import = ["import", text(&etcd), "--data-dir", text(&nodes[0].data)];
    // The etcd directory has no WAL yet, so the import fails and suggests `--skip-wal`.
    assert_fails(&run(&import), &["--skip-wal"]);
    // Even if given only the database file, the import reads the WAL. To prove it, make the WAL
    // unreadable and expect an error.
    let database = etcd.join("member/snap/db");
    fs::create_dir_all(etcd.join("member/wal/0.wal")).unwrap();
    assert_fails(&load("import", &database, &nodes[0].data, &[]), &["0.wal"]);
    fs::remove_dir(etcd.join("member/wal/0.wal")).unwrap();
    let copy = etcd.with_extension("copy");
    let bytes = fs::read(&database).unwrap();
    fs::write(&copy, &bytes[..bytes.len() - 32]).unwrap();
    let new = nodes[0].data.with_extension("new");
    let members = ["--name", "a", "--initial-cluster", "a=127.0.0.1:2380,b=127.0.0.2:2380"];
    let refusal = ["has no checksum", "--skip-hash-check"];
    assert_fails(&load("import", &copy, &new, &members), &refusal);
    assert_fails(&run(&["backup", "--verify", text(&copy)]), &refusal);
    assert_fails(&run(&["usage", "--from", text(&copy)]), &refusal);
    let notes = ["not verified", "for each other member, too, with its own --name"];
    let flags = [&members[..], &["--skip-hash-check"]].concat();
    assert_succeeds(&load("import", &copy, &new, &flags), &notes);
    unpack("etcd-3.7/log.wal.gz", &etcd.join("member/wal/0.wal"));
    let summary = ["revision 17", "hash 3779582133", "Users: 2, roles: 1; authentication is off"];
    assert_succeeds(&run(&import), &summary);
}

#[test]
fn restore_accepts_the_flags_and_defaults_of_etcdutl() {
    let folder = crate::nodes::folder("restore-etcdutl");
    unpack("etcd-3.7/snapshot.db.gz", &folder.join("s.db"));
    let line = "restore s.db --name m1 --initial-cluster m1=https://a:2380,m2=https://b:2380 \
        --initial-advertise-peer-urls https://a:2380 --initial-cluster-token t --wal-dir wal \
        --skip-hash-check=false --bump-revision 100 --mark-compacted=true \
        --initial-memory-map-size 0 --timeout 5s -w json";
    let output = Command::new(KVRAFT).current_dir(&folder).args(line.split(' ')).output().unwrap();
    assert_succeeds(&output, &["m1.etcd: revision 117", "History begins at revision 117"]);
    assert!(!success(&output).contains("not verified"));
    assert!(!success(&output).contains("HashKV"), "no hash is comparable with etcd's");
}

const GZIPPED: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/etcd-3.7/snapshot.db.gz");

#[test]
fn compressed_snapshot_is_verified_and_restored_under_a_hold() {
    assert_succeeds(&run(&["backup", "--verify", GZIPPED]), &["verified; revision 17"]);
    let script = r#"trap '' XFSZ; ulimit -f 1; exec "$0" backup --verify "$1""#;
    let limited = Command::new("sh").args(["-c", script, KVRAFT, GZIPPED]).output().unwrap();
    assert_fails(&limited, &["set TMPDIR"]);
    let mut node = nodes("restore-held", 1).remove(0);
    node.environment.push(("KVRAFT_HOLD_CLUSTER_VERSION".to_owned(), "7".to_owned()));
    let mut restore = Command::new(KVRAFT);
    restore.args(["restore", GZIPPED, "--data-dir", text(&node.data), "--name", "s0"]);
    restore.arg("--keep-revisions");
    let output = restore.envs(node.environment.clone()).output().unwrap();
    assert_succeeds(&output, &["hash 3779582133"]);
    node.start(&[]);
    node.put("key", "value");
    node.wait(&["status", "-w", "table"], |status| status.contains("cluster version is 7."));
}

#[test]
fn hold_below_the_oldest_restorable_version_only_warns() {
    let data = crate::nodes::folder("restore-low-hold").join("data");
    let output = load("restore", GZIPPED.as_ref(), &data, &["--hold-cluster-version", "1"]);
    assert_succeeds(&output, &["The cluster version is 5.", "Warning: hold-cluster-version is 1"]);
}

#[test]
fn printed_start_revision_gives_the_same_cluster_and_a_later_restore_does_not() {
    let folder = crate::nodes::folder("restore-start");
    let restore = |name: &str, start: &str| {
        let members = "--initial-cluster=a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3";
        let flags = [members, "--name", name, "--start-revision", start];
        let printed = success(&load("restore", GZIPPED.as_ref(), &folder.join(name), &flags));
        let after = |text| printed.split_once(text).unwrap().1.split_whitespace().next().unwrap();
        (after("Pass --start-revision").parse::<i64>().unwrap(), after("new cluster").to_owned())
    };
    let first = restore("a", "now");
    assert_eq!(restore("b", &first.0.to_string()), first);
    let later = restore("c", "now");
    assert!(later.0 > first.0 && later.1 != first.1);
}

/// The sample is from etcd 3.4.23. Its snapshot file has five v2 keys; its log then deletes three
/// and adds one.
#[test]
fn import_refuses_to_drop_v2_keys() {
    let nodes = nodes("import-v2", 1);
    let etcd = nodes[0].data.with_extension("etcd");
    let data = &nodes[0].data;
    let database = etcd.join("member/snap/db");
    write_etcd_data(ETCD_3_4, &etcd);
    let keys = r#"v2 API (3: "/gone", "/late", "/service/leader")"#;
    assert_fails(&load("import", &etcd, data, &[]), &[keys, "--skip-v2"]);
    assert_succeeds(&load("import", &etcd, data, &["--skip-v2"]), &[keys, "revision 4"]);
    let copy = etcd.with_extension("db");
    let new = etcd.with_extension("new");
    fs::copy(database, &copy).unwrap();
    let output = load("import", &copy, &new, &["--skip-hash-check"]);
    assert_succeeds(&output, &["cannot hold keys of the v2 API"]);
}

#[test]
fn restore_killed_while_reading_its_source_leaves_no_usable_directory() {
    let nodes = nodes("restore-killed", 1);
    let source = nodes[0].data.with_extension("backups");
    let data = &nodes[0].data;
    fs::create_dir(&source).unwrap();
    fs::write(source.join(format!("base-{:020}.db", 1)), "").unwrap();
    // Use a named pipe as the changes file, so that the restore blocks when it opens the file.
    let pipe = source.join(format!("changes-{:020}.log", 1));
    assert!(Command::new("mkfifo").arg(pipe).status().unwrap().success());
    let mut restore = Command::new(KVRAFT);
    restore.args(["restore", text(&source), "--data-dir", text(data)]);
    let restore = spawn(&mut restore, &data.with_extension("log"));
    nodes[0].wait_for(|| fs::metadata(data).map_err(|error| error.to_string()));
    drop(restore);
    let error = kvraft_server::read_identity(data).unwrap_err();
    assert!(error.to_string().contains("restore"), "{error}");
}
