//! Follows the advice of a refused start, for data that was founded, adopted and restored.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use flate2::read::GzDecoder;

use crate::{
    launch::{Launch, Process},
    site::Site,
};

const DATABASE: &[u8] = include_bytes!("../../../../testdata/etcd-3.7/snapshot.db.gz");
const WAL: &[u8] = include_bytes!("../../../../testdata/etcd-3.7/log.wal.gz");

/// The data directory of server 0, relative to its site.
const DATA: &str = "m0.etcd";

/// The contents of the files in a folder and its subfolders.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn unpack(packed: &[u8], path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    io::copy(&mut GzDecoder::new(packed), &mut File::create(path).unwrap()).unwrap();
}

/// Reads all files but the lock, which every start writes.
fn read_files(folder: &Path) -> Files {
    let mut files = Files::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if !path.ends_with("LOCK") {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

fn write_files(folder: &Path, files: &Files) {
    fs::remove_dir_all(folder).unwrap();
    for (path, contents) in files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
}

/// Returns the error of a start of server 0, which must change no file.
fn refusal(site: &Site) -> String {
    let before = read_files(&site.folder.join(DATA));
    let log = site.refusal("", &[]);
    assert!(read_files(&site.folder.join(DATA)) == before, "files have changed: {log}");
    log
}

/// The part of `error` from `start` up to the next quote or bracket, or the end of the sentence.
fn advised<'a>(error: &'a str, start: &str) -> &'a str {
    let at = error.find(start).unwrap_or_else(|| panic!("{start} is not advised: {error}"));
    error[at..].split(['\'', '"', ')', '\n']).next().unwrap().split(". ").next().unwrap()
}

fn run_offline(site: &Site, command: &str) {
    let launch = Launch::new(&command.replace("DIR", DATA), &[]);
    let output = launch.to_command(&site.folder).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
}

/// Checks that server 0 accepts a write, and returns all keys and values.
fn contents(site: &Site, server: &Process) -> String {
    server.wait_for(|| site.run(0, "put alive yes"));
    server.wait_for(|| site.run(0, "get ! --from-key"))
}

/// Flips a bit of the journal's last write.
fn damage_log(member: &Path) {
    let mut files = read_files(&member.join("journal"));
    files.retain(|path, _| path.extension().is_some_and(|it| it == "seg"));
    let (path, mut bytes) = files.pop_last().unwrap();
    let offset = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    // A blank sector would count as a torn write.
    bytes[offset] ^= if bytes[offset] == 1 { 2 } else { 1 };
    fs::write(path, bytes).unwrap();
}

/// Damages a sole member's data in several ways. `flags` are those of its first start.
fn check_sole_member(site: &Site, flags: &str) {
    let data = site.folder.join(DATA);
    let member = data.join("member");
    let server = site.start(0, flags, &[]);
    server.wait_for(|| site.run(0, "put order paid"));
    let expected = contents(site, &server);
    assert!(expected.contains("paid"));
    server.wait_for(|| site.run(0, "put alive last-write"));
    drop(server);
    let intact = read_files(&data);

    let identity = member.join("identity");
    for damage in ["missing", "corrupt", "foreign", "log"] {
        // From the second round on, this is the file of a server with the same settings.
        let other = fs::read(&identity).unwrap();
        write_files(&data, &intact);
        match damage {
            "missing" => fs::remove_file(&identity).unwrap(),
            "corrupt" => fs::write(&identity, "corrupt").unwrap(),
            "foreign" => fs::write(&identity, other).unwrap(),
            _ => damage_log(&member),
        }
        let error = refusal(site);
        run_offline(site, advised(&error, "kvraft export"));
        fs::rename(&data, site.folder.join(damage)).unwrap();
        let server = site.start(0, advised(&error, "--restore-from"), &[]);
        assert_eq!(contents(site, &server), expected, "{damage}");
        fs::remove_file(site.folder.join("salvaged.db")).unwrap();
    }

    write_files(&data, &intact);
    damage_log(&member);
    run_offline(site, &format!("{} --yes", advised(&refusal(site), "kvraft recover")));
    assert_eq!(contents(site, &site.start(0, "", &[])), expected);
}

#[test]
fn advice_saves_a_founded_server() {
    check_sole_member(&Site::new("advice-founded", 1), "");
}

#[test]
fn advice_saves_an_adopted_server() {
    let site = Site::new("advice-adopted", 1);
    unpack(DATABASE, &site.folder.join(DATA).join("member/snap/db"));
    unpack(WAL, &site.folder.join(DATA).join("member/wal/0.wal"));
    check_sole_member(&site, "");
}

#[test]
fn advice_saves_a_restored_server() {
    let site = Site::new("advice-restored", 1);
    unpack(DATABASE, &site.folder.join("old.db"));
    check_sole_member(&site, "--restore-from old.db");
}

#[test]
fn advice_replaces_a_member_that_has_lost_its_identity() {
    for (name, flags) in [("founded", ""), ("restored", "--restore-from old.db")] {
        let site = Site::new(&format!("advice-three-{name}"), 3);
        unpack(DATABASE, &site.folder.join("old.db"));
        let [first, second, _third] = [0, 1, 2].map(|server| site.spawn(server, flags, &[]));
        first.wait_for(|| site.run(2, "put order paid"));
        let expected = contents(&site, &first);
        drop(first);
        fs::remove_file(site.folder.join(DATA).join("member/identity")).unwrap();
        let error = refusal(&site);
        second.wait_for(|| site.run(1, "put alive yes"));
        second.wait_for(|| site.run(1, &format!("{} m0", advised(&error, "member remove"))));
        fs::remove_dir_all(site.folder.join(DATA)).unwrap();
        let first = site.start(0, advised(&error, "--initial-cluster-state"), &[]);
        assert_eq!(contents(&site, &first), expected, "{name}");
    }
}
