//! JSON as etcdctl prints it: fields in Go's order, without the empty ones.

use bytes::Bytes;
use kvraft_client::proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};
use serde::{Serialize, Serializer};
use serde_json::Value;

/// JSON that preserves field order. [`Value`] sorts its fields.
#[derive(Clone, Debug)]
pub(crate) enum Json {
    Plain(Value),
    /// A key or value, which [`crate::output::write_json_line`] writes in base64.
    Bytes(Bytes),
    List(Vec<Self>),
    /// A list that may be long, so each record is converted only when it is written.
    Records(Vec<KeyValue>),
    Object(Vec<(&'static str, Self)>),
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Plain(value) => value.serialize(serializer),
            Self::Bytes(bytes) => serializer.serialize_bytes(bytes),
            Self::List(items) => items.serialize(serializer),
            Self::Records(records) => serializer.collect_seq(records.iter().map(record)),
            Self::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
        }
    }
}

impl Json {
    /// Whether Go would leave out a field with this value.
    fn is_empty(&self) -> bool {
        match self {
            Self::Plain(Value::Null | Value::Bool(false)) => true,
            Self::Plain(Value::Number(number)) => number.as_u64() == Some(0),
            Self::Plain(Value::String(text)) => text.is_empty(),
            Self::Plain(Value::Array(items)) => items.is_empty(),
            Self::Bytes(bytes) => bytes.is_empty(),
            Self::List(items) => items.is_empty(),
            Self::Records(records) => records.is_empty(),
            Self::Plain(_) | Self::Object(_) => false,
        }
    }
}

/// Builds an object, omitting empty fields as Go does.
pub(crate) fn object(fields: impl IntoIterator<Item = (&'static str, Json)>) -> Json {
    Json::Object(fields.into_iter().filter(|(_, value)| !value.is_empty()).collect())
}

/// Wraps a number, string or boolean, or a list of them.
pub(crate) fn plain(value: impl Into<Value>) -> Json {
    Json::Plain(value.into())
}

/// Builds a list by applying `to_json` to each item.
pub(crate) fn list<T>(items: &[T], to_json: impl Fn(&T) -> Json) -> Json {
    Json::List(items.iter().map(to_json).collect())
}

/// Converts `value`, or returns null for `None`.
pub(crate) fn optional<T>(value: Option<T>, to_json: impl FnOnce(T) -> Json) -> Json {
    value.map_or(Json::Plain(Value::Null), to_json)
}

pub(crate) fn record(record: &KeyValue) -> Json {
    object([
        ("key", Json::Bytes(record.key.clone())),
        ("create_revision", plain(record.create_revision)),
        ("mod_revision", plain(record.mod_revision)),
        ("version", plain(record.version)),
        ("value", Json::Bytes(record.value.clone())),
        ("lease", plain(record.lease)),
    ])
}

pub(crate) fn header(header: Option<ResponseHeader>) -> Json {
    optional(header, |header| {
        object([
            ("cluster_id", plain(header.cluster_id)),
            ("member_id", plain(header.member_id)),
            ("revision", plain(header.revision)),
            ("raft_term", plain(header.raft_term)),
        ])
    })
}
