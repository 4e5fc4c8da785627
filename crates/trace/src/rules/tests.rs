//! Tests that every rule holds for a correct trace, and detects a violation.

use kvraft_fuzzing::read_mutated;

use super::*;
use crate::{
    action::{AppendRequest, AppendResponse, ClientInfo, Command, Entry},
    clock::VectorClock,
    record::Record,
    token::Token,
    tracer::Tracer,
};

/// A few tracing nodes and their records.
struct Scene {
    nodes: Vec<Tracer>,
    records: Vec<Record>,
}

const CLIENT: usize = 3;
const OTHER_CLIENT: usize = 4;

impl Scene {
    fn new() -> Self {
        let names = ["server1", "server2", "server3", "client1", "client2"];
        let mut scene = Self { nodes: names.map(Tracer::new).into(), records: Vec::new() };
        for server in 1..=3 {
            scene.at(server - 1, &start(server as u64, None));
        }
        scene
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
        rule.verdict(&Facts::new(&Log::from_records(self.records.clone())).unwrap())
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
            (record.tag, record.body) = (tag.as_str().into(), body.as_str().into());
            record.clock = clock.clone();
        }
        self.nodes[node] = Tracer::resume(who, clock);
    }

    /// Asserts that the verdict is unknown, with these counts of missing records per node.
    #[track_caller]
    fn leaves_open(&self, rule: Rule, missing: &[(&str, u64)]) {
        let Verdict::Unknown(findings) = self.verdict_with_gaps(rule) else {
            panic!("{} does not have an unknown verdict", rule.name);
        };
        assert_eq!(findings.len(), 1, "{findings:?}");
        let found = findings[0].missing.iter().map(|(who, count)| (who.as_str(), *count));
        assert_eq!(found.collect::<Vec<_>>(), missing);
    }

    /// Asserts that the rule is violated, and that missing records cannot explain it.
    #[track_caller]
    fn breaks_all_the_same(&self, rule: Rule) {
        let verdict = self.verdict_with_gaps(rule);
        assert!(matches!(verdict, Verdict::Broken(_)), "{} is {verdict:?}", rule.name);
    }

    #[track_caller]
    fn breaks(&self, rule: Rule, says: &str) {
        match self.verdict(rule) {
            Verdict::Broken(findings) => {
                assert_eq!(findings.len(), 1, "{findings:?}");
                assert!(findings[0].what.contains(says), "{:?}", findings[0].what);
            }
            other => panic!("{} is {other:?}", rule.name),
        }
    }
}

fn start(server_id: u64, cluster_id: Option<u64>) -> Action {
    Action::ServerStart { server_id, cluster_id }
}

fn entry(index: u64, term: u64, value: &str) -> Entry {
    let client_info = ClientInfo { client_id: "1".into(), op_id: index };
    let command = Command { kind: 1, key: "k".into(), val: value.into(), client_info };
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
    let (client_id, key) = ("1".to_owned(), "k".to_owned());
    Action::Put { client_id, op_id, key, value: value.into() }
}

fn committed(op_id: u64, value: &str) -> Action {
    let (client_id, key) = ("1".to_owned(), "k".to_owned());
    Action::PutCommitted { client_id, op_id, key, value: value.into(), revision: None }
}

fn put_result(op_id: u64) -> Action {
    Action::PutResultRecvd { op_id, key: "k".into(), client_id: None }
}

/// A correct trace: a put from request to result, and a get of its value.
fn right() -> Scene {
    let mut scene = Scene::new();
    scene.at(CLIENT, &put(1, "v"));
    scene.pass(CLIENT, 0);
    let first = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scene.append(0, 1, &first);
    scene.at(0, &committed(1, "v"));
    scene.pass(0, CLIENT);
    scene.at(CLIENT, &put_result(1));
    let next = AppendRequest { leader_commit: 1, ..request(1, 1, (1, 1), &[]) };
    scene.append(0, 2, &next);
    scene.at(CLIENT, &read(2, "v"));
    scene
}

/// All rules hold for a correct trace, and none applies to a trace without its actions.
#[test]
fn right_traces_keep_every_rule() {
    let log = Log::from_records(right().records);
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
    let mut scene = right();
    scene.append(1, 2, &request(1, 2, (1, 1), &[]));
    scene.breaks(terms::ONE_LEADER_PER_TERM, "servers 1 and 2 both lead in term 1");
}

#[test]
fn a_term_that_goes_back_is_found() {
    let mut scene = right();
    let response = AppendResponse { term: 5, ..AppendResponse::default() };
    scene.at(2, &Action::AppendEntriesResponseSent(response.clone()));
    let response = AppendResponse { term: 4, ..response };
    scene.at(2, &Action::AppendEntriesResponseSent(response));
    scene.breaks(terms::TERM_MONOTONIC, "server3 goes from term 5 back to 4");
}

#[test]
fn a_commit_index_that_goes_back_is_found() {
    let mut scene = right();
    scene.append(0, 2, &request(1, 1, (1, 1), &[]));
    scene.breaks(terms::COMMIT_MONOTONIC, "goes from commit index 1 back to 0");
}

#[test]
fn entries_that_differ_are_found() {
    let mut scene = right();
    scene.append(0, 2, &request(1, 1, (0, 0), &[entry(1, 1, "another")]));
    scene.breaks(log::LOG_MATCHING, "entry 1 of term 1 is not the same command");
    let mut scene = right();
    scene.append(0, 2, &request(3, 1, (1, 1), &[entry(2, 3, "x")]));
    scene.append(0, 2, &request(3, 1, (1, 2), &[entry(2, 3, "x")]));
    scene.breaks(log::LOG_MATCHING, "entry 2 of term 3 follows entries of different terms");
}

#[test]
fn a_leader_without_a_committed_entry_is_found() {
    let mut scene = right();
    scene.append(1, 2, &request(2, 2, (0, 0), &[entry(1, 2, "lost")]));
    scene.breaks(log::LEADER_COMPLETENESS, "entry 1 of term 1 was committed in term 1");
}

#[test]
fn a_commit_without_a_majority_is_found() {
    let mut scene = Scene::new();
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scene.append(0, 1, &AppendRequest { leader_commit: 1, ..request.clone() });
    scene.breaks(log::COMMIT_NEEDS_MAJORITY, "from 1 of 3 servers");
    // An acknowledgement that has not reached the leader does not count, however early it was sent.
    let mut scene = Scene::new();
    scene.at(0, &Action::AppendEntriesRequestSent(request.clone()));
    scene.pass(0, 1);
    scene.at(1, &Action::AppendEntriesRequestRecvd(request.clone()));
    let response = AppendResponse { term: 1, success: true, ..AppendResponse::default() };
    scene.at(1, &Action::AppendEntriesResponseSent(response));
    scene.append(0, 2, &AppendRequest { leader_commit: 1, ..request });
    scene.breaks(log::COMMIT_NEEDS_MAJORITY, "from 1 of 3 servers");
}

#[test]
fn who_is_no_member_does_not_count() {
    let mut scene = Scene::new();
    scene.at(CLIENT, &start(4, None)).at(OTHER_CLIENT, &start(5, None));
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scene.append(0, 1, &AppendRequest { to: Some(2), ..request.clone() });
    scene.append(0, 2, &AppendRequest { to: Some(3), leader_commit: 1, ..request });
    assert!(matches!(scene.verdict(log::COMMIT_NEEDS_MAJORITY), Verdict::Held));
}

#[test]
fn a_result_without_a_commit_is_found() {
    let mut scene = right();
    scene.at(CLIENT, &put(3, "w"));
    scene.pass(CLIENT, 0);
    // The put is committed, but only after the response is sent.
    scene.pass(0, CLIENT);
    scene.at(0, &committed(3, "w"));
    scene.at(CLIENT, &put_result(3));
    scene.breaks(operations::RESULT_AFTER_COMMIT, "no server had committed");
}

#[test]
fn a_put_that_is_committed_twice_is_found() {
    let mut scene = right();
    scene.at(1, &committed(1, "v"));
    scene.breaks(operations::COMMITTED_ONCE, "operation 1 of client 1 is committed twice");
}

/// A retry that returns the first attempt's revision is not a second commit. One with a different
/// revision is.
#[test]
fn a_retry_is_told_from_a_second_effect() {
    let commit = |revision| {
        let (client_id, key, value) = ("1".to_owned(), "k".to_owned(), "w".to_owned());
        Action::PutCommitted { client_id, op_id: 5, key, value, revision: Some(revision) }
    };
    let mut scene = right();
    scene.at(0, &commit(7));
    scene.at(1, &commit(7));
    assert_eq!(scene.verdict(operations::COMMITTED_ONCE), Verdict::Held);
    scene.at(2, &commit(8));
    scene.breaks(operations::COMMITTED_ONCE, "operation 5 of client 1 is committed twice");
}

fn read(op_id: u64, value: &str) -> Action {
    let (key, value) = ("k".to_owned(), value.to_owned());
    Action::GetResultRecvd { op_id, key, value, client_id: None }
}

/// A value without a put may be older than the trace, but a read cannot see a put outside its
/// causal past.
#[test]
fn a_value_from_nowhere_is_found() {
    let mut scene = right();
    scene.at(CLIENT, &read(3, "ghost"));
    scene.leaves_open(operations::READ_OF_A_PUT, &[]);
    scene.at(OTHER_CLIENT, &put(1, "ghost"));
    scene.breaks(operations::READ_OF_A_PUT, "\"ghost\" is read from \"k\"");
    // A server received the put from a client that does not trace.
    let mut scene = right();
    let (client_id, key, value) = (String::new(), "k".to_owned(), "other".to_owned());
    scene.at(0, &Action::PutRecvd { client_id, op_id: 0, key, value });
    scene.pass(0, CLIENT);
    scene.at(CLIENT, &read(3, "other"));
    assert_eq!(scene.verdict(operations::READ_OF_A_PUT), Verdict::Held);
}

/// A restarted client has a new session, and numbers from 1 again.
#[test]
fn a_client_may_run_twice() {
    let mut scene = right();
    let client_id = || "2".to_owned();
    let (key, value) = ("k".to_owned(), "w".to_owned());
    scene.at(CLIENT, &Action::Put { client_id: client_id(), op_id: 1, key, value });
    assert_eq!(scene.verdict(operations::RESULT_AFTER_COMMIT), Verdict::Held);
    let key = "k".to_owned();
    scene.at(CLIENT, &Action::PutResultRecvd { op_id: 1, key, client_id: Some(client_id()) });
    scene.breaks(operations::RESULT_AFTER_COMMIT, "client 2 received the result of its operation 1");
}

/// Two correct clusters would violate the rules if checked together.
#[test]
fn a_trace_of_two_clusters_is_not_judged() {
    let judged = |clusters: [u64; 2]| {
        let mut scene = right();
        for cluster in clusters {
            scene.at(0, &start(1, Some(cluster)));
        }
        let line = scene.records.len() as u64;
        (judge(&Log::from_records(scene.records)).err(), line)
    };
    assert_eq!(judged([7, 7]).0, None);
    let (error, line) = judged([7, 8]);
    assert_eq!(error, Some(JudgeError::Clusters { line }));
}

/// The third server responds, but does not trace.
#[test]
fn answers_of_a_server_that_does_not_trace_are_left_open() {
    let mut scene = Scene::new();
    scene.lose("server3", 0);
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    for to in [2, 3] {
        let request = AppendRequest { to: Some(to), ..request.clone() };
        scene.at(0, &Action::AppendEntriesRequestSent(request));
    }
    let answer = AppendResponse { success: false, ..AppendResponse::default() };
    scene.at(1, &Action::AppendEntriesResponseSent(answer));
    scene.at(0, &Action::AppendEntriesRequestSent(AppendRequest { leader_commit: 1, ..request }));
    scene.leaves_open(log::COMMIT_NEEDS_MAJORITY, &[]);
}

/// The tracing server was restarted in the middle of a term.
#[test]
fn answers_that_are_older_than_the_trace_are_left_open() {
    let mut scene = Scene::new();
    let first = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scene.append(0, 1, &first);
    let older = scene.records.len();
    scene.append(0, 2, &AppendRequest { leader_commit: 1, ..first });
    scene.records.drain(..older);
    scene.at(1, &start(2, None));
    let verdict = scene.verdict_with_gaps(log::COMMIT_NEEDS_MAJORITY);
    assert!(matches!(verdict, Verdict::Unknown(_)), "{verdict:?}");
}

#[test]
fn a_token_that_was_never_made_is_found() {
    let mut scene = right();
    let made_up = Token { sender: "server1".into(), trace_id: 9, clock: Default::default() };
    scene.receive(2, &made_up);
    scene.breaks(terms::TOKEN_WAS_SENT, "server3 receives a token that was never generated by server1");
    // The token refers either to an existing record that generated no token, or to a missing
    // record.
    let names = |number| {
        let mut clock = VectorClock::new();
        clock.set(&"server1".into(), number);
        let mut scene = right();
        scene.receive(2, &Token { clock, ..made_up.clone() });
        scene
    };
    names(1).breaks_all_the_same(terms::TOKEN_WAS_SENT);
    let mut scene = names(2);
    scene.records.retain(|record| *record.identity != *"server1" || record.own() != 1);
    scene.breaks_all_the_same(terms::TOKEN_WAS_SENT);
    names(999).leaves_open(terms::TOKEN_WAS_SENT, &[("server1", 1)]);
}

/// The number of a node's records before its first one with this tag.
fn count_before(scene: &Scene, who: &str, tag: &str) -> u64 {
    let own = scene.records.iter().filter(|record| *record.identity == *who);
    own.take_while(|record| *record.tag != *tag).count() as u64
}

/// The leader is killed after responding to the client, but before sending its records.
#[test]
fn what_a_killed_leader_took_along_is_left_open() {
    let mut scene = right();
    scene.at(CLIENT, &put(3, "w"));
    scene.pass(CLIENT, 0);
    let clock = scene.nodes[0].clock().clone();
    scene.at(0, &committed(3, "w"));
    scene.pass(0, CLIENT);
    scene.at(CLIENT, &put_result(3));
    // The lost records are the commit and the response's token.
    scene.restart(0, &clock);
    scene.leaves_open(operations::RESULT_AFTER_COMMIT, &[("server1", 2)]);
    scene.lose("server1", clock.get("server1"));
    scene.leaves_open(operations::RESULT_AFTER_COMMIT, &[("server1", 2)]);
    scene.leaves_open(terms::TOKEN_WAS_SENT, &[("server1", 1)]);
}

/// Records lost before a request cannot contain its commit.
#[test]
fn what_was_lost_before_the_question_excuses_nothing() {
    let mut scene = right();
    let clock = scene.nodes[0].clock().clone();
    scene.pass(0, CLIENT);
    scene.restart(0, &clock);
    scene.at(CLIENT, &put(3, "w"));
    scene.at(CLIENT, &put_result(3));
    scene.breaks_all_the_same(operations::RESULT_AFTER_COMMIT);
}

/// Clients do not commit, so their lost records cannot contain a commit.
#[test]
fn what_another_client_took_along_excuses_no_result() {
    let mut scene = right();
    let asks = Action::Get { client_id: "2".into(), op_id: 1, key: "k".into() };
    scene.at(OTHER_CLIENT, &asks);
    let after = scene.nodes[OTHER_CLIENT].clock().get("client2");
    scene.at(CLIENT, &put(3, "w"));
    scene.pass(OTHER_CLIENT, CLIENT);
    scene.at(CLIENT, &put_result(3));
    scene.lose("client2", after);
    scene.breaks_all_the_same(operations::RESULT_AFTER_COMMIT);
}

/// Records lost before a leader's election cannot contain responses to its requests.
#[test]
fn answers_that_were_lost_before_the_term_excuse_nothing() {
    let mut scene = Scene::new();
    let clock = scene.nodes[1].clock().clone();
    scene.pass(1, 0);
    scene.restart(1, &clock);
    let answer = AppendResponse { term: 0, success: true, ..AppendResponse::default() };
    scene.at(2, &Action::AppendEntriesResponseSent(answer));
    scene.at(0, &Action::BecameLeader { server_id: 1, term: Some(1) });
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scene.at(0, &Action::AppendEntriesRequestSent(request.clone()));
    scene.at(0, &Action::AppendEntriesRequestSent(AppendRequest { leader_commit: 1, ..request }));
    scene.breaks_all_the_same(log::COMMIT_NEEDS_MAJORITY);
}

/// A leader learned the commit index from its predecessor, and then lost those records.
#[test]
fn answers_that_a_killed_leader_had_heard_of_are_left_open() {
    let mut scene = Scene::new();
    let first = request(1, 2, (0, 0), &[entry(1, 1, "v")]);
    let clock = scene.nodes[0].clock().clone();
    scene.append(1, 2, &first);
    scene.pass(2, 0);
    scene.pass(0, 1);
    scene.restart(0, &clock);
    let next = AppendRequest { leader_commit: 1, ..request(2, 1, (1, 1), &[]) };
    scene.at(0, &Action::AppendEntriesRequestSent(next));
    scene.leaves_open(log::COMMIT_NEEDS_MAJORITY, &[("server1", 2)]);
}

/// A server without any remaining records also acknowledged.
#[test]
fn answers_of_a_server_without_records_are_left_open() {
    let mut scene = right();
    scene.lose("server2", 0);
    let known = scene.records.iter().filter(|record| *record.identity == *"server1");
    let known = known.map(|record| record.clock.get("server2")).max().unwrap();
    scene.leaves_open(log::COMMIT_NEEDS_MAJORITY, &[("server2", known)]);
    // An additional host without records would count as a fourth server, and two of four are no
    // majority.
    let mut scene = Scene::new();
    scene.at(1, &Action::AppendEntriesResponseSent(AppendResponse::default()));
    let request = request(1, 1, (0, 0), &[entry(1, 1, "v")]);
    scene.at(0, &Action::AppendEntriesRequestSent(request.clone()));
    scene.pass(OTHER_CLIENT, 0);
    scene.at(0, &Action::AppendEntriesRequestSent(AppendRequest { leader_commit: 1, ..request }));
    scene.lose("client2", 0);
    scene.breaks_all_the_same(log::COMMIT_NEEDS_MAJORITY);
}

#[test]
fn answers_that_a_killed_follower_took_along_are_left_open() {
    let scene = || {
        let mut scene = right();
        let after = count_before(&scene, "server2", "AppendEntriesResponseSent");
        scene.lose("server2", after);
        scene
    };
    scene().leaves_open(log::COMMIT_NEEDS_MAJORITY, &[("server2", 2)]);
    // Even with that acknowledgement, there would be only two of four.
    let mut scene = scene();
    scene.at(CLIENT, &start(4, None));
    scene.breaks_all_the_same(log::COMMIT_NEEDS_MAJORITY);
}

#[test]
fn puts_that_a_killed_client_took_along_are_left_open() {
    let mut scene = right();
    let after = scene.nodes[CLIENT].clock().get("client1");
    scene.at(CLIENT, &put(3, "w"));
    scene.pass(CLIENT, 1);
    scene.at(1, &read(1, "w"));
    assert_eq!(scene.verdict(operations::READ_OF_A_PUT), Verdict::Held);
    scene.lose("client1", after);
    scene.leaves_open(operations::READ_OF_A_PUT, &[("client1", 2)]);
}

/// A killed server has lost the records of a put that is still on its disk.
#[test]
fn puts_that_a_killed_server_had_heard_of_are_left_open() {
    let mut scene = right();
    let clock = scene.nodes[0].clock().clone();
    scene.at(OTHER_CLIENT, &put(1, "w"));
    scene.pass(OTHER_CLIENT, 0);
    scene.pass(0, 1);
    scene.restart(0, &clock);
    scene.nodes[CLIENT] = Tracer::new("client3");
    scene.pass(0, CLIENT);
    scene.at(CLIENT, &read(1, "w"));
    scene.leaves_open(operations::READ_OF_A_PUT, &[("server1", 2)]);
}

/// Clocks of other programs may contain arbitrary counts.
#[test]
fn missing_records_are_counted_within_bounds() {
    let log = Log::from_records(right().records);
    let history = History::new(&log);
    let count = right().records.iter().filter(|it| *it.identity == *"server1").count() as u64;
    assert_eq!(history.missing_count("server1", 0, count), 0);
    assert_eq!(history.missing_count("server1", 0, u64::MAX), u64::MAX - count);
    assert_eq!(history.missing_count("nobody", 2, 4), 2);
    assert_eq!(history.missing_count("nobody", u64::MAX, u64::MAX), 0);
    assert_eq!(history.missing_count("nobody", u64::MAX, 1), 0);
}

#[test]
fn clocks_without_order_are_refused() {
    let mut scene = right();
    scene.records.push(scene.records[0].clone());
    let log = Log::from_records(scene.records);
    let line = log.records.len() as u64;
    assert_eq!(judge(&log).unwrap_err(), JudgeError::Clocks { line });
}

/// Any input is either rejected, or can be checked and rendered.
#[test]
fn damaged_traces_are_refused_or_judged() {
    let mut scene = Scene::new();
    scene.at(0, &Action::BecameLeader { server_id: 1, term: Some(2) });
    scene.at(CLIENT, &put(1, "a")).pass(CLIENT, 0);
    scene.append(0, 1, &request(2, 1, (0, 0), &[entry(1, 2, "a")]));
    scene.at(0, &Action::CommitAdvanced { server_id: 1, index: 1 });
    scene.at(1, &Action::LogTruncated { server_id: 2, first_index: 1 });
    scene.at(2, &Action::SnapshotInstalled { server_id: 3, index: 1, term: 2 });
    let log = Log::from_records(scene.records);
    read_mutated(&[log.to_json_lines(), crate::shiviz::write_log(&log)], 1000, |bytes| {
        let Ok(log) = Log::read(bytes) else { return };
        drop((crate::verify::verify(&log), judge(&log), crate::shiviz::windows(&log, 5)));
        let read_again = Log::read(log.to_json_lines().as_bytes()).unwrap();
        assert_eq!(read_again.records, log.records);
        if let Ok(run) = crate::convert::run_of_log(&log, "a trace") {
            assert_eq!(run.check(), Ok(()));
            drop((crate::text::write(&run), crate::perfetto::write(&run)));
        }
    });
}

#[test]
fn the_viewer_says_what_each_rule_demands() {
    let rules = include_str!("../../../../viewer/rules.js");
    let is_missing = |name: &str| !rules.contains(&format!("\n  \"{name}\": \""));
    let missing = RULES.iter().map(|rule| rule.name).find(|name| is_missing(name));
    assert_eq!(missing, None, "viewer/rules.js does not describe this rule");
}
