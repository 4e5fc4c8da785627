//! Tracks the server state that the viewer displays, and computes the changes to record.

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Index, MemberId, Position, Term};
use kvraft_raft::{RoleName, Status};
use kvraft_replica::LaneOutput;
use kvraft_trace::run::{Change, LogEntry, NodeId, Role};

use super::Terms;

/// The description and key of the entry at each position.
pub(super) type Entries = BTreeMap<Position, (Arc<str>, Arc<str>)>;

/// The last displayed state of a server.
#[derive(Clone, Debug, Default)]
pub(super) struct Shown {
    role: Option<RoleName>,
    term: Term,
    vote: Option<MemberId>,
    leader: Option<MemberId>,
    commit: Index,
    applied: Index,
    durable: Index,
    released: Index,
    /// Terms of the log, by index.
    pub(super) log: Terms,
    peers: BTreeMap<MemberId, (Index, Index)>,
}

impl Shown {
    /// Updates the displayed state from `status`, except for the log entries.
    pub(super) fn follow(
        &mut self,
        status: &Status,
        node: impl Fn(MemberId) -> Option<NodeId>,
        changes: &mut Vec<Change>,
    ) {
        if replaced(&mut self.term, status.term) {
            changes.push(Change::Term(status.term.0));
        }
        if replaced(self.role.get_or_insert(RoleName::Follower), status.role) {
            changes.push(Change::Role(role(status.role)));
        }
        if replaced(&mut self.vote, status.vote) {
            changes.push(Change::Vote(status.vote.and_then(&node)));
        }
        if replaced(&mut self.leader, status.leader) {
            changes.push(Change::Leader(status.leader.and_then(&node)));
        }
        self.follow_log(status, changes);
        if replaced(&mut self.durable, status.durable) {
            changes.push(Change::Durable(status.durable.0));
        }
        if replaced(&mut self.commit, status.commit) {
            changes.push(Change::Commit(status.commit.0));
        }
        if replaced(&mut self.applied, status.applied) {
            changes.push(Change::Applied(status.applied.0));
        }
        self.follow_peers(status, node, changes);
    }

    /// Applies the log changes that involve no journal write: entries discarded from the start of
    /// the log, and entries replaced by a snapshot.
    fn follow_log(&mut self, status: &Status, changes: &mut Vec<Change>) {
        // A recovery may find old entries that the previous recovery could not read. Their terms
        // are unknown, so they are not displayed. The first displayed index therefore decreases
        // only if the log now ends before that index.
        let shown = self.released.min(status.last.index);
        if replaced(&mut self.released, status.released.index.max(shown)) {
            let first = self.released.next();
            changes.push(Change::LogFirst(first.0));
            self.log = self.log.split_off(&first);
        }
        self.cut(status.last.index.next(), changes);
    }

    fn follow_peers(
        &mut self,
        status: &Status,
        node: impl Fn(MemberId) -> Option<NodeId>,
        changes: &mut Vec<Change>,
    ) {
        if status.role != RoleName::Leader {
            if !self.peers.is_empty() {
                self.peers.clear();
                changes.push(Change::ProgressEnd);
            }
            return;
        }
        for peer in &status.peers {
            let now = (peer.matched, peer.next);
            let is_new = self.peers.insert(peer.id, now) != Some(now);
            if is_new && let Some(node) = node(peer.id) {
                let matched = peer.matched.0;
                let next = peer.next.0;
                changes.push(Change::Progress { peer: node, matched, next });
            }
        }
    }

    /// Applies the server's journal write requests.
    pub(super) fn write(
        &mut self,
        outputs: &[LaneOutput],
        entries: &Entries,
        changes: &mut Vec<Change>,
    ) {
        for write in crate::world::host::server::writes(outputs) {
            if let Some(from) = write.truncate_from {
                self.cut(from, changes);
            }
            for entry in &write.entries {
                self.append(entry.position(), entries, changes);
            }
        }
    }

    /// Updates the log after a recovery. Unsynced entries may be lost, and an unsynced truncation
    /// may be undone.
    pub(super) fn recover(
        &mut self,
        status: &Status,
        terms: &Terms,
        entries: &Entries,
        changes: &mut Vec<Change>,
    ) {
        self.follow_log(status, changes);
        for (index, term) in terms.range(self.released.next()..) {
            if self.log.get(index) != Some(term) {
                if self.log.contains_key(index) {
                    self.cut(*index, changes);
                }
                self.append(Position::new(*term, *index), entries, changes);
            }
        }
    }

    fn cut(&mut self, from: Index, changes: &mut Vec<Change>) {
        if !self.log.split_off(&from).is_empty() {
            changes.push(Change::LogCut { from: from.0 });
        }
    }

    fn append(&mut self, position: Position, entries: &Entries, changes: &mut Vec<Change>) {
        let none: (Arc<str>, Arc<str>) = Default::default();
        let (text, key) = entries.get(&position).unwrap_or(&none).clone();
        self.log.insert(position.index, position.term);
        let index = position.index.0;
        let term = position.term.0;
        changes.push(Change::LogAppend(LogEntry { index, term, text, key }));
    }
}

fn replaced<T: PartialEq>(shown: &mut T, now: T) -> bool {
    std::mem::replace(shown, now) != *shown
}

fn role(role: RoleName) -> Role {
    match role {
        RoleName::Follower => Role::Follower,
        RoleName::PreCandidate => Role::PreCandidate,
        RoleName::Candidate => Role::Candidate,
        RoleName::Leader => Role::Leader,
    }
}

/// Names the event that is added to the recording for state changes that have no event of their
/// own.
pub(super) fn name_of(changes: &[Change]) -> &'static str {
    let is = |wanted: fn(&Change) -> bool| changes.iter().any(wanted);
    if is(|change| matches!(change, Change::LogAppend(_) | Change::LogCut { .. })) {
        "LogChanged"
    } else if is(|change| matches!(change, Change::Durable(_))) {
        "Durable"
    } else if is(|change| matches!(change, Change::Applied(_))) {
        "Applied"
    } else if is(|change| matches!(change, Change::Commit(_))) {
        "Committed"
    } else if is(|change| matches!(change, Change::LogFirst(_))) {
        "Released"
    } else {
        "Turn"
    }
}
