//! Formats membership responses like etcdctl.

use anyhow::Result;
use kvraft_client::proto::etcdserverpb::{Member, ResponseHeader};

use crate::{
    common::{
        json::{Json, header, list, object, optional, plain},
        tables::table,
    },
    output::{WriteOut, json_line},
};

/// The response to a membership command.
#[derive(Clone, Debug)]
pub(crate) enum MemberReply {
    /// The member list.
    List { header: Option<ResponseHeader>, members: Vec<Member> },
    /// An added member, and the commands that start it and remove it again.
    Added {
        header: Option<ResponseHeader>,
        member: Member,
        members: Vec<Member>,
        start: String,
        undo: String,
    },
    /// A membership change other than an addition. `what` is the phrase before "cluster", such as
    /// "removed from".
    Changed { what: &'static str, id: u64, header: Option<ResponseHeader>, members: Vec<Member> },
    /// The old and the new leader.
    LeaderMoved { header: Option<ResponseHeader>, from: u64, to: u64 },
}

/// Printed below the start command that `member add` suggests. That command may lack settings,
/// because a client cannot read the other servers' configuration.
const SETTINGS_NOTE: &str = "\
and with any settings in which the other servers differ from the defaults, especially
heartbeat-interval, election-timeout and, with lease-reads, clock-drift-max
";

impl MemberReply {
    /// Renders the reply, with a trailing newline.
    pub(crate) fn render(&self, write_out: WriteOut) -> Result<Vec<u8>> {
        match write_out {
            WriteOut::Simple => Ok(self.simple().into_bytes()),
            WriteOut::Json => self.json(),
        }
    }

    fn simple(&self) -> String {
        let cluster =
            |header: &Option<ResponseHeader>| header.as_ref().map_or(0, |header| header.cluster_id);
        match self {
            Self::List { members, .. } => members.iter().map(line).collect(),
            Self::Added { header, member, start, undo, .. } => format!(
                "Member {id:x} added to cluster {:x}\n\nstart it with\n  {start}\n{SETTINGS_NOTE}\n\
                 It has no name until it starts. To undo this, run `{undo}`.\n",
                cluster(header),
                id = member.id
            ),
            Self::Changed { what, id, header, .. } => {
                format!("Member {id:x} {what} cluster {:x}\n", cluster(header))
            }
            Self::LeaderMoved { from, to, .. } if from == to => {
                format!("Member {to:x} is already the leader\n")
            }
            Self::LeaderMoved { from, to, .. } => {
                format!("Leadership transferred from {from:x} to {to:x}\n")
            }
        }
    }

    fn json(&self) -> Result<Vec<u8>> {
        let (of, member, members): (_, _, &[Member]) = match self {
            Self::List { header, members } | Self::Changed { header, members, .. } => {
                (header, None, members)
            }
            Self::Added { header, member, members, .. } => (header, Some(member), members),
            Self::LeaderMoved { header, .. } => (header, None, &[]),
        };
        json_line(&object([
            ("header", header(*of)),
            ("member", optional(member, member_json)),
            ("members", list(members, member_json)),
        ]))
    }
}

/// Formats the members as a human-readable table.
pub(super) fn list_table(members: &[Member]) -> String {
    let row = |member: &Member| {
        let is_started = !member.name.is_empty();
        [
            format!("{:x}", member.id),
            if is_started { "started" } else { "not started" }.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(", "),
            member.client_ur_ls.join(", "),
            if member.is_learner { "learner" } else { "voter" }.to_owned(),
        ]
    };
    table(["id", "status", "name", "peers", "clients", "role"], members.iter().map(row))
}

/// Formats one line of the member list, such as `8e9e05c52164694d, started, a,
/// http://127.0.0.1:2380, http://127.0.0.1:2379, false`.
fn line(member: &Member) -> String {
    let started = if member.name.is_empty() { "unstarted" } else { "started" };
    format!(
        "{:x}, {started}, {}, {}, {}, {}\n",
        member.id,
        member.name,
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner
    )
}

fn member_json(member: &Member) -> Json {
    object([
        ("ID", plain(member.id)),
        ("name", plain(member.name.as_str())),
        ("peerURLs", plain(member.peer_ur_ls.as_slice())),
        ("clientURLs", plain(member.client_ur_ls.as_slice())),
        ("isLearner", plain(member.is_learner)),
    ])
}
