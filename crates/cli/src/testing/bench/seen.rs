//! A minimal streaming decoder for `WatchResponse`s.
//!
//! Watchers share the machine with the measured servers. To save CPU, messages are decoded in
//! place, field by field. Values are skipped, as is everything after an event's revision.

use super::wire::PREFIX_SIZE;

/// The relevant fields of all messages decoded so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) created_count: usize,
    /// Set once a watch was canceled.
    pub(super) cancel_reason: Option<String>,
    /// The revision of each event, until the caller drains them.
    pub(super) revisions: Vec<i64>,
    /// Remaining bytes of the current message.
    message_size: usize,
    /// The start of an incomplete field or prefix.
    partial: Vec<u8>,
}

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Minimum number of bytes appended to a partial field before decoding is retried.
const STEP_SIZE_BYTES: usize = 512;

impl Seen {
    /// Decodes the next bytes of the stream. Returns `None` if they are malformed.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> Option<()> {
        while !self.partial.is_empty() && !bytes.is_empty() {
            let mut partial = std::mem::take(&mut self.partial);
            let before = partial.len();
            let added = before.max(STEP_SIZE_BYTES).min(bytes.len());
            partial.extend_from_slice(&bytes[..added]);
            match self.read_whole(&partial)? {
                0 => (self.partial, bytes) = (partial, &bytes[added..]),
                size => bytes = &bytes[size.checked_sub(before)?..],
            }
        }
        let size = self.read_whole(bytes)?;
        self.partial.extend_from_slice(&bytes[size..]);
        Some(())
    }

    pub(super) fn is_amid_message(&self) -> bool {
        0 < self.message_size
    }

    /// Decodes all complete prefixes and fields, and returns the number of bytes consumed.
    fn read_whole(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut rest = bytes;
        loop {
            if self.message_size == 0 {
                let Some((prefix, after)) = rest.split_first_chunk::<PREFIX_SIZE>() else { break };
                let [0, size @ ..] = *prefix else { return None };
                (self.message_size, rest) = (u32::from_be_bytes(size) as usize, after);
                continue;
            }
            let within = &rest[..rest.len().min(self.message_size)];
            let mut after = within;
            match field(&mut after) {
                Some(field) => self.note(field)?,
                None if within.len() < self.message_size => break,
                None => return None,
            }
            let size = within.len() - after.len();
            self.message_size -= size;
            rest = &rest[size..];
        }
        Some(bytes.len() - rest.len())
    }

    fn note(&mut self, field: (u64, Value<'_>)) -> Option<()> {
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

/// The `mod_revision` of an event's record.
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
    let key = varint(message)?;
    let value = varint(message)?;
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

/// Decodes a varint. `prost`'s version is not inlined and would take a quarter of a watcher's time.
#[inline(always)]
fn varint(message: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *message.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::{
        etcdserverpb::WatchResponse,
        mvccpb::{Event, KeyValue},
    };

    use super::{super::wire::framed, *};

    fn messages() -> Vec<u8> {
        let event = |(mod_revision, size)| {
            let (key, value) = ("k".into(), vec![7; size].into());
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
    fn messages_are_read_wherever_they_are_cut() {
        let bytes = messages();
        let (cancel_reason, revisions) = (Some("why".to_owned()), vec![2, 3, 1 << 40]);
        let expected = Seen { created_count: 1, cancel_reason, revisions, ..Seen::default() };
        for size in 1..=bytes.len() {
            let mut seen = Seen::default();
            bytes.chunks(size).for_each(|part| seen.read(part).unwrap());
            assert_eq!(seen, expected, "in parts of {size} bytes");
        }
    }

    #[test]
    fn a_field_that_is_longer_than_its_message_is_refused() {
        assert_eq!(Seen::default().read(&[0, 0, 0, 0, 3, 0x32, 2, b'n', b'o']), None);
    }

    #[test]
    fn damaged_messages_are_refused_or_read() {
        kvraft_fuzzing::read_mutated(&[messages()], 3000, |bytes| {
            let mut seen = Seen::default();
            bytes.chunks(700).try_for_each(|part| seen.read(part));
        });
    }
}
