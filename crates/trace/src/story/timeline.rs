//! Turns a recording into steps, and tracks the server states that their sentences mention.

use std::{collections::BTreeMap, ops::RangeInclusive};

use super::{
    Step, Topic, entry_range,
    faults::{self, Faults},
    name_of,
};
use crate::{
    run::{Change, Event, NodeId, Power, Role, Run, Value},
    sentences,
};

#[derive(Default)]
struct Server {
    term: u64,
    vote: Option<NodeId>,
    is_leader: bool,
    has_started: bool,
    /// The term of each entry. Entries that arrived in a snapshot are missing.
    log: BTreeMap<u64, u64>,
    last_index: u64,
    /// The step of the current crash or pause.
    outage: Option<usize>,
}

impl Server {
    fn apply(&mut self, change: &Change) {
        match *change {
            Change::Term(term) => self.term = term,
            Change::Vote(vote) => self.vote = vote,
            Change::Role(role) => self.is_leader = role == Role::Leader,
            Change::Power(Power::Down | Power::Silent) => self.is_leader = false,
            Change::LogAppend(ref entry) => {
                self.log.insert(entry.index, entry.term);
                self.last_index = entry.index;
            }
            Change::LogCut { from } => {
                self.log.split_off(&from);
                self.last_index = from.saturating_sub(1);
            }
            Change::LogFirst(first) => {
                self.last_index = self.last_index.max(first.saturating_sub(1))
            }
            _ => {}
        }
    }

    fn log_end(&self) -> String {
        match (self.last_index, self.log.get(&self.last_index)) {
            (0, _) => "its log is empty".to_owned(),
            (index, Some(term)) => format!("its log ends at entry {index} of term {term}"),
            (index, None) => format!("its log ends at entry {index}"),
        }
    }
}

struct Timeline<'a> {
    run: &'a Run,
    steps: Vec<Step>,
    servers: BTreeMap<NodeId, Server>,
    faults: Faults,
    /// The highest commit index of any server.
    commit: u64,
}

/// Returns all steps of a run, in chronological order.
pub(super) fn steps_of(run: &Run) -> Vec<Step> {
    let mut timeline = Timeline {
        run,
        steps: Vec::new(),
        servers: BTreeMap::new(),
        faults: Faults::default(),
        commit: 0,
    };
    for event in &run.events {
        timeline.on_event(event);
    }
    let mut steps = timeline.steps;
    steps.extend(faults::of_bands(run));
    steps.sort_by_key(|step| step.at);
    steps
}

impl Timeline<'_> {
    fn on_event(&mut self, event: &Event) {
        match &*event.kind {
            "Fault" => {
                let leaders = self.servers.iter().filter(|(_, server)| server.is_leader);
                let leader = leaders.max_by_key(|(_, server)| server.term).map(|(node, _)| *node);
                self.faults.on_fault(self.run, event, leader, &mut self.steps);
            }
            "Heal" => {
                self.faults.on_heal(self.run, event.at, &mut self.steps);
                let text = sentences::action(event).unwrap_or_default();
                self.steps.push(Step::new(event.at, Topic::Repair, text));
            }
            "LeftBroken" => {
                // The event follows the start of the repairs, whose step names these servers.
                let what = sentences::action(event).unwrap_or_default();
                let name = what.split(' ').next().unwrap_or_default();
                if let Some(repair) = self.steps.iter_mut().rfind(|it| it.topic == Topic::Repair) {
                    repair.text += &format!("; {name} stays broken for now");
                }
            }
            "Prolong" => {
                let text = sentences::action(event).unwrap_or_default();
                self.steps.push(Step::new(event.at, Topic::Fault("prolong".to_owned()), text));
            }
            "Operator" => {
                let text = format!("an operator {}", sentences::action(event).unwrap_or_default());
                self.steps.push(Step::new(
                    event.at,
                    Topic::Fault("operator request".to_owned()),
                    text,
                ));
            }
            _ => self.on_server_event(event),
        }
    }

    fn on_server_event(&mut self, event: &Event) {
        let server = self.servers.entry(event.node).or_default();
        let last_index = server.last_index;
        event.changes.iter().for_each(|change| server.apply(change));
        let changes_power = event.changes.iter().any(|it| matches!(it, Change::Power(_)));
        if changes_power && let Some(step) = server.outage.take() {
            self.steps[step].until = Some(event.at);
        }
        match &*event.kind {
            "Start" => return self.on_start(event),
            "Crash" | "Kill" | "Pause" => self.on_outage(event, event.kind.to_lowercase()),
            "DiskFailed" => self.on_outage(event, "disk failure".to_owned()),
            "BecameCandidate" => self.on_vote(event),
            "VoteGranted" => {
                // A campaign's sentence includes the candidate's own vote.
                let own_name = Value::from(name_of(self.run, event.node));
                if event.field("candidate") != Some(&own_name) {
                    self.on_vote(event);
                }
            }
            "BecameLeader" => self.tell(event, Topic::Leader, None),
            "LogTruncated" => {
                let entries = event.number("first").map(|first| first..=last_index);
                self.tell(event, Topic::Other, entries);
            }
            "SnapshotInstalled" => {
                server.log.remove(&event.number("index").unwrap_or_default());
                self.tell(event, Topic::Other, None);
            }
            "QuorumLost" | "Dismissed" | "DiskHangs" | "TransferBegun" | "StartFailed"
            | "Panic" => {
                self.tell(event, Topic::Other, None);
            }
            _ => {}
        }
        self.on_appends(event);
        self.on_commits(event);
    }

    fn on_start(&mut self, event: &Event) {
        let server = self.servers.entry(event.node).or_default();
        if !std::mem::replace(&mut server.has_started, true) {
            return;
        }
        let vote = match server.vote {
            Some(node) => format!("a vote for {}", name_of(self.run, node)),
            None => "no vote".to_owned(),
        };
        let action = format!("restarts in term {} with {vote}; {}", server.term, server.log_end());
        self.push(event, Topic::Restart, &action);
    }

    fn on_outage(&mut self, event: &Event, name: String) {
        self.servers.entry(event.node).or_default().outage = Some(self.steps.len());
        let action = sentences::action(event).unwrap_or_default();
        self.push(event, Topic::Fault(name), &action).until = Some(u64::MAX);
    }

    fn on_vote(&mut self, event: &Event) {
        let action = sentences::action(event).unwrap_or_default();
        let log_end = self.servers[&event.node].log_end();
        self.push(event, Topic::Vote, &format!("{action}; {log_end}"));
    }

    fn on_appends(&mut self, event: &Event) {
        let appended = event.changes.iter().filter_map(|change| match change {
            Change::LogAppend(entry) => Some(entry),
            _ => None,
        });
        for entries in appended.collect::<Vec<_>>().chunk_by(|left, right| left.term == right.term)
        {
            let last = entries[entries.len() - 1];
            let range = entries[0].index..=last.index;
            let mut action =
                format!("adds {} of term {} to its log", entry_range(&range), last.term);
            if let Some(change) = entries.iter().rfind(|it| it.text.starts_with("members ")) {
                action += &format!(", with the {}", change.text);
            }
            self.push(event, Topic::Append, &action).entries = Some(range);
        }
    }

    fn on_commits(&mut self, event: &Event) {
        for change in &event.changes {
            if let Change::Commit(index) = *change
                && index > self.commit
            {
                let range = self.commit + 1..=index;
                self.commit = index;
                let action = format!("commits {}", entry_range(&range));
                self.push(event, Topic::Commit, &action).entries = Some(range);
            }
        }
    }

    /// Adds a step with the event's own sentence.
    fn tell(&mut self, event: &Event, topic: Topic, entries: Option<RangeInclusive<u64>>) {
        let action = sentences::action(event).unwrap_or_default();
        self.push(event, topic, &action).entries = entries;
    }

    fn push(&mut self, event: &Event, topic: Topic, action: &str) -> &mut Step {
        let text = format!("{} {action}", name_of(self.run, event.node));
        let term = event.number("term").unwrap_or_else(|| self.servers[&event.node].term);
        self.steps.push(Step { nodes: vec![event.node], term, ..Step::new(event.at, topic, text) });
        self.steps.last_mut().expect("a step was just added")
    }
}
