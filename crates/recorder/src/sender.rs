//! The background task that sends records to the tracing server while the node runs.
//!
//! Invariant: a failure is logged and retried, and never blocks the node.

use std::{io, sync::Arc, time::Duration};

use kvraft_tls::{Stream, TlsSettings};
use tokio::{
    io::{ReadHalf, WriteHalf, split},
    sync::watch,
    time::{Instant, timeout},
};

use crate::{
    lines,
    outbox::{Buffer, Outbox},
    wire::{Frame, PAYLOAD_SIZE_BYTES_MAX, REPLACED, Reader, Writer},
};

/// Delay before reconnecting.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for connecting and completing the handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// Timeout for the acknowledgement of a batch, after which the connection is considered dead.
const TAKEN_MAX: Duration = Duration::from_secs(10);

/// Time limit for flushing the remaining records at shutdown.
const FAREWELL_MAX: Duration = Duration::from_secs(1);

/// Minimum interval between warnings about dropped records.
const LOSS_INTERVAL: Duration = Duration::from_secs(10);

/// Approximate size of a batch in bytes. A single line can exceed it.
const BATCH_SIZE_BYTES: usize = 256 << 10;

/// Sends records to the tracing server at `address`, a `host:port`, over TLS if it begins with
/// `https://`. Runs until `stopping` is set, then flushes for up to a second. Returns early if
/// another process takes over this node's name.
pub async fn send_records(
    outbox: Arc<Outbox>,
    address: String,
    tls: TlsSettings,
    mut stopping: watch::Receiver<bool>,
) {
    let mut losses = Losses { told: 0, next: Instant::now() };
    let mut was_refused = false;
    loop {
        let connected = connect(&outbox, &address, &tls);
        let stopped = stopping.wait_for(|stop| *stop);
        let ended = tokio::select! {
            ended = async {
                let link = connected.await?;
                was_refused = false;
                carry(&outbox, link, &mut losses).await
            } => ended,
            _ = stopped => break,
        };
        let Err(error) = ended;
        if error.to_string() == REPLACED {
            // If two processes alternated under one name, their record numbers would collide and
            // both would lose records.
            tracing::warn!(%address, "{error}: nothing more is traced here");
            return;
        }
        if !std::mem::replace(&mut was_refused, true) {
            tracing::warn!(%address, "no tracing server: {error}; tries again and again");
        }
        losses.tell(&outbox);
        tokio::select! {
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
            _ = stopping.wait_for(|stop| *stop) => break,
        }
    }
    let farewell = timeout(FAREWELL_MAX, say_farewell(&outbox, &address, &tls)).await;
    let left = outbox.buffer().waiting.len();
    if !matches!(farewell, Ok(Ok(()))) && 0 < left {
        tracing::warn!(left, "records did not reach the tracing server");
    }
    losses.next = Instant::now();
    losses.tell(&outbox);
}

/// A connection that has completed the handshake.
struct Link {
    reader: Reader<ReadHalf<Stream>>,
    writer: Writer<WriteHalf<Stream>>,
}

enum Never {}

async fn connect(outbox: &Outbox, address: &str, tls: &TlsSettings) -> io::Result<Link> {
    let greeted = async {
        let (reader, writer) = split(lines::connect(address, tls).await?);
        let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
        let identity = outbox.buffer().tracer.identity().to_string();
        writer.write(&Frame::Hello(identity)).await?;
        match reader.read().await? {
            Some(Frame::Welcome(clock)) => {
                outbox.start(&clock);
                tracing::info!(%address, "traces");
                Ok(Link { reader, writer })
            }
            Some(Frame::Refused(why)) => Err(io::Error::other(why)),
            _ => Err(io::Error::other("it does not speak the tracing protocol")),
        }
    };
    timeout(HANDSHAKE_MAX, greeted).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends records in batches until the connection fails.
async fn carry(outbox: &Outbox, mut link: Link, losses: &mut Losses) -> io::Result<Never> {
    loop {
        send_all(outbox, &mut link).await?;
        losses.tell(outbox);
        outbox.filled.notified().await;
    }
}

/// Sends batches until the buffer is empty.
async fn send_all(outbox: &Outbox, link: &mut Link) -> io::Result<()> {
    loop {
        let (lines, own) = batch(&outbox.buffer());
        if lines.is_empty() {
            return Ok(());
        }
        link.writer.write(&Frame::Records(lines)).await?;
        let answer = timeout(TAKEN_MAX, link.reader.read()).await;
        match answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))? {
            Some(Frame::Taken(taken)) if own <= taken => outbox.buffer().taken(own),
            Some(Frame::Refused(why)) => return Err(io::Error::other(why)),
            _ => return Err(io::Error::other("the connection to the tracing server ended")),
        }
    }
}

/// Encodes the oldest pending records, and returns them with the number of the last one.
fn batch(buffer: &Buffer) -> (String, u64) {
    let (mut lines, mut own) = (String::new(), 0);
    for record in &buffer.waiting {
        let line = record.to_json();
        assert!(line.len() < PAYLOAD_SIZE_BYTES_MAX / 2, "what is recorded is cut");
        lines.push_str(&line);
        lines.push('\n');
        own = record.own();
        if BATCH_SIZE_BYTES <= lines.len() {
            break;
        }
    }
    (lines, own)
}

async fn say_farewell(outbox: &Outbox, address: &str, tls: &TlsSettings) -> io::Result<()> {
    let mut link = connect(outbox, address, tls).await?;
    send_all(outbox, &mut link).await?;
    link.writer.write(&Frame::Bye).await
}

/// Rate-limits the warnings about newly dropped records.
struct Losses {
    told: u64,
    next: Instant,
}

impl Losses {
    fn tell(&mut self, outbox: &Outbox) {
        let lost = outbox.buffer().lost_count();
        if self.told < lost && self.next <= Instant::now() {
            tracing::warn!(lost, "things were not recorded, since too many wait to be sent");
            self.told = lost;
            self.next = Instant::now() + LOSS_INTERVAL;
        }
    }
}
