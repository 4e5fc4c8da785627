//! Tests that a collector for etcd's log can parse every line.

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
fn console_format_and_checks_print_text() {
    let site = Site::new("text-logs", 1);
    for flag in ["--log-format=console", "--check-config"] {
        let log = site.refusal(&format!("{flag} --unknown=1"), &[]);
        assert_eq!(log, "error: etcd has no flag --unknown\n");
    }
}
