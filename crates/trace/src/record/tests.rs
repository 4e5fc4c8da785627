//! Tests for parsing traces of other programs, and for error positions.

use std::io::Read as _;

use super::*;
use crate::tracer::Tracer;

/// As in `trace_output.log` of KVRaft (Go).
const LINE: &str = r#"{"TracerIdentity":"server1","TraceID":8421746193027290841,"Tag":"ServerStart","Body":{"ServerId":1},"VectorClock":{"server1":2}}"#;

/// A line round-trips byte for byte, even with an id that JavaScript cannot represent.
#[test]
fn json_lines_round_trip() {
    let record = Record::from_json_lines(LINE).unwrap().remove(0);
    assert_eq!(record.trace_id, 8_421_746_193_027_290_841);
    assert_eq!(record.action(), Some(Action::ServerStart { server_id: 1, cluster_id: None }));
    assert_eq!(record.own(), 2);
    assert_eq!(record.to_json(), LINE);
    let most = LINE.replace("8421746193027290841", &(1_u64 << 63).to_string());
    assert_eq!(Record::from_json_lines(&most).unwrap()[0].to_json(), most);
}

#[test]
fn names_with_escapes_and_unsorted_clocks_are_parsed() {
    let line = |clock: &str| LINE.replace("{\"server1\":2}", clock).replace("server1", r#"a\"b"#);
    let text = [r#"{"z":1,"server1":2,"y":0}"#, r#"{"server1":3,"x":1}"#].map(line).join("\n");
    let written: Vec<_> =
        Record::from_json_lines(&text).unwrap().iter().map(Record::to_json).collect();
    assert_eq!(written, [r#"{"server1":2,"z":1}"#, r#"{"server1":3,"x":1}"#].map(line));
}

/// Errors report the line and column. The last line may be truncated.
#[test]
fn errors_report_line_and_column() {
    let text = format!("{LINE}\n{{\"TracerIdentity\":7}}\n");
    let error = Log::read(text.as_bytes()).unwrap_err();
    assert_eq!((error.line, error.column), (2, 19));
    assert!(error.to_string().starts_with("line 2, column 19: invalid type: integer"), "{error}");
    let error = Log::read(format!("{LINE}\nab\u{ff}\n").as_bytes()).unwrap_err();
    assert_eq!((error.line, error.column), (2, 1));
    let error = Log::read(&[LINE.as_bytes(), b"\nab\xff"].concat()).unwrap_err();
    assert_eq!(error.to_string(), "line 2, column 3: invalid UTF-8");

    let cut = format!("{LINE}\r\n\n{}", &LINE[..40]);
    let log = Log::read(cut.as_bytes()).unwrap();
    assert_eq!((log.records.len(), log.cut_short), (1, true));
    assert!(!Log::read(LINE.as_bytes()).unwrap().cut_short, "the final newline is optional");
    assert_eq!(Log::read(b"").unwrap(), Log::default());
}

#[test]
fn failed_read_is_not_taken_for_the_end_of_the_file() {
    struct Failing;
    impl io::Read for Failing {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("bad sector"))
        }
    }
    let text = format!("{LINE}\n");
    let mut input = io::BufReader::new(text.as_bytes().chain(Failing));
    assert_eq!(Log::read_executions(&mut input).unwrap_err().to_string(), "bad sector");
}

#[test]
fn both_formats_parse_to_the_same_records() {
    let mut coord = Tracer::new("coord");
    let mut server = Tracer::new("server1");
    let mut records = vec![coord.create_trace(7)];
    let (token, sent) = coord.generate_token(7);
    records.extend([sent, server.receive_token(&token)]);
    let log = Log::from_records(records);
    let text = log.to_json_lines();
    let read = Log::read(text.as_bytes()).unwrap();
    assert_eq!(read, log);
    let shiviz = crate::shiviz::write_log(&log);
    let read = Log::read(shiviz.as_bytes()).unwrap();
    assert_eq!((read.records, read.lines), (log.records, vec![3, 5, 7]));
}

#[test]
fn malformed_input_is_rejected() {
    let with = |clock: &str| LINE.replace("{\"server1\":2}", clock);
    let failed = |text: &str| Log::read(text.as_bytes()).unwrap_err().what;
    assert!(failed(&with(r#"{"a":1,"a":2}"#)).contains("\"a\" appears twice"));
    assert!(failed(&with(r#"{"a":-1}"#)).contains("invalid value: integer `-1`"));
    let many: Vec<_> = (0..2_000).map(|n| format!("\"n{n}\":1")).collect();
    assert!(failed(&with(&format!("{{{}}}", many.join(",")))).contains("at most 1024 nodes"));
    let deep = LINE.replace("{\"ServerId\":1}", &"[".repeat(200_000));
    assert!(Log::read(format!("{deep}\n").as_bytes()).is_err());
}

#[test]
fn traces_of_too_many_nodes_are_refused() {
    let line = |number| LINE.replace("server1", &format!("n{number}")) + "\n";
    let text: String = (0..=HOST_COUNT_MAX).map(line).collect();
    let error = Log::read(text.as_bytes()).unwrap_err();
    assert_eq!(error.to_string(), "line 65537, column 1: a trace has at most 65536 nodes");
}
