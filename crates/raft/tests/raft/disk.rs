//! A model of the disk as consensus sees it. Its contents survive a crash.

use kvraft_base::{Entry, HardState, Index, MemberId, Position, Term, Write};

/// A server's durable state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) released: Position,
    pub(crate) entries: Vec<Entry>,
    pub(crate) attested: Index,
    /// The arguments of `Raft::on_tail_lost`.
    pub(crate) lost_tail: Option<(Term, MemberId)>,
    /// The last entry whose effects are in the state machine's checkpoint.
    pub(crate) table: Position,
    /// Whether the journal stores the cluster configuration as of `released`, the last compacted
    /// entry.
    pub(crate) records_members: bool,
}

impl Disk {
    pub(crate) fn last(&self) -> Position {
        self.entries.last().map_or(self.released, Entry::position)
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        position == self.released
            || position.index < self.released.index
            || self.entries.iter().any(|entry| entry.position() == position)
    }

    pub(crate) fn write(&mut self, write: &Write) {
        if let Some(first) = write.truncate_from {
            self.entries.retain(|entry| entry.index < first);
        }
        for entry in &write.entries {
            assert_eq!(entry.index, self.last().index.next(), "a write must continue the journal");
            self.entries.push(entry.clone());
        }
        assert!(
            self.hard_state.term <= write.hard_state.term,
            "the persisted term must not decrease"
        );
        if self.hard_state.term == write.hard_state.term && self.hard_state.vote.is_some() {
            assert_eq!(self.hard_state.vote, write.hard_state.vote, "one vote per term");
        }
        self.hard_state = write.hard_state;
        self.lost_tail = self.lost_tail.filter(|(term_max, _)| self.last().term <= *term_max);
        self.attested = self.attested.max(self.last().index.min(write.hard_state.commit));
    }
}
