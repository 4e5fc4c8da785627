//! Counts the read buffers of the connections from peers towards the memory for their frames.
//!
//! A connection's buffer grows to its largest frame, and keeps that size until the connection ends.
//!
//! Invariant: the buffers take at most half of the share, so the other half can hold a full window
//! of Appends.

use std::collections::BTreeMap;

use kvraft_base::MemberId;

use crate::messages::ConnectionKind;

/// The size of each read buffer that has grown.
#[derive(Debug, Default)]
pub struct ReadBuffers(BTreeMap<(MemberId, u8), usize>);

impl ReadBuffers {
    /// The caller need not report a frame of up to this size.
    pub const NEGLIGIBLE_BYTES: usize = 64 << 10;

    /// Records that a connection has read a frame.
    pub fn on_frame(&mut self, peer: MemberId, kind: ConnectionKind, size_bytes: usize) {
        let buffer_bytes = self.0.entry((peer, kind.number())).or_default();
        *buffer_bytes = size_bytes.max(*buffer_bytes);
    }

    /// Forgets the buffers of a peer.
    pub fn on_disconnected(&mut self, peer: MemberId) {
        self.0.retain(|(id, _), _| *id != peer);
    }

    /// The size of all buffers.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.0.values().sum()
    }

    /// The part of the peers' share that buffers of `size_bytes` leave for queued frames.
    #[must_use]
    pub fn backlog_bytes_max(share_bytes: usize, size_bytes: usize) -> usize {
        share_bytes - size_bytes.min(share_bytes / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_frame_of_each_connection_shortens_the_backlog_until_it_closes() {
        let mut buffers = ReadBuffers::default();
        buffers.on_frame(MemberId(1), ConnectionKind::Bulk, 30);
        buffers.on_frame(MemberId(1), ConnectionKind::Bulk, 20);
        buffers.on_frame(MemberId(1), ConnectionKind::Control, 5);
        buffers.on_frame(MemberId(2), ConnectionKind::Bulk, 40);
        assert_eq!(ReadBuffers::backlog_bytes_max(100, buffers.size_bytes()), 50);
        buffers.on_disconnected(MemberId(2));
        assert_eq!(ReadBuffers::backlog_bytes_max(100, buffers.size_bytes()), 65);
    }
}
