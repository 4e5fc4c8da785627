//! Tests of request parsing and response formatting.

use clap::Parser as _;
use kvraft_client::proto::{
    etcdserverpb::{compare::TargetUnion, request_op::Request, response_op::Response, *},
    mvccpb::{Event, KeyValue, event::EventType},
};

use super::{
    Reply, Sections, in_quotes,
    options::{DelWarning, Show},
    words,
};
use crate::output::WriteOut;

fn parse(text: &str) -> anyhow::Result<TxnRequest> {
    let mut sections = Sections::default();
    for line in text.lines() {
        if sections.push(line)? {
            break;
        }
    }
    Ok(sections.finish()?.request)
}

fn refusal(text: &str) -> String {
    format!("{:#}", parse(text).unwrap_err())
}

fn record(key: &str, value: &str) -> KeyValue {
    KeyValue {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        lease: 0,
    }
}

fn range_of(records: Vec<KeyValue>) -> RangeResponse {
    let count = i64::try_from(records.len()).unwrap();
    RangeResponse { kvs: records, count, ..RangeResponse::default() }
}

fn render(reply: &Reply, write_out: WriteOut) -> String {
    let mut text = Vec::new();
    reply.clone().write(&mut text, write_out).unwrap();
    String::from_utf8(text).unwrap()
}

/// Quotes preserve whitespace. Only double quotes support Go's escapes.
#[test]
fn words_are_split_as_etcdctl_does() {
    let line = r#"put "a b\n\x41\u00e9" 'c\n d'  plain"#;
    let expected: [&[u8]; 4] = [b"put", "a b\nAé".as_bytes(), br"c\n d", b"plain"];
    assert_eq!(words(line).unwrap(), expected);
    for bad in [r#""open"#, "'open", r#""\q""#, r#""\x4""#, r#""\"#] {
        assert!(words(bad).is_err(), "{bad}");
    }
    assert!(words("  ").unwrap().is_empty());
}

#[test]
fn all_sections_and_comparisons_are_parsed() {
    let request = parse(
        "mod(\"k\") > \"7\"\nvalue(\"a b\") = \"x\"\nc(\"k\")!=\"0\"\nver(\"k\") < \"2\"\nlease(\"k\") = \"1f\"\n\n\
         put k \"v w\" --prev-kv\nget k --prefix --limit 5\n\n\
         del k l --range\n\nthis is no longer read",
    )
    .unwrap();
    let unions: Vec<_> =
        request.compare.iter().map(|compare| compare.target_union.clone().unwrap()).collect();
    let expected = [
        TargetUnion::ModRevision(7),
        TargetUnion::Value("x".into()),
        TargetUnion::CreateRevision(0),
        TargetUnion::Version(2),
        TargetUnion::Lease(31),
    ];
    assert_eq!(unions, expected);
    assert_eq!(request.compare[1].key, "a b");
    let Some(Request::RequestPut(put)) = &request.success[0].request else { panic!() };
    assert_eq!((&put.value[..], put.prev_kv), (&b"v w"[..], true));
    let Some(Request::RequestRange(range)) = &request.success[1].request else { panic!() };
    assert_eq!((&range.range_end[..], range.limit), (&b"l"[..], 5));
    let Some(Request::RequestDeleteRange(del)) = &request.failure[0].request else { panic!() };
    assert_eq!(del.range_end, "l");
}

/// Two likely mistakes cause a warning: `del a c`, which deletes a range and not two keys, and an
/// empty prefix, which may come from an unset shell variable.
#[test]
fn deleting_a_range_warns() {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: super::DelOptions,
    }
    let warning = |text: &str| Line::parse_from(text.split(' ')).options.warning();
    let range = DelWarning::Range { key: "\"a\"".to_owned(), end: "\"c\"".to_owned() };
    assert_eq!(warning("del a c"), Some(range));
    for text in ["del  --prefix", "del  --from-key"] {
        assert_eq!(warning(text), Some(DelWarning::AllKeys), "{text}");
    }
    for text in ["del a", "del --range a c", "del a --prefix", "del  --prefix --range"] {
        assert_eq!(warning(text), None, "{text}");
    }
}

#[test]
fn transaction_errors_quote_the_line_and_give_the_reason() {
    assert!(refusal("\n\n\n").starts_with("the transaction is empty"));
    let text = refusal("mood(\"k\") = \"1\"");
    assert_eq!(text, "malformed comparison: mood(\"k\") = \"1\" (unknown target mood)");
    assert!(refusal("mod(\"k\") = \"x\"").contains("\"x\" is not a number"));
    assert!(refusal("mod(\"k\") ~ \"1\"").contains("unknown operator ~"));
    assert!(refusal("mod(k) = 1").starts_with("malformed comparison: mod(k) = 1"));
    assert!(refusal("mod(\"k\") = \"1\" x").contains("(unexpected \"x\")"));
    assert!(refusal("\nfetch k").contains("unrecognized subcommand 'fetch'"));
    assert!(refusal("\nput").contains("not provided: <KEY>"));
    assert_eq!(refusal("\nput k"), "bad operation: put k: put needs a key and a value");
    assert!(refusal("\nget k --prefix --from-key").contains("at the same time"));
}

#[test]
fn size_limit_covers_all_lines_of_a_transaction() {
    let mut sections = Sections::default();
    sections.push(&" ".repeat((128 << 20) - 4)).unwrap();
    let mut input = &b"put key value\n"[..];
    let error = sections.next_limit().unwrap().read_complete_line(&mut input).unwrap_err();
    assert_eq!(error.to_string(), "input is larger than 128 MiB, the limit for a request");
    assert_eq!(input, b"key value\n");
}

#[test]
fn simple_output_matches_etcdctl() {
    let put = PutResponse { prev_kv: Some(record("k", "old")), ..PutResponse::default() };
    assert_eq!(render(&Reply::Put(put), WriteOut::Simple), "OK\nk\nold\n");
    let two = range_of(vec![record("a", "1"), record("b", "2")]);
    let shown = |show| render(&Reply::Range(two.clone(), show), WriteOut::Simple);
    assert_eq!(shown(Show::Pairs), "a\n1\nb\n2\n");
    assert_eq!(shown(Show::Values), "1\n2\n");
    assert_eq!(shown(Show::Count), "2\n");
    let responses = [
        Response::ResponsePut(PutResponse::default()),
        Response::ResponseRange(range_of(vec![record("b", "4")])),
        Response::ResponseDeleteRange(DeleteRangeResponse::default()),
    ];
    let responses = responses.map(|response| ResponseOp { response: Some(response) }).to_vec();
    let txn = TxnResponse { succeeded: true, responses, ..TxnResponse::default() };
    assert_eq!(render(&Reply::Txn(txn), WriteOut::Simple), "SUCCESS\n\nOK\n\nb\n4\n\n0\n");
    let compacted = Reply::Compact(CompactionResponse::default(), 4);
    assert_eq!(render(&compacted, WriteOut::Simple), "compacted revision 4\n");
}

/// The JSON uses Go's field names, omits empty fields, and encodes keys and values in base64.
#[test]
fn json_output_matches_etcdctl() {
    let header = Some(ResponseHeader { cluster_id: 9, member_id: 8, revision: 3, raft_term: 2 });
    let range = RangeResponse { header, ..range_of(vec![record("a", "1")]) };
    assert_eq!(
        render(&Reply::Range(range.clone(), Show::Pairs), WriteOut::Json),
        "{\"header\":{\"cluster_id\":9,\"member_id\":8,\"revision\":3,\"raft_term\":2},\"kvs\":[{\
         \"key\":\"YQ==\",\"create_revision\":2,\"mod_revision\":3,\"version\":2,\"value\":\"MQ==\"\
         }],\"count\":1}\n"
    );
    assert!(Reply::Range(range, Show::Values).print(WriteOut::Json).is_err());
    let put = ResponseOp { response: Some(Response::ResponsePut(PutResponse::default())) };
    let txn = TxnResponse { succeeded: true, responses: vec![put], ..TxnResponse::default() };
    assert_eq!(
        render(&Reply::Txn(txn), WriteOut::Json),
        "{\"succeeded\":true,\"responses\":[{\"Response\":{\"response_put\":{},\"ResponsePut\":{}}}]}\n"
    );
}

#[test]
fn events_and_progress_notifications_match_etcdctl() {
    let event = |kind: EventType, kv, prev_kv| Event { r#type: kind.into(), kv, prev_kv };
    let gone = KeyValue { key: "k".into(), mod_revision: 4, ..KeyValue::default() };
    let events = vec![
        event(EventType::Put, Some(record("k", "new")), Some(record("k", "old"))),
        event(EventType::Delete, Some(gone), None),
    ];
    let header = Some(ResponseHeader { revision: 4, ..ResponseHeader::default() });
    let progress = WatchResponse { header, ..WatchResponse::default() };
    let changes = Reply::Watch(WatchResponse { events, ..progress.clone() });
    let text = render(&changes, WriteOut::Simple);
    assert_eq!(text, "PUT\nk\nold\nk\nnew\nDELETE\nk\n\n");
    assert_eq!(render(&Reply::Watch(progress), WriteOut::Simple), "progress notify: 4\n");
    let expected = concat!(
        r#"{"Header":{"revision":4},"Events":[{"#,
        r#""kv":{"key":"aw==","create_revision":2,"mod_revision":3,"version":2,"value":"bmV3"},"#,
        r#""prev_kv":{"key":"aw==","create_revision":2,"mod_revision":3,"version":2,"value":"b2xk"}"#,
        r#"},{"type":1,"kv":{"key":"aw==","mod_revision":4}}],"#,
        r#""CompactRevision":0,"Canceled":false,"Created":false}"#,
        "\n"
    );
    assert_eq!(render(&changes, WriteOut::Json), expected);
}

#[test]
fn quoting_round_trips() {
    let bytes = b"a \"b\" \\ \n\0\x7f\xff \xc3\xa9 \xc2\x85";
    let quoted = in_quotes(bytes);
    assert_eq!(quoted, "\"a \\\"b\\\" \\\\ \\n\\x00\\x7f\\xff é \\u0085\"");
    assert_eq!(words(&quoted).unwrap(), [bytes]);
}

#[test]
fn mutated_transactions_never_panic() {
    let text = "mod(\"k\") > \"17\"\nvalue(\"\\x41\\u00e9\") = \"v\"\n\n\
                put \"a b\" 'c' --lease=7\nget k --prefix\n\ndel k\n\n";
    parse(text).unwrap();
    kvraft_fuzzing::read_mutated(&[text], 1000, |bytes| {
        let text = String::from_utf8_lossy(bytes);
        drop(parse(&text));
        for word in words(&text).unwrap_or_default() {
            assert_eq!(words(&in_quotes(&word)).unwrap(), [word]);
        }
    });
}
