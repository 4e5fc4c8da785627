//! The encoding of requests in the log: fixed-width little-endian, in field order.
//!
//! Invariants: decoding is bounded in memory by the input and in depth by [`DEPTH_MAX`]; it never
//! panics.

use bytes::Bytes;
use kvraft_base::{ClientId, DecodeError, Index, LeaseId, Reader, Revision, Writer, limits};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{
    api::{
        alarm::Alarm,
        auth::{Action, AuthQuery, AuthRequest, Requester},
        deferred::PairBatch,
        limits::RequestLimits,
        request::{
            CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
            Query, RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest,
        },
    },
    types::codec::{decode_lease, unknown},
};

impl Request {
    /// The variant's tag in the envelope.
    pub(crate) fn kind(&self) -> u8 {
        match self {
            Self::Put(_) => KIND_PUT,
            Self::DeleteRange(_) => KIND_DELETE_RANGE,
            Self::Txn(_) => KIND_TXN,
            Self::Compact(_) => KIND_COMPACT,
            Self::OpenSession { .. } => KIND_OPEN_SESSION,
            Self::CloseSession { .. } => KIND_CLOSE_SESSION,
            Self::RaiseVersion { .. } => KIND_RAISE_VERSION,
            Self::GrantLease { .. } => KIND_GRANT_LEASE,
            Self::RevokeLease { .. } => KIND_REVOKE_LEASE,
            Self::TendLeases { .. } => KIND_TEND_LEASES,
            Self::Auth(_) => KIND_AUTH,
            Self::SetLimits(_) => KIND_SET_LIMITS,
            Self::SetAlarm { .. } => KIND_SET_ALARM,
            Self::SetQuota { .. } => KIND_SET_QUOTA,
        }
    }

    pub(crate) fn encode_body(&self, writer: &mut Writer) {
        match self {
            Self::Put(put) => put.encode(writer),
            Self::DeleteRange(delete) => delete.encode(writer),
            Self::Txn(txn) => txn.encode(writer),
            Self::Compact(compact) => _ = writer.i64(compact.revision.0).bool(compact.physical),
            Self::OpenSession { ttl_ms } => _ = writer.u64(*ttl_ms),
            Self::CloseSession { client } => _ = writer.u64(client.0),
            Self::RaiseVersion { version } => _ = writer.u32(*version),
            Self::GrantLease { lease, ttl_s } => _ = writer.i64(lease.0).i64(*ttl_s),
            Self::RevokeLease { lease } => _ = writer.i64(lease.0),
            Self::TendLeases { left, ended } => {
                writer.count(left.len());
                left.iter().for_each(|(lease, left_ms)| _ = writer.i64(lease.0).u64(*left_ms));
                encode_leases(ended, writer);
            }
            Self::Auth(request) => request.encode(writer),
            Self::SetLimits(limits) => limits.encode(writer),
            Self::SetAlarm { alarm, is_raised } => alarm.encode(writer.bool(*is_raised)),
            Self::SetQuota { prefix, size_bytes_max } => {
                writer.bytes(prefix).bool(size_bytes_max.is_some());
                size_bytes_max.iter().for_each(|size| _ = writer.u64(*size));
            }
        }
    }

    pub(crate) fn decode_body(kind: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match kind {
            KIND_PUT => Self::Put(PutRequest::decode(reader)?),
            KIND_DELETE_RANGE => Self::DeleteRange(DeleteRangeRequest::decode(reader)?),
            KIND_TXN => Self::Txn(TxnRequest::decode(reader, 1)?),
            KIND_COMPACT => Self::Compact(CompactRequest {
                revision: Revision(reader.i64("compaction revision")?),
                physical: reader.bool("physical")?,
            }),
            KIND_OPEN_SESSION => Self::OpenSession { ttl_ms: reader.u64("session ttl")? },
            KIND_CLOSE_SESSION => Self::CloseSession { client: ClientId(reader.u64("client")?) },
            KIND_RAISE_VERSION => Self::RaiseVersion { version: reader.u32("cluster version")? },
            KIND_GRANT_LEASE => {
                Self::GrantLease { lease: decode_lease(reader)?, ttl_s: reader.i64("lease ttl")? }
            }
            KIND_REVOKE_LEASE => Self::RevokeLease { lease: decode_lease(reader)? },
            KIND_TEND_LEASES => {
                let count = reader.count("lease count", 16)?;
                let left =
                    |reader: &mut Reader| Ok((decode_lease(reader)?, reader.u64("time left")?));
                let left = (0..count).map(|_| left(reader)).collect::<Result<_, DecodeError>>()?;
                Self::TendLeases { left, ended: decode_leases(reader)? }
            }
            KIND_AUTH => Self::Auth(AuthRequest::decode(reader)?),
            KIND_SET_LIMITS => Self::SetLimits(RequestLimits::decode(reader)?),
            KIND_SET_ALARM => Self::SetAlarm {
                is_raised: reader.bool("alarm state")?,
                alarm: Alarm::decode(reader)?,
            },
            KIND_SET_QUOTA => Self::SetQuota {
                prefix: reader.bytes("quota prefix")?,
                size_bytes_max: reader
                    .bool("has quota")?
                    .then(|| reader.u64("quota"))
                    .transpose()?,
            },
            other => return Err(unknown("command kind", other)),
        })
    }
}

impl Query {
    /// Appends the encoding. It is used for recordings, never for the log.
    pub fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Range(range) => range.encode(writer.u8(1)),
            Self::Txn(txn) => txn.encode(writer.u8(2)),
            Self::HashKv { revision } => _ = writer.u8(3).i64(revision.0),
            Self::Hash => _ = writer.u8(4),
            Self::Lease { lease } => _ = writer.u8(5).i64(lease.0),
            Self::Leases => _ = writer.u8(6),
            Self::Quotas => _ = writer.u8(30),
            Self::KeysSize(delete) => delete.encode(writer.u8(31)),
            Self::Metadata { after } => _ = writer.u8(21).u64(after.0),
            Self::RangePage(range) => range.encode(writer.u8(7)),
            // Only the tag is encoded: a replayed recording never reads the table, so it does not
            // need the list of pairs.
            Self::Pairs(_) => _ = writer.u8(QUERY_PAIRS),
            Self::Auth(query) => query.encode(writer.u8(8)),
            Self::CheckAccess(action) => action.encode(writer.u8(9)),
            Self::OnBehalfOf { by, query } => {
                query.encode(writer.u8(QUERY_ON_BEHALF_OF).bytes(&by.user).u64(by.auth_revision));
            }
        }
    }

    /// Decodes a query.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8("query kind")?;
        if kind == QUERY_ON_BEHALF_OF {
            let by = Requester { user: reader.bytes("user")?, auth_revision: reader.u64("since")? };
            let kind = reader.u8("query kind")?;
            return Ok(Self::OnBehalfOf { by, query: Box::new(Self::decode_body(kind, reader)?) });
        }
        Self::decode_body(kind, reader)
    }

    /// Decodes a query without its requester.
    fn decode_body(kind: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match kind {
            1 => Self::Range(RangeRequest::decode(reader)?),
            2 => Self::Txn(TxnRequest::decode(reader, 1)?),
            3 => Self::HashKv { revision: Revision(reader.i64("hash revision")?) },
            4 => Self::Hash,
            5 => Self::Lease { lease: decode_lease(reader)? },
            6 => Self::Leases,
            30 => Self::Quotas,
            31 => Self::KeysSize(DeleteRangeRequest::decode(reader)?),
            21 => Self::Metadata { after: Index(reader.u64("metadata cursor")?) },
            7 => Self::RangePage(RangeRequest::decode(reader)?),
            QUERY_PAIRS => Self::Pairs(PairBatch::default()),
            8 => Self::Auth(AuthQuery::decode(reader)?),
            9 => Self::CheckAccess(Action::decode(reader)?),
            other => return Err(unknown("query kind", other)),
        })
    }
}

/// Serializes with the query's own encoding, which limits the depth.
impl Serialize for Query {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut writer = Writer::new();
        self.encode(&mut writer);
        writer.finish().serialize(to)
    }
}

impl<'de> Deserialize<'de> for Query {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut reader = Reader::new(Bytes::deserialize(from)?);
        let query = Self::decode(&mut reader).map_err(D::Error::custom)?;
        reader.finish().map_err(D::Error::custom)?;
        Ok(query)
    }
}

impl PutRequest {
    fn encode(&self, writer: &mut Writer) {
        writer
            .bytes(&self.key)
            .bytes(&self.value)
            .i64(self.lease.0)
            .bool(self.prev_kv)
            .bool(self.ignore_value)
            .bool(self.ignore_lease);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: reader.bytes("put key")?,
            value: reader.bytes("put value")?,
            lease: LeaseId(reader.i64("put lease")?),
            prev_kv: reader.bool("put prev_kv")?,
            ignore_value: reader.bool("put ignore_value")?,
            ignore_lease: reader.bool("put ignore_lease")?,
        })
    }
}

impl DeleteRangeRequest {
    fn encode(&self, writer: &mut Writer) {
        writer.bytes(&self.key).bytes(&self.range_end).bool(self.prev_kv);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: reader.bytes("delete key")?,
            range_end: reader.bytes("delete range_end")?,
            prev_kv: reader.bool("delete prev_kv")?,
        })
    }
}

impl RangeRequest {
    fn encode(&self, writer: &mut Writer) {
        writer
            .bytes(&self.key)
            .bytes(&self.range_end)
            .i64(self.limit)
            .i64(self.revision.0)
            .u8(variant_number(&SortOrder::ALL, &self.sort_order))
            .u8(variant_number(&SortTarget::ALL, &self.sort_target))
            .bool(self.serializable)
            .bool(self.keys_only)
            .bool(self.count_only)
            .i64(self.min_mod_revision.0)
            .i64(self.max_mod_revision.0)
            .i64(self.min_create_revision.0)
            .i64(self.max_create_revision.0);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: reader.bytes("range key")?,
            range_end: reader.bytes("range range_end")?,
            limit: reader.i64("range limit")?,
            revision: Revision(reader.i64("range revision")?),
            sort_order: decode_variant(&SortOrder::ALL, "sort order", reader)?,
            sort_target: decode_variant(&SortTarget::ALL, "sort target", reader)?,
            serializable: reader.bool("serializable")?,
            keys_only: reader.bool("keys_only")?,
            count_only: reader.bool("count_only")?,
            min_mod_revision: Revision(reader.i64("min_mod_revision")?),
            max_mod_revision: Revision(reader.i64("max_mod_revision")?),
            min_create_revision: Revision(reader.i64("min_create_revision")?),
            max_create_revision: Revision(reader.i64("max_create_revision")?),
        })
    }
}

impl Compare {
    fn encode(&self, writer: &mut Writer) {
        writer.u8(variant_number(&CompareResult::ALL, &self.result));
        match &self.target {
            CompareTarget::Version(version) => writer.u8(0).i64(*version),
            CompareTarget::Create(revision) => writer.u8(1).i64(revision.0),
            CompareTarget::Mod(revision) => writer.u8(2).i64(revision.0),
            CompareTarget::Value(value) => writer.u8(3).bytes(value),
            CompareTarget::Lease(lease) => writer.u8(4).i64(lease.0),
        };
        writer.bytes(&self.key).bytes(&self.range_end);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let result = decode_variant(&CompareResult::ALL, "compare result", reader)?;
        let target = match reader.u8("compare target")? {
            0 => CompareTarget::Version(reader.i64("compare version")?),
            1 => CompareTarget::Create(Revision(reader.i64("compare create revision")?)),
            2 => CompareTarget::Mod(Revision(reader.i64("compare mod revision")?)),
            3 => CompareTarget::Value(reader.bytes("compare value")?),
            4 => CompareTarget::Lease(LeaseId(reader.i64("compare lease")?)),
            other => return Err(unknown("compare target", other)),
        };
        let key = reader.bytes("compare key")?;
        let range_end = reader.bytes("compare range_end")?;
        Ok(Self { result, target, key, range_end })
    }
}

impl TxnRequest {
    /// Encodes recursively. The depth is bounded as in the decoder, because the request has passed
    /// the size checks.
    fn encode(&self, writer: &mut Writer) {
        writer.count(self.compare.len());
        for compare in &self.compare {
            compare.encode(writer);
        }
        for branch in [&self.success, &self.failure] {
            writer.count(branch.len());
            for op in branch {
                op.encode(writer);
            }
        }
    }

    /// Decodes a transaction recursively. The nesting depth is limited to [`DEPTH_MAX`].
    fn decode(reader: &mut Reader, depth: usize) -> Result<Self, DecodeError> {
        check_depth(depth)?;
        let count = reader.count("compare count", 1)?;
        let compare = (0..count).map(|_| Compare::decode(reader)).collect::<Result<_, _>>()?;
        let success = Self::decode_branch(reader, depth)?;
        let failure = Self::decode_branch(reader, depth)?;
        Ok(Self { compare, success, failure })
    }

    fn decode_branch(reader: &mut Reader, depth: usize) -> Result<Vec<RequestOp>, DecodeError> {
        let count = reader.count("operation count", 1)?;
        (0..count).map(|_| RequestOp::decode(reader, depth)).collect()
    }
}

impl RequestOp {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Range(range) => range.encode(writer.u8(KIND_RANGE)),
            Self::Put(put) => put.encode(writer.u8(KIND_PUT)),
            Self::DeleteRange(delete) => delete.encode(writer.u8(KIND_DELETE_RANGE)),
            Self::Txn(txn) => txn.encode(writer.u8(KIND_TXN)),
        }
    }

    fn decode(reader: &mut Reader, depth: usize) -> Result<Self, DecodeError> {
        Ok(match reader.u8("operation kind")? {
            KIND_RANGE => Self::Range(RangeRequest::decode(reader)?),
            KIND_PUT => Self::Put(PutRequest::decode(reader)?),
            KIND_DELETE_RANGE => Self::DeleteRange(DeleteRangeRequest::decode(reader)?),
            KIND_TXN => Self::Txn(TxnRequest::decode(reader, depth + 1)?),
            other => return Err(unknown("operation kind", other)),
        })
    }
}

fn variant_number<T: PartialEq>(all: &[T], one: &T) -> u8 {
    let place = all.iter().position(|other| other == one).expect("ALL lists every variant");
    u8::try_from(place).expect("the lists are short")
}

fn decode_variant<T: Copy>(
    all: &[T],
    what: &'static str,
    reader: &mut Reader,
) -> Result<T, DecodeError> {
    let number = reader.u8(what)?;
    all.get(usize::from(number)).copied().ok_or_else(|| unknown(what, number))
}

/// The maximum nesting depth of transactions. The protobuf decoder rejects deeper requests,
/// whatever the limit on operations is.
const DEPTH_MAX: usize = limits::TXN_OPS_MAX;

pub(crate) fn check_depth(depth: usize) -> Result<(), DecodeError> {
    if depth <= DEPTH_MAX {
        return Ok(());
    }
    let value = depth as u64;
    let limit = DEPTH_MAX as u64;
    Err(DecodeError::TooLarge { what: "transaction depth", value, limit })
}

pub(crate) fn encode_leases(leases: &[LeaseId], writer: &mut Writer) {
    writer.count(leases.len());
    leases.iter().for_each(|lease| _ = writer.i64(lease.0));
}

pub(crate) fn decode_leases(reader: &mut Reader) -> Result<Vec<LeaseId>, DecodeError> {
    let count = reader.count("lease count", 8)?;
    (0..count).map(|_| decode_lease(reader)).collect()
}

const KIND_PUT: u8 = 1;
const KIND_DELETE_RANGE: u8 = 2;
const KIND_TXN: u8 = 3;
const KIND_COMPACT: u8 = 4;
const KIND_OPEN_SESSION: u8 = 5;
const KIND_CLOSE_SESSION: u8 = 6;
const KIND_RANGE: u8 = 7;
pub(crate) const KIND_RAISE_VERSION: u8 = 8;
pub(crate) const KIND_GRANT_LEASE: u8 = 9;
pub(crate) const KIND_REVOKE_LEASE: u8 = 10;
pub(crate) const KIND_TEND_LEASES: u8 = 11;
pub(crate) const KIND_AUTH: u8 = 12;
pub(crate) const KIND_SET_LIMITS: u8 = 13;
const KIND_SET_ALARM: u8 = 14;
const KIND_SET_QUOTA: u8 = 15;

const QUERY_ON_BEHALF_OF: u8 = 10;
const QUERY_PAIRS: u8 = 20;
