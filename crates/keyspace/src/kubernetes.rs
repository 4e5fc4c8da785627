//! Shows the protobuf values that Kubernetes stores as YAML, and reads the `Facts` that a revert
//! needs.
//!
//! A value is the bytes `k8s\0` and an envelope, which holds the object's API version, its kind and
//! its message. Field names come from a generated table. Fields that the table lacks get numbers.
//!
//! Not covered: CBOR, and values that the API server has encrypted.

mod decode;
mod facts;
mod location;
mod schema;
#[cfg(test)]
mod tests;
mod wire;
mod yaml;

pub(crate) use self::{
    facts::{Address, Facts, Owner, encryption_key},
    location::{DEFINITIONS, Location, NAMESPACES, SERVICES},
};
use self::{wire::Message, yaml::Node};

const MAGIC: &[u8] = b"k8s\0";

/// The folder of Secrets, with the API server's default `--etcd-prefix`.
const SECRETS: &[u8] = b"/registry/secrets/";

/// A decoded Kubernetes object.
#[derive(Debug)]
pub struct Object(Vec<(String, Node)>);

impl Object {
    /// Decodes a stored value. Returns `None` if it is not a Kubernetes protobuf value.
    #[must_use]
    pub fn decode(value: &[u8]) -> Option<Self> {
        let envelope = Message::parse(value.strip_prefix(MAGIC)?)?;
        let type_meta = Message::parse(envelope.bytes(1))?;
        let [version, kind] = [1, 2].map(|number| str::from_utf8(type_meta.bytes(number)).ok());
        let version = version?;
        let kind = kind.filter(|kind| !kind.is_empty())?;
        let names = [("apiVersion", version), ("kind", kind)];
        let mut fields: Vec<_> =
            names.map(|(name, text)| (name.to_owned(), Node::Text(text.to_owned()))).into();
        let message = Message::parse(envelope.bytes(2))?;
        fields.extend(decode::fields(message, schema::fields_of_kind(version, kind), 0));
        Some(Self(fields))
    }

    /// Replaces everything that may hold a Secret's data. That includes all annotations, because
    /// `kubectl apply` and other tools copy the whole object into one.
    pub fn hide_data(&mut self) {
        for (name, node) in &mut self.0 {
            match (name.as_str(), node) {
                ("apiVersion" | "kind" | "type" | "immutable", _) => {}
                ("metadata", Node::Map(fields)) => {
                    let annotations = fields.iter_mut().filter(|(name, _)| name == "annotations");
                    annotations.for_each(|(_, node)| hide_values(node));
                }
                (_, node) => hide_values(node),
            }
        }
    }

    /// Formats the object as a YAML document that ends with a newline.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        yaml::document(&self.0)
    }
}

fn hide_values(node: &mut Node) {
    let hidden = || Node::Literal("(hidden)".to_owned());
    match node {
        Node::Map(entries) => entries.iter_mut().for_each(|(_, value)| *value = hidden()),
        node => *node = hidden(),
    }
}

/// Whether a value is a Secret: by its key, or by its kind in protobuf or JSON. A damaged value
/// counts if its kind is still readable.
#[must_use]
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct TypeMeta {
        kind: String,
    }
    let is_secret_kind = match value.strip_prefix(MAGIC) {
        Some(envelope) => wire::first_bytes(envelope)
            .and_then(Message::parse)
            .is_some_and(|type_meta| type_meta.bytes(2) == b"Secret"),
        None => {
            value.trim_ascii_start().starts_with(b"{")
                && serde_json::from_slice(value).is_ok_and(|it: TypeMeta| it.kind == "Secret")
        }
    };
    is_secret_kind || key.starts_with(SECRETS)
}
