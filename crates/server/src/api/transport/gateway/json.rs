//! The JSON encoding of etcd's messages: field names from the `.proto` files, 64-bit numbers as
//! strings, bytes in base64, and unset fields omitted.

use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde::Deserialize as _;
use serde_json::{Deserializer, Value, de::SliceRead};
use tonic::Status;

use super::line_breaks::remove_line_breaks;

/// Maximum messages per body. A small message takes many times its text size in memory.
const MESSAGE_COUNT_MAX: usize = 1000;

/// An upper bound on the memory overhead of a parsed value. An object reserves room for many
/// fields.
const VALUE_SIZE_BYTES: usize = 1024;

const READING: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);
const WRITING: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// Estimates the memory that a body's parsed messages need in addition to its text.
pub(super) fn parsed_size(text: &[u8]) -> usize {
    let values = text.iter().filter(|byte| matches!(byte, b'{' | b'[' | b','));
    values.count() * VALUE_SIZE_BYTES
}

/// Parses the concatenated messages of a body.
pub(super) fn parse(text: &[u8], kind: &MessageDescriptor) -> Result<Vec<DynamicMessage>, Status> {
    let mut json = Deserializer::from_slice(text);
    let has_escapes = text.contains(&b'\\');
    let mut messages = Vec::new();
    // `end` fails while anything but whitespace remains.
    while json.end().is_err() {
        if messages.len() == MESSAGE_COUNT_MAX {
            let text = format!("kvraft: more than {MESSAGE_COUNT_MAX} messages in one body");
            return Err(Status::invalid_argument(text));
        }
        let message = parse_message(&mut json, kind, has_escapes);
        messages.push(message.map_err(|error| Status::invalid_argument(error.to_string()))?);
    }
    Ok(messages)
}

fn parse_message(
    json: &mut Deserializer<SliceRead<'_>>,
    kind: &MessageDescriptor,
    has_escapes: bool,
) -> Result<DynamicMessage, serde_json::Error> {
    // A JSON string can hold a line break only as an escape. Without escapes there is none to
    // remove, so parse the text directly.
    if !has_escapes {
        return DynamicMessage::deserialize_with_options(kind.clone(), json, &READING);
    }
    let mut message = Value::deserialize(json)?;
    remove_line_breaks(&mut message, kind);
    DynamicMessage::deserialize_with_options(kind.clone(), message, &READING)
}

/// Appends the JSON form of an encoded message.
pub(super) fn write_json(
    kind: MessageDescriptor,
    encoded: &[u8],
    json: &mut Vec<u8>,
) -> Result<(), Status> {
    let message = DynamicMessage::decode(kind, encoded);
    let message = message.map_err(|error| Status::internal(error.to_string()))?;
    let written = message.serialize_with_options(&mut serde_json::Serializer::new(json), &WRITING);
    written.map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::{
        super::{fuzzing::read_body, paths::find},
        *,
    };

    #[test]
    fn line_breaks_are_skipped_in_base64_and_kept_in_text() {
        let parsed =
            |path, text: &str| parse(text.as_bytes(), &find(path).unwrap().descriptor.input());
        let plain = r#"{"compare":[{"key":"YWJjZA==","value":"Pz8/"}],
            "success":[{"requestTxn":{"failure":[
                {"request_put":{"key":"YWJjZA==","lease":7}}]}}]}"#;
        for key in [r"YWJj\nZA==\n", r"\r\nYW\r\nJjZA=\n=", r"YWJj\u000aZA"] {
            let broken = plain.replace("YWJjZA==", key).replace('/', r"\/");
            assert_eq!(
                parsed("/v3/kv/txn", &broken).unwrap(),
                parsed("/v3/kv/txn", plain).unwrap()
            );
        }
        assert!(parsed("/v3/kv/put", r#"{"key":"YWJj\tZA=="}"#).is_err());
        let login = parsed("/v3/auth/authenticate", r#"{"password":"a\nb"}"#).unwrap();
        assert_eq!(login[0].get_field_by_name("password").unwrap().as_str(), Some("a\nb"));
    }

    /// Any body is either rejected or yields a valid message.
    #[test]
    fn mutated_bodies_never_panic() {
        let kind = find("/v3/kv/txn").unwrap().descriptor.input();
        let text = br#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"17"}],
            "success":[{"request_put":{"key":"YQ==","value":"Yg==","lease":"-1"}}],
            "failure":[{"request_range":{"key":"YQ==","limit":3,"keys_only":true}}]}"#;
        assert_eq!(parse(text, &kind).unwrap().len(), 1);
        assert_eq!(parsed_size(br#"{"a":[{},{}]}"#), 5 * VALUE_SIZE_BYTES);
        read_mutated(&[text], 3000, |bytes| read_body(bytes, &kind));
    }
}
