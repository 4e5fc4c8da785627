//! Converts a report to the viewer's page.
//!
//! The page has only what was observed from outside the servers. It has no logs and no commit
//! times, so the order of operations comes from the revisions of their responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use kvraft_history::{
    Action, Answer, HistoryEvent, OpName, Outcome, Seen,
    words::{describe_operation, describe_seen, word},
};
use kvraft_net::control::ServerState;
use kvraft_trace::run::{
    self, Band, BandKind, Change, Clock, Event, NodeId, NodeKind, Order, Power, Role, Run,
    describe_cuts,
};

use crate::{
    cluster::timeline::TimelineEvent,
    encoding::nanos,
    findings::{Evidence, Finding},
    report::Report,
};

/// Maximum number of a command's requests on the page, apart from those in findings.
const REQUEST_COUNT_MAX: usize = 20_000;

/// Maximum number of a command's clients that have a row of their own, apart from those in
/// findings.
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
        run.truncated.clone_from(&self.omission);
        let add = |number| (number, run.add_node(format!("server{number}"), NodeKind::Server));
        let servers: BTreeMap<u64, NodeId> = (1..=self.plan.server_count).map(add).collect();
        let indexes = self.add_operations(&mut run);
        let requests = self.add_requests(&mut run);
        let world = run.add_node("world", NodeKind::World);
        self.add_events(&mut run, &servers, world);
        self.add_bands(&mut run, &servers);
        let end = nanos(self.elapsed);
        run.add_event(Event::new(end, world, "End"));
        // The page's search and its table cover only events.
        run.events.extend(run.operations.iter().map(event_of));
        run.events.sort_by_key(|event| event.at);
        let violations = self.violations.iter().map(|it| {
            let operations = it.operations.iter().filter_map(|name| indexes.get(name));
            let operations: Vec<usize> = operations.copied().collect();
            let at = operations.iter().filter_map(|index| run.operations[*index].to).max();
            let shown = run::Violation::new(at.unwrap_or(end), it.check, &*it.detail);
            run::Violation { operations, ..shown }
        });
        let findings = self.findings.iter().map(|it| violation_of(it, &run, &requests, end));
        run.violations = violations.chain(findings).chain(self.failed_commands(end)).collect();
        run::page(&[&run])
    }

    /// The failures of the user's check and command, with the end of their output.
    fn failed_commands(&self, end: u64) -> impl Iterator<Item = run::Violation> {
        let check = self.check.iter().filter(|check| !check.has_passed).map(move |check| {
            let summary = Some(format!("The check {}.", check.ending).into());
            run::Violation {
                summary,
                ..run::Violation::new(end, "check-failed", check.to_string())
            }
        });
        let command = self.command.as_ref().and_then(|command| {
            let summary = Some(format!("The program {}.", command.ending).into());
            let text = match self.output_tail() {
                Some(tail) => format!("{command}; its output ends with:\n{tail}"),
                None => command.to_string(),
            };
            Some(run::Violation { summary, ..run::Violation::new(end, command.failure()?, text) })
        });
        check.chain(command)
    }

    fn add_events(&self, run: &mut Run, servers: &BTreeMap<u64, NodeId>, world: NodeId) {
        const UP: Change = Change::Power(Power::Up);
        const DOWN: Change = Change::Power(Power::Down);
        for node in servers.values() {
            run.add_event(Event { changes: vec![UP], ..Event::new(0, *node, "Running") });
        }
        let mut paused = BTreeSet::new();
        for (at, event) in &self.events {
            let at = nanos(*at);
            let (server, kind, changes) = match *event {
                TimelineEvent::Blocked(_) => continue,
                TimelineEvent::Fault(ref text) => {
                    run.add_event(Event::new(at, world, "Fault").with("what", text.as_str()));
                    continue;
                }
                TimelineEvent::Exit { server } => (server, "Stop", vec![DOWN, FOLLOWER]),
                TimelineEvent::Process { server, state } => match state {
                    ServerState::Running if paused.contains(&server) => {
                        (server, "Resume", vec![UP])
                    }
                    ServerState::Running => (server, "Start", vec![UP]),
                    ServerState::Paused => (server, "Pause", vec![Change::Power(Power::Paused)]),
                    ServerState::Down => (server, "Kill", vec![DOWN, FOLLOWER]),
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
            } else if kind == "Pause" {
                paused.insert(server);
            } else {
                paused.remove(&server);
            }
            run.add_event(shown);
        }
    }

    fn add_bands(&self, run: &mut Run, servers: &BTreeMap<u64, NodeId>) {
        // The index of each band that has not ended yet.
        let mut open: BTreeMap<(u64, BandKind), usize> = BTreeMap::new();
        for (at, event) in &self.events {
            // Starts, changes or ends a server's band of one kind.
            let mut set = |server: u64, kind: BandKind, text: Option<&str>| {
                if open.get(&(server, kind)).map(|band| &*run.bands[*band].text) == text {
                    return;
                }
                if let Some(band) = open.remove(&(server, kind)) {
                    run.bands[band].to = nanos(*at);
                }
                let Some(text) = text else { return };
                open.insert((server, kind), run.bands.len());
                let nodes = vec![servers[&server]];
                let from = nanos(*at);
                let to = nanos(self.elapsed);
                run.bands.push(Band { nodes, kind, from, to, text: text.into() });
            };
            let (server, state) = match event {
                TimelineEvent::Process { server, state } => (*server, *state),
                TimelineEvent::Exit { server } => (*server, ServerState::Down),
                TimelineEvent::Blocked(links) => {
                    let cuts = describe_cuts(links.iter().copied().collect());
                    for server in servers.keys() {
                        set(*server, BandKind::Partition, cuts.get(server).map(String::as_str));
                    }
                    continue;
                }
                TimelineEvent::Fault(_) | TimelineEvent::Role { .. } => continue,
            };
            set(server, BandKind::Crash, (state == ServerState::Down).then_some("down"));
            set(server, BandKind::Pause, (state == ServerState::Paused).then_some("paused"));
        }
    }

    /// Adds the command's requests to `run`, and returns the index of each that a finding cites.
    fn add_requests(&self, run: &mut Run) -> BTreeMap<&Evidence, usize> {
        let cited: BTreeSet<_> = self.findings.iter().flat_map(|it| &it.evidence).collect();
        let cited_requests = self.requests.iter().filter(|it| cited.contains(&it.evidence));
        let cited_clients: BTreeSet<_> = cited_requests.map(|request| &request.client).collect();
        let mut clients = BTreeMap::<&str, (NodeId, u64)>::new();
        let mut indexes = BTreeMap::new();
        for request in &self.requests {
            if cited.contains(&request.evidence) {
                indexes.insert(&request.evidence, run.operations.len());
            } else if run.operations.len() >= REQUEST_COUNT_MAX {
                run.truncated =
                    Some(format!("only the first {REQUEST_COUNT_MAX} requests are shown"));
                continue;
            }
            let has_row = clients.len() < CLIENT_COUNT_MAX
                || clients.contains_key(&*request.client)
                || cited_clients.contains(&request.client);
            let name = if has_row { &request.client } else { "others" };
            let add = || (run.add_node(name, NodeKind::Client), 0);
            let (client, count) = clients.entry(name).or_insert_with(add);
            *count += 1;
            run.operations.push(run::Operation {
                client: *client,
                number: *count,
                text: request.text.as_str().into(),
                keys: distinct_keys(&request.keys),
                from: nanos(request.sent_at),
                to: request.answered_at.map(nanos),
                outcome: request.outcome,
                answer: request.answer.as_str().into(),
                point: None,
                order: request.order,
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
            let order = if let Outcome::Ok(seen) = outcome { order_of(seen) } else { None };
            let (outcome, answer) = match outcome {
                Outcome::Ok(seen) => (run::Outcome::Ok, describe_seen(seen)),
                Outcome::Failed(cause) => (run::Outcome::Failed, cause.clone()),
                Outcome::Unknown(cause) => (run::Outcome::Unknown, cause.clone()),
            };
            let keys = episode.operation.actions().map(|action| {
                let (Action::Put { key, .. }
                | Action::Range { key, .. }
                | Action::Delete { key, .. }) = action;
                key
            });
            run.operations.push(run::Operation {
                client: clients[&episode.name.client],
                number: episode.name.op,
                text: describe_operation(episode.operation).into(),
                keys: distinct_keys(keys),
                from: time(episode.called).map_or(0, |at| at.0),
                to: time(completed).map(|at| at.0),
                outcome,
                answer: answer.into(),
                point: None,
                order,
            });
        }
        episodes.iter().map(|episode| episode.name).zip(0..).collect()
    }
}

const FOLLOWER: Change = Change::Role(Role::Follower);

fn distinct_keys<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Arc<str>> {
    let keys: BTreeSet<_> = keys.into_iter().filter(|key| !key.is_empty()).collect();
    keys.into_iter().map(|key| word(key).into()).collect()
}

/// Returns `None` for a rejection, which has no revision.
fn order_of(seen: &Seen) -> Option<Order> {
    let revision = u64::try_from(seen.revision).ok().filter(|revision| *revision > 0)?;
    let is_write = |answer: &Answer| matches!(answer, Answer::Put | Answer::Deleted(1..));
    let has_written = seen.answers.iter().any(is_write);
    Some(if has_written { Order::of_write(revision) } else { Order::of_read(revision) })
}

fn event_of(operation: &run::Operation) -> Event {
    Event::new(operation.from, operation.client, "Operation")
        .with("what", Arc::clone(&operation.text))
        .with("keys", operation.keys.join(" "))
        .with("result", Arc::clone(&operation.answer))
}

/// The page opens at the last of the violation's operations, which is the offending request.
fn violation_of(
    finding: &Finding,
    run: &Run,
    requests: &BTreeMap<&Evidence, usize>,
    end: u64,
) -> run::Violation {
    let Finding { summary, fix, guide, .. } = finding;
    let doubt = if finding.is_proven { "" } else { "Suspicious: " };
    let text = format!("{}\n{fix}\nSee {guide}", finding.requests.join("\n"));
    let operations = finding.evidence.iter().filter_map(|line| requests.get(line));
    let operations: Vec<usize> = operations.copied().collect();
    // A delayed request does its harm when it is applied, which may be long after it was sent.
    let answered_at = operations.last().and_then(|index| run.operations[*index].to);
    let at = nanos(finding.at).max(answered_at.unwrap_or(0)).min(end);
    run::Violation {
        summary: Some(format!("{doubt}{summary}").into()),
        operations,
        ..run::Violation::new(at, finding.mistake, text)
    }
}
