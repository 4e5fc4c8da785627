//! The coordinator's console output and trace records.

use std::sync::Arc;

use kvraft_coord::{Event, MemberEntry};
use kvraft_trace::action::{Action, format_view};

use crate::observe::tracer::Tracer;

/// A tracer whose methods do nothing if tracing is disabled.
pub(super) struct OptionalTracer(pub(super) Option<Arc<Tracer>>);

impl OptionalTracer {
    pub(super) fn record(&self, action: &Action) {
        if let Some(tracer) = &self.0 {
            tracer.outbox.record(tracer.own_trace, action);
        }
    }

    /// Returns a base64 trace token for an outgoing message.
    pub(super) fn token(&self) -> Option<String> {
        self.0.as_ref().and_then(|tracer| tracer.outbox.token(tracer.own_trace))
    }

    /// Records the trace token of an incoming message.
    pub(super) fn receive(&self, token: Option<&str>) {
        if let Some(tracer) = &self.0 {
            tracer.outbox.receive(token);
        }
    }
}

/// The line that the coordinator prints for an event, if any.
pub(super) fn console_line(event: &Event) -> Option<String> {
    Some(match event {
        Event::ServerWaiting(id) | Event::ServerJoining(id) => {
            format!("Received join request of server {id}")
        }
        Event::ServerJoined(id) => format!("Server {id} joined"),
        Event::Waiting(awaited) => format!("waiting for {awaited}"),
        Event::Nominated(id) => format!("No leader: choosing server {id}"),
        Event::AllServersJoined => "Join process completed".to_owned(),
        Event::ServerFailed(id) => format!("server failure detected: {id}"),
        Event::ServerRecovered(id) => {
            format!("Server {id} that was initially unreachable is now responding!!")
        }
        Event::ClusterView(view) => {
            let ids: String = view.iter().map(|id| format!("{id}, ")).collect();
            format!("ServerClusterView: {ids}").trim_end().to_owned()
        }
        Event::NewLeader(id) => format!("New leader: {id}"),
        Event::Hinted { server, failed, .. } => {
            format!("Leader {failed} failed: notifying server {server}")
        }
        Event::QuorumUnavailable => "quorum unavailable".to_owned(),
        Event::Refused(why) => why.clone(),
        Event::LogStateAsked(_) | Event::LeaderAsked(_) | Event::LeaderTold { .. } => return None,
    })
}

/// The action that the coordinator records in the trace for an event, if any.
pub(super) fn trace_action(event: &Event) -> Option<Action> {
    Some(match event {
        Event::ServerJoining(id) => Action::ServerJoiningRecvd { server_id: *id },
        Event::ServerJoined(id) => Action::ServerJoinedRecvd { server_id: *id },
        Event::AllServersJoined => Action::AllServersJoined {},
        Event::ServerFailed(id) => Action::ServerFail { server_id: *id },
        Event::ClusterView(ids) => {
            Action::NewClusterView { view: format_view(ids.iter().copied()) }
        }
        Event::NewLeader(id) => Action::LeaderReconfigDone { server_id: *id },
        // Leave the `token` field empty, as in append requests: the trace token is created only
        // after the action is recorded.
        Event::LogStateAsked(id) => {
            Action::ServerLogStateRequest { server_id: *id, token: Some(String::new()) }
        }
        Event::Hinted { server, failed, term, peers } => Action::LeaderFailOver {
            server_id: *server,
            failed_leader_id: *failed,
            peers: peers.iter().map(peer).collect(),
            // The term of the election that follows.
            term: term.saturating_add(1),
            token: Some(String::new()),
        },
        Event::QuorumUnavailable => {
            Action::LeaderSelectionFailed { msg: "quorum unavailable".to_owned() }
        }
        Event::LeaderAsked(client) => Action::LeaderReqRecvd { client_id: client.clone() },
        Event::LeaderTold { client, server } => {
            Action::LeaderRes { client_id: client.clone(), server_id: *server }
        }
        Event::ServerWaiting(_)
        | Event::Waiting(_)
        | Event::Nominated(_)
        | Event::ServerRecovered(_)
        | Event::Refused(_) => return None,
    })
}

/// Describes a server with the field names that the Go implementation of KVRaft uses.
fn peer(entry: &MemberEntry) -> serde_json::Value {
    serde_json::json!({
        "ServerId": entry.id,
        "ServerListenAddr": entry.peer,
        "ClientListenAddr": entry.client,
    })
}
