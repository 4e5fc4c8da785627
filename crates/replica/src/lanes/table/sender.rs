//! Outgoing snapshots, sent with a sliding window of chunks.
//!
//! The window grows while acknowledgements arrive as quickly as on an idle link, and shrinks once
//! chunks queue up. It therefore settles at about twice the bandwidth-delay product.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Position, Term};
use kvraft_store::{Export, Table, TableError, is_record_damage};

use crate::messages::{Fatal, LaneOutput, NodeIn, SEQ_HELD, SnapshotChunk};

/// The bounds of the window. It starts at the minimum, and again when a timeout is resolved.
const CHUNKS_IN_FLIGHT_MIN: usize = 4;
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 128;

/// No further chunk is read while this much is unacknowledged, and thus held in memory. It is half
/// of a connection's queue, and allows 200 Mbit/s at a round trip of 300 ms.
pub(super) const IN_FLIGHT_SIZE_BYTES_MAX: usize = 8 << 20;

/// New chunks are read once this many fit in the window, or a quarter of a small window. They then
/// share their reads of the disk, and their writes to the socket.
const BURST_COUNT_MAX: usize = 8;

/// The variation in latency that does not count as queueing.
const JITTER_MAX: Duration = Duration::from_millis(50);

/// The number of chunks that may be on the link.
#[derive(Debug)]
struct Window {
    count: usize,
    /// The shortest time in which a chunk was acknowledged.
    latency_min: Duration,
}

impl Window {
    fn burst_count(&self) -> usize {
        (self.count / 4).clamp(1, BURST_COUNT_MAX)
    }

    fn on_acknowledged(&mut self, latency: Duration) {
        self.latency_min = self.latency_min.min(latency);
        let is_queueing = latency > self.latency_min * 2 + JITTER_MAX;
        let count = if is_queueing { self.count - 1 } else { self.count + 1 };
        self.count = count.clamp(CHUNKS_IN_FLIGHT_MIN, CHUNKS_IN_FLIGHT_MAX);
    }
}

/// A snapshot being sent to a follower. Its view of the table never changes.
#[derive(Debug)]
struct Outgoing {
    term: Term,
    position: Position,
    export: Export,
    /// Unacknowledged chunks, in order, with the time of their first transmission.
    in_flight: VecDeque<(SnapshotChunk, Instant)>,
    /// The number of chunks at the front of `in_flight` that were sent since the last timeout. The
    /// others are presumed lost, and are resent as the window allows.
    sent_count: usize,
    window: Window,
    /// The last chunk sent. It is resent to prompt a response from a follower that lost the chunks
    /// after acknowledging them, or whose report of the install was lost.
    last: Option<SnapshotChunk>,
    next_seq: u64,
    /// The last chunk retransmitted because of a gap. Each chunk is retransmitted this way at most
    /// once, because acknowledgements may be duplicated too.
    repeated: Option<u64>,
    /// Whether the next chunk needs a damaged record. The transfer's view of the table is fixed and
    /// will not include the repaired record, so the transfer restarts after the repair.
    is_suspended: bool,
}

impl Outgoing {
    /// Fills the window with new chunks, if it has room for a burst.
    fn read_burst(&mut self, chunk_size_bytes: usize) -> Result<Vec<Bytes>, TableError> {
        let mut size_bytes: usize = self.in_flight.iter().map(|(chunk, _)| chunk.bytes.len()).sum();
        let free_count = self.window.count.saturating_sub(self.in_flight.len());
        let burst_count = self.window.burst_count();
        let burst_bytes = chunk_size_bytes.saturating_mul(burst_count);
        let has_room = free_count >= burst_count
            && size_bytes <= IN_FLIGHT_SIZE_BYTES_MAX.saturating_sub(burst_bytes);
        let mut burst = Vec::new();
        if self.is_suspended || !has_room {
            return Ok(burst);
        }
        let read = self.export.read_chunks(chunk_size_bytes, &mut |bytes| {
            size_bytes += bytes.len();
            burst.push(bytes);
            if burst.len() < free_count && size_bytes < IN_FLIGHT_SIZE_BYTES_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        match read {
            // A damaged record may be repaired, so keep the transfer's progress.
            Err(TableError::Damage(damage)) if is_record_damage(&damage) => {
                self.is_suspended = true
            }
            read => read?,
        }
        Ok(burst)
    }

    /// On a duplicate acknowledgement of `taken`, returns the next chunk, which was lost or
    /// reordered. Returns `None` if only one chunk is in flight, because no later chunk can have
    /// overtaken it.
    fn missed(&mut self, taken: u64) -> Option<SnapshotChunk> {
        if self.in_flight.len() <= 1 {
            return None;
        }
        let (first, _) = self.in_flight.front()?;
        let is_missed = taken.checked_add(1) == Some(first.seq);
        // Every later chunk causes a duplicate acknowledgement, but one retransmission is enough.
        if !is_missed || self.repeated == Some(first.seq) {
            return None;
        }
        self.repeated = Some(first.seq);
        Some(first.clone())
    }
}

/// Sends the table to followers.
#[derive(Debug)]
pub(super) struct SnapshotSender {
    chunk_size_bytes: usize,
    outgoing: BTreeMap<MemberId, Outgoing>,
}

impl SnapshotSender {
    pub(super) fn new(chunk_size_bytes: usize) -> Self {
        Self { chunk_size_bytes, outgoing: BTreeMap::new() }
    }

    pub(super) fn close(&mut self, to: MemberId) {
        self.outgoing.remove(&to);
    }

    pub(super) fn close_all(&mut self) {
        self.outgoing.clear();
    }

    pub(super) fn open_export(
        &mut self,
        table: &Table,
        now: Instant,
        to: MemberId,
        term: Term,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let export = table.export()?;
        let position = export.position();
        out.push(LaneOutput::Node(NodeIn::ExportOpened { to, position }));
        let outgoing = Outgoing {
            term,
            position,
            export,
            in_flight: VecDeque::new(),
            sent_count: 0,
            window: Window { count: CHUNKS_IN_FLIGHT_MIN, latency_min: Duration::MAX },
            last: None,
            next_seq: 0,
            repeated: None,
            is_suspended: false,
        };
        self.outgoing.insert(to, outgoing);
        self.fill_window(now, to, out)
    }

    fn fill_window(
        &mut self,
        now: Instant,
        to: MemberId,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return Ok(());
        };
        // Retransmissions come first, because the receiver imports chunks in order.
        let window = outgoing.in_flight.iter().take(outgoing.window.count);
        for (chunk, _) in window.skip(outgoing.sent_count) {
            outgoing.sent_count += 1;
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk: chunk.clone() }));
        }
        for bytes in outgoing.read_burst(self.chunk_size_bytes)? {
            let chunk = SnapshotChunk {
                term: outgoing.term,
                position: outgoing.position,
                seq: outgoing.next_seq,
                bytes,
            };
            outgoing.next_seq += 1;
            outgoing.in_flight.push_back((chunk.clone(), now));
            outgoing.sent_count += 1;
            outgoing.last = Some(chunk.clone());
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk }));
        }
        Ok(())
    }

    pub(super) fn on_export_taken(
        &mut self,
        now: Instant,
        to: MemberId,
        position: Position,
        seq: u64,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return Ok(());
        };
        if outgoing.position != position {
            return Ok(()); // The acknowledgement belongs to an earlier transfer.
        }
        // These numbers acknowledge no chunk. They identify the records that the receiver has kept
        // from an interrupted transfer.
        if seq >= SEQ_HELD {
            outgoing.export.omit_held(seq - SEQ_HELD);
            return Ok(());
        }
        let count_before = outgoing.in_flight.len();
        while let Some((_, sent_at)) = outgoing.in_flight.pop_front_if(|(it, _)| it.seq <= seq) {
            outgoing.sent_count = outgoing.sent_count.saturating_sub(1);
            outgoing.window.on_acknowledged(now.since(sent_at));
        }
        // A duplicate acknowledgement suggests a lost chunk, so resend it before the timeout.
        if outgoing.in_flight.len() == count_before
            && let Some(chunk) = outgoing.missed(seq)
        {
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk }));
        }
        self.fill_window(now, to, out)
    }

    pub(super) fn resend(
        &mut self,
        table: &Table,
        has_damaged_records: bool,
        now: Instant,
        to: MemberId,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return Ok(());
        };
        if outgoing.is_suspended && !has_damaged_records {
            let term = outgoing.term;
            return self.open_export(table, now, to, term, out);
        }
        if let Some(last) = &outgoing.last
            && outgoing.in_flight.is_empty()
        {
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk: last.clone() }));
        }
        // Resend one chunk until there is a response, because the link may only be congested.
        outgoing.sent_count = 0;
        outgoing.window.count = 1;
        self.fill_window(now, to, out)
    }
}
