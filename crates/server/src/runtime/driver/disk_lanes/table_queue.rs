//! The table thread's queue, which batches the messages of snapshot transfers.
//!
//! A batch of chunks is acknowledged in one write to the socket. A batch of acknowledgements waits
//! for only one step of background work.
//!
//! Invariant: messages keep their order, and a batch never waits for more of them.

use std::{
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::Duration,
};

use kvraft_replica::TableIn;

use super::TableMsg;

/// An eighth of a full send window, so that the peer has work during a batch.
const BATCH_COUNT_MAX: usize = 8;

pub(super) struct TableQueue<'a> {
    messages: &'a Receiver<TableMsg>,
    /// The message that has ended the last batch.
    next: Option<TableMsg>,
}

impl<'a> TableQueue<'a> {
    pub(super) fn new(messages: &'a Receiver<TableMsg>) -> Self {
        Self { messages, next: None }
    }

    pub(super) fn recv_timeout(&mut self, timeout: Duration) -> Result<TableMsg, RecvTimeoutError> {
        self.next.take().map_or_else(|| self.messages.recv_timeout(timeout), Ok)
    }

    /// Adds `first`, which was just received, and the rest of its batch to `inbox`.
    pub(super) fn take_batch(&mut self, first: TableIn, inbox: &mut Vec<TableIn>) {
        let further_count = if is_transfer(&first) { BATCH_COUNT_MAX - 1 } else { 0 };
        inbox.push(first);
        for message in self.messages.try_iter().take(further_count) {
            match message {
                TableMsg::In(input) if is_transfer(&input) => inbox.push(input),
                other => {
                    self.next = Some(other);
                    return;
                }
            }
        }
    }
}

fn is_transfer(input: &TableIn) -> bool {
    matches!(input, TableIn::Import { .. } | TableIn::ExportTaken { .. })
}

#[cfg(test)]
mod tests {
    use kvraft_base::{MemberId, Position};

    use super::*;

    #[test]
    fn only_consecutive_messages_of_transfers_share_a_batch() {
        let (sender, messages) = std::sync::mpsc::channel();
        for seq in 0..14 {
            let input = match seq {
                10 => TableIn::ImportDrop,
                _ => TableIn::ExportTaken { to: MemberId(2), position: Position::ZERO, seq },
            };
            sender.send(TableMsg::In(input)).unwrap();
        }
        let mut queue = TableQueue::new(&messages);
        let mut sizes = Vec::new();
        while let Ok(TableMsg::In(first)) = queue.recv_timeout(Duration::ZERO) {
            let mut inbox = Vec::new();
            queue.take_batch(first, &mut inbox);
            sizes.push(inbox.len());
        }
        assert_eq!(sizes, [8, 2, 1, 3]);
    }
}
