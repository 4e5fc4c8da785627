//! A minimal simulator for one Raft group. The network is a list of messages, disks lose unsynced
//! writes on a crash, and Raft's invariants are checked at every step.
//!
//! Every delivered message also tests the message encoding.

mod invariants;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{
    Entry, EntryKind, Index, Instant, MemberId, Members, Position, Term, Ticket, Write,
};
use kvraft_raft::{
    Config, Event, Fetch, Input, Message, Output, Raft, Refusal, RoleName, Start, StartError,
    Status,
};

use self::invariants::check_round_trip;
use crate::{
    disk::Disk,
    text::{compact, describe},
};

pub(crate) const LEADER: MemberId = MemberId(1);

/// One server, with its disk and state machine.
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) raft: Option<Raft>,
    pub(crate) disk: Disk,
    /// Writes that were issued but are not yet durable.
    pub(crate) writes: VecDeque<Write>,
    pub(crate) manual_disk: bool,
    /// Committed entries that were passed to the state machine but are not yet applied.
    machine: VecDeque<Entry>,
    pub(crate) manual_machine: bool,
    pub(crate) applied: Position,
    pub(crate) installing: Option<PendingSnapshot>,
    pub(crate) cut: bool,
    pub(crate) start_count: u64,
    /// The clock's drift relative to the world's clock, in parts per million. Positive is faster.
    pub(crate) drift_ppm: i64,
    /// The configuration after the last batch of inputs. `traced_members` is the last configuration
    /// that was written to the trace.
    pub(crate) members: Members,
    pub(crate) traced_members: String,
}

impl Node {
    pub(crate) fn status(&self) -> Option<Status> {
        self.raft.as_ref().map(Raft::status)
    }

    /// The journal as written, durable or not.
    pub(crate) fn journal(&self) -> Disk {
        let mut disk = self.disk.clone();
        for write in &self.writes {
            disk.write(write);
        }
        disk
    }
}

/// A snapshot that a leader has requested to be sent.
#[derive(Clone, Debug)]
pub(crate) struct PendingSnapshot {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    pub(crate) term: Term,
    pub(crate) position: Position,
}

pub(crate) struct World {
    pub(crate) nodes: BTreeMap<MemberId, Node>,
    pub(crate) members: Members,
    pub(crate) network: Vec<Message>,
    /// Directed links that drop all messages, as (sender, receiver).
    pub(crate) blocked: BTreeSet<(MemberId, MemberId)>,
    pub(crate) pending_snapshots: Vec<PendingSnapshot>,
    pub(crate) now: Instant,
    /// Lines that describe the events since the trace was last drained.
    pub(crate) trace: Vec<String>,
    /// Whether to also trace messages as they are sent.
    pub(crate) verbose: bool,
    pub(crate) proposed: BTreeMap<u64, Result<Position, Refusal>>,
    /// The payloads of accepted proposals, by the position reported to the client.
    pub(crate) accepted: BTreeMap<Position, Bytes>,
    payloads: BTreeMap<u64, Bytes>,
    pub(crate) reads: BTreeMap<u64, Result<Index, Refusal>>,
    next_ticket: u64,
    seed: u64,
    pub(crate) history: History,
}

/// The history against which Raft's safety properties are checked (Raft figure 3).
#[derive(Default)]
pub(crate) struct History {
    leaders: BTreeMap<Term, MemberId>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    pub(crate) committed: BTreeMap<Index, Entry>,
    /// The term of the server that first applied each entry: an upper bound on the term in which it
    /// was committed.
    committed_by: BTreeMap<Index, Term>,
    pub(crate) commit_max: Index,
    /// The group's commit index when each read was issued.
    reads: BTreeMap<u64, Index>,
}

impl World {
    pub(crate) fn new(count: u64, seed: u64, configure: impl Fn(&mut Config)) -> Self {
        Self::with_spares(count, 0, seed, configure)
    }

    /// Starts all servers, elects server 1, and runs for half a second.
    pub(crate) fn start_with_leader(&mut self) {
        for id in self.ids() {
            self.start(id, 0).unwrap();
        }
        self.now = self.due(LEADER).unwrap();
        self.turn(LEADER, Vec::new());
        self.deliver_all();
        self.run_for(500);
        assert_eq!(self.leader(), Some(LEADER));
    }

    /// Creates `count` members and `spare_count` servers that are not members yet. The spares start
    /// with the members' configuration.
    pub(crate) fn with_spares(
        count: u64,
        spare_count: u64,
        seed: u64,
        configure: impl Fn(&mut Config),
    ) -> Self {
        let members = Members::new((1..=count).map(MemberId)).unwrap();
        let node = |id| {
            let mut config = Config::new(MemberId(id));
            configure(&mut config);

            let node = Node {
                config,
                raft: None,
                disk: Disk::default(),
                writes: VecDeque::new(),
                manual_disk: false,
                machine: VecDeque::new(),
                manual_machine: false,
                applied: Position::ZERO,
                installing: None,
                cut: false,
                start_count: 0,
                drift_ppm: 0,
                members: members.clone(),
                traced_members: format!("{members} committed"),
            };
            (MemberId(id), node)
        };
        Self {
            nodes: (1..=count + spare_count).map(node).collect(),
            members,
            network: Vec::new(),
            blocked: BTreeSet::new(),
            pending_snapshots: Vec::new(),
            now: Instant::ZERO,
            trace: Vec::new(),
            verbose: false,
            proposed: BTreeMap::new(),
            accepted: BTreeMap::new(),
            payloads: BTreeMap::new(),
            reads: BTreeMap::new(),
            next_ticket: 1,
            seed,
            history: History::default(),
        }
    }

    pub(crate) fn node(&mut self, id: MemberId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the script names an existing server")
    }

    /// The time on a server's local clock.
    pub(crate) fn clock(&self, id: MemberId) -> Instant {
        let ppm = i128::from(self.nodes[&id].drift_ppm);
        let now = i128::from(self.now.0);
        Instant(u64::try_from(now + now * ppm / 1_000_000).unwrap())
    }

    /// A server's deadline, converted to world time.
    pub(crate) fn due(&self, id: MemberId) -> Option<Instant> {
        let node = &self.nodes[&id];
        let deadline = node.raft.as_ref()?.deadline();
        if node.drift_ppm == 0 || deadline == Instant::NEVER {
            return Some(deadline);
        }
        let rate = 1_000_000 + i128::from(node.drift_ppm);
        let at = i128::from(deadline.0) * 1_000_000 / rate + 2;
        Some(Instant(u64::try_from(at).unwrap()))
    }

    pub(crate) fn ids(&self) -> Vec<MemberId> {
        self.nodes.keys().copied().collect()
    }

    /// Starts a server from its disk. The log tail includes `extra` entries that are already
    /// applied.
    pub(crate) fn start(&mut self, id: MemberId, extra: u64) -> Result<(), StartError> {
        let members = self.members_at(self.nodes[&id].disk.table.index);
        let now = self.clock(id);
        let seed = self.seed;
        let node = self.node(id);
        node.start_count += 1;
        let disk = &node.disk;
        let first = disk.table.index.0.saturating_sub(extra) + 1;
        let tail = disk.entries.iter().filter(|e| first <= e.index.0).cloned().collect();
        let start = Start {
            hard_state: disk.hard_state,
            members,
            members_are_old: disk.table.index < disk.released.index && !disk.records_members,
            applied: disk.table,
            released: disk.released,
            last: disk.last(),
            tail,
            attested: disk.attested,
        };
        node.applied = disk.table;
        // A script may prepare a disk with committed or applied entries. Count those as committed
        // in the history that the invariants are checked against.
        let given = disk.hard_state.commit.min(disk.last().index).max(disk.table.index);
        let seed = seed.wrapping_mul(1000) + node.start_count;
        let raft = node.raft.insert(Raft::new(node.config.clone(), start, seed, now)?);
        if let Some((term_max, id_max)) = disk.lost_tail {
            raft.on_tail_lost(term_max, id_max);
        }
        self.history.commit_max = self.history.commit_max.max(given);
        self.turn(id, Vec::new());
        Ok(())
    }

    /// Simulates a power loss, which discards everything that is not durable.
    pub(crate) fn crash(&mut self, id: MemberId) {
        let node = self.node(id);
        node.raft = None;
        node.writes.clear();
        node.machine.clear();
        if let Some(snapshot) = node.installing.take() {
            self.report(&snapshot, None);
        }
    }

    /// Feeds a batch of inputs to a server, calls `Raft::finish`, and executes the outputs. Repeats
    /// as long as its own disk and state machine produce new inputs.
    pub(crate) fn turn(&mut self, id: MemberId, mut inputs: Vec<Input>) {
        for _ in 0..TURNS_MAX {
            let now = self.clock(id);
            let Some(raft) = &mut self.node(id).raft else { return };
            for input in inputs.drain(..) {
                if let Input::Receive(message) = &input {
                    check_round_trip(message);
                }
                raft.step(now, input);
            }
            let mut out = Output::default();
            raft.finish(now, &mut out);
            assert!(now < raft.deadline(), "the next deadline must be in the future");
            inputs = self.execute_output(id, out);
            if inputs.is_empty() {
                return self.check_node(id);
            }
        }
        panic!("the disk or state machine of {id} never becomes idle");
    }

    fn execute_output(&mut self, id: MemberId, out: Output) -> Vec<Input> {
        let mut inputs = Vec::new();
        for event in &out.events {
            self.on_event(id, event);
        }
        for message in out.messages {
            self.check_promise(&message);
            if self.verbose {
                self.trace.push(describe(&message));
            }
            self.network.push(message);
        }
        if let Some(membership) = &out.members {
            self.on_members(id, membership);
        }
        if let Some(write) = out.write {
            let node = self.node(id);
            if node.installing.is_some() {
                assert!(write.entries.is_empty(), "append during a snapshot installation");
                assert!(write.truncate_from.is_none(), "truncation during a snapshot installation");
            }
            node.writes.push_back(write);
            if !node.manual_disk && node.installing.is_none() {
                inputs.extend(self.complete_writes(id, usize::MAX));
            }
        }
        for (ticket, result) in out.proposed {
            self.trace.push(match result {
                Ok(position) => format!("{id}: proposal {ticket} at {position}"),
                Err(refusal) => format!("{id}: proposal {ticket} refused: {refusal}"),
            });
            self.proposed.insert(ticket.0, result);
            if let (Ok(position), Some(payload)) = (result, self.payloads.get(&ticket.0)) {
                let before = self.accepted.insert(position, payload.clone());
                assert_eq!(before, None, "two proposals got the same position");
            }
        }
        for (ticket, result) in out.transfers {
            let led = |leader| self.history.leaders.values().any(|id| *id == leader);
            assert!(result.is_ok_and(led) || result.is_err(), "a transfer's target must have led");
            self.trace.push(match result {
                Ok(leader) => format!("{id}: transfer {ticket} done, {leader} leads"),
                Err(refusal) => format!("{id}: transfer {ticket} refused: {refusal}"),
            });
        }
        for (ticket, result) in out.reads {
            self.on_read(id, ticket, result);
        }
        if !out.committed.is_empty() {
            let node = self.node(id);
            node.machine.extend(out.committed);
            if !node.manual_machine {
                inputs.extend(self.apply_entries(id, usize::MAX));
            }
        }
        for fetch in out.fetches {
            inputs.push(self.answer_fetch(id, &fetch));
        }
        for request in out.snapshots {
            let position = self.nodes[&id].disk.table;
            let from = id;
            let to = request.to;
            let term = request.term;
            // A follower that lost its applied state requests a snapshot with every heartbeat until
            // one arrives, so skip duplicates.
            let waits =
                |other: &PendingSnapshot| (other.from, other.to, other.term) == (from, to, term);
            if !request.state_only || !self.pending_snapshots.iter().any(waits) {
                self.pending_snapshots.push(PendingSnapshot { from, to, term, position });
            }
        }
        inputs
    }

    fn on_event(&mut self, id: MemberId, event: &Event) {
        self.trace.push(format!("{id}: {}", compact(event)));
        if let Event::BecameLeader { term } = event {
            let leader = *self.history.leaders.entry(*term).or_insert(id);
            assert_eq!(leader, id, "election safety: one leader per term");
            let journal = self.nodes[&id].journal();
            // Check only entries that were committed in earlier terms: if its votes were delayed, a
            // candidate may win after a later term has already committed entries.
            let is_earlier =
                |(index, _): &(&Index, &Entry)| self.history.committed_by[index] < *term;
            for (index, entry) in self.history.committed.iter().filter(is_earlier) {
                let has = *index <= journal.released.index || journal.entries.contains(entry);
                assert!(has, "leader completeness: leader {id} lacks {}", entry.position());
            }
        }
    }

    fn on_read(&mut self, id: MemberId, ticket: Ticket, result: Result<Index, Refusal>) {
        if let Ok(index) = result {
            let floor = self.history.reads[&ticket.0];
            assert!(floor <= index, "read index {index} is below the earlier commit index {floor}");
        }
        self.trace.push(match result {
            Ok(index) => format!("{id}: read {ticket} at {index}"),
            Err(refusal) => format!("{id}: read {ticket} refused: {refusal}"),
        });
        self.reads.insert(ticket.0, result);
    }

    /// Applies up to `count` of the oldest entries queued for the state machine.
    pub(crate) fn apply_entries(&mut self, id: MemberId, count: usize) -> Option<Input> {
        let node = self.node(id);
        let count = count.min(node.machine.len());
        let entries: Vec<Entry> = node.machine.drain(..count).collect();
        for entry in &entries {
            self.apply_one(id, entry);
        }
        let last = entries.last()?.position();
        self.trace.push(format!("{id}: applied up to {last}"));
        Some(Input::Applied { index: last.index })
    }

    fn apply_one(&mut self, id: MemberId, entry: &Entry) {
        let term = self.nodes[&id].status().map_or(Term(u64::MAX), |status| status.term);
        self.history.committed_by.entry(entry.index).or_insert(term);
        let agreed = self.history.committed.entry(entry.index).or_insert_with(|| entry.clone());
        assert_eq!(agreed, entry, "state machine safety: one entry per committed index");
        let node = self.node(id);
        assert_eq!(entry.index, node.applied.index.next(), "entries are applied once, in order");
        assert!(node.disk.contains(entry.position()), "applied entries must be durable");
        node.applied = entry.position();
    }

    fn answer_fetch(&mut self, id: MemberId, fetch: &Fetch) -> Input {
        self.trace.push(format!(
            "{id}: fetch for {} after {}: {}..={}",
            fetch.peer, fetch.prev, fetch.first, fetch.last
        ));
        let disk = &self.nodes[&id].disk;
        let mut size = 0;
        let mut entries = Vec::new();
        for entry in disk.entries.iter().filter(|e| fetch.first <= e.index && e.index <= fetch.last)
        {
            size += entry.size_bytes();
            if !entries.is_empty() && fetch.size_bytes_max < size {
                break;
            }
            entries.push(entry.clone());
        }
        let there = disk.contains(fetch.prev) && !entries.is_empty();
        Input::Fetched { id: fetch.id, entries: there.then_some(entries) }
    }

    /// Makes the oldest writes durable.
    pub(crate) fn complete_writes(&mut self, id: MemberId, count: usize) -> Option<Input> {
        let node = self.node(id);
        let mut last = None;
        for _ in 0..count {
            let Some(write) = node.writes.pop_front() else { break };
            node.disk.write(&write);
            last = Some(write.id);
        }
        last.map(|write| Input::Durable { write })
    }

    /// Makes up to `count` of the oldest writes durable, and notifies the server.
    pub(crate) fn sync(&mut self, id: MemberId, count: usize) {
        let durable = self.complete_writes(id, count);
        self.turn(id, durable.into_iter().collect());
    }

    /// Applies up to `count` queued entries, and notifies the server.
    pub(crate) fn apply(&mut self, id: MemberId, count: usize) {
        let applied = self.apply_entries(id, count);
        self.turn(id, applied.into_iter().collect());
    }

    /// Checkpoints the applied state, and optionally releases the journal up to `release`.
    pub(crate) fn settle(&mut self, id: MemberId, release: Option<Index>) {
        let node = self.node(id);
        let Some(durable) = node.status().map(|status| status.durable) else { return };
        assert!(node.applied.index <= durable, "applied entries must be durable");
        node.disk.table = node.applied;
        let Some(index) = release.map(|index| index.min(node.applied.index)) else { return };
        let Some(at) = node.disk.entries.iter().find(|entry| entry.index == index) else { return };
        let position = at.position();
        node.disk.released = position;
        node.disk.entries.retain(|entry| index < entry.index);
        self.turn(id, vec![Input::Released { position }]);
    }

    /// Delivers a complete snapshot. Returns whether its install has started.
    pub(crate) fn begin_install(&mut self, snapshot: &PendingSnapshot) -> bool {
        let PendingSnapshot { from, to, term, position } = *snapshot;
        let node = self.node(to);
        let Some(raft) = &node.raft else { return false };
        if !raft.expects_snapshot(from, term, position) {
            return false;
        }
        node.installing = Some(snapshot.clone());
        self.turn(to, vec![Input::SnapshotInstalling { position }]);
        true
    }

    /// Like `begin_install`, but first delivers a pending message in the same batch of inputs.
    pub(crate) fn begin_install_after(&mut self, snapshot: &PendingSnapshot) -> bool {
        let found = self.network.iter().position(|message| message.to == snapshot.to);
        let now = self.clock(snapshot.to);
        if let Some(at) = found {
            let message = self.network.remove(at);
            let Some(raft) = &mut self.node(snapshot.to).raft else { return false };
            raft.step(now, Input::Receive(message));
        }
        self.begin_install(snapshot)
    }

    /// Completes a snapshot install and notifies the sender.
    pub(crate) fn finish_snapshot(&mut self, id: MemberId) {
        if let Some(snapshot) = self.install(id) {
            self.report(&snapshot, Some(snapshot.position));
        }
    }

    /// Completes a snapshot install by replacing the table and the journal.
    pub(crate) fn install(&mut self, id: MemberId) -> Option<PendingSnapshot> {
        let snapshot = self.node(id).installing.take()?;
        let position = snapshot.position;
        let members = self.members_at(position.index);
        let durable = self.complete_writes(id, usize::MAX);
        let node = self.node(id);
        if !node.raft.as_ref().is_some_and(|raft| raft.keeps_log(position)) {
            node.disk.released = position;
            node.disk.entries.clear();
        }
        node.disk.table = position;
        node.applied = position;
        node.machine.clear();
        let mut inputs: Vec<Input> = durable.into_iter().collect();
        inputs.push(Input::SnapshotInstalled { position, members });
        self.turn(id, inputs);
        Some(snapshot)
    }

    pub(crate) fn report(&mut self, snapshot: &PendingSnapshot, position: Option<Position>) {
        let report = Input::SnapshotReport { to: snapshot.to, position };
        self.turn(snapshot.from, vec![report]);
    }

    /// Sends a pending snapshot, installs it and reports the result to the sender.
    pub(crate) fn ship(&mut self, snapshot: &PendingSnapshot) -> bool {
        let begun = self.begin_install(snapshot);
        if begun {
            self.finish_snapshot(snapshot.to);
        } else {
            self.report(snapshot, None);
        }
        begun
    }

    pub(crate) fn propose(&mut self, id: MemberId, payload: &[u8]) -> u64 {
        self.propose_batch(id, &[payload])
    }

    /// Proposes all payloads as one batch, and returns the last request id.
    pub(crate) fn propose_batch(&mut self, id: MemberId, payloads: &[&[u8]]) -> u64 {
        let mut inputs = Vec::new();
        for payload in payloads {
            let ticket = self.ticket();
            let payload = Bytes::copy_from_slice(payload);
            self.payloads.insert(ticket, payload.clone());
            let kind = EntryKind::Command;
            inputs.push(Input::Propose { ticket: Ticket(ticket), kind, payload });
        }
        self.turn(id, inputs);
        self.next_ticket - 1
    }

    pub(crate) fn read(&mut self, id: MemberId) -> u64 {
        let ticket = self.ticket();
        self.history.reads.insert(ticket, self.history.commit_max);
        self.turn(id, vec![Input::Read { ticket: Ticket(ticket) }]);
        ticket
    }

    pub(crate) fn ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket - 1
    }

    /// Delivers a message that was removed from the network, or drops it if its link is down.
    pub(crate) fn deliver(&mut self, message: Message) {
        self.deliver_together(vec![message]);
    }

    /// Delivers each server's messages as one batch.
    pub(crate) fn deliver_together(&mut self, messages: Vec<Message>) {
        let mut inputs: BTreeMap<MemberId, Vec<Input>> = BTreeMap::new();
        for message in messages {
            let is_cut = |id| self.nodes.get(id).is_some_and(|node| node.cut);
            let blocked = self.blocked.contains(&(message.from, message.to));
            if !blocked && !is_cut(&message.from) && !is_cut(&message.to) {
                inputs.entry(message.to).or_default().push(Input::Receive(message));
            }
        }
        for (id, inputs) in inputs {
            self.turn(id, inputs);
        }
    }

    /// Delivers messages until none are in flight, without advancing time.
    pub(crate) fn deliver_all(&mut self) {
        for _ in 0..100_000 {
            if self.network.is_empty() {
                return;
            }
            let message = self.network.remove(0);
            self.deliver(message);
        }
        panic!("the network never becomes idle");
    }

    /// Advances time by `millis`, delivering all messages immediately and firing every deadline.
    pub(crate) fn run_for(&mut self, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        loop {
            self.deliver_all();
            let deadlines = self.nodes.keys().filter_map(|id| self.due(*id));
            let next = deadlines.min().unwrap_or(Instant::NEVER).min(until);
            self.now = self.now.max(next);
            for id in self.ids() {
                self.turn(id, Vec::new());
            }
            if until <= next {
                return self.deliver_all();
            }
        }
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        let statuses = self.nodes.values().filter_map(Node::status);
        let leaders = statuses.filter(|status| status.role == RoleName::Leader);
        leaders.max_by_key(|status| status.term).map(|status| status.id)
    }
}

/// Detects a livelock: a server's disk and state machine should never produce this many consecutive
/// batches of inputs.
const TURNS_MAX: usize = 10_000;
