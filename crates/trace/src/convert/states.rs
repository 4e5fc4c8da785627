//! Reconstructs server states from the actions of a trace.

use std::collections::BTreeMap;

use super::logs::{LeaderLogs, ServerLog};
use crate::{
    action::{Action, AppendRequest, AppendResponse, OperationId},
    run::{Change, NodeId, Power, Role},
};

#[derive(Debug, Default)]
pub(super) struct States {
    /// Nodes by their server id in actions.
    ids: BTreeMap<u64, NodeId>,
    servers: BTreeMap<NodeId, Server>,
    /// The log index of each client operation.
    indexes: BTreeMap<OperationId, u64>,
    logs: LeaderLogs,
    /// The highest term that had a leader.
    last_leader_term: u64,
}

#[derive(Debug, Default)]
struct Server {
    term: u64,
    commit: u64,
    leader: Option<NodeId>,
    role: Option<Role>,
    log: ServerLog,
    received: Option<Received>,
}

/// The last `AppendEntries` request that a server has received.
#[derive(Clone, Copy, Debug)]
struct Received {
    term: u64,
    leader: Option<NodeId>,
    last_index: u64,
    leader_commit: u64,
}

impl States {
    /// Maps a server id to its node.
    pub(super) fn learn(&mut self, id: u64, node: NodeId) {
        self.ids.insert(id, node);
    }

    /// Reads a request ahead of its turn, because a leader may send an entry after later ones.
    pub(super) fn learn_entries(&mut self, request: &AppendRequest) {
        self.logs.learn(request);
    }

    /// The log index of a client operation.
    pub(super) fn index_of(&self, operation: &OperationId) -> Option<u64> {
        self.indexes.get(operation).copied()
    }

    /// Returns the servers that are still leader at their last record, although a later term has a
    /// leader. A trace does not show whether such a server has exited, or is paused or cut off.
    pub(super) fn stale_leaders(&self) -> Vec<NodeId> {
        let leads = |server: &Server| server.role == Some(Role::Leader);
        let stale_leaders =
            self.servers.iter().filter(|(_, it)| leads(it) && it.term < self.last_leader_term);
        stale_leaders.map(|(node, _)| *node).collect()
    }

    /// Records that the node's process has exited.
    pub(super) fn end(&mut self, node: NodeId) {
        self.servers.entry(node).or_default().role = None;
    }

    /// Applies an action, and returns the resulting state changes of its node.
    pub(super) fn changes(&mut self, node: NodeId, action: &Action) -> Vec<Change> {
        let mut changes = Vec::new();
        let server = self.servers.entry(node).or_default();
        match action {
            Action::ServerStart { .. } => {
                *server = Server { log: std::mem::take(&mut server.log), ..Server::default() };
                changes.push(Change::Power(Power::Up));
                server.set_role(Role::Follower, &mut changes);
                changes.push(Change::Leader(None));
            }
            Action::BecameLeader { term, .. } => {
                server.set_term(term.unwrap_or(server.term), &mut changes);
                server.set_role(Role::Leader, &mut changes);
                server.set_leader(Some(node), &mut changes);
                self.last_leader_term = self.last_leader_term.max(server.term);
            }
            Action::BecameFollower { term, leader_id, .. } => {
                server.set_term(term.unwrap_or(server.term), &mut changes);
                server.set_role(Role::Follower, &mut changes);
                let leader = leader_id.and_then(|id| self.ids.get(&id)).copied();
                server.set_leader(leader, &mut changes);
            }
            Action::BecamePreCandidate { term, .. } => {
                server.set_term(*term, &mut changes);
                server.set_role(Role::PreCandidate, &mut changes);
            }
            Action::BecameCandidate { term, .. } => {
                server.set_term(*term, &mut changes);
                server.set_role(Role::Candidate, &mut changes);
            }
            Action::AppendEntriesRequestSent(request) if server.term <= request.term => {
                self.logs.learn(request);
                server.set_term(request.term, &mut changes);
                server.set_role(Role::Leader, &mut changes);
                server.match_leader(request.term, last_index(request), &self.logs, &mut changes);
                server.set_commit(request.leader_commit, &mut changes);
                self.last_leader_term = self.last_leader_term.max(request.term);
                self.place(request);
            }
            Action::AppendEntriesRequestRecvd(request) if server.term <= request.term => {
                self.logs.learn(request);
                server.received = Some(Received {
                    term: request.term,
                    leader: self.ids.get(&request.leader_id).copied(),
                    last_index: last_index(request),
                    leader_commit: request.leader_commit,
                });
            }
            Action::AppendEntriesResponseSent(response) => {
                server.on_response_sent(response, &self.logs, &mut changes);
            }
            Action::CommitAdvanced { index, .. } => {
                server.match_leader(server.term, *index, &self.logs, &mut changes);
                server.set_commit(*index, &mut changes);
            }
            Action::LogTruncated { first_index, .. } => {
                server.log.truncate(*first_index, &mut changes);
            }
            Action::SnapshotInstalled { index, .. } => {
                server.log.reset(*index, &mut changes);
                server.set_commit(*index, &mut changes);
            }
            _ => {}
        }
        changes
    }

    fn place(&mut self, request: &AppendRequest) {
        for entry in &request.entries {
            if let Some(operation) = entry.command.client_info.operation() {
                self.indexes.insert(operation, entry.index);
            }
        }
    }
}

fn last_index(request: &AppendRequest) -> u64 {
    request.entries.last().map_or(request.prev_log_index, |entry| entry.index)
}

impl Server {
    fn set_term(&mut self, term: u64, changes: &mut Vec<Change>) {
        if self.term != term {
            self.term = term;
            changes.push(Change::Term(term));
        }
    }

    fn set_role(&mut self, role: Role, changes: &mut Vec<Change>) {
        if role != Role::Follower {
            self.received = None;
        }
        if self.role.replace(role) != Some(role) {
            changes.push(Change::Role(role));
        }
    }

    fn set_leader(&mut self, leader: Option<NodeId>, changes: &mut Vec<Change>) {
        if self.leader != leader {
            self.leader = leader;
            changes.push(Change::Leader(leader));
        }
    }

    fn set_commit(&mut self, commit: u64, changes: &mut Vec<Change>) {
        if self.commit < commit {
            self.commit = commit;
            changes.push(Change::Commit(commit));
        }
    }

    /// Records that this log equals that of the leader of `term`, up to `index`.
    fn match_leader(&mut self, term: u64, index: u64, logs: &LeaderLogs, out: &mut Vec<Change>) {
        if let Some(last) = logs.position(term, index) {
            self.log.extend_to(last, logs, out);
        }
    }

    fn on_response_sent(
        &mut self,
        response: &AppendResponse,
        logs: &LeaderLogs,
        changes: &mut Vec<Change>,
    ) {
        // KVRaft (Go) reports no match index. It responds to each request before it reads the next.
        let (term, matched) = match (response.match_index, self.received) {
            (Some(index), _) => (response.term, index),
            (None, Some(received)) if response.success => (received.term, received.last_index),
            (None, _) => (response.term, 0),
        };
        if term < self.term {
            return;
        }
        self.set_term(term, changes);
        self.match_leader(term, matched, logs, changes);
        if let Some(received) = self.received.filter(|received| received.term == term) {
            self.set_role(Role::Follower, changes);
            self.set_leader(received.leader, changes);
            self.set_commit(received.leader_commit.min(matched), changes);
        }
    }
}
