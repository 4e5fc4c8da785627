//! The envelope around a request in the log.
//!
//! ```text
//! offset  size  field
//!      0     1  format version (1)
//!      1     1  kind of request
//!      2     8  time_ms
//!     10     8  origin: member
//!     18     8  origin: incarnation
//!     26     8  origin: ticket
//!     34     1  1 if a session follows
//!     35    24  session: client, op, acked
//!      …   4+n  user
//!      …     8  auth_revision
//!      …     …  request
//!      …     9  optional: 1, then deletion_bytes_max
//! ```
//! Little-endian, fixed width. `time_ms` has a fixed offset so that [`set_time`] can replace it.

use bytes::{Bytes, BytesMut};
use kvraft_base::{ClientId, DecodeError, MemberId, OpId, Reader, Ticket, Writer};

use crate::{
    api::{
        auth::Requester,
        footprint::Footprint,
        request::{CompareTarget, Request, RequestOp, TxnRequest},
        request_codec::{
            KIND_AUTH, KIND_GRANT_LEASE, KIND_RAISE_VERSION, KIND_REVOKE_LEASE, KIND_SET_LIMITS,
            KIND_TEND_LEASES,
        },
    },
    types::{
        codec::{check_version, unknown},
        version::VERSION_DELETION_LIMITS,
    },
};
pub use kvraft_base::SessionOp;

/// The bytes that an encoded put needs in addition to its key and value, used to preallocate the
/// buffer.
const USUAL_OVERHEAD_BYTES: usize = 96;

/// Identifies the pending client request that waits for a command's outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    /// The server that proposed the command, or 0 for none.
    pub member: MemberId,
    /// The proposing server's incarnation, which is needed because request ids (`ticket`) are
    /// meaningless after a restart.
    pub incarnation: u64,
    /// The request's id on the proposing server.
    pub ticket: Ticket,
}

/// A request with its envelope, as stored in the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Command {
    /// The request that waits for the outcome.
    pub origin: Origin,
    /// Wall clock of the leader that appended it, in milliseconds since 1970. Moves the replicated
    /// clock forward, never back.
    pub time_ms: u64,
    /// Set if the client requires exactly-once execution.
    pub session: Option<SessionOp>,
    /// The user as authenticated by the proposing server, or empty if anonymous.
    pub user: Bytes,
    /// The auth revision at which the user was authenticated.
    pub auth_revision: u64,
    /// The request to execute.
    pub request: Request,
    /// The disk space that the request's deletions may take. The leader sets it if a quorum lacks
    /// the space to delete all keys.
    pub deletion_bytes_max: Option<u64>,
}

/// The fixed part of the envelope, readable even if the request is not.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    kind: u8,
    pub(crate) time_ms: u64,
    pub(crate) origin: Origin,
}

impl Header {
    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        check_version(reader, "command version", VERSION)?;
        let kind = reader.u8("command kind")?;
        let time_ms = reader.u64("command time")?;
        let origin = Origin {
            member: MemberId(reader.u64("origin member")?),
            incarnation: reader.u64("origin incarnation")?,
            ticket: Ticket(reader.u64("origin ticket")?),
        };
        Ok(Self { kind, time_ms, origin })
    }
}

impl Command {
    /// A command without session, user and auth.
    #[must_use]
    pub fn new(origin: Origin, time_ms: u64, request: Request) -> Self {
        Self {
            origin,
            time_ms,
            session: None,
            user: Bytes::new(),
            auth_revision: 0,
            request,
            deletion_bytes_max: None,
        }
    }

    /// The oldest cluster version in which the command is valid.
    pub(crate) fn version_min(&self) -> u32 {
        let version = self.request.version_min();
        if self.deletion_bytes_max.is_some() {
            version.max(VERSION_DELETION_LIMITS)
        } else {
            version
        }
    }

    /// Whether the command may delete keys, and writes no value.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        !matches!(self.request, Request::Compact(_))
            && Footprint::of_request(&self.request) == Footprint::Shrinks
    }

    /// Sets the identity that the command runs as.
    #[must_use]
    pub fn by(self, identity: Requester) -> Self {
        let Requester { user, auth_revision } = identity;
        Self { user, auth_revision, ..self }
    }

    /// Encodes the command as the payload of a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let content = match &self.request {
            Request::Put(put) => put.key.len() + put.value.len(),
            Request::Txn(txn) => estimated_size(txn),
            _ => 0,
        };
        let mut writer = Writer::with_capacity(USUAL_OVERHEAD_BYTES + content);
        writer
            .u8(VERSION)
            .u8(self.request.kind())
            .u64(self.time_ms)
            .u64(self.origin.member.0)
            .u64(self.origin.incarnation)
            .u64(self.origin.ticket.0)
            .bool(self.session.is_some());
        if let Some(session) = self.session {
            writer.u64(session.client.0).u64(session.op.0).u64(session.acked.0);
        }
        writer.bytes(&self.user).u64(self.auth_revision);
        self.request.encode_body(&mut writer);
        if let Some(size_bytes) = self.deletion_bytes_max {
            writer.u8(TAG_DELETION_LIMIT).u64(size_bytes);
        }
        writer.finish()
    }

    /// Decodes a payload. Byte strings share the payload's buffer.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(payload: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(payload);
        let header = Header::decode(&mut reader)?;
        let session = if reader.bool("session flag")? {
            Some(SessionOp {
                client: ClientId(reader.u64("session client")?),
                op: OpId(reader.u64("session op")?),
                acked: OpId(reader.u64("session acked")?),
            })
        } else {
            None
        };
        let user = reader.bytes("user")?;
        let auth_revision = reader.u64("auth revision")?;
        let request = Request::decode_body(header.kind, &mut reader)?;

        // The optional limit has no flag: it is present if exactly its tag and value remain.
        let mut deletion_bytes_max = None;
        if reader.remaining() == 1 + size_of::<u64>() {
            check_version(&mut reader, "deletion limit tag", TAG_DELETION_LIMIT)?;
            deletion_bytes_max = Some(reader.u64("deletion limit")?);
        }
        reader.finish()?;
        let Header { time_ms, origin, .. } = header;
        Ok(Self { origin, time_ms, session, user, auth_revision, request, deletion_bytes_max })
    }
}

/// Estimates the encoded size of a transaction, so that its buffer need not grow. Growing copies
/// the values, and the log entry would retain up to twice their size.
fn estimated_size(txn: &TxnRequest) -> usize {
    /// The size of a range's fixed fields. Other operations and comparisons have fewer.
    const ITEM_OVERHEAD_BYTES: usize = 64;
    let compares = txn.compare.iter().map(|it| match &it.target {
        CompareTarget::Value(value) => it.key.len() + it.range_end.len() + value.len(),
        _ => it.key.len() + it.range_end.len(),
    });
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
        RequestOp::Range(range) => range.key.len() + range.range_end.len(),
        RequestOp::Put(put) => put.key.len() + put.value.len(),
        RequestOp::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
        RequestOp::Txn(nested) => estimated_size(nested),
    });
    compares.chain(ops).map(|size| size + ITEM_OVERHEAD_BYTES).sum()
}

/// Replaces the time of an encoded command. The leader uses this to stamp forwarded commands with
/// its own clock.
///
/// # Errors
/// [`DecodeError`] if the payload is not a command of this version, or is of a kind that clients
/// may not send. Only the fixed part is read.
pub fn set_time(payload: &Bytes, time_ms: u64) -> Result<Bytes, DecodeError> {
    let header = Header::decode(&mut Reader::new(payload.clone()))?;
    let is_leader_only =
        matches!(header.kind, KIND_RAISE_VERSION | KIND_SET_LIMITS | KIND_TEND_LEASES);
    if is_leader_only {
        return Err(unknown("client command kind", header.kind));
    }
    // Avoid a copy: the leader's own commands usually have this time already.
    if header.time_ms == time_ms {
        return Ok(payload.clone());
    }
    let mut bytes = BytesMut::from(payload.as_ref());
    bytes[TIME_OFFSET..TIME_OFFSET + 8].copy_from_slice(&time_ms.to_le_bytes());
    Ok(bytes.freeze())
}

/// Whether an encoded command grants or revokes a lease. Only its kind is read.
#[must_use]
pub fn is_lease_change(payload: &[u8]) -> bool {
    matches!(payload, [VERSION, KIND_GRANT_LEASE | KIND_REVOKE_LEASE, ..])
}

/// Whether an encoded command is a [`Request::TendLeases`]. Only its kind is read.
#[must_use]
pub fn is_lease_upkeep(payload: &[u8]) -> bool {
    matches!(payload, [VERSION, KIND_TEND_LEASES, ..])
}

/// Whether an encoded command changes users, roles or authentication. Only its kind is read.
#[must_use]
pub fn is_auth_change(payload: &[u8]) -> bool {
    matches!(payload, [VERSION, KIND_AUTH, ..])
}

const VERSION: u8 = 1;
const TAG_DELETION_LIMIT: u8 = 1;
const TIME_OFFSET: usize = 2;
/// The size of [`Header`]: everything before the session.
pub(crate) const ENVELOPE_SIZE_BYTES: usize = 34;
