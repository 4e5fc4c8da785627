//! An incoming snapshot, the remains of an interrupted one, and the backoff after one that did not
//! fit on the disk.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Disk, Index, Instant, MemberId, Position, Term};
use kvraft_store::{Import, ImportError, TableError};

use super::{
    TableLane,
    outgoing::{CHUNKS_IN_FLIGHT_MAX, IN_FLIGHT_SIZE_BYTES_MAX},
};
use crate::messages::{Fatal, SEQ_HELD, SEQ_INSTALLED};

/// A repeated first chunk counts as a restart of the transfer only if no chunk has arrived for this
/// long. A sender waits longer than this before it abandons a transfer.
const RESTART_SILENCE_MIN: Duration = Duration::from_secs(4);

/// How long the records of an interrupted transfer are kept.
const SUSPENSION_TIME_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) from: MemberId,
    pub(super) term: Term,
    pub(super) position: Position,
    pub(super) import: Import,
    /// The free disk space when the import began.
    pub(super) free_bytes: u64,
    pub(super) next_seq: u64,
    /// When the last chunk arrived.
    pub(super) received_at: Instant,
    /// Out-of-order chunks, by number. Invariant: there are fewer than [`CHUNKS_IN_FLIGHT_MAX`],
    /// all after `next_seq`, and none once the import is complete. None is added once they hold
    /// [`IN_FLIGHT_SIZE_BYTES_MAX`].
    pub(super) early: BTreeMap<u64, Bytes>,
    pub(super) complete: bool,
}

/// The records of an interrupted transfer, which are kept on disk for the next one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspended {
    /// The interrupted snapshot's log index, if known. Once the table has applied this index, the
    /// kept records are obsolete.
    index: Option<Index>,
    /// When the kept records expire. After a restart, it is `None` until the lane's first step.
    until: Option<Instant>,
}

impl Suspended {
    pub(super) const FOUND: Self = Self { index: None, until: None };
}

impl TableLane {
    /// Ends the import, and keeps its records if the next transfer can use them.
    pub(super) fn suspend_incoming(&mut self, now: Instant) -> Result<(), Fatal> {
        let Some(Incoming { import, position, .. }) = self.incoming.take() else { return Ok(()) };
        let (index, until) = (Some(position.index), Some(now + SUSPENSION_TIME_MAX));
        self.suspended = import.suspend()?.then_some(Suspended { index, until });
        Ok(())
    }

    /// Removes the records of an interrupted transfer if they are obsolete or their space is
    /// needed.
    pub(super) fn expire_suspended(&mut self, now: Instant) -> Result<(), Fatal> {
        let Some(suspended) = &mut self.suspended else { return Ok(()) };
        let is_expired = *suspended.until.get_or_insert(now + SUSPENSION_TIME_MAX) <= now;
        let is_overtaken = suspended.index.is_some_and(|index| index <= self.table.applied().index);
        let least = self.options.reserve_size_bytes.saturating_mul(2);
        if is_expired || is_overtaken || self.disk.free_bytes().is_ok_and(|free| free <= least) {
            self.suspended = None;
            self.table.remove_unlisted_segments().map_err(TableError::from)?;
        }
        Ok(())
    }
}

impl Incoming {
    /// Whether a first chunk that arrives now means that the sender has restarted the transfer, as
    /// opposed to being a duplicate. Always false for an import that cannot resume, because it
    /// would gain nothing from a restart.
    pub(super) fn is_restarted(&self, now: Instant) -> bool {
        self.import.can_resume()
            && !self.complete
            && now.since(self.received_at) >= RESTART_SILENCE_MIN
    }

    /// The special `seq` (see [`SEQ_HELD`]) that lets the sender skip records kept from an earlier
    /// transfer; `None` if none remain to skip. It is sent with every acknowledgement, because any
    /// one message may be lost.
    pub(super) fn held_seq(&self) -> Option<u64> {
        self.import.held_end()?.checked_add(SEQ_HELD).filter(|seq| *seq != SEQ_INSTALLED)
    }

    /// Buffers a chunk, then imports all chunks that are now in sequence. Returns the sequence
    /// number to acknowledge.
    pub(super) fn take(&mut self, seq: u64, bytes: Bytes) -> Result<Option<u64>, ImportError> {
        if seq < self.next_seq {
            // Acknowledge a duplicate chunk with its own sequence number. Repeating the newest
            // acknowledgement would signal a gap, so the sender would retransmit another chunk, in
            // an endless loop.
            return Ok(Some(seq));
        }
        let early_bytes: usize = self.early.values().map(Bytes::len).sum();
        let is_in_window = seq - self.next_seq < CHUNKS_IN_FLIGHT_MAX as u64
            && (seq == self.next_seq || early_bytes < IN_FLIGHT_SIZE_BYTES_MAX);
        if !self.complete && is_in_window {
            self.early.insert(seq, bytes);
        }
        while !self.complete
            && let Some(bytes) = self.early.remove(&self.next_seq)
        {
            self.import.push(bytes)?;
            self.next_seq += 1;
            self.complete = self.import.is_complete();
        }
        if self.complete {
            self.early.clear(); // No chunk follows the last one.
        }
        assert!(self.early.len() < CHUNKS_IN_FLIGHT_MAX, "early chunks exceed the send window");
        Ok(self.next_seq.checked_sub(1))
    }
}

/// A pause in accepting snapshots after one did not fit on the disk. Without it, the next snapshot,
/// which is just as large, would fill the disk and be discarded, and the whole cluster would reject
/// puts in the meantime.
#[derive(Clone, Copy, Debug)]
pub(super) struct ImportBackoff {
    /// The free disk space when the import began.
    free_bytes: u64,
    /// The end of the backoff. A retry is then worthwhile, because the leader's snapshot may have
    /// shrunk.
    until: Instant,
}

impl ImportBackoff {
    pub(super) fn new(now: Instant, free_bytes: u64) -> Self {
        Self { free_bytes, until: now + BACKOFF_TIME_MAX }
    }

    pub(super) fn is_active(&self, now: Instant, disk: &dyn Disk) -> bool {
        let enough = self.free_bytes.saturating_add(GAIN_BYTES_MIN);
        now < self.until && disk.free_bytes().is_ok_and(|free| free < enough)
    }
}

/// The backoff ends early once free disk space has grown by this much. The amount exceeds what the
/// server's own cleanup can free.
const GAIN_BYTES_MIN: u64 = 256 << 20;

const BACKOFF_TIME_MAX: Duration = Duration::from_secs(300);
