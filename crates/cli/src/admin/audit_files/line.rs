//! The fields of an audit line, and the prefixes that containers' logs put before it.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

#[derive(Deserialize)]
pub(super) struct Line {
    #[serde(rename = "@timestamp")]
    time: String,
    pub(super) event: EventFields,
    #[serde(default)]
    service: Service,
    #[serde(default)]
    pub(super) labels: Labels,
    pub(super) client: Option<Client>,
    #[serde(default)]
    pub(super) user: User,
    #[serde(default)]
    tls: Value,
    #[serde(default)]
    pub(super) kvraft: Details,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct EventFields {
    pub(super) action: String,
    pub(super) outcome: String,
    /// The beginning of a gap.
    start: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Service {
    id: String,
    node: Node,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Labels {
    /// Empty in the lines of older releases.
    pub(super) cluster_id: String,
}

#[derive(Deserialize)]
pub(super) struct Client {
    address: String,
    port: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct User {
    pub(super) name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Details {
    pub(super) revision: i64,
    pub(super) lease: String,
    pub(super) keys: Vec<Key>,
    pub(super) cut_keys: u64,
    pub(super) dropped_lines: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Key {
    pub(super) op: String,
    pub(super) key: String,
    pub(super) range_end: String,
    pub(super) reveals: String,
    pub(super) revision: i64,
    pub(super) lease: String,
    pub(super) keeps_lease: bool,
    pub(super) skipped: bool,
    pub(super) changed: bool,
    pub(super) key_cut_bytes: u64,
    pub(super) range_end_cut_bytes: u64,
}

impl Line {
    pub(super) fn time_ms(&self) -> Option<u64> {
        parse_time_ms(&self.time)
    }

    /// The time from which lines may be lost, if this line reports an unclean stop.
    pub(super) fn unclean_stop_ms(&self) -> Option<u64> {
        let is_uncounted = self.event.action == "Audit/Gap" && self.kvraft.dropped_lines == 0;
        is_uncounted.then(|| parse_time_ms(&self.event.start).unwrap_or(0))
    }

    /// Identifies the server. Its name outlasts its id, which changes when it rejoins.
    pub(super) fn server(&self) -> &str {
        let Service { id, node } = &self.service;
        if node.name.is_empty() { id } else { &node.name }
    }

    /// The common name in the client's certificate, or an empty text.
    pub(super) fn certificate(&self) -> &str {
        self.tls["client"]["x509"]["subject"]["common_name"][0].as_str().unwrap_or_default()
    }
}

fn parse_time_ms(text: &str) -> Option<u64> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()
}

impl Client {
    pub(super) fn describe(&self) -> String {
        match (self.address.parse::<IpAddr>(), self.port) {
            (Ok(ip), Some(port)) => SocketAddr::new(ip, port).to_string(),
            (Err(_), Some(port)) => format!("{}:{port}", self.address),
            (_, None) => self.address.clone(),
        }
    }
}

/// A line of a file, without the prefix of the kubelet or of `kubectl logs`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Content<'a> {
    pub(super) text: &'a [u8],
    /// Whether the kubelet has labelled the line as standard error.
    pub(super) is_stderr: bool,
    /// Whether the next line of the same stream continues this one.
    pub(super) is_partial: bool,
}

/// Removes only known prefixes: any other text may quote a client's forged line.
pub(super) fn content_of(line: &[u8]) -> Content<'_> {
    let mut text = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    text = text.strip_suffix(b"\n").unwrap_or(text);
    text = strip_word(text, |word| word.starts_with("[pod/")).unwrap_or(text);
    let is_time = |word: &str| OffsetDateTime::parse(word, &Rfc3339).is_ok();
    text = strip_word(text, is_time).unwrap_or(text);
    for (prefix, is_stderr, is_partial) in [
        (b"stdout F ", false, false),
        (b"stdout P ", false, true),
        (b"stderr F ", true, false),
        (b"stderr P ", true, true),
    ] {
        if let Some(text) = text.strip_prefix(prefix) {
            return Content { text, is_stderr, is_partial };
        }
    }
    Content { text, is_stderr: false, is_partial: false }
}

/// Whether `text` is from the server's ordinary log, which a container mixes with the audit log.
pub(super) fn is_server_log(text: &[u8]) -> bool {
    let is_time = |word: &str| OffsetDateTime::parse(word, &Rfc3339).is_ok();
    let message = strip_word(text, is_time).unwrap_or(text).trim_ascii_start();
    let starts = [r#"{"level":"#, "ERROR ", "WARN ", "INFO ", "DEBUG ", "TRACE "];
    starts.iter().any(|start| message.starts_with(start.as_bytes()))
}

fn strip_word(text: &[u8], is_expected: impl Fn(&str) -> bool) -> Option<&[u8]> {
    let end = text.iter().position(|byte| *byte == b' ')?;
    is_expected(str::from_utf8(&text[..end]).ok()?).then(|| &text[end + 1..])
}

/// The inverse of [`kvraft_base::Escaped`].
pub(super) fn unescape(mut text: &str) -> Option<Bytes> {
    let mut bytes = Vec::new();
    while let Some((plain, escape)) = text.split_once('\\') {
        let (byte, size) = match escape.get(..1)? {
            "\\" => (b'\\', 1),
            "n" => (b'\n', 1),
            "r" => (b'\r', 1),
            "t" => (b'\t', 1),
            "x" => (u8::from_str_radix(escape.get(1..3)?, 16).ok()?, 3),
            _ => return None,
        };
        bytes.extend_from_slice(plain.as_bytes());
        bytes.push(byte);
        text = &escape[size..];
    }
    bytes.extend_from_slice(text.as_bytes());
    Some(bytes.into())
}
