//! Converts a protobuf message to JSON piece by piece, without holding either in memory.
//!
//! Large nested messages and large byte strings are converted incrementally, as they arrive. Every
//! other field is converted whole by [`write_json`].
//!
//! The input comes from this server's own encoders, which write the elements of a repeated field
//! consecutively and use no maps.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Buf as _, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint, encoded_len_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::json::write_json;

/// Fields up to this size are converted whole.
const WHOLE_SIZE_BYTES_MAX: usize = 32 << 10;

/// A field's key and length are at most this long.
const HEAD_SIZE_BYTES_MAX: usize = 15;

pub(super) struct Transcoder {
    /// Bytes that have arrived and are not converted yet.
    input: BytesMut,
    /// Offset of `input` in the message.
    position: usize,
    size_bytes: usize,
    /// The messages that contain `position`, outermost first.
    open: Vec<OpenMessage>,
    /// End offset of the large byte string that contains `position`.
    bytes_end: Option<usize>,
}

struct OpenMessage {
    kind: MessageDescriptor,
    end: usize,
    last_field: Option<FieldDescriptor>,
}

impl OpenMessage {
    /// Writes everything that precedes the next value of a field.
    fn begin_value(&mut self, field: &FieldDescriptor, json: &mut Vec<u8>) {
        match &self.last_field {
            Some(last) if last == field && field.is_list() => return json.push(b','),
            Some(last) if last.is_list() => json.extend_from_slice(b"],"),
            Some(_) => json.push(b','),
            None => json.push(b'{'),
        }
        json.extend_from_slice(value_prefix(field).as_bytes());
        self.last_field = Some(field.clone());
    }

    fn close(self, json: &mut Vec<u8>) {
        json.extend_from_slice(match self.last_field {
            Some(last) if last.is_list() => b"]}",
            Some(_) => b"}",
            None => b"{}",
        });
    }
}

fn value_prefix(field: &FieldDescriptor) -> String {
    format!("\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" })
}

impl Transcoder {
    pub(super) fn new(kind: MessageDescriptor, size_bytes: usize) -> Self {
        let open = vec![OpenMessage { kind, end: size_bytes, last_field: None }];
        Self { input: BytesMut::new(), position: 0, size_bytes, open, bytes_end: None }
    }

    /// The number of bytes of the message that have not been pushed yet.
    pub(super) fn missing_size(&self) -> usize {
        self.size_bytes - self.position - self.input.len()
    }

    /// Takes the next bytes of the message, and appends as much JSON as they complete.
    pub(super) fn push(&mut self, piece: &[u8], json: &mut Vec<u8>) -> Result<(), Status> {
        let is_whole_and_small =
            piece.len() == self.size_bytes && piece.len() <= WHOLE_SIZE_BYTES_MAX;
        if is_whole_and_small && let Some(message) = self.open.pop() {
            self.position = piece.len();
            return write_json(message.kind, piece, json);
        }
        self.input.extend_from_slice(piece);
        while self.step(json)? {}
        let is_truncated = self.missing_size() == 0 && !self.open.is_empty();
        if is_truncated { Err(malformed()) } else { Ok(()) }
    }

    /// Converts the next part of the input. Returns false if more input is needed or the message is
    /// complete.
    fn step(&mut self, json: &mut Vec<u8>) -> Result<bool, Status> {
        if let Some(end) = self.bytes_end {
            return Ok(self.encode_bytes(end, json));
        }
        if let Some(message) = self.open.pop_if(|message| message.end == self.position) {
            message.close(json);
            return Ok(true);
        }
        let may_lack_head = self.input.len() < HEAD_SIZE_BYTES_MAX && self.missing_size() > 0;
        if self.open.is_empty() || may_lack_head {
            return Ok(false);
        }
        let (number, head_size, value_size) = field_head(&self.input).ok_or_else(malformed)?;
        let message = self.open.last_mut().expect("checked above");
        let field = message.kind.get_field(number).ok_or_else(malformed)?;
        let field_size = head_size.saturating_add(value_size);
        if field_size > message.end - self.position {
            return Err(malformed());
        }
        let end = self.position + field_size;
        let is_large = value_size > WHOLE_SIZE_BYTES_MAX;
        // A large field is only opened here, and later steps convert its content.
        let consumed = match field.kind() {
            Kind::Message(kind) if is_large => {
                message.begin_value(&field, json);
                self.open.push(OpenMessage { kind, end, last_field: None });
                head_size
            }
            Kind::Bytes if is_large => {
                message.begin_value(&field, json);
                json.push(b'"');
                self.bytes_end = Some(end);
                head_size
            }
            _ if self.input.len() < field_size => return Ok(false),
            Kind::Message(kind) => {
                message.begin_value(&field, json);
                write_json(kind, &self.input[head_size..field_size], json)?;
                field_size
            }
            _ => {
                write_scalar(message, &field, &self.input[..field_size], json)?;
                field_size
            }
        };
        self.consume(consumed);
        Ok(true)
    }

    /// Base64-encodes the available input of a large `bytes` field that ends at offset `end`.
    /// Returns true once the whole field is encoded.
    fn encode_bytes(&mut self, end: usize, json: &mut Vec<u8>) -> bool {
        let left = end - self.position;
        let is_complete = self.input.len() >= left;
        // Until the last piece, encode a multiple of three bytes, so that base64 adds no padding in
        // the middle.
        let size = if is_complete { left } else { self.input.len() / 3 * 3 };
        json.extend_from_slice(STANDARD.encode(&self.input[..size]).as_bytes());
        self.consume(size);
        if is_complete {
            json.push(b'"');
            self.bytes_end = None;
        }
        is_complete
    }

    fn consume(&mut self, size: usize) {
        self.input.advance(size);
        self.position += size;
    }
}

/// Appends a scalar field as JSON, by converting a one-field message and extracting the value.
fn write_scalar(
    message: &mut OpenMessage,
    field: &FieldDescriptor,
    encoded: &[u8],
    json: &mut Vec<u8>,
) -> Result<(), Status> {
    let mut alone = Vec::new();
    write_json(message.kind.clone(), encoded, &mut alone)?;
    let suffix: &[u8] = if field.is_list() { b"]}" } else { b"}" };
    let value = alone[1..].strip_prefix(value_prefix(field).as_bytes());
    // There is no value to copy if the field has its default value, because JSON omits such fields.
    if let Some(value) = value.and_then(|value| value.strip_suffix(suffix)) {
        message.begin_value(field, json);
        json.extend_from_slice(value);
    }
    Ok(())
}

/// Returns the first field's number, the size of its key and length, and the size of its value.
fn field_head(input: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = input;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let value_size = match wire_type {
        WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
        WireType::Varint => encoded_len_varint(decode_varint(&mut &*rest).ok()?),
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, input.len() - rest.len(), value_size))
}

fn malformed() -> Status {
    Status::internal("kvraft: cannot convert a malformed response to JSON")
}

#[cfg(test)]
mod tests {
    use kvraft_proto::{
        etcdserverpb::{self as pb, response_op::Response},
        mvccpb::KeyValue,
    };
    use prost::Message;

    use super::{super::paths::find, *};

    fn assert_same_json(path: &str, message: &impl Message) {
        let kind = find(path).unwrap().descriptor.output();
        let encoded = message.encode_to_vec();
        let mut expected = Vec::new();
        write_json(kind.clone(), &encoded, &mut expected).unwrap();
        for piece_size in [7, 1000, 65_536, usize::MAX] {
            let mut transcoder = Transcoder::new(kind.clone(), encoded.len());
            let mut json = Vec::new();
            for piece in encoded.chunks(piece_size) {
                transcoder.push(piece, &mut json).unwrap();
                assert!(transcoder.input.len() < WHOLE_SIZE_BYTES_MAX + HEAD_SIZE_BYTES_MAX);
            }
            assert!(json == expected, "{path} in pieces of {piece_size}");
        }
        let truncated = &encoded[..encoded.len() - 1];
        assert!(Transcoder::new(kind, truncated.len()).push(truncated, &mut Vec::new()).is_err());
    }

    #[test]
    fn piecewise_conversion_equals_whole_conversion() {
        let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
        let pair = |size: usize| KeyValue {
            key: "k".into(),
            value: (0..=250).cycle().take(size).collect(),
            lease: -1,
            ..KeyValue::default()
        };
        let kvs = [0, 40_000, 5, 40_001, 40_002].map(pair).to_vec();
        let range = pb::RangeResponse { header, kvs, more: true, count: 300 };
        assert_same_json("/v3/kv/range", &range);
        let txn = |responses: Vec<Response>| pb::TxnResponse {
            header,
            succeeded: true,
            responses: responses
                .into_iter()
                .map(|it| pb::ResponseOp { response: Some(it) })
                .collect(),
        };
        let put = Response::ResponsePut(pb::PutResponse { header, prev_kv: Some(pair(50_000)) });
        let nested = Response::ResponseTxn(txn(vec![Response::ResponseRange(range), put]));
        let empty = Response::ResponseTxn(pb::TxnResponse::default());
        assert_same_json("/v3/kv/txn", &txn(vec![empty.clone(), nested, empty]));
        let keys = vec!["a".into(), vec![1; 40_000].into(), "b".into()];
        let lease = pb::LeaseTimeToLiveResponse { header, id: 4, keys, ..Default::default() };
        assert_same_json("/v3/lease/timetolive", &lease);
    }
}
