use serde_json::{Value, json};

use super::*;

/// A successful request to `member` of `cluster` in the given second of an hour.
fn line(second: u32, (cluster, member): (&str, &str), action: &str, kvraft: &Value) -> Value {
    json!({
        "@timestamp": format!("2027-01-02T03:{:02}:{:02}.000Z", second / 60, second % 60),
        "service": { "id": member },
        "labels": { "cluster_id": cluster },
        "event": { "action": action, "outcome": "success" },
        "kvraft": kvraft,
    })
}

fn write(second: u32, server: (&str, &str), revision: i64, mut key: Value) -> Value {
    key["changed"] = true.into();
    line(second, server, "KV/Txn", &json!({ "revision": revision, "keys": [key] }))
}

fn put(second: u32, server: (&str, &str), revision: i64) -> Value {
    write(second, server, revision, json!({ "op": "put", "key": "k" }))
}

fn start(second: u32, server: (&str, &str)) -> Value {
    line(second, server, "Audit/Start", &json!({}))
}

fn search_all() -> Search {
    Search::new(ChangesRequest { key: "\0".into(), range_end: "\0".into(), limit: 9 }, false)
}

/// Returns the revision, action and key of each row, and the warnings.
fn search(files: &[&[Value]]) -> (Vec<String>, String) {
    let mut search = search_all();
    for lines in files {
        let lines: Vec<_> = lines.iter().map(Value::to_string).collect();
        search.read(lines.join("\n").as_bytes()).unwrap();
    }
    assert_eq!(search.counts, BTreeMap::new());
    let (events, warnings) = search.finish().unwrap();
    (events.iter().map(|it| it.row().unwrap()[1..4].join(" ")).collect(), warnings.join("\n"))
}

const A: (&str, &str) = ("c", "a");
const B: (&str, &str) = ("c", "b");

#[test]
fn revisions_order_changes_despite_clocks_and_retries() {
    let (rows, warnings) = search(&[&[put(9, A, 2), put(9, A, 4)], &[put(1, B, 3), put(20, B, 4)]]);
    assert_eq!(rows, ["4 put k", "3 put k", "2 put k"]);
    assert_eq!(warnings, "");
}

#[test]
fn changes_after_a_restore_come_first() {
    let before = [put(1, A, 2), put(2, A, 3), line(3, A, "Audit/Stop", &json!({}))];
    for after in [&[put(5, ("d", "x"), 2)][..], &[start(4, A), put(5, A, 2)], &[put(900, B, 2)]] {
        let (rows, warnings) = search(&[after, &before]);
        assert_eq!(rows, ["2 put k", "3 put k", "2 put k"]);
        assert!(warnings.starts_with("the logs span a restore"), "{warnings}");
    }
    let (_, warnings) = search(&[&before, &[start(4, ("d", "x"))]]);
    assert!(warnings.contains("before 2027-01-02T03:00:04Z may be undone"), "{warnings}");
}

#[test]
fn restore_with_the_same_id_is_found_through_other_keys() {
    let other = write(5, A, 2, json!({ "op": "put", "key": "other" }));
    let mut search =
        Search::new(ChangesRequest { key: "k".into(), limit: 1, ..Default::default() }, false);
    search.read(format!("{}\n{}\n{other}", put(1, A, 2), start(4, A)).as_bytes()).unwrap();
    assert!(search.finish().unwrap().1.concat().contains("before 2027-01-02T03:00:04Z"));
}

#[test]
fn upgrade_from_lines_without_a_cluster_is_no_restore() {
    let stop = line(2, ("", "a"), "Audit/Stop", &json!({}));
    let (rows, warnings) = search(&[&[put(1, ("", "a"), 2), stop, start(3, A), put(4, A, 3)]]);
    assert_eq!(rows, ["3 put k", "2 put k"]);
    assert_eq!(warnings, "");
}

#[test]
fn end_of_a_lease_deletes_only_the_keys_that_still_have_it() {
    let leased = |key| write(1, A, 2, json!({ "op": "put", "key": key, "lease": "7" }));
    let mut changes = ["k", "kept", "x1", "z"].map(leased).to_vec();
    changes.extend([
        put(2, A, 3),
        write(3, A, 4, json!({ "op": "put", "key": "kept", "keeps_lease": true })),
        write(4, A, 5, json!({ "op": "delete", "key": "x", "range_end": "y" })),
    ]);
    for (action, revision, start) in [
        ("Lease/Expire", 6, "6 delete: lease 7 expired"),
        ("Lease/LeaseRevoke", 6, "6 delete: lease 7 revoked"),
    ] {
        let end = line(5, B, action, &json!({ "lease": "7", "revision": revision }));
        let (rows, _) = search(&[&[end], &changes]);
        assert_eq!(
            rows[..3],
            [&format!("{start} z"), &format!("{start} kept"), "5 delete prefix x"]
        );
    }
}

#[test]
fn crash_is_found_across_files() {
    let (_, warnings) = search(&[&[start(5, A)], &[put(1, A, 2)], &[start(2, B)]]);
    assert_eq!(warnings, "crashes or missing files, so lines may be lost: 1");
}

#[test]
fn gaps_are_reported_once_and_only_the_newest_in_full() {
    let gap = |second| {
        let mut gap = line(second, A, "Audit/Gap", &json!({}));
        gap["event"]["start"] = "2027-01-02T03:00:00.000Z".into();
        gap
    };
    let gaps = Vec::from_iter((1..=12).map(gap));
    let (_, warnings) = search(&[&gaps, &gaps]);
    let newest = "gap after an unclean stop of a: lines from 2027-01-02T03:00:00Z to \
                  2027-01-02T03:00:12Z may be lost\n";
    assert!(warnings.starts_with(newest) && warnings.ends_with("older gaps: 2"), "{warnings}");
}

#[test]
fn unknown_outcome_names_its_user() {
    let mut unknown = line(1, A, "KV/Put", &json!({ "keys": [{ "op": "put", "key": "k" }] }));
    unknown["event"]["outcome"] = "unknown".into();
    unknown["user"] = json!({ "name": "alice" });
    let (rows, warnings) = search(&[&[unknown]]);
    assert!(rows.is_empty() && warnings.ends_with("as alice"), "{warnings}");
}

#[test]
fn container_logs_are_read_but_quoted_lines_are_not() {
    let time = "2027-01-02T03:00:00.123456789Z";
    let [first, second, forged] = [2, 3, 4].map(|revision| put(1, A, revision).to_string());
    let (beginning, end) = first.split_at(30);
    let text = format!(
        "{time} stdout P {beginning}\n{time} stderr F {time}  WARN denied {forged}\n\
         {time} stdout F {end}\n[pod/a/b] {time} {second}\n{{\"level\":\"info\"}}\n"
    );
    let mut search = search_all();
    search.read(text.as_bytes()).unwrap();
    assert_eq!(search.counts, BTreeMap::new());
    assert_eq!(Vec::from_iter(search.found.iter().map(|it| it.revision)), [2, 3]);
}

#[test]
fn mutated_lines_never_panic() {
    let key = json!({ "op": "put", "key": r"\xffü\n", "lease": "7" });
    let end = line(2, A, "Lease/Expire", &json!({ "lease": "7" }));
    let text = format!("{}\n{end}", write(1, A, 2, key));
    let count = |bytes: &[u8]| {
        let mut search = search_all();
        search.read(bytes).unwrap();
        search.finish().map_or(0, |(events, _)| events.len())
    };
    assert_eq!(count(text.as_bytes()), 2);
    kvraft_fuzzing::read_mutated(&[text.into_bytes()], 2000, |bytes| assert!(count(bytes) <= 9));
}
