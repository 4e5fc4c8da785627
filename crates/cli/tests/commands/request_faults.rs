//! Tests the faults that `kvraft chaos` injects into requests, and the client mistakes that it
//! reports. Each test sends the requests itself, in the role of the program under test.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use futures::TryStreamExt as _;
use kvraft_client::{Client, Error, proto::etcdserverpb::RangeRequest};
use kvraft_http::{Request, Response};
use kvraft_launcher::Guard;
use kvraft_wait::retry;
use serde_json::Value;

use crate::nodes::{
    KVRAFT, TEST_TIME_MAX, assert_fails, block_on, client_builder, folder, run, spawn, text,
};

/// A running `kvraft chaos`. Its command only waits for the test to finish, which keeps the cluster
/// up for the test's own requests.
struct Chaos {
    root: PathBuf,
    endpoints: Vec<String>,
    _process: Guard,
}

impl Chaos {
    fn start(name: &str, plan: &str) -> Self {
        let root = folder(name);
        fs::write(root.join("plan"), plan).unwrap();
        let script =
            "echo {endpoints} >new; mv new endpoints; until [ -e done ]; do sleep .1; done";
        let mut command = Command::new(KVRAFT);
        command.current_dir(&root).args(["chaos", "--plan=plan", "--json", "--allow-writes=a"]);
        command.arg("--out=out");
        let process = spawn(command.args(["--", "sh", "-c", script]), &root.join("log"));
        let read = || fs::read_to_string(root.join("endpoints"));
        let endpoints = retry(TEST_TIME_MAX, read).unwrap();
        let endpoints = endpoints.trim().split(',').map(str::to_owned).collect();
        Self { root, endpoints, _process: process }
    }

    fn client(&self, index: usize) -> Client {
        client_builder(&self.endpoints[index]).build().unwrap()
    }

    /// Prepares a request to the JSON gateway.
    fn post(&self, path: &str, body: &str) -> Request {
        Request::new(&self.endpoints[0], &format!("POST /v3/{path}"), body)
    }

    fn call(&self, path: &str, body: &str) -> Response {
        self.post(path, body).send_blocking().unwrap()
    }

    fn report(self) -> Value {
        fs::write(self.root.join("done"), "").unwrap();
        let read = || {
            let log = fs::read_to_string(self.root.join("log")).unwrap();
            log.lines().find_map(|line| serde_json::from_str(line).ok()).ok_or(log)
        };
        retry(TEST_TIME_MAX, read).unwrap()
    }
}

#[test]
fn grpc_faults_lose_responses_expire_leases_and_compact() {
    let plan = "set servers 1\non put 1 lose-response\non keep-alive 1 expire-lease\n\
                on keep-alive 2 expire-lease\non watch 1 compact 100ms";
    let chaos = Chaos::start("request-faults-grpc", plan);
    block_on(async {
        let client = chaos.client(0);
        assert!(matches!(client.put("a", "1").await, Err(Error::Unknown { .. })));
        assert_eq!(client.get("a").await.unwrap().unwrap().value, "1");
        let mut watch = client.watch("a").start_revision(3).open().await.unwrap();
        assert!(matches!(watch.try_next().await, Err(Error::Compacted { revision: 4 })));
        let pair = client.get("a").await.unwrap().unwrap();
        assert_eq!((pair.value, pair.version), ("1".into(), 3));
        let lease = client.lease_grant(Duration::from_secs(1)).await.unwrap().id;
        let expired = client.lease_keep_alive(lease).await.unwrap_err().to_string();
        assert_eq!(expired, "etcdserver: requested lease not found");
        let long = client.lease_grant(Duration::from_secs(3600)).await.unwrap().id;
        assert_eq!(client.lease_keep_alive(long).await.unwrap_err().to_string(), expired);
    });
    assert_eq!(chaos.report()["verdict"], "clean");
}

#[tokio::test]
async fn only_serializable_reads_show_the_last_revision_of_their_server() {
    for (effect, stale_count, detail) in [
        ("stale", 1, "reads \"a\" at revision 2 instead of 3"),
        ("stale 600s", 2, "serializable reads lag, starting with \"a\""),
    ] {
        let plan = format!("on serializable-get 1 {effect}");
        let chaos = Chaos::start("request-faults-stale", &plan);
        let lagging = chaos.client(1);
        lagging.put("a", "old").await.unwrap();
        chaos.client(0).put("a", "new").await.unwrap();
        let request = RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
        for _ in 0..stale_count {
            let stale = lagging.range(request.clone()).await.unwrap();
            assert_eq!((stale.header.unwrap().revision, &stale.kvs[0].value[..]), (2, &b"old"[..]));
        }
        assert_eq!(lagging.get("a").await.unwrap().unwrap().value, "new");
        let report = chaos.report();
        assert_eq!(report["faults"][0]["text"], format!("{plan}: {detail}"));
        assert_eq!(report["coverage"][6]["is_judged"], true);
    }
}

#[test]
fn delayed_write_back_overwrites_a_later_put_and_is_reported() {
    let plan = "set servers 1\non write-back 1 await-change 600s";
    let chaos = Chaos::start("request-faults-race", plan);
    block_on(async {
        let client = chaos.client(0);
        client.get("a").await.unwrap();
        futures::future::try_join(client.put("a", "x"), client.put("a", "y")).await.unwrap();
    });
    let report = chaos.report();
    let guide = "docs/guides/writing-a-client.md#lost-update";
    assert_eq!(report["findings"][0]["guide"], guide, "{report}");
}

#[test]
fn cut_off_ends_a_json_watch_that_requires_a_leader() {
    let chaos = Chaos::start("request-faults-cut-off", "on watch 1 cut-off 600s");
    let watch = chaos.post("watch", r#"{"create_request":{"key":"Yg=="}}"#);
    let watch = watch.header("grpc-metadata-hasleader", "true").until("no leader");
    assert!(watch.send_blocking().unwrap().body.contains("no leader"));
    let report = chaos.report();
    assert_eq!(report["coverage"][7]["is_judged"], true, "{report}");
}

#[test]
fn campaign_fault_expires_the_waiter_and_spares_the_holder() {
    let plan = "set servers 1\non campaign 1 expire-lease";
    let chaos = Chaos::start("request-faults-campaign", plan);
    let await_contenders = |count: usize| {
        let list = || {
            let listed = chaos.call("kv/range", r#"{"key":"YQ==","range_end":"Yg=="}"#).body;
            if listed.matches("lease").count() == count { Ok(listed) } else { Err(listed) }
        };
        retry(TEST_TIME_MAX, list).unwrap()
    };
    let mut holder = Command::new(KVRAFT);
    holder.args(["lock", "a", "--ttl=3600", "--endpoints", &chaos.endpoints[0]]);
    let _holder = spawn(&mut holder, &chaos.root.join("holder"));
    await_contenders(1);
    chaos.call("lease/grant", r#"{"ID":7,"TTL":3600}"#);
    let waiter = chaos.post("lock/lock", r#"{"name":"YQ==","lease":7}"#);
    std::thread::spawn(move || waiter.send_blocking());
    let expired = || {
        let lease = chaos.call("lease/timetolive", r#"{"ID":7}"#).body;
        if lease.contains(r#""TTL":"-1""#) { Ok(()) } else { Err(lease) }
    };
    retry(TEST_TIME_MAX, expired).unwrap();
    await_contenders(1);
    let fault = "on campaign 1 expire-lease: delays the keep-alives of lease 7, and revokes it";
    assert_eq!(chaos.report()["faults"][0]["text"], fault);
}

#[test]
fn json_client_that_resumes_without_a_revision_is_reported() {
    let plan = "set servers 1\non write 1 lose-response\non watch 1 break 100ms\n\
                on watch 3 break 600ms";
    let chaos = Chaos::start("request-faults-json", plan);
    let lost = chaos.call("kv/put", r#"{"key":"YQ=="}"#);
    assert!(lost.status == 503 && lost.body.contains("request timed out"), "{lost}");
    let watch =
        |fields: &str| chaos.post("watch", &format!(r#"{{"create_request":{{{fields}}}}}"#));
    let until_broken = |fields| {
        let ended = watch(fields).send_blocking();
        assert!(!matches!(ended, Err(kvraft_http::Error::Io(_))), "{ended:?}");
    };
    until_broken(r#""key":"YQ==","start_revision":3"#);
    let resumed = watch(r#""key":"YQ==""#).until("created").send_blocking().unwrap();
    assert!(resumed.body.contains("created"), "{resumed}");
    // Wait on another watch to let time pass. `kvraft chaos` reports a missed change only after the
    // program has had time to catch up with a range read.
    until_broken(r#""key":"Yg==""#);
    let report = chaos.report();
    assert_eq!(report["verdict"], "mistake", "{report}");
    let summary = "The program never saw a change of \"a\" that happened while its watch was \
                   reconnecting.";
    assert_eq!(report["findings"][0]["summary"], summary);
    let client = report["findings"][0]["client"].as_str().unwrap();
    assert!(client.ends_with(&format!("[{}]", std::process::id())), "{client}");
    assert_eq!(report["coverage"][0]["is_judged"], true);
}

#[test]
fn fault_that_the_cluster_rejects_is_noted() {
    let chaos = Chaos::start("request-faults-rejected", "set servers 1\non list 1 write");
    chaos.call("kv/put", r#"{"key":"YQ=="}"#);
    chaos.call("maintenance/alarm", r#"{"action":"ACTIVATE","memberID":1,"alarm":"NOSPACE"}"#);
    chaos.call("kv/range", r#"{"key":"YQ==","range_end":"Yg=="}"#);
    let notes = chaos.report()["notes"].to_string();
    assert!(notes.contains("could not complete `on list 1 write`"), "{notes}");
}

#[test]
fn plan_may_write_only_with_permission() {
    let plan = folder("request-faults-denied").join("plan");
    fs::write(&plan, "set servers 1\non list 1 write").unwrap();
    assert_fails(&run(&["chaos", "--plan", text(&plan), "--", "true"]), &["--allow-writes PREFIX"]);
}
