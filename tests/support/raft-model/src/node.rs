//! One server of the model: the production `Raft`, its disk, and its pending writes.
//!
//! Servers use relative names instead of ids. Each calls itself 1, its right neighbour 2 and its
//! left neighbour 3, so that rotating the ring changes no server's state.
//!
//! Invariants:
//! - `Raft` is modified only through `step` and `finish`;
//! - applying `writes` to `disk` yields the log and hard state of `Raft`;
//! - between events, `Raft` has no pending work that does not depend on another event.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{
    Entry, EntryKind, HardState, Index, Instant, MemberId, Members, Position, Term, Ticket, Write,
};
use kvraft_raft::{
    AppendOutcome, Body, Change, Config, Input, Message, Output, PeerState, Raft, RoleName, Start,
};

use crate::{bounds::Bounds, rules::Rule};

/// Every server's name for itself.
pub(crate) const ME: MemberId = MemberId(1);
/// The id by which every server refers to its right neighbour in the ring.
pub(crate) const RIGHT: MemberId = MemberId(2);
/// The id by which every server refers to its left neighbour in the ring.
pub(crate) const LEFT: MemberId = MemberId(3);

/// One server.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    raft: Raft,
    disk: Disk,
    /// Submitted writes that are not yet durable, in order.
    writes: VecDeque<Write>,
    crash_count: u8,
    /// The number of heartbeats that the server has sent as leader of the current term.
    heartbeat_count: u8,
    clock: Instant,
    /// The latest time at which the server may have received a message from a leader.
    last_contact: Instant,
}

/// The state that survives a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Disk {
    hard_state: HardState,
    entries: Vec<Entry>,
}

/// A server event other than a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Local {
    /// The oldest pending write becomes durable, and the server is notified.
    Sync,
    /// The server crashes and restarts from its disk.
    Crash,
    /// The server campaigns in the given term: it learns of the previous term, times out, and is
    /// granted pre-votes.
    Campaign(u64),
    /// The election timeout fires, and the server stops following its leader.
    LeaderTimeout,
    /// A client proposes an entry.
    Propose,
    /// The heartbeat timer fires.
    Heartbeat,
    /// The leader receives a request to remove members.
    Remove(Removed),
}

/// The members that a configuration change removes, identified by their position relative to the
/// leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Removed {
    /// The leader removes itself.
    Me,
    /// The leader removes its right neighbour in the ring.
    Right,
    /// The leader removes its left neighbour in the ring.
    Left,
    /// The leader removes both neighbours, through a joint configuration.
    Both,
}

impl Removed {
    /// All variants.
    pub const ALL: [Self; 4] = [Self::Me, Self::Right, Self::Left, Self::Both];

    fn changes(self) -> Vec<Change> {
        let removed: &[MemberId] = match self {
            Self::Me => &[ME],
            Self::Right => &[RIGHT],
            Self::Left => &[LEFT],
            Self::Both => &[RIGHT, LEFT],
        };
        removed.iter().map(|id| Change::Remove { id: *id }).collect()
    }
}

/// The effect of an event on a server.
#[derive(Clone, Debug)]
pub(crate) struct Effect {
    /// The server's state after the event.
    pub node: Node,
    /// The sent messages, with server ids relative to the sender.
    pub messages: Vec<Message>,
    /// A violated safety rule that can be checked on this server alone.
    pub violated: Option<Rule>,
}

/// The parts of an entry on which servers must agree.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct EntryTag {
    /// Its term.
    pub term: u64,
    kind: EntryKind,
    /// For a configuration, the numbers of voters and outgoing voters. Their ids are not compared,
    /// because each server numbers the servers differently.
    counts: [usize; 2],
}

impl EntryTag {
    fn of(entry: &Entry) -> Self {
        let members = (entry.kind == EntryKind::Config).then(|| {
            Members::decode(entry.payload.clone()).expect("configuration entries are valid")
        });
        let counts = members.map_or([0; 2], |m| [m.voters().len(), m.voters_outgoing().len()]);
        Self { term: entry.term.0, kind: entry.kind, counts }
    }
}

/// A summary of a server's state, for checking the safety rules and choosing the model's actions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct View {
    /// Its role.
    pub role: RoleName,
    /// Its term.
    pub term: u64,
    /// Whether it is a follower with a known leader.
    pub follows: bool,
    /// The server's term on disk, which survives a crash.
    pub disk_term: u64,
    /// The candidate that the server voted for in its current term.
    pub vote: Option<MemberId>,
    /// Its log, from index 1.
    pub log: Vec<EntryTag>,
    /// Its log as it would be after a crash.
    pub disk_log: Vec<EntryTag>,
    /// The server's commit index.
    pub commit: Index,
    /// The current configuration, with ids relative to this server.
    pub members: Members,
    /// For a leader, the match index of each follower in the replicate state.
    pub matched: Vec<(MemberId, Index)>,
    /// The number of pending writes.
    pub write_count: usize,
    /// Crashes so far.
    pub crash_count: u8,
    /// The number of heartbeats that the server has sent as leader of the current term.
    pub heartbeat_count: u8,
}

impl View {
    /// Whether the log on disk has this entry.
    #[must_use]
    pub(crate) fn disk_holds(&self, position: Position) -> bool {
        let Some(at) = position.index.0.checked_sub(1) else { return true };
        let at = usize::try_from(at).expect("the model's logs are short");
        self.disk_log.get(at).is_some_and(|tag| tag.term == position.term.0)
    }
}

impl Node {
    #[must_use]
    pub(crate) fn fresh(bounds: &Bounds) -> Self {
        let disk = Disk::default();
        let clock = Instant(CLOCK_START);
        let raft = start(bounds, &disk, clock);
        let writes = VecDeque::new();
        Self { raft, disk, writes, crash_count: 0, heartbeat_count: 0, clock, last_contact: clock }
    }

    #[must_use]
    pub(crate) fn view(&self) -> View {
        let status = self.raft.status();
        let ahead = status.peers.iter().filter(|peer| peer.state == PeerState::Replicate);
        let tags = |disk: &Disk| disk.entries.iter().map(EntryTag::of).collect();
        View {
            role: status.role,
            term: status.term.0,
            follows: status.role == RoleName::Follower && status.leader.is_some(),
            disk_term: self.disk.hard_state.term.0,
            vote: status.vote,
            log: tags(&self.log()),
            disk_log: tags(&self.disk),
            commit: status.commit,
            members: self.raft.members().clone(),
            matched: ahead.map(|peer| (peer.id, peer.matched)).collect(),
            write_count: self.writes.len(),
            crash_count: self.crash_count,
            heartbeat_count: self.heartbeat_count,
        }
    }

    /// The disk's contents once all pending writes complete.
    fn log(&self) -> Disk {
        let mut log = self.disk.clone();
        self.writes.iter().for_each(|write| log.apply_write(write));
        log
    }

    /// Whether the last configuration in the log is in force (Raft §6).
    fn follows_log(&self) -> bool {
        let log = self.log();
        let last = log.entries.iter().rfind(|entry| entry.kind == EntryKind::Config);
        let members = last.map(|entry| Members::decode(entry.payload.clone()));
        *self.raft.members() == members.and_then(Result::ok).unwrap_or_else(all_members)
    }

    /// Whether the two states are identical, apart from the model's clocks.
    #[must_use]
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.raft == other.raft
            && self.disk == other.disk
            && self.writes == other.writes
            && (self.crash_count, self.heartbeat_count)
                == (other.crash_count, other.heartbeat_count)
    }

    #[must_use]
    pub(crate) fn receive(&self, bounds: &Bounds, message: &Message) -> Effect {
        self.run(bounds, |turn| {
            match message.body {
                Body::VoteRequest { .. } => turn.prepare_to_vote(message.term),
                _ => turn.node.last_contact = turn.node.clock,
            }
            turn.step(Input::Receive(message.clone()));
        })
    }

    #[must_use]
    pub(crate) fn apply_local(&self, bounds: &Bounds, local: Local) -> Effect {
        self.run(bounds, |turn| match local {
            Local::Sync => turn.sync(),
            Local::Crash => turn.crash(),
            Local::Campaign(term) => {
                turn.campaign(Term(term));
                // A non-voter does not campaign, so the event has no effect.
                if turn.node.raft.status().role != RoleName::Candidate {
                    turn.node = self.clone();
                    turn.messages.clear();
                }
            }
            Local::LeaderTimeout => turn.expire(),
            Local::Propose => turn.step(Input::Propose {
                ticket: Ticket(0),
                kind: EntryKind::Command,
                payload: Bytes::new(),
            }),
            Local::Heartbeat => {
                turn.node.heartbeat_count += 1;
                turn.expire();
            }
            Local::Remove(removed) => {
                turn.step(Input::ChangeMembers { ticket: Ticket(0), changes: removed.changes() })
            }
        })
    }

    fn run(&self, bounds: &Bounds, event: impl FnOnce(&mut Turn<'_>)) -> Effect {
        let led = self.raft.status().role == RoleName::Leader;
        let before = self.raft.status().commit;
        let mut turn = Turn { bounds, node: self.clone(), messages: Vec::new(), violated: None };
        let done = catch_unwind(AssertUnwindSafe(|| {
            event(&mut turn);
            while turn.bounds.write_count_max < turn.node.writes.len() {
                turn.sync();
            }
        }));
        if done.is_err() {
            let node = self.clone();
            return Effect { node, messages: Vec::new(), violated: Some(Rule::Assertion) };
        }
        if !turn.node.follows_log() {
            turn.violated = turn.violated.or(Some(Rule::MembersWhenAppended));
        }
        let status = turn.node.raft.status();
        if status.role != RoleName::Leader {
            turn.node.heartbeat_count = 0;
        } else if led
            && before < status.commit
            && turn.node.raft.term_at(status.commit) != Some(status.term)
        {
            turn.violated = turn.violated.or(Some(Rule::CommitsOwnTerm));
        }
        Effect { node: turn.node, messages: turn.messages, violated: turn.violated }
    }
}

/// A server while it processes an event.
struct Turn<'a> {
    bounds: &'a Bounds,
    node: Node,
    messages: Vec<Message>,
    violated: Option<Rule>,
}

impl Turn<'_> {
    fn step(&mut self, input: Input) {
        let role = self.node.raft.status().role;
        self.node.raft.step(self.node.clock, input);
        self.finish();
        let campaigns = self.node.raft.status().role == RoleName::PreCandidate;
        assert!(
            !campaigns || role == RoleName::PreCandidate,
            "an election timer fired outside a timeout action"
        );
    }

    /// Calls `Raft::finish`, and applies committed entries immediately. Applying affects only the
    /// memory limits, which the model never approaches.
    fn finish(&mut self) {
        loop {
            let mut out = Output::default();
            self.node.raft.finish(self.node.clock, &mut out);
            assert!(out.fetches.is_empty(), "the whole log is in memory");
            assert!(out.snapshots.is_empty(), "the model never compacts the log");
            self.node.writes.extend(out.write);
            for message in out.messages {
                self.send(message);
            }
            let Some(last) = out.committed.last() else { return };
            if !out.committed.iter().all(|entry| self.node.disk.entries.contains(entry)) {
                self.violated = self.violated.or(Some(Rule::AppliedIsDurable));
            }
            self.node.raft.step(self.node.clock, Input::Applied { index: last.index });
        }
    }

    fn send(&mut self, message: Message) {
        if !self.node.disk.survives_crash(&message) {
            self.violated = self.violated.or(Some(Rule::PromiseIsDurable));
        }
        self.messages.push(message);
    }

    fn sync(&mut self) {
        let write = self.node.writes.pop_front().expect("a sync requires a pending write");
        self.node.disk.apply_write(&write);
        self.step(Input::Durable { write: write.id });
    }

    fn crash(&mut self) {
        self.node.writes.clear();
        self.node.crash_count += 1;
        self.node.raft = start(self.bounds, &self.node.disk, self.node.clock);
        self.node.last_contact = self.node.clock;
    }

    /// Fires the next timer.
    fn expire(&mut self) {
        self.node.clock = self.node.clock.max(self.node.raft.deadline());
        self.finish();
    }

    /// Advances time so that the server can grant a vote: a leader loses its quorum, and a
    /// follower's contact with its leader expires. Without this, the server would ignore the vote
    /// request. The model need not explore that case, because it is equivalent to a delayed
    /// request.
    fn prepare_to_vote(&mut self, term: Term) {
        let status = self.node.raft.status();
        match status.role {
            RoleName::Leader if status.term < term => self.lose_quorum(),
            RoleName::Follower if status.term < term => {
                self.node.clock =
                    self.node.clock.max(self.node.last_contact + LEADER_CONTACT_TIMEOUT);
            }
            RoleName::Follower if status.leader.is_some() && status.vote.is_none() => self.expire(),
            _ => {}
        }
    }

    fn lose_quorum(&mut self) {
        self.node.clock = self.node.clock + QUORUM_LOST_AFTER;
        self.finish();
        self.node.last_contact = self.node.clock;
    }

    /// Makes the server a candidate in `term`, from any role. Pre-votes are granted without a
    /// request, so the model allows more campaigns than the protocol.
    fn campaign(&mut self, term: Term) {
        let before = Term(term.0 - 1);
        if self.node.raft.status().term < before {
            // Raise the server's term to `before` by delivering a rejected pre-vote in that term.
            let body = Body::PreVoteAnswer { campaign: before, granted: false };
            self.step(Input::Receive(Message { from: RIGHT, to: ME, term: before, body }));
        }
        if self.node.raft.status().role == RoleName::Leader {
            self.lose_quorum();
        }
        if self.node.raft.status().role != RoleName::PreCandidate {
            self.expire();
        }
        for peer in [RIGHT, LEFT] {
            if self.node.raft.status().role == RoleName::PreCandidate {
                let body = Body::PreVoteAnswer { campaign: term, granted: true };
                self.step(Input::Receive(Message { from: peer, to: ME, term: before, body }));
            }
        }
        self.node.last_contact = self.node.clock;
    }
}

impl Disk {
    fn apply_write(&mut self, write: &Write) {
        if let Some(first) = write.truncate_from {
            self.entries.retain(|entry| entry.index < first);
        }
        for entry in &write.entries {
            let next = self.last().index.next();
            assert!(entry.index == next, "a write must continue the log on disk");
            self.entries.push(entry.clone());
        }
        self.hard_state = write.hard_state;
    }

    fn last(&self) -> Position {
        self.entries.last().map_or(Position::ZERO, Entry::position)
    }

    fn holds(&self, position: Position) -> bool {
        position.index == Index::ZERO
            || self.entries.iter().any(|entry| entry.position() == position)
    }

    /// Whether the term, vote or entries that `message` reports are on this disk, and so would
    /// survive a crash of the sender.
    fn survives_crash(&self, message: &Message) -> bool {
        let HardState { term, vote, .. } = self.hard_state;
        let in_term = term == message.term;
        match &message.body {
            Body::VoteAnswer { granted: true } => in_term && vote == Some(message.to),
            Body::VoteRequest { .. } => in_term && vote == Some(ME),
            Body::VoteAnswer { granted: false } | Body::PreVoteAnswer { .. } => in_term,
            Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } } => {
                in_term && self.holds(*matched)
            }
            Body::AppendAnswer { outcome: AppendOutcome::Conflict { .. } } => in_term,
            Body::HeartbeatAnswer { matched, .. } => {
                matched.index == Index::ZERO || (in_term && self.holds(*matched))
            }
            // All other messages are sent immediately and promise nothing.
            _ => true,
        }
    }
}

fn all_members() -> Members {
    Members::new([ME, RIGHT, LEFT]).expect("three distinct ids")
}

fn start(bounds: &Bounds, disk: &Disk, clock: Instant) -> Raft {
    let mut config = Config::new(ME);
    config.append_size_bytes_max = bounds.append_size_bytes_max;
    let last = disk.last();
    let start = Start {
        hard_state: disk.hard_state,
        last,
        tail: disk.entries.clone(),
        attested: last.index,
        ..Start::fresh(all_members())
    };
    Raft::new(config, start, SEED, clock)
        .expect("a disk that lost only pending writes is a valid start state")
}

/// The time after which a follower no longer considers its leader live: three missed heartbeats.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_millis(300);

/// After this long without a message, a leader has certainly stepped down, and a follower's
/// election timeout has certainly fired.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(2);

const CLOCK_START: u64 = 1_000_000_000_000;

/// The seed affects only durations, which the model ignores.
const SEED: u64 = 1;
