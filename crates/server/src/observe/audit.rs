//! The audit log: a bounded queue of JSON lines, and the thread that writes them.
//!
//! Invariants:
//! - no request waits for the destination;
//! - a line that does not fit into the queue is counted, and a later line reports the gap;
//! - in strict mode, a line that [`AuditLog::admit`] has guaranteed is never dropped.
//!   The queue can therefore exceed its limit by one line per request in flight;
//! - if a server ends before it has written all lines, the next start reports the gap.

mod destination;
mod expiries;
mod marker;
mod record;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::PathBuf,
    sync::{Arc, OnceLock, mpsc},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use kvraft_replica::{MemoryBudget, MemoryShare};
use parking_lot::{Condvar, Mutex};
use time::OffsetDateTime;

use self::{destination::Destination, marker::Marker};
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

/// The time that admitted requests get to add their lines at shutdown.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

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
    /// Empty until it can be created in `data_dir`.
    marker: OnceLock<Marker>,
    data_dir: PathBuf,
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
    /// The admitted requests that have not added their line yet.
    in_flight_count: u64,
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
    if let AuditTarget::Path(path) = &options.audit_log {
        return destination::check(path).map_err(|error| unusable(options, &error));
    }
    let has_prefixes = options.audit_log_reads.iter().next().is_some();
    let needs_log = options.audit_log_strict == Some(true) || has_prefixes;
    if options.audit_log == AuditTarget::Off && needs_log {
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
        budget: MemoryBudget,
        is_disk_low: impl Fn() -> bool + Send + 'static,
    ) -> Result<Option<Self>, ConfigError> {
        let options = &config.options;
        check(options)?;
        // Opening the file may change its end.
        let lost_since = find_unclean_stop(config, &options.audit_log);
        let destination = match &options.audit_log {
            AuditTarget::Off => return Ok(None),
            AuditTarget::Stdout => Destination::stream(io::stdout()),
            AuditTarget::Stderr => Destination::stream(io::stderr()),
            AuditTarget::Path(path) => Destination::open(path, config, Box::new(is_disk_low)),
        };
        let destination = destination.map_err(|error| unusable(options, &error))?;
        let mut queue = Queue { origin: origin_fields(config), ..Queue::default() };
        queue.push_own_event("Audit/Start");
        if let Some(since) = lost_since {
            queue.report_unclean_stop(since);
        }
        // A server on a full disk must start, so that an operator can free space.
        let marker = Marker::create(&config.data_dir).inspect_err(|error| {
            tracing::error!(
                %error,
                "cannot create the audit log's marker in the data directory, so a crash may leave \
                 no Audit/Gap line; retrying. Free space, or repair the permissions"
            );
        });
        let log = Arc::new(AuditLog {
            read_prefixes: options.audit_log_reads.iter().map(str::to_owned).collect(),
            is_strict: options.audit_log_strict.unwrap_or(true),
            queue_size_bytes_max: budget.cap(BUFFERS_SIZE_BYTES, MemoryShare::Backlog) / 2,
            queue: Mutex::new(queue),
            changed: Condvar::new(),
            marker: marker.map_or_else(|_| OnceLock::new(), OnceLock::from),
            data_dir: config.data_dir.clone(),
        });
        let shared = Arc::clone(&log);
        let thread = std::thread::Builder::new().name("kvraft-audit".to_owned());
        thread.spawn(move || shared.run(destination)).map_err(|error| unusable(options, &error))?;
        Ok(Some(Self(log)))
    }
}

/// The time from which the previous server may have lost lines, if it ended without its last one.
fn find_unclean_stop(config: &ServerConfig, target: &AuditTarget) -> Option<SystemTime> {
    Marker::find(&config.data_dir).or_else(|| {
        // A file also shows the crash of a release without a marker, or with a lost data directory.
        let AuditTarget::Path(path) = target else { return None };
        let (line, written_at) = destination::read_last_line(path).ok()?;
        let is_own = line.contains(&format!(r#""node":{}"#, node_field(config)));
        (is_own && !line.contains(r#""action":"Audit/Stop""#)).then_some(written_at)
    })
}

fn node_field(config: &ServerConfig) -> serde_json::Value {
    let name: String = config.own_info().name.chars().take(NAME_LENGTH_MAX).collect();
    serde_json::json!({ "name": name })
}

fn origin_fields(config: &ServerConfig) -> String {
    let service = serde_json::json!({
        "id": format!("{:x}", config.member),
        "node": node_field(config),
    });
    let labels = serde_json::json!({ "cluster_id": format!("{:x}", config.cluster.0) });
    format!(r#""ecs":{{"version":"{ECS_VERSION}"}},"service":{service},"labels":{labels}"#)
}

impl Drop for AuditWriter {
    fn drop(&mut self) {
        let log = &self.0;
        let mut queue = log.queue.lock();
        log.changed.wait_while_for(&mut queue, |queue| queue.in_flight_count > 0, DRAIN_TIME_MAX);
        let unfinished_count = queue.in_flight_count;
        queue.count_dropped(unfinished_count);
        queue.report_gap();
        queue.push_own_event("Audit/Stop");
        queue.is_closed = true;
        drop(queue);
        log.changed.notify_all();
        if log.flush()
            && let Some(marker) = log.marker.get()
        {
            marker.remove();
        }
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

    /// `is_essential` marks a login, or a request that frees space. Unless the request is
    /// rejected, the caller must pass the result to [`Self::append`], once.
    pub(crate) fn admit(&self, is_essential: bool) -> Admission {
        let mut queue = self.queue.lock();
        let admission = if self.is_strict && !self.is_blocked(&queue) {
            Admission::Guaranteed
        } else if !self.is_strict || is_essential {
            Admission::BestEffort
        } else {
            queue.rejected_count += 1;
            queue.last_failure_at = Some(Instant::now());
            return Admission::Rejected;
        };
        queue.in_flight_count += 1;
        admission
    }

    /// Whether strict mode now rejects the audited requests that are not essential.
    pub(crate) fn is_rejecting(&self) -> bool {
        self.is_strict && self.is_blocked(&self.queue.lock())
    }

    /// In strict mode, the second half of the queue is left for essential requests and denials.
    fn is_blocked(&self, queue: &Queue) -> bool {
        queue.is_failing
            || queue.is_closed
            || queue.lines.len() > self.queue_size_bytes_max / 2
            || queue.writing_since.is_some_and(|since| since.elapsed() > WRITE_TIME_MAX)
    }

    /// `admission` is `None` for an event that cannot be rejected, such as a denial or an expiry.
    pub(crate) fn append(
        &self,
        record: &mut Record,
        outcome: Outcome,
        admission: Option<Admission>,
    ) {
        // A long line loses its last keys. Keep changes, then audited reads, then other writes.
        record.keys.sort_by_key(|it| {
            (!it.is_changed, it.is_skipped, !self.is_audited_read(it), it.is_read())
        });
        let fields = record.encode(outcome);
        let mut queue = self.queue.lock();
        queue.in_flight_count -= u64::from(admission.is_some());
        // `Audit/Stop` stays the last line. The gap before it counts the requests then in flight.
        if queue.is_closed {
            return;
        }
        let is_full = queue.lines.len() >= self.queue_size_bytes_max;
        if is_full && admission != Some(Admission::Guaranteed) {
            queue.count_dropped(1);
        } else {
            queue.push(&fields);
        }
        drop(queue);
        self.changed.notify_all();
    }

    /// Waits until the queued lines are written. After a timeout, sends them to standard error
    /// instead, and returns false. Call it before the process exits.
    pub(crate) fn flush(&self) -> bool {
        let is_busy = |queue: &mut Queue| !queue.lines.is_empty() || queue.batch.is_some();
        let mut queue = self.queue.lock();
        if !self.changed.wait_while_for(&mut queue, is_busy, WRITE_TIME_MAX).timed_out() {
            return true;
        }
        let batch = queue.batch.take().unwrap_or_default();
        let lines = std::mem::take(&mut queue.lines);
        // The log may continue after a fatal error, if this server rejoins its cluster.
        queue.count_dropped(lines.split_inclusive(|byte| *byte == b'\n').count() as u64);
        drop(queue);
        tracing::error!("audit log is blocked at shutdown; writing its queue to standard error");
        write_to_stderr(batch, lines);
        false
    }

    /// Writes batches until the log is closed, and retries failed writes.
    fn run(&self, mut destination: Destination) {
        let mut buffer = Vec::new();
        // The first batch is synced at once, because it may report a gap.
        let mut sync_due_at = Instant::now();
        // The time of the last batch with lines, until those are synced.
        let mut unsynced_until = None;
        loop {
            let (batch, is_last) = self.take_batch(buffer);
            if !batch.is_empty() {
                unsynced_until = Some(SystemTime::now());
            }
            let needs_sync = is_last || Instant::now() >= sync_due_at;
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
            // The unfinished batch makes the flush fail.
            if is_last && !destination.wait_until_read() {
                return;
            }
            if needs_sync {
                sync_due_at = Instant::now() + SYNC_INTERVAL;
                self.update_marker(unsynced_until.take());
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

    /// Creates the marker if the start could not, and advances it to the lines that are now synced.
    fn update_marker(&self, synced_until: Option<SystemTime>) {
        if self.marker.get().is_none()
            && let Ok(marker) = Marker::create(&self.data_dir)
        {
            self.marker.get_or_init(|| marker);
        }
        if let Some((marker, time)) = self.marker.get().zip(synced_until) {
            marker.advance(time);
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

    /// Counts lost lines for the metrics, and for the next [`Self::report_gap`].
    fn count_dropped(&mut self, count: u64) {
        if count > 0 {
            self.dropped_count += count;
            self.last_failure_at = Some(Instant::now());
            let (_, unreported) = self.gap.get_or_insert_with(|| (wall_ms(), 0));
            *unreported += count;
        }
    }

    /// Adds a line for the unknown number of lines that the previous server may have lost.
    fn report_unclean_stop(&mut self, since: SystemTime) {
        let since_ms = since.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let start = format_time(u64::try_from(since_ms).unwrap_or(0));
        tracing::warn!(since = start, "audit log may have lost lines in an unclean stop");
        let gap = format!(r#""action":"Audit/Gap","reason":"unclean stop","start":"{start}""#);
        self.push(format!(r#""event":{{{gap},{OWN_EVENT}}}"#).as_bytes());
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
