//! Converts a trace to a run.

use std::{collections::BTreeMap, fmt, sync::Arc};

use serde::{Deserialize, Deserializer, de};
use serde_json::Value as Json;

use super::states::States;
use crate::{
    action::{Action, OperationId, readable_view},
    history::{History, Host},
    record::{Log, Record},
    rules::{self, Verdict},
    run::{
        Change, Clock, Event, EventId, Fate, Name, NodeId, NodeKind, Operation, Outcome, Point,
        Power, Run, Value, Violation,
    },
    shiviz::WindowError,
};

/// Converts a trace to a run with logical time. The events are in causal order, and each has a
/// later step than its predecessors. Broken rules become the run's violations.
///
/// # Errors
/// [`WindowError`] if the trace's clocks cannot be ordered.
pub fn run_of_log(log: &Log, title: &str) -> Result<Run, WindowError> {
    let history = History::across_restarts(log);
    let order = crate::shiviz::checked_order(&history)?;
    let mut run = Run::new(title, Clock::Logical);
    let nodes = add_nodes(&mut run, &history);
    let mut converter = Converter::new(&history, nodes, &run);
    for place in order {
        converter.add(place, &mut run);
    }
    converter.finish(&mut run);
    if log.cut_short {
        run.truncated = Some("the last line of the trace is truncated".to_owned());
    }
    Ok(run)
}

/// Adds the coordinator, servers and clients, each group sorted by name. Returns each host's node.
fn add_nodes(run: &mut Run, history: &History<'_>) -> Vec<NodeId> {
    let mut hosts: Vec<_> = (0..).zip(history.hosts()).collect();
    let kind = |host: Host| kind_of(history, host);
    let rank = |kind| match kind {
        NodeKind::Coordinator => 0,
        NodeKind::Server => 1,
        NodeKind::Client => 2,
        NodeKind::World => 3,
    };
    // By length first, so that server10 comes after server9.
    hosts.sort_by_key(|(host, name)| (rank(kind(*host)), name.len(), **name));
    let mut nodes = vec![NodeId(0); hosts.len()];
    for (host, name) in hosts {
        nodes[usize::from(host)] = run.add_node(*name, kind(host));
    }
    nodes
}

/// Classifies a host by its name or its actions. The default is a server.
fn kind_of(history: &History<'_>, host: Host) -> NodeKind {
    let name = history.hosts()[usize::from(host)];
    let does = |tag: &str| {
        let records = &history.log().records;
        history.of_host(host).iter().any(|place| *records[*place as usize].tag == *tag)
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

/// Turns records into events, in a causal order.
struct Converter<'h, 'a> {
    history: &'h History<'a>,
    nodes: Vec<NodeId>,
    states: States,
    /// The event created for each record, by record index.
    events: BTreeMap<u32, EventId>,
    /// The record that generated each token.
    tokens: BTreeMap<String, u32>,
    /// Indexes into the run's operations, by client node and operation number.
    operations: BTreeMap<(NodeId, u64), usize>,
    /// Indexes into the run's operations, by the id that the servers' records have.
    by_id: BTreeMap<OperationId, usize>,
}

impl<'h, 'a> Converter<'h, 'a> {
    fn new(history: &'h History<'a>, nodes: Vec<NodeId>, run: &Run) -> Self {
        let mut states = States::default();
        for (number, node) in (0..).zip(&run.nodes) {
            if let Some(id) = node.name.strip_prefix("server").and_then(|id| id.parse().ok()) {
                states.learn(id, NodeId(number));
            }
        }
        for (place, record) in (0_u32..).zip(&history.log().records) {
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
            events: BTreeMap::new(),
            tokens: BTreeMap::new(),
            operations: BTreeMap::new(),
            by_id: BTreeMap::new(),
        }
    }

    fn add(&mut self, place: u32, run: &mut Run) {
        let record = &self.history.log().records[place as usize];
        let (host, rank) = self.history.place(place);
        let node = self.nodes[usize::from(host)];
        let action = record.action();
        let cause = self.cause(place, action.as_ref());
        let previous = rank.checked_sub(2).map(|above| {
            self.history.of_host(host)[usize::try_from(above).expect("a rank fits in usize")]
        });
        let step = |of: &u32| run.events[self.events[of].0 as usize].at;
        let at = 1 + previous.iter().chain(&cause).map(step).max().unwrap_or_default();
        let at = run.events.last().map_or(at, |event| at.max(event.at));
        let mut event = Event::new(at, node, tag(record));
        event.fields = fields(record, action.as_ref());
        if let Some(cause) = cause {
            let cause = self.events[&cause];
            event.cause = Some(cause);
            let sent = &mut run.events[cause.0 as usize];
            sent.fate = Some(Fate::Delivered);
            let from = sent.node;
            let to = run.nodes[usize::from(node.0)].name.as_str();
            if !sent.fields.iter().any(|field| field.name == "to") {
                *sent = sent.clone().with("to", to);
            }
            event = event.with("from", run.nodes[usize::from(from.0)].name.as_str());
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
            self.update_operations(run, node, at, action);
        } else if EXIT_TAGS.contains(&record.tag.as_ref()) {
            event.changes.push(Change::Power(Power::Down));
            self.states.end(node);
        }
        self.events.insert(place, run.add_event(event));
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
        let news = history.all_known(place).iter().filter(|(host, known)| {
            *host != own && before.is_none_or(|before| history.known(before, *host) < *known)
        });
        let news: Vec<_> =
            news.map(|(host, known)| history.of_host(*host)[number(*known)]).collect();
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
    fn finish(self, run: &mut Run) {
        for node in self.states.stale_leaders() {
            mark_after_last(run, node, Power::Silent);
        }
        let log = self.history.log();
        let judged = rules::judge(log).unwrap_or_else(|error| {
            run.truncated = Some(format!("no rule was checked: {error}"));
            Vec::new()
        });
        let places: BTreeMap<_, _> = log.lines.iter().zip(0_u32..).collect();
        for (rule, verdict) in judged {
            // An unknown verdict is not a violation.
            let Verdict::Broken(findings) = verdict else { continue };
            for finding in findings {
                let events = finding.lines.iter().map(|line| self.events[&places[line]]);
                let events: Vec<_> = events.collect();
                let shows = events.iter().max().copied();
                let nodes = events.iter().map(|event| run.events[event.0 as usize].node);
                let at = shows.map_or(0, |event| run.events[event.0 as usize].at);
                run.violations.push(Violation {
                    event: shows,
                    nodes: nodes.collect(),
                    ..Violation::new(at, rule.name, finding.what)
                });
            }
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

fn tag(record: &Record) -> Name {
    Name::Owned(record.tag.to_string())
}

/// Returns the body's fields, with `Term` and `Key` renamed for the viewer. Tokens are omitted,
/// because the event's cause replaces them.
fn fields(record: &Record, action: Option<&Action>) -> Vec<crate::run::Field> {
    let body: Option<Fields> = serde_json::from_str(&record.body).ok();
    let mut event = Event::new(0, NodeId(0), "").with("trace", record.trace_id.to_string());
    for (name, value) in body.into_iter().flat_map(|it| it.0).filter(|(name, _)| name != "Token") {
        let value = readable(&name, action).map_or(value, Json::String);
        let name = match name.as_str() {
            "Term" => Name::Borrowed("term"),
            "Key" => Name::Borrowed("key"),
            _ => Name::Owned(name),
        };
        event = event.with(name, value_of(value));
    }
    event.fields
}

/// Returns the text for a field whose recorded form is hard to read.
fn readable(field: &str, action: Option<&Action>) -> Option<String> {
    match (field, action?) {
        ("View", Action::NewClusterView { view }) => Some(readable_view(view)),
        (
            "Entries",
            Action::AppendEntriesRequestSent(request) | Action::AppendEntriesRequestRecvd(request),
        ) => {
            let entries = request.entries.iter();
            let texts = entries.map(|entry| format!("{}. {}", entry.index, entry.command.text()));
            Some(texts.collect::<Vec<_>>().join(", "))
        }
        _ => None,
    }
}

/// The fields of an object, in the order in which they were written.
struct Fields(Vec<(String, Json)>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> de::Visitor<'de> for FieldsVisitor {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = map.next_entry()? {
            fields.push(field);
        }
        Ok(Fields(fields))
    }
}

fn value_of(value: Json) -> Value {
    match value {
        Json::Number(number) if number.is_u64() => {
            Value::Number(number.as_u64().unwrap_or_default())
        }
        Json::String(text) => Value::Text(truncate(&text)),
        other => Value::Text(truncate(&other.to_string())),
    }
}

fn truncate(text: &str) -> Arc<str> {
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

const VALUE_CHARS_MAX: usize = 400;
