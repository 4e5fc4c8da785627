//! Finds changes in audit logs, for `kvraft who --from`.
//!
//! Memory does not depend on the size of the files. Each sign of lost lines causes a warning.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, ErrorKind, Read as _},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use kvraft_client::proto::kvraft::v1::{Change, ChangesRequest};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Servers write at most 64 KiB per line.
const LINE_SIZE_BYTES_MAX: u64 = 1 << 20;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

#[derive(Deserialize)]
struct Line {
    #[serde(rename = "@timestamp")]
    time: String,
    event: Event,
    client: Option<Client>,
    user: Option<User>,
    #[serde(default)]
    kvraft: Details,
}

#[derive(Deserialize)]
struct Event {
    action: Option<String>,
    outcome: Option<String>,
}

#[derive(Deserialize)]
struct Client {
    address: String,
    port: Option<u16>,
}

#[derive(Deserialize)]
struct User {
    name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Details {
    revision: i64,
    keys: Vec<Key>,
    cut_keys: u64,
    dropped_lines: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Key {
    op: String,
    key: String,
    range_end: String,
    changed: bool,
    key_cut_bytes: u64,
    range_end_cut_bytes: u64,
}

#[derive(Default)]
struct Search {
    wanted: ChangesRequest,
    /// The newest changes, by revision and range. Files may overlap, and sessions repeat requests.
    found: BTreeMap<(i64, Bytes, Bytes), Change>,
    /// The counts for the current file, by description.
    warnings: BTreeMap<&'static str, u64>,
    /// Whether the current file has a previous line, other than that of a stop.
    is_running: bool,
    has_audit_line: bool,
    has_other_line: bool,
}

/// Returns the newest changes to the wanted keys, newest first.
pub(super) fn find_changes(paths: &[PathBuf], wanted: ChangesRequest) -> Result<Vec<Change>> {
    let mut search = Search { wanted, ..Search::default() };
    for path in paths {
        let read = open(path).and_then(|input| search.read(input));
        read.with_context(|| format!("cannot read {}", path.display()))?;
        for (what, count) in std::mem::take(&mut search.warnings) {
            eprintln!("warning: {}: {what}: {count}", path.display());
        }
    }
    ensure!(
        search.has_audit_line || !search.has_other_line,
        "not an audit log: expected one JSON object per line, in UTF-8, plain or gzipped"
    );
    Ok(search.found.into_values().rev().collect())
}

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    if file.fill_buf()?.starts_with(GZIP_MAGIC) {
        return Ok(Box::new(BufReader::new(MultiGzDecoder::new(file))));
    }
    Ok(Box::new(file))
}

impl Search {
    fn read(&mut self, mut input: impl BufRead) -> io::Result<()> {
        self.is_running = false;
        let mut buffer = Vec::new();
        loop {
            buffer.clear();
            match input.by_ref().take(LINE_SIZE_BYTES_MAX).read_until(b'\n', &mut buffer) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    self.warn("truncated gzip streams", 1);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
            let line = buffer.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&buffer).trim_ascii();
            if self.add_line(line).is_some() {
                self.has_audit_line = true;
            } else if !line.is_empty() {
                self.has_other_line = true;
                self.warn("skipped lines that are torn or of another format", 1);
            }
        }
    }

    fn warn(&mut self, what: &'static str, count: u64) {
        if count > 0 {
            let total = self.warnings.entry(what).or_default();
            *total = total.saturating_add(count);
        }
    }

    /// Returns `None` if the line is invalid.
    fn add_line(&mut self, line: &[u8]) -> Option<()> {
        let Line { time, event, client, user, kvraft } = serde_json::from_slice(line).ok()?;
        let action = event.action.as_deref().unwrap_or_default();
        if action == "Audit/SyncFailed" || (action == "Audit/Start" && self.is_running) {
            self.warn("crashes or failed syncs, which may have lost lines", 1);
        }
        self.is_running = action != "Audit/Stop";
        self.warn("lines that the server has dropped", kvraft.dropped_lines);
        self.warn("keys that the server has omitted from long lines", kvraft.cut_keys);
        let user = user.and_then(|user| user.name).unwrap_or_default();
        for entry in kvraft.keys.iter().filter(|it| it.op == "put" || it.op == "delete") {
            if entry.key_cut_bytes > 0 || entry.range_end_cut_bytes > 0 {
                self.warn("long keys that the server has cut", 1);
            }
            let key = unescape(&entry.key)?;
            let range_end = unescape(&entry.range_end)?;
            if !is_before_end(&key, &self.wanted.key, &self.wanted.range_end)
                || !is_before_end(&self.wanted.key, &key, &range_end)
            {
                continue;
            }
            if entry.changed {
                let time = OffsetDateTime::parse(&time, &Rfc3339).ok()?;
                self.add_change(Change {
                    key,
                    range_end,
                    is_delete: entry.op == "delete",
                    revision: kvraft.revision,
                    time_ms: u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()?,
                    client: client.as_ref()?.describe(),
                    user: String::from_utf8_lossy(&unescape(&user)?).into_owned(),
                });
            } else if event.outcome.as_deref() == Some("unknown") {
                self.warn("matching writes that are not shown, as their outcome is unknown", 1);
            }
        }
        Some(())
    }

    fn add_change(&mut self, change: Change) {
        let id = (change.revision, change.key.clone(), change.range_end.clone());
        if self.found.get(&id).is_none_or(|known| change.time_ms < known.time_ms) {
            self.found.insert(id, change);
        }
        if self.found.len() > self.wanted.limit as usize {
            self.found.pop_first();
        }
    }
}

impl Client {
    fn describe(&self) -> String {
        match (self.address.parse::<IpAddr>(), self.port) {
            (Ok(ip), Some(port)) => SocketAddr::new(ip, port).to_string(),
            (Err(_), Some(port)) => format!("{}:{port}", self.address),
            (_, None) => self.address.clone(),
        }
    }
}

/// Whether a key is before the end of a range, by etcd's rules for `range_end`.
fn is_before_end(key: &[u8], begin: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key <= begin,
        [0] => true,
        end => key < end,
    }
}

/// The inverse of [`kvraft_base::Escaped`].
fn unescape(mut text: &str) -> Option<Bytes> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_lines_never_panic() {
        let line = concat!(
            r#"{"@timestamp":"2027-01-02T03:04:05.678Z","event":{},"client":{"address":"::1"},"#,
            r#""kvraft":{"keys":[{"op":"put","key":"\\xffü\\n","changed":true}]}}"#
        );
        let count = |bytes: &[u8]| {
            let wanted = ChangesRequest { key: "\0".into(), range_end: "\0".into(), limit: 1 };
            let mut search = Search { wanted, ..Search::default() };
            search.read(bytes).unwrap();
            search.found.len()
        };
        assert_eq!(count(line.as_bytes()), 1);
        kvraft_fuzzing::read_mutated(&[line.as_bytes().to_vec()], 2000, |bytes| {
            assert!(count(bytes) <= 1);
        });
    }
}
