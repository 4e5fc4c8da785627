//! The facts about one request, and their JSON fields, named as in the Elastic Common Schema.
//!
//! Invariants:
//! - a client's bytes reach a line only through [`Fields::text`], which escapes and bounds them;
//! - a line is shorter than 64 KiB.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use kvraft_base::Escaped;

/// Longer keys and names are cut. Escaping can make them five times as long.
const TEXT_SIZE_BYTES_MAX: usize = 1024;
/// A line of this size gets no further key.
const FULL_SIZE_BYTES: usize = 48 << 10;

#[derive(Debug, Default)]
pub(crate) struct Record {
    /// The service and the method, such as `KV/Put`.
    pub(crate) action: Cow<'static, str>,
    pub(crate) client: Arc<str>,
    /// The verified user and the kind of its credentials. For a login, the claimed user, if it
    /// exists.
    pub(crate) user: Option<(Bytes, &'static str)>,
    /// The user that the request manages.
    pub(crate) target_user: Option<String>,
    /// A few other arguments, by field name.
    pub(crate) details: Vec<(&'static str, String)>,
    pub(crate) keys: Vec<KeyAccess>,
    /// Whether the request could not be decoded, so that its keys are unknown.
    pub(crate) is_malformed: bool,
    /// The revision in the response, or 0.
    pub(crate) revision: i64,
    pub(crate) error: Option<String>,
}

/// A key or range that a request names.
#[derive(Debug)]
pub(crate) struct KeyAccess {
    pub(crate) operation: Operation,
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    /// Whether the operation is known to have changed a key.
    pub(crate) is_changed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read,
    Put,
    Delete,
    /// Queuing for a lock or in an election.
    Lock,
    /// Changing a permission or a quota.
    Configure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Success,
    Failure,
    Denied,
    /// The request may have taken effect.
    Unknown,
}

impl Record {
    pub(crate) fn add_key(&mut self, operation: Operation, key: &Bytes, range_end: &Bytes) {
        let key = key.clone();
        let range_end = range_end.clone();
        if self.keys.is_empty() {
            // Most requests have one key, but the first `push` would allocate room for four.
            self.keys.reserve_exact(1);
        }
        self.keys.push(KeyAccess { operation, key, range_end, is_changed: false });
    }

    /// Sets or replaces a detail.
    pub(crate) fn set(&mut self, name: &'static str, value: impl ToString) {
        self.details.retain(|(known, _)| *known != name);
        self.details.push((name, value.to_string()));
    }

    /// Sets the id of a lease or member in hexadecimal, as commands print it. 0 is no id.
    pub(crate) fn set_id(&mut self, name: &'static str, id: u64) {
        if id != 0 {
            self.set(name, format!("{id:x}"));
        }
    }

    /// Encodes the members of a JSON object, without its braces.
    pub(super) fn encode(&self, outcome: Outcome) -> Vec<u8> {
        let mut out = Fields(Vec::with_capacity(512));
        out.raw(r#""event":{"#);
        out.text("action", self.action.as_bytes());
        out.raw(match outcome {
            Outcome::Success => r#","outcome":"success"}"#,
            Outcome::Failure => r#","outcome":"failure"}"#,
            Outcome::Denied => r#","outcome":"failure","type":["denied"]}"#,
            Outcome::Unknown => r#","outcome":"unknown"}"#,
        });
        out.object("client", |out| out.address(&self.client));
        if self.user.is_some() || self.target_user.is_some() {
            out.object("user", |out| {
                if let Some((name, _)) = &self.user {
                    out.text("name", name);
                }
                if let Some(name) = &self.target_user {
                    out.object("target", |out| out.text("name", name.as_bytes()));
                }
            });
        }
        if let Some(message) = &self.error {
            out.object("error", |out| out.text("message", message.as_bytes()));
        }
        out.object("kvraft", |out| {
            out.text("auth", self.user.as_ref().map_or("none", |(_, kind)| kind).as_bytes());
            if self.revision > 0 {
                out.value("revision", self.revision);
            }
            for (name, value) in &self.details {
                out.text(name, value.as_bytes());
            }
            out.keys(&self.keys);
        });
        out.0
    }
}

/// An incremental JSON writer. Unlike a serializer, it can stop a list at a size.
struct Fields(Vec<u8>);

impl Fields {
    fn raw(&mut self, json: &str) {
        self.0.extend_from_slice(json.as_bytes());
    }

    fn name(&mut self, name: &str) {
        if self.0.last() != Some(&b'{') {
            self.raw(",");
        }
        self.raw("\"");
        self.raw(name);
        self.raw("\":");
    }

    fn value(&mut self, name: &str, value: impl serde::Serialize) {
        self.name(name);
        serde_json::to_writer(&mut self.0, &value).expect("a vector grows as needed");
    }

    fn object(&mut self, name: &str, fill: impl FnOnce(&mut Self)) {
        self.name(name);
        self.raw("{");
        fill(self);
        self.raw("}");
    }

    /// Writes a string field. If it is cut, the field `NAME_cut_bytes` counts the rest.
    fn text(&mut self, name: &str, text: &[u8]) {
        let kept = &text[..text.len().min(TEXT_SIZE_BYTES_MAX)];
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        if kept.iter().all(is_plain) {
            self.name(name);
            self.raw("\"");
            self.0.extend_from_slice(kept);
            self.raw("\"");
        } else {
            self.value(name, Escaped(kept).to_string());
        }
        if kept.len() < text.len() {
            self.value(&format!("{name}_cut_bytes"), text.len() - kept.len());
        }
    }

    fn address(&mut self, address: &str) {
        if let Some((host, port)) = address.rsplit_once(':')
            && let Ok(port) = port.parse::<u16>()
        {
            self.text("address", host.trim_matches(['[', ']']).as_bytes());
            self.value("port", port);
        } else {
            self.text("address", address.as_bytes());
        }
    }

    fn keys(&mut self, keys: &[KeyAccess]) {
        self.raw(r#","keys":["#);
        let mut count = 0;
        while count < keys.len() && self.0.len() < FULL_SIZE_BYTES {
            if count > 0 {
                self.raw(",");
            }
            self.key(&keys[count]);
            count += 1;
        }
        self.raw("]");
        if count < keys.len() {
            self.value("cut_keys", keys.len() - count);
        }
    }

    fn key(&mut self, access: &KeyAccess) {
        self.raw(match access.operation {
            Operation::Read => r#"{"op":"read""#,
            Operation::Put => r#"{"op":"put""#,
            Operation::Delete => r#"{"op":"delete""#,
            Operation::Lock => r#"{"op":"lock""#,
            Operation::Configure => r#"{"op":"configure""#,
        });
        self.text("key", &access.key);
        if !access.range_end.is_empty() {
            self.text("range_end", &access.range_end);
        }
        if access.is_changed {
            self.raw(r#","changed":true"#);
        }
        self.raw("}");
    }
}
