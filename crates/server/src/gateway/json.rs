//! etcd's messages as JSON: names as in the `.proto` files, 64-bit numbers as text, bytes in
//! base64, nothing that is unset.

use bytes::Buf;
use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::blocking::convert;

/// Messages in one body at most: small ones take many times their text in memory.
const MESSAGE_COUNT_MAX: usize = 1000;

/// What a value takes at most beside its text once it is read: an object has room for many fields.
const VALUE_SIZE_BYTES: usize = 1024;

const READING: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);
const WRITING: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// What the messages of a body take beside its text, about.
pub(super) fn parsed_size(text: &[u8]) -> usize {
    let values = text.iter().filter(|byte| matches!(byte, b'{' | b'[' | b','));
    values.count() * VALUE_SIZE_BYTES
}

/// The messages of a body, one after the other.
pub(super) fn parse(text: &[u8], kind: &MessageDescriptor) -> Result<Vec<DynamicMessage>, Status> {
    let mut json = serde_json::Deserializer::from_slice(text);
    let mut messages = Vec::new();
    while json.end().is_err() {
        if messages.len() == MESSAGE_COUNT_MAX {
            let text = format!("kvraft: more than {MESSAGE_COUNT_MAX} messages in one body");
            return Err(Status::invalid_argument(text));
        }
        let message = DynamicMessage::deserialize_with_options(kind.clone(), &mut json, &READING);
        messages.push(message.map_err(|error| Status::invalid_argument(error.to_string()))?);
    }
    Ok(messages)
}

/// Sends messages as they are, and receives JSON.
#[derive(Clone)]
pub(super) struct JsonCodec {
    /// What is received.
    pub(super) answer: MessageDescriptor,
}

impl Codec for JsonCodec {
    type Encode = DynamicMessage;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for JsonCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(to).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for JsonCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        text(self.answer.clone(), from).map(Some)
    }
}

pub(super) fn text(kind: MessageDescriptor, message: impl Buf) -> Result<Vec<u8>, Status> {
    convert(message.remaining(), || {
        let message = DynamicMessage::decode(kind, message);
        let message = message.map_err(|error| Status::internal(error.to_string()))?;
        let mut json = serde_json::Serializer::new(Vec::new());
        let written = message.serialize_with_options(&mut json, &WRITING);
        written.map_err(|error| Status::internal(error.to_string()))?;
        Ok(json.into_inner())
    })
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::{
        super::{fuzzing::read_body, paths::find},
        *,
    };
    use crate::blocking::tests::{large_answer, others_go_on_during};

    #[test]
    fn a_large_answer_delays_no_other_task() {
        let kind = find("/v3/kv/range").unwrap().descriptor.output();
        let answer = large_answer().encode_to_vec();
        others_go_on_during(move || drop(text(kind.clone(), &answer[..]).unwrap()));
    }

    /// Whatever a body holds, it is refused, or is a message that can travel on.
    #[test]
    fn damaged_bodies_are_refused_or_read() {
        let kind = find("/v3/kv/txn").unwrap().descriptor.input();
        let text = br#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"17"}],
            "success":[{"request_put":{"key":"YQ==","value":"Yg==","lease":"-1"}}],
            "failure":[{"request_range":{"key":"YQ==","limit":3,"keys_only":true}}]}"#;
        assert_eq!(parse(text, &kind).unwrap().len(), 1);
        assert_eq!(parsed_size(br#"{"a":[{},{}]}"#), 5 * VALUE_SIZE_BYTES);
        read_mutated(&[text], 3000, |bytes| read_body(bytes, &kind));
    }
}
