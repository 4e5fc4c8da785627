//! Tracks which writes are durable, and delays promises (votes and acknowledgements) until the
//! state that they report is durable.
//!
//! A lost vote could be cast twice, and losing an acknowledged entry could leave a committed entry
//! on less than a majority (Raft §5, figure 2: "updated on stable storage before responding").
//! Writes complete asynchronously, so such messages wait here.
//!
//! Invariants:
//! - write ids only grow, and a completion covers all earlier writes;
//! - truncation clamps the range of outstanding writes, so a late completion never confirms a newer
//!   entry at the same index;
//! - a promise keeps its term, and is dropped when the term changes or its range is truncated;
//! - `durable < unwritten_from`.
//!
//! The caller owns the log and builds the writes.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{Index, WriteId};
use serde::{Deserialize, Serialize};

use crate::message::Message;

/// Issued writes, the durable index, and the messages that wait for them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct DiskProgress {
    issued: WriteId,
    done: WriteId,
    outstanding: VecDeque<Outstanding>,
    durable: Index,
    /// The first index that has not been included in a write yet.
    unwritten_from: Index,
    /// The index from which the next write must truncate the journal before it appends.
    truncate_from: Option<Index>,
    /// Term or vote have changed since the last write.
    hard_changed: bool,
    /// The id of the write that persists the current term and vote. It is `issued + 1` if that
    /// write has not been issued yet, and never higher.
    hard_write: WriteId,
    held: Vec<Promise>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Outstanding {
    id: WriteId,
    /// The last index that is durable once this write completes.
    last: Index,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Promise {
    needs: WriteId,
    /// The last index that the message acknowledges, or 0 for a vote.
    last: Index,
    message: Message,
}

/// A description of the next write, to which the caller adds the hard state and the entries.
pub(crate) struct PendingWrite {
    pub(crate) id: WriteId,
    pub(crate) truncate_from: Option<Index>,
    pub(crate) first: Index,
}

impl DiskProgress {
    /// Starts with a log that is durable up to `last`.
    pub(crate) fn new(last: Index) -> Self {
        Self {
            issued: WriteId::ZERO,
            done: WriteId::ZERO,
            outstanding: VecDeque::new(),
            durable: last,
            unwritten_from: last.next(),
            truncate_from: None,
            hard_changed: false,
            hard_write: WriteId::ZERO,
            held: Vec::new(),
        }
    }

    /// Replaces the command payloads in delayed messages.
    pub(crate) fn replace_commands(&mut self, replace: &mut dyn FnMut(&Bytes) -> Bytes) {
        for promise in &mut self.held {
            promise.message.replace_commands(replace);
        }
    }

    /// Whether all issued writes have completed.
    pub(crate) fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    pub(crate) fn hard_state_is_durable(&self) -> bool {
        self.hard_write <= self.done
    }

    /// Records a change of term or vote. A new term drops the delayed messages of the old one.
    pub(crate) fn hard_state_changed(&mut self, term_changed: bool) {
        self.hard_changed = true;
        self.hard_write = self.issued.next();
        if term_changed {
            self.held.clear();
        }
    }

    /// Delays a message until term, vote and the log up to `last` are durable.
    pub(crate) fn hold_back(&mut self, message: Message, last: Index) {
        let needs = self.hard_write.max(self.write_covering(last));
        // A later acknowledgement to the same peer replaces an earlier one that is still waiting.
        if let Some(promise) = self.held.last_mut()
            && promise.needs == needs
            && promise.message.to == message.to
            && promise.last > Index::ZERO
            && promise.last <= last
        {
            *promise = Promise { needs, last, message };
            return;
        }
        self.held.push(Promise { needs, last, message });
    }

    fn write_covering(&self, index: Index) -> WriteId {
        if index <= self.durable {
            return WriteId::ZERO;
        }
        if self.unwritten_from <= index {
            return self.issued.next();
        }
        let covering = self.outstanding.iter().find(|write| index <= write.last);
        covering.expect("a written but not yet durable entry must be in an outstanding write").id
    }

    /// Removes and returns, in order, the delayed votes and acknowledgements whose writes are now
    /// durable.
    pub(crate) fn take_due_promises(&mut self) -> Vec<Message> {
        let done = self.done;
        self.held.extract_if(.., |promise| promise.needs <= done).map(|p| p.message).collect()
    }

    /// Truncates the log at `first`. Returns the number of delayed acknowledgements that this
    /// drops.
    pub(crate) fn truncate(&mut self, first: Index) -> usize {
        // The journal needs a truncation only if it has been given some of these entries.
        if first < self.unwritten_from {
            self.truncate_from = Some(self.truncate_from.map_or(first, |from| from.min(first)));
            self.unwritten_from = first;
        }
        self.durable = self.durable.min(first.prev());
        // A write in flight holds the old entries, so its completion must not mark their
        // replacements as durable.
        for write in &mut self.outstanding {
            write.last = write.last.min(first.prev());
        }
        let count = self.held.len();
        self.held.retain(|promise| promise.last < first);
        count - self.held.len()
    }

    /// Records that a snapshot has durably replaced the log, which now ends at `last`. The hard
    /// state is written again, so that it is certain to be in the new journal.
    pub(crate) fn restart(&mut self, last: Index) {
        // Messages that depend only on the hard state, such as votes, remain valid.
        self.held.retain(|promise| promise.last == Index::ZERO);
        // These writes belong to the old log, and prove nothing about the new one.
        for write in &mut self.outstanding {
            write.last = Index::ZERO;
        }
        self.durable = last;
        self.unwritten_from = last.next();
        self.truncate_from = None;
        self.hard_changed = true;
        self.hard_write = self.issued.next();
    }

    /// Drops the delayed acknowledgements of entries that no issued write contains. A snapshot is
    /// about to replace the journal, so those entries are written only if the installation fails.
    pub(crate) fn stop_at_written(&mut self) {
        let first = self.unwritten_from;
        self.held.retain(|promise| promise.last < first);
    }

    /// The last index in any issued write.
    pub(crate) fn written(&self) -> Index {
        self.unwritten_from.prev()
    }

    /// Issues a write of only the hard state, if that has changed.
    pub(crate) fn issue_hard_state(&mut self) -> Option<PendingWrite> {
        let truncate_from = self.truncate_from.take();
        let due = if self.hard_changed { self.issue(self.written()) } else { None };
        self.truncate_from = truncate_from;
        due
    }

    /// The next write, if one is due for a log that ends at `last`.
    pub(crate) fn issue(&mut self, last: Index) -> Option<PendingWrite> {
        let entries_due = self.unwritten_from <= last;
        if !entries_due && !self.hard_changed && self.truncate_from.is_none() {
            return None;
        }
        self.issued = self.issued.next();
        let due = PendingWrite {
            id: self.issued,
            truncate_from: self.truncate_from.take(),
            first: self.unwritten_from,
        };
        self.hard_changed = false;
        self.unwritten_from = last.next();
        self.outstanding.push_back(Outstanding { id: due.id, last });
        Some(due)
    }

    /// Records that `write` and all earlier writes are durable.
    pub(crate) fn complete(&mut self, write: WriteId) {
        assert!(write <= self.issued, "a write completed that was never issued");
        self.done = self.done.max(write);
        while let Some(done) = self.outstanding.pop_front_if(|first| first.id <= write) {
            self.durable = self.durable.max(done.last);
        }
        assert!(self.durable < self.unwritten_from, "an unwritten entry is marked durable");
        for promise in &self.held {
            assert!(
                promise.needs <= self.issued.next(),
                "a delayed message depends on a write later than the next one"
            );
        }
    }

    /// Asserts the invariants after a batch of inputs. `last` is the end of the log.
    pub(crate) fn check(&self, last: Index) {
        assert!(self.durable <= last, "the durable index is past the end of the log");
        assert!(self.unwritten_from <= last.next(), "a write is past the end of the log");
        assert!(self.hard_write <= self.issued, "a changed term or vote was not written");
        if let Some(last_held) = self.held.last() {
            assert!(
                last_held.needs <= self.issued,
                "a delayed message depends on an unissued write"
            );
        }
    }
}
