//! The group as a model for the checker: its transitions and properties.

use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
};

use kvraft_raft::{Body, RoleName};
use stateright::{Model, Property};

use crate::{
    bounds::Bounds,
    node::{EntryTag, LEFT, Local, ME, RIGHT, Removed, View},
    rules::Rule,
    state::{Committed, SERVER_COUNT, Server, State},
    table::{Digest, Event, MessageId, NodeId, Table, Tables, Transition},
};

/// One step of the group. Servers are identified by their position in the ring, from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// An event at one server.
    One(usize, Event),
    /// A whole election. The candidate persists its vote and sends a request, the voter persists
    /// its vote and responds, and the candidate becomes leader.
    Elect {
        /// The new leader.
        candidate: usize,
        /// The neighbours that vote for the candidate.
        voters: Voters,
        /// The term.
        term: u64,
    },
}

/// The neighbours whose votes a candidate requests, in addition to its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Voters {
    /// Neither neighbour, because the candidate is the only voter.
    None,
    /// The right neighbour.
    Right,
    /// The left neighbour.
    Left,
    /// Both.
    Both,
}

impl Voters {
    /// All variants. `Right` and `Left` come first, because one neighbour's vote suffices while all
    /// three servers are voters.
    const ALL: [Self; 4] = [Self::Right, Self::Left, Self::None, Self::Both];

    /// One element per requested neighbour: `true` for the right one, `false` for the left.
    fn asked(self) -> &'static [bool] {
        match self {
            Self::None => &[],
            Self::Right => &[true],
            Self::Left => &[false],
            Self::Both => &[true, false],
        }
    }
}

/// The three-server Raft group that the model checker explores.
#[derive(Debug)]
pub struct Group {
    bounds: Bounds,
    table: Table,
    fresh: NodeId,
    /// Disables all transitions, after the search has timed out.
    stopped: AtomicBool,
}

impl Group {
    /// Creates a group in its initial state.
    #[must_use]
    pub fn new(bounds: Bounds) -> Self {
        let (table, fresh) = Table::new(bounds);
        Self { bounds, table, fresh, stopped: AtomicBool::new(false) }
    }

    /// If `stopped` is true, disables all transitions, so that the model checker finishes early. If
    /// it is false, enables them again.
    pub(crate) fn stop(&self, stopped: bool) {
        self.stopped.store(stopped, Ordering::Relaxed);
    }

    /// The numbers of known server states, messages and single-server steps.
    #[must_use]
    pub fn counts(&self) -> [usize; 3] {
        self.table.read().counts()
    }

    fn locals(&self, state: &State, view: &View, add: &mut impl FnMut(Local)) {
        let bounds = &self.bounds;
        if view.write_count > 0 {
            add(Local::Sync);
        }
        if !bounds.whole_elections {
            self.next_terms(state, view).for_each(|term| add(Local::Campaign(term)));
        }
        if view.follows && bounds.heartbeat_count_max > 0 {
            add(Local::LeaderTimeout);
        }
        if view.role == RoleName::Leader {
            if state.proposal_count < bounds.proposal_count_max {
                add(Local::Propose);
            }
            if state.change_count < bounds.change_count_max {
                Removed::ALL.into_iter().for_each(|removed| add(Local::Remove(removed)));
            }
            if view.heartbeat_count < bounds.heartbeat_count_max {
                add(Local::Heartbeat);
            }
        }
        if self.may_crash(state, view) {
            add(Local::Crash);
        }
    }

    /// The terms in which a server may campaign, up to the highest term seen plus one. Terms are
    /// only compared with each other, so skipping a term would add no behaviour.
    fn next_terms(&self, state: &State, view: &View) -> RangeInclusive<u64> {
        view.term + 1..=self.bounds.term_max.min(state.term_seen + 1)
    }

    fn may_crash(&self, state: &State, view: &View) -> bool {
        state.crash_count < self.bounds.crash_total_max
            && (view.write_count > 0 || self.bounds.idle_crashes)
            && view.crash_count < self.bounds.crash_count_max
    }

    fn elections(&self, state: &State, view: &View, candidate: usize, actions: &mut Vec<Action>) {
        let voters = if state.change_count > 0 { &Voters::ALL[..] } else { &Voters::ALL[..2] };
        for term in self.next_terms(state, view) {
            for voters in voters {
                actions.push(Action::Elect { candidate, voters: *voters, term });
            }
        }
    }

    fn is_noop(state: &State, place: usize, outcome: &Transition) -> bool {
        let has = |(right, message): &(bool, _)| {
            let receiver = neighbour(place, *right);
            state.servers[receiver].inbox.binary_search(message).is_ok()
        };
        state.servers[place].node == outcome.node
            && outcome.violated.is_none()
            && outcome.sent.iter().all(has)
    }

    /// Applies one event at one server. Returns whether it had any effect.
    fn step(&self, state: &mut State, place: usize, event: Event) -> bool {
        let outcome = self.table.outcome(state.servers[place].node, event);
        if Self::is_noop(state, place, &outcome) {
            return false;
        }
        self.apply(state, place, event, &outcome);
        true
    }

    /// Runs a whole election. Returns whether the candidate won or a rule was violated.
    fn elect(&self, state: &mut State, candidate: usize, voters: Voters, term: u64) -> bool {
        let voters = voters.asked();
        self.step(state, candidate, Event::Local(Local::Campaign(term)));
        self.sync_all(state, candidate);
        let asks = |body: &Body| matches!(body, Body::VoteRequest { .. });
        for right in voters {
            let voter = neighbour(candidate, *right);
            self.receive_first(state, voter, !right, term, asks);
            self.sync_all(state, voter);
        }
        let answers = |body: &Body| matches!(body, Body::VoteAnswer { .. });
        for right in voters {
            self.receive_first(state, candidate, *right, term, answers);
        }
        let tables = self.table.read();
        let view = &tables.node(state.servers[candidate].node).view;
        state.violated.is_some() || (view.role == RoleName::Leader && view.term == term)
    }

    fn sync_all(&self, state: &mut State, place: usize) {
        let busy = |state: &State| {
            let tables = self.table.read();
            tables.node(state.servers[place].node).view.write_count > 0
        };
        while state.violated.is_none() && busy(state) {
            self.step(state, place, Event::Local(Local::Sync));
        }
    }

    /// Delivers the first message in the inbox that is from the given neighbour, has this term, and
    /// matches `wanted`.
    fn receive_first(
        &self,
        state: &mut State,
        place: usize,
        right: bool,
        term: u64,
        wanted: impl Fn(&Body) -> bool,
    ) {
        let from = if right { RIGHT } else { LEFT };
        let first = {
            let tables = self.table.read();
            let fits = |id: &&MessageId| {
                let message = &tables.message(**id).message;
                message.from == from && message.term.0 == term && wanted(&message.body)
            };
            state.servers[place].inbox.iter().find(fits).copied()
        };
        if let (Some(message), None) = (first, state.violated) {
            self.step(state, place, Event::Receive(message));
        }
    }

    fn apply(&self, state: &mut State, place: usize, event: Event, outcome: &Transition) {
        let tables = self.table.read();
        match event {
            Event::Local(Local::Propose) => state.proposal_count += 1,
            Event::Local(Local::Crash) => state.crash_count += 1,
            Event::Local(Local::Remove(_)) => state.change_count += 1,
            Event::Local(_) | Event::Receive(_) => {}
        }
        let record = tables.node(outcome.node);
        withdraw_requests(&tables, state, place, &record.view);
        let server = &mut state.servers[place];
        server.node = outcome.node;
        server.digest = record.digest;
        state.term_seen = state.term_seen.max(record.view.term);
        self.deliver(&tables, state, place, outcome, event == Event::Local(Local::Crash));
        state.violated = outcome.violated.or_else(|| check_rules(&tables, state, place, outcome));
    }

    /// Adds sent messages to the inboxes, and drops messages that can no longer have an effect.
    fn deliver(
        &self,
        tables: &Tables,
        state: &mut State,
        place: usize,
        outcome: &Transition,
        crashed: bool,
    ) {
        for (right, message) in &outcome.sent {
            let receiver = neighbour(place, *right);
            let view = &tables.node(state.servers[receiver].node).view;
            let record = tables.message(*message);
            if !view.ignores(&record.message, self.may_crash(state, view)) {
                state.servers[receiver].put(*message, record.digest);
            }
        }
        // After a crash, filter the inboxes of all servers, not only this one's. Some messages are
        // kept only while a crash is possible, and this crash may have been the last one allowed.
        for at in (0..SERVER_COUNT).filter(|at| crashed || *at == place) {
            let view = &tables.node(state.servers[at].node).view;
            let may_crash = self.may_crash(state, view);
            state.servers[at].retain(|message| {
                let record = tables.message(message);
                (!view.ignores(&record.message, may_crash), record.digest)
            });
        }
    }
}

impl Model for Group {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let digest = self.table.read().node(self.fresh).digest;
        let server = Server {
            node: self.fresh,
            digest,
            inbox: Vec::new(),
            inbox_digest: Digest::default(),
            votes: Vec::new(),
        };
        let terms = usize::try_from(self.bounds.term_max).expect("terms are small");
        vec![State {
            servers: [server.clone(), server.clone(), server],
            committed: Vec::new(),
            leaders: vec![0; terms],
            term_seen: 0,
            proposal_count: 0,
            change_count: 0,
            crash_count: 0,
            violated: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.violated.is_some() || self.stopped.load(Ordering::Relaxed) {
            return;
        }
        let tables = self.table.read();
        for (place, server) in state.servers.iter().enumerate() {
            if self.bounds.whole_elections {
                self.elections(state, &tables.node(server.node).view, place, actions);
            }
            let events = server.inbox.iter().map(|message| Event::Receive(*message));
            actions.extend(events.map(|event| Action::One(place, event)));
            let view = &tables.node(server.node).view;
            self.locals(state, view, &mut |local| {
                actions.push(Action::One(place, Event::Local(local)));
            });
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let changed = match action {
            Action::One(place, event) => self.step(&mut next, place, event),
            Action::Elect { candidate, voters, term } => {
                self.elect(&mut next, candidate, voters, term)
            }
        };
        changed.then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = Rule::properties();
        properties.extend([
            Property::sometimes(SOMETIMES[0], |group: &Self, state: &State| {
                let tables = group.table.read();
                let leads =
                    |server: &Server| tables.node(server.node).view.role == RoleName::Leader;
                state.servers.iter().any(leads)
            }),
            Property::sometimes(SOMETIMES[1], |_: &Self, state: &State| {
                !state.committed.is_empty()
            }),
            Property::sometimes(SOMETIMES[2], |_: &Self, state: &State| {
                let term = |committed: &Committed| committed.term;
                state.committed.first().map(term) != state.committed.last().map(term)
            }),
        ]);
        properties
    }

    fn format_action(&self, action: &Action) -> String {
        let (place, event) = match *action {
            Action::One(place, event) => (place, event),
            Action::Elect { candidate, voters, term } => {
                let leader = candidate + 1;
                return format!("server {leader} is elected in term {term}, by {voters:?}");
            }
        };
        let server = place + 1;
        match event {
            Event::Local(local) => format!("server {server}: {local:?}"),
            Event::Receive(message) => {
                let tables = self.table.read();
                let kvraft_raft::Message { from, term, body, .. } =
                    &tables.message(message).message;
                let from = neighbour(place, *from == RIGHT) + 1;
                format!("server {server} receives from {from} in term {term}: {body:?}")
            }
        }
    }
}

fn neighbour(place: usize, right: bool) -> usize {
    (place + if right { 1 } else { SERVER_COUNT - 1 }) % SERVER_COUNT
}

/// When a server stops being a candidate, removes its vote requests from the network. Delivering
/// one would add no behaviour: the server no longer needs the vote, and the voter would only reject
/// more messages afterwards.
fn withdraw_requests(tables: &Tables, state: &mut State, place: usize, view: &View) {
    let before = &tables.node(state.servers[place].node).view;
    let candidate = |view: &View| view.role == RoleName::Candidate;
    if !candidate(before) || (candidate(view) && view.term == before.term) {
        return;
    }
    for right in [true, false] {
        let sender = if right { LEFT } else { RIGHT };
        state.servers[neighbour(place, right)].retain(|message| {
            let record = tables.message(message);
            let message = &record.message;
            let request = matches!(message.body, Body::VoteRequest { .. });
            (!request || message.from != sender || message.term.0 != before.term, record.digest)
        });
    }
}

/// Updates the history variables, and returns the first violated rule.
fn check_rules(
    tables: &Tables,
    state: &mut State,
    place: usize,
    outcome: &Transition,
) -> Option<Rule> {
    let nodes: [NodeId; SERVER_COUNT] = state.servers.each_ref().map(|server| server.node);
    let views = nodes.map(|node| &tables.node(node).view);
    check_votes(&mut state.servers[place], views[place], outcome)
        .or_else(|| check_leaders(state, &views, place))
        .or_else(|| check_commits(state, &views, place))
        .or_else(|| check_logs(state, &views, place))
}

fn check_votes(server: &mut Server, view: &View, outcome: &Transition) -> Option<Rule> {
    server.votes.retain(|(term, _)| view.disk_term <= *term);
    for (term, name) in &outcome.votes {
        let at = server.votes.partition_point(|(other, _)| other < term);
        if server.votes.get(at).is_none_or(|(other, _)| other != term) {
            server.votes.insert(at, (*term, 0));
        }
        server.votes[at].1 |= 1 << name;
    }
    let twice = server.votes.iter().any(|(_, names)| names.count_ones() > 1);
    twice.then_some(Rule::OneVotePerTerm)
}

fn check_leaders(state: &mut State, views: &[&View], place: usize) -> Option<Rule> {
    let view = views[place];
    if view.role == RoleName::Leader {
        state.leaders[usize::try_from(view.term - 1).expect("terms are small")] |= 1 << place;
    }
    let twice = state.leaders.iter().any(|places| places.count_ones() > 1);
    let left = views.iter().map(|view| view.disk_term).min().unwrap_or(0);
    for (term, places) in (1..).zip(&mut state.leaders) {
        if term < left {
            *places = 0;
        }
    }
    twice.then_some(Rule::OneLeaderPerTerm)
}

fn check_commits(state: &mut State, views: &[&View], place: usize) -> Option<Rule> {
    let view = views[place];
    let commit = usize::try_from(view.commit.0).expect("the model's logs are short");
    let known = view.log.iter().take(commit);
    if known.clone().zip(&state.committed).any(|(tag, committed)| *tag != committed.tag) {
        return Some(Rule::CommittedNeverChanges);
    }
    for tag in known.skip(state.committed.len()) {
        let at = state.committed.len();
        let holds = |id| {
            let holder = if id == ME { place } else { neighbour(place, id == RIGHT) };
            views[holder].disk_log.get(at) == Some(tag)
        };
        // Check the quorum against the leader's current configuration. The leader committed under a
        // different one only if it also replaced the configuration in the same step.
        if view.role == RoleName::Leader && !view.members.is_quorum(holds) {
            return Some(Rule::CommittedIsDurable);
        }
        state.committed.push(Committed { tag: tag.clone(), term: view.term });
    }
    None
}

fn check_logs(state: &State, views: &[&View], place: usize) -> Option<Rule> {
    let others = views.iter().enumerate().filter(|(at, _)| *at != place);
    if others.into_iter().any(|(_, other)| !logs_match(&views[place].log, &other.log)) {
        return Some(Rule::LogMatching);
    }
    for (at, committed) in state.committed.iter().enumerate() {
        let lacks = |view: &&&View| {
            view.role == RoleName::Leader
                && committed.term < view.term
                && view.log.get(at) != Some(&committed.tag)
        };
        if views.iter().any(|view| lacks(&view)) {
            return Some(Rule::LeaderCompleteness);
        }
        let holds = |view: &&&View| view.disk_log.get(at) == Some(&committed.tag);
        if state.change_count == 0 && 2 * views.iter().filter(holds).count() <= SERVER_COUNT {
            return Some(Rule::CommittedIsDurable);
        }
    }
    None
}

/// Checks log matching: the logs must be equal up to the last index at which their terms are equal.
fn logs_match(left: &[EntryTag], right: &[EntryTag]) -> bool {
    let both = || left.iter().zip(right);
    let last = both().rposition(|(left, right)| left.term == right.term);
    last.is_none_or(|last| both().take(last + 1).all(|(left, right)| left == right))
}

/// Reachability properties, which detect a model that is stuck because of its own bug.
pub(crate) const SOMETIMES: [&str; 3] =
    ["a leader exists", "an entry is committed", "a second leader commits"];
