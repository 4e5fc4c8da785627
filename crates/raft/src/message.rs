//! The messages between Raft servers.
//!
//! Every message has a common header, because sender and term are checked before the body (Raft
//! §5.1).
//!
//! Invariants:
//! - decoding never panics, and allocates no more than the input's size;
//! - [`Message::term`] is always the sender's own term.
//!
//! Layout: `u64` from, `u64` to, `u64` term, `u8` kind, then the body's fields in declared order,
//! little-endian. A position is term then index, and an option is a byte 0 or 1 and the value.

use bytes::Bytes;
use kvraft_base::{DecodeError, Entry, Index, MemberId, Position, Reader, Term, Writer};
use serde::{Deserialize, Serialize};

/// One message between two servers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Message {
    /// Sender.
    pub from: MemberId,
    /// Receiver.
    pub to: MemberId,
    /// The sender's term when it created the message.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body {
    /// Asks whether the receiver would grant its vote. Changes no state (Ongaro 2014, §9.6).
    PreVoteRequest {
        /// The term in which the sender would campaign: its own plus one.
        campaign: Term,
        /// End of the sender's log.
        last: Position,
    },
    /// Answer to a [`Body::PreVoteRequest`].
    PreVoteAnswer {
        /// The `campaign` field of the request: the term in which the requester would campaign.
        campaign: Term,
        /// Whether the sender would vote.
        granted: bool,
    },
    /// Requests a vote in the message's term.
    VoteRequest {
        /// End of the candidate's log.
        last: Position,
        /// Whether this is a leadership transfer, in which a voter with a live leader still votes.
        transfer: bool,
    },
    /// Answer to a [`Body::VoteRequest`] in the message's term.
    VoteAnswer {
        /// Whether the sender voted for the receiver in this term.
        granted: bool,
    },
    /// Entries to append after `prev`. A probe, which only checks that the logs match, may have
    /// none.
    Append {
        /// The entry that precedes `entries`. The receiver rejects the Append unless its log
        /// contains this position.
        prev: Position,
        /// The leader's commit index.
        commit: Index,
        /// Contiguous entries, starting directly after `prev`.
        entries: Vec<Entry>,
    },
    /// Answer to an [`Body::Append`].
    AppendAnswer {
        /// Whether the follower accepted the entries.
        outcome: AppendOutcome,
    },
    /// Asserts leadership. Linearizable reads wait until a majority has acknowledged a round of
    /// heartbeats.
    Heartbeat {
        /// The number of this heartbeat round, unique within the term.
        round: u64,
        /// The leader's commit index, capped at the receiver's match index.
        commit: Index,
    },
    /// Response to a [`Body::Heartbeat`]. It acknowledges only entries that are already durable, so
    /// it is sent without waiting for the disk.
    ///
    /// A follower that has lost entries sends a second one, in which `last` is the index that its
    /// log must regain. Its `round` is 0, so no leader uses it to confirm reads or detect losses.
    HeartbeatAnswer {
        /// The round of the heartbeat.
        round: u64,
        /// The highest index up to which the sender knows that its log matches the leader's. These
        /// entries may not be durable yet.
        received: Index,
        /// End of the sender's log.
        last: Index,
        /// Highest position that matches this leader's log and is durable at the sender; 0 if none
        /// is known.
        matched: Position,
    },
    /// Announces a new commit index when no Append is due. It has no response.
    CommitNotice {
        /// The leader's commit index, capped at the receiver's match index.
        commit: Index,
    },
    /// Requests a snapshot, because the sender lost its applied state and has compacted the entries
    /// needed to rebuild it. The sender still appends and votes. Sent with every heartbeat
    /// response.
    SnapshotWanted,
    /// A follower's request for a read index.
    ReadRequest {
        /// Identifies the request. The sender never reuses it.
        context: u64,
    },
    /// Answer to a [`Body::ReadRequest`].
    ReadAnswer {
        /// The `context` (request id) of the [`Body::ReadRequest`].
        context: u64,
        /// The read index; `None` when the sender does not lead.
        index: Option<Index>,
    },
    /// Asks the receiver to campaign immediately, for a leadership transfer. It has no response.
    TimeoutNow,
    /// Asserts leadership like a heartbeat. Never sent: the receiver of a snapshot chunk creates it
    /// from that chunk.
    SnapshotNotice {
        /// The last entry in the snapshot.
        position: Position,
    },
}

/// The result of an Append.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The follower's log matches the leader's, and is durable, up to `matched`.
    Accepted {
        /// Greatest position that is known to match.
        matched: Position,
    },
    /// The log does not contain `rejected`.
    Conflict {
        /// The `prev` of the Append.
        rejected: Position,
        /// The sender's last position before `rejected` whose term is at most that of `rejected`.
        /// The logs cannot match after it, so the leader can skip back to it.
        hint: Position,
        /// The sender's commit index: every leader's log matches up to there.
        commit: Index,
        /// End of the sender's log.
        last: Index,
    },
}

impl Message {
    /// Appends the encoding.
    pub fn encode(&self, writer: &mut Writer) {
        writer.u64(self.from.0).u64(self.to.0).u64(self.term.0);
        self.body.encode(writer);
    }

    /// Replaces the command payloads in this message with others of the same length.
    pub fn replace_commands(&mut self, replace: &mut dyn FnMut(&Bytes) -> Bytes) {
        if let Body::Append { entries, .. } = &mut self.body {
            entries.iter_mut().for_each(|entry| entry.replace_command(replace));
        }
    }

    /// Reads one message.
    ///
    /// # Errors
    /// Any [`DecodeError`], including a checksum mismatch in an entry.
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            from: MemberId(reader.u64("message sender")?),
            to: MemberId(reader.u64("message receiver")?),
            term: Term(reader.u64("message term")?),
            body: Body::decode(reader)?,
        })
    }
}

impl Body {
    /// The entries in this message. A new kind with entries must also be handled in
    /// [`Message::replace_commands`].
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        match self {
            Self::Append { entries, .. } => entries,
            Self::PreVoteRequest { .. }
            | Self::PreVoteAnswer { .. }
            | Self::VoteRequest { .. }
            | Self::VoteAnswer { .. }
            | Self::AppendAnswer { .. }
            | Self::Heartbeat { .. }
            | Self::HeartbeatAnswer { .. }
            | Self::SnapshotWanted
            | Self::CommitNotice { .. }
            | Self::ReadRequest { .. }
            | Self::ReadAnswer { .. }
            | Self::TimeoutNow
            | Self::SnapshotNotice { .. } => &[],
        }
    }

    /// The message's name, as in scripts and traces.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::PreVoteRequest { .. } => "PreVoteRequest",
            Self::PreVoteAnswer { .. } => "PreVoteAnswer",
            Self::VoteRequest { .. } => "VoteRequest",
            Self::VoteAnswer { .. } => "VoteAnswer",
            Self::Append { .. } => "Append",
            Self::AppendAnswer { .. } => "AppendAnswer",
            Self::Heartbeat { .. } => "Heartbeat",
            Self::HeartbeatAnswer { .. } => "HeartbeatAnswer",
            Self::CommitNotice { .. } => "CommitNotice",
            Self::SnapshotWanted => "SnapshotWanted",
            Self::ReadRequest { .. } => "ReadRequest",
            Self::ReadAnswer { .. } => "ReadAnswer",
            Self::SnapshotNotice { .. } => "SnapshotNotice",
            Self::TimeoutNow => "TimeoutNow",
        }
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::PreVoteRequest { campaign, last } => {
                last.encode(writer.u8(1).u64(campaign.0));
            }
            Self::PreVoteAnswer { campaign, granted } => {
                writer.u8(2).u64(campaign.0).bool(*granted);
            }
            Self::VoteRequest { last, transfer } => {
                last.encode(writer.u8(3).bool(*transfer));
            }
            Self::VoteAnswer { granted } => {
                writer.u8(4).bool(*granted);
            }
            Self::Append { prev, commit, entries } => {
                prev.encode(writer.u8(5));
                writer.u64(commit.0).count(entries.len());
                entries.iter().for_each(|entry| entry.encode(writer));
            }
            Self::AppendAnswer { outcome } => outcome.encode(writer.u8(6)),
            Self::Heartbeat { round, commit } => {
                writer.u8(7).u64(*round).u64(commit.0);
            }
            Self::HeartbeatAnswer { round, received, last, matched } => {
                writer.u8(8).u64(*round).u64(received.0).u64(last.0);
                matched.encode(writer);
            }
            Self::CommitNotice { commit } => {
                writer.u8(9).u64(commit.0);
            }
            Self::SnapshotWanted => {
                writer.u8(14);
            }
            Self::ReadRequest { context } => {
                writer.u8(10).u64(*context);
            }
            Self::ReadAnswer { context, index } => {
                writer.u8(11).u64(*context).bool(index.is_some());
                if let Some(index) = index {
                    writer.u64(index.0);
                }
            }
            Self::SnapshotNotice { position } => position.encode(writer.u8(12)),
            Self::TimeoutNow => {
                writer.u8(13);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("message kind")? {
            1 => Self::PreVoteRequest {
                campaign: Term(reader.u64("campaign term")?),
                last: Position::decode(reader)?,
            },
            2 => Self::PreVoteAnswer {
                campaign: Term(reader.u64("campaign term")?),
                granted: reader.bool("granted")?,
            },
            3 => {
                let transfer = reader.bool("transfer")?;
                Self::VoteRequest { transfer, last: Position::decode(reader)? }
            }
            4 => Self::VoteAnswer { granted: reader.bool("granted")? },
            5 => Self::Append {
                prev: Position::decode(reader)?,
                commit: Index(reader.u64("commit")?),
                entries: decode_entries(reader)?,
            },
            6 => Self::AppendAnswer { outcome: AppendOutcome::decode(reader)? },
            7 => Self::Heartbeat {
                round: reader.u64("round")?,
                commit: Index(reader.u64("commit")?),
            },
            8 => Self::HeartbeatAnswer {
                round: reader.u64("round")?,
                received: Index(reader.u64("received")?),
                last: Index(reader.u64("last")?),
                matched: Position::decode(reader)?,
            },
            9 => Self::CommitNotice { commit: Index(reader.u64("commit")?) },
            14 => Self::SnapshotWanted,
            10 => Self::ReadRequest { context: reader.u64("context")? },
            11 => Self::ReadAnswer {
                context: reader.u64("context")?,
                index: if reader.bool("read index present")? {
                    Some(Index(reader.u64("read index")?))
                } else {
                    None
                },
            },
            12 => Self::SnapshotNotice { position: Position::decode(reader)? },
            13 => Self::TimeoutNow,
            other => {
                return Err(DecodeError::Unknown { what: "message kind", value: u64::from(other) });
            }
        })
    }
}

impl AppendOutcome {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Accepted { matched } => matched.encode(writer.u8(1)),
            Self::Conflict { rejected, hint, commit, last } => {
                rejected.encode(writer.u8(2));
                hint.encode(writer);
                writer.u64(commit.0).u64(last.0);
            }
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("append outcome")? {
            1 => Ok(Self::Accepted { matched: Position::decode(reader)? }),
            2 => Ok(Self::Conflict {
                rejected: Position::decode(reader)?,
                hint: Position::decode(reader)?,
                commit: Index(reader.u64("commit")?),
                last: Index(reader.u64("last")?),
            }),
            other => Err(DecodeError::Unknown { what: "append outcome", value: u64::from(other) }),
        }
    }
}

fn decode_entries(reader: &mut Reader) -> Result<Vec<Entry>, DecodeError> {
    let count = reader.count("entry count", Entry::OVERHEAD_BYTES)?;
    (0..count).map(|_| Entry::decode(reader)).collect()
}
