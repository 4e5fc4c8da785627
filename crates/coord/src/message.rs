//! The messages between the coordinator, servers and clients: one JSON object per line.
//!
//! They are small and infrequent, so a text format that works with `nc` is enough.
//!
//! Invariant: lines are bounded in size, and decoding any line yields a message or an error.

#![expect(clippy::disallowed_types, reason = "`serde(flatten)` names floats; no message has one")]

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::ClusterIdentity;

/// The leader in a [`ToServer::LeaderLost`] if no leader has failed.
pub const NO_LEADER: u64 = 0;

/// The maximum size of a line, including its newline.
pub const LINE_SIZE_BYTES_MAX: usize = 64 << 10;

/// A message from a server or a client to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ToCoordinator {
    /// A server's first message on a connection.
    Join(Hello),
    /// A server's heartbeat.
    Report(Report),
    /// A server's answer to [`ToServer::GetLogState`].
    LogState(Report),
    /// A client's only message. Requests the current leader and every later leader change.
    GetLeader {
        /// The client's name.
        client: String,
        /// Whether the client understands [`ToClient::Waiting`].
        #[serde(default, rename = "wants-progress", skip_serializing_if = "std::ops::Not::not")]
        wants_progress: bool,
    },
}

/// A server's identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Hello {
    /// Its display name; may be empty.
    pub name: String,
    /// `host:port` where its peers reach it.
    pub peer: String,
    /// `host:port` where clients reach it.
    pub client: String,
    /// The server's member id if it has data, or else the id that it requests.
    pub member: Option<u64>,
    /// The id of the server's cluster, if the server already has data.
    pub cluster: Option<u64>,
    /// The interval between the server's status reports, in milliseconds; 0 if unspecified.
    #[serde(default)]
    pub report_interval_ms: u64,
    /// The server's `leader-priority`, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader_priority: Option<u8>,
    /// Whether the server leaves the choice of a leader to the coordinator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub defers_to_coordinator: bool,
    /// Whether the server understands [`ToServer::Waiting`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_progress: bool,
}

/// A server's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Report {
    /// Its term.
    pub term: u64,
    /// Whether the server is the leader.
    pub leads: bool,
    /// The id of the leader that the server knows, if any.
    pub leader: Option<u64>,
    /// The position of the server's last log entry.
    pub last: LogEnd,
    /// The ids of the voters according to the server's log; empty if unspecified.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<u64>,
    /// The identity of the cluster, which the leader reports for the coordinator's clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<ClusterIdentity>,
}

/// The position of a log's last entry. A greater position means a more up-to-date log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct LogEnd {
    /// The term of the log's last entry.
    pub term: u64,
    /// The index of the log's last entry.
    pub index: u64,
}

/// A message from the coordinator to a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ToServer {
    /// All servers have connected, and form this cluster.
    Welcome(Membership),
    /// Accepts a server that already has a data directory. It should start sending status reports.
    Joined {},
    /// The server is rejected, for this reason.
    Refused(String),
    /// Names the servers that have yet to join, as in "servers 4 and 5".
    Waiting(String),
    /// Requests the server's last log position, because there is no live leader.
    GetLogState {},
    /// A hint that the server should campaign. It does so once it has no live leader itself.
    LeaderLost {
        /// The dead leader, or [`NO_LEADER`].
        leader: u64,
    },
}

/// The initial members of a cluster, and the receiver's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Membership {
    /// The receiver's id.
    pub member: u64,
    /// The cluster's random token. The cluster id is derived from the token and the members.
    pub token: String,
    /// All members, in order of id.
    pub members: Vec<MemberEntry>,
}

/// A member's id, name and addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct MemberEntry {
    /// Its id.
    pub id: u64,
    /// Its name; may be empty.
    pub name: String,
    /// `host:port` where its peers reach it.
    pub peer: String,
    /// `host:port` where clients reach it.
    pub client: String,
}

/// A message from the coordinator to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ToClient {
    /// Announces the current leader.
    Leader {
        /// The leader and the endpoints.
        #[serde(flatten)]
        info: LeaderInfo,
        /// The cluster to which the endpoints must lead. Older servers report none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        identity: Option<ClusterIdentity>,
    },
    /// The client is rejected, for this reason.
    Refused(String),
    /// Names what the cluster lacks, as in "servers 4 and 5" or "a leader".
    Waiting(String),
}

/// The current leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct LeaderInfo {
    /// Its id.
    pub server: u64,
    /// `host:port` where it serves clients.
    pub client: String,
    /// The client addresses of all joined servers, the leader first.
    pub endpoints: Vec<String>,
    /// Whether the expected number of servers has joined.
    #[serde(default)]
    pub all_joined: bool,
}

/// Encodes a message as a line, including the newline.
///
/// # Panics
/// Never: messages are plain data.
#[must_use]
pub fn encode(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("a message is plain data") + "\n"
}

/// Decodes a line.
///
/// # Errors
/// A description of the problem and its position.
pub fn decode<T: DeserializeOwned>(line: &str) -> Result<T, String> {
    if line.len() > LINE_SIZE_BYTES_MAX {
        return Err(format!("a line may have at most {LINE_SIZE_BYTES_MAX} bytes"));
    }
    serde_json::from_str(line).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
