//! Tests that every rule holds for a correct trace, and detects a violation.

use kvraft_fuzzing::read_mutated;

use super::*;
use crate::{
    action::{AppendRequest, AppendResponse, ClientInfo, Command, Entry, Kind},
    clock::VectorClock,
    record::Record,
    token::Token,
    tracer::Tracer,
};

struct Scenario {
    nodes: Vec<Tracer>,
    records: Vec<Record>,
}

const CLIENT: usize = 3;
const OTHER_CLIENT: usize = 4;

impl Scenario {
    fn new() -> Self {
        let names = ["server1", "server2", "server3", "client1", "client2"];
        let mut scenario = Self { nodes: names.map(Tracer::new).into(), records: Vec::new() };
        for server in 1..=3 {
            scenario.at(server - 1, &start(server as u64, None));
        }
        scenario
    }

    fn at(&mut self, node: usize, action: &Action) -> &mut Self {
        self.records.push(self.nodes[node].record(7, action));
        self
    }

    fn send(&mut self, node: usize) -> Token {
        let (token, record) = self.nodes[node].generate_token(7);
        self.records.push(record);
        token
    }

    fn receive(&mut self, node: usize, token: &Token) {
        self.records.push(self.nodes[node].receive_token(token));
    }

    /// Passes a token between two nodes, without recording an action.
    fn pass(&mut self, from: usize, to: usize) {
        let token = self.send(from);
        self.receive(to, &token);
    }

    /// Records an `AppendEntries` request and its successful response.
    fn append(&mut self, leader: usize, follower: usize, request: &AppendRequest) {
        self.at(leader, &Action::AppendEntriesRequestSent(request.clone()));
        self.pass(leader, follower);
        self.at(follower, &Action::AppendEntriesRequestRecvd(request.clone()));
        let response =
            AppendResponse { term: request.term, success: true, ..AppendResponse::default() };
        self.at(follower, &Action::AppendEntriesResponseSent(response.clone()));
        self.pass(follower, leader);
        self.at(leader, &Action::AppendEntriesResponseRecvd(response));
    }

    fn verdict(&self, rule: Rule) -> Verdict {
        assert_eq!(crate::verify::verify(&Log::from_records(self.records.clone())), []);
        self.verdict_with_gaps(rule)
    }

    /// Like `verdict`, but does not require complete clocks.
    fn verdict_with_gaps(&self, rule: Rule) -> Verdict {
        let log = Log::from_records(self.records.clone());
        rule.verdict(&Facts::new(&log, &History::across_restarts(&log)).unwrap())
    }

    /// Simulates a killed node, which loses all but its first `after` records.
    fn lose(&mut self, who: &str, after: u64) {
        self.records.retain(|record| *record.identity != *who || record.own() <= after);
    }

    /// Simulates a restart that resets the node's clock to `old`, and replaces each of its later
    /// records with a placeholder.
    fn restart(&mut self, node: usize, old: &VectorClock) {
        let who = self.nodes[node].identity().clone();
        let (tag, body) = Action::RecordsLost { count: 1 }.to_parts();
        let mut clock = old.clone();
        let is_lost = |record: &&mut Record| record.identity == who && old.get(&who) < record.own();
        for record in self.records.iter_mut().filter(is_lost) {
            clock.tick(&who);
            record.tag = tag.clone();
            record.body = body.clone();
            record.clock = clock.clone();
        }
        self.nodes[node] = Tracer::resume(who, clock);
    }

    /// Asserts that the verdict is unknown, with these counts of missing records per node.
    #[track_caller]
    fn assert_unknown(&self, rule: Rule, missing: &[(&str, u64)]) {
        let Verdict::Unknown(findings) = self.verdict_with_gaps(rule) else {
            panic!("{} does not have an unknown verdict", rule.name);
        };
        assert_eq!(findings.len(), 1, "{findings:?}");
        let found = findings[0].missing.iter().map(|(who, count)| (who.as_str(), *count));
        assert_eq!(found.collect::<Vec<_>>(), missing);
        let text = findings[0].to_string();
        assert_eq!(text.matches(" missing from ").count(), missing.len(), "{text}");
    }

    /// Asserts that the rule is violated, and that missing records cannot explain it.
    #[track_caller]
    fn assert_still_broken(&self, rule: Rule) {
        let verdict = self.verdict_with_gaps(rule);
        assert!(matches!(verdict, Verdict::Broken(_)), "{} is {verdict:?}", rule.name);
    }

    #[track_caller]
    fn assert_broken(&self, rule: Rule, expected: &str) {
        match self.verdict(rule) {
            Verdict::Broken(findings) => {
                assert_eq!(findings.len(), 1, "{findings:?}");
                assert!(findings[0].what.contains(expected), "{:?}", findings[0].what);
            }
            other => panic!("{} is {other:?}", rule.name),
        }
    }
}

fn start(server_id: u64, cluster_id: Option<u64>) -> Action {
    Action::ServerStart { server_id, cluster_id }
}

fn entry(index: u64, term: u64, value: &str) -> Entry {
    let client_info = ClientInfo { client_id: "1".into(), op_id: index, session: None };
    let command =
        Command { kind: Kind::Number(1), key: "k".into(), val: value.into(), client_info };
    Entry { term, command, index }
}

/// Builds a request of `leader` in `term`, whose entries follow `prev` (index and term).
fn request(term: u64, leader: u64, prev: (u64, u64), entries: &[Entry]) -> AppendRequest {
    AppendRequest {
        term,
        leader_id: leader,
        prev_log_index: prev.0,
        prev_log_term: prev.1,
        entries: entries.to_vec(),
        ..AppendRequest::default()
    }
}

fn put(op_id: u64, value: &str) -> Action {
    let client_id = "1".to_owned();
    let key = "k".to_owned();
    Action::Put { client_id, op_id, key, value: value.into(), session: None }
}

fn committed(op_id: u64, value: &str) -> Action {
    let client_id = "1".to_owned();
    let key = "k".to_owned();
    Action::PutCommitted {
        client_id,
        op_id,
        key,
        value: value.into(),
        revision: None,
        session: None,
    }
}

fn put_result(op_id: u64) -> Action {
    Action::PutResultRecvd { op_id, key: "k".into(), client_id: None, session: None }
}

/// A correct trace: a put from request to result, and a get of its value.
fn correct_trace() -> Scenario {
    let mut scenario = Scenario::new();
    scenario.at(CLIENT, &put(1, "v"));
    scenario.pass(CLIENT, 0);
    let first = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scenario.append(0, 1, &first);
    scenario.at(0, &committed(1, "v"));
    scenario.pass(0, CLIENT);
    scenario.at(CLIENT, &put_result(1));
    let next = AppendRequest { leader_commit: 1, ..request(1, 1, (1, 1), &[]) };
    scenario.append(0, 2, &next);
    scenario.at(CLIENT, &read(2, "v"));
    scenario
}

/// All rules hold for a correct trace, and none applies to a trace without its actions.
#[test]
fn correct_trace_satisfies_every_rule() {
    let log = Log::from_records(correct_trace().records);
    for (rule, verdict) in judge(&log).unwrap() {
        assert_eq!(verdict, Verdict::Held, "{}", rule.name);
    }
    let mut lone = Tracer::new("a");
    let log = Log::from_records(vec![lone.create_trace(1)]);
    for (rule, verdict) in judge(&log).unwrap() {
        let why = format!("no {} in this trace", rule.needs[0]);
        assert_eq!(verdict, Verdict::NotApplicable { why });
    }
}

#[test]
fn two_leaders_of_a_term_are_found() {
    let mut scenario = correct_trace();
    scenario.append(1, 2, &request(1, 2, (1, 1), &[]));
    scenario.assert_broken(terms::ONE_LEADER_PER_TERM, "servers 1 and 2 both lead in term 1");
}

#[test]
fn decreasing_term_is_found() {
    let mut scenario = correct_trace();
    let response = AppendResponse { term: 5, ..AppendResponse::default() };
    scenario.at(2, &Action::AppendEntriesResponseSent(response.clone()));
    let response = AppendResponse { term: 4, ..response };
    scenario.at(2, &Action::AppendEntriesResponseSent(response));
    scenario.assert_broken(terms::TERM_MONOTONIC, "term of server3 decreased from 5 to 4");
}

#[test]
fn decreasing_commit_index_is_found() {
    let mut scenario = correct_trace();
    scenario.append(0, 2, &request(1, 1, (1, 1), &[]));
    scenario.assert_broken(terms::COMMIT_MONOTONIC, "decreased from 1 to 0");
}

#[test]
fn entries_that_differ_are_found() {
    let mut scenario = correct_trace();
    scenario.append(0, 2, &request(1, 1, (0, 0), &[entry(1, 1, "another")]));
    scenario.assert_broken(log::LOG_MATCHING, "entry 1 of term 1 has different commands");
    let mut scenario = correct_trace();
    scenario.append(0, 2, &request(3, 1, (1, 1), &[entry(2, 3, "x")]));
    scenario.append(0, 2, &request(3, 1, (1, 2), &[entry(2, 3, "x")]));
    scenario.assert_broken(log::LOG_MATCHING, "entry 2 of term 3 is in two logs that disagree");
}

#[test]
fn a_leader_without_a_committed_entry_is_found() {
    let mut scenario = correct_trace();
    scenario.append(1, 2, &request(2, 2, (0, 0), &[entry(1, 2, "lost")]));
    scenario.assert_broken(log::LEADER_COMPLETENESS, "entry 1 of term 1 was committed in term 1");
}

#[test]
fn a_commit_without_a_majority_is_found() {
    let mut scenario = Scenario::new();
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scenario.append(0, 1, &AppendRequest { leader_commit: 1, ..request.clone() });
    scenario.assert_broken(log::COMMIT_NEEDS_MAJORITY, "from 1 of 3 servers");
    // An acknowledgement that has not reached the leader does not count, however early it was sent.
    let mut scenario = Scenario::new();
    scenario.at(0, &Action::AppendEntriesRequestSent(request.clone()));
    scenario.pass(0, 1);
    scenario.at(1, &Action::AppendEntriesRequestRecvd(request.clone()));
    let response = AppendResponse { term: 1, success: true, ..AppendResponse::default() };
    scenario.at(1, &Action::AppendEntriesResponseSent(response));
    scenario.append(0, 2, &AppendRequest { leader_commit: 1, ..request });
    scenario.assert_broken(log::COMMIT_NEEDS_MAJORITY, "from 1 of 3 servers");
}

#[test]
fn non_members_do_not_count_toward_the_majority() {
    let mut scenario = Scenario::new();
    scenario.at(CLIENT, &start(4, None)).at(OTHER_CLIENT, &start(5, None));
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scenario.append(0, 1, &AppendRequest { to: Some(2), ..request.clone() });
    scenario.append(0, 2, &AppendRequest { to: Some(3), leader_commit: 1, ..request });
    assert!(matches!(scenario.verdict(log::COMMIT_NEEDS_MAJORITY), Verdict::Held));
}

#[test]
fn a_result_without_a_commit_is_found() {
    let mut scenario = correct_trace();
    scenario.at(CLIENT, &put(3, "w"));
    scenario.pass(CLIENT, 0);
    // The put is committed, but only after the response is sent.
    scenario.pass(0, CLIENT);
    scenario.at(0, &committed(3, "w"));
    scenario.at(CLIENT, &put_result(3));
    scenario.assert_broken(operations::RESULT_AFTER_COMMIT, "no server had committed");
}

/// A client sends no token until it has reached the tracing server, and so receives none.
#[test]
fn response_without_a_token_makes_the_commit_unknown() {
    let mut scenario = correct_trace();
    scenario.at(CLIENT, &put(3, "w"));
    // The response to a concurrent operation belongs to another trace.
    let (token, record) = scenario.nodes[0].generate_token(8);
    scenario.records.push(record);
    scenario.receive(CLIENT, &token);
    scenario.at(0, &committed(3, "w"));
    scenario.at(CLIENT, &put_result(3));
    scenario.pass(0, CLIENT);
    scenario.assert_unknown(operations::RESULT_AFTER_COMMIT, &[]);
}

#[test]
fn response_without_a_token_does_not_hide_an_absent_or_later_commit() {
    let mut scenario = correct_trace();
    scenario.at(CLIENT, &put(3, "w"));
    scenario.at(CLIENT, &put_result(3));
    scenario.assert_still_broken(operations::RESULT_AFTER_COMMIT);
    scenario.pass(CLIENT, 0);
    scenario.at(0, &committed(3, "w"));
    scenario.assert_still_broken(operations::RESULT_AFTER_COMMIT);
}

#[test]
fn read_of_a_concurrent_put_is_unknown_only_without_a_response_token() {
    let scenario = |has_token: bool| {
        let mut scenario = correct_trace();
        scenario.at(OTHER_CLIENT, &put(1, "w"));
        scenario.at(
            CLIENT,
            &Action::Get { client_id: "1".into(), op_id: 3, key: "k".into(), session: None },
        );
        if has_token {
            scenario.pass(0, CLIENT);
        }
        scenario.at(CLIENT, &read(3, "w"));
        scenario
    };
    scenario(false).assert_unknown(operations::READ_OF_A_PUT, &[]);
    scenario(true).assert_still_broken(operations::READ_OF_A_PUT);
}

#[test]
fn a_put_that_is_committed_twice_is_found() {
    let mut scenario = correct_trace();
    scenario.at(1, &committed(1, "v"));
    scenario
        .assert_broken(operations::COMMITTED_ONCE, "operation 1 of client 1 is committed twice");
}

/// A retry that returns the first attempt's revision is not a second commit. One with a different
/// revision is.
#[test]
fn retry_is_distinguished_from_a_second_commit() {
    let commit = |revision| {
        let client_id = "1".to_owned();
        let key = "k".to_owned();
        let value = "w".to_owned();
        Action::PutCommitted {
            client_id,
            op_id: 5,
            key,
            value,
            revision: Some(revision),
            session: None,
        }
    };
    let mut scenario = correct_trace();
    scenario.at(0, &commit(7));
    scenario.at(1, &commit(7));
    assert_eq!(scenario.verdict(operations::COMMITTED_ONCE), Verdict::Held);
    scenario.at(2, &commit(8));
    scenario
        .assert_broken(operations::COMMITTED_ONCE, "operation 5 of client 1 is committed twice");
}

fn read(op_id: u64, value: &str) -> Action {
    let key = "k".to_owned();
    let value = value.to_owned();
    Action::GetResultRecvd { op_id, key, value, client_id: None, session: None }
}

/// If no put wrote the value, the verdict is unknown, because the value may predate the trace. If a
/// put wrote it but did not happen before the read, the rule is broken.
#[test]
fn read_of_an_unwritten_value_is_found() {
    let mut scenario = correct_trace();
    scenario.at(CLIENT, &read(3, "ghost"));
    scenario.assert_unknown(operations::READ_OF_A_PUT, &[]);
    scenario.at(OTHER_CLIENT, &put(1, "ghost"));
    scenario.assert_broken(operations::READ_OF_A_PUT, "\"ghost\" for key \"k\"");
    // A server received the put from a client that does not trace.
    let mut scenario = correct_trace();
    let client_id = String::new();
    let key = "k".to_owned();
    let value = "other".to_owned();
    scenario.at(0, &Action::PutRecvd { client_id, op_id: 0, key, value, session: None });
    scenario.pass(0, CLIENT);
    scenario.at(CLIENT, &read(3, "other"));
    assert_eq!(scenario.verdict(operations::READ_OF_A_PUT), Verdict::Held);
}

/// A restarted client opens a new session and restarts its sequence numbers at 1.
#[test]
fn restarted_client_may_reuse_operation_ids() {
    let mut scenario = correct_trace();
    let client_id = || "2".to_owned();
    let key = "k".to_owned();
    let value = "w".to_owned();
    scenario
        .at(CLIENT, &Action::Put { client_id: client_id(), op_id: 1, key, value, session: None });
    assert_eq!(scenario.verdict(operations::RESULT_AFTER_COMMIT), Verdict::Held);
    let key = "k".to_owned();
    scenario.at(
        CLIENT,
        &Action::PutResultRecvd { op_id: 1, key, client_id: Some(client_id()), session: None },
    );
    scenario.assert_broken(
        operations::RESULT_AFTER_COMMIT,
        "client 2 received the result of its operation 1",
    );
}

/// A trace of two clusters is rejected, because checking them together would report false
/// violations.
#[test]
fn a_trace_of_two_clusters_is_not_judged() {
    let judged = |clusters: [u64; 2]| {
        let mut scenario = correct_trace();
        for cluster in clusters {
            scenario.at(0, &start(1, Some(cluster)));
        }
        let line = scenario.records.len() as u64;
        (judge(&Log::from_records(scenario.records)).err(), line)
    };
    assert_eq!(judged([7, 7]).0, None);
    let (error, line) = judged([7, 8]);
    assert_eq!(error, Some(JudgeError::Clusters { line }));
}

/// The third server has tracing disabled, so its acknowledgement would not appear in the trace.
#[test]
fn untraced_server_makes_the_majority_unknown() {
    let mut scenario = Scenario::new();
    scenario.lose("server3", 0);
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    for to in [2, 3] {
        let request = AppendRequest { to: Some(to), ..request.clone() };
        scenario.at(0, &Action::AppendEntriesRequestSent(request));
    }
    let answer = AppendResponse { success: false, ..AppendResponse::default() };
    scenario.at(1, &Action::AppendEntriesResponseSent(answer));
    scenario
        .at(0, &Action::AppendEntriesRequestSent(AppendRequest { leader_commit: 1, ..request }));
    scenario.assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[]);
}

/// The trace starts in the middle of a term, as after a restart of the tracing server, so it lacks
/// earlier responses.
#[test]
fn responses_before_the_trace_make_the_majority_unknown() {
    let mut scenario = Scenario::new();
    let first = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scenario.append(0, 1, &first);
    let older = scenario.records.len();
    scenario.append(0, 2, &AppendRequest { leader_commit: 1, ..first });
    scenario.records.drain(..older);
    scenario.at(1, &start(2, None));
    let verdict = scenario.verdict_with_gaps(log::COMMIT_NEEDS_MAJORITY);
    assert!(matches!(verdict, Verdict::Unknown(_)), "{verdict:?}");
}

#[test]
fn token_that_was_never_generated_is_found() {
    let mut scenario = correct_trace();
    let made_up = Token { sender: "server1".into(), trace_id: 9, clock: Default::default() };
    scenario.receive(2, &made_up);
    scenario.assert_broken(
        terms::TOKEN_WAS_SENT,
        "server3 receives a token that was never generated by server1",
    );
    // A forged token's clock points to one of its sender's records. If that record exists but
    // generated no token, the rule is broken. If the record is missing, the verdict is unknown.
    let names = |number| {
        let mut clock = VectorClock::new();
        clock.set(&"server1".into(), number);
        let mut scenario = correct_trace();
        scenario.receive(2, &Token { clock, ..made_up.clone() });
        scenario
    };
    names(1).assert_still_broken(terms::TOKEN_WAS_SENT);
    let mut scenario = names(2);
    scenario.records.retain(|record| *record.identity != *"server1" || record.own() != 4);
    scenario.assert_still_broken(terms::TOKEN_WAS_SENT);
    names(999).assert_unknown(terms::TOKEN_WAS_SENT, &[("server1", 1)]);
}

/// The acknowledgement had no token, as while the tracing server is down.
#[test]
fn partial_trace_makes_the_majority_unknown() {
    let scenario = |prev: u64| {
        let mut scenario = Scenario::new();
        scenario.at(0, &Action::BecameLeader { server_id: 1, term: Some(1) });
        let request = request(1, 1, (prev, 1), &[entry(prev + 1, 1, "v")]);
        scenario.append(0, 1, &AppendRequest { leader_commit: prev + 1, ..request });
        scenario
    };
    scenario(0).assert_still_broken(log::COMMIT_NEEDS_MAJORITY);
    scenario(7).assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[]);
    let mut marked = scenario(0);
    marked.at(1, &Action::TraceIncomplete {});
    marked.assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[]);
    let mut late = scenario(0);
    late.records.remove(1);
    late.assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[]);
}

#[test]
fn commit_index_from_an_unrecorded_heartbeat_is_unknown() {
    let mut scenario = Scenario::new();
    scenario.append(0, 1, &request(1, 1, (0, 0), &[entry(1, 1, "v")]));
    let next = AppendRequest { leader_commit: 1, ..request(2, 3, (1, 1), &[]) };
    scenario.at(2, &Action::AppendEntriesRequestSent(next));
    scenario.assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[]);
}

#[test]
fn restart_may_lose_only_a_term_that_was_not_synced() {
    let restart_in = |term: u64| {
        let mut scenario = correct_trace();
        scenario.at(1, &Action::BecameCandidate { server_id: 2, term: 2 });
        scenario.at(1, &start(2, None));
        scenario.at(1, &Action::BecameFollower { server_id: 2, term: Some(term), leader_id: None });
        scenario
    };
    assert_eq!(restart_in(1).verdict(terms::TERM_MONOTONIC), Verdict::Held);
    restart_in(0).assert_broken(terms::TERM_MONOTONIC, "decreased from 1 to 0");
}

/// The number of a node's records before its first one with this tag.
fn count_before(scenario: &Scenario, who: &str, tag: &str) -> u64 {
    let own = scenario.records.iter().filter(|record| *record.identity == *who);
    own.take_while(|record| *record.tag != *tag).count() as u64
}

/// The leader is killed after responding to the client, but before sending its records.
#[test]
fn lost_leader_records_make_the_commit_unknown() {
    let mut scenario = correct_trace();
    scenario.at(CLIENT, &put(3, "w"));
    scenario.pass(CLIENT, 0);
    let clock = scenario.nodes[0].clock().clone();
    scenario.at(0, &committed(3, "w"));
    scenario.pass(0, CLIENT);
    scenario.at(CLIENT, &put_result(3));
    // The restart loses two records: the commit, and the generation of the response's token.
    scenario.restart(0, &clock);
    scenario.assert_unknown(operations::RESULT_AFTER_COMMIT, &[("server1", 2)]);
    scenario.lose("server1", clock.get("server1"));
    scenario.assert_unknown(operations::RESULT_AFTER_COMMIT, &[("server1", 2)]);
    scenario.assert_unknown(terms::TOKEN_WAS_SENT, &[("server1", 1)]);
}

/// Records lost before a request cannot contain its commit.
#[test]
fn records_lost_before_the_request_do_not_hide_a_violation() {
    let mut scenario = correct_trace();
    let clock = scenario.nodes[0].clock().clone();
    scenario.pass(0, CLIENT);
    scenario.restart(0, &clock);
    scenario.at(CLIENT, &put(3, "w"));
    scenario.at(CLIENT, &put_result(3));
    scenario.assert_still_broken(operations::RESULT_AFTER_COMMIT);
}

/// Clients do not commit, so their lost records cannot contain a commit.
#[test]
fn lost_client_records_do_not_hide_a_violation() {
    let mut scenario = correct_trace();
    let asks = Action::Get { client_id: "2".into(), op_id: 1, key: "k".into(), session: None };
    scenario.at(OTHER_CLIENT, &asks);
    let after = scenario.nodes[OTHER_CLIENT].clock().get("client2");
    scenario.at(CLIENT, &put(3, "w"));
    scenario.pass(OTHER_CLIENT, CLIENT);
    scenario.at(CLIENT, &put_result(3));
    scenario.lose("client2", after);
    scenario.assert_still_broken(operations::RESULT_AFTER_COMMIT);
}

/// Records lost before a leader's election cannot contain responses to its requests.
#[test]
fn records_lost_before_the_election_do_not_hide_a_violation() {
    let mut scenario = Scenario::new();
    let clock = scenario.nodes[1].clock().clone();
    scenario.pass(1, 0);
    scenario.restart(1, &clock);
    let answer = AppendResponse { term: 0, success: true, ..AppendResponse::default() };
    scenario.at(2, &Action::AppendEntriesResponseSent(answer));
    scenario.at(0, &Action::BecameLeader { server_id: 1, term: Some(1) });
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scenario.at(0, &Action::AppendEntriesRequestSent(request.clone()));
    scenario
        .at(0, &Action::AppendEntriesRequestSent(AppendRequest { leader_commit: 1, ..request }));
    scenario.assert_still_broken(log::COMMIT_NEEDS_MAJORITY);
}

/// A leader learned the commit index from the previous leader, but the trace records that show this
/// were lost.
#[test]
fn lost_leader_records_make_the_majority_unknown() {
    let mut scenario = Scenario::new();
    let first = request(1, 2, (0, 0), &[entry(1, 1, "v")]);
    let clock = scenario.nodes[0].clock().clone();
    scenario.append(1, 2, &first);
    scenario.pass(2, 0);
    scenario.pass(0, 1);
    scenario.restart(0, &clock);
    let next = AppendRequest { leader_commit: 1, ..request(2, 1, (1, 1), &[]) };
    scenario.at(0, &Action::AppendEntriesRequestSent(next));
    scenario.assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[("server1", 2)]);
}

/// If all trace records of the acknowledging server are lost, the majority rule's verdict is
/// unknown.
#[test]
fn server_without_records_makes_the_majority_unknown() {
    let mut scenario = correct_trace();
    scenario.lose("server2", 0);
    let known = scenario.records.iter().filter(|record| *record.identity == *"server1");
    let known = known.map(|record| record.clock.get("server2")).max().unwrap();
    scenario.assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[("server2", known)]);
    // An additional host without records would count as a fourth server, and two of four are no
    // majority.
    let mut scenario = Scenario::new();
    scenario.at(1, &Action::AppendEntriesResponseSent(AppendResponse::default()));
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scenario.at(0, &Action::AppendEntriesRequestSent(request.clone()));
    scenario.pass(OTHER_CLIENT, 0);
    scenario
        .at(0, &Action::AppendEntriesRequestSent(AppendRequest { leader_commit: 1, ..request }));
    scenario.lose("client2", 0);
    scenario.assert_still_broken(log::COMMIT_NEEDS_MAJORITY);
}

#[test]
fn lost_follower_records_make_the_majority_unknown() {
    let scenario = || {
        let mut scenario = correct_trace();
        let after = count_before(&scenario, "server2", "AppendEntriesResponseSent");
        scenario.lose("server2", after);
        scenario
    };
    scenario().assert_unknown(log::COMMIT_NEEDS_MAJORITY, &[("server2", 2)]);
    // With a fourth server, the lost acknowledgement would make only two of four, which is no
    // majority.
    let mut scenario = scenario();
    scenario.at(CLIENT, &start(4, None));
    scenario.assert_still_broken(log::COMMIT_NEEDS_MAJORITY);
}

#[test]
fn lost_client_records_make_a_read_unknown() {
    let mut scenario = correct_trace();
    let after = scenario.nodes[CLIENT].clock().get("client1");
    scenario.at(CLIENT, &put(3, "w"));
    scenario.pass(CLIENT, 1);
    scenario.at(1, &read(1, "w"));
    assert_eq!(scenario.verdict(operations::READ_OF_A_PUT), Verdict::Held);
    scenario.lose("client1", after);
    scenario.assert_unknown(operations::READ_OF_A_PUT, &[("client1", 2)]);
}

/// A killed server has lost the trace records of a put, but still has its value and serves it to a
/// read.
#[test]
fn lost_server_records_make_a_read_unknown() {
    let mut scenario = correct_trace();
    let clock = scenario.nodes[0].clock().clone();
    scenario.at(OTHER_CLIENT, &put(1, "w"));
    scenario.pass(OTHER_CLIENT, 0);
    scenario.pass(0, 1);
    scenario.restart(0, &clock);
    scenario.nodes[CLIENT] = Tracer::new("client3");
    scenario.pass(0, CLIENT);
    scenario.at(CLIENT, &read(1, "w"));
    scenario.assert_unknown(operations::READ_OF_A_PUT, &[("server1", 2)]);
}

/// Clocks of other programs may contain arbitrary counts.
#[test]
fn missing_records_are_counted_within_bounds() {
    let log = Log::from_records(correct_trace().records);
    let history = History::new(&log);
    let count =
        correct_trace().records.iter().filter(|it| *it.identity == *"server1").count() as u64;
    assert_eq!(history.missing_count("server1", 0, count), 0);
    assert_eq!(history.missing_count("server1", 0, u64::MAX), u64::MAX - count);
    assert_eq!(history.missing_count("nobody", 2, 4), 2);
    assert_eq!(history.missing_count("nobody", u64::MAX, u64::MAX), 0);
    assert_eq!(history.missing_count("nobody", u64::MAX, 1), 0);
}

#[test]
fn unordered_clocks_are_rejected() {
    let mut scenario = correct_trace();
    scenario.records.push(scenario.records[0].clone());
    let log = Log::from_records(scenario.records);
    let line = log.records.len() as u64;
    assert_eq!(judge(&log).unwrap_err(), JudgeError::Clocks { line });
}

/// Two servers restart with the tracing server, and each receives a token that knows the other's
/// earlier process.
#[test]
fn cycle_from_reused_numbers_is_judged() {
    let mut scenario = Scenario::new();
    for (node, other) in [(0, "server2"), (1, "server1")] {
        let clock = VectorClock::from_iter([(other.into(), 2)]);
        scenario.receive(node, &Token { sender: other.into(), trace_id: 9, clock });
    }
    scenario.pass(0, 2);
    let log = Log::from_records(scenario.records);
    assert!(crate::verify::verify(&log)[0].to_string().contains("cycle"));
    let verdicts = judge(&log).unwrap();
    assert!(!verdicts.iter().any(|(_, verdict)| matches!(verdict, Verdict::Broken(_))));
    assert_eq!(crate::convert::run_of_log(log.clone(), "a trace").unwrap().check(), Ok(()));
    let window = crate::shiviz::windows(&log, 100).unwrap().next().unwrap();
    assert_eq!(crate::verify::verify(&Log::read(window.as_bytes()).unwrap()), []);
}

/// Any input is either rejected, or can be checked and rendered.
#[test]
fn damaged_traces_are_refused_or_judged() {
    let mut scenario = Scenario::new();
    scenario.at(0, &Action::BecameLeader { server_id: 1, term: Some(2) });
    scenario.at(CLIENT, &put(1, "a")).pass(CLIENT, 0);
    scenario.append(0, 1, &request(2, 1, (0, 0), &[entry(1, 2, "a")]));
    scenario.at(0, &Action::CommitAdvanced { server_id: 1, index: 1 });
    scenario.at(1, &Action::LogTruncated { server_id: 2, first_index: 1 });
    scenario.at(2, &Action::SnapshotInstalled { server_id: 3, index: 1, term: 2 });
    let log = Log::from_records(scenario.records);
    read_mutated(&[log.to_json_lines(), crate::shiviz::write_log(&log)], 1000, |bytes| {
        let Ok(log) = Log::read(bytes) else { return };
        drop((
            crate::verify::verify(&log),
            judge(&log),
            crate::shiviz::windows(&log, 5).map(Vec::from_iter),
        ));
        let read_again = Log::read(log.to_json_lines().as_bytes()).unwrap();
        assert_eq!(read_again.records, log.records);
        if let Ok(run) = crate::convert::run_of_log(log, "a trace") {
            assert_eq!(run.check(), Ok(()));
            drop((crate::text::write(&run), crate::perfetto::write(&run, &mut std::io::sink())));
        }
    });
}

#[test]
fn viewer_describes_every_rule() {
    let is_missing = |name: &str| crate::sentences::rule(name).is_none();
    let missing = RULES.iter().map(|rule| rule.name).find(|name| is_missing(name));
    assert_eq!(missing, None, "viewer/sentences.json does not describe this rule");
}
