//! Memory accounting for large buffers of encoded events.
//!
//! A revision is sent whole, so one response can exceed every per-stream limit. Its buffer is
//! charged to a memory limit once, however many streams share it, until the last of them has sent
//! it. When the limit is reached, further large responses wait, and streams that have stopped
//! reading are evicted to make room for them.
//!
//! A deferred response is charged only for the part of its events that stays in memory.
//!
//! A buffer's charge is capped at half of the limit, so one slow reader never blocks the others.
//!
//! Invariant: `size_bytes < large_buffers_size_bytes_max + charge of the newest buffer`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvraft_base::Instant;

use super::WatchOptions;

/// Identifies a charged buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BufferId(u64);

#[derive(Clone, Debug)]
struct Buffer {
    size_bytes: usize,
    response_count: usize,
}

/// A stream with large responses in its queue.
#[derive(Clone, Debug)]
struct Holder {
    /// For each large response: the number of bytes that the stream must still send until that
    /// response has left the queue, and the response's buffer.
    responses: VecDeque<(usize, BufferId)>,
    progressed_at: Instant,
}

/// The large buffers that queued responses keep in memory.
#[derive(Clone, Debug, Default)]
pub(super) struct LargeBuffers {
    buffers: BTreeMap<BufferId, Buffer>,
    id_next: u64,
    size_bytes: usize,
    holders: BTreeMap<u64, Holder>,
    /// Streams whose next response was postponed for lack of memory.
    blocked: BTreeSet<u64>,
    /// The earliest time at which a stream that holds a buffer can count as stalled.
    eviction_due: Instant,
}

impl LargeBuffers {
    #[cfg(test)]
    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    fn has_room(&self, options: &WatchOptions) -> bool {
        self.size_bytes < options.large_buffers_size_bytes_max
    }

    /// Counts a new buffer toward the memory limit. If the limit is already reached, marks `stream`
    /// as waiting for memory and returns `None`.
    pub(super) fn reserve(
        &mut self,
        stream: u64,
        size_bytes: usize,
        options: &WatchOptions,
    ) -> Option<BufferId> {
        if !self.has_room(options) {
            self.blocked.insert(stream);
            return None;
        }
        let size_bytes = size_bytes.min(options.large_buffers_size_bytes_max.div_ceil(2));
        self.id_next += 1;
        self.size_bytes += size_bytes;
        self.buffers.insert(BufferId(self.id_next), Buffer { size_bytes, response_count: 0 });
        Some(BufferId(self.id_next))
    }

    /// Counts `buffer` toward the memory limit until `stream` has sent the `queued_size_bytes`
    /// bytes that are now in its queue.
    pub(super) fn hold(
        &mut self,
        now: Instant,
        stream: u64,
        queued_size_bytes: usize,
        buffer: BufferId,
    ) {
        self.buffers.get_mut(&buffer).expect("the buffer was just reserved").response_count += 1;
        let new = || Holder { responses: VecDeque::new(), progressed_at: now };
        let holder = self.holders.entry(stream).or_insert_with(new);
        holder.responses.push_back((queued_size_bytes, buffer));
    }

    pub(super) fn on_sent(&mut self, now: Instant, stream: u64, size_bytes: usize) {
        let Some(holder) = self.holders.get_mut(&stream) else { return };
        holder.progressed_at = now;
        for (remaining, _) in &mut holder.responses {
            *remaining = remaining.saturating_sub(size_bytes);
        }
        let sent_count = holder.responses.partition_point(|(remaining, _)| *remaining == 0);
        let sent: Vec<_> = holder.responses.drain(..sent_count).collect();
        if holder.responses.is_empty() {
            self.holders.remove(&stream);
        }
        sent.into_iter().for_each(|(_, buffer)| self.release(buffer));
    }

    pub(super) fn on_closed(&mut self, stream: u64) {
        self.blocked.remove(&stream);
        if let Some(holder) = self.holders.remove(&stream) {
            holder.responses.into_iter().for_each(|(_, buffer)| self.release(buffer));
        }
    }

    fn release(&mut self, id: BufferId) {
        let buffer =
            self.buffers.get_mut(&id).expect("a buffer is tracked while a response uses it");
        buffer.response_count -= 1;
        if buffer.response_count == 0 {
            self.size_bytes -= buffer.size_bytes;
            self.buffers.remove(&id);
        }
    }

    pub(super) fn is_blocked(&self, stream: u64) -> bool {
        self.blocked.contains(&stream)
    }

    /// The time at which [`Self::make_room`] may next evict a stream.
    pub(super) fn deadline(&self) -> Instant {
        if self.blocked.is_empty() { Instant::NEVER } else { self.eviction_due }
    }

    /// Frees memory for blocked streams by evicting stalled ones. Returns the evicted streams,
    /// which the caller must close, longest stalled first.
    pub(super) fn make_room(&mut self, now: Instant, options: &WatchOptions) -> Vec<u64> {
        let mut evicted = Vec::new();
        if self.deadline() <= now {
            let holders = self.holders.iter().map(|(id, holder)| (holder.progressed_at, *id));
            for (progressed_at, stream) in holders.collect::<BTreeSet<_>>() {
                self.eviction_due = progressed_at + options.stall_timeout;
                if self.has_room(options) || now < self.eviction_due {
                    break;
                }
                self.on_closed(stream);
                evicted.push(stream);
            }
        }
        if self.has_room(options) {
            self.blocked.clear();
        }
        evicted
    }
}
