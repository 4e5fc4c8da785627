use std::time::Duration;

use parking_lot::Mutex;

use super::*;
use crate::cluster::timeline::Timeline;

const PUT: &str = r#"{"at":1,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}"#;
const ACKNOWLEDGED: &str = r#"{"at":2,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}"#;

/// Returns the violated checks. Each log lists values of the key `a`, which arrive at 1 s, 2 s and
/// so on, with `-` for a deletion. The key's lease is promised until 2 s.
fn violated(lines: &[&str], logs: &[&[&'static str]]) -> Vec<&'static str> {
    let log = |values: &&[&'static str]| {
        let changes = (2..).zip(*values).map(|(revision, value): (i64, _)| {
            let value = (*value != "-").then(|| Bytes::from(*value));
            let at = Duration::from_secs(revision.unsigned_abs() - 1);
            (Change { revision, key: "a".into(), value }, at)
        });
        Mutex::new(WatchLog { changes: changes.collect(), error: None })
    };
    let evidence = Evidence {
        timeline: Timeline::new(),
        history: Mutex::new(History::from_jsonl(&lines.join("\n")).unwrap()),
        watches: logs.iter().map(log).collect(),
        promises: Mutex::new([("a".into(), Duration::from_secs(2))].into()),
    };
    check(&evidence).violations.iter().map(|violation| violation.check).collect()
}

#[test]
fn consistent_evidence_passes() {
    assert!(violated(&[PUT, ACKNOWLEDGED], &[&["1", "-"], &["1"]]).is_empty());
    assert!(violated(&[PUT], &[&["1"]]).is_empty());
    assert!(violated(&[PUT], &[&[]]).is_empty());
}

#[test]
fn each_inconsistency_violates_its_check() {
    assert_eq!(violated(&[PUT], &[&["1"], &["2"]]), ["watch-is-complete"]);
    assert_eq!(violated(&[PUT], &[&["1", "1"]]), ["exactly-once"]);
    assert_eq!(violated(&[PUT, ACKNOWLEDGED], &[&["2"]]), ["linearizable"]);
    assert_eq!(violated(&[], &[&["-"]]), ["lease-lives-its-time"]);
    let failed = r#"{"at":2,"client":1,"op":1,"failed":"no leader"}"#;
    assert_eq!(violated(&[PUT, failed], &[&["1"]]), ["failed-is-honest"]);
    let get = r#"{"at":3,"client":2,"op":1,"invoke":{"range":{"key":"a"}}}"#;
    let stale = r#"{"at":4,"client":2,"op":1,"ok":{"revision":1,"answers":[{"range":[]}]}}"#;
    let found = violated(&[PUT, ACKNOWLEDGED, get, stale], &[&["1"]]);
    assert_eq!(found, ["linearizable"]);
    let without_watchers = violated(&[PUT, ACKNOWLEDGED, get, stale], &[&[]]);
    assert_eq!(without_watchers, ["linearizable-search"]);
}
