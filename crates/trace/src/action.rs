//! The actions that trace records describe: those of KVRaft (Go), under their original names, and
//! those added by this implementation.
//!
//! An action's name is its variant name, and its body is a JSON object of the variant's fields in
//! declaration order. Tools written for KVRaft (Go) traces can thus read ours. New fields come last
//! and are omitted if unknown, so older bodies still parse.
//!
//! These quirks of KVRaft (Go) are preserved: `Token` is `""` in a sent request (which is recorded
//! before its token exists), `null` in a sent response, and base64 elsewhere. A cluster view is
//! base64, with one byte per server.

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
    Put { client_id: String, op_id: u64, key: String, value: String },
    /// A client received the result of a put.
    PutResultRecvd {
        op_id: u64,
        key: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        client_id: Option<String>,
    },
    /// A client starts a get.
    Get { client_id: String, op_id: u64, key: String },
    /// A client received the result of a get.
    GetResultRecvd {
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        client_id: Option<String>,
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
    /// The coordinator's new list of live servers, as base64 with one byte per server.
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
    PutRecvd { client_id: String, op_id: u64, key: String, value: String },
    /// A put was committed and applied.
    PutCommitted {
        client_id: String,
        op_id: u64,
        key: String,
        value: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<i64>,
    },
    /// A server received a client's get.
    GetRecvd { client_id: String, op_id: u64, key: String },
    /// A get was served.
    GetCommitted { client_id: String, op_id: u64, key: String, value: String },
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
    /// 0: no-op, 1: put, 2: get. This implementation adds 3: delete, 4: other command, 5:
    /// configuration.
    pub kind: u64,
    /// The key.
    pub key: String,
    /// The value.
    pub val: String,
    /// The client operation that issued the command.
    pub client_info: ClientInfo,
}

/// Identifies a client operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClientInfo {
    /// The client id; empty if there is no client.
    pub client_id: String,
    /// The operation's sequence number.
    pub op_id: u64,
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
    /// Returns the name and body in log format.
    #[must_use]
    pub(crate) fn to_parts(&self) -> (String, String) {
        // A variant is written as {"Name":body}.
        let text = serde_json::to_string(self).expect("an action is plain data");
        let (tag, body) = text[2..text.len() - 1].split_once("\":").expect("a variant has a name");
        (tag.to_owned(), body.to_owned())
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
    Ok(Option::<Vec<Entry>>::deserialize(from)?.unwrap_or_default())
}

#[cfg(test)]
mod tests;
