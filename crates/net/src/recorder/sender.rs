//! The background task that sends records to the tracing server while the node runs.
//!
//! Invariant: a failure is logged and retried, and never blocks the node.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use crate::tls::{Stream, TlsSettings};
use tokio::{
    io::{ReadHalf, WriteHalf, split},
    runtime::Handle,
    sync::Mutex,
    task::JoinHandle,
    time::{Instant, sleep_until, timeout, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::recorder::{
    lines::{self, run_step},
    outbox::{Buffer, Outbox},
    wire::{Frame, PAYLOAD_SIZE_BYTES_MAX, REPLACED, Reader, Writer},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for the response to a greeting or a batch, after which the connection is considered
/// dead. It doubles after each timeout, because a batch may need longer on a slow link.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(160);

/// Time limit for flushing the remaining records at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between warnings about dropped records.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Approximate size of a batch in bytes. A single line can exceed it.
const BATCH_SIZE_BYTES: usize = 256 << 10;

/// The interval between batches under sustained load. A batch costs two processes several system
/// calls and wake-ups, far more than a record does.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The capacity of [`Pacer`]'s token bucket. Each batch costs one [`BATCH_INTERVAL`], so a burst of
/// 1,000 batches is sent without delay. A server that is killed during a short script has therefore
/// sent its last records.
const BURST_CREDIT_MAX: Duration = Duration::from_secs(20);

/// The task that sends records. Dropping it stops the task, after a last flush in the background.
#[derive(Debug)]
pub struct Sender {
    stop: DropGuard,
    task: JoinHandle<()>,
}

impl Sender {
    /// Sends records to the tracing server at `address`, a `host:port`, over TLS if it begins with
    /// `https://`. The task ends early if another process takes over this node's name.
    #[must_use]
    pub fn start(outbox: Arc<Outbox>, address: String, tls: TlsSettings, runtime: &Handle) -> Self {
        let stop = CancellationToken::new();
        let task = runtime.spawn(send_records(outbox, address, tls, stop.clone()));
        Self { stop: stop.drop_guard(), task }
    }

    /// Whether the task has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Flushes the remaining records for up to a second, and waits until the task has ended.
    pub async fn stop(self) {
        drop(self.stop);
        drop(self.task.await);
    }
}

async fn send_records(
    outbox: Arc<Outbox>,
    address: String,
    tls: TlsSettings,
    stop: CancellationToken,
) {
    let mut drops = DropLog { logged: 0, next: Instant::now() };
    let in_flight = Mutex::new(());
    let deadline = tokio::select! {
        biased;
        deadline = wait_for_stop(&stop, &in_flight) => deadline,
        () = reconnect_loop(&outbox, &address, &tls, &in_flight, &mut drops) => {
            // Do not reconnect: if two processes took turns using one identity, their record
            // numbers would collide and both would lose records.
            outbox.buffer().on_replaced();
            tracing::warn!(
                %address,
                "tracing stopped: another process uses the same tracing identity"
            );
            return;
        }
    };
    let flushed = timeout_at(deadline, flush_and_close(&outbox, &address, &tls)).await;
    let count = outbox.buffer().waiting.len();
    if !matches!(flushed, Ok(Ok(()))) && count > 0 {
        tracing::warn!(count, "trace records did not reach the tracing server before shutdown");
    }
    drops.next = Instant::now();
    drops.log(&outbox);
}

/// Waits for the stop and for the batch in flight, and returns the deadline of the last flush. That
/// flush opens a new connection, after which the tracing server would mistake a batch on the old
/// one for that of a replaced process.
async fn wait_for_stop(stop: &CancellationToken, in_flight: &Mutex<()>) -> Instant {
    stop.cancelled().await;
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    drop(timeout(FLUSH_TIMEOUT / 2, in_flight.lock()).await);
    deadline
}

/// Sends records and reconnects. Returns only if another process takes over this node's name.
async fn reconnect_loop(
    outbox: &Outbox,
    address: &str,
    tls: &TlsSettings,
    in_flight: &Mutex<()>,
    drops: &mut DropLog,
) {
    let mut is_logged = false;
    let mut response_timeout = RESPONSE_TIMEOUT_MIN;
    loop {
        let next_attempt = Instant::now() + RETRY_INTERVAL;
        let Err(error) = match connect(outbox, address, tls, response_timeout).await {
            Ok(link) => {
                is_logged = false;
                send_until_error(outbox, link, in_flight, drops).await
            }
            Err(error) => Err(error),
        };
        if error.to_string() == REPLACED {
            return;
        }
        outbox.buffer().on_unreachable();
        if error.kind() == io::ErrorKind::TimedOut {
            response_timeout = (response_timeout * 2).min(RESPONSE_TIMEOUT_MAX);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(%address, %error, "cannot reach the tracing server; retrying");
        }
        drops.log(outbox);
        // An idle node notices a restart of the tracing server only when it sends again. It then
        // reconnects at once, because other nodes' records wait for its own.
        sleep_until(next_attempt).await;
    }
}

/// A connection that has completed the handshake.
struct Link {
    reader: Reader<ReadHalf<Stream>>,
    writer: Writer<WriteHalf<Stream>>,
    response_timeout: Duration,
}

async fn connect(
    outbox: &Outbox,
    address: &str,
    tls: &TlsSettings,
    response_timeout: Duration,
) -> io::Result<Link> {
    let (reader, writer) = split(lines::connect(address, tls).await?);
    let mut reader = Reader::new(reader);
    let mut writer = Writer::new(writer);
    let identity = outbox.buffer().tracer.identity().to_string();
    writer.write(&Frame::Hello(identity)).await?;
    match run_step("greeting", response_timeout, reader.read()).await? {
        Some(Frame::Welcome(clock)) => {
            outbox.start(&clock);
            tracing::info!(%address, "connected to the tracing server");
            Ok(Link { reader, writer, response_timeout })
        }
        Some(Frame::Refused(why)) => Err(io::Error::other(why)),
        _ => Err(io::Error::other("the remote end is not a tracing server")),
    }
}

/// Sends records in batches until the connection fails.
async fn send_until_error(
    outbox: &Outbox,
    mut link: Link,
    in_flight: &Mutex<()>,
    drops: &mut DropLog,
) -> io::Result<Infallible> {
    let mut pacer = Pacer::new(Instant::now());
    loop {
        let sending = in_flight.lock().await;
        let is_full = send_batch(outbox, &mut link).await?;
        drop(sending);
        drops.log(outbox);
        if is_full {
            continue;
        }
        while outbox.buffer().waiting.is_empty() {
            outbox.filled.notified().await;
        }
        if let Some(start) = pacer.admit(Instant::now()) {
            sleep_until(start).await;
        }
    }
}

/// A token bucket that limits the rate of batches that are not full.
struct Pacer {
    /// The time at which the bucket is full again.
    refilled: Instant,
}

impl Pacer {
    fn new(now: Instant) -> Self {
        Self { refilled: now }
    }

    /// Counts a batch. Returns the time until which it must wait, if any.
    fn admit(&mut self, now: Instant) -> Option<Instant> {
        self.refilled = self.refilled.max(now) + BATCH_INTERVAL;
        let delay = (self.refilled - now).saturating_sub(BURST_CREDIT_MAX);
        (!delay.is_zero()).then(|| now + delay)
    }
}

/// Sends the oldest pending records, if any. Returns whether they have filled a batch.
async fn send_batch(outbox: &Outbox, link: &mut Link) -> io::Result<bool> {
    let (lines, own) = batch(&outbox.buffer());
    if lines.is_empty() {
        return Ok(false);
    }
    let is_full = lines.len() >= BATCH_SIZE_BYTES;
    link.writer.write(&Frame::Records(lines)).await?;
    match run_step("sending records", link.response_timeout, link.reader.read()).await? {
        Some(Frame::Taken(acked)) if acked >= own => outbox.buffer().acknowledge(own),
        Some(Frame::Refused(why)) => return Err(io::Error::other(why)),
        _ => return Err(io::Error::other("the connection to the tracing server ended")),
    }
    Ok(is_full)
}

/// Encodes the oldest pending records, and returns them with the number of the last one.
fn batch(buffer: &Buffer) -> (String, u64) {
    let mut lines = Vec::with_capacity(buffer.waiting_size_bytes().min(BATCH_SIZE_BYTES));
    let mut own = 0;
    for record in &buffer.waiting {
        let start = lines.len();
        record.write_json_line(&mut lines);
        let size_bytes = lines.len() - start;
        assert!(size_bytes <= PAYLOAD_SIZE_BYTES_MAX / 2, "a record must fit into half a frame");
        own = record.own();
        if lines.len() >= BATCH_SIZE_BYTES {
            break;
        }
    }
    (String::from_utf8(lines).expect("JSON is UTF-8"), own)
}

async fn flush_and_close(outbox: &Outbox, address: &str, tls: &TlsSettings) -> io::Result<()> {
    let mut link = connect(outbox, address, tls, RESPONSE_TIMEOUT_MIN).await?;
    while !outbox.buffer().waiting.is_empty() {
        send_batch(outbox, &mut link).await?;
    }
    link.writer.write(&Frame::Bye).await
}

/// Rate-limits the warnings about newly dropped records.
struct DropLog {
    logged: u64,
    next: Instant,
}

impl DropLog {
    fn log(&mut self, outbox: &Outbox) {
        let lost = outbox.buffer().lost_count();
        if lost > self.logged && Instant::now() >= self.next {
            tracing::warn!(lost, "dropped trace records because the send buffer is full");
            self.logged = lost;
            self.next = Instant::now() + DROP_LOG_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_load_delays_a_batch_and_by_at_most_one_interval() {
        let mut now = Instant::now();
        let mut pacer = Pacer::new(now);
        for _ in 0..2 {
            for _ in 0..1000 {
                assert_eq!(pacer.admit(now), None);
            }
            for _ in 0..1000 {
                assert_eq!(pacer.admit(now), Some(now + BATCH_INTERVAL));
                now += BATCH_INTERVAL;
            }
            now += BURST_CREDIT_MAX * 10;
        }
    }
}
