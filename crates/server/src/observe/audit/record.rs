//! The facts about one request, and their JSON fields, named as in the Elastic Common Schema.
//!
//! Invariants:
//! - a client's bytes reach a line only through [`Fields::string`], which escapes and bounds them;
//! - a line is shorter than 48 KiB, at which journald would split it.

use std::{borrow::Cow, net::IpAddr, sync::Arc};

use bytes::Bytes;
use kvraft_base::{Address, Escaped};

/// Longer keys and names are cut. Escaping can make them five times as long.
const TEXT_SIZE_BYTES_MAX: usize = 1024;
/// The keys of a line end before this size. The rest is left for the time and the server's fields.
const FULL_SIZE_BYTES: usize = 46 << 10;

/// The encoded fields of a connection, which all its lines share.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientFields(Arc<[u8]>);

impl ClientFields {
    /// `certificate` is the common name in the client's verified certificate.
    pub(crate) fn new(address: &str, certificate: Option<&str>) -> Self {
        let mut out = Fields(Vec::new());
        out.object("client", |out| out.address(address));
        if let Some(name) = certificate {
            out.raw(r#","tls":{"client":{"x509":{"subject":{"common_name":["#);
            out.string(name.as_bytes());
            out.raw("]}}}}");
        }
        Self(out.0.into())
    }
}

#[derive(Debug, Default)]
pub(crate) struct Record {
    /// The service and the method, such as `KV/Put`.
    pub(crate) action: Cow<'static, str>,
    pub(crate) client: ClientFields,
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
    /// Whether the operation is in a branch of a transaction that is known not to have run.
    pub(crate) is_skipped: bool,
    /// The revision at which a read or a watch begins, or 0 for the current one.
    pub(crate) revision: i64,
    pub(crate) lease: KeyLease,
}

/// The lease that a put attaches to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyLease {
    None,
    Id(i64),
    /// The key keeps the lease that it has.
    Kept,
}

/// The most that a read can reveal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Revealed {
    Values,
    Keys,
    Count,
    /// The result of a transaction's comparison.
    Comparison,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read(Revealed),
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

impl KeyAccess {
    pub(crate) fn new(operation: Operation, key: &Bytes, range_end: &Bytes) -> Self {
        Self {
            operation,
            key: key.clone(),
            range_end: range_end.clone(),
            is_changed: false,
            is_skipped: false,
            revision: 0,
            lease: KeyLease::None,
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(self.operation, Operation::Read(_))
    }
}

impl Record {
    pub(crate) fn add_key(&mut self, operation: Operation, key: &Bytes, range_end: &Bytes) {
        self.add(KeyAccess::new(operation, key, range_end));
    }

    pub(crate) fn add(&mut self, access: KeyAccess) {
        if self.keys.is_empty() {
            // Most requests have one key, but the first `push` would allocate room for four.
            self.keys.reserve_exact(1);
        }
        self.keys.push(access);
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
            Outcome::Success => r#","outcome":"success""#,
            Outcome::Failure => r#","outcome":"failure""#,
            Outcome::Denied => r#","outcome":"failure","type":["denied"]"#,
            Outcome::Unknown => r#","outcome":"unknown""#,
        });
        out.raw(match self.action.strip_prefix("Auth/") {
            Some("Authenticate") => r#","kind":"event","category":["authentication"]}"#,
            Some(_) => r#","kind":"event","category":["iam"]}"#,
            None => r#","kind":"event","category":["database"]}"#,
        });
        out.0.extend_from_slice(&self.client.0);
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
        self.name(name);
        self.string(text);
        if text.len() > TEXT_SIZE_BYTES_MAX {
            self.value(&format!("{name}_cut_bytes"), text.len() - TEXT_SIZE_BYTES_MAX);
        }
    }

    fn string(&mut self, text: &[u8]) {
        let kept = &text[..text.len().min(TEXT_SIZE_BYTES_MAX)];
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        if kept.iter().all(is_plain) {
            self.raw("\"");
            self.0.extend_from_slice(kept);
            self.raw("\"");
        } else {
            let escaped = Escaped(kept).to_string();
            serde_json::to_writer(&mut self.0, &escaped).expect("a vector grows as needed");
        }
    }

    fn address(&mut self, address: &str) {
        let parts = Address::new(address);
        if let Some((_, port)) = parts.host_and_port() {
            let host = parts.host();
            self.text("address", host.as_bytes());
            if host.parse::<IpAddr>().is_ok() {
                self.text("ip", host.as_bytes());
            }
            self.value("port", port);
        } else {
            self.text("address", address.as_bytes());
        }
    }

    fn keys(&mut self, keys: &[KeyAccess]) {
        self.raw(r#","keys":["#);
        let mut count = 0;
        for access in keys {
            let size_bytes = self.0.len();
            if count > 0 {
                self.raw(",");
            }
            self.key(access);
            if self.0.len() > FULL_SIZE_BYTES {
                self.0.truncate(size_bytes);
                break;
            }
            count += 1;
        }
        self.raw("]");
        if count < keys.len() {
            self.value("cut_keys", keys.len() - count);
        }
    }

    fn key(&mut self, access: &KeyAccess) {
        self.raw(match access.operation {
            Operation::Read(Revealed::Values) => r#"{"op":"read","reveals":"values""#,
            Operation::Read(Revealed::Keys) => r#"{"op":"read","reveals":"keys""#,
            Operation::Read(Revealed::Count) => r#"{"op":"read","reveals":"count""#,
            Operation::Read(Revealed::Comparison) => r#"{"op":"read","reveals":"comparison""#,
            Operation::Put => r#"{"op":"put""#,
            Operation::Delete => r#"{"op":"delete""#,
            Operation::Lock => r#"{"op":"lock""#,
            Operation::Configure => r#"{"op":"configure""#,
        });
        self.text("key", &access.key);
        if !access.range_end.is_empty() {
            self.text("range_end", &access.range_end);
        }
        if access.revision > 0 {
            self.value("revision", access.revision);
        }
        match access.lease {
            KeyLease::None => {}
            KeyLease::Id(id) => self.text("lease", format!("{id:x}").as_bytes()),
            KeyLease::Kept => self.raw(r#","keeps_lease":true"#),
        }
        if access.is_skipped {
            self.raw(r#","skipped":true"#);
        }
        if access.is_changed {
            self.raw(r#","changed":true"#);
        }
        self.raw("}");
    }
}
