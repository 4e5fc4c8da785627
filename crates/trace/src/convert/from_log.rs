//! Converts a trace to a run.

use std::{collections::BTreeMap, sync::Arc};

use super::{fields::fields, states::States};
use crate::{
    action::{Action, OperationId},
    history::{History, Host},
    record::{Log, Record},
    rules::{self, Verdict},
    run::{
        Change, Clock, Event, EventId, Fate, Field, NodeId, NodeKind, Operation, Outcome, Point,
        Power, Run, Violation,
    },
    shiviz::WindowError,
};

/// Converts a trace to a run with logical time. The events are in causal order, and each has a
/// later step than its predecessors. Broken rules become the run's violations.
///
/// Frees each record after converting it, because the log and the run are each about as large as
/// the trace's file.
///
/// # Errors
/// [`WindowError`] if the trace's clocks cannot be ordered.
pub fn run_of_log(log: Log, title: &str) -> Result<Run, WindowError> {
    let history = History::across_restarts(&log);
    let order = crate::shiviz::checked_order(&log, &history)?;
    let mut run = Run::new(title, Clock::Logical);
    let violations = find_violations(&log, &history).unwrap_or_else(|error| {
        run.truncated = Some(format!("no rule was checked: {error}"));
        Vec::new()
    });
    if log.cut_short {
        run.truncated = Some("the last line of the trace is truncated".to_owned());
    }
    let nodes = add_nodes(&mut run, &log, &history);
    let mut converter = Converter::new(&log, &history, nodes, &run);
    let mut contents = Content::of_log(log);
    run.events.reserve_exact(order.len());
    for place in order {
        let content = contents[*place as usize].take().expect("the order has each record once");
        converter.add(*place, &content, &mut run);
    }
    converter.finish(violations, &mut run);
    Ok(run)
}

/// The part of a record that its [`History`] lacks.
struct Content {
    trace_id: u64,
    tag: Arc<str>,
    body: Box<str>,
}

impl Content {
    fn of_log(log: Log) -> Box<[Option<Self>]> {
        let content = |Record { trace_id, tag, body, .. }| Some(Self { trace_id, tag, body });
        log.records.into_iter().map(content).collect()
    }
}

/// A violation of a rule, before its records have become events.
struct PendingViolation {
    rule: &'static str,
    what: String,
    places: Vec<u32>,
}

fn find_violations(
    log: &Log,
    history: &History,
) -> Result<Vec<PendingViolation>, rules::JudgeError> {
    let mut violations = Vec::new();
    for (rule, verdict) in rules::judge_history(log, history)? {
        // An unknown verdict is not a violation.
        let Verdict::Broken(findings) = verdict else { continue };
        let places: BTreeMap<_, _> = log.lines.iter().zip(0_u32..).collect();
        for finding in findings {
            let places = finding.lines.iter().map(|line| places[line]).collect();
            violations.push(PendingViolation { rule: rule.name, what: finding.what, places });
        }
    }
    Ok(violations)
}

/// Adds the coordinator, servers and clients, each group sorted by name. Returns each host's node.
fn add_nodes(run: &mut Run, log: &Log, history: &History) -> Vec<NodeId> {
    let mut hosts: Vec<_> = (0..).zip(history.hosts()).collect();
    let kinds: Vec<_> = hosts.iter().map(|(host, _)| kind_of(log, history, *host)).collect();
    let kind = |host: Host| kinds[usize::from(host)];
    let rank = |kind| match kind {
        NodeKind::Coordinator => 0,
        NodeKind::Server => 1,
        NodeKind::Client => 2,
        NodeKind::World => 3,
    };
    // By length first, so that server10 comes after server9.
    hosts.sort_by_key(|(host, name)| (rank(kind(*host)), name.len(), *name));
    let mut nodes = vec![NodeId(0); hosts.len()];
    for (host, name) in hosts {
        nodes[usize::from(host)] = run.add_node(name.as_ref(), kind(host));
    }
    nodes
}

/// Classifies a host by its name or its actions. The default is a server.
fn kind_of(log: &Log, history: &History, host: Host) -> NodeKind {
    let name = &*history.hosts()[usize::from(host)];
    let does = |tag: &str| {
        history.of_host(host).iter().any(|place| *log.records[*place as usize].tag == *tag)
    };
    if name.starts_with("coord") || does("CoordStart") {
        NodeKind::Coordinator
    } else if name.starts_with("client") || does("KvslibStart") {
        NodeKind::Client
    } else if name == "world" {
        NodeKind::World
    } else {
        NodeKind::Server
    }
}

/// The tags with which the simulator records that a server process died. Traces of real servers
/// have no such records.
const EXIT_TAGS: [&str; 3] = ["Crash", "Kill", "DiskFailed"];

/// The tags of the records that [`Converter::new`] scans first, for server ids and log entries.
const READ_AHEAD_TAGS: [&str; 3] =
    ["ServerStart", "AppendEntriesRequestSent", "AppendEntriesRequestRecvd"];

/// Turns records into events, in a causal order.
struct Converter<'a> {
    history: &'a History,
    nodes: Vec<NodeId>,
    states: States,
    /// The event created for each record, by record index.
    events: Vec<EventId>,
    /// The text of each trace id, which the events share.
    trace_ids: BTreeMap<u64, Arc<str>>,
    /// The record that generated each token.
    tokens: BTreeMap<String, u32>,
    /// Indexes into the run's operations, by client node and operation number.
    operations: BTreeMap<(NodeId, u64), usize>,
    /// Indexes into the run's operations, by the id that the servers' records have.
    by_id: BTreeMap<OperationId, usize>,
}

impl<'a> Converter<'a> {
    fn new(log: &Log, history: &'a History, nodes: Vec<NodeId>, run: &Run) -> Self {
        let mut states = States::default();
        for (number, node) in (0..).zip(&run.nodes) {
            if let Some(id) = node.name.strip_prefix("server").and_then(|id| id.parse().ok()) {
                states.learn(id, NodeId(number));
            }
        }
        for (place, record) in (0_u32..).zip(&log.records) {
            if !READ_AHEAD_TAGS.contains(&&*record.tag) {
                continue;
            }
            match record.action() {
                Some(Action::ServerStart { server_id, .. }) => {
                    states.learn(server_id, nodes[usize::from(history.place(place).0)]);
                }
                Some(
                    Action::AppendEntriesRequestSent(request)
                    | Action::AppendEntriesRequestRecvd(request),
                ) => states.learn_entries(&request),
                _ => {}
            }
        }
        Self {
            history,
            nodes,
            states,
            events: vec![EventId(0); log.records.len()],
            trace_ids: BTreeMap::new(),
            tokens: BTreeMap::new(),
            operations: BTreeMap::new(),
            by_id: BTreeMap::new(),
        }
    }

    fn add(&mut self, place: u32, content: &Content, run: &mut Run) {
        let (host, rank) = self.history.place(place);
        let node = self.nodes[usize::from(host)];
        let action = Action::from_parts(&content.tag, &content.body);
        let cause = self.cause(place, action.as_ref());
        let previous = rank.checked_sub(2).map(|above| {
            self.history.of_host(host)[usize::try_from(above).expect("a rank fits in usize")]
        });
        let step = |of: &u32| run.events[self.events[*of as usize].0 as usize].at;
        let at = 1 + previous.iter().chain(&cause).map(step).max().unwrap_or_default();
        let at = run.events.last().map_or(at, |event| at.max(event.at));
        let mut event = Event::new(at, node, content.tag.to_string());
        let trace = self.trace_ids.entry(content.trace_id);
        let trace = trace.or_insert_with(|| content.trace_id.to_string().into());
        event.fields = fields(Arc::clone(trace), &content.body, action.as_ref());
        if let Some(cause) = cause {
            let name = |host: Host| Arc::clone(&self.history.hosts()[usize::from(host)]);
            event = event.with("from", name(self.history.place(cause).0));
            let cause = self.events[cause as usize];
            event.cause = Some(cause);
            let sent = &mut run.events[cause.0 as usize];
            sent.fate = Some(Fate::Delivered);
            if sent.field("to").is_none() {
                sent.fields.push(Field { name: "to".into(), value: name(host).into() });
            }
        }
        if let Some(action) = &action {
            match action {
                Action::GenerateTokenTrace { token } => {
                    self.tokens.insert(token.clone(), place);
                    event.fate = Some(Fate::Lost);
                }
                Action::ServerStart { .. } => mark_after_last(run, node, Power::Down),
                _ => {}
            }
            event.changes = self.states.changes(node, action);
            event.changes.shrink_to_fit();
            self.update_operations(run, node, at, action);
        } else if EXIT_TAGS.contains(&content.tag.as_ref()) {
            event.changes.push(Change::Power(Power::Down));
            self.states.end(node);
        }
        self.events[place as usize] = run.add_event(event);
    }

    /// Finds the record of another host that caused this one.
    fn cause(&self, place: u32, action: Option<&Action>) -> Option<u32> {
        let history = self.history;
        if let Some(Action::ReceiveTokenTrace { token }) = action
            && let Some(sent) = self.tokens.get(token)
            && history.before(*sent, place)
        {
            return Some(*sent);
        }
        // Without a matching token, the candidates are the other hosts' records that this record's
        // clock includes and the previous record's clock did not. Choose a causally latest one.
        let (own, rank) = history.place(place);
        let number = |rank: u64| usize::try_from(rank - 1).expect("a rank fits in usize");
        let before = (rank != 1).then(|| history.of_host(own)[number(rank - 1)]);
        let news = history.all_known(place).filter(|(host, known)| {
            *host != own && before.is_none_or(|before| history.known(before, *host) < *known)
        });
        let news: Vec<_> = news.map(|(host, known)| history.of_host(host)[number(known)]).collect();
        let is_last = |one: &&u32| !news.iter().any(|other| history.before(**one, *other));
        news.iter().find(is_last).copied()
    }

    fn update_operations(&mut self, run: &mut Run, client: NodeId, at: u64, action: &Action) {
        match action {
            Action::Put { op_id, key, value, .. } => {
                self.start_operation(
                    run,
                    (client, *op_id),
                    action.operation(),
                    at,
                    (key, format!("put {key} {value}")),
                );
            }
            Action::Get { op_id, key, .. } => {
                self.start_operation(
                    run,
                    (client, *op_id),
                    action.operation(),
                    at,
                    (key, format!("get {key}")),
                );
            }
            Action::PutResultRecvd { op_id, .. } => {
                self.answer(run, (client, *op_id), at, "");
            }
            Action::GetResultRecvd { op_id, value, .. } => {
                self.answer(run, (client, *op_id), at, value);
            }
            Action::PutCommitted { .. } | Action::GetCommitted { .. } => {
                if let Some(id) = action.operation()
                    && let Some(number) = self.by_id.get(&id)
                    && let Some(index) = self.states.index_of(&id)
                {
                    let point = &mut run.operations[*number].point;
                    *point = point.or(Some(Point { at, index }));
                }
            }
            _ => {}
        }
    }

    fn start_operation(
        &mut self,
        run: &mut Run,
        id: (NodeId, u64),
        shared_id: Option<OperationId>,
        at: u64,
        (key, text): (&str, String),
    ) {
        self.operations.insert(id, run.operations.len());
        self.by_id.extend(shared_id.map(|id| (id, run.operations.len())));
        run.operations.push(Operation {
            client: id.0,
            number: id.1,
            text: text.into(),
            keys: vec![key.into()],
            from: at,
            to: None,
            outcome: Outcome::Unknown,
            answer: "".into(),
            point: None,
            order: None,
        });
    }

    fn answer(&self, run: &mut Run, id: (NodeId, u64), at: u64, answer: &str) {
        if let Some(number) = self.operations.get(&id) {
            let operation = &mut run.operations[*number];
            operation.to = Some(at);
            operation.outcome = Outcome::Ok;
            operation.answer = answer.into();
        }
    }

    /// Adds the facts that depend on the whole trace, and the rule violations.
    fn finish(self, violations: Vec<PendingViolation>, run: &mut Run) {
        for node in self.states.stale_leaders() {
            mark_after_last(run, node, Power::Silent);
        }
        for PendingViolation { rule, what, places } in violations {
            let events = places.iter().map(|place| self.events[*place as usize]);
            let shows = events.clone().max();
            let nodes = events.map(|event| run.events[event.0 as usize].node);
            let at = shows.map_or(0, |event| run.events[event.0 as usize].at);
            run.violations.push(Violation {
                event: shows,
                nodes: nodes.collect(),
                ..Violation::new(at, rule, what)
            });
        }
    }
}

/// Marks a server with `power` from its last record on, because a killed server cannot record its
/// own exit. Ignores `CreateTrace` records, because a restarted server may write one before it
/// records its start.
fn mark_after_last(run: &mut Run, node: NodeId, power: Power) {
    let is_own_record = |event: &&mut Event| event.node == node && event.kind != "CreateTrace";
    if let Some(last) = run.events.iter_mut().rfind(is_own_record) {
        last.changes.push(Change::Power(power));
    }
}
