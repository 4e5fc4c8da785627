//! A minimal streaming decoder for `WatchResponse`s.
//!
//! The load generator often shares a machine with the measured servers. To save CPU, messages are
//! decoded in place, field by field. Values are skipped, as is everything after an event's
//! revision.

use kvraft_client::proto::GRPC_PREFIX_SIZE;
use prost::encoding::decode_varint;

/// Decodes a stream of `WatchResponse`s, and collects the fields that the benchmark needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchDecoder {
    pub(crate) created_count: usize,
    /// Set once a watch was canceled.
    pub(crate) cancel_reason: Option<String>,
    /// The revision of each event, until the caller drains them.
    pub(crate) revisions: Vec<i64>,
    /// Remaining bytes of the current message.
    message_size: usize,
    /// The bytes received so far of an incomplete protobuf field or gRPC length prefix.
    partial: Vec<u8>,
}

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Minimum number of bytes appended to a partial field before decoding is retried.
const STEP_SIZE_BYTES: usize = 512;

impl WatchDecoder {
    /// Decodes the next bytes of the stream. Returns `None` if they are malformed.
    pub(crate) fn read(&mut self, mut bytes: &[u8]) -> Option<()> {
        while !self.partial.is_empty() && !bytes.is_empty() {
            let mut partial = std::mem::take(&mut self.partial);
            let before = partial.len();
            let added = before.max(STEP_SIZE_BYTES).min(bytes.len());
            partial.extend_from_slice(&bytes[..added]);
            match self.read_complete(&partial)? {
                0 => {
                    self.partial = partial;
                    bytes = &bytes[added..];
                }
                size => bytes = &bytes[size.checked_sub(before)?..],
            }
        }
        let size = self.read_complete(bytes)?;
        self.partial.extend_from_slice(&bytes[size..]);
        Some(())
    }

    pub(crate) fn is_mid_message(&self) -> bool {
        self.message_size > 0
    }

    /// Decodes all complete gRPC length prefixes and protobuf fields in `bytes`, and returns the
    /// number of bytes consumed.
    fn read_complete(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut rest = bytes;
        loop {
            if self.message_size == 0 {
                let Some((prefix, after)) = rest.split_first_chunk::<GRPC_PREFIX_SIZE>() else {
                    break;
                };
                let [0, size @ ..] = *prefix else { return None };
                self.message_size = u32::from_be_bytes(size) as usize;
                rest = after;
                continue;
            }
            let within = &rest[..rest.len().min(self.message_size)];
            let mut after = within;
            match field(&mut after) {
                Some(field) => self.record(field)?,
                None if within.len() < self.message_size => break,
                None => return None,
            }
            let size = within.len() - after.len();
            self.message_size -= size;
            rest = &rest[size..];
        }
        Some(bytes.len() - rest.len())
    }

    fn record(&mut self, field: (u64, Value<'_>)) -> Option<()> {
        match field {
            (3, Value::Number(1..)) => self.created_count += 1,
            (4, Value::Number(1..)) => self.cancel_reason = Some("no reason was given".to_owned()),
            (6, Value::Bytes(reason)) => {
                self.cancel_reason = Some(String::from_utf8_lossy(reason).into_owned());
            }
            (11, Value::Bytes(event)) => self.revisions.push(revision(event)?),
            _ => {}
        }
        Some(())
    }
}

/// Returns `kv.mod_revision` of an encoded watch event.
fn revision(event: &[u8]) -> Option<i64> {
    let Value::Bytes(record) = find(event, 2)? else { return None };
    let Value::Number(revision) = find(record, 3)? else { return None };
    Some(revision.cast_signed())
}

#[inline(always)]
fn find(mut message: &[u8], wanted: u64) -> Option<Value<'_>> {
    loop {
        let (number, value) = field(&mut message)?;
        if number == wanted {
            return Some(value);
        }
    }
}

/// Consumes the next field and returns its number and value, or `None` if it is incomplete.
#[inline(always)]
fn field<'a>(message: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let key = decode_varint(message).ok()?;
    let value = decode_varint(message).ok()?;
    match key & 7 {
        0 => Some((key >> 3, Value::Number(value))),
        2 => {
            let (bytes, rest) = message.split_at_checked(usize::try_from(value).ok()?)?;
            *message = rest;
            Some((key >> 3, Value::Bytes(bytes)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::{
        etcdserverpb::WatchResponse,
        mvccpb::{Event, KeyValue},
    };

    use super::*;
    use crate::wire::framed;

    fn messages() -> Vec<u8> {
        let event = |(mod_revision, size)| {
            let key = "k".into();
            let value = vec![7; size].into();
            let kv = KeyValue { key, value, mod_revision, version: 3, ..KeyValue::default() };
            Event { kv: Some(kv), ..Event::default() }
        };
        let events = [(2, 300), (3, 0), (1 << 40, 3 * STEP_SIZE_BYTES)].map(event).into();
        let cancel_reason = "why".to_owned();
        let responses = [
            WatchResponse { watch_id: 9, created: true, ..WatchResponse::default() },
            WatchResponse::default(),
            WatchResponse { watch_id: 9, events, ..WatchResponse::default() },
            WatchResponse { canceled: true, cancel_reason, ..WatchResponse::default() },
        ];
        responses.iter().flat_map(framed).collect()
    }

    #[test]
    fn messages_decode_in_chunks_of_any_size() {
        let bytes = messages();
        let cancel_reason = Some("why".to_owned());
        let revisions = vec![2, 3, 1 << 40];
        let expected =
            WatchDecoder { created_count: 1, cancel_reason, revisions, ..WatchDecoder::default() };
        for size in 1..=bytes.len() {
            let mut decoder = WatchDecoder::default();
            bytes.chunks(size).for_each(|part| decoder.read(part).unwrap());
            assert_eq!(decoder, expected, "in parts of {size} bytes");
        }
    }

    #[test]
    fn field_longer_than_its_message_is_rejected() {
        assert_eq!(WatchDecoder::default().read(&[0, 0, 0, 0, 3, 0x32, 2, b'n', b'o']), None);
    }

    #[test]
    fn corrupt_messages_do_not_panic() {
        kvraft_fuzzing::read_mutated(&[messages()], 3000, |bytes| {
            let mut decoder = WatchDecoder::default();
            bytes.chunks(700).try_for_each(|part| decoder.read(part));
        });
    }
}
