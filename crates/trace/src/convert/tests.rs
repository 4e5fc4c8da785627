//! Tests that conversions between traces and runs preserve causality.

use super::*;
use crate::{
    action::{Action, AppendRequest, AppendResponse, ClientInfo, Command, Entry, Kind},
    record::{Log, Record},
    run::{Change, Clock, Event, EventId, Fate, NodeKind, Outcome, Power, Role, Run},
    tracer::Tracer,
    verify::verify,
};

/// A trace of one put: the request, its replication to a follower, a lost message, and the
/// response.
fn trace() -> Log {
    let mut client = Tracer::new("client1");
    let mut leader = Tracer::new("server1");
    let mut follower = Tracer::new("server2");
    let put = Action::Put {
        client_id: "1".into(),
        op_id: 1,
        key: "k".into(),
        value: "v".into(),
        session: None,
    };
    let id = "1".to_owned();
    let key = "k".to_owned();
    let value = "v".to_owned();
    let committed =
        Action::PutCommitted { client_id: id, op_id: 1, key, value, revision: None, session: None };
    let client_info = ClientInfo { client_id: "1".into(), op_id: 1, session: None };
    let command = Command { kind: Kind::Number(1), key: "k".into(), val: "v".into(), client_info };
    let request = AppendRequest {
        term: 2,
        leader_id: 1,
        entries: vec![Entry { term: 2, command, index: 1 }],
        ..AppendRequest::default()
    };
    let mut records = vec![
        leader.record(1, &Action::ServerStart { server_id: 1, cluster_id: None }),
        follower.record(1, &Action::ServerStart { server_id: 2, cluster_id: None }),
        client.record(9, &put),
    ];
    let (token, sent) = client.generate_token(9);
    records.extend([sent, leader.receive_token(&token)]);
    records.push(leader.record(9, &Action::AppendEntriesRequestSent(request.clone())));
    let (_, lost) = leader.generate_token(9);
    let (token, sent) = leader.generate_token(9);
    records.extend([lost, sent, follower.receive_token(&token)]);
    records.push(follower.record(9, &Action::AppendEntriesRequestRecvd(request)));
    let response = AppendResponse { term: 2, success: true, ..AppendResponse::default() };
    records.push(follower.record(9, &Action::AppendEntriesResponseSent(response)));
    records.push(leader.record(9, &committed));
    let (token, sent) = leader.generate_token(9);
    records.extend([sent, client.receive_token(&token)]);
    let result =
        Action::PutResultRecvd { op_id: 1, key: "k".into(), client_id: None, session: None };
    records.push(client.record(9, &result));
    Log::from_records(records)
}

/// Causes, states, operations and delivery statuses are derived from the records.
#[test]
fn traces_become_runs() {
    let run = run_of_log(trace(), "a trace").unwrap();
    assert_eq!(run.check(), Ok(()));
    assert_eq!(run.clock, Clock::Logical);
    let nodes: Vec<_> = run.nodes.iter().map(|node| (node.name.as_str(), node.kind)).collect();
    let server = NodeKind::Server;
    assert_eq!(nodes, [("server1", server), ("server2", server), ("client1", NodeKind::Client)]);
    let received = run.events.iter().filter(|event| event.cause.is_some());
    let kinds: Vec<_> = received.map(|event| event.kind.as_ref()).collect();
    assert_eq!(kinds, ["ReceiveTokenTrace"; 3]);
    let fates: Vec<_> = run.events.iter().filter_map(|event| event.fate).collect();
    let ok = Fate::Delivered;
    assert_eq!(fates, [ok, Fate::Lost, ok, ok]);
    let changes: Vec<_> = run.events.iter().flat_map(|event| &event.changes).collect();
    assert!(changes.contains(&&Change::Role(Role::Leader)));
    let appended = changes.iter().filter(|it| matches!(it, Change::LogAppend(_))).count();
    assert_eq!(appended, 2, "at the leader and at the follower");
    let operation = &run.operations[0];
    assert_eq!((operation.outcome, operation.text.as_ref()), (Outcome::Ok, "put k v"));
    assert_eq!(operation.point.map(|point| point.index), Some(1));
    assert!(run.violations.is_empty(), "{:?}", run.violations);
}

/// A request of the leader of `term`, whose entries have these terms and follow `prev`.
fn append(term: u64, (prev_log_index, prev_log_term): (u64, u64), terms: &[u64]) -> AppendRequest {
    let entry = |(index, term): (u64, &u64)| Entry { term: *term, index, ..Entry::default() };
    let entries = (prev_log_index + 1..).zip(terms).map(entry).collect();
    AppendRequest { term, prev_log_index, prev_log_term, entries, ..AppendRequest::default() }
}

fn accepted(term: u64, index: u64) -> Action {
    let response = AppendResponse { term, success: true, ..AppendResponse::default() };
    Action::AppendEntriesResponseSent(AppendResponse { match_index: Some(index), ..response })
}

/// The indexes and terms that a page shows after these actions of one server.
fn log_after(actions: &[Action]) -> Vec<(u64, u64)> {
    let mut server = Tracer::new("server1");
    let records = actions.iter().map(|action| server.record(1, action)).collect();
    let run = run_of_log(Log::from_records(records), "").unwrap();
    let mut log = Vec::new();
    for change in run.events.iter().flat_map(|event| &event.changes) {
        match change {
            Change::LogAppend(entry) => log.push((entry.index, entry.term)),
            Change::LogCut { from } => log.retain(|(index, _)| index < from),
            Change::LogFirst(first) => log.retain(|(index, _)| index >= first),
            _ => {}
        }
    }
    log
}

/// A server records the arrival of requests before the truncation that the first one causes.
#[test]
fn truncation_keeps_the_entries_that_caused_it() {
    let log = log_after(&[
        Action::AppendEntriesRequestSent(append(1, (0, 0), &[1, 1])),
        Action::AppendEntriesRequestRecvd(append(2, (1, 1), &[2])),
        Action::AppendEntriesRequestRecvd(append(2, (2, 2), &[2])),
        Action::LogTruncated { server_id: 1, first_index: 2 },
        accepted(2, 3),
    ]);
    assert_eq!(log, [(1, 1), (2, 2), (3, 2)]);
}

#[test]
fn log_lacks_the_entries_that_its_server_has_not_accepted() {
    let late = Action::AppendEntriesRequestRecvd(append(1, (2, 1), &[1]));
    let rejected =
        Action::AppendEntriesResponseSent(AppendResponse { term: 1, ..Default::default() });
    let early = Action::AppendEntriesRequestRecvd(append(1, (0, 0), &[1, 1]));
    let actions = [late, rejected, early, accepted(1, 2)];
    assert_eq!(log_after(&actions[..3]), []);
    assert_eq!(log_after(&actions), [(1, 1), (2, 1)]);
}

#[test]
fn log_continues_after_a_snapshot_or_lost_records() {
    let start = [Action::AppendEntriesRequestRecvd(append(1, (0, 0), &[1, 1])), accepted(1, 2)];
    let later = Action::AppendEntriesRequestRecvd(append(2, (8, 1), &[2]));
    let snapshot = Action::SnapshotInstalled { server_id: 1, index: 8, term: 1 };
    for rest in [vec![later.clone(), snapshot, accepted(2, 9)], vec![later, accepted(2, 9)]] {
        assert_eq!(log_after(&[&start[..], &rest].concat()), [(9, 2)]);
    }
}

#[test]
fn causes_are_derived_from_clocks_without_tokens() {
    let text = "(?<host>\\S*) (?<clock>{.*})\\n(?<event>.*)\n\na {\"a\":1}\nasks\nb {\"a\":1, \
                \"b\":1}\nanswers\nc {\"a\":1, \"b\":1, \"c\":1}\nhears\n";
    let log = Log::read(text.as_bytes()).unwrap();
    let run = run_of_log(log, "").unwrap();
    let causes: Vec<_> = run.events.iter().map(|event| event.cause).collect();
    assert_eq!(causes, [None, Some(EventId(0)), Some(EventId(1))]);
    let depths: Vec<_> = run.events.iter().map(|event| event.at).collect();
    assert_eq!(depths, [1, 2, 3]);
}

#[test]
fn broken_rules_become_violations() {
    let mut log = trace();
    let twice = log.records.iter().find(|it| it.tag.as_ref() == "PutCommitted").unwrap().clone();
    let own = log.records.iter().rfind(|it| it.identity.as_ref() == "server2");
    let mut other = Tracer::resume("server2", own.unwrap().clock.clone());
    let again = other.record(9, &twice.action().unwrap());
    log = Log::from_records(log.records.into_iter().chain([again]).collect());
    let run = run_of_log(log, "").unwrap();
    assert_eq!(run.violations.len(), 1);
    assert_eq!(run.violations[0].check.as_ref(), "committed-once");
}

/// A killed leader cannot record its exit. A restart proves the exit, but a later leader does not.
#[test]
fn replaced_leader_is_silent_until_its_exit_is_known() {
    let leads = |server_id, term| Action::BecameLeader { server_id, term: Some(term) };
    let start = Action::ServerStart { server_id: 1, cluster_id: None };
    let mut server = Tracer::new("server1");
    let mut records = vec![server.record(1, &start), server.record(1, &leads(1, 1))];
    let down = |records: &[Record]| {
        let run = run_of_log(Log::from_records(records.to_vec()), "").unwrap();
        assert_eq!(run.check(), Ok(()));
        assert_eq!(run.events.len(), records.len(), "no event is added");
        let changes = run.events.iter().flat_map(|event| &event.changes);
        assert!(changes.filter(|it| **it == Change::Power(Power::Down)).count() <= 1);
        let is_down = |event: &Event| event.changes.contains(&Change::Power(Power::Down));
        run.events.iter().position(is_down)
    };
    assert_eq!(down(&records), None);
    let mut other = Tracer::new("server2");
    records.extend([1, 2, 3].map(|term| other.record(1, &leads(2, term))));
    assert_eq!(down(&records), None);
    let run = run_of_log(Log::from_records(records.clone()), "").unwrap();
    assert!(run.events[1].changes.contains(&Change::Power(Power::Silent)));
    records.extend([server.create_trace(2), server.record(2, &start)]);
    assert_eq!(down(&records), Some(1), "the server is down until its restart");
    records.pop();
    let exit = Record { tag: "Kill".into(), body: "null".into(), ..records.pop().unwrap() };
    records.insert(2, exit);
    assert_eq!(down(&records), Some(2), "a simulated server records its exit");
}

/// The resulting trace has valid clocks, and a token for each message.
#[test]
fn runs_become_traces() {
    let mut run = Run::new("a run", Clock::Virtual);
    run.seed = Some(7);
    let world = run.add_node("world", NodeKind::World);
    let one = run.add_node("server1", NodeKind::Server);
    let two = run.add_node("server2", NodeKind::Server);
    let fault = run.add_event(Event::new(1, world, "Heal").with("what", "all \"links\""));
    run.add_event(Event { cause: Some(fault), ..Event::new(2, one, "Start") });
    let mut send = Event::new(3, one, "VoteRequest").with("term", 1).with("to", "server2");
    send.fate = Some(Fate::Delivered);
    let cause = Some(run.add_event(send));
    run.add_event(Event { cause, ..Event::new(5, two, "VoteRequest") });
    let log = log_of_run(&run);
    assert_eq!(verify(&log), []);
    let tags: Vec<_> = log.records.iter().map(|it| it.tag.as_ref()).collect();
    assert_eq!(
        tags,
        [
            "Heal",
            "ServerStart",
            "VoteRequestSent",
            "GenerateTokenTrace",
            "ReceiveTokenTrace",
            "VoteRequestRecvd"
        ]
    );
    assert_eq!(log.records[0].body.as_ref(), r#"{"What":"all \"links\""}"#);
    assert_eq!(log.records[1].clock.to_string(), r#"{"server1":1, "world":1}"#);
    assert_eq!(log, log_of_run(&run), "the conversion is deterministic");
    let again = run_of_log(Log::read(log.to_json_lines().as_bytes()).unwrap(), "").unwrap();
    assert_eq!(again.check(), Ok(()));
}

#[test]
fn perfetto_export_is_json_with_an_arrow_per_message() {
    let run = run_of_log(trace(), "a \"trace\"").unwrap();
    let mut text = Vec::new();
    crate::perfetto::write(&run, &mut text).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&text).unwrap();
    let events = json["traceEvents"].as_array().unwrap();
    let count = |ph: &str| events.iter().filter(|event| event["ph"] == ph).count();
    assert_eq!((count("X"), count("s"), count("f")), (run.events.len(), 3, 3));
    assert!(events.iter().any(|event| event["name"] == "leads in term 2"));
    assert!(events.iter().any(|event| event["name"] == "put k v" && event["ph"] == "b"));
}

#[test]
fn text_has_a_line_for_each_event() {
    let run = run_of_log(trace(), "a trace").unwrap();
    let text = crate::text::write(&run);
    assert!(text.contains("server1 AppendEntriesRequestSent trace=9 term=2 LeaderId=1"), "{text}");
    assert!(text.contains("(lost)"));
    assert!(text.contains("client1  1. put k v: ok"));
}
