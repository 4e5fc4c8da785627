//! Converts a report to the viewer's page.

use std::{collections::BTreeMap, time::Duration};

use kvraft_history::{
    Action, HistoryEvent, OpName, Outcome,
    words::{describe_operation, describe_seen, word},
};
use kvraft_net::control::ServerState;
use kvraft_trace::run::{
    self, Band, BandKind, Change, Clock, Event, NodeId, NodeKind, Power, Role, Run,
};

use crate::{cluster::timeline::TimelineEvent, encoding::nanos, report::Report};

/// Maximum number of a command's requests on the page, apart from those in findings.
const REQUEST_COUNT_MAX: usize = 20_000;

/// Maximum number of a command's clients that have a row of their own.
const CLIENT_COUNT_MAX: usize = 20;

impl Report {
    /// Renders the faults, leaders, operations and findings as a self-contained HTML page.
    /// `command` is the command line that repeats the run.
    #[must_use]
    pub fn page(&self, command: &str) -> String {
        let clock = if self.has_virtual_time { Clock::Virtual } else { Clock::Wall };
        let mut run = Run::new(format!("chaos, seed {}", self.plan.seed), clock);
        run.command = command.to_owned();
        run.version = self.server_program.clone();
        let add = |number| (number, run.add_node(format!("server{number}"), NodeKind::Server));
        let servers: BTreeMap<u64, NodeId> = (1..=self.plan.server_count).map(add).collect();
        let indexes = self.add_operations(&mut run);
        let requests = self.add_requests(&mut run);
        let world = run.add_node("world", NodeKind::World);
        self.add_events(&mut run, &servers, world);
        self.add_bands(&mut run, &servers);
        let end = nanos(self.elapsed);
        run.add_event(Event::new(end, world, "End"));
        let violations = self.violations.iter().map(|it| {
            let operations = it.operations.iter().filter_map(|name| indexes.get(name));
            let operations: Vec<usize> = operations.copied().collect();
            let at = operations.iter().filter_map(|index| run.operations[*index].to).max();
            let shown = run::Violation::new(at.unwrap_or(end), it.check, &*it.detail);
            run::Violation { operations, ..shown }
        });
        let findings = self.findings.iter().map(|it| {
            let doubt = if it.is_proven { "" } else { "Suspicious: " };
            let evidence = it.requests.join("\n");
            let text = format!("{doubt}{}\n{evidence}\n{}\nSee {}", it.summary, it.fix, it.guide);
            let summary = Some(format!("{doubt}{}", it.summary).into());
            let operations = it.request_times.iter().filter_map(|at| requests.get(at));
            run::Violation {
                summary,
                operations: operations.copied().collect(),
                ..run::Violation::new(nanos(it.at).min(end), it.mistake, text)
            }
        });
        let check = self.check.iter().filter(|check| !check.has_passed);
        let check = check.map(|it| run::Violation::new(end, "check-failed", it.to_string()));
        run.violations = violations.chain(findings).chain(check).collect();
        if let Some(command) = &self.command
            && let Some(failure) = command.failure()
        {
            let output = self.output_tail().unwrap_or_default();
            let text = format!("The program {}.\n{output}", command.ending);
            run.violations.push(run::Violation::new(end, failure, text));
        }
        run::page(&[&run])
    }

    fn add_events(&self, run: &mut Run, servers: &BTreeMap<u64, NodeId>, world: NodeId) {
        for node in servers.values() {
            let changes = vec![Change::Power(Power::Up)];
            run.add_event(Event { changes, ..Event::new(0, *node, "Running") });
        }
        for (at, event) in &self.events {
            let at = nanos(*at);
            let (server, kind, changes) = match *event {
                TimelineEvent::Blocked(_) => continue,
                TimelineEvent::Fault(ref text) => {
                    run.add_event(Event::new(at, world, "Fault").with("what", text.as_str()));
                    continue;
                }
                TimelineEvent::Process { server, state } => match state {
                    ServerState::Running => (server, "Running", vec![Change::Power(Power::Up)]),
                    ServerState::Paused => (server, "Paused", vec![Change::Power(Power::Paused)]),
                    ServerState::Down => {
                        (server, "Down", vec![Change::Power(Power::Down), FOLLOWER])
                    }
                },
                TimelineEvent::Role { server, term, is_leader: true } => {
                    (server, "BecameLeader", vec![Change::Term(term), Change::Role(Role::Leader)])
                }
                TimelineEvent::Role { server, term, is_leader: false } => {
                    (server, "BecameFollower", vec![Change::Term(term), FOLLOWER])
                }
            };
            let mut shown = Event { changes, ..Event::new(at, servers[&server], kind) };
            if let TimelineEvent::Role { term, .. } = event {
                shown = shown.with("term", *term);
            }
            run.add_event(shown);
        }
    }

    fn add_bands(&self, run: &mut Run, servers: &BTreeMap<u64, NodeId>) {
        // A band is a period of a crash, pause or partition on the page. This maps each server
        // number, and 0 for the network, to the index of its band that has not ended yet.
        let mut open: BTreeMap<u64, usize> = BTreeMap::new();
        for (at, event) in &self.events {
            let (key, kind, text, mut nodes) = match event {
                TimelineEvent::Process { server, state } => {
                    let (kind, text) = match state {
                        ServerState::Running => (BandKind::Crash, ""),
                        ServerState::Down => (BandKind::Crash, "down"),
                        ServerState::Paused => (BandKind::Pause, "paused"),
                    };
                    (*server, kind, text.to_owned(), vec![servers[server]])
                }
                TimelineEvent::Blocked(links) => {
                    let text = links.iter().map(|(from, to)| format!("{from}↛{to}"));
                    let nodes = links.iter().flat_map(|(from, to)| [servers[from], servers[to]]);
                    (0, BandKind::Partition, text.collect::<Vec<_>>().join(" "), nodes.collect())
                }
                TimelineEvent::Fault(_) | TimelineEvent::Role { .. } => continue,
            };
            if open.get(&key).is_some_and(|band| *run.bands[*band].text == text) {
                continue;
            }
            if let Some(band) = open.remove(&key) {
                run.bands[band].to = nanos(*at);
            }
            if !text.is_empty() {
                nodes.sort_unstable();
                nodes.dedup();
                open.insert(key, run.bands.len());
                let from = nanos(*at);
                let to = nanos(self.elapsed);
                run.bands.push(Band { nodes, kind, from, to, text: text.into() });
            }
        }
    }

    /// Adds the command's requests to `run`, and returns the index of each by its arrival time.
    fn add_requests(&self, run: &mut Run) -> BTreeMap<Duration, usize> {
        let mut clients = BTreeMap::<&str, (NodeId, u64)>::new();
        let mut indexes = BTreeMap::new();
        let is_evidence = |at| self.findings.iter().any(|it| it.request_times.contains(at));
        for request in &self.requests {
            if indexes.len() >= REQUEST_COUNT_MAX && !is_evidence(&request.sent_at) {
                run.truncated =
                    Some(format!("Only the first {REQUEST_COUNT_MAX} requests are shown."));
                continue;
            }
            let has_row =
                clients.len() < CLIENT_COUNT_MAX || clients.contains_key(&*request.client);
            let name = if has_row { &request.client } else { "others" };
            let add = || (run.add_node(name, NodeKind::Client), 0);
            let (client, count) = clients.entry(name).or_insert_with(add);
            *count += 1;
            indexes.insert(request.sent_at, run.operations.len());
            run.operations.push(run::Operation {
                client: *client,
                number: *count,
                text: request.text.as_str().into(),
                keys: Vec::from_iter(
                    (!request.key.is_empty()).then(|| request.key.as_str().into()),
                ),
                from: nanos(request.sent_at),
                to: request.answered_at.map(nanos),
                outcome: request.outcome,
                answer: request.answer.as_str().into(),
                point: None,
            });
        }
        indexes
    }

    /// Adds the completed client operations to `run`, and returns the index of each in `run`.
    fn add_operations(&self, run: &mut Run) -> BTreeMap<OpName, usize> {
        let events = self.history.events();
        let mut episodes = self.history.episodes();
        let time = |index: u64| events.get(usize::try_from(index).ok()?).map(HistoryEvent::at);
        episodes.retain(|episode| episode.completed.is_some());
        let mut clients: BTreeMap<u64, NodeId> =
            episodes.iter().map(|episode| (episode.name.client, NodeId(0))).collect();
        for (number, node) in &mut clients {
            *node = run.add_node(format!("client{number}"), NodeKind::Client);
        }
        for episode in &episodes {
            let Some((completed, outcome)) = episode.completed else { continue };
            let (outcome, answer) = match outcome {
                Outcome::Ok(seen) => (run::Outcome::Ok, describe_seen(seen)),
                Outcome::Failed(cause) => (run::Outcome::Failed, cause.clone()),
                Outcome::Unknown(cause) => (run::Outcome::Unknown, cause.clone()),
            };
            let keys = episode.operation.actions().take(1).map(|action| {
                let (Action::Put { key, .. }
                | Action::Range { key, .. }
                | Action::Delete { key, .. }) = action;
                word(key).into()
            });
            run.operations.push(run::Operation {
                client: clients[&episode.name.client],
                number: episode.name.op,
                text: describe_operation(episode.operation).into(),
                keys: keys.collect(),
                from: time(episode.called).map_or(0, |at| at.0),
                to: time(completed).map(|at| at.0),
                outcome,
                answer: answer.into(),
                point: None,
            });
        }
        episodes.iter().map(|episode| episode.name).zip(0..).collect()
    }
}

const FOLLOWER: Change = Change::Role(Role::Follower);
