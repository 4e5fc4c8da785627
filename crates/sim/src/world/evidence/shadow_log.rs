//! The simulator's own copies of a server's log: one of the synced writes, and one of the requested
//! writes.
//!
//! A check that relied on the server's view of its durable state would share the server's bugs.

use kvraft_base::{HardState, Index, Position, Term, Write};

use crate::{
    wording::{entry_name, log_end, term_and_vote},
    world::host::server::RecoveredState,
};

#[derive(Clone, Debug, Default)]
pub(crate) struct ShadowLog {
    /// All entries up to this position are in a durable snapshot or checkpoint.
    base: Position,
    /// Terms of the entries after `base`.
    terms: Vec<Term>,
    hard_state: HardState,
}

impl ShadowLog {
    pub(crate) fn hard_state(&self) -> HardState {
        self.hard_state
    }

    pub(crate) fn last(&self) -> Position {
        let index = Index(self.base.index.0 + self.terms.len() as u64);
        Position::new(self.terms.last().copied().unwrap_or(self.base.term), index)
    }

    /// The snapshot or checkpoint position after which the log starts.
    pub(crate) fn base(&self) -> Position {
        self.base
    }

    /// Whether the log holds an entry with this index and term. Compacted entries do not count.
    pub(crate) fn has_entry(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Whether the log contains the entry at this position, or its base covers that index.
    pub(crate) fn holds(&self, position: Position) -> bool {
        position.index <= self.base.index || self.has_entry(position)
    }

    fn slot(&self, index: Index) -> Option<usize> {
        let after = index.0.checked_sub(self.base.index.0)?.checked_sub(1)?;
        usize::try_from(after).ok()
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.get(self.slot(index)?).copied()
    }

    pub(crate) fn on_synced(&mut self, write: &Write) {
        self.hard_state = write.hard_state;
        if let Some(slot) = write.truncate_from.and_then(|first| self.slot(first)) {
            self.terms.truncate(slot);
        }
        for entry in &write.entries {
            let Some(slot) = self.slot(entry.index) else { continue };
            self.terms.truncate(slot);
            self.terms.push(entry.term);
        }
    }

    /// Resets the log after a snapshot install.
    pub(crate) fn on_reset(&mut self, position: Position) {
        self.base = position;
        self.terms.clear();
    }

    /// Checks and adopts a recovered log. See [`ShadowLog::on_recovered`].
    pub(crate) fn on_found(
        &mut self,
        found: &RecoveredState,
        may_miss: bool,
    ) -> Result<(), String> {
        let RecoveredState { hard_state, applied, released, tail, last, .. } = found;
        self.on_recovered(*hard_state, (*applied).max(*released), tail, *last, may_miss)
    }

    /// Checks a recovered log against this one, and then updates this one to match. Unsynced writes
    /// may survive. Synced writes must survive, unless the server knows that its log is incomplete.
    /// `begin` is the later of the table's last entry and the journal's base. The journal's base
    /// can be the later one if the table of a partly installed snapshot is damaged. The error
    /// describes what is missing.
    pub(crate) fn on_recovered(
        &mut self,
        hard_state: HardState,
        begin: Position,
        tail: &[(Index, Term)],
        last: Position,
        log_incomplete: bool,
    ) -> Result<(), String> {
        let known = self.last();
        if last < known && !log_incomplete {
            return Err(format!(
                "its disk had {}, but after a restart its log {}",
                entry_name(known),
                log_end(last)
            ));
        }
        let before = self.hard_state;
        let vote_lost = hard_state.term == before.term
            && before.vote.is_some()
            && hard_state.vote != before.vote;
        if hard_state.term < before.term || vote_lost {
            return Err(format!(
                "its disk had {}, but it restarted with {}",
                term_and_vote(before),
                term_and_vote(hard_state)
            ));
        }
        self.hard_state = hard_state;
        // Restart this log at `begin` if it lacks the entry at that position, or has a different,
        // uncommitted entry at that index.
        if self.base.index < begin.index && !self.has_entry(begin) {
            self.on_reset(begin);
        }
        for (index, term) in tail {
            if let Some(slot) = self.slot(*index) {
                self.terms.truncate(slot);
                self.terms.push(*term);
            }
        }
        if let Some(slot) = self.slot(last.index.next()) {
            self.terms.truncate(slot);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvraft_base::{Entry, EntryKind, WriteId};

    use super::*;

    fn write(truncate_from: Option<u64>, entries: &[(u64, u64)]) -> Write {
        let entry = |(index, term): &(u64, u64)| {
            Entry::new(Term(*term), Index(*index), EntryKind::Noop, Bytes::new())
        };
        Write {
            id: WriteId(1),
            hard_state: HardState::default(),
            truncate_from: truncate_from.map(Index),
            entries: entries.iter().map(entry).collect(),
        }
    }

    /// A recovered journal may start after a snapshot whose install the simulator did not see
    /// finish. The shadow log must then move its base to that snapshot.
    #[test]
    fn shadow_log_follows_a_journal_that_begins_later() {
        let mut log = ShadowLog::default();
        let at = |index| Position::new(Term(2), Index(index));
        let tail = [(Index(26), Term(2))];
        assert_eq!(log.on_recovered(HardState::default(), at(25), &tail, at(26), false), Ok(()));
        assert_eq!(log.last(), at(26));
        assert!(log.holds(at(25)));

        // The log has an entry at index 26, but a snapshot from a later term supersedes it.
        let newer = Position::new(Term(3), Index(26));
        assert_eq!(log.on_recovered(HardState::default(), newer, &[], newer, false), Ok(()));
        assert_eq!(log.last(), newer);
    }

    #[test]
    fn shadow_log_follows_truncation() {
        let mut log = ShadowLog::default();
        log.on_synced(&write(None, &[(1, 1), (2, 1), (3, 1)]));
        log.on_synced(&write(Some(2), &[(2, 2)]));
        assert_eq!(log.last(), Position::new(Term(2), Index(2)));
        assert!(!log.holds(Position::new(Term(1), Index(2))));
        assert!(log.holds(Position::new(Term(1), Index(1))));
    }

    /// A recovered log that is shorter than the synced one is detected. A longer one is adopted.
    #[test]
    fn lost_sync_is_detected() {
        let mut log = ShadowLog::default();
        log.on_synced(&write(None, &[(1, 1), (2, 1)]));
        let hard_state = HardState::default();
        let shorter = Position::new(Term(1), Index(1));
        assert!(log.on_recovered(hard_state, Position::ZERO, &[], shorter, false).is_err());
        let tail = [(Index(1), Term(1)), (Index(2), Term(1)), (Index(3), Term(2))];
        let longer = Position::new(Term(2), Index(3));
        assert_eq!(log.on_recovered(hard_state, Position::ZERO, &tail, longer, false), Ok(()));
        assert!(log.holds(longer));
    }
}
