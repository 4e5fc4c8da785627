//! Removes client data from a recording so that it can be shared.
//!
//! Commands and queries keep their kind, numeric fields and lengths ([`kvraft_kv::Redaction`]).
//! Roles, terms, indexes, messages and times are unchanged. Consensus depends only on a payload's
//! length, so replaying the copy yields the recorded digests.
//!
//! The machine's state, rows and hashes are omitted. The machine cannot be replayed without the
//! real values, and its state holds a checksum of each row, from which a short value could be
//! guessed.
//!
//! Invariant: every type is destructured exhaustively, so a new field or input cannot be
//! overlooked.

use bytes::Bytes;
use kvraft_base::{Writer, blank};
use kvraft_kv::Redaction;

use super::{
    Header, Image, Segment, SegmentError, Step, Turn, append_block, end_block, header_bytes,
    image_block, records_block,
    turns::{End, encode_end, encode_turn},
};
use crate::messages::{ClientRequest, Frame, NodeIn, SnapshotChunk};

/// The approximate size of a block of turns, in bytes.
const BLOCK_SIZE_BYTES: usize = 1 << 20;

/// A byte that no valid frame starts with.
const NO_FRAME: u8 = 0xff;

/// Returns the bytes of a redacted copy of `segment`. Unreadable turns are omitted.
/// The copy is not compressed, so that its owner can search it for secrets.
///
/// # Errors
/// [`SegmentError`] if the segment's image is from another version.
pub fn redacted(segment: &Segment, redaction: Redaction) -> Result<Vec<u8>, SegmentError> {
    let Image { mut node, machine: _ } = segment.image()?;
    node.redact(redaction);
    let header = Header { is_redacted: true, ..segment.header.clone() };
    let mut file = header_bytes(&header).to_vec();
    append_block(&mut file, &image_block(&Image { node, machine: None }));
    let mut turns = Writer::new();
    let mut is_whole = true;
    for step in segment.steps() {
        let Ok(step) = step else {
            is_whole = false;
            break;
        };
        encode_step(step, redaction, &mut turns);
        if turns.len() >= BLOCK_SIZE_BYTES {
            append_block(&mut file, &records_block(turns.as_slice()));
            turns.clear();
        }
    }
    if !turns.is_empty() {
        append_block(&mut file, &records_block(turns.as_slice()));
    }
    if let Some(cut) = segment.cut
        && is_whole
    {
        append_block(&mut file, &end_block(cut));
    }
    Ok(file)
}

fn encode_step(step: Step, redaction: Redaction, writer: &mut Writer) {
    let Step { turn: Turn { now, node, machine, has_omitted_values: _ }, end, offset: _ } = step;
    let node: Vec<NodeIn> = node.into_iter().map(|input| redact_input(input, redaction)).collect();
    let omits_values = true; // A redacted segment has no machine.
    encode_turn(now, &node, &machine, omits_values, writer);
    if let Some(End { node, machine: _, state_hash: _, rows: _ }) = end {
        encode_end(&End { node, machine: 0, state_hash: None, rows: Vec::new() }, writer);
    }
}

fn redact_input(input: NodeIn, redaction: Redaction) -> NodeIn {
    match input {
        NodeIn::Client { ticket, request } => {
            NodeIn::Client { ticket, request: redact_request(request, redaction) }
        }
        NodeIn::Frame { from, frame } => {
            NodeIn::Frame { from, frame: redact_frame(&frame, redaction) }
        }
        NodeIn::Undelivered { to, frame, reason } => {
            NodeIn::Undelivered { to, frame: redact_frame(&frame, redaction), reason }
        }
        // A recording holds only the lengths of fetched commands and snapshot chunks.
        NodeIn::Fetched { .. } | NodeIn::SnapshotChunk { .. } => input,
        NodeIn::Cancel(_)
        | NodeIn::Connected(_)
        | NodeIn::Disconnected(_)
        | NodeIn::Silent(_)
        | NodeIn::Redirectable(_)
        | NodeIn::Durable(_)
        | NodeIn::Released(_)
        | NodeIn::ResetDone(_)
        | NodeIn::Applied { .. }
        | NodeIn::CheckpointStarted { .. }
        | NodeIn::Reloaded { .. }
        | NodeIn::Checkpointed(_)
        | NodeIn::ExportOpened { .. }
        | NodeIn::ImportTaken { .. }
        | NodeIn::ImportUnknown { .. }
        | NodeIn::ImportReady { .. }
        | NodeIn::InstallRefused(_)
        | NodeIn::LeaderSuspected
        | NodeIn::CoordinatorLostLeader
        | NodeIn::Version { .. }
        | NodeIn::Limits(_)
        | NodeIn::Diverged(_)
        | NodeIn::Remembered(_)
        | NodeIn::Leases { .. }
        | NodeIn::Room(_)
        | NodeIn::Demand(_)
        | NodeIn::OverQuota(_)
        | NodeIn::TableRoom(_) => input,
        NodeIn::Installed { .. } => unreachable!("an install is never recorded"),
    }
}

fn redact_request(request: ClientRequest, redaction: Redaction) -> ClientRequest {
    match request {
        ClientRequest::Propose(command) => ClientRequest::Propose(redaction.command(&command)),
        ClientRequest::Query { mut query, linearizable } => {
            redaction.query(&mut query);
            ClientRequest::Query { query, linearizable }
        }
        ClientRequest::ChangeMembers(_)
        | ClientRequest::Lease(_)
        | ClientRequest::Transfer { .. } => request,
    }
}

/// Redacts a frame. An undecodable frame could contain client data, so it is replaced with filler
/// that is also undecodable.
fn redact_frame(bytes: &Bytes, redaction: Redaction) -> Bytes {
    let Ok(frame) = Frame::decode(bytes.clone()) else {
        return without_content(bytes);
    };
    let redacted = match frame {
        Frame::Raft(mut messages) => {
            for message in &mut messages {
                message.replace_commands(&mut |payload| redaction.command(payload));
            }
            Frame::Raft(messages).encode()
        }
        Frame::Forward { attempt, scope, command } => {
            Frame::Forward { attempt, scope, command: redaction.command(&command) }.encode()
        }
        // Chunks contain state rows. Received chunks are already zeroed, but undelivered ones are
        // recorded in full.
        Frame::SnapshotChunk(chunk) => {
            let zeroes = blank::zeroes(chunk.bytes.len());
            Frame::SnapshotChunk(SnapshotChunk { bytes: zeroes, ..chunk }).encode()
        }
        // Copies of records contain client data, and a hash could reveal a short value.
        Frame::Integrity(message) => Frame::Integrity(blank::zeroes(message.len())).encode(),
        Frame::ForwardChange { .. }
        | Frame::ChangeDone { .. }
        | Frame::ForwardRefused { .. }
        | Frame::ForwardLost { .. }
        | Frame::ForwardLease { .. }
        | Frame::LeaseResponse { .. }
        | Frame::SnapshotTaken { .. }
        | Frame::SnapshotUnknown { .. }
        | Frame::VersionsWanted { .. }
        | Frame::Versions { .. }
        | Frame::DiskIdentity(_)
        | Frame::Limits(_)
        | Frame::Health(_)
        | Frame::NeededForQuorum { .. }
        | Frame::DeletionLimit(_)
        | Frame::Priority { .. }
        | Frame::Room { .. } => bytes.clone(),
    };
    // If the peer's encoding differs from this build's, keep only the frame's length.
    if redacted.len() == bytes.len() { redacted } else { without_content(bytes) }
}

fn without_content(bytes: &Bytes) -> Bytes {
    vec![NO_FRAME; bytes.len()].into()
}
