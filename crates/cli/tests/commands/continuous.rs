//! Tests `kvraft backup --continuous` against a real server, and restores from it.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use kvraft_backup::archive::{Archive, Mark, base_name};
use kvraft_base::{Prng, Revision};
use kvraft_client::{
    Client,
    proto::{
        etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest},
        etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
        mvccpb::KeyValue,
    },
};
use kvraft_launcher::Guard;
use kvraft_migrate::continuous::{self, Policy};
use kvraft_replica::startup::start_revision_at;
use kvraft_server::RealDisk;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio_util::sync::CancellationToken;

use crate::doubles::{NoMessages, proxy_without};
use crate::nodes::{
    KVRAFT, Node, TEST_TIME_MAX, assert_fails, assert_succeeds, client_builder, cluster, found,
    nodes, run, server_with_client, spawn, success, text,
};

struct Backup {
    folder: PathBuf,
    running: Guard,
}

impl Backup {
    fn start(folder: &Path, server: &Node) -> Self {
        Self::start_with(folder, &server.client, &[])
    }

    fn start_with(folder: &Path, endpoint: &str, more: &[&str]) -> Self {
        let mut command = Command::new(KVRAFT);
        command.args(["backup", "--continuous", text(folder), "--endpoints", endpoint]);
        let running = spawn(command.args(more), &folder.with_extension("backup-log"));
        Self { folder: folder.to_path_buf(), running }
    }

    fn wait(&mut self, server: &Node, until: impl Fn(&Archive) -> bool) {
        server.wait_for(|| {
            assert!(self.running.child.try_wait().unwrap().is_none(), "exited: {}", self.log());
            let disk = RealDisk::inspect(&self.folder).map_err(|error| error.to_string())?;
            let archive = Archive::open(&disk).unwrap();
            if until(&archive) { Ok(()) } else { Err(self.log()) }
        });
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.with_extension("backup-log")).unwrap()
    }

    fn wait_for_revision(&mut self, server: &Node, revision: i64) {
        self.wait(server, |archive| {
            archive.choose(None).is_ok_and(|all| Revision(revision) <= all.revision())
        });
    }
}

/// Maps each revision to the key-value pairs and the `HashKV` result at that revision.
type States = BTreeMap<i64, (Vec<KeyValue>, u32)>;

async fn state_at(client: &Client, revision: i64) -> (Vec<KeyValue>, u32) {
    let all =
        RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let kvs = client.range(all).await.unwrap().kvs;
    let endpoint = client.endpoints().next().unwrap().0;
    (kvs, client.hash_kv(endpoint, revision).await.unwrap().hash)
}

fn delete(key: &'static str, end: &'static str) -> Request {
    let request = DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
    Request::RequestDeleteRange(request)
}

fn transaction<const N: usize>(requests: [Request; N]) -> TxnRequest {
    let success = requests.map(|one| RequestOp { request: Some(one) }).to_vec();
    TxnRequest { success, ..Default::default() }
}

/// Makes `count` random writes, and records the store's contents in `states` after each.
async fn change(client: &Client, prng: &mut Prng, count: u32, states: &mut States) -> i64 {
    let mut last = 0;
    for _ in 0..count {
        let key = |prng: &mut Prng| format!("k{}", prng.below(8));
        let put = |prng: &mut Prng| PutRequest {
            key: key(prng).into(),
            value: prng.next_u64().to_string().into(),
            // 0 means no lease. The test grants leases 1 and 2 before it makes any change.
            lease: i64::try_from(prng.below(3)).unwrap(),
            ..Default::default()
        };
        let header = match prng.below(4) {
            0 => client.delete(key(prng)).await.unwrap().header,
            1 => {
                let put = PutRequest { key: "other".into(), ..put(prng) };
                client
                    .txn(transaction([delete("k4", "k7"), Request::RequestPut(put)]))
                    .await
                    .unwrap()
                    .header
            }
            _ => client.put_with(put(prng)).await.unwrap().header,
        };
        last = header.unwrap().revision;
        states.insert(last, state_at(client, last).await);
    }
    last
}

/// Restores a revision and compares it with the recorded state.
async fn compare(folder: &Path, target: &mut Node, revision: i64, states: &States) {
    drop(fs::remove_dir_all(&target.data));
    let data = text(&target.data).to_owned();
    let point = format!("--revision={revision}");
    let output = run(&["restore", text(folder), &point, "--keep-revisions", "--data-dir", &data]);
    let (kvs, hash) = &states[&revision];
    assert_succeeds(
        &output,
        &[&format!("revision {revision}, "), &format!("hash {hash} (HashKV)")],
    );
    target.start(&[]);
    let client = target.connect();
    assert_eq!(&state_at(&client, revision).await.0, kvs, "revision {revision}");
    let lease = client.lease_time_to_live(1, false).await.unwrap();
    assert_eq!(lease.granted_ttl, 5000);
    target.kill();
}

/// Every saved revision restores exactly, despite kills of the backup and the server, user changes
/// and compaction.
#[tokio::test(flavor = "multi_thread")]
async fn any_saved_revision_can_be_restored() {
    let (mut server, client) = server_with_client("continuous");
    let server = &mut server;
    let mut target = nodes("continuous-target", 1);
    let folder = server.data.with_extension("backups");
    let mut prng = Prng::new(11);
    let mut states = States::new();
    let grant = async |id| {
        let request = LeaseGrantRequest { id, ttl: 5000 * id };
        client.lease_grant_with(request).await.unwrap();
    };
    grant(1).await;
    let mut backup = Backup::start(&folder, server);
    backup.wait_for_revision(server, 2);
    // Grant lease 2 after the initial full backup, so that only the saved changes can contain it.
    grant(2).await;
    change(&client, &mut prng, 30, &mut states).await;
    drop(backup);
    let last = change(&client, &mut prng, 20, &mut states).await;
    let mut backup = Backup::start(&folder, server);
    backup.wait_for_revision(server, last);

    server.kill();
    server.wait_for_text("backup paused", || backup.log());
    server.start(&[]);
    server.wait_for_text("backup resumed", || backup.log());
    server.wait(&["get", "x"], |_| true);
    let last = change(&client, &mut prng, 20, &mut states).await;
    server.wait(&["user", "add", "root:r"], |printed| printed.contains("created"));
    backup.wait(server, |archive| archive.bases().len() > 1);
    backup.wait_for_revision(server, last);
    drop(backup);

    let gone = change(&client, &mut prng, 10, &mut states).await;
    client.compact(gone, false).await.unwrap();
    // Make saving the next base (full backup) fail. Changes must still be saved in the meantime.
    let in_the_way = folder.join("base.part");
    fs::create_dir(&in_the_way).unwrap();
    assert!(!Backup::start(&folder, server).running.child.wait().unwrap().success());
    assert!(folder.join(format!("changes-{gone:020}.log")).exists());
    fs::remove_dir(&in_the_way).unwrap();
    let mut backup = Backup::start(&folder, server);
    backup.wait(server, |archive| archive.bases().len() > 2);
    let newest = change(&client, &mut prng, 10, &mut states).await;
    backup.wait_for_revision(server, newest);

    for revision in [4, 20, 40, last - 3, last, newest] {
        compare(&folder, &mut target[0], revision, &states).await;
    }
    let data = text(&target[0].data).to_owned();
    drop(fs::remove_dir_all(&data));
    let lost = (last + 1).to_string();
    let restore = |flag: &str, at: &str| {
        run(&["restore", text(&folder), flag, at, "--keep-revisions", "--data-dir", &data])
    };
    let saved = format!("to {last}, and those from {gone} on");
    assert_fails(&restore("--revision", &lost), &[&saved]);
    let spans = format!("verified; revisions 2 to {last} and {gone} to {newest}, bases: 3");
    assert_succeeds(&run(&["backup", "--verify", text(&folder)]), &[&spans]);
    let begin = "the backup begins with revision 2 at 20";
    assert_fails(&restore("--at", "2020-01-01T00:00:00Z"), &[begin]);
    let advice = format!("use --revision {newest} instead of --at");
    assert_fails(&restore("--at", "2100-01-01T00:00:00Z"), &[&advice]);

    // A restarted backup deletes expired full backups right away, because a full disk may prevent
    // it from saving a new one first.
    drop(backup);
    let mut backup = Backup::start_with(&folder, &server.client, &["--keep", "1ms"]);
    backup.wait(server, |archive| archive.bases().len() == 1);
}

#[test]
fn deleted_files_are_replaced_and_sigterm_saves_the_last_write() {
    let server = cluster("continuous-stop", 1).remove(0);
    let folder = server.data.with_extension("backups");
    let mut backup = Backup::start(&folder, &server);
    server.wait_for_text("saved from", || backup.log());
    fs::remove_file(folder.join(base_name(Revision(2)))).unwrap();
    server.wait_for_text("is lost or damaged", || backup.log());
    backup.wait_for_revision(&server, 2);
    fs::remove_file(folder.join(format!("changes-{:020}.log", 2))).unwrap();
    backup.wait_for_revision(&server, 2);
    // The paused process receives the write and the signal together.
    backup.running.signal("STOP").unwrap();
    server.put("last", "1");
    backup.running.signal("TERM").unwrap();
    backup.running.signal("CONT").unwrap();
    assert!(backup.running.wait_for_end(TEST_TIME_MAX).unwrap().success(), "{}", backup.log());
    assert_succeeds(&run(&["backup", "--verify", text(&folder)]), &["revisions 2 to 3"]);
}

#[test]
fn change_of_a_quota_is_saved_while_running_and_at_a_stop() {
    let mut nodes = nodes("continuous-quotas", 2);
    found(&mut nodes[..1], &[]);
    let server = &nodes[0];
    server.put("first", "1");
    let folder = server.data.with_extension("backups");
    let mut backup = Backup::start(&folder, server);
    server.wait_for_text("saved from", || backup.log());
    server.put("a/key", "1");
    server.wait(&["quota", "set", "a/", "1MiB"], |_| true);
    backup.wait(server, |archive| archive.bases().len() > 1);
    backup.running.signal("STOP").unwrap();
    server.wait(&["quota", "set", "b/", "2MiB"], |_| true);
    server.put("b/key", "1");
    backup.running.signal("TERM").unwrap();
    backup.running.signal("CONT").unwrap();
    assert!(backup.running.wait_for_end(TEST_TIME_MAX).unwrap().success(), "{}", backup.log());

    let restore = ["restore", text(&folder), "--data-dir", text(&nodes[1].data)];
    assert_succeeds(&run(&restore), &["Prefix quotas restored: 2"]);
    nodes[1].start(&[]);
    let quotas = |node: &Node| node.wait(&["quota", "list"], |_| true);
    assert_eq!(quotas(&nodes[1]), quotas(&nodes[0]));
}

/// Both histories have the same cluster id, and lack the key before and after revision 3.
#[tokio::test]
async fn backup_that_ends_with_a_deletion_resumes_only_in_the_same_history() {
    let (mut server, client) = server_with_client("continuous-history");
    let folder = server.data.with_extension("backups");
    let put = Request::RequestPut(PutRequest { key: "t".into(), ..Default::default() });
    let nested = [put, delete("t", "")].map(|it| Request::RequestTxn(transaction([it])));
    client.txn(transaction(nested)).await.unwrap();
    Backup::start(&folder, &server).wait_for_revision(&server, 3);
    for expected in ["resuming after revision 3", "the backup of another cluster"] {
        let policy = Policy { keep: TEST_TIME_MAX, base_every: TEST_TIME_MAX };
        let reporter = Arc::new(NoMessages);
        let metrics = continuous::Metrics::default();
        let stop = CancellationToken::new();
        let run = continuous::run(
            client_builder(&server.client),
            &folder,
            policy,
            reporter,
            metrics,
            &stop,
        );
        let message = format!("{:#}", run.await.unwrap_err());
        assert!(message.contains(expected), "{message}");
        server.kill();
        fs::remove_dir_all(&server.data).unwrap();
        found(std::slice::from_mut(&mut server), &[]);
        (0..2).for_each(|_| server.put("first", "1"));
    }
}

/// Changes to authentication and leases do not increase the revision, but must still be backed up.
#[tokio::test(flavor = "multi_thread")]
async fn authentication_and_leases_are_restored_without_key_changes() {
    restore_metadata("", "1").await;
    // Through etcd's API, they are saved only with the revision of the next poll.
    restore_metadata("/kvraft.v1.Backup/Metadata", "2").await;
}

async fn restore_metadata(missing_call: &'static str, revision: &str) {
    let mut nodes = nodes("continuous-metadata", 2);
    found(&mut nodes[..1], &[]);
    let server = &nodes[0];
    server.wait(&["user", "add", "root:r"], |printed| printed.contains("created"));
    let connect = |node: &Node| Client::builder().endpoints([&node.client]).user("root", "r");
    let client = connect(server).build().unwrap();
    client.auth().user_grant_role("root", "root").await.unwrap();
    client.lease_grant_with(LeaseGrantRequest { id: 1, ttl: 5000 }).await.unwrap();
    let folder = server.data.with_extension("backups");
    let metrics = kvraft_ports::free_address().to_string();
    let flags = ["--user", "root:r", "--listen-metrics", &metrics];
    let mut backup =
        Backup::start_with(&folder, &proxy_without(missing_call, &server.client), &flags);
    backup.wait_for_revision(server, 1);
    client.lease_revoke(1).await.unwrap();
    client.lease_grant_with(LeaseGrantRequest { id: 2, ttl: 5000 }).await.unwrap();
    client.auth().enable().await.unwrap();
    // Write a key: once its revision is saved, the changes above are saved too.
    client.put("later", "1").await.unwrap();
    backup.wait_for_revision(server, 2);
    server.wait_for_text(", lag ", || backup.log());
    for series in ["revision 2\n", "restorable 1\n", "age_seconds 0."] {
        let fetch = || crate::fixtures::fetch_metrics(&metrics).unwrap();
        server.wait_for_text(&format!("\nkvraft_backup_{series}"), fetch);
    }
    drop(backup);

    let restore =
        ["restore", text(&folder), "--revision", revision, "--data-dir", text(&nodes[1].data)];
    assert!(run(&restore).status.success());
    nodes[1].start(&[]);
    nodes[1].wait(&["get", "x", "--user", "root:r"], |_| true);
    assert!(!nodes[1].execute(&["get", "x"]).status.success(), "authentication is on");
    let leases = connect(&nodes[1]).build().unwrap().lease_list().await.unwrap().leases;
    assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [2]);
}

/// The command that `kvraft revert` lists restores keys whose history the cluster has compacted.
#[test]
fn revert_finds_a_compacted_deletion_in_the_backup() {
    let server = cluster("continuous-revert", 1).remove(0);
    let folder = server.data.with_extension("backups");
    let snapshot = server.data.with_extension("db");
    let mut backup = Backup::start(&folder, &server);
    backup.wait_for_revision(&server, 2);
    for key in ["user/1", "user/2", "user/kept"] {
        server.put(key, "x");
    }
    server.wait(&["del", "--range", "user/1", "user/3"], |_| true);
    server.put("later", "x");
    server.wait(&["backup", text(&snapshot)], |_| true);
    backup.wait_for_revision(&server, 7);
    server.wait(&["compact", "7"], |_| true);

    let revert = |flags: &[&str]| {
        server.execute(&[&["revert", "user/", "--prefix", "--command-timeout=4m"], flags].concat())
    };
    assert_fails(&revert(&[]), &["up to revision 7, add --from"]);
    for from in [&folder, &snapshot].map(|path| format!("--from={}", text(path))) {
        let command = format!("kvraft revert user/ --prefix --to 5 {from}");
        assert_fails(&revert(&[&from]), &["revision 6: 2 keys", &command]);
        assert_succeeds(&revert(&[&from, "--yes"]), &["Nothing reverted", &command]);
        assert_succeeds(&revert(&[&from, "--to=5", "--dry-run"]), &["2 restore"]);
    }
}

/// Writes a key, waits until the backup has it, and returns its revision and a time at which it was
/// the newest.
fn save_write(backup: &Backup, server: &Node, value: &str) -> (i64, u64) {
    server.put("key", value);
    let revision = server.status()["header"]["revision"].as_i64().unwrap();
    let newest_mark = || {
        let archive = Archive::open(&RealDisk::inspect(&backup.folder).ok()?).ok()?;
        archive.choose(Some(Revision(revision))).ok()?.mark()
    };
    let is_saved = |mark: &Mark| mark.revision == Revision(revision);
    let mark = server.wait_for(|| newest_mark().filter(is_saved).ok_or_else(|| backup.log()));
    (revision, mark.wall_ms)
}

/// One backup process outlives a recovery and a restore. Its endpoints also lead to a member that
/// has survived from the first cluster, and to a foreign cluster that was restored.
#[test]
fn backup_continues_with_each_successor_and_ignores_other_clusters() {
    let mut servers = cluster("continuous-successor", 2);
    let mut foreign = cluster("continuous-foreign", 1).remove(0);
    foreign.put("key", "foreign");
    foreign.kill();
    let folder = servers[0].data.with_extension("backups");
    let endpoints = [&foreign, &servers[1], &servers[0]].map(|node| &*node.client).join(",");
    let backup = Backup::start_with(&folder, &endpoints, &["--command-timeout=2s"]);
    let mut saved = vec![save_write(&backup, &servers[0], "0")];

    servers.iter_mut().for_each(|server| server.kill());
    let recover = |node: &Node| {
        success(&run(&["recover", "--force-new-cluster", "--yes", "--data-dir", text(&node.data)]))
    };
    let exported = foreign.data.with_extension("db");
    success(&run(&["export", text(&exported), "--data-dir", text(&foreign.data)]));
    fs::remove_dir_all(&foreign.data).unwrap();
    success(&run(&["restore", text(&exported), "--data-dir", text(&foreign.data)]));
    foreign.start(&[]);
    foreign.wait_for_text("its keys differ from the saved ones", || backup.log());
    recover(&servers[0]);
    servers[0].start(&[]);
    saved.push(save_write(&backup, &servers[0], "1"));
    servers[1].start(&[]);
    saved.push(save_write(&backup, &servers[0], "2"));

    // The restore goes back to the first cluster's state, while the backup is stopped.
    drop(backup);
    servers[0].kill();
    fs::remove_dir_all(&servers[0].data).unwrap();
    let first = format!("--revision={}", saved[0].0);
    success(&run(&["restore", text(&folder), &first, "--data-dir", text(&servers[0].data)]));
    servers[0].start(&[]);
    servers[0].wait(&["get", "key"], |printed| printed == "key\n0\n");
    let backup = Backup::start_with(&folder, &endpoints, &["--command-timeout=2s"]);
    saved.push(save_write(&backup, &servers[0], "3"));

    success(&run(&["backup", "--verify", text(&folder)]));
    for (value, (_, wall_ms)) in saved.iter().enumerate() {
        let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(*wall_ms) * 1_000_000);
        let at = format!("--at={}", time.unwrap().format(&Rfc3339).unwrap());
        let revert = ["revert", "key", "--overwrite", "--yes", "--from", text(&folder), &at];
        success(&servers[0].execute(&[&revert[..], &["--command-timeout=4m"]].concat()));
        assert_eq!(servers[0].wait(&["get", "key"], |_| true), format!("key\n{value}\n"));
    }
}

/// A cluster that is founded again has the saved id. Once it has passed the saved revision and
/// compacted it, only its keys tell it apart.
#[test]
fn backup_rejects_a_cluster_with_the_same_id_after_a_compaction() {
    let mut server = cluster("continuous-twin", 1).remove(0);
    let folder = server.data.with_extension("backups");
    save_write(&Backup::start(&folder, &server), &server, "saved");
    server.kill();
    fs::remove_dir_all(&server.data).unwrap();
    found(std::slice::from_mut(&mut server), &[]);
    for key in ["first", "other", "a", "b"] {
        server.put(key, "1");
    }
    server.wait(&["compact", "5"], |_| true);
    let mut backup = Backup::start(&folder, &server);
    assert!(!backup.running.wait_for_end(TEST_TIME_MAX).unwrap().success());
    assert!(backup.log().contains("the backup of another cluster"), "{}", backup.log());
}

/// The copy has the saved keys and a raised revision, and no member of the original responds.
#[test]
fn backup_rejects_a_copy_that_was_restored_while_the_original_ran() {
    let mut server = cluster("continuous-copy", 1).remove(0);
    let folder = server.data.with_extension("backups");
    let (_, wall_ms) = save_write(&Backup::start(&folder, &server), &server, "saved");
    let mut restore = |minutes_ago: u64| {
        server.kill();
        fs::remove_dir_all(&server.data).unwrap();
        let start = start_revision_at(wall_ms - minutes_ago * 60_000).unwrap();
        let start = format!("--start-revision={start}");
        success(&run(&["restore", text(&folder), &start, "--data-dir", text(&server.data)]));
        server.start(&[]);
        server.put("written", "later");
        let backup = Backup::start(&folder, &server);
        let has_verdict = |log: &String| log.contains("successor") || log.contains("ignoring");
        server.wait_for(|| Some(backup.log()).filter(has_verdict).ok_or_else(|| backup.log()))
    };
    let log = restore(60);
    assert!(log.contains("while the saved cluster was still running"), "{log}");
    // This difference can result from the machines' clocks.
    fs::remove_file(folder.with_extension("backup-log")).unwrap();
    let log = restore(1);
    assert!(log.contains("continuing with cluster"), "{log}");
}
