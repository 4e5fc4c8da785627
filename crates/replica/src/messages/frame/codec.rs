//! Encoding and decoding of frames.

use bytes::Bytes;
use kvraft_base::{
    DecodeError, Entry, Index, LeaseId, Members, Position, Reader, Term, Ticket, Writer, limits,
};
use kvraft_kv::{LeaseTime, RequestLimits, Versions};
use kvraft_raft::{CHANGES_MAX, Change, Message};

use super::{
    Attempt, DeletionLimit, DiskIdentity, ForwardRefusal, ForwardScope, Frame, Health,
    LeaseRequest, Round, SnapshotChunk,
};

// Kinds of frames. The next free one is 22.
const KIND_RAFT: u8 = 1;
const KIND_FORWARD: u8 = 2;
const KIND_FORWARD_REFUSED: u8 = 3;
const KIND_SNAPSHOT_CHUNK: u8 = 4;
const KIND_SNAPSHOT_TAKEN: u8 = 5;
const KIND_FORWARD_LOST: u8 = 6;
const KIND_SNAPSHOT_UNKNOWN: u8 = 7;
const KIND_FORWARD_CHANGE: u8 = 8;
const KIND_CHANGE_DONE: u8 = 9;
const KIND_VERSIONS_WANTED: u8 = 10;
const KIND_VERSIONS: u8 = 11;
const KIND_GREETING: u8 = 12;
const KIND_ROOM: u8 = 13;
const KIND_FORWARD_LEASE: u8 = 14;
const KIND_LEASE_TOLD: u8 = 15;
const KIND_LIMITS: u8 = 16;
const KIND_HEALTH: u8 = 17;
const KIND_INTEGRITY: u8 = 31;
const KIND_PRIORITY: u8 = 18;
const KIND_DELETION_LIMIT: u8 = 19;
const KIND_NEEDED_FOR_QUORUM: u8 = 20;
const KIND_FORWARD_SCOPED: u8 = 21;

impl Frame {
    /// Encodes the frame for the transport.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // Preallocate, because growing the buffer would copy it repeatedly.
        let mut writer = Writer::with_capacity(self.estimated_size_bytes());
        match self {
            Self::Raft(messages) => {
                writer.u8(KIND_RAFT).count(messages.len());
                for message in messages {
                    message.encode(&mut writer);
                }
            }
            Self::Forward { attempt, scope, command } => {
                encode_forward(*attempt, *scope, command, &mut writer);
            }
            Self::ForwardChange { attempt, changes } => {
                attempt.encode(writer.u8(KIND_FORWARD_CHANGE));
                encode_changes(&mut writer, changes);
            }
            Self::ChangeDone { attempt, index, members } => {
                attempt.encode(writer.u8(KIND_CHANGE_DONE));
                writer.u64(index.0).bytes(&members.encode());
            }
            Self::ForwardRefused { attempt, reason } => {
                attempt.encode(writer.u8(KIND_FORWARD_REFUSED));
                reason.encode(&mut writer);
            }
            Self::ForwardLost { attempt } => attempt.encode(writer.u8(KIND_FORWARD_LOST)),
            Self::ForwardLease { attempt, ask } => {
                attempt.encode(writer.u8(KIND_FORWARD_LEASE));
                writer.i64(ask.lease.0).bool(ask.renew);
            }
            Self::LeaseResponse { attempt, told } => {
                attempt.encode(writer.u8(KIND_LEASE_TOLD));
                encode_lease_time(*told, &mut writer);
            }
            Self::SnapshotUnknown { position } => position.encode(writer.u8(KIND_SNAPSHOT_UNKNOWN)),
            Self::VersionsWanted { round } => round.encode(writer.u8(KIND_VERSIONS_WANTED)),
            Self::Versions { round, versions } => {
                round.encode(writer.u8(KIND_VERSIONS));
                writer.u32(versions.oldest).u32(versions.newest);
            }
            Self::DiskIdentity(greeting) => greeting.encode(writer.u8(KIND_GREETING)),
            Self::Room { refuses_growth } => _ = writer.u8(KIND_ROOM).bool(*refuses_growth),
            Self::DeletionLimit(limit) => encode_limit(*limit, writer.u8(KIND_DELETION_LIMIT)),
            Self::Health(health) => _ = writer.u8(KIND_HEALTH).u8(*health as u8),
            Self::NeededForQuorum { configured } => {
                writer.u8(KIND_NEEDED_FOR_QUORUM).u64(configured.0);
            }
            Self::Integrity(message) => _ = writer.u8(KIND_INTEGRITY).bytes(message),
            Self::Limits(limits) => limits.encode(writer.u8(KIND_LIMITS)),
            Self::Priority { priority, is_ready } => {
                writer.u8(KIND_PRIORITY).u8(*priority).bool(*is_ready);
            }
            Self::SnapshotChunk(chunk) => {
                writer.u8(KIND_SNAPSHOT_CHUNK).u64(chunk.term.0);
                chunk.position.encode(&mut writer);
                writer.u64(chunk.seq).bytes(&chunk.bytes);
            }
            Self::SnapshotTaken { position, seq } => {
                writer.u8(KIND_SNAPSHOT_TAKEN);
                position.encode(&mut writer);
                writer.u64(*seq);
            }
        }
        writer.finish()
    }

    /// An estimate of the encoded size that is accurate for large frames.
    fn estimated_size_bytes(&self) -> usize {
        const FIXED_BYTES: usize = 64;
        FIXED_BYTES
            + match self {
                Self::Raft(messages) => messages.iter().map(message_size_bytes_max).sum(),
                Self::Forward { command, .. } => command.len(),
                Self::Integrity(message) => message.len(),
                Self::SnapshotChunk(chunk) => chunk.bytes.len(),
                // Other frames are rare and a few kilobytes at most.
                _ => 0,
            }
    }

    /// Decodes a frame.
    ///
    /// # Errors
    /// Any [`DecodeError`]. The frame is then dropped, and a warning names the peer.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let size = bytes.len();
        if size > limits::FRAME_SIZE_BYTES_CEILING {
            let value = size as u64;
            let limit = limits::FRAME_SIZE_BYTES_CEILING as u64;
            return Err(DecodeError::TooLarge { what: "frame", value, limit });
        }
        let mut reader = Reader::new(bytes);
        let frame = match reader.u8("frame kind")? {
            KIND_RAFT => Self::Raft(decode_messages(&mut reader)?),
            kind @ (KIND_FORWARD | KIND_FORWARD_SCOPED) => decode_forward(kind, &mut reader)?,
            KIND_FORWARD_REFUSED => Self::ForwardRefused {
                attempt: Attempt::decode(&mut reader)?,
                reason: ForwardRefusal::decode(&mut reader)?,
            },
            KIND_SNAPSHOT_CHUNK => Self::SnapshotChunk(SnapshotChunk {
                term: Term(reader.u64("snapshot term")?),
                position: Position::decode(&mut reader)?,
                seq: reader.u64("chunk number")?,
                bytes: reader.bytes("chunk")?,
            }),
            KIND_SNAPSHOT_TAKEN => Self::SnapshotTaken {
                position: Position::decode(&mut reader)?,
                seq: reader.u64("chunk number")?,
            },
            KIND_FORWARD_LOST => Self::ForwardLost { attempt: Attempt::decode(&mut reader)? },
            KIND_SNAPSHOT_UNKNOWN => {
                Self::SnapshotUnknown { position: Position::decode(&mut reader)? }
            }
            KIND_FORWARD_CHANGE => Self::ForwardChange {
                attempt: Attempt::decode(&mut reader)?,
                changes: decode_changes(&mut reader)?,
            },
            KIND_CHANGE_DONE => Self::ChangeDone {
                attempt: Attempt::decode(&mut reader)?,
                index: Index(reader.u64("index of the change")?),
                members: Members::decode(reader.bytes("members")?)?,
            },
            KIND_VERSIONS_WANTED => Self::VersionsWanted { round: Round::decode(&mut reader)? },
            KIND_VERSIONS => decode_versions(&mut reader)?,
            KIND_GREETING => Self::DiskIdentity(DiskIdentity::decode(&mut reader)?),
            KIND_ROOM => Self::Room { refuses_growth: reader.bool("nearly full")? },
            KIND_DELETION_LIMIT => Self::DeletionLimit(decode_limit(&mut reader)?),
            KIND_HEALTH => Self::Health(decode_health(&mut reader)?),
            KIND_NEEDED_FOR_QUORUM => {
                Self::NeededForQuorum { configured: Index(reader.u64("configuration index")?) }
            }
            KIND_INTEGRITY => Self::Integrity(reader.bytes("integrity message")?),
            KIND_LIMITS => Self::Limits(RequestLimits::decode(&mut reader)?),
            KIND_PRIORITY => decode_priority(&mut reader)?,
            KIND_FORWARD_LEASE => Self::ForwardLease {
                attempt: Attempt::decode(&mut reader)?,
                ask: LeaseRequest {
                    lease: LeaseId(reader.i64("lease")?),
                    renew: reader.bool("renew")?,
                },
            },
            KIND_LEASE_TOLD => Self::LeaseResponse {
                attempt: Attempt::decode(&mut reader)?,
                told: decode_lease_time(&mut reader)?,
            },
            other => {
                return Err(DecodeError::Unknown { what: "frame kind", value: u64::from(other) });
            }
        };
        reader.finish()?;
        Ok(frame)
    }

    /// Whether an encoded frame forwards a client request. No timer retransmits such a frame, so
    /// a failure to send one must be reported to the node ([`crate::NodeIn::Undelivered`]).
    #[must_use]
    pub fn is_forward(encoded: &[u8]) -> bool {
        let kinds = [KIND_FORWARD, KIND_FORWARD_SCOPED, KIND_FORWARD_CHANGE, KIND_FORWARD_LEASE];
        encoded.first().is_some_and(|kind| kinds.contains(kind))
    }

    /// The leading bytes of an encoded frame that never contain client data. Digests hash only
    /// these, so they stay valid when payloads are omitted or redacted.
    #[must_use]
    pub fn head(encoded: &[u8]) -> &[u8] {
        let is_raft = encoded.first() == Some(&KIND_RAFT);
        let size = if is_raft { RAFT_HEAD_BYTES } else { OTHER_HEAD_BYTES };
        &encoded[..encoded.len().min(size)]
    }

    /// The header of an encoded frame, if the frame is a snapshot chunk.
    pub(crate) fn chunk_head(encoded: &[u8]) -> Option<&[u8]> {
        let (head, bytes) = encoded.split_at_checked(CHUNK_HEAD_BYTES)?;
        let size = u32::try_from(bytes.len()).ok()?.to_le_bytes();
        (head[0] == KIND_SNAPSHOT_CHUNK && head.ends_with(&size)).then_some(head)
    }

    /// The frame's attempt, if it forwards a client request.
    #[must_use]
    pub fn attempt(&self) -> Option<Attempt> {
        match self {
            Self::Forward { attempt, .. }
            | Self::ForwardChange { attempt, .. }
            | Self::ForwardLease { attempt, .. } => Some(*attempt),
            _ => None,
        }
    }

    /// Encodes a `Busy` rejection for a forwarded request that is dropped because the inbox is
    /// full. Returns `None` for any other frame.
    #[must_use]
    pub fn answer_to_dropped(encoded: &Bytes) -> Option<Bytes> {
        if !Self::is_forward(encoded) {
            return None;
        }
        let attempt = Self::decode(encoded.clone()).ok()?.attempt()?;
        Some(Self::ForwardRefused { attempt, reason: ForwardRefusal::Busy }.encode())
    }
}

/// The size of a Raft frame up to its first entry: frame kind and message count, then an Append's
/// sender, receiver, term, kind, previous position, commit index and entry count.
const RAFT_HEAD_BYTES: usize = 1 + 4 + 8 + 8 + 8 + 1 + 16 + 8 + 4;
/// The size of a forwarded command's header: frame kind, attempt and payload length.
const OTHER_HEAD_BYTES: usize = 1 + 24 + 4;
/// The size of a snapshot chunk's header: frame kind, term, position, sequence number and length.
pub(crate) const CHUNK_HEAD_BYTES: usize = 1 + 8 + 16 + 8 + 4;

impl Attempt {
    fn encode(&self, writer: &mut Writer) {
        writer.u64(self.incarnation).u64(self.ticket.0).u64(self.number);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            incarnation: reader.u64("incarnation")?,
            ticket: Ticket(reader.u64("ticket")?),
            number: reader.u64("attempt")?,
        })
    }
}

impl DiskIdentity {
    fn encode(&self, writer: &mut Writer) {
        writer.u64(self.directory).u64(self.founding).bool(self.is_new).u64(self.knows);
        self.confirmed.encode(writer);
        writer.bool(self.wants_answer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            directory: reader.u64("directory")?,
            founding: reader.u64("founding id")?,
            is_new: reader.bool("is new")?,
            knows: reader.u64("known directory")?,
            confirmed: Position::decode(reader)?,
            wants_answer: reader.bool("wants an answer")?,
        })
    }
}

impl Round {
    fn encode(&self, writer: &mut Writer) {
        writer.u64(self.incarnation).u64(self.number);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { incarnation: reader.u64("incarnation")?, number: reader.u64("round")? })
    }
}

fn encode_forward(
    attempt: Attempt,
    scope: Option<ForwardScope>,
    command: &Bytes,
    writer: &mut Writer,
) {
    writer.u8(if scope.is_some() { KIND_FORWARD_SCOPED } else { KIND_FORWARD });
    attempt.encode(writer);
    if let Some(scope) = scope {
        writer.u64(scope.term.0).u64(scope.floor);
    }
    writer.bytes(command);
}

fn decode_forward(kind: u8, reader: &mut Reader) -> Result<Frame, DecodeError> {
    let attempt = Attempt::decode(reader)?;
    let mut scope = None;
    if kind == KIND_FORWARD_SCOPED {
        let term = Term(reader.u64("term")?);
        scope = Some(ForwardScope { term, floor: reader.u64("floor")? });
    }
    Ok(Frame::Forward { attempt, scope, command: reader.bytes("command")? })
}

pub(crate) fn encode_changes(writer: &mut Writer, changes: &[Change]) {
    writer.count(changes.len());
    for change in changes {
        change.encode(writer);
    }
}

/// The minimum size of an encoded change: kind and member.
const CHANGE_SIZE_BYTES_MIN: usize = 1 + 8;

pub(crate) fn decode_changes(reader: &mut Reader) -> Result<Vec<Change>, DecodeError> {
    let what = "change count";
    let count = reader.count(what, CHANGE_SIZE_BYTES_MIN)?;
    if count > CHANGES_MAX {
        let value = count as u64;
        let limit = CHANGES_MAX as u64;
        return Err(DecodeError::TooLarge { what, value, limit });
    }
    (0..count).map(|_| Change::decode(reader)).collect()
}

pub(crate) fn changes_size_bytes(changes: &[Change]) -> usize {
    let mut writer = Writer::new();
    encode_changes(&mut writer, changes);
    writer.finish().len()
}

/// The minimum size of an encoded message: sender, receiver, term and kind.
const MESSAGE_SIZE_BYTES_MIN: usize = 8 + 8 + 8 + 1;

fn decode_messages(reader: &mut Reader) -> Result<Vec<Message>, DecodeError> {
    let count = reader.count("message count", MESSAGE_SIZE_BYTES_MIN)?;
    (0..count).map(|_| Message::decode(reader)).collect()
}

/// An upper bound on a message's encoded size. It is tight for large messages.
pub(crate) fn message_size_bytes_max(message: &Message) -> usize {
    const FIXED_BYTES: usize = 96;
    FIXED_BYTES + message.body.entries().iter().map(Entry::size_bytes).sum::<usize>()
}

pub(crate) fn encode_lease_time(time: Option<LeaseTime>, writer: &mut Writer) {
    let LeaseTime { ttl_s, left_ms } = time.unwrap_or(LeaseTime { ttl_s: 0, left_ms: 0 });
    writer.bool(time.is_some()).i64(ttl_s).u64(left_ms);
}

pub(crate) fn decode_lease_time(reader: &mut Reader) -> Result<Option<LeaseTime>, DecodeError> {
    let exists = reader.bool("lease exists")?;
    let time = LeaseTime { ttl_s: reader.i64("ttl")?, left_ms: reader.u64("time left")? };
    Ok(exists.then_some(time))
}

fn encode_limit(limit: Option<DeletionLimit>, writer: &mut Writer) {
    writer.bool(limit.is_some());
    if let Some(limit) = limit {
        writer.u64(limit.size_bytes).u64(limit.applied.0);
    }
}

fn decode_limit(reader: &mut Reader) -> Result<Option<DeletionLimit>, DecodeError> {
    if !reader.bool("has deletion limit")? {
        return Ok(None);
    }
    let size_bytes = reader.u64("deletion limit")?;
    Ok(Some(DeletionLimit { size_bytes, applied: Index(reader.u64("applied index")?) }))
}

fn decode_versions(reader: &mut Reader) -> Result<Frame, DecodeError> {
    let round = Round::decode(reader)?;
    let oldest = reader.u32("oldest version")?;
    let newest = reader.u32("newest version")?;
    Ok(Frame::Versions { round, versions: Versions { oldest, newest } })
}

fn decode_priority(reader: &mut Reader) -> Result<Frame, DecodeError> {
    Ok(Frame::Priority { priority: reader.u8("priority")?, is_ready: reader.bool("ready")? })
}

fn decode_health(reader: &mut Reader) -> Result<Health, DecodeError> {
    let value = reader.u8("health")?;
    let known = Health::ALL.into_iter().find(|health| *health as u8 == value);
    known.ok_or_else(|| DecodeError::Unknown { what: "health", value: value.into() })
}
