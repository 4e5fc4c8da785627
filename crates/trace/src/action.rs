//! The actions that trace records describe: those of KVRaft (Go), under their original names, and
//! those added by this implementation.
//!
//! An action's name is its variant name, and its body is a JSON object of the variant's fields in
//! declaration order. New fields come last and are omitted if unknown, so older bodies still parse.
//!
//! These quirks of KVRaft (Go) are preserved: `Token` is `""` in a sent request (which is recorded
//! before its token exists), `null` in a sent response, and base64 elsewhere.
//!
//! `ClientId` is a client's name, or empty if the server does not know it. `Session` and `OpId`
//! identify an operation, because a client's sequence numbers restart with each session. Session 0
//! means that the request has no session.
//!
//! Traces of KVRaft (Go) and of release 0.3.1 differ in three ways, and are still read: they have
//! no `Session`, so `ClientId` takes its place; an entry's kind is a number; and a cluster view is
//! base64, with one byte per server.

use std::sync::Arc;

use base64::Engine as _;
use serde::{Deserialize, Serialize};

/// An action of a node. Field names match the JSON body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
#[expect(missing_docs, reason = "the trace format's documentation describes the fields")]
pub enum Action {
    // Actions of the tracing library.
    /// A trace begins.
    CreateTrace {},
    /// A token was generated for an outgoing message.
    GenerateTokenTrace { token: String },
    /// A token was received with a message.
    ReceiveTokenTrace { token: String },

    // Actions of the client library.
    /// A client starts.
    KvslibStart { client_id: String },
    /// A client stops.
    KvslibStop { client_id: String },
    /// A client requests the current leader.
    LeaderReq { client_id: String },
    /// A client received the response to its leader request.
    LeaderResRecvd { client_id: String, server_id: u64 },
    /// A client was notified of a new leader.
    LeaderNodeUpdateRecvd { client_id: String, server_id: u64 },
    /// A client starts a put. Retries are not recorded.
    Put {
        client_id: String,
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A client received the result of a put.
    PutResultRecvd {
        op_id: u64,
        key: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        client_id: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A client starts a get.
    Get {
        client_id: String,
        op_id: u64,
        key: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A client received the result of a get.
    GetResultRecvd {
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        client_id: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },

    // Actions of the coordinator.
    /// The coordinator starts.
    CoordStart {},
    /// The coordinator received a server's request to join.
    ServerJoiningRecvd { server_id: u64 },
    /// The coordinator was notified that a server has joined.
    ServerJoinedRecvd { server_id: u64 },
    /// All servers have joined.
    AllServersJoined {},
    /// The coordinator received a leader request.
    LeaderReqRecvd { client_id: String },
    /// The coordinator responds to a leader request.
    LeaderRes { client_id: String, server_id: u64 },
    /// A server has failed.
    ServerFail { server_id: u64 },
    /// The coordinator's new list of live servers, such as `2, 3, 4`.
    NewClusterView { view: String },
    /// The coordinator requests the last position of a server's log.
    ServerLogStateRequest { server_id: u64, token: Option<String> },
    /// The coordinator appoints a new leader. `Peers` is kept as it appears in the log.
    LeaderFailOver {
        server_id: u64,
        failed_leader_id: u64,
        peers: serde_json::Value,
        term: u64,
        token: Option<String>,
    },
    /// The new leader has taken over.
    LeaderReconfigDone { server_id: u64 },
    /// No server can become leader.
    LeaderSelectionFailed { msg: String },

    // Actions of a server.
    /// A server starts.
    ServerStart {
        server_id: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cluster_id: Option<u64>,
    },
    /// A server asks to join.
    ServerJoining { server_id: u64 },
    /// A server has joined.
    ServerJoined { server_id: u64 },
    /// A server became leader.
    BecameLeader {
        server_id: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        term: Option<u64>,
    },
    /// A server became a follower.
    BecameFollower {
        server_id: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        term: Option<u64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        leader_id: Option<u64>,
    },
    /// A server was notified of a leader's failure.
    ServerFailRecvd { failed_server_id: u64 },
    /// A server has finished handling a leader's failure.
    ServerFailHandled { failed_server_id: u64 },
    /// A new leader appends its initial no-op entry.
    NoOpRequest {},
    /// A server received a client's put.
    PutRecvd {
        client_id: String,
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A put was committed and applied.
    PutCommitted {
        client_id: String,
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<i64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A server received a client's get.
    GetRecvd {
        client_id: String,
        op_id: u64,
        key: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A get was served.
    GetCommitted {
        client_id: String,
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        session: Option<u64>,
    },
    /// A leader sent an `AppendEntries` request, possibly without entries.
    AppendEntriesRequestSent(AppendRequest),
    /// A follower received an `AppendEntries` request.
    AppendEntriesRequestRecvd(AppendRequest),
    /// A follower sent an `AppendEntries` response.
    AppendEntriesResponseSent(AppendResponse),
    /// A leader received an `AppendEntries` response.
    AppendEntriesResponseRecvd(AppendResponse),
    /// A leader repairs a follower's log.
    ForceFollowerLog { server_index: u64, next_index: u64, match_index: u64 },
    /// A server reports the term and index of its last log entry.
    ServerLogState { server_id: u64, term: u64, log_idx: u64, token: Option<String> },

    // Actions added by this implementation.
    /// A server starts a pre-vote.
    BecamePreCandidate { server_id: u64, term: u64 },
    /// A server campaigns.
    BecameCandidate { server_id: u64, term: u64 },
    /// A leader lost contact with a majority.
    QuorumLost { server_id: u64, term: u64 },
    /// A candidate sent a vote or pre-vote request.
    VoteRequestSent(VoteRequest),
    /// A voter received a vote request.
    VoteRequestRecvd(VoteRequest),
    /// A voter sent a vote response.
    VoteResponseSent(VoteResponse),
    /// A candidate received a vote response.
    VoteResponseRecvd(VoteResponse),
    /// A leader starts to transfer leadership.
    TimeoutNowSent { server_id: u64, to: u64, term: u64 },
    /// A successor was asked to take over leadership.
    TimeoutNowRecvd { server_id: u64, from: u64, term: u64 },
    /// A server forwarded a client's request to the leader.
    ForwardSent { server_id: u64, to: u64 },
    /// A server received a forwarded request.
    ForwardRecvd { server_id: u64, from: u64 },
    /// A server's commit index advanced.
    CommitAdvanced { server_id: u64, index: u64 },
    /// A server's log was truncated, starting at `first_index`.
    LogTruncated { server_id: u64, first_index: u64 },
    /// A new membership configuration took effect.
    MembersChanged { server_id: u64, index: u64, members: Vec<u64> },
    /// A snapshot has replaced a server's state.
    SnapshotInstalled { server_id: u64, index: u64, term: u64 },
    /// `count` records were dropped here, because the tracing server did not accept them in time.
    RecordsLost { count: u64 },
    /// Up to here, some of the node's records or causal links are not in this trace.
    TraceIncomplete {},
}

/// The tag of [`Action::TraceIncomplete`].
pub(crate) const INCOMPLETE_TAG: &str = "TraceIncomplete";

/// An `AppendEntries` request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AppendRequest {
    /// The leader's term.
    pub term: u64,
    /// The leader.
    pub leader_id: u64,
    /// The index that precedes the entries.
    pub prev_log_index: u64,
    /// The term at `prev_log_index`.
    pub prev_log_term: u64,
    /// The entries. Go writes an empty list as `null`.
    #[serde(default, deserialize_with = "null_is_empty")]
    pub entries: Vec<Entry>,
    /// The leader's commit index.
    pub leader_commit: u64,
    /// The trace token; see the module documentation.
    #[serde(default)]
    pub token: Option<String>,
    /// The receiver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
}

/// One entry of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Entry {
    /// The entry's term.
    pub term: u64,
    /// The entry's command.
    pub command: Command,
    /// The entry's index.
    pub index: u64,
}

/// The command in a log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Command {
    /// The kind of command.
    pub kind: Kind,
    /// The key of a put, get or deletion.
    pub key: String,
    /// The value of a put, or else the description of the command if its kind and key omit
    /// something.
    pub val: String,
    /// The client operation that issued the command.
    #[serde(default, skip_serializing_if = "ClientInfo::is_empty")]
    pub client_info: ClientInfo,
}

/// The kind of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Kind {
    /// `No-Op`, `Put`, `Get`, `Delete`, `Members`, or the name of another request, such as `Txn`.
    Name(String),
    /// The form in older traces.
    Number(u64),
}

impl Default for Kind {
    fn default() -> Self {
        Self::from("No-Op")
    }
}

impl From<&str> for Kind {
    fn from(name: &str) -> Self {
        Self::Name(name.to_owned())
    }
}

impl Kind {
    fn name(&self) -> &str {
        match self {
            Self::Name(name) => name,
            Self::Number(0) => "No-Op",
            Self::Number(1) => "Put",
            Self::Number(2) => "Get",
            Self::Number(3) => "Delete",
            Self::Number(5) => "Members",
            Self::Number(_) => "Command",
        }
    }
}

impl Command {
    /// Creates a command without a key from a description that starts with its name, such as
    /// `Compact(7)`.
    #[must_use]
    pub fn described(description: String) -> Self {
        let name = description.split(['(', ' ']).next().unwrap_or_default();
        Self { kind: name.into(), val: description, ..Self::default() }
    }

    /// Formats the command as `kvraft log` does, without its session: `Put(k,v)`.
    pub(crate) fn text(&self) -> String {
        let Self { kind, key, val, client_info } = self;
        match kind.name() {
            "Put" => format!("Put({key},{val})"),
            _ if !val.is_empty() => {
                let operation = client_info.operation();
                let suffix =
                    operation.map(|it| format!(" session={} op={}", it.session, it.number));
                val.strip_suffix(&suffix.unwrap_or_default()).unwrap_or(val).to_owned()
            }
            name @ ("Get" | "Delete") => format!("{name}({key})"),
            name => name.to_owned(),
        }
    }
}

/// Identifies a client operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientInfo {
    /// Set only in older traces, because a log entry does not contain its client's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub client_id: String,
    /// The operation's sequence number.
    pub op_id: u64,
    /// The client's session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
}

impl ClientInfo {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn operation(&self) -> Option<OperationId> {
        OperationId::new(&self.client_id, self.session, self.op_id)
    }
}

/// Identifies an operation in the records of all nodes, even if only some have the older format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OperationId {
    pub(crate) session: String,
    pub(crate) number: u64,
}

impl OperationId {
    /// Returns `None` for a request without a session.
    fn new(client_id: &str, session: Option<u64>, number: u64) -> Option<Self> {
        let session = match session {
            Some(0) => return None,
            Some(session) => session.to_string(),
            None if client_id.is_empty() => return None,
            None => client_id.to_owned(),
        };
        Some(Self { session, number })
    }
}

/// Formats a cluster view: `2, 3, 4`.
#[must_use]
pub fn format_view(ids: impl IntoIterator<Item = u64>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}

/// Converts the cluster view of an older trace to the current form. Any other view stays.
pub(crate) fn readable_view(view: &str) -> String {
    match base64::engine::general_purpose::STANDARD.decode(view) {
        Ok(ids) if view.parse::<u64>().is_err() => format_view(ids.into_iter().map(u64::from)),
        _ => view.to_owned(),
    }
}

/// An `AppendEntries` response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AppendResponse {
    /// The follower's term.
    pub term: u64,
    /// Whether the follower's log matches the request's previous entry.
    pub success: bool,
    /// The trace token; see the module documentation.
    #[serde(default)]
    pub token: Option<String>,
    /// The highest index that matches and is durable, if reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub match_index: Option<u64>,
    /// The follower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follower_id: Option<u64>,
}

/// A vote request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VoteRequest {
    /// The term of the campaign.
    pub term: u64,
    /// The candidate.
    pub candidate_id: u64,
    /// The candidate's last log index.
    pub last_log_index: u64,
    /// The term at `last_log_index`.
    pub last_log_term: u64,
    /// Whether this is a pre-vote.
    pub pre_vote: bool,
    /// The receiver.
    pub to: u64,
}

/// A vote response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VoteResponse {
    /// The term of the campaign.
    pub term: u64,
    /// The voter.
    pub voter_id: u64,
    /// Whether the vote is granted.
    pub granted: bool,
    /// Whether this is a pre-vote.
    pub pre_vote: bool,
}

impl Action {
    /// The operation that this action starts, commits or completes, if the record identifies it.
    pub(crate) fn operation(&self) -> Option<OperationId> {
        match self {
            Self::Put { client_id, session, op_id, .. }
            | Self::Get { client_id, session, op_id, .. }
            | Self::PutCommitted { client_id, session, op_id, .. }
            | Self::GetCommitted { client_id, session, op_id, .. }
            | Self::PutResultRecvd { client_id: Some(client_id), session, op_id, .. }
            | Self::GetResultRecvd { client_id: Some(client_id), session, op_id, .. } => {
                OperationId::new(client_id, *session, *op_id)
            }
            _ => None,
        }
    }

    /// Returns the name and body in log format.
    #[must_use]
    pub(crate) fn to_parts(&self) -> (Arc<str>, Box<str>) {
        // A variant is written as {"Name":body}.
        let text = serde_json::to_string(self).expect("an action is plain data");
        let (tag, body) = text[2..text.len() - 1].split_once('"').expect("a variant has a name");
        (tag.into(), body[1..].into())
    }

    /// Parses a name and body from a log. Returns `None` if the name is unknown or the body does
    /// not match it.
    #[must_use]
    pub(crate) fn from_parts(tag: &str, body: &str) -> Option<Self> {
        if tag.is_empty() || !tag.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return None;
        }
        serde_json::from_str(&format!("{{\"{tag}\":{body}}}")).ok()
    }
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<Entry>, D::Error> {
    let mut entries = Option::<Vec<Entry>>::deserialize(from)?.unwrap_or_default();
    // The rules keep every request in memory, and most have only one entry.
    entries.shrink_to_fit();
    Ok(entries)
}

#[cfg(test)]
mod tests;
