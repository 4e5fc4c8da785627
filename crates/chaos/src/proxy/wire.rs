//! Splits, decodes and encodes the messages of gRPC and of the JSON gateway. No IO.

use std::{io::Read as _, sync::LazyLock};

use bytes::{Bytes, BytesMut};
use hyper::{Request, header};
use kvraft_proto::GRPC_PREFIX_SIZE;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use serde::de::IgnoredAny;
use serde_json::Value;

/// The largest message that the proxy holds in memory.
pub(super) const MESSAGE_SIZE_BYTES_MAX: usize = 256 << 20;

/// The methods that the proxy inspects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Range,
    RangeStream,
    Put,
    Delete,
    Txn,
    Grant,
    Revoke,
    Lock,
    Unlock,
    Campaign,
    Resign,
    Observe,
    Watch,
    KeepAlive,
}

/// Each method with its gRPC service and name, and its path in the gateway.
const METHODS: [(Method, &str, &str, &str); 15] = [
    (Method::Range, "etcdserverpb.KV", "Range", "kv/range"),
    (Method::RangeStream, "etcdserverpb.KV", "RangeStream", "kv/rangestream"),
    (Method::Put, "etcdserverpb.KV", "Put", "kv/put"),
    (Method::Delete, "etcdserverpb.KV", "DeleteRange", "kv/deleterange"),
    (Method::Txn, "etcdserverpb.KV", "Txn", "kv/txn"),
    (Method::Grant, "etcdserverpb.Lease", "LeaseGrant", "lease/grant"),
    (Method::Revoke, "etcdserverpb.Lease", "LeaseRevoke", "lease/revoke"),
    (Method::Revoke, "etcdserverpb.Lease", "LeaseRevoke", "kv/lease/revoke"),
    (Method::Lock, "v3lockpb.Lock", "Lock", "lock/lock"),
    (Method::Unlock, "v3lockpb.Lock", "Unlock", "lock/unlock"),
    (Method::Campaign, "v3electionpb.Election", "Campaign", "election/campaign"),
    (Method::Resign, "v3electionpb.Election", "Resign", "election/resign"),
    (Method::Observe, "v3electionpb.Election", "Observe", "election/observe"),
    (Method::Watch, "etcdserverpb.Watch", "Watch", "watch"),
    (Method::KeepAlive, "etcdserverpb.Lease", "LeaseKeepAlive", "lease/keepalive"),
];

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(kvraft_proto::DESCRIPTORS).expect("the generated descriptors are valid")
});

pub(super) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content = request.headers().get(header::CONTENT_TYPE);
    content.is_some_and(|content| content.as_bytes().starts_with(b"application/grpc"))
}

/// An inspected method, and the formats of its requests and responses.
#[derive(Clone, Debug)]
pub(super) struct Rpc {
    pub(super) method: Method,
    pub(super) requests: Codec,
    pub(super) responses: Codec,
}

impl Rpc {
    pub(super) fn find(path: &str, is_grpc: bool) -> Option<Self> {
        let (first, rest) = path.strip_prefix('/')?.split_once('/')?;
        let (method, service, name, _) = METHODS.iter().find(|(_, service, name, json)| {
            if is_grpc {
                (first, rest) == (*service, *name)
            } else {
                first.starts_with("v3") && rest == *json
            }
        })?;
        let found = POOL.get_service_by_name(service)?.methods().find(|it| it.name() == *name)?;
        let codec = |kind, json| Codec { kind, format: if is_grpc { Format::Grpc } else { json } };
        let responses = if found.is_server_streaming() { Format::JsonLines } else { Format::Json };
        Some(Self {
            method: *method,
            requests: codec(found.input(), Format::Json),
            responses: codec(found.output(), responses),
        })
    }

    pub(super) fn is_grpc(&self) -> bool {
        self.requests.format == Format::Grpc
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Grpc,
    /// Concatenated objects.
    Json,
    /// One object per line, with the message in its field `result`.
    JsonLines,
}

/// The format of the messages in one direction of a call.
#[derive(Clone, Debug)]
pub(super) struct Codec {
    kind: MessageDescriptor,
    format: Format,
}

impl Codec {
    /// Removes the first message from `buffer`, unchanged, if it is complete.
    pub(super) fn split(&self, buffer: &mut BytesMut) -> Option<Bytes> {
        let size = match self.format {
            Format::Grpc => {
                let length = u32::from_be_bytes(buffer.get(1..GRPC_PREFIX_SIZE)?.try_into().ok()?);
                usize::try_from(length).ok()?.checked_add(GRPC_PREFIX_SIZE)?
            }
            Format::JsonLines => buffer.iter().position(|byte| *byte == b'\n')? + 1,
            Format::Json => {
                let mut values =
                    serde_json::Deserializer::from_slice(buffer).into_iter::<IgnoredAny>();
                match values.next()? {
                    Ok(_) => values.byte_offset(),
                    Err(error) if error.is_eof() => return None,
                    // Pass malformed JSON on as one message, for the server to reject.
                    Err(_) => buffer.len(),
                }
            }
        };
        (size <= buffer.len()).then(|| buffer.split_to(size).freeze())
    }

    /// Decodes the result of [`Self::split`]. Returns `None` if it is malformed or an error.
    pub(super) fn decode<M: Message + Default>(&self, message: &Bytes) -> Option<M> {
        if self.format == Format::Grpc {
            let payload = message.get(GRPC_PREFIX_SIZE..)?;
            if message[0] == 0 {
                return M::decode(message.slice_ref(payload)).ok();
            }
            let mut plain = Vec::new();
            let limit = u64::try_from(MESSAGE_SIZE_BYTES_MAX).ok()?;
            flate2::read::GzDecoder::new(payload).take(limit).read_to_end(&mut plain).ok()?;
            return M::decode(Bytes::from(plain)).ok();
        }
        let mut json: Value = serde_json::from_slice(message).ok()?;
        if self.format == Format::JsonLines {
            json = json.get_mut("result")?.take();
        }
        remove_line_breaks(&mut json);
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let dynamic = DynamicMessage::deserialize_with_options(self.kind.clone(), json, &options);
        dynamic.ok()?.transcode_to().ok()
    }

    /// Encodes the only message of a request or response.
    pub(super) fn encode(&self, message: &impl Message) -> Option<Bytes> {
        let mut encoded = Vec::new();
        if self.format == Format::Grpc {
            encoded.push(0);
            encoded.extend(u32::try_from(message.encoded_len()).ok()?.to_be_bytes());
            message.encode(&mut encoded).ok()?;
        } else {
            let mut dynamic = DynamicMessage::new(self.kind.clone());
            dynamic.transcode_from(message).ok()?;
            let options = SerializeOptions::new().use_proto_field_name(true);
            let mut json = serde_json::Serializer::new(&mut encoded);
            dynamic.serialize_with_options(&mut json, &options).ok()?;
        }
        Some(encoded.into())
    }
}

/// Removes line breaks from all strings, because the JSON gateway accepts them in base64. The
/// recursion is bounded by the JSON parser's depth limit.
fn remove_line_breaks(json: &mut Value) {
    match json {
        Value::String(text) => text.retain(|it| !matches!(it, '\r' | '\n')),
        Value::Array(values) => values.iter_mut().for_each(remove_line_breaks),
        Value::Object(fields) => fields.values_mut().for_each(remove_line_breaks),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;
    use kvraft_proto::etcdserverpb::{PutRequest, TxnRequest, WatchResponse};

    use super::*;

    #[test]
    fn every_method_is_found_by_both_paths() {
        for (method, service, name, json) in METHODS {
            assert_eq!(Rpc::find(&format!("/{service}/{name}"), true).unwrap().method, method);
            assert_eq!(Rpc::find(&format!("/v3beta/{json}"), false).unwrap().method, method);
        }
        assert!(Rpc::find("/version", false).is_none());
    }

    #[test]
    fn messages_are_split_only_when_complete() {
        let put = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
        for (path, is_grpc) in [("/etcdserverpb.KV/Put", true), ("/v3/kv/put", false)] {
            let codec = Rpc::find(path, is_grpc).unwrap().requests;
            let mut buffer = BytesMut::new();
            let mut decoded = Vec::new();
            for byte in codec.encode(&put).unwrap().repeat(2) {
                buffer.extend([byte]);
                decoded.extend(codec.split(&mut buffer).map(|it| codec.decode(&it)));
            }
            assert_eq!(decoded, [Some(put.clone()), Some(put.clone())]);
        }
    }

    #[test]
    fn json_stream_errors_are_not_messages() {
        let codec = Rpc::find("/v3/watch", false).unwrap().responses;
        let decode = |text: &'static str| codec.decode::<WatchResponse>(&text.into());
        assert!(decode("{\"result\":{\"created\":true}}\n").unwrap().created);
        assert_eq!(decode("{\"error\":{\"code\":14}}\n"), None);
    }

    #[test]
    fn mutated_messages_never_panic() {
        let json = br#"{"success":[{"request_put":{"key":"YW\nJj","lease":"7"}}]}"#;
        let codecs = [("/v3/kv/txn", false), ("/etcdserverpb.KV/Txn", true)]
            .map(|(path, is_grpc)| Rpc::find(path, is_grpc).unwrap().requests);
        let txn: TxnRequest = codecs[0].decode(&Bytes::from_static(json)).unwrap();
        read_mutated(&[&json[..], &codecs[1].encode(&txn).unwrap()], 500, |bytes| {
            for codec in &codecs {
                let message = codec.split(&mut BytesMut::from(bytes));
                drop(message.and_then(|it| codec.decode::<TxnRequest>(&it)));
            }
        });
    }
}
