//! An incoming snapshot, and the backoff after one that did not fit on the disk.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Disk, Instant, MemberId, Position, Term};
use kvraft_store::{Import, ImportError, Replacement};

use crate::{
    lanes::table::sender::{CHUNKS_IN_FLIGHT_MAX, IN_FLIGHT_SIZE_BYTES_MAX},
    messages::{SEQ_HELD, SEQ_INSTALLED},
};

/// A repeated first chunk counts as a restart of the transfer only if no chunk has arrived for this
/// long. A sender waits longer than this before it abandons a transfer.
const RESTART_SILENCE_MIN: Duration = Duration::from_secs(4);

/// The number of consecutive repeats of one out-of-order chunk at which a transfer is stuck.
const STUCK_REPEAT_COUNT: u32 = 3;

#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) from: MemberId,
    pub(super) term: Term,
    pub(super) position: Position,
    /// The proof that this snapshot replaces the table.
    pub(super) proof: Replacement,
    pub(super) import: Import,
    /// The free disk space when the import began.
    pub(super) free_bytes: u64,
    pub(super) next_seq: u64,
    /// When the last chunk arrived at the node. It may then have waited for a slow disk.
    pub(super) received_at: Instant,
    /// The number of the last chunk that arrived.
    pub(super) last_seq: u64,
    /// How often chunk `last_seq` has arrived again with no other chunk in between.
    pub(super) repeat_count: u32,
    /// Out-of-order chunks, by number. Invariant: there are fewer than [`CHUNKS_IN_FLIGHT_MAX`],
    /// all after `next_seq`, and none once the import is complete. None is added once they hold
    /// [`IN_FLIGHT_SIZE_BYTES_MAX`].
    pub(super) early: BTreeMap<u64, Bytes>,
    pub(super) complete: bool,
}

impl Incoming {
    pub(super) fn on_arrival(&mut self, seq: u64, at: Instant) {
        self.repeat_count =
            if seq == self.last_seq { self.repeat_count.saturating_add(1) } else { 0 };
        self.last_seq = seq;
        self.received_at = at;
    }

    /// Whether the sender will never send the next chunk. It retransmits only its oldest
    /// unacknowledged chunk, so repeats beyond a gap mean that it considers the gap acknowledged.
    /// A sender before 0.2.0 retransmits its whole window, and times out instead.
    pub(super) fn is_stuck(&self) -> bool {
        !self.complete && self.last_seq > self.next_seq && self.repeat_count >= STUCK_REPEAT_COUNT
    }

    /// Whether a first chunk that arrived `at` means that the sender has restarted the transfer, as
    /// opposed to being a duplicate. Always false for an import that cannot resume, because it
    /// would gain nothing from a restart.
    pub(super) fn is_restarted(&self, at: Instant) -> bool {
        self.import.can_resume()
            && !self.complete
            && at.since(self.received_at) >= RESTART_SILENCE_MIN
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
