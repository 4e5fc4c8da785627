//! Tests that restores and recoveries reuse no revision that clients may have seen.

use std::{fs, path::Path, process::Output};

use kvraft_backup::{Raise, force_new_cluster, schedule_raise};
use kvraft_base::{ClusterId, Revision};
use kvraft_server::RealDisk;

use super::{count, recover};
use crate::nodes::{
    Node, assert_fails, assert_succeeds, cluster, combined, folder, run, success, text,
};

/// etcd's snapshot at revision 17.
const SNAPSHOT: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/etcd-3.7/snapshot.db.gz");
const FORCE: &str = "--set=force-new-cluster=true";
/// The revision that the clock gave when 2026 began.
const BY_CLOCK_MIN: i64 = 1_000_000_000_000;
/// A revision that no correct clock gives for centuries.
const AHEAD_OF_CLOCK: i64 = 4_000_000_000_000_000;

fn load(command: &str, source: &str, data: &Path, flags: &[&str]) -> Output {
    run(&[&[command, source, "--data-dir", text(data)], flags].concat())
}

fn printed_revision(output: &Output) -> i64 {
    let printed = success(output);
    let (_, rest) = printed.split_once(": revision ").expect(&printed);
    rest.split(',').next().unwrap().parse().unwrap()
}

/// The stopped first server of a stopped cluster, with the key `k` at the returned revision.
fn survivor(name: &str, member_count: usize) -> (Node, i64) {
    let mut nodes = cluster(name, member_count);
    nodes[0].put("k", "v");
    let (revision, _) = count(&nodes[0]);
    nodes.iter_mut().for_each(|node| node.kill());
    (nodes.remove(0), revision)
}

/// Starts the server, checks that it has the key `k`, and stops it. Returns its revision.
fn revision_at_start(node: &mut Node, flags: &[&str]) -> i64 {
    node.start(flags);
    node.wait(&["get", "k"], |printed| printed == "k\nv\n");
    let (revision, _) = count(node);
    node.kill();
    revision
}

#[test]
fn each_restore_raises_the_revision_further_unless_a_flag_sets_it() {
    let folder = folder("revisions-restore");
    let restore = |name: &str, flags: &[&str]| load("restore", SNAPSHOT, &folder.join(name), flags);
    let first = restore("first", &[]);
    assert!(combined(&first).contains("drops the history"), "{first:?}");
    assert!(printed_revision(&first) > BY_CLOCK_MIN);
    assert!(printed_revision(&restore("second", &["--mark-compacted"])) > printed_revision(&first));
    for (flag, expected) in
        [("--keep-revisions", 17), ("--start-revision=50", 50), ("--bump-revision=100", 117)]
    {
        assert_eq!(printed_revision(&restore(flag, &[flag])), expected);
    }
    assert_fails(&restore("both", &["--keep-revisions", "--start-revision=50"]), &["cannot be"]);
}

#[test]
fn several_members_are_imported_as_they_are_but_restored_only_with_a_choice() {
    let data = folder("revisions-members").join("data");
    let members = ["--name=a", "--initial-cluster=a=127.0.0.1:1,b=127.0.0.1:2"];
    let refused = load("restore", SNAPSHOT, &data, &members);
    assert_fails(&refused, &["--start-revision now", "--keep-revisions"]);
    assert!(!data.exists());
    assert_succeeds(&load("import", SNAPSHOT, &data, &members), &["revision 17,", "3779582133"]);
}

#[test]
fn recovery_announces_the_loss_of_history_and_raises_the_revision() {
    let (mut node, _) = survivor("revisions-recover", 2);
    assert_fails(&recover(&node, &[]), &["history of all keys is dropped", "was not changed"]);
    success(&recover(&node, &["--yes"]));
    let first = revision_at_start(&mut node, &[]);
    assert!(first > BY_CLOCK_MIN);
    success(&recover(&node, &["--yes"]));
    assert!(revision_at_start(&mut node, &[]) > first);
}

#[test]
fn forced_start_raises_the_revision_once_if_it_drops_a_voter() {
    let (mut node, _) = survivor("revisions-force", 2);
    let raised = revision_at_start(&mut node, &[FORCE]);
    assert!(raised > BY_CLOCK_MIN);
    // Without the start that lacks the setting, the last one would ignore it.
    for flags in [&[FORCE][..], &[], &[FORCE]] {
        assert_eq!(revision_at_start(&mut node, flags), raised);
    }
}

#[test]
fn forced_start_keeps_the_revision_on_request() {
    for setting in ["keep-revisions=true", "force-new-cluster-raises-revision=false"] {
        let (mut node, revision) = survivor(&format!("revisions-{}", &setting[..4]), 2);
        assert_eq!(revision_at_start(&mut node, &[FORCE, &format!("--set={setting}")]), revision);
    }
}

#[test]
fn start_completes_an_interrupted_recovery() {
    let (mut node, _) = survivor("revisions-interrupted", 2);
    let disk = RealDisk::open(&node.data).unwrap();
    let cluster = ClusterId(4711);
    schedule_raise(&disk, Some(Raise { cluster, start: Revision(500) })).unwrap();
    force_new_cluster(&disk, &kvraft_store::Options::default(), cluster).unwrap();
    drop(disk);
    assert_eq!(revision_at_start(&mut node, &[]), 500);
}

#[test]
fn forced_adoption_raises_the_revision_only_if_it_drops_a_voter() {
    for member_count in [1, 2] {
        let (mut node, revision) =
            survivor(&format!("revisions-adopt-{member_count}"), member_count);
        let file = node.data.with_extension("db");
        success(&run(&["export", text(&file), "--data-dir", text(&node.data)]));
        fs::remove_dir_all(&node.data).unwrap();
        fs::create_dir_all(node.data.join("member/snap")).unwrap();
        fs::rename(file, node.data.join("member/snap/db")).unwrap();
        let adopted = revision_at_start(&mut node, &[FORCE, "--set=member-directory=true"]);
        let is_expected =
            if member_count == 1 { adopted == revision } else { adopted > BY_CLOCK_MIN };
        assert!(is_expected, "{member_count}: {adopted}");
    }
}

#[test]
fn revision_ahead_of_the_clock_stops_no_start_recovery_or_restore() {
    let (mut node, _) = survivor("revisions-ahead", 1);
    success(&recover(&node, &["--yes", &format!("--start-revision={AHEAD_OF_CLOCK}")]));
    let forced = [FORCE, "--set=force-new-cluster-raises-revision=true"];
    let first = revision_at_start(&mut node, &forced);
    success(&recover(&node, &["--yes"]));
    let second = revision_at_start(&mut node, &[]);
    assert!(AHEAD_OF_CLOCK < first && first < second);

    let file = node.data.with_extension("db");
    success(&run(&["export", text(&file), "--data-dir", text(&node.data)]));
    let restored = load("restore", text(&file), &node.data.with_extension("new"), &[]);
    assert!(printed_revision(&restored) > second);
    fs::remove_dir_all(&node.data).unwrap();
    let members = format!("--initial-cluster={}={}", node.name, node.peer);
    let source = format!("--set=restore-from={}", text(&file));
    let flags = [&members, "--initial-cluster-token=t", &source];
    assert!(revision_at_start(&mut node, &flags) > second);
}
