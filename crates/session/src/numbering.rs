//! Assigns sequence numbers to a session's mutations, so that servers can detect duplicates.

use std::collections::BTreeSet;

use kvraft_base::{ClientId, OpId, SessionOp};

/// Issues a session's sequence numbers and tracks those of pending operations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Numbering {
    pub(crate) client: ClientId,
    /// The highest sequence number issued, or 0 if there is none yet.
    last: OpId,
    /// The sequence numbers of pending operations. Invariant: each is in `1..=last`.
    pending: BTreeSet<OpId>,
}

impl Numbering {
    pub(crate) fn new(client: ClientId) -> Self {
        Self { client, last: OpId::ZERO, pending: BTreeSet::new() }
    }

    pub(crate) fn issue(&mut self) -> OpId {
        self.last = self.last.next();
        self.pending.insert(self.last);
        self.last
    }

    pub(crate) fn end(&mut self, op: OpId) {
        assert!(op <= self.last, "the ended operation's sequence number was never issued");
        self.pending.remove(&op);
    }

    pub(crate) fn session_op(&self, op: OpId) -> SessionOp {
        assert!(self.pending.contains(&op), "an operation that has ended must not be sent again");
        let acked = self.pending.first().map_or(self.last, |oldest| oldest.prev());
        assert!(acked < op, "`acked` must be below every pending sequence number");
        SessionOp { client: self.client, op, acked }
    }

    /// The highest sequence number issued, or 0 if there is none yet.
    pub(crate) fn last(&self) -> OpId {
        self.last
    }

    #[cfg(test)]
    pub(crate) fn pending_count(&self) -> usize {
        self.pending.len()
    }
}
