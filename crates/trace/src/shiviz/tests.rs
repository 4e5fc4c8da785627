//! Tests that exports satisfy ShiViz's requirements.

use super::*;
use crate::tracer::Tracer;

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
