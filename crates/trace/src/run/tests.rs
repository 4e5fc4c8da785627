//! Tests for validating, encoding and decoding runs.

use std::io::{Read as _, Write as _};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use kvraft_fuzzing::read_mutated;

use super::*;

pub(crate) fn small() -> Run {
    let mut run = Run::new("a small run", Clock::Virtual);
    let one = run.add_node("server1", NodeKind::Server);
    let two = run.add_node("server2", NodeKind::Server);
    let mut send = Event::new(1_000, one, "Append").with("to", "server2").with("term", 1);
    send.fate = Some(Fate::Delivered);
    let cause = Some(run.add_event(send));
    let entry = LogEntry { index: 1, term: 1, text: "no-op".into(), key: "".into() };
    let changes = vec![Change::Term(1), Change::Leader(Some(one)), Change::LogAppend(entry)];
    let receive = Event { cause, changes, ..Event::new(2_000, two, "Append") };
    run.add_event(receive);
    run
}

#[test]
fn violated_invariants_are_reported() {
    assert_eq!(small().check(), Ok(()));
    let broken = |break_it: &dyn Fn(&mut Run)| {
        let mut run = small();
        break_it(&mut run);
        run.check().unwrap_err().to_string()
    };
    let back = broken(&|run| run.events[1].at = 999);
    assert_eq!(back, "event 1 has an earlier time than the previous event");
    let cause = broken(&|run| run.events[1].cause = Some(EventId(1)));
    assert_eq!(cause, "event 1 comes before its cause");
    let node = broken(&|run| run.events[0].node = NodeId(2));
    assert_eq!(node, "an event refers to unknown node 2");
    let change = broken(&|run| run.events[0].changes = vec![Change::Vote(Some(NodeId(9)))]);
    assert_eq!(change, "a change refers to unknown node 9");
}

/// A run with every kind of content.
fn full() -> Run {
    let mut run = small();
    run.seed = Some(u64::MAX);
    run.command = "kvraft sim --seed 42".to_owned();
    run.truncated = Some("the end".to_owned());
    run.origin_ms = Some(1_800_000_000_000);
    let client = run.add_node("client1", NodeKind::Client);
    let server = NodeId(0);
    let text = |text: &str| Arc::<str>::from(text);
    let changes = vec![
        Change::Role(Role::Leader),
        Change::Vote(Some(server)),
        Change::Vote(None),
        Change::Commit(7),
        Change::Applied(6),
        Change::Durable(7),
        Change::LogFirst(3),
        Change::LogCut { from: 9 },
        Change::LogAppend(LogEntry { index: 9, term: 2, text: text("put a = 1"), key: text("a") }),
        Change::Progress { peer: NodeId(1), matched: 4, next: 6 },
        Change::ProgressEnd,
        Change::Power(Power::Paused),
    ];
    let mut event = Event::new(3_000, server, "Turn").with("id", u64::MAX >> 12).with("é", "<ü>");
    event.changes = changes;
    let cause = Some(run.add_event(event));
    for fate in [Fate::Lost, Fate::Pending] {
        let event = Event::new(3_000, server, "Append").with("to", "server2").with("term", 3);
        run.add_event(Event { fate: Some(fate), cause, ..event });
    }
    let kinds = [BandKind::Crash, BandKind::Pause, BandKind::Partition];
    for kind in kinds.into_iter().chain([BandKind::Link, BandKind::Disk, BandKind::Clock]) {
        run.bands.push(Band { nodes: vec![server, client], kind, from: 5, to: 9, text: text("x") });
    }
    for (outcome, to) in
        [(Outcome::Ok, Some(9)), (Outcome::Failed, Some(5)), (Outcome::Unknown, None)]
    {
        run.operations.push(Operation {
            client,
            number: 3,
            text: text("put a = 1"),
            keys: vec![text("a"), text("b")],
            from: 5,
            to,
            outcome,
            answer: text("done"),
            point: to.map(|at| Point { at, index: 4 }),
            order: to.map(Order::of_read),
        });
    }
    run.violations.push(Violation {
        event: cause,
        nodes: vec![server],
        summary: Some(text("a stale read")),
        operations: vec![1],
        ..Violation::new(9, "linearizable", "</script>")
    });
    run.totals = Some(Totals { clients: 1 });
    run.explanation = Some("a slow clock".to_owned());
    run
}

#[test]
fn run_round_trips_through_encoding_and_page() {
    for run in [small(), full(), Run::new("nothing", Clock::Logical)] {
        assert_eq!(Run::decode(&run.encode()), Ok(run));
    }
    let page = page(&[&small(), &full()]);
    assert_eq!(runs_of(&page), Ok(vec![small(), full()]));
    assert_eq!(runs_of("<html>"), Err(RunDecodeError::NoRun));
}

#[test]
fn numbers_too_large_for_javascript_become_text() {
    let mut run = small();
    run.events[0].fields[1].value = Value::Number(u64::MAX);
    let read = Run::decode(&run.encode()).unwrap();
    assert_eq!(read.events[0].fields[1].value, Value::Text(u64::MAX.to_string().into()));
}

fn decompressed(run: &Run) -> Vec<u8> {
    let mut bytes = Vec::new();
    GzDecoder::new(&run.encode()[..]).read_to_end(&mut bytes).unwrap();
    bytes
}

fn compress_and_decode(bytes: &[u8]) -> Result<Run, RunDecodeError> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::none());
    gzip.write_all(bytes).unwrap();
    Run::decode(&gzip.finish().unwrap())
}

#[test]
fn corruption_never_panics() {
    let bytes = decompressed(&full());
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x55;
        drop(compress_and_decode(&damaged));
    }
    assert_eq!(Run::decode(b"rubbish"), Err(RunDecodeError::Compression));
}

#[test]
fn page_references_no_external_resource() {
    let page = page(&[&full()]);
    for word in ["http://", "https://", "src=", "@import"] {
        assert!(!page.contains(word), "the page contains {word}");
    }
    assert_eq!(page.matches("</html>").count(), 1);
    assert!(!page.contains("'self'") && live_page(&full()).contains("connect-src 'self'"));
}

/// A run that is corrupted before compression is rejected, or decodes to a valid run.
#[test]
fn damaged_runs_are_refused_or_read() {
    read_mutated(&[decompressed(&small()), decompressed(&full())], 1000, |bytes| {
        if let Ok(run) = compress_and_decode(bytes) {
            assert_eq!(run.check(), Ok(()));
        }
    });
}
