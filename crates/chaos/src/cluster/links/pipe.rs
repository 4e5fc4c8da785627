//! One direction of a proxied connection, with the delay and rate of its link.
//!
//! A chunk is delivered at `transmitted + lag`, where `transmitted` is the time at which the link
//! has sent it at its rate. Reading continues meanwhile, so a delay does not limit the rate.
//!
//! Invariant: a pipe holds at most [`IN_FLIGHT_SIZE_BYTES_MAX`], plus one chunk.

use std::{io, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::{Semaphore, SemaphorePermit, mpsc, watch},
    time::{Instant, sleep_until},
};

use super::{Link, Rules, wait_until_open};

const CHUNK_SIZE_BYTES_MAX: usize = 32 * 1024;

/// The counterpart of a TCP window. It carries 640 Mbit/s at a lag of 200 ms.
const IN_FLIGHT_SIZE_BYTES_MAX: usize = 16_000_000;

/// The memory that a chunk uses in addition to its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 128;

/// The longest time for which one chunk occupies a throttled link, and the shortest queue of such a
/// link. With a shorter queue, late timers would leave the link idle.
const SLOT_TIME: Duration = Duration::from_millis(10);

/// The rate limit of a link, which all its connections share.
#[derive(Debug)]
pub(super) struct Throttle {
    rate_bytes: u64,
    queue_bytes: u64,
    /// The time at which all accepted bytes are transmitted.
    idle_at: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(rate_bytes: u64, queue_bytes: u64) -> Self {
        Self { rate_bytes: rate_bytes.max(1), queue_bytes, idle_at: Mutex::new(Instant::now()) }
    }

    fn chunk_size_bytes(&self) -> usize {
        let size = u128::from(self.rate_bytes) * SLOT_TIME.as_millis() / 1000;
        usize::try_from(size).unwrap_or(usize::MAX).clamp(1, CHUNK_SIZE_BYTES_MAX)
    }

    fn transmission_time(&self, size_bytes: u64) -> Duration {
        Duration::from_nanos(size_bytes.saturating_mul(1_000_000_000) / self.rate_bytes)
    }

    /// Queues a chunk, and returns the time at which it is transmitted.
    fn enqueue(&self, size_bytes: usize) -> Instant {
        let mut idle_at = self.idle_at.lock();
        *idle_at = Instant::now().max(*idle_at) + self.transmission_time(size_bytes as u64);
        *idle_at
    }

    /// The time from which a chunk fits in the queue. `None` if it always did.
    fn admission(&self, transmitted: Instant) -> Option<Instant> {
        transmitted.checked_sub(self.transmission_time(self.queue_bytes).max(SLOT_TIME))
    }
}

struct Chunk<'a> {
    /// Empty at the end of the stream.
    bytes: io::Result<Vec<u8>>,
    read_at: Instant,
    transmitted: Instant,
    _memory: SemaphorePermit<'a>,
}

pub(super) struct Pipe<'a> {
    pub(super) rules: &'a watch::Sender<Rules>,
    pub(super) link: Link,
}

impl Pipe<'_> {
    /// Forwards a stream to its end, or until its receiver closes the connection.
    pub(super) async fn forward(
        &self,
        reader: impl AsyncRead + Unpin,
        writer: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let memory = Semaphore::new(IN_FLIGHT_SIZE_BYTES_MAX);
        // `memory` bounds the channel.
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::select! {
            Err(error) = self.read(reader, &memory, sender) => Err(error),
            result = self.deliver(receiver, writer) => result,
        }
    }

    async fn read<'a>(
        &self,
        mut reader: impl AsyncRead + Unpin,
        memory: &'a Semaphore,
        chunks: mpsc::UnboundedSender<Chunk<'a>>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_SIZE_BYTES_MAX];
        loop {
            let limit = self.with_throttle(Throttle::chunk_size_bytes).unwrap_or(buffer.len());
            let bytes = reader.read(&mut buffer[..limit]).await.map(|size| buffer[..size].to_vec());
            let size = bytes.as_ref().map_or(0, Vec::len);
            let cost = u32::try_from(size + CHUNK_OVERHEAD_BYTES).expect("a chunk is small");
            let memory = memory.acquire_many(cost).await.map_err(io::Error::other)?;
            let read_at = Instant::now();
            let transmitted = self.with_throttle(|it| it.enqueue(size)).unwrap_or(read_at);
            let chunk = Chunk { bytes, read_at, transmitted, _memory: memory };
            if chunks.send(chunk).is_err() || size == 0 {
                return Ok(());
            }
            // A full, stalled or blocked link exerts backpressure on the sender.
            self.wait(|rules| rules.throttles.get(&self.link)?.admission(transmitted)).await?;
        }
    }

    async fn deliver(
        &self,
        mut chunks: mpsc::UnboundedReceiver<Chunk<'_>>,
        mut writer: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        while let Some(chunk) = chunks.recv().await {
            self.wait(|rules| {
                let is_throttled = rules.throttles.contains_key(&self.link);
                let sent = if is_throttled { chunk.transmitted } else { chunk.read_at };
                Some(sent + rules.lag(self.link))
            })
            .await?;
            // A failed write ends only this direction. The receiver's last bytes may still be in
            // flight in the other, which then reads the error too.
            if writer.write_all(&chunk.bytes?).await.is_err() {
                return Ok(());
            }
        }
        drop(writer.shutdown().await);
        Ok(())
    }

    fn with_throttle<T>(&self, apply: impl FnOnce(&Throttle) -> T) -> Option<T> {
        self.rules.borrow().throttles.get(&self.link).map(apply)
    }

    /// Waits until `deadline` and any `clog` have passed, and the link is open. The deadline is
    /// recomputed when the rules change, so a repair ends the wait early.
    pub(super) async fn wait(
        &self,
        deadline: impl Fn(&Rules) -> Option<Instant>,
    ) -> io::Result<()> {
        let mut changes = self.rules.subscribe();
        loop {
            let until = {
                let rules = changes.borrow_and_update();
                deadline(&rules).max(rules.clogged_until.get(&self.link).copied())
            };
            let Some(until) = until.filter(|until| *until > Instant::now()) else { break };
            tokio::select! {
                () = sleep_until(until) => break,
                _ = changes.changed() => {}
            }
        }
        wait_until_open(self.rules, &[self.link]).await
    }
}
