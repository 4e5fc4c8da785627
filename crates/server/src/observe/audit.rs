//! The audit log: a bounded queue of JSON lines, and the thread that writes them.
//!
//! Invariants:
//! - no request waits for the destination;
//! - a line that does not fit into the queue is counted, and a later line reports the gap;
//! - in strict mode, a line that [`AuditLog::admit`] has guaranteed is never dropped.
//!   The queue can therefore exceed its limit by one line per request in flight.

mod destination;
mod expiries;
mod record;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use kvraft_replica::{MemoryBudget, MemoryShare};
use parking_lot::{Condvar, Mutex};
use time::OffsetDateTime;

use self::destination::Destination;
pub(crate) use self::{
    expiries::ExpiryObserver,
    record::{ClientFields, KeyAccess, KeyLease, Operation, Outcome, Record, Revealed},
};
use super::metrics::Registry;
use crate::{
    config::{AuditTarget, ConfigError, ServerConfig, ServerOptions},
    os::wall_ms,
};

/// The memory for the queue and for the batch that is being written.
const BUFFERS_SIZE_BYTES: usize = 32 << 20;
/// The pause between two batches, which saves a wake-up and a system call per line.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A destination that takes longer for one batch is blocked. A flush waits no longer.
const WRITE_TIME_MAX: Duration = Duration::from_secs(3);

/// The time that standard error gets to take the lines of a blocked log at shutdown.
const STDERR_TIME_MAX: Duration = Duration::from_secs(1);

/// The version of the Elastic Common Schema that the fields follow.
const ECS_VERSION: &str = "8.17.0";
/// The classification of the lines about the log itself.
const OWN_EVENT: &str = r#""kind":"event","category":["process"]"#;
/// Keeps the server's fields within the part of a line that is reserved for them.
const NAME_LENGTH_MAX: usize = 255;

/// How long a dropped line or a rejected request counts as recent, as in `KvraftAuditLogBlocked`.
const RECENT_FAILURE_TIME: Duration = Duration::from_secs(600);

pub(crate) struct AuditLog {
    read_prefixes: Vec<String>,
    is_strict: bool,
    queue_size_bytes_max: usize,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    /// The lines that are being written.
    batch: Option<Arc<Vec<u8>>>,
    /// The fields that identify this server and its cluster.
    origin: String,
    /// The start of each line of the millisecond `head_ms`.
    head: String,
    head_ms: u64,
    /// The time of the first dropped line that the log does not report yet, and their number.
    gap: Option<(u64, u64)>,
    writing_since: Option<Instant>,
    is_failing: bool,
    is_closed: bool,
    dropped_count: u64,
    rejected_count: u64,
    /// The time of the last dropped line or rejected request.
    last_failure_at: Option<Instant>,
}

/// The decision on an audited request, before it takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Its line will be queued.
    Guaranteed,
    /// Its line is dropped if the queue is full.
    BestEffort,
    Rejected,
}

/// Dropping this writes the remaining lines, and ends the thread.
pub(crate) struct AuditWriter(pub(crate) Arc<AuditLog>);

/// Checks the audit settings, and changes nothing.
pub(crate) fn check(options: &ServerOptions) -> Result<(), ConfigError> {
    let values = &options.0;
    if let AuditTarget::Path(path) = &values.audit_log {
        return destination::check(path).map_err(|error| unusable(options, &error));
    }
    let has_prefixes = values.audit_log_reads.iter().next().is_some();
    if values.audit_log == AuditTarget::Off && (values.audit_log_strict || has_prefixes) {
        let why = "audit-log-strict and audit-log-reads need it; name a file, or `stdout`";
        return Err(ConfigError::of("audit-log", &why));
    }
    Ok(())
}

fn unusable(options: &ServerOptions, error: &io::Error) -> ConfigError {
    let target = options.get("audit-log").unwrap_or_default();
    ConfigError::of("audit-log", &format!("cannot write to {target}: {error}"))
}

impl AuditWriter {
    /// Starts the log if it is enabled. `is_disk_low` refers to the data directory.
    pub(crate) fn start(
        config: &ServerConfig,
        options: &ServerOptions,
        budget: MemoryBudget,
        is_disk_low: impl Fn() -> bool + Send + 'static,
    ) -> Result<Option<Self>, ConfigError> {
        check(options)?;
        let destination = match &options.0.audit_log {
            AuditTarget::Off => return Ok(None),
            AuditTarget::Stdout => Destination::stream(io::stdout()),
            AuditTarget::Stderr => Destination::stream(io::stderr()),
            AuditTarget::Path(path) => {
                Destination::open(path, config, options, Box::new(is_disk_low))
            }
        };
        let destination = destination.map_err(|error| unusable(options, &error))?;
        let mut queue = Queue { origin: origin_fields(config), ..Queue::default() };
        queue.push_own_event("Audit/Start");
        let log = Arc::new(AuditLog {
            read_prefixes: options.0.audit_log_reads.iter().map(str::to_owned).collect(),
            is_strict: options.0.audit_log_strict,
            queue_size_bytes_max: budget.cap(BUFFERS_SIZE_BYTES, MemoryShare::Backlog) / 2,
            queue: Mutex::new(queue),
            changed: Condvar::new(),
        });
        let shared = Arc::clone(&log);
        let thread = std::thread::Builder::new().name("kvraft-audit".to_owned());
        thread.spawn(move || shared.run(destination)).map_err(|error| unusable(options, &error))?;
        Ok(Some(Self(log)))
    }
}

fn origin_fields(config: &ServerConfig) -> String {
    let name: String = config.own_info().name.chars().take(NAME_LENGTH_MAX).collect();
    let service = serde_json::json!({
        "id": format!("{:x}", config.member),
        "node": { "name": name },
    });
    let labels = serde_json::json!({ "cluster_id": format!("{:x}", config.cluster.0) });
    format!(r#""ecs":{{"version":"{ECS_VERSION}"}},"service":{service},"labels":{labels}"#)
}

impl Drop for AuditWriter {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.report_gap();
        queue.push_own_event("Audit/Stop");
        queue.is_closed = true;
        drop(queue);
        self.0.changed.notify_all();
        self.0.flush();
    }
}

impl AuditLog {
    /// Whether `access` can reveal a key under one of the prefixes in `audit-log-reads`.
    pub(crate) fn is_audited_read(&self, access: &KeyAccess) -> bool {
        let key = &access.key[..];
        let end = &access.range_end[..];
        // The range starts within the prefix, or starts before it and extends into it.
        let overlaps = |prefix: &[u8]| {
            key.starts_with(prefix) || (key < prefix && (end == b"\0" || end > prefix))
        };
        access.is_read() && self.read_prefixes.iter().any(|prefix| overlaps(prefix.as_bytes()))
    }

    /// `is_essential` marks a request that an operator needs to free space.
    pub(crate) fn admit(&self, is_essential: bool) -> Admission {
        if !self.is_strict {
            return Admission::BestEffort;
        }
        let mut queue = self.queue.lock();
        if !self.is_blocked(&queue) {
            return Admission::Guaranteed;
        }
        if is_essential {
            return Admission::BestEffort;
        }
        queue.rejected_count += 1;
        queue.last_failure_at = Some(Instant::now());
        Admission::Rejected
    }

    /// In strict mode, the second half of the queue is left for essential requests and denials.
    fn is_blocked(&self, queue: &Queue) -> bool {
        queue.is_failing
            || queue.is_closed
            || queue.lines.len() > self.queue_size_bytes_max / 2
            || queue.writing_since.is_some_and(|since| since.elapsed() > WRITE_TIME_MAX)
    }

    pub(crate) fn append(&self, record: &mut Record, outcome: Outcome, admission: Admission) {
        // A long line loses its last keys. Keep changes, then audited reads, then other writes.
        record.keys.sort_by_key(|it| {
            (!it.is_changed, it.is_skipped, !self.is_audited_read(it), it.is_read())
        });
        let fields = record.encode(outcome);
        let mut queue = self.queue.lock();
        let is_full = queue.lines.len() >= self.queue_size_bytes_max;
        if is_full && admission != Admission::Guaranteed {
            queue.dropped_count += 1;
            queue.last_failure_at = Some(Instant::now());
            let (_, count) = queue.gap.get_or_insert_with(|| (wall_ms(), 0));
            *count += 1;
            return;
        }
        queue.push(&fields);
        drop(queue);
        self.changed.notify_all();
    }

    /// Waits until the queued lines are written. After a timeout, they go to standard error
    /// instead. Call it before the process exits.
    pub(crate) fn flush(&self) {
        let is_busy = |queue: &mut Queue| !queue.lines.is_empty() || queue.batch.is_some();
        let mut queue = self.queue.lock();
        if !self.changed.wait_while_for(&mut queue, is_busy, WRITE_TIME_MAX).timed_out() {
            return;
        }
        let batch = queue.batch.take().unwrap_or_default();
        let lines = std::mem::take(&mut queue.lines);
        drop(queue);
        tracing::error!("audit log is blocked at shutdown; writing its queue to standard error");
        write_to_stderr(batch, lines);
    }

    /// Writes batches until the log is closed, and retries failed writes.
    fn run(&self, mut destination: Destination) {
        let mut buffer = Vec::new();
        let mut synced_at = Instant::now();
        loop {
            let (batch, is_last) = self.take_batch(buffer);
            let needs_sync = is_last || synced_at.elapsed() >= SYNC_INTERVAL;
            let mut rest = batch.as_slice();
            while let Err(error) = destination.write(&mut rest, needs_sync) {
                let mut queue = self.queue.lock();
                if !std::mem::replace(&mut queue.is_failing, true) {
                    tracing::error!(%error, "cannot write the audit log; retrying");
                }
                if queue.is_closed {
                    return;
                }
                drop(queue);
                std::thread::sleep(RETRY_INTERVAL);
            }
            if needs_sync {
                synced_at = Instant::now();
            }
            let mut queue = self.queue.lock();
            queue.writing_since = None;
            queue.batch = None;
            buffer = Arc::into_inner(batch).unwrap_or_default();
            if destination.take_sync_failure() {
                queue.push_own_event("Audit/SyncFailed");
            }
            if std::mem::take(&mut queue.is_failing) {
                tracing::info!("audit log is writable again");
            }
            drop(queue);
            self.changed.notify_all();
            if is_last {
                return;
            }
            std::thread::sleep(BATCH_INTERVAL);
        }
    }

    /// Waits for lines or for the next sync, and exchanges them for `buffer`. Also returns whether
    /// the batch is the last.
    fn take_batch(&self, mut buffer: Vec<u8>) -> (Arc<Vec<u8>>, bool) {
        buffer.clear();
        let mut queue = self.queue.lock();
        self.changed.wait_while_for(&mut queue, |queue| queue.lines.is_empty(), SYNC_INTERVAL);
        queue.report_gap();
        let batch = Arc::new(std::mem::replace(&mut queue.lines, buffer));
        queue.batch = Some(Arc::clone(&batch));
        queue.writing_since = Some(Instant::now());
        (batch, queue.is_closed)
    }
}

/// Writes lines to standard error. That may be blocked too, so another thread does it.
fn write_to_stderr(batch: Arc<Vec<u8>>, lines: Vec<u8>) {
    let (sender, written) = mpsc::channel();
    let write = move || {
        let mut stream = Destination::stream(io::stderr())?;
        stream.write(&mut batch.as_slice(), false)?;
        stream.write(&mut lines.as_slice(), false)
    };
    if std::thread::Builder::new().spawn(move || sender.send(write())).is_ok() {
        // There is no other place to report a failure.
        drop(written.recv_timeout(STDERR_TIME_MAX));
    }
}

/// Adds the log's metrics to a scrape. Without a log, they are 0.
pub(crate) fn collect(log: Option<&AuditLog>, r: &mut Registry) {
    let read = |of: fn(&Queue) -> u64| log.map_or(0, |log| of(&log.queue.lock()));
    let help = "Audit lines that were dropped, because the destination was slow or failing";
    r.counter("kvraft_audit_dropped_lines_total", help, read(|it| it.dropped_count));
    let help = "Requests that audit-log-strict has rejected";
    r.counter("kvraft_audit_rejected_requests_total", help, read(|it| it.rejected_count));
    let is_blocked = log.is_some_and(|log| log.is_blocked(&log.queue.lock()));
    r.flag("kvraft_audit_blocked", "1 while the audit log is slow or failing", is_blocked);
    let help = "1 if the audit log dropped a line or rejected a request in the last 10 minutes";
    let has_failed = log.is_some_and(|log| log.queue.lock().has_recent_failure(Instant::now()));
    r.flag("kvraft_audit_recent_failure", help, has_failed);
}

impl Queue {
    fn has_recent_failure(&self, now: Instant) -> bool {
        self.last_failure_at.is_some_and(|at| now < at + RECENT_FAILURE_TIME)
    }

    /// Adds a line with the time, this server's identity, and `fields`.
    fn push(&mut self, fields: &[u8]) {
        let now_ms = wall_ms();
        if now_ms != self.head_ms || self.head.is_empty() {
            let time = format_time(now_ms);
            self.head = format!(r#"{{"@timestamp":"{time}",{},"#, self.origin);
            self.head_ms = now_ms;
        }
        self.lines.extend_from_slice(self.head.as_bytes());
        self.lines.extend_from_slice(fields);
        self.lines.extend_from_slice(b"}\n");
    }

    /// Adds a line about the log itself.
    fn push_own_event(&mut self, action: &str) {
        self.push(format!(r#""event":{{"action":"{action}",{OWN_EVENT}}}"#).as_bytes());
    }

    /// Adds a line for the lines that were dropped since the last report, if any.
    fn report_gap(&mut self) {
        let Some((since_ms, count)) = self.gap.take() else { return };
        tracing::warn!(count, "dropped audit lines, because the destination was slow or failing");
        let start = format_time(since_ms);
        let event = format!(r#"{{"action":"Audit/Gap","start":"{start}",{OWN_EVENT}}}"#);
        self.push(format!(r#""event":{event},"kvraft":{{"dropped_lines":{count}}}"#).as_bytes());
    }
}

/// Formats a time as in RFC 3339. The width is fixed, so that `sort` can merge logs.
fn format_time(wall_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000);
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (hour, minute, second, milli) = time.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", time.date())
}
