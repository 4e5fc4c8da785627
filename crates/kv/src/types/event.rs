//! The protobuf encoding of a watch event.

use bytes::Bytes;
use kvraft_base::{DecodeError, Writer, put_varint, take_varint};

use crate::types::key_value::{KeyValue, field_size, put_bytes, take_bytes};

/// Field numbers of `WatchResponse` and of `Event`.
const FIELD_EVENTS: u64 = 11;
const FIELD_TYPE: u64 = 1;
const FIELD_KV: u64 = 2;
const FIELD_PREV_KV: u64 = 3;
const TYPE_DELETE: u64 = 1;
const WIRE_BYTES: u64 = 2;

pub(crate) fn encode_event(
    is_delete: bool,
    kv: &[u8],
    prev_kv: Option<&Bytes>,
    writer: &mut Writer,
) {
    put_varint(writer, FIELD_EVENTS << 3 | WIRE_BYTES);
    put_varint(writer, event_size(is_delete, kv.len(), prev_kv.map(Bytes::len)) as u64);
    if is_delete {
        put_varint(writer, FIELD_TYPE << 3);
        put_varint(writer, TYPE_DELETE);
    }
    put_bytes(writer, FIELD_KV, kv);
    if let Some(prev_kv) = prev_kv {
        put_bytes(writer, FIELD_PREV_KV, prev_kv);
    }
}

/// The number of bytes that [`encode_event`] writes.
pub(crate) fn event_field_size(is_delete: bool, kv_size: usize, prev_size: Option<usize>) -> usize {
    field_size(event_size(is_delete, kv_size, prev_size))
}

fn event_size(is_delete: bool, kv_size: usize, prev_size: Option<usize>) -> usize {
    let type_size = if is_delete { 2 } else { 0 };
    type_size + field_size(kv_size) + prev_size.map_or(0, field_size)
}

/// An event as a client reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the key was deleted.
    pub is_delete: bool,
    /// The key-value pair. For a deletion it has only the key and revision.
    pub kv: KeyValue,
    /// The previous pair.
    pub prev_kv: Option<KeyValue>,
}

/// Decodes events.
///
/// # Errors
/// [`DecodeError`] if the bytes are not events of this shape.
pub fn decode_events(events: &Bytes) -> Result<Vec<Event>, DecodeError> {
    let mut rest = events.as_ref();
    let mut decoded = Vec::new();
    while !rest.is_empty() {
        // Skip the tag, which is always that of `FIELD_EVENTS`.
        take_varint(&mut rest)?;
        let mut event = take_bytes(&mut rest)?;
        let mut is_delete = false;
        let mut kv = KeyValue::default();
        let mut prev_kv = None;
        while !event.is_empty() {
            match take_varint(&mut event)? >> 3 {
                FIELD_TYPE => is_delete = take_varint(&mut event)? == TYPE_DELETE,
                FIELD_KV => kv = KeyValue::decode(events.slice_ref(take_bytes(&mut event)?))?,
                FIELD_PREV_KV => {
                    let bytes = events.slice_ref(take_bytes(&mut event)?);
                    prev_kv = Some(KeyValue::decode(bytes)?);
                }
                value => return Err(DecodeError::Unknown { what: "field of an event", value }),
            }
        }
        decoded.push(Event { is_delete, kv, prev_kv });
    }
    Ok(decoded)
}
