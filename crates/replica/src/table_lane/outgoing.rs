//! Outgoing snapshots, sent with a sliding window of chunks.

use std::collections::VecDeque;

use kvraft_base::{MemberId, Position, Term};
use kvraft_store::{Export, TableError, is_record_damage};

use super::TableLane;
use crate::{
    fatal::Fatal,
    frame::SnapshotChunk,
    lane_output::{LaneOutput, NodeIn},
    snapshots::SEQ_HELD,
};

/// The maximum number of unacknowledged chunks per follower, held in memory. The window keeps data
/// flowing while the first acknowledgement is in transit.
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 4;

/// No further chunk is read while this much is in flight. This matters only for rows larger than
/// the default request size limit: four chunks with such rows would overflow the connection's
/// queue.
const IN_FLIGHT_SIZE_BYTES_MAX: usize = 8 << 20;

/// A snapshot being sent to a follower. Its view of the table never changes.
#[derive(Debug)]
pub(super) struct Outgoing {
    term: Term,
    position: Position,
    export: Export,
    /// Unacknowledged chunks, in order. Holds the last chunk once all are acknowledged.
    in_flight: VecDeque<SnapshotChunk>,
    /// The last chunk sent. It is resent to prompt a response from a follower that lost the chunks
    /// after acknowledging them, or whose report of the install was lost.
    last: Option<SnapshotChunk>,
    next_seq: u64,
    /// The last chunk retransmitted because of a gap. Each chunk is retransmitted this way at most
    /// once, because acknowledgements may be duplicated too.
    repeated: Option<u64>,
    exhausted: bool,
    /// Whether the next chunk needs a damaged record. The transfer's view of the table is fixed and
    /// will not include the repaired record, so the transfer restarts after the repair.
    is_suspended: bool,
}

impl Outgoing {
    fn has_room(&self) -> bool {
        let size_bytes: usize = self.in_flight.iter().map(|chunk| chunk.bytes.len()).sum();
        self.in_flight.len() < CHUNKS_IN_FLIGHT_MAX && size_bytes < IN_FLIGHT_SIZE_BYTES_MAX
    }

    /// On a duplicate acknowledgement of `taken`, returns the next chunk, which was lost or
    /// reordered. Returns `None` if only one chunk is in flight, because no later chunk can have
    /// overtaken it.
    fn missed(&mut self, taken: u64) -> Option<SnapshotChunk> {
        let first = self.in_flight.front().filter(|_| self.in_flight.len() > 1)?;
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
            is_suspended: false,
        };
        self.outgoing.insert(to, outgoing);
        self.fill_window(to, out)
    }

    fn fill_window(&mut self, to: MemberId, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return Ok(());
        };
        while !outgoing.exhausted && !outgoing.is_suspended && outgoing.has_room() {
            let chunk = outgoing.export.next_chunk(self.chunk_size_bytes);
            if matches!(&chunk, Err(TableError::Damage(damage)) if is_record_damage(damage)) {
                outgoing.is_suspended = true;
                break;
            }
            let Some(bytes) = chunk? else {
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
            return Ok(()); // The acknowledgement belongs to an earlier transfer.
        }
        if seq >= SEQ_HELD {
            outgoing.export.omit_held(seq - SEQ_HELD);
            return Ok(());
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
            // Keep the last chunk to resend to a receiver that is silent while it installs.
            outgoing.in_flight.extend(taken);
        }
        Ok(())
    }

    pub(super) fn resend(&mut self, to: MemberId, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing.get(&to) else {
            return Ok(());
        };
        if outgoing.is_suspended && !self.has_damaged_records() {
            return self.open_export(to, outgoing.term, out);
        }
        let all_taken = outgoing.last.iter().filter(|_| outgoing.in_flight.is_empty());
        for chunk in outgoing.in_flight.iter().chain(all_taken) {
            out.push(LaneOutput::Node(NodeIn::SnapshotChunk { to, chunk: chunk.clone() }));
        }
        Ok(())
    }
}
