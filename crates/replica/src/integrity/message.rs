//! The messages of repair and hash comparison, carried in [`Frame::Integrity`].
//!
//! Any message may be lost, duplicated or delayed. Earlier builds drop all of them.

use bytes::Bytes;
use kvraft_base::{DecodeError, Index, MemberId, Reader, Revision, Writer};
use kvraft_kv::HashPart;

use crate::messages::{ConnectionKind, Frame, HashKind, LaneOutput, send};

const KIND_RECORDS_WANTED: u8 = 1;
const KIND_RECORDS: u8 = 2;
const KIND_REBUILD_WANTED: u8 = 3;
const KIND_REBUILD_GRANTED: u8 = 4;
const KIND_HASH_WANTED: u8 = 5;
const KIND_HASH: u8 = 6;
const KIND_DISCARD_WANTED: u8 = 7;
const KIND_DISCARD_GRANTED: u8 = 8;
/// A kind of its own, so that builds without parts drop it instead of hashing all records.
const KIND_PART_HASH_WANTED: u8 = 9;

/// The maximum number of records in one request or response.
pub(super) const RECORD_COUNT_MAX: usize = 256;

/// A record's key, and its value unless the sender's table has no such record.
pub(crate) type RecordCopy = (Bytes, Option<Bytes>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// Requests the records with these keys.
    RecordsWanted(Vec<Bytes>),
    /// The response, from a table that holds all entries up to `applied`. It omits records that are
    /// damaged there too, and those beyond its size limit.
    Records { applied: Index, copies: Vec<RecordCopy> },
    /// Requests permission to discard a table that holds all entries up to `applied`.
    RebuildWanted { round: u64, applied: Index },
    /// Grants a `RebuildWanted` request: the sender's state is intact and at least as new as the
    /// requester's.
    RebuildGranted { round: u64 },
    /// Requests permission to discard an intact table that holds all entries up to `applied`, which
    /// would leave `room_bytes` for the cluster's data.
    DiscardWanted { round: u64, applied: Index, room_bytes: u64 },
    /// Grants a `DiscardWanted` request: the sender's table is intact, newer, and fits.
    DiscardGranted { round: u64, table_bytes: u64 },
    /// Requests a hash of the state at `index`. `part` applies only to a hash of records.
    HashWanted { kind: HashKind, round: u64, index: Index, part: HashPart },
    /// The response.
    Hash { kind: HashKind, round: u64, hash: u64 },
}

impl Message {
    pub(crate) fn send(&self, to: MemberId, out: &mut Vec<LaneOutput>) {
        let is_large = matches!(self, Self::Records { .. });
        let kind = if is_large { ConnectionKind::Bulk } else { ConnectionKind::Control };
        send(to, kind, &Frame::Integrity(self.encode()), out);
    }

    /// Whether an encoded message belongs to the hash comparison, as opposed to repair.
    pub(crate) fn is_comparison(encoded: &[u8]) -> bool {
        matches!(encoded.first(), Some(&(KIND_HASH_WANTED | KIND_PART_HASH_WANTED | KIND_HASH)))
    }

    fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        match self {
            Self::RecordsWanted(keys) => {
                writer.u8(KIND_RECORDS_WANTED).count(keys.len());
                keys.iter().for_each(|key| _ = writer.bytes(key));
            }
            Self::Records { applied, copies } => {
                writer.u8(KIND_RECORDS).u64(applied.0).count(copies.len());
                for (key, value) in copies {
                    writer.bytes(key).bool(value.is_some());
                    if let Some(value) = value {
                        writer.bytes(value);
                    }
                }
            }
            Self::RebuildWanted { round, applied } => {
                writer.u8(KIND_REBUILD_WANTED).u64(*round).u64(applied.0);
            }
            Self::RebuildGranted { round } => _ = writer.u8(KIND_REBUILD_GRANTED).u64(*round),
            Self::DiscardWanted { round, applied, room_bytes } => {
                writer.u8(KIND_DISCARD_WANTED).u64(*round).u64(applied.0).u64(*room_bytes);
            }
            Self::DiscardGranted { round, table_bytes } => {
                writer.u8(KIND_DISCARD_GRANTED).u64(*round).u64(*table_bytes);
            }
            Self::HashWanted { kind, round, index, part: HashPart::WHOLE } => {
                writer.u8(KIND_HASH_WANTED).u8(*kind as u8).u64(*round).u64(index.0);
            }
            Self::HashWanted { kind, round, index, part } => {
                writer.u8(KIND_PART_HASH_WANTED).u8(*kind as u8).u64(*round).u64(index.0);
                writer.i64(part.first.0).u64(part.size_bytes);
            }
            Self::Hash { kind, round, hash } => {
                writer.u8(KIND_HASH).u8(*kind as u8).u64(*round).u64(*hash);
            }
        }
        writer.finish()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let message = match reader.u8("message kind")? {
            KIND_RECORDS_WANTED => {
                Self::RecordsWanted(decode_records(&mut reader, |it| it.bytes("record key"))?)
            }
            KIND_RECORDS => Self::Records {
                applied: Index(reader.u64("applied")?),
                copies: decode_records(&mut reader, decode_copy)?,
            },
            KIND_REBUILD_WANTED => Self::RebuildWanted {
                round: reader.u64("round")?,
                applied: Index(reader.u64("applied")?),
            },
            KIND_REBUILD_GRANTED => Self::RebuildGranted { round: reader.u64("round")? },
            KIND_DISCARD_WANTED => Self::DiscardWanted {
                round: reader.u64("round")?,
                applied: Index(reader.u64("applied")?),
                room_bytes: reader.u64("room")?,
            },
            KIND_DISCARD_GRANTED => Self::DiscardGranted {
                round: reader.u64("round")?,
                table_bytes: reader.u64("table size")?,
            },
            kind @ (KIND_HASH_WANTED | KIND_PART_HASH_WANTED) => Self::HashWanted {
                kind: decode_kind(&mut reader)?,
                round: reader.u64("round")?,
                index: Index(reader.u64("index")?),
                part: if kind == KIND_HASH_WANTED {
                    HashPart::WHOLE
                } else {
                    decode_part(&mut reader)?
                },
            },
            KIND_HASH => Self::Hash {
                kind: decode_kind(&mut reader)?,
                round: reader.u64("round")?,
                hash: reader.u64("hash")?,
            },
            other => {
                return Err(DecodeError::Unknown { what: "message kind", value: other.into() });
            }
        };
        reader.finish()?;
        Ok(message)
    }
}

fn decode_records<T>(
    reader: &mut Reader,
    decode: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let what = "record count";
    let count = reader.count(what, size_of::<u32>())?;
    if count > RECORD_COUNT_MAX {
        let value = count as u64;
        let limit = RECORD_COUNT_MAX as u64;
        return Err(DecodeError::TooLarge { what, value, limit });
    }
    (0..count).map(|_| decode(reader)).collect()
}

fn decode_copy(reader: &mut Reader) -> Result<RecordCopy, DecodeError> {
    let key = reader.bytes("record key")?;
    let value = reader.bool("record exists")?.then(|| reader.bytes("record"));
    Ok((key, value.transpose()?))
}

fn decode_part(reader: &mut Reader) -> Result<HashPart, DecodeError> {
    let first = Revision(reader.i64("first revision")?);
    Ok(HashPart { first, size_bytes: reader.u64("part size")? })
}

fn decode_kind(reader: &mut Reader) -> Result<HashKind, DecodeError> {
    match reader.u8("hash kind")? {
        0 => Ok(HashKind::State),
        1 => Ok(HashKind::Records),
        other => Err(DecodeError::Unknown { what: "hash kind", value: other.into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Message> {
        let round = 7;
        let applied = Index(9);
        let copies = vec![("a".into(), Some("value".into())), ("b".into(), None)];
        let kind = HashKind::Records;
        let part = HashPart { first: Revision(5), size_bytes: 6 };
        vec![
            Message::RecordsWanted(vec!["a".into(), "b".into()]),
            Message::Records { applied, copies },
            Message::RebuildWanted { round, applied },
            Message::RebuildGranted { round },
            Message::DiscardWanted { round, applied, room_bytes: 3 },
            Message::DiscardGranted { round, table_bytes: 4 },
            Message::HashWanted { kind, round, index: applied, part: HashPart::WHOLE },
            Message::HashWanted { kind, round, index: applied, part },
            Message::Hash { kind: HashKind::State, round, hash: u64::MAX },
        ]
    }

    #[test]
    fn messages_round_trip() {
        for message in samples() {
            assert_eq!(Message::decode(message.encode()), Ok(message));
        }
    }

    #[test]
    fn oversized_request_is_rejected() {
        let request = Message::RecordsWanted(vec![Bytes::new(); RECORD_COUNT_MAX + 1]);
        assert!(matches!(Message::decode(request.encode()), Err(DecodeError::TooLarge { .. })));
    }
}
