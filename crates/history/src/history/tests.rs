//! Tests of histories: serialization, parsing, and the input of each check.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::Instant;
use kvraft_fuzzing::read_mutated;
use proptest::prelude::*;

use super::{
    Action, Answer, Condition, History, HistoryEvent, OpName, Operand, Operation, Outcome,
    Relation, Seen, Shown,
    sample::{Bug, Shape, sample},
};
use crate::witness::{Place, Role};

fn name(client: u64, op: u64) -> OpName {
    OpName { client, op }
}

fn put(key: &'static str, value: &'static str) -> Action {
    Action::Put { key: Bytes::from(key), value: Bytes::from(value) }
}

fn get(key: &'static str) -> Action {
    Action::Range { key: Bytes::from(key), end: None }
}

fn seen(revision: i64, answers: Vec<Answer>) -> Outcome {
    Outcome::Ok(Seen { revision, succeeded: true, answers })
}

/// The JSON format must stay stable, because other programs read it.
#[test]
fn history_prints_as_documented() {
    let mut history = History::new();
    history.invoke(Instant(1_000), name(1, 1), Operation::One(put("a", "1")));
    history.place(Instant(1_500), name(1, 1), Place { order: 5, role: Role::Executed });
    history.complete(Instant(2_000), name(1, 1), seen(2, vec![Answer::Put]));
    history.invoke(Instant(2_100), name(2, 1), Operation::Serializable(get("a")));
    let shown = Shown {
        key: Bytes::from("a"),
        value: Bytes::from_static(b"\xff\"\n"),
        create: 2,
        modified: 2,
        version: 1,
    };
    history.complete(Instant(2_200), name(2, 1), seen(2, vec![Answer::Range(vec![shown])]));
    let condition = Condition {
        key: Bytes::from("a"),
        relation: Relation::NotEqual,
        operand: Operand::Value(Bytes::from("\u{1}")),
    };
    let txn =
        Operation::Txn { conditions: vec![condition], then: vec![put("b", "")], otherwise: vec![] };
    history.invoke(Instant(2_300), name(1, 2), txn);
    history.complete(Instant(2_400), name(1, 2), Outcome::Unknown("timed out".to_owned()));
    let expected = r#"{"at":1000,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}
{"at":1500,"client":1,"op":1,"executed":5}
{"at":2000,"client":1,"op":1,"ok":{"revision":2,"succeeded":true,"answers":["put"]}}
{"at":2100,"client":2,"op":1,"invoke":{"serializable":{"range":{"key":"a"}}}}
{"at":2200,"client":2,"op":1,"ok":{"revision":2,"succeeded":true,"answers":[{"range":[{"key":"a","value":{"hex":"ff220a"},"create":2,"mod":2,"version":1}]}]}}
{"at":2300,"client":1,"op":2,"invoke":{"txn":{"if":[{"key":"a","is":"!=","value":"\u0001"}],"then":[{"put":{"key":"b","value":""}}],"else":[]}}}
{"at":2400,"client":1,"op":2,"unknown":"timed out"}
"#;
    assert_eq!(history.to_jsonl(), expected);
    assert_eq!(History::from_jsonl(expected).unwrap(), history);
    assert_eq!(history.of(&[name(1, 2)]).events(), &history.events()[5..]);
}

#[test]
fn historical_operations_round_trip() {
    let mut history = History::new();
    let past = Operation::Past { key: Bytes::from("a"), end: Some(Bytes::from("b")), revision: 3 };
    history.invoke(Instant(1), name(1, 1), past);
    let too_old = Outcome::Ok(Seen::refused(Answer::TooOld));
    history.complete(Instant(2), name(1, 1), too_old);
    history.invoke(Instant(3), name(1, 2), Operation::Compact { revision: 4 });
    history.complete(Instant(4), name(1, 2), seen(9, vec![Answer::Compacted]));
    let text = history.to_jsonl();
    assert!(text.contains(r#""invoke":{"past":{"key":"a","end":"b"},"revision":3}"#), "{text}");
    assert!(text.contains(r#""answers":["too old"]"#), "{text}");
    assert_eq!(History::from_jsonl(&text).unwrap(), history);
}

/// JSON from other programs may contain spaces and escapes.
#[test]
fn foreign_json_is_read() {
    let line = r#" { "op" : 1, "client":2, "at":3, "failed" : "a\u00e9\ud83d\ude00\t\/" } "#;
    let history = History::from_jsonl(&format!("\n{line}\n\n")).unwrap();
    let text = history.to_jsonl();
    assert_eq!(text, "{\"at\":3,\"client\":2,\"op\":1,\"failed\":\"aé😀\\t/\"}\n");
}

#[test]
fn errors_name_the_line() {
    let error = |line: &str| History::from_jsonl(&format!("\n{line}")).unwrap_err().to_string();
    assert_eq!(error("{\"at\":1}"), "line 2: missing field `client`, column 8");
    assert!(error("{\"at\":-1}").starts_with("line 2: invalid value: integer `-1`"));
    assert!(error("{\"at\":1").starts_with("line 2: EOF while parsing an object"));
    assert!(error("{\"at\":1,\"client\":1,\"op\":1}").starts_with("line 2: no variant of enum"));
    assert!(error(&"[".repeat(100_000)).starts_with("line 2: "));
}

const PUT: &str = r#"{"at":1,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}"#;
const PUT_DONE: &str = r#"{"at":5,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}"#;

/// Concatenated client logs are sorted by time. Operations that share a timestamp count as
/// concurrent, unless all positions are known.
#[test]
fn concatenated_logs_are_sorted_by_time() {
    let get = r#"{"at":5,"client":2,"op":1,"invoke":{"range":{"key":"a"}}}"#;
    let places = |at| {
        let history = History::from_logs(&[PUT_DONE, get, PUT, at].join("\n")).unwrap();
        let names = history.events().iter().map(|event| match event {
            HistoryEvent::Invoked { name, .. } => format!("invoke {}", name.client),
            HistoryEvent::Completed { name, .. } => format!("complete {}", name.client),
            HistoryEvent::Placed { .. } => "placed".to_owned(),
        });
        names.collect::<Vec<_>>()
    };
    assert_eq!(places(""), ["invoke 1", "invoke 2", "complete 1"]);
    let placed = r#"{"at":9,"client":1,"op":1,"executed":3}"#;
    assert_eq!(places(placed), ["invoke 1", "complete 1", "invoke 2", "placed"]);
}

/// The clock of the second client is behind: its read seems to end before the write began.
#[test]
fn clock_skew_is_tolerated_up_to_the_given_bound() {
    let text = r#"{"at":100,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}
{"at":110,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}
{"at":70,"client":2,"op":1,"invoke":{"range":{"key":"a"}}}
{"at":80,"client":2,"op":1,"ok":{"revision":2,"answers":[{"range":[{"key":"a","value":"1","create":2,"mod":2,"version":1}]}]}}"#;
    let is_violated = |nanos| {
        let history = History::from_logs_within(text, Duration::from_nanos(nanos)).unwrap();
        crate::judge(&history, 1000).is_violated()
    };
    assert_eq!([0, 19, 20].map(is_violated), [true, true, false]);
}

/// Inconsistent logs are rejected, since a response without a request would go unchecked.
#[test]
fn inconsistent_logs_are_rejected() {
    let refused = |last: &str| {
        let text = [PUT, PUT_DONE, last].join("\n");
        History::from_logs(&text).unwrap_err().to_string()
    };
    let other = PUT_DONE.replace(r#""op":1"#, r#""op":2"#);
    for (last, reason) in [
        (&*other, "line 3: operation 2 of client 1 has a response but no earlier request"),
        (PUT, "line 3: operation 1 of client 1 is invoked twice"),
        (PUT_DONE, "line 3: operation 1 of client 1 has two responses"),
    ] {
        assert!(refused(last).starts_with(reason), "{}", refused(last));
    }
    let without = format!("{PUT}\n{}", PUT_DONE.replace(r#"n":2"#, r#"n":0"#));
    let error = History::from_logs(&without).unwrap_err().to_string();
    assert!(error.starts_with("line 2: invalid revision 0"), "{error}");
}

/// Each checker receives only the operations that can cause a violation, with the correct call and
/// return times.
#[test]
fn each_check_gets_only_relevant_operations() {
    let mut history = History::new();
    let all = [
        ("ok write", Operation::One(put("a", "1")), Some(seen(2, vec![Answer::Put]))),
        ("failed", Operation::One(put("a", "2")), Some(Outcome::Failed("no".to_owned()))),
        ("unknown write", Operation::One(put("a", "3")), Some(Outcome::Unknown("?".to_owned()))),
        ("unknown read", Operation::One(get("a")), Some(Outcome::Unknown("?".to_owned()))),
        ("stale read", Operation::Serializable(get("a")), Some(seen(1, vec![]))),
        ("pending write", Operation::One(put("a", "4")), None),
    ];
    for (op, (_, operation, _)) in (1..).zip(&all) {
        history.invoke(Instant(0), name(1, op), operation.clone());
    }
    for (op, (_, _, outcome)) in (1..).zip(all) {
        if let Some(outcome) = outcome {
            history.complete(Instant(1), name(1, op), outcome);
        }
    }
    let calls = history.calls();
    let found: Vec<_> = calls.iter().map(|call| (call.op.name.op, call.returned)).collect();
    assert_eq!(found, [(1, Some(6)), (3, None), (6, None)]);
    history.place(Instant(2), name(1, 3), Place { order: 9, role: Role::Executed });
    history.place(Instant(2), name(1, 5), Place { order: 9, role: Role::Looked });
    let witnessed = history.witnessed();
    let found: Vec<_> = witnessed.iter().map(|w| (w.op.name.op, w.called, w.returned)).collect();
    assert_eq!(found, [(3, 2, None), (5, 0, None)], "a stale read has no times");
    assert_eq!(history.dishonest(), [name(1, 1)], "acknowledged but nowhere executed");
}

#[test]
fn executed_operation_reported_as_failed_is_detected() {
    let caught = (0..50).filter(|seed| {
        let shape = Shape { bug: Bug::FalseFailure, ..Shape::SMALL };
        !sample(shape, *seed).dishonest().is_empty()
    });
    assert!(caught.count() > 40);
    assert!((0..50).all(|seed| sample(Shape::SMALL, seed).dishonest().is_empty()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn histories_round_trip(seed: u64) {
        let history = sample(Shape::SMALL, seed);
        prop_assert_eq!(History::from_jsonl(&history.to_jsonl()).unwrap(), history);
    }

    #[test]
    fn strings_round_trip(text: String) {
        let mut history = History::new();
        history.complete(Instant(1), name(1, 1), Outcome::Unknown(text));
        prop_assert_eq!(History::from_jsonl(&history.to_jsonl()).unwrap(), history);
    }

    #[test]
    fn arbitrary_text_does_not_panic(text in "[\\[\\]{}:,\"\\\\u0-9a-e -]{0,40}|.*") {
        let _read = History::from_jsonl(&text);
    }
}

/// A mutated history is either rejected or checked without a panic, with any verdict.
#[test]
fn mutated_histories_do_not_panic() {
    let drawn = (0..20).map(|seed| sample(Shape::SMALL, seed).to_jsonl());
    read_mutated(&drawn.collect::<Vec<_>>(), 1500, |bytes| {
        if let Ok(history) = History::from_jsonl(&String::from_utf8_lossy(bytes)) {
            drop(crate::judge(&history, 1000));
            assert_eq!(History::from_jsonl(&history.to_jsonl()), Ok(history));
        }
    });
}
