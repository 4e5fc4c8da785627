use super::{lead_up, overview};
use crate::run::{Change, Clock, Event, LogEntry, NodeId, NodeKind, Role, Run, Violation};

const SECOND: u64 = 1_000_000_000;

/// A run of three servers, in which each event takes a second.
struct Script(Run);

impl Script {
    fn new() -> Self {
        let mut run = Run::new("", Clock::Virtual);
        run.add_node("world", NodeKind::World);
        for id in 1..=3 {
            run.add_node(format!("server{id}"), NodeKind::Server);
        }
        Self(run)
    }

    fn event(&self, node: u16, kind: &'static str) -> Event {
        Event::new(self.0.events.len() as u64 * SECOND, NodeId(node), kind)
    }

    fn fault(&mut self, line: &str) {
        self.0.add_event(self.event(0, "Fault").with("what", line));
    }

    fn elect(&mut self, node: u16, term: u64) {
        let changes = vec![Change::Term(term), Change::Role(Role::Leader)];
        self.0.add_event(Event { changes, ..self.event(node, "BecameLeader").with("term", term) });
    }

    fn commit(&mut self, node: u16, index: u64, term: u64) {
        let entry = LogEntry { index, term, text: "".into(), key: "".into() };
        let changes = vec![Change::LogAppend(entry), Change::Commit(index)];
        self.0.add_event(Event { changes, ..self.event(node, "LogChanged") });
    }
}

fn long_run() -> Run {
    let mut script = Script::new();
    for term in 1..=500 {
        script.elect(1, term);
        script.commit(1, term, term);
        script.fault(if term == 77 { "disconnect 3" } else { "isolate 1" });
        script.fault("heal");
    }
    script.0
}

#[test]
fn overview_tells_only_faults_that_have_a_target() {
    let mut script = Script::new();
    script.fault("isolate leader");
    script.elect(2, 1);
    script.commit(2, 1, 1);
    script.commit(2, 2, 1);
    script.fault("disconnect leader");
    script.fault("disconnect 9");
    script.fault("heal");
    script.fault("reconnect 2");
    script.fault("reconnect all");
    let expected = [
        "    1.000s  server2 leads term 1, and commits entries 1 to 2",
        "    4.000s  server2 is disconnected from all servers and clients (until 7.000s)",
        "faults:   1 × disconnect",
        "clients:  no request was answered",
    ];
    assert_eq!(overview(&script.0), expected);
}

#[test]
fn long_overview_keeps_both_ends_and_rare_faults() {
    let text = overview(&long_run()).join("\n");
    assert!(text.lines().count() <= 20, "{text}");
    for part in ["term 1,", "term 500,", "server3 is disconnected", "499 × partition", "omitted:"]
    {
        assert!(text.contains(part), "{part} is missing from\n{text}");
    }
}

#[test]
fn lead_up_reaches_back_to_the_named_entry_and_ends_at_the_violation() {
    let mut run = long_run();
    run.violations.push(Violation::new(1_000 * SECOND, "any", "server 2 lacks entry 7 of term 7"));
    let text = lead_up(&run).join("\n");
    assert!(text.contains("leads term 7\n") && text.contains("commits entry 7\n"), "{text}");
    assert!(text.ends_with("leads term 251"), "{text}");
}

#[test]
fn truncated_recording_is_not_told_as_the_whole_run() {
    let mut run = long_run();
    run.truncated = Some(String::new());
    run.violations.push(Violation::new(u64::MAX, "any", "server 1"));
    assert!(overview(&run).last().unwrap().contains("too long"));
    assert!(lead_up(&run).is_empty());
}
