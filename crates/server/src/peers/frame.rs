//! The peer wire format: the handshake (a greeting and its answer) and checksummed frames.
//!
//! Every WebSocket message is one binary frame: a CRC-32C, then the payload. The checksum is seeded
//! with the frame's sequence number on its connection, so a lost, repeated or reordered frame fails
//! its checksum. The greeting and its answer have sequence number 0.
//!
//! ```text
//! frame    u32 crc32c(number, payload) | payload
//! HELLO    u32 magic "kvrp" | u32 protocol min | u32 protocol max | u64 cluster | u64 from |
//!          u64 to
//!          | u64 incarnation | u8 kind of connection | u64 features
//!          | u32 count | count times: u32 length | host:port
//!          | u8 reads by lease: 0, or 1 and u64 election timeout in ns | u32 drift in ppm
//!          | u8 has identity | the server's `PeerIdentity`
//!                                                  (later versions append; ignored here)
//! answer   u8 0 | u32 protocol | u64 incarnation | u64 features         welcome
//!          u8 1 | u32 length | text                                     refused
//!          u8 2 | u64 incarnation             another process runs as this member
//!          u8 3 | u64 index      the dialer was removed
//!          u8 4 | u32 length | text   other terms for reads by lease
//!          u8 5 | u64 index | u32 length | MemberListResponse      only to greetings to member 0
//!               | u8 has identity | `PeerIdentity`
//!          u8 6 | u64 new member | u64 index | u32 length | MemberListResponse
//!                                                  only to a request to replace a member
//!          u8 16 | `EtcdData`       in place of 5, from a server that waits to adopt etcd's data
//!          u8 17 | u64 size         only to a request for etcd's database, which follows in frames
//!          u8 18                    the acceptor has forced a new cluster without the dialer
//!          u8 19 | `RestoreReport`  in place of 5, from a server that waits to restore a backup
//!          u8 20 | `RestoredCopy` | u32 count | count times: u32 length | path | u64 size
//!                                   only to a request for restored files, which follow in frames
//!          u8 21 | u64 incarnation | u64 cluster | u64 hash of the token, or 0
//!                                   only to a request for the acceptor's process
//! ```
//! All numbers are little-endian. A greeting to member 0 requests the member list, for joining.
//! Queries and probes have no identity.
//!
//! If the WebSocket request and its response both have [`DESCRIBE_HEADER`], the acceptor first
//! sends answer 5 unasked, also with sequence number 0. The dialer checks it, and then greets.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{
    ClusterId, DecodeError, Index, MemberId, Reader, Writer, checksum_seeded,
    limits::{FRAME_SIZE_BYTES_CEILING, MEMBER_ADDRESSES_MAX, MEMBER_TEXT_SIZE_BYTES_MAX},
};
use kvraft_proto::etcdserverpb::MemberListResponse;
pub(crate) use kvraft_replica::ConnectionKind;
use kvraft_replica::{
    PeerIdentity,
    startup::{EtcdData, RestoreReport, RestoredCopy},
};
use prost::Message as _;

use super::{Introduction, Replaced, process::ProcessInfo};

/// The only supported protocol version.
pub(super) const PROTOCOL: u32 = 4;
/// The lowest version that a greeting offers. A probe must find a live server of any release, so
/// that a recovery does not abandon it.
const PROTOCOL_OFFERED_MIN: u32 = 1;
/// The feature flags of a connection between peers. None are defined yet.
pub(super) const FEATURES: u64 = 0;
/// In a greeting to member 0: requests that the sending member be replaced.
pub(super) const FEATURE_REPLACE: u64 = 1;
/// In a greeting to member 0: requests etcd's database or the restored files of a waiting server.
pub(super) const FEATURE_FETCH: u64 = 2;
/// In a greeting to member 0: requests the acceptor's [`ProcessInfo`].
pub(super) const FEATURE_PROCESS: u64 = 4;

/// The HTTP header with which a dialer requests the acceptor's description before its greeting.
pub(super) const DESCRIBE_HEADER: &str = "kvraft-describe";

const MAGIC: u32 = u32::from_le_bytes(*b"kvrp");

/// The size of the checksum before each payload.
const SEAL_SIZE: usize = 4;

/// Maximum size of a WebSocket message: the largest payload plus its checksum.
pub(super) const MESSAGE_SIZE_BYTES_MAX: usize = FRAME_SIZE_BYTES_CEILING + SEAL_SIZE;

/// The greeting: the first frame of a connection, which identifies the dialer and its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) protocol_min: u32,
    pub(super) protocol_max: u32,
    pub(super) cluster: ClusterId,
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    pub(super) incarnation: u64,
    pub(super) kind: ConnectionKind,
    pub(super) features: u64,
    /// The dialer's addresses, so that a peer that does not know the dialer yet can dial it back.
    pub(super) addresses: Vec<String>,
    /// The lease read settings, if enabled.
    pub(super) lease: Option<LeaseTerms>,
    /// The data that identifies the dialer's cluster. `None` in a query or a probe.
    pub(super) identity: Option<Box<PeerIdentity>>,
}

/// The settings that must match on all servers for lease reads: how long followers refuse to elect
/// another leader, and how much of that time clock drift may consume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseTerms {
    /// The election timeout.
    pub(crate) election_timeout: Duration,
    /// Greatest difference in rate between two clocks, in parts per million.
    pub(crate) drift_ppm_max: u32,
}

impl LeaseTerms {
    /// Formats the lease read settings, using the names of their configuration keys.
    pub(super) fn describe(terms: Option<Self>) -> String {
        match terms {
            None => "lease-reads = false".to_owned(),
            Some(Self { election_timeout, drift_ppm_max }) => format!(
                "lease-reads = true, election-timeout = {election_timeout:?} and \
                 clock-drift-max = {drift_ppm_max}"
            ),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum HelloError {
    #[error("the peer offers protocol versions {min} to {max}, but this server has {PROTOCOL}")]
    Version { min: u32, max: u32 },
    /// Both servers log this text.
    #[error(
        "kvraft {} cannot share a cluster with a release before 0.3.1: run 0.3.1 on every member \
         first, and then upgrade as docs/guides/upgrades.md describes",
        env!("CARGO_PKG_VERSION")
    )]
    Outdated,
    #[error("malformed handshake: {0}")]
    Malformed(#[from] DecodeError),
}

impl Hello {
    /// Creates a greeting with incarnation 0, so that its connection never replaces one of a
    /// running server.
    pub(super) fn new(cluster: ClusterId, from: MemberId, to: MemberId) -> Self {
        Self {
            protocol_min: PROTOCOL_OFFERED_MIN,
            protocol_max: PROTOCOL,
            cluster,
            from,
            to,
            incarnation: 0,
            kind: ConnectionKind::Bulk,
            features: FEATURES,
            addresses: Vec::new(),
            lease: None,
            identity: None,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u32(MAGIC);
        writer.u32(self.protocol_min);
        writer.u32(self.protocol_max);
        writer.u64(self.cluster.0);
        writer.u64(self.from.0);
        writer.u64(self.to.0);
        writer.u64(self.incarnation);
        writer.u8(self.kind.number());
        writer.u64(self.features);
        writer.count(self.addresses.len());
        for address in &self.addresses {
            writer.bytes(address.as_bytes());
        }
        encode_lease(&mut writer, self.lease);
        encode_identity(&mut writer, self.identity.as_deref());
        writer.finish()
    }

    /// Decodes a greeting. Trailing fields from later versions are ignored.
    pub(super) fn decode(bytes: Bytes) -> Result<Self, HelloError> {
        let mut reader = Reader::new(bytes);
        let magic = reader.u32("magic")?;
        if magic != MAGIC {
            return Err(DecodeError::Unknown { what: "magic", value: u64::from(magic) }.into());
        }
        let min = reader.u32("protocol min")?;
        let max = reader.u32("protocol max")?;
        // Stop here, because an unsupported version may encode the remaining fields differently.
        if max < PROTOCOL {
            return Err(HelloError::Outdated);
        }
        if min > PROTOCOL {
            return Err(HelloError::Version { min, max });
        }
        Ok(Self {
            protocol_min: min,
            protocol_max: max,
            cluster: ClusterId(reader.u64("cluster")?),
            from: MemberId(reader.u64("from")?),
            to: MemberId(reader.u64("to")?),
            incarnation: reader.u64("incarnation")?,
            kind: match reader.u8("kind of connection")? {
                0 => ConnectionKind::Control,
                1 => ConnectionKind::Bulk,
                other => {
                    let value = u64::from(other);
                    return Err(DecodeError::Unknown { what: "kind of connection", value }.into());
                }
            },
            features: reader.u64("features")?,
            addresses: decode_addresses(&mut reader)?,
            lease: decode_lease(&mut reader)?,
            identity: decode_identity(&mut reader)?,
        })
    }
}

fn encode_identity(writer: &mut Writer, identity: Option<&PeerIdentity>) {
    writer.bool(identity.is_some());
    if let Some(identity) = identity {
        identity.encode(writer);
    }
}

/// The frame has passed its checksum, so an identity that ends early is that of an old build.
fn decode_identity(reader: &mut Reader) -> Result<Option<Box<PeerIdentity>>, HelloError> {
    let classify = |error| match error {
        DecodeError::Short { .. } => HelloError::Outdated,
        other => HelloError::Malformed(other),
    };
    if !reader.bool("has identity").map_err(classify)? {
        return Ok(None);
    }
    Ok(Some(Box::new(PeerIdentity::decode(reader).map_err(classify)?)))
}

fn encode_lease(writer: &mut Writer, lease: Option<LeaseTerms>) {
    writer.u8(u8::from(lease.is_some()));
    if let Some(LeaseTerms { election_timeout, drift_ppm_max }) = lease {
        // Saturates at over 500 years.
        writer.u64(u64::try_from(election_timeout.as_nanos()).unwrap_or(u64::MAX));
        writer.u32(drift_ppm_max);
    }
}

fn decode_lease(reader: &mut Reader) -> Result<Option<LeaseTerms>, DecodeError> {
    if !reader.bool("lease reads")? {
        return Ok(None);
    }
    let election_timeout = Duration::from_nanos(reader.u64("election timeout")?);
    Ok(Some(LeaseTerms { election_timeout, drift_ppm_max: reader.u32("drift")? }))
}

fn decode_addresses(reader: &mut Reader) -> Result<Vec<String>, DecodeError> {
    let count = reader.count("addresses", 4)?;
    let too_large = |value: usize, limit: usize| DecodeError::TooLarge {
        what: "address",
        value: value as u64,
        limit: limit as u64,
    };
    if count > MEMBER_ADDRESSES_MAX {
        return Err(too_large(count, MEMBER_ADDRESSES_MAX));
    }
    let mut addresses = Vec::new();
    for _ in 0..count {
        let bytes = reader.bytes("address")?;
        if bytes.len() > MEMBER_TEXT_SIZE_BYTES_MAX {
            return Err(too_large(bytes.len(), MEMBER_TEXT_SIZE_BYTES_MAX));
        }
        let unknown = |_| DecodeError::Unknown { what: "address", value: bytes.len() as u64 };
        addresses.push(std::str::from_utf8(&bytes).map_err(unknown)?.to_owned());
    }
    Ok(addresses)
}

/// The acceptor's response to a greeting. The table at the top of this file explains the variants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HelloResponse {
    Welcome { protocol: u32, incarnation: u64, features: u64 },
    Refused { reason: String },
    Superseded { incarnation: u64 },
    Removed { index: Index },
    OtherTerms { reason: String },
    Members(Introduction, Option<Box<PeerIdentity>>),
    Replaced(Replaced),
    Adopting(Box<EtcdData>),
    Database(u64),
    Abandoned,
    Restoring(RestoreReport),
    Restored(RestoredCopy, Vec<(String, u64)>),
    Process(ProcessInfo),
}

impl HelloResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        match self {
            Self::Welcome { protocol, incarnation, features } => {
                writer.u8(0);
                writer.u32(*protocol);
                writer.u64(*incarnation);
                writer.u64(*features);
            }
            Self::Refused { reason } => {
                writer.u8(1);
                writer.bytes(reason.as_bytes());
            }
            Self::Superseded { incarnation } => {
                writer.u8(2);
                writer.u64(*incarnation);
            }
            Self::Removed { index } => {
                writer.u8(3);
                writer.u64(index.0);
            }
            Self::OtherTerms { reason } => {
                writer.u8(4);
                writer.bytes(reason.as_bytes());
            }
            Self::Members(introduction, identity) => {
                encode_introduction(writer.u8(5), introduction);
                encode_identity(&mut writer, identity.as_deref());
            }
            Self::Replaced(Replaced { member, introduction }) => {
                encode_introduction(writer.u8(6).u64(member.0), introduction);
            }
            Self::Adopting(data) => data.encode(writer.u8(16)),
            Self::Restoring(report) => report.encode(writer.u8(19)),
            Self::Restored(copy, files) => {
                copy.encode(writer.u8(20));
                writer.count(files.len());
                for (path, size) in files {
                    writer.bytes(path.as_bytes()).u64(*size);
                }
            }
            Self::Process(ProcessInfo { incarnation, cluster, token }) => {
                writer.u8(21).u64(*incarnation).u64(cluster.0).u64(token.map_or(0, |it| it.0));
            }
            Self::Abandoned => {
                writer.u8(18);
            }
            Self::Database(size) => {
                writer.u8(17).u64(*size);
            }
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, HelloError> {
        let mut reader = Reader::new(bytes);
        match reader.u8("answer")? {
            0 => Ok(Self::Welcome {
                protocol: reader.u32("protocol")?,
                incarnation: reader.u64("incarnation")?,
                features: reader.u64("features")?,
            }),
            1 => Ok(Self::Refused { reason: decode_reason(&mut reader)? }),
            2 => Ok(Self::Superseded { incarnation: reader.u64("incarnation")? }),
            3 => Ok(Self::Removed { index: Index(reader.u64("index")?) }),
            4 => Ok(Self::OtherTerms { reason: decode_reason(&mut reader)? }),
            5 => {
                Ok(Self::Members(decode_introduction(&mut reader)?, decode_identity(&mut reader)?))
            }
            6 => Ok(Self::Replaced(Replaced {
                member: MemberId(reader.u64("new member")?),
                introduction: decode_introduction(&mut reader)?,
            })),
            16 => Ok(Self::Adopting(Box::new(EtcdData::decode(&mut reader)?))),
            17 => Ok(Self::Database(reader.u64("database size")?)),
            18 => Ok(Self::Abandoned),
            19 => Ok(Self::Restoring(RestoreReport::decode(&mut reader)?)),
            20 => {
                Ok(Self::Restored(RestoredCopy::decode(&mut reader)?, decode_files(&mut reader)?))
            }
            21 => Ok(Self::Process(ProcessInfo {
                incarnation: reader.u64("incarnation")?,
                cluster: ClusterId(reader.u64("cluster")?),
                token: Some(reader.u64("token")?).filter(|hash| *hash != 0).map(ClusterId),
            })),
            other => Err(DecodeError::Unknown { what: "answer", value: u64::from(other) }.into()),
        }
    }
}

fn encode_introduction(writer: &mut Writer, Introduction { index, list }: &Introduction) {
    writer.u64(index.0).bytes(&list.encode_to_vec());
}

fn decode_introduction(reader: &mut Reader) -> Result<Introduction, DecodeError> {
    let index = Index(reader.u64("index")?);
    let list = reader.bytes("members")?;
    let malformed = |_| DecodeError::Unknown { what: "members", value: 5 };
    Ok(Introduction { index, list: MemberListResponse::decode(list).map_err(malformed)? })
}

/// Decodes paths and sizes. The receiver creates these files, so any other path is an error.
fn decode_files(reader: &mut Reader) -> Result<Vec<(String, u64)>, DecodeError> {
    let mut files = Vec::new();
    for _ in 0..reader.count("files", 12)? {
        let bytes = reader.bytes("path")?;
        let path = str::from_utf8(&bytes).ok().filter(|path| kvraft_store::is_state_file(path));
        let unknown = DecodeError::Unknown { what: "path", value: bytes.len() as u64 };
        files.push((path.ok_or(unknown)?.to_owned(), reader.u64("file size")?));
    }
    Ok(files)
}

fn decode_reason(reader: &mut Reader) -> Result<String, DecodeError> {
    Ok(String::from_utf8_lossy(&reader.bytes("reason")?).into_owned())
}

/// Prepends the checksum to a payload.
pub(super) fn seal(number: u64, payload: &[u8]) -> Bytes {
    assert!(payload.len() <= FRAME_SIZE_BYTES_CEILING, "oversized frames are refused by send");
    let mut frame = Vec::with_capacity(SEAL_SIZE + payload.len());
    frame.extend_from_slice(&checksum_seeded(number, payload).to_le_bytes());
    frame.extend_from_slice(payload);
    Bytes::from(frame)
}

/// Verifies a frame and returns its payload without copying.
pub(super) fn unseal(number: u64, frame: Bytes) -> Result<Bytes, DecodeError> {
    let mut reader = Reader::new(frame);
    let expected = reader.u32("checksum")?;
    let payload = reader.rest();
    if payload.len() > FRAME_SIZE_BYTES_CEILING {
        let value = payload.len() as u64;
        let limit = FRAME_SIZE_BYTES_CEILING as u64;
        return Err(DecodeError::TooLarge { what: "frame", value, limit });
    }
    if checksum_seeded(number, &payload) != expected {
        return Err(DecodeError::Checksum { what: "frame" });
    }
    Ok(payload)
}
