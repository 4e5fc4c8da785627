//! Tests of joining, failure detection, election hints, clients and invalid input.

use kvraft_fuzzing::read_mutated;

use super::*;
use crate::message::{LogEnd, decode, encode};

const INTERVAL: Duration = Duration::from_millis(100);

struct Harness {
    coordinator: Coordinator,
    now: Instant,
    /// The voters that each report lists.
    voters: Vec<u64>,
}

fn settings(num_servers: usize) -> Settings {
    Settings { num_servers, lost_msgs_thresh: 3, report_interval: INTERVAL, token: "t".into() }
}

fn hello(port: u64) -> Hello {
    let address = |port| format!("127.0.0.1:{port}");
    let leader_priority = Some(1);
    Hello { peer: address(port), client: address(port + 1), leader_priority, ..Hello::default() }
}

impl Harness {
    fn new(num_servers: usize) -> Self {
        let coordinator = Coordinator::new(settings(num_servers));
        Self { coordinator, now: Instant::ZERO, voters: Vec::new() }
    }

    /// Three servers on the connections 1, 2 and 3; server 1 leads in term 1.
    fn with_leader() -> Self {
        let mut harness = Self::new(3);
        (1..=3).for_each(|link| drop(harness.join(link, hello(link * 10))));
        harness.report(1, 1, true, (1, 1));
        harness.report(2, 1, false, (1, 1));
        harness.report(3, 1, false, (1, 1));
        harness
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.coordinator.step(self.now, input, &mut out);
        out
    }

    fn join(&mut self, link: u64, hello: Hello) -> Vec<Output> {
        self.step(Input::Message(LinkId(link), ToCoordinator::Join(hello)))
    }

    fn report(&mut self, link: u64, term: u64, leads: bool, last: (u64, u64)) -> Vec<Output> {
        let last = LogEnd { term: last.0, index: last.1 };
        let leader = leads.then_some(link);
        let report =
            Report { term, leads, leader, last, voters: self.voters.clone(), identity: None };
        self.step(Input::Message(LinkId(link), ToCoordinator::Report(report)))
    }

    fn log_state(&mut self, link: u64, term: u64, last: (u64, u64)) -> Vec<Output> {
        let last = LogEnd { term: last.0, index: last.1 };
        let report = Report { term, last, ..Report::default() };
        self.step(Input::Message(LinkId(link), ToCoordinator::LogState(report)))
    }

    fn advance(&mut self, by: Duration) -> Vec<Output> {
        self.now = self.now + by;
        self.step(Input::Tick)
    }
}

fn events(out: &[Output]) -> Vec<&Event> {
    out.iter()
        .filter_map(|output| match output {
            Output::Event(event) => Some(event),
            _ => None,
        })
        .collect()
}

fn hints(out: &[Output]) -> Vec<LinkId> {
    out.iter()
        .filter_map(|output| match output {
            Output::Server(link, ToServer::LeaderLost { leader: 1 }) => Some(*link),
            _ => None,
        })
        .collect()
}

/// No server gets a response until all have connected. Then all get the same membership.
#[test]
fn cluster_forms_when_all_servers_have_connected() {
    let mut harness = Harness::new(3);
    for link in 1..=2 {
        let out = harness.join(link, hello(link * 10));
        assert_eq!(events(&out), [&Event::ServerWaiting(link)]);
        assert_eq!(out.len(), 1);
    }
    let out = harness.join(3, hello(30));
    let welcomes: Vec<_> = out
        .iter()
        .filter_map(|output| match output {
            Output::Server(link, ToServer::Welcome(welcome)) => Some((link.0, welcome)),
            _ => None,
        })
        .collect();
    assert_eq!(welcomes.iter().map(|it| it.1.member).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(welcomes.iter().all(|(_, it)| it.members == welcomes[0].1.members && it.token == "t"));
    assert_eq!(welcomes[0].1.members[2].peer, "127.0.0.1:30");
    assert!(harness.coordinator.view().is_empty(), "no server has reported yet");
    let out = harness.report(2, 1, true, (1, 1));
    assert_eq!(
        events(&out),
        [&Event::ServerJoined(2), &Event::NewLeader(2), &Event::ClusterView(vec![2])]
    );
}

/// A server gets the id that it asks for, unless another has asked for it first.
#[test]
fn servers_can_ask_for_their_ids() {
    let mut harness = Harness::new(4);
    let asks = |id, port| Hello { member: Some(id), ..hello(port) };
    harness.join(1, hello(10));
    assert_eq!(events(&harness.join(2, asks(1, 20))), [&Event::ServerWaiting(1)]);
    harness.join(3, asks(1, 30));
    let out = harness.join(4, asks(u64::MAX, 40));
    let ids = out.iter().filter_map(|output| match output {
        Output::Server(link, ToServer::Welcome(welcome)) => Some((welcome.member, link.0)),
        _ => None,
    });
    assert_eq!(ids.collect::<Vec<_>>(), [(1, 2), (2, 1), (3, 3), (4, 4)]);
}

/// Each server reconnects with its assigned id. `AllServersJoined` is emitted only once.
#[test]
fn all_have_joined_when_all_have_reported() {
    let mut harness = Harness::new(2);
    (1..=2).for_each(|link| drop(harness.join(link, hello(link * 10))));
    for (id, link) in [(1, 3), (2, 4)] {
        harness.step(Input::Closed(LinkId(id)));
        let known = Hello { member: Some(id), cluster: Some(7), ..hello(id * 10) };
        let out = harness.join(link, known);
        assert_eq!(events(&out)[0], &Event::ServerJoining(id));
        assert!(out.contains(&Output::Server(LinkId(link), ToServer::Joined {})), "{out:?}");
    }
    let out = harness.report(3, 1, true, (1, 1));
    assert_eq!(events(&out), [&Event::ServerJoined(1), &Event::NewLeader(1)]);
    let out = harness.report(4, 1, false, (1, 1));
    assert_eq!(events(&out), [&Event::ServerJoined(2), &Event::AllServersJoined]);
    assert_eq!(events(&harness.report(4, 1, false, (1, 1))), Vec::<&Event>::new());
}

#[test]
fn failure_timeout_follows_the_servers_report_interval() {
    let mut harness = Harness::new(1);
    let slow = Hello { report_interval_ms: 3_000, ..hello(10) };
    drop(harness.join(1, slow));
    harness.report(1, 1, true, (1, 1));
    assert_eq!(events(&harness.advance(Duration::from_secs(9))), Vec::<&Event>::new());
    assert!(events(&harness.advance(INTERVAL)).contains(&&Event::ServerFailed(1)));
}

/// Both an unknown server and a member that has lost its data are rejected.
#[test]
fn empty_server_is_rejected_after_the_cluster_has_formed() {
    let mut harness = Harness::with_leader();
    for port in [40, 10] {
        let out = harness.join(4, hello(port));
        let [_, Output::Server(LinkId(4), ToServer::Refused(why)), Output::Close(LinkId(4))] =
            &out[..]
        else {
            panic!("{out:?}")
        };
        assert!(why.contains("all 3 servers have joined"), "{why}");
    }
}

/// Before the cluster forms, a disconnected server no longer counts towards the cluster size, and a
/// server that joins twice counts once.
#[test]
fn slots_are_reusable_until_the_cluster_forms() {
    let mut harness = Harness::new(2);
    harness.join(1, hello(10));
    harness.step(Input::Closed(LinkId(1)));
    harness.join(2, hello(20));
    assert_eq!(events(&harness.join(3, hello(20))), [&Event::ServerWaiting(1)]);
    assert_eq!(harness.coordinator.gathering.len(), 1);
    let out = harness.join(4, hello(30));
    let is_welcome = |output: &&Output| matches!(output, Output::Server(_, ToServer::Welcome(_)));
    assert_eq!(out.iter().filter(is_welcome).count(), 2);
}

/// A restarted coordinator learns the cluster from servers with data, and forms no second one.
#[test]
fn stored_identities_are_trusted() {
    let mut harness = Harness::new(3);
    harness.join(1, hello(10));
    let known = |id, port| Hello { member: Some(id), cluster: Some(7), ..hello(port) };
    harness.join(2, known(2, 20));
    harness.join(3, known(3, 30));
    assert_eq!(harness.coordinator.view(), [2, 3]);
    let out = harness.join(4, Hello { cluster: Some(8), ..known(1, 10) });
    assert!(matches!(out.last(), Some(Output::Close(LinkId(4)))), "{out:?}");
    let out = harness.join(5, hello(40));
    assert!(matches!(out.last(), Some(Output::Close(LinkId(5)))), "{out:?}");
}

/// The leader counts as failed after three missed reports. Rounds repeat until a new leader reports.
#[test]
fn longest_log_gets_the_hint_after_a_leader_failure() {
    let mut harness = Harness::with_leader();
    for _ in 0..3 {
        harness.now = harness.now + INTERVAL;
        assert_eq!(hints(&harness.report(2, 1, false, (1, 5))), []);
        assert_eq!(hints(&harness.report(3, 1, false, (1, 6))), []);
    }
    let out = harness.advance(Duration::from_millis(1));
    assert_eq!(
        events(&out),
        [
            &Event::ServerFailed(1),
            &Event::ClusterView(vec![2, 3]),
            &Event::LogStateAsked(2),
            &Event::LogStateAsked(3),
        ]
    );
    assert_eq!(hints(&harness.log_state(2, 1, (1, 8))), [], "server 3 may have a longer log");
    let out = harness.log_state(3, 1, (1, 9));
    assert!(
        matches!(events(&out)[..], [Event::Hinted { server: 3, failed: 1, term: 1, peers }]
            if peers.len() == 2),
        "{out:?}"
    );
    assert_eq!(hints(&out), [LinkId(3)]);
    for _ in 0..5 {
        harness.now = harness.now + INTERVAL;
        assert_eq!(harness.report(2, 1, false, (1, 8)), [], "one hint is enough");
        assert_eq!(harness.report(3, 1, false, (1, 9)), []);
    }
    assert_eq!(events(&harness.advance(INTERVAL)).len(), 2, "the next round asks both again");
    harness.log_state(2, 1, (1, 8));
    assert_eq!(hints(&harness.log_state(3, 1, (1, 9))), [LinkId(3)]);
    let out = harness.report(3, 2, true, (2, 7));
    assert_eq!(events(&out), [&Event::NewLeader(3)]);
    harness.report(2, 2, false, (2, 7));
    assert_eq!(hints(&harness.advance(INTERVAL)), []);
    let out = harness.report(1, 1, true, (1, 6));
    assert_eq!(
        events(&out),
        [&Event::ServerRecovered(1), &Event::ClusterView(vec![1, 2, 3])],
        "a leader of an older term is ignored"
    );
}

/// A closed connection indicates failure sooner than missed reports do.
#[test]
fn closed_connections_are_noticed_early() {
    let mut harness = Harness::with_leader();
    harness.step(Input::Closed(LinkId(1)));
    let out = harness.advance(Duration::from_millis(21));
    assert!(events(&out).contains(&&Event::ServerFailed(1)), "{out:?}");
    assert_eq!(hints(&out), [], "the log states are requested first");
    let out = harness.advance(INTERVAL);
    assert_eq!(hints(&out), [LinkId(2)], "the inquiry times out; the lowest id wins a tie");
}

/// All servers fail at once when an operator stops the whole cluster.
#[test]
fn simultaneous_failure_of_all_servers_causes_no_hint() {
    let mut harness = Harness::with_leader();
    (1..=3).for_each(|link| drop(harness.step(Input::Closed(LinkId(link)))));
    let out = harness.advance(Duration::from_millis(21));
    let failed = [1, 2, 3].map(Event::ServerFailed);
    let rest = [Event::ClusterView(Vec::new()), Event::QuorumUnavailable];
    assert_eq!(events(&out), failed.iter().chain(&rest).collect::<Vec<_>>());
    assert_eq!(out.len(), 5, "{out:?}");
    assert_eq!(harness.advance(INTERVAL), []);
}

#[test]
fn no_hint_is_sent_without_a_quorum() {
    let mut harness = Harness::with_leader();
    harness.step(Input::Closed(LinkId(1)));
    harness.step(Input::Closed(LinkId(2)));
    let out = harness.advance(Duration::from_millis(21));
    assert!(events(&out).contains(&&Event::QuorumUnavailable), "{out:?}");
    assert_eq!(hints(&out), []);
}

/// Server 3 was removed and server 5 is a learner. Neither counts for the quorum or gets a hint.
#[test]
fn only_voters_count() {
    let mut harness = Harness::with_leader();
    harness.voters = vec![1, 2, 4];
    for id in [4, 5] {
        harness.join(id, Hello { member: Some(id), cluster: Some(7), ..hello(id * 10) });
        harness.report(id, 1, false, (1, 5 + id));
    }
    harness.step(Input::Closed(LinkId(3)));
    harness.step(Input::Closed(LinkId(1)));
    let out = harness.advance(Duration::from_millis(21));
    assert!(!events(&out).contains(&&Event::QuorumUnavailable), "{out:?}");
    assert_eq!(hints(&harness.advance(INTERVAL)), [LinkId(4)]);
    harness.step(Input::Closed(LinkId(2)));
    let out = harness.advance(Duration::from_millis(21));
    assert!(events(&out).contains(&&Event::QuorumUnavailable), "{out:?}");
}

#[test]
fn clients_are_notified_of_each_new_leader() {
    let mut harness = Harness::new(3);
    let ask = ToCoordinator::GetLeader { client: "client1".into(), wants_progress: false };
    let out = harness.step(Input::Message(LinkId(9), ask));
    assert_eq!(events(&out), [&Event::LeaderAsked("client1".into())]);
    (1..=3).for_each(|link| drop(harness.join(link, hello(link * 10))));
    let notified = |out: &[Output]| {
        out.iter().find_map(|output| match output {
            Output::Client(LinkId(9), ToClient::Leader { info, .. }) => Some(info.clone()),
            _ => None,
        })
    };
    let info = notified(&harness.report(2, 1, true, (1, 1))).unwrap();
    assert_eq!((info.server, info.client.as_str()), (2, "127.0.0.1:21"));
    assert_eq!(info.endpoints, ["127.0.0.1:21", "127.0.0.1:11", "127.0.0.1:31"]);
    assert_eq!(notified(&harness.report(2, 1, true, (1, 2))), None, "the leader is unchanged");
    assert_eq!(notified(&harness.report(3, 2, true, (2, 3))).unwrap().server, 3);
    harness.step(Input::Closed(LinkId(9)));
    assert_eq!(notified(&harness.report(1, 3, true, (3, 4))), None);
}

fn member(id: u64) -> Hello {
    Hello { member: Some(id), cluster: Some(7), ..hello(id * 10) }
}

#[test]
fn hint_is_not_repeated_while_the_chosen_server_may_still_campaign() {
    let mut harness = Harness::new(3);
    for link in 1..=3 {
        harness.join(link, hello(link * 10));
    }
    for link in 1..=3 {
        harness.report(link, 1, link == 1, (1, 1));
    }
    let mut out = harness.step(Input::Closed(LinkId(1)));
    // The failure is detected after the first interval.
    for _ in 0..3 {
        for link in 2..=3 {
            out.extend(harness.log_state(link, 1, (1, 1)));
        }
        out.extend(harness.advance(INTERVAL));
    }
    assert_eq!(hints(&out).len(), 1);
}

#[test]
fn first_leader_is_chosen_only_for_servers_that_defer() {
    for defers_to_coordinator in [false, true] {
        let mut harness = Harness::new(3);
        let mut out = Vec::new();
        for id in [3, 2, 1] {
            harness.join(id, Hello { defers_to_coordinator, ..member(id) });
            out.extend(harness.report(id, 0, false, (0, 0)));
        }
        (1..=3).for_each(|link| out.extend(harness.log_state(link, 0, (0, 0))));
        let hint = Output::Server(LinkId(1), ToServer::LeaderLost { leader: 0 });
        assert_eq!(out.last() == Some(&hint), defers_to_coordinator, "{out:?}");
    }
}

#[test]
fn priority_decides_between_equal_logs() {
    let mut harness = Harness::with_leader();
    harness.join(3, Hello { leader_priority: Some(2), ..member(3) });
    harness.step(Input::Closed(LinkId(1)));
    harness.advance(Duration::from_millis(21));
    assert_eq!(hints(&harness.advance(INTERVAL)), [LinkId(3)]);
}

/// After a partition, a connection that the server has abandoned delivers its join and then closes.
#[test]
fn abandoned_connection_does_not_replace_the_current_one() {
    let mut harness = Harness::with_leader();
    harness.join(9, member(2));
    harness.step(Input::Closed(LinkId(9)));
    assert_eq!(harness.advance(Duration::from_millis(21)), []);
    assert!(!harness.report(2, 1, false, (1, 1)).contains(&Output::Close(LinkId(2))));
}

/// Older servers and clients would reject the message, so it goes only to those that ask for it.
#[test]
fn missing_servers_are_named_after_a_delay() {
    let mut harness = Harness::new(5);
    let ask = |harness: &mut Harness, link, wants_progress| {
        let request = ToCoordinator::GetLeader { client: "c".into(), wants_progress };
        harness.step(Input::Message(LinkId(link), request))
    };
    ask(&mut harness, 8, false);
    for id in 1..=3 {
        harness.join(id, Hello { member: Some(id), wants_progress: id == 2, ..hello(id * 10) });
    }
    assert_eq!(harness.advance(INTERVAL), []);
    let awaited = || "servers 4 and 5".to_owned();
    let expected = [
        Output::Event(Event::Waiting(awaited())),
        Output::Server(LinkId(2), ToServer::Waiting(awaited())),
    ];
    assert_eq!(harness.advance(INTERVAL * 5), expected);
    assert_eq!(harness.advance(INTERVAL * 5), []);
    let out = ask(&mut harness, 9, true);
    assert_eq!(out.last(), Some(&Output::Client(LinkId(9), ToClient::Waiting(awaited()))));
    harness.join(4, Hello { member: Some(40), ..hello(40) });
    let out = harness.advance(INTERVAL * 5);
    assert_eq!(events(&out), [&Event::Waiting("1 more server".into())]);
}

#[test]
fn report_without_a_join_closes_the_connection() {
    let mut harness = Harness::with_leader();
    let out = harness.report(9, 99, true, (99, 99));
    assert_eq!(out, [Output::Close(LinkId(9))]);
    assert_eq!(harness.coordinator.leader.map(|(_, id)| id), Some(1));
}

/// A mutated line is either rejected or handled without a panic.
#[test]
fn damaged_lines_are_refused_or_answered() {
    let last = LogEnd { term: 3, index: 17 };
    let voters = vec![1, 2, 3];
    let identity = Some(crate::ClusterIdentity::new(7, [5, 6], true));
    let report = Report { term: 3, leads: true, leader: Some(1), last, voters, identity };
    let returning = Hello { member: Some(2), cluster: Some(7), ..hello(20) };
    let lines = [
        encode(&ToCoordinator::Join(returning)),
        encode(&ToCoordinator::Report(report.clone())),
        encode(&ToCoordinator::LogState(report)),
        encode(&ToCoordinator::GetLeader { client: "me".into(), wants_progress: true }),
    ];
    read_mutated(&lines, 5000, |bytes| {
        let Ok(message) = decode::<ToCoordinator>(&String::from_utf8_lossy(bytes)) else { return };
        assert_eq!(decode(&encode(&message)).as_ref(), Ok(&message));
        for link in [1, 9] {
            let mut harness = Harness::with_leader();
            harness.step(Input::Message(LinkId(link), message.clone()));
            harness.advance(INTERVAL * 10);
            harness.step(Input::Message(LinkId(link), message.clone()));
            harness.step(Input::Closed(LinkId(1)));
            harness.advance(INTERVAL * 10);
        }
    });
}
