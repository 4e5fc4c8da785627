//! Batches outgoing Raft messages into frames.

use kvraft_base::{MemberId, limits};
use kvraft_raft::{Body, Message, Raft};

use crate::messages::{ConnectionKind, Frame, LaneOutput, message_size_bytes_max};

pub(crate) fn send(to: MemberId, kind: ConnectionKind, frame: &Frame, out: &mut Vec<LaneOutput>) {
    out.push(LaneOutput::Peer { to, kind, frame: frame.encode() });
}

/// The messages from one call of `Node::step` for one connection.
struct Batch {
    way: (MemberId, ConnectionKind),
    size_bytes: usize,
    messages: Vec<Message>,
}

/// Batches the messages from one call of `Node::step` into one frame per connection, or several if
/// one would be too large. A large backlog of entries uses the bulk connection, so that it does not
/// delay heartbeats.
pub(crate) fn send_messages(messages: Vec<Message>, raft: &Raft, out: &mut Vec<LaneOutput>) {
    // With so few peers, a linear search is cheaper than a map.
    let mut batches: Vec<Batch> = Vec::new();
    for message in messages {
        let way = (message.to, kind_of(&message, raft));
        let size = message_size_bytes_max(&message);
        let place = batches.iter().position(|batch| batch.way == way).unwrap_or_else(|| {
            batches.push(Batch { way, size_bytes: 0, messages: Vec::new() });
            batches.len() - 1
        });
        let batch = &mut batches[place];
        let is_full = limits::FRAME_SIZE_BYTES_MAX / 2 < batch.size_bytes + size;
        if is_full && !batch.messages.is_empty() {
            send(way.0, way.1, &Frame::Raft(std::mem::take(&mut batch.messages)), out);
            batch.size_bytes = 0;
        }
        batch.size_bytes += size;
        batch.messages.push(message);
    }
    batches.sort_unstable_by_key(|batch| batch.way);
    for Batch { way: (to, kind), messages, .. } in batches {
        send(to, kind, &Frame::Raft(messages), out);
    }
}

fn kind_of(message: &Message, raft: &Raft) -> ConnectionKind {
    match &message.body {
        Body::Append { .. } if raft.uses_bulk_connection(message.to) => ConnectionKind::Bulk,
        _ => ConnectionKind::Control,
    }
}
