//! Tests that exports satisfy ShiViz's requirements.

use super::*;
use crate::tracer::Tracer;

const HEADER_EVENT_FIRST: &str = r"(?<event>.*)\n(?<host>\S*) (?<clock>{.*})";

fn windows(log: &Log, events_max: usize) -> Result<Vec<String>, WindowError> {
    super::windows(log, events_max).map(Vec::from_iter)
}

const GOLDEN: &str = "(?<host>\\S*) (?<clock>{.*})\\n(?<event>.*)

coord {\"coord\":1}
6661782135458136814 CreateTrace {}
server1 {\"server1\":4}
8421746193027290841 GenerateTokenTrace {\"Token\":\"p3NlcnZlcjHPdOANis/j1tmBp3NlcnZlcjEE\"}
coord {\"coord\":3, \"server1\":4}
8421746193027290841 ReceiveTokenTrace {\"Token\":\"p3NlcnZlcjHPdOANis/j1tmBp3NlcnZlcjEE\"}
";

#[test]
fn go_log_round_trips_exactly() {
    let log = Log::read(GOLDEN.as_bytes()).unwrap();
    assert_eq!(log.records.len(), 3);
    assert_eq!(log.records[2].trace_id, 8_421_746_193_027_290_841);
    assert_eq!(write_log(&log), GOLDEN);
    let with_a_blank = GOLDEN.replace("CreateTrace {}", "CreateTrace  {}");
    assert_eq!(write_log(&Log::read(with_a_blank.as_bytes()).unwrap()), GOLDEN);
    let windows_line_ends = GOLDEN.replace('\n', "\r\n");
    assert_eq!(write_log(&Log::read(windows_line_ends.as_bytes()).unwrap()), GOLDEN);
}

/// A bare carriage return in a body becomes a space, as in the JSON format.
#[test]
fn a_body_is_one_line() {
    let log = Log::read(GOLDEN.replace("{\"Token\":", "{\"Token\":\r").as_bytes()).unwrap();
    let again = Log::read(log.to_json_lines().as_bytes()).unwrap();
    assert_eq!(again.records, log.records);
}

#[test]
fn foreign_events_round_trip_as_text() {
    let text = format!("{HEADER_EVENT_FIRST}\n\nsent \"x\"\na {{\"a\":1}}\n");
    let log = Log::read(text.as_bytes()).unwrap();
    assert_eq!(log.lines, [3]);
    assert_eq!(write_log(&log), format!("{HEADER}\n\na {{\"a\":1}}\nsent \"x\"\n"));
}

#[test]
fn errors_report_line_and_column() {
    let error = Log::read(GOLDEN.replace("\"coord\":3", "coord:3").as_bytes()).unwrap_err();
    assert_eq!((error.line, error.column), (7, 8));
    let error = Log::read(b"(?<event>.*)\n\nx\n").unwrap_err();
    assert_eq!((error.line, error.column), (1, 1));
    assert!(Log::read(b"nonsense\nmore\n").unwrap_err().what.contains("its host"));
}

/// Two nodes that pass tokens back and forth, `count` times in total.
fn ping_pong(count: usize) -> Log {
    let mut a = Tracer::new("a");
    let mut b = Tracer::new("b");
    let mut records = Vec::new();
    for _ in 0..count {
        let (token, sent) = a.generate_token(1);
        records.extend([sent, b.receive_token(&token)]);
        std::mem::swap(&mut a, &mut b);
    }
    Log::from_records(records)
}

/// Asserts the requirements of ShiViz's parser.
fn shiviz_accepts(text: &str) {
    assert!(text.starts_with(&format!("{HEADER}\n\n")) && !text.contains('\r'));
    let log = Log::read(text.as_bytes()).unwrap();
    assert_eq!(crate::verify::verify(&log), []);
    for record in &log.records {
        assert!(!record.identity.contains(char::is_whitespace));
    }
}

/// The windows contain each event once. Each is valid on its own: clocks start at 1, have no gaps,
/// and name only hosts in the window.
#[test]
fn windows_are_valid_for_shiviz() {
    let log = ping_pong(50);
    for size in [1, 2, 3, 7, 99, 100, 101] {
        let windows = windows(&log, size).unwrap();
        assert_eq!(windows.len(), 100_usize.div_ceil(size));
        windows.iter().for_each(|window| shiviz_accepts(window));
        let events: usize = windows.iter().map(|it| it.matches("TokenTrace").count()).sum();
        assert_eq!(events, 100);
    }
    assert_eq!(windows(&log, 5_000).unwrap(), [write_log(&log)]);
    // A log that begins in the middle and has lost a record.
    let mut holes = ping_pong(50);
    holes.records.drain(..7);
    holes.records.remove(20);
    holes.lines.truncate(holes.records.len());
    windows(&holes, 30).unwrap().iter().for_each(|window| shiviz_accepts(window));
}

/// Records are collected in any order; a window never shows an effect before its cause.
#[test]
fn windows_are_in_causal_order() {
    let mut log = ping_pong(4);
    // All of b's records are collected before any of a's.
    log.records.sort_by(|one, other| other.identity.cmp(&one.identity));
    windows(&log, 3).unwrap().iter().for_each(|window| shiviz_accepts(window));
}

#[test]
fn spaces_in_names_are_replaced() {
    let mut tracer = Tracer::new("server one");
    let log = Log::from_records(vec![tracer.create_trace(1)]);
    let window = windows(&log, 10).unwrap().remove(0);
    shiviz_accepts(&window);
    assert!(window.contains("server_one {\"server_one\":1}"));
    let mut other = Tracer::new("server_one");
    let log = Log::from_records(vec![tracer.create_trace(1), other.create_trace(1)]);
    // The two tracers' names collide once spaces are replaced, which is an error. The first
    // tracer's clock starts at 2 in this log, but such a gap is allowed.
    assert_eq!(windows(&log, 10), Err(WindowError::Names("server_one".into())));
}

#[test]
fn cycles_and_unordered_clocks_are_rejected() {
    let text = format!("{HEADER}\n\na {{\"a\":1, \"b\":1}}\nx\nb {{\"a\":1, \"b\":1}}\ny\n");
    let log = Log::read(text.as_bytes()).unwrap();
    assert_eq!(windows(&log, 10), Err(WindowError::Cycle { line: 3 }));
    let text = format!("{HEADER}\n\na {{\"a\":1}}\nx\na {{\"a\":1}}\ny\n");
    let log = Log::read(text.as_bytes()).unwrap();
    assert_eq!(windows(&log, 10), Err(WindowError::Clocks { line: 5 }));
}

/// Describes each execution of a valid log as `host: message | …`.
#[track_caller]
fn executions(bytes: impl AsRef<[u8]>) -> Vec<String> {
    let describe = |log: &Log| {
        assert_eq!(crate::verify::verify(log), []);
        let line = |record: &Record| format!("{}: {}", record.identity, foreign_text(&record.body));
        log.records.iter().map(line).collect::<Vec<_>>().join(" | ")
    };
    Log::read_executions(&mut bytes.as_ref()).unwrap().unwrap().iter().map(describe).collect()
}

const A1: &str = r#"a {"a":1}"#;
const A2: &str = r#"a {"a":2}"#;
const B1: &str = r#"b {"a":1, "b":1}"#;

#[test]
fn message_may_have_any_number_of_lines() {
    for (message, joined) in [
        ("", ""),
        ("one\ntwo\n\nthree\n", "one two three"),
        ("state:\npeers {1 2}\nvalue {\"x\":\"y\"}", "state: peers {1 2} value {\"x\":\"y\"}"),
        ("title\n=== part ===", "title === part ==="),
    ] {
        let expected = [format!("a: first | a: {joined} | b: last")];
        for header in [HEADER, ""] {
            let text = format!("{header}\n\n{A1}\nfirst\n{A2}\n{message}\n{B1}\nlast\n");
            assert_eq!(executions(text), expected);
        }
        for header in [HEADER_EVENT_FIRST, ""] {
            let text = format!("{header}\n\nfirst\n{A1}\n{message}\n{A2}\nlast\n{B1}\n");
            assert_eq!(executions(text), expected);
        }
    }
}

#[test]
fn swapped_records_are_sorted_and_keep_their_lines() {
    let text = format!("{HEADER}\n\n{A2}\nsecond\n{B1}\nother\n{A1}\nfirst\n");
    assert_eq!(executions(&text), ["a: first | b: other | a: second"]);
    assert_eq!(Log::read(text.as_bytes()).unwrap().lines, [7, 5, 3]);
}

#[test]
fn variants_of_a_log_have_the_same_records() {
    let plain = format!("{HEADER}\n\n{A1}\nx\n{B1}\ny\n");
    let timed = format!("1700000000 {A1}\nx\n1700000001 {B1}\ny\n");
    let utf16 = format!("\u{feff}{plain}");
    let variants: [Vec<u8>; 9] = [
        format!("(?<timestamp>\\d+) {HEADER}\n\n\n{timed}").into(),
        timed.into(),
        format!("\u{feff}{}", plain.replace('\n', " \r\n").replace("x ", "x").replace("y ", "y"))
            .into(),
        plain.replace("{.*}", r"\{.*\}").into(),
        plain.replace("x\n", &format!("x\n{HEADER}\n\n")).into(),
        format!("a title\n{A1}\nx\n{B1}\ny").into(),
        format!("\n\n{plain}").into(),
        utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        utf16.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for variant in variants {
        assert_eq!(executions(&variant), ["a: x | b: y"], "{}", variant.escape_ascii());
    }
    assert_eq!(executions(b"a {\"a\":1}\nx\xff\n"), ["a: x\u{fffd}"]);
    assert_eq!(executions("17 node one {\"node one\":1}\nx\n"), ["node one: x"]);
}

#[test]
fn executions_are_read_separately() {
    let expected = ["a: 1 | b: 2", "a: 3 | b: 4"];
    for padding in [" ", "1700000000  "] {
        let label = format!("{padding}\n=== Execution #Mon Jan  2 15:04:05 UTC 2006  ===");
        let a = format!("{label}\n{A1}\n1\n{label}\n{A1}\n3\n");
        let b = format!("{label}\n{B1}\n2\n{label}\n{B1}\n4\n");
        assert_eq!(executions(format!("{HEADER}\n\n{a}{b}")), expected);
    }
    let labelled = format!("=== one ===\n{A1}\n1\n{B1}\n2\n=== two ===\n{A1}\n3\n{B1}\n4\n");
    assert_eq!(executions(format!("{HEADER}\n^=== (?<trace>.*) ===$\n{labelled}")), expected);
    assert_eq!(executions(labelled), expected);
}

/// A reader can see any prefix of a file that is being written.
#[test]
fn log_that_is_cut_anywhere_is_valid() {
    let mut log = ping_pong(2);
    log.records[3].body = "\"größer\"".into();
    let json = log.to_json_lines();
    let first_size = json.find('\n').unwrap();
    for (text, size_min) in [(write_log(&log), HEADER.len()), (json, first_size)] {
        for size in size_min..text.len() {
            let cut = Log::read(&text.as_bytes()[..size]).unwrap();
            assert_eq!(crate::verify::verify(&cut), [], "{size}");
        }
    }
}

/// ShiViz reads a record with `.*`, which in JavaScript ends at any of four line terminators.
#[test]
fn generated_keys_and_values_stay_on_their_line() {
    let parts = [
        "\n",
        "\r",
        "\u{2028}",
        "\u{2029}",
        "\u{85}",
        "\u{202e}",
        "\x1b[2J",
        "\0",
        "\"",
        "\\",
        " ",
        "a {\"a\":9}",
        "</script>",
        "=== x ===",
        "\\u2028",
        "é",
        "🔑",
    ];
    let mut prng = kvraft_base::Prng::new(1);
    let mut text = || (0..6).map(|_| prng.one_of(&parts)).collect::<String>();
    let put = |op_id| crate::action::Action::Put {
        client_id: "client1".into(),
        op_id,
        key: text(),
        value: text(),
        session: Some(2),
    };
    let puts: Vec<_> = (1..=300).map(put).collect();
    let mut tracer = Tracer::new("client1");
    let log = Log::from_records(puts.iter().map(|put| tracer.record(1, put)).collect());
    let written = write_log(&log);
    let line_count = written.matches(['\n', '\r', '\u{2028}', '\u{2029}']).count();
    assert_eq!(line_count, 2 + 2 * puts.len());
    let read = Log::read(written.as_bytes()).unwrap();
    assert_eq!(read.records.iter().filter_map(Record::action).collect::<Vec<_>>(), puts);

    let run = crate::convert::run_of_log(log, "").unwrap();
    let listing = crate::text::write(&run).replace('\n', "");
    assert!(!listing.contains(char::is_control));
    assert_eq!(crate::text::write(&run).lines().count(), 4 + 2 * puts.len());
}
