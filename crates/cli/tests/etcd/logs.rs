//! Tests that programs which read etcd's log can parse every line, and find the ones they await.

use serde_json::Value;

use crate::site::Site;

fn parse(log: &str) -> Vec<Value> {
    let whole = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let lines: Vec<Value> = whole.map(|line| serde_json::from_str(line).expect(line)).collect();
    assert!(lines.iter().all(|it| it["ts"].is_string() && it["msg"].is_string()), "{log}");
    lines
}

#[test]
fn early_warnings_events_and_fatal_errors_are_json() {
    let site = Site::new("logs", 1);
    for (format, [warn, info, fatal]) in
        [("", ["warn", "info", "fatal"]), ("--log-format=json", ["WARN", "INFO", "ERROR"])]
    {
        let server = site.start(0, &format!("{format} --snapshot-count 5"), &[]);
        // The server can answer requests before it has written this line.
        server.wait_for_log(r#""msg":"serving""#);
        let lines = parse(&server.log());
        assert_eq!(lines[0]["level"], warn);
        let serving = lines.iter().find(|line| line["msg"] == "serving").unwrap();
        assert!(serving["level"] == info && serving["clients"] == site.client(0), "{serving}");
        assert!(lines.iter().all(|it| format.is_empty() || it["message"] == it["msg"]));
        // Without a mistake in the flags, the port is in use.
        for mistake in ["", "word", "--unknown=1 --proxy=on", "--log-level=loud"] {
            let lines = parse(&site.refusal(&format!("{format} {mistake}"), &[]));
            assert_eq!(lines.last().unwrap()["level"], fatal, "{mistake}");
        }
    }
}

#[test]
fn peer_of_another_cluster_is_logged_with_the_level_and_message_of_etcd() {
    const MESSAGE: &str = "request sent was ignored due to cluster ID mismatch";
    let site = Site::new("mismatch-log", 2);
    let servers = [0, 1].map(|at| site.spawn(at, &format!("--initial-cluster-token t{at}"), &[]));
    let lines = servers.each_ref().map(|server| {
        server.wait_for(|| {
            let found = parse(&server.log()).into_iter().find(|line| line["msg"] == MESSAGE);
            found.ok_or_else(|| "no mismatch is logged".to_owned())
        })
    });
    for (own, other) in [(&lines[0], &lines[1]), (&lines[1], &lines[0])] {
        assert_eq!(own["level"], "error");
        assert_eq!(own["remote-peer-cluster-id"], other["local-member-cluster-id"]);
        assert_ne!(own["remote-peer-cluster-id"], own["local-member-cluster-id"]);
        assert!(own["error"].as_str().unwrap().contains("the same token"), "{own}");
    }
}

#[test]
fn console_format_and_checks_print_text() {
    let site = Site::new("text-logs", 1);
    for flag in ["--log-format=console", "--check-config"] {
        let log = site.refusal(&format!("{flag} --unknown=1"), &[]);
        assert_eq!(log, "error: etcd has no flag --unknown\n");
    }
}
