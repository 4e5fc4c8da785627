//! Snapshots on their way to followers, a window of chunks at a time.

use std::collections::VecDeque;

use kvraft_base::{MemberId, Position, Term};
use kvraft_store::Export;

use super::TableLane;
use crate::{
    fatal::Fatal,
    frame::SnapshotChunk,
    lane_output::{LaneOutput, NodeIn},
};

/// Chunks sent and not taken yet, per follower, held in memory: some go out while the answer to the
/// first is on its way.
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 4;

/// No further chunk is read while this much is in flight. Only rows above the default request limit
/// reach it, and four of those would overflow the connection's queue.
const IN_FLIGHT_SIZE_BYTES_MAX: usize = 8 << 20;

/// A snapshot on its way to a follower. Its view of the table never changes.
#[derive(Debug)]
pub(super) struct Outgoing {
    term: Term,
    position: Position,
    export: Export,
    /// Sent, not taken yet; in order. When all was taken, the last.
    in_flight: VecDeque<SnapshotChunk>,
    /// What was sent last. A follower that has taken everything and then lost it, or whose word on
    /// the installed snapshot was lost, is only heard of when it is sent something.
    last: Option<SnapshotChunk>,
    next_seq: u64,
    /// What was sent again last because the follower lacks it. Once for each chunk: answers may
    /// come twice, too.
    repeated: Option<u64>,
    exhausted: bool,
}

impl Outgoing {
    fn has_room(&self) -> bool {
        let size_bytes: usize = self.in_flight.iter().map(|chunk| chunk.bytes.len()).sum();
        self.in_flight.len() < CHUNKS_IN_FLIGHT_MAX && size_bytes < IN_FLIGHT_SIZE_BYTES_MAX
    }

    /// The chunk after `taken` if it was overtaken by one behind it, or lost, when `taken` is said
    /// once more. Alone in flight it is not missed: nothing has come after it.
    fn missed(&mut self, taken: u64) -> Option<SnapshotChunk> {
        let first = self.in_flight.front().filter(|_| 1 < self.in_flight.len())?;
        let is_missed = taken.checked_add(1) == Some(first.seq);
        if !is_missed || self.repeated == Some(first.seq) {
            return None;
        }
        self.repeated = Some(first.seq);
        Some(first.clone())
    }
}

impl TableLane {
    pub(super) fn open_export(
        &mut self,
        to: MemberId,
        term: Term,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let export = self.table.export()?;
        let position = export.position();
        out.push(LaneOutput::Node(NodeIn::ExportOpened { to, position }));
        let outgoing = Outgoing {
            term,
            position,
            export,
            in_flight: VecDeque::new(),
            last: None,
            next_seq: 0,
            repeated: None,
            exhausted: false,
        };
        self.outgoing.insert(to, outgoing);
        self.fill_window(to, out)
    }

    fn fill_window(&mut self, to: MemberId, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return Ok(());
        };
        while !outgoing.exhausted && outgoing.has_room() {
            let Some(bytes) = outgoing.export.next_chunk(self.chunk_size_bytes)? else {
                outgoing.exhausted = true;
                break;
            };
            let chunk = SnapshotChunk {
                term: outgoing.term,
                position: outgoing.position,
                seq: outgoing.next_seq,
                bytes,
            };
            outgoing.next_seq += 1;
            outgoing.in_flight.push_back(chunk.clone());
            outgoing.last = Some(chunk.clone());
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk }));
        }
        Ok(())
    }

    pub(super) fn on_export_taken(
        &mut self,
        to: MemberId,
        position: Position,
        seq: u64,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return Ok(());
        };
        if outgoing.position != position {
            return Ok(()); // Of an earlier attempt.
        }
        let mut taken = None;
        while outgoing.in_flight.front().is_some_and(|chunk| chunk.seq <= seq) {
            taken = outgoing.in_flight.pop_front();
        }
        if taken.is_none()
            && let Some(chunk) = outgoing.missed(seq)
        {
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk }));
        }
        self.fill_window(to, out)?;
        if let Some(outgoing) = self.outgoing.get_mut(&to)
            && outgoing.in_flight.is_empty()
        {
            // The last one is repeated to a receiver that is silent while it installs.
            outgoing.in_flight.extend(taken);
        }
        Ok(())
    }

    pub(super) fn resend(&self, to: MemberId, out: &mut Vec<LaneOutput>) {
        let Some(outgoing) = self.outgoing.get(&to) else {
            return;
        };
        let all_taken = outgoing.last.iter().filter(|_| outgoing.in_flight.is_empty());
        for chunk in outgoing.in_flight.iter().chain(all_taken) {
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk: chunk.clone() }));
        }
    }
}
