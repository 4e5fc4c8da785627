//! Finds changes and reads in audit logs, for `kvraft who --from`.
//!
//! Memory does not depend on the size of the files. Each sign of lost lines causes a warning.

mod event;
mod history;
mod lifetimes;
mod line;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read as _, Seek as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use kvraft_base::Escaped;
use kvraft_client::proto::kvraft::v1::ChangesRequest;
use tempfile::SpooledTempFile;

pub(super) use self::event::Event;
use self::{
    event::Action,
    history::Leases,
    lifetimes::{Gap, Lifetimes},
    line::{Key, Line, content_of, is_server_log, unescape},
};
use super::who::format_time;

/// Servers write less than 48 KiB per line, and older releases less than 64 KiB.
const LINE_SIZE_BYTES_MAX: usize = 1 << 20;
/// Reading ends after this much other input in a row, such as that of a device.
const OTHER_SIZE_BYTES_MAX: usize = 256 << 20;
/// The events that are kept beyond the wanted number: an old put may have a lease that ended
/// recently, and the members' clocks differ.
const SPARE_EVENT_COUNT: usize = 10_000;
/// The ends of leases beyond this size wait in a temporary file.
const LEASE_ENDS_MEMORY_BYTES: usize = 16 << 20;
/// Older gaps are only counted.
const SHOWN_GAP_COUNT_MAX: usize = 10;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const NOT_A_LOG: &str =
    "not an audit log: expected one JSON object per line, in UTF-8, plain or gzipped";

struct Search {
    wanted: ChangesRequest,
    /// Whether reads are wanted, instead of changes.
    wants_reads: bool,
    /// The newest events. Files may overlap.
    found: BTreeSet<Event>,
    /// The lines that end a lease. They are read last, because the puts may be in a later file.
    lease_ends: BufWriter<SpooledTempFile>,
    may_miss_lease_ends: bool,
    lifetimes: Lifetimes,
    /// The counts for the current file, by description.
    counts: BTreeMap<&'static str, u64>,
    has_audit_line: bool,
    has_other_line: bool,
}

/// Returns the newest changes or reads of the wanted keys, newest first. The path `-` is standard
/// input.
pub(super) fn find_events(
    paths: &[PathBuf],
    wanted: ChangesRequest,
    wants_reads: bool,
) -> Result<Vec<Event>> {
    let mut search = Search::new(wanted, wants_reads);
    for path in paths {
        let read = open(path).and_then(|input| search.read(input));
        read.with_context(|| format!("cannot read {}", path.display()))?;
        for (what, count) in std::mem::take(&mut search.counts) {
            eprintln!("warning: {}: {what}: {count}", path.display());
        }
    }
    ensure!(search.has_audit_line || !search.has_other_line, NOT_A_LOG);
    let (events, warnings) = search.finish()?;
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(events)
}

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut input: Box<dyn BufRead> = match path.to_str() {
        Some("-") => Box::new(io::stdin().lock()),
        _ => Box::new(BufReader::new(File::open(path)?)),
    };
    if input.fill_buf()?.starts_with(GZIP_MAGIC) {
        return Ok(Box::new(BufReader::new(MultiGzDecoder::new(input))));
    }
    Ok(input)
}

impl Search {
    fn new(wanted: ChangesRequest, wants_reads: bool) -> Self {
        Self {
            wanted,
            wants_reads,
            found: BTreeSet::new(),
            lease_ends: BufWriter::new(SpooledTempFile::new(LEASE_ENDS_MEMORY_BYTES)),
            may_miss_lease_ends: false,
            lifetimes: Lifetimes::default(),
            counts: BTreeMap::new(),
            has_audit_line: false,
            has_other_line: false,
        }
    }

    fn read(&mut self, mut input: impl BufRead) -> io::Result<()> {
        self.lifetimes.begin_file();
        let mut buffer = Vec::new();
        // The beginnings of lines that the kubelet has split, for standard output and error.
        let mut beginnings = [Vec::new(), Vec::new()];
        let mut other_bytes = 0;
        while other_bytes < OTHER_SIZE_BYTES_MAX {
            buffer.clear();
            match input.by_ref().take(LINE_SIZE_BYTES_MAX as u64).read_until(b'\n', &mut buffer) {
                Ok(0) => return Ok(()),
                Ok(size_bytes) => other_bytes += size_bytes,
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    self.count("truncated gzip streams", 1);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
            let content = content_of(&buffer);
            let text = &mut beginnings[usize::from(content.is_stderr)];
            text.extend_from_slice(content.text);
            if content.is_partial && text.len() < LINE_SIZE_BYTES_MAX {
                continue;
            }
            if self.add_text(text.trim_ascii())? {
                other_bytes = 0;
            }
            text.clear();
        }
        Err(io::Error::other(NOT_A_LOG))
    }

    fn count(&mut self, what: &'static str, count: u64) {
        if count > 0 {
            let total = self.counts.entry(what).or_default();
            *total = total.saturating_add(count);
        }
    }

    /// Returns whether a server has written the line.
    fn add_text(&mut self, text: &[u8]) -> io::Result<bool> {
        if let Ok(line) = serde_json::from_slice(text)
            && self.add_line(&line).is_some()
        {
            self.has_audit_line = true;
            if !self.wants_reads && lease_end(&line).is_some() {
                self.lease_ends.write_all(text)?;
                self.lease_ends.write_all(b"\n")?;
            }
            return Ok(true);
        }
        self.has_other_line |= !text.is_empty();
        if !text.is_empty() && !is_server_log(text) {
            self.count("skipped lines that are torn or of another format", 1);
        }
        Ok(is_server_log(text))
    }

    /// Returns `None` if the line is invalid.
    fn add_line(&mut self, line: &Line) -> Option<()> {
        self.lifetimes.add(line, line.time_ms()?);
        let action = &line.event.action;
        self.count(
            "failed syncs, which may have lost lines",
            (action == "Audit/SyncFailed").into(),
        );
        self.count("lines that the server has dropped", line.kvraft.dropped_lines);
        self.count("keys that the server has omitted from long lines", line.kvraft.cut_keys);
        if action == "Maintenance/Snapshot" && self.wants_reads && line.event.outcome != "failure" {
            let reveals = "values".to_owned();
            let action = Action::Read { method: action.clone(), reveals, revision: 0 };
            let all = Bytes::from_static(b"\0");
            self.keep(Event { key: all.clone(), range_end: all, ..event_of(line, action)? });
        }
        for entry in &line.kvraft.keys {
            let Some(action) = self.action_of(line, entry) else { continue };
            if entry.key_cut_bytes > 0 || entry.range_end_cut_bytes > 0 {
                self.count("long keys that the server has cut", 1);
            }
            let key = unescape(&entry.key)?;
            let range_end = unescape(&entry.range_end)?;
            if is_before_end(&key, &self.wanted.key, &self.wanted.range_end)
                && is_before_end(&self.wanted.key, &key, &range_end)
            {
                self.keep(Event { key, range_end, ..event_of(line, action)? });
            }
        }
        Some(())
    }

    /// Returns `None` for an operation of the other kind, or one that had no effect.
    fn action_of(&self, line: &Line, entry: &Key) -> Option<Action> {
        let may_have_changed = entry.changed || line.event.outcome == "unknown";
        match entry.op.as_str() {
            "read" if self.wants_reads && !entry.skipped && line.event.outcome == "success" => {
                let method = line.event.action.clone();
                Some(Action::Read {
                    method,
                    reveals: entry.reveals.clone(),
                    revision: entry.revision,
                })
            }
            _ if self.wants_reads || !may_have_changed => None,
            "put" => Some(Action::Put { lease: (!entry.keeps_lease).then(|| entry.lease.clone()) }),
            "delete" => Some(Action::Delete),
            _ => None,
        }
    }

    fn keep(&mut self, event: Event) {
        self.found.insert(event);
        if self.found.len() <= self.wanted.limit as usize + SPARE_EVENT_COUNT {
            return;
        }
        // For a single key, a later change has replaced the dropped one.
        if let Some(Event { action: Action::Put { lease: Some(lease) }, .. }) =
            self.found.pop_first()
        {
            self.may_miss_lease_ends |= !lease.is_empty() && !self.wanted.range_end.is_empty();
        }
    }

    /// Adds the ends of the leases that the found puts name.
    fn add_lease_ends(&mut self) -> io::Result<()> {
        let lease_of = |event: &Event| match &event.action {
            Action::Put { lease } => lease.clone(),
            _ => None,
        };
        let leases: BTreeSet<String> = self.found.iter().filter_map(lease_of).collect();
        self.lease_ends.rewind()?;
        let mut ends = BTreeSet::new();
        for text in BufReader::new(self.lease_ends.get_mut()).split(b'\n') {
            let line: Line = serde_json::from_slice(&text?)?;
            if leases.contains(&line.kvraft.lease) {
                ends.extend(lease_end(&line).and_then(|action| event_of(&line, action)));
            }
            // A client may grant the same id again and again.
            if ends.len() > self.found.len() + SPARE_EVENT_COUNT {
                ends.pop_last();
                self.may_miss_lease_ends = true;
            }
        }
        self.found.append(&mut ends);
        Ok(())
    }

    /// Returns the rows, newest first, and the warnings about all files together.
    fn finish(mut self) -> Result<(Vec<Event>, Vec<String>)> {
        self.add_lease_ends().context("cannot use a temporary file")?;
        let mut restored_ms = self.lifetimes.last_restore_ms();
        let mut events = Vec::new();
        if self.wants_reads {
            events.extend(self.found);
        } else {
            let histories = history::split(self.found, &self.lifetimes);
            if let [_, .., last] = &histories[..] {
                restored_ms = restored_ms.max(last.first().map(|event| event.time_ms));
            }
            let mut leases = Leases::default();
            let ordered = histories.into_iter().flat_map(history::order);
            events.extend(ordered.flat_map(|event| leases.apply(event)));
        }
        let limit = self.wanted.limit as usize;
        let newest = events.into_iter().rev();
        let (uncertain, mut rows): (Vec<_>, Vec<_>) = newest.partition(|it| it.is_uncertain);
        rows.truncate(limit);
        let uncertain = uncertain.iter().take(limit).map(Event::describe_uncertain);
        let mut warnings = uncertain.collect::<Result<Vec<_>>>()?;
        if self.may_miss_lease_ends {
            warnings.push("too many changes to show the end of every lease: name one key".into());
        }
        warnings.extend(describe_gaps(&self.lifetimes.gaps)?);
        let crash_count = self.lifetimes.crash_count();
        if crash_count > 0 {
            warnings.push(format!("crashes or missing files, so lines may be lost: {crash_count}"));
        }
        if let Some(time_ms) = restored_ms
            && !self.wants_reads
        {
            warnings.push(format!(
                "the logs span a restore, or another cluster: changes before {} may be undone",
                format_time(time_ms)?
            ));
        }
        Ok((rows, warnings))
    }
}

/// Returns the warnings about unclean stops, newest first.
fn describe_gaps(gaps: &BTreeSet<Gap>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for gap in gaps.iter().rev().take(SHOWN_GAP_COUNT_MAX) {
        warnings.push(format!(
            "gap after an unclean stop of {}: lines from {} to {} may be lost",
            Escaped(gap.server.as_bytes()),
            format_time(gap.start_ms)?,
            format_time(gap.end_ms)?
        ));
    }
    if gaps.len() > SHOWN_GAP_COUNT_MAX {
        warnings.push(format!("older gaps: {}", gaps.len() - SHOWN_GAP_COUNT_MAX));
    }
    Ok(warnings)
}

/// Returns the action of a line that has ended a lease, or may have.
fn lease_end(line: &Line) -> Option<Action> {
    let is_expiry = match line.event.action.as_str() {
        _ if line.event.outcome == "failure" || line.kvraft.lease.is_empty() => return None,
        "Lease/Expire" => true,
        "Lease/LeaseRevoke" => false,
        _ => return None,
    };
    Some(Action::LeaseEnd { lease: line.kvraft.lease.clone(), is_expiry })
}

/// Returns an event without a key, or `None` if the line is invalid.
fn event_of(line: &Line, action: Action) -> Option<Event> {
    let name = |text| Some(String::from_utf8_lossy(&unescape(text)?).into_owned());
    Some(Event {
        time_ms: line.time_ms()?,
        revision: line.kvraft.revision,
        key: Bytes::new(),
        range_end: Bytes::new(),
        action,
        is_uncertain: line.event.outcome == "unknown",
        server: line.server().to_owned(),
        cluster: line.labels.cluster_id.clone(),
        client: line.client.as_ref().map(line::Client::describe).unwrap_or_default(),
        user: name(&line.user.name)?,
        certificate: name(line.certificate())?,
    })
}

/// Whether a key is before the end of a range, by etcd's rules for `range_end`.
fn is_before_end(key: &[u8], begin: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key <= begin,
        [0] => true,
        end => key < end,
    }
}
