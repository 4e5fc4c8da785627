//! Tests `kvraft follow` with kvraft as its source. `cargo xtask conformance` follows a real etcd.

use std::{fs, net::TcpListener, process::Command};

use crate::{
    doubles::{STATUS, proxy_without},
    nodes::{
        KVRAFT, TEST_TIME_MAX, assert_fails, folder, nodes, run, server_with_client, spawn,
        success, text,
    },
};

#[test]
fn interrupted_cutover_fails() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let log = folder("follow-interrupted").join("log");
    let follow = ["follow", "--finish", "--from", &address, "--endpoints", &address];
    let mut running = spawn(Command::new(KVRAFT).args(follow), &log);
    let _connection = listener.accept().unwrap();
    running.signal("TERM").unwrap();
    assert_eq!(running.wait_for_end(TEST_TIME_MAX).unwrap().code(), Some(1));
    assert!(fs::read_to_string(log).unwrap().contains("before the cutover was complete"));
}

#[tokio::test(flavor = "multi_thread")]
async fn cutover_outlasts_a_lost_lock_and_copies_deletions_until_a_client_writes() {
    let (old, source) = server_with_client("follow-old");
    // Together, these keys exceed the size limit of a request.
    for byte in 0..60 {
        source.put([&b"long"[..], &[byte; 30_000]].concat(), "").await.unwrap();
    }
    let mut new = nodes("follow-new", 1).remove(0);
    let [file, log] = ["db", "follow-log"].map(|it| new.data.with_extension(it));
    old.wait(&["backup", text(&file)], |_| true);
    success(&run(&["import", text(&file), "--data-dir", text(&new.data)]));
    new.start(&[]);
    let target = new.connect();
    let from = proxy_without(STATUS, &old.client);
    let follow = ["follow", "--finish", "--from", &from, "--endpoints", &new.client];
    target.compact(2, true).await.unwrap();
    assert_fails(&run(&follow), &["no comparable hash for revision 62"]);
    source.compact(2, true).await.unwrap();

    let lease = source.lease_grant(TEST_TIME_MAX).await.unwrap();
    let await_log = |text| new.wait_for_text(text, || fs::read_to_string(&log).unwrap());
    let mut running = spawn(Command::new(KVRAFT).args(follow), &log);
    await_log("revision 62.\nStop etcd now");
    assert_eq!(target.lease_time_to_live(lease.id, false).await.unwrap().granted_ttl, lease.ttl);
    old.wait(&["del", "long", "--prefix"], |_| true);
    new.wait(&["get", "long", "--prefix", "--count-only"], |count| count == "0\n");
    for lease in target.lease_list().await.unwrap().leases {
        // After the loss of one lease, the command may revoke the other itself.
        drop(target.lease_revoke(lease.id).await);
    }
    assert!(!running.wait_for_end(TEST_TIME_MAX).unwrap().success());
    assert_fails(&old.execute(&["put", "late", "1"]), &["space exceeded"]);

    let _running = spawn(Command::new(KVRAFT).args(follow), &log);
    await_log("revision 63.\nStop etcd now");
    new.put("first", "2");
    source.delete("first").await.unwrap();
    await_log("clients now write to the new cluster");
    assert_eq!(target.get("first").await.unwrap().unwrap().value, "2");

    old.wait(&["user", "add", "root:r"], |_| true);
    old.wait(&["auth", "enable"], |_| true);
    assert_fails(&run(&[&follow[..], &["--from-user=root:r"]].concat()), &["add --unguarded"]);
}
