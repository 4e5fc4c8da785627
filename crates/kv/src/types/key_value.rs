//! The record of one change to one key: etcd's `mvccpb.KeyValue` and its protobuf encoding.
//!
//! The codec is written by hand because the table stores these bytes and `HashKV` hashes them. They
//! must match etcd's exactly: fields in numeric order, with zero and empty fields omitted.
//!
//! Invariants: decoding is bounded by the input and never panics; unknown fields are skipped, as
//! protobuf requires.

use bytes::Bytes;
use kvraft_base::{DecodeError, LeaseId, Revision, Writer, put_varint, take_varint};

use crate::types::rev_key::RevKey;

/// One key at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The revision at which the key was last created.
    pub create_revision: Revision,
    /// The revision at which the key was last written.
    pub mod_revision: Revision,
    /// The number of writes since the key was created.
    pub version: i64,
    /// The value.
    pub value: Bytes,
    /// The attached lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

/// A decoded record that borrows from the bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fields<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) version: i64,
    pub(crate) value: &'a [u8],
    pub(crate) lease: LeaseId,
}

impl KeyValue {
    /// The protobuf encoding.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(self.key.len() + self.value.len() + OVERHEAD_BYTES);
        put_bytes(&mut writer, FIELD_KEY, &self.key);
        put_number(&mut writer, FIELD_CREATE_REVISION, self.create_revision.0);
        put_number(&mut writer, FIELD_MOD_REVISION, self.mod_revision.0);
        put_number(&mut writer, FIELD_VERSION, self.version);
        put_bytes(&mut writer, FIELD_VALUE, &self.value);
        put_number(&mut writer, FIELD_LEASE, self.lease.0);
        writer.finish()
    }

    /// Drops the value. Copies the key, which would otherwise keep the whole row in memory.
    pub(crate) fn without_value(self) -> Self {
        Self { key: Bytes::copy_from_slice(&self.key), value: Bytes::new(), ..self }
    }

    /// Decodes a record. Byte strings share the input's buffer.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not a protobuf message of this shape.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let fields = Fields::decode(&bytes)?;
        Ok(Self {
            key: share(&bytes, fields.key),
            create_revision: Revision(fields.create_revision),
            mod_revision: Revision(fields.mod_revision),
            version: fields.version,
            value: share(&bytes, fields.value),
            lease: fields.lease,
        })
    }
}

/// The bytes that a value of this size adds to a record.
pub(crate) fn value_field_size(size_bytes: usize) -> usize {
    // An empty field is omitted.
    if size_bytes == 0 { 0 } else { field_size(size_bytes) }
}

/// The encoded size of a protobuf field: a one-byte tag, the length and the content.
pub(crate) fn field_size(content_size: usize) -> usize {
    // A varint holds 7 bits per byte.
    let length_size = content_size.max(1).ilog2() as usize / 7 + 1;
    1 + length_size + content_size
}

/// Appends a tombstone record. As in etcd, it contains only the key.
pub(crate) fn encode_tombstone(key: &[u8], writer: &mut Writer) {
    put_bytes(writer, FIELD_KEY, key);
}

/// Appends the key-value pair of a delete event, as sent to watchers.
pub(crate) fn encode_deleted(key: &[u8], revision: i64, writer: &mut Writer) {
    put_bytes(writer, FIELD_KEY, key);
    put_number(writer, FIELD_MOD_REVISION, revision);
}

impl<'a> Fields<'a> {
    /// Decodes a record's row, and rejects contents that no request could have written.
    pub(crate) fn of_record(rev: RevKey, row: &'a [u8]) -> Result<Self, DecodeError> {
        let fields = Self::decode(row)?;
        // `etcdutl snapshot restore --bump-revision` raises the revision with an empty row. etcd
        // treats it as a change to the empty key, which no request can address.
        if row.is_empty() && !rev.tombstone {
            return Ok(fields);
        }
        let wrong = |what, value: i64| DecodeError::Unknown { what, value: value.cast_unsigned() };
        if fields.key.is_empty() {
            return Err(wrong("revision of a record with an empty key", rev.main));
        }
        if !rev.tombstone && fields.mod_revision != rev.main {
            return Err(wrong("mod_revision of a record", fields.mod_revision));
        }
        Ok(fields)
    }

    /// Decodes only the fields of a put that precede its value.
    pub(crate) fn decode_head(mut bytes: &'a [u8]) -> Option<Self> {
        let expect_tag = |bytes: &mut &[u8], field: u64, wire: u64| {
            (take_varint(bytes).ok()? == field << 3 | wire).then_some(())
        };
        expect_tag(&mut bytes, FIELD_KEY, WIRE_BYTES)?;
        let key = take_bytes(&mut bytes).ok()?;
        let mut number = |field| {
            expect_tag(&mut bytes, field, WIRE_VARINT)?;
            take_number(&mut bytes).ok()
        };
        Some(Self {
            key,
            create_revision: number(FIELD_CREATE_REVISION)?,
            mod_revision: number(FIELD_MOD_REVISION)?,
            version: number(FIELD_VERSION)?,
            ..Self::default()
        })
    }

    pub(crate) fn decode(mut bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut fields = Self::default();
        while !bytes.is_empty() {
            let tag = take_varint(&mut bytes)?;
            match (tag >> 3, tag & 7) {
                (FIELD_KEY, WIRE_BYTES) => fields.key = take_bytes(&mut bytes)?,
                (FIELD_CREATE_REVISION, WIRE_VARINT) => {
                    fields.create_revision = take_number(&mut bytes)?;
                }
                (FIELD_MOD_REVISION, WIRE_VARINT) => {
                    fields.mod_revision = take_number(&mut bytes)?;
                }
                (FIELD_VERSION, WIRE_VARINT) => fields.version = take_number(&mut bytes)?,
                (FIELD_VALUE, WIRE_BYTES) => fields.value = take_bytes(&mut bytes)?,
                (FIELD_LEASE, WIRE_VARINT) => fields.lease = LeaseId(take_number(&mut bytes)?),
                (number, wire) => skip(&mut bytes, number, wire)?,
            }
        }
        Ok(fields)
    }
}

/// Returns `part`, a slice of `bytes`, without copying it.
fn share(bytes: &Bytes, part: &[u8]) -> Bytes {
    if part.is_empty() { Bytes::new() } else { bytes.slice_ref(part) }
}

pub(crate) fn put_bytes(writer: &mut Writer, field: u64, value: &[u8]) {
    if value.is_empty() {
        return;
    }
    put_varint(writer, field << 3 | WIRE_BYTES);
    put_varint(writer, value.len() as u64);
    writer.raw(value);
}

fn put_number(writer: &mut Writer, field: u64, value: i64) {
    if value == 0 {
        return;
    }
    put_varint(writer, field << 3 | WIRE_VARINT);
    put_varint(writer, value.cast_unsigned());
}

fn take_number(bytes: &mut &[u8]) -> Result<i64, DecodeError> {
    take_varint(bytes).map(u64::cast_signed)
}

pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let size = take_varint(bytes)?;
    let limit = bytes.len() as u64;
    match usize::try_from(size) {
        Ok(size) if size <= bytes.len() => {
            let (part, rest) = bytes.split_at(size);
            *bytes = rest;
            Ok(part)
        }
        _ => Err(DecodeError::TooLarge { what: "record field", value: size, limit }),
    }
}

/// Skips an unknown field. A known field number is an error here: it has the wrong wire type.
fn skip(bytes: &mut &[u8], number: u64, wire: u64) -> Result<(), DecodeError> {
    if number <= FIELD_LEASE {
        return Err(DecodeError::Unknown { what: "record field", value: number << 3 | wire });
    }
    let size = match wire {
        WIRE_VARINT => return take_varint(bytes).map(drop),
        WIRE_BYTES => return take_bytes(bytes).map(drop),
        WIRE_FIXED_64 => 8,
        WIRE_FIXED_32 => 4,
        other => return Err(DecodeError::Unknown { what: "wire type", value: other }),
    };
    let Some(rest) = bytes.get(size..) else {
        return Err(DecodeError::Short { what: "record field", missing: size - bytes.len() });
    };
    *bytes = rest;
    Ok(())
}

const FIELD_KEY: u64 = 1;
const FIELD_CREATE_REVISION: u64 = 2;
const FIELD_MOD_REVISION: u64 = 3;
const FIELD_VERSION: u64 = 4;
const FIELD_VALUE: u64 = 5;
const FIELD_LEASE: u64 = 6;
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED_64: u64 = 1;
const WIRE_BYTES: u64 = 2;
const WIRE_FIXED_32: u64 = 5;
/// The bytes reserved in an encoded record, in addition to its key and value, for protobuf tags,
/// lengths and numeric fields.
const OVERHEAD_BYTES: usize = 64;
