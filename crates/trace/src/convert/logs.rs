//! Reconstructs the servers' logs from the `AppendEntries` requests of a trace.
//!
//! A server records a request when it arrives, but may drop it, reject it, or handle it after later
//! records. So an arrival changes no log. A log grows when its server *proves* that it has an
//! entry: it sends, acknowledges or commits it. By Raft's log matching (§5.3), the server then also
//! has the entries that precede that one in the leader's log.
//!
//! Invariant: a [`ServerLog`] has no gaps. It lacks the entries that no request has shown.

use std::collections::BTreeMap;

use crate::{
    action::AppendRequest,
    run::{Change, LogEntry},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    index: u64,
    term: u64,
}

/// All that the requests of a trace show about their leaders' logs.
#[derive(Debug, Default)]
pub(super) struct LeaderLogs {
    /// Each entry, and the term of its predecessor.
    entries: BTreeMap<Position, (LogEntry, u64)>,
    /// The terms of the entries, by the leader's term and the entry's index.
    terms: BTreeMap<(u64, u64), u64>,
}

impl LeaderLogs {
    pub(super) fn learn(&mut self, request: &AppendRequest) {
        let mut previous_term = request.prev_log_term;
        self.terms.insert((request.term, request.prev_log_index), previous_term);
        for entry in &request.entries {
            let index = entry.index;
            let term = entry.term;
            let text = entry.command.text().into();
            let shown = LogEntry { index, term, text, key: entry.command.key.as_str().into() };
            self.entries.insert(Position { index, term }, (shown, previous_term));
            self.terms.insert((request.term, index), term);
            previous_term = term;
        }
    }

    /// The last known position up to `index` in the log of the leader of `leader_term`.
    pub(super) fn position(&self, leader_term: u64, index: u64) -> Option<Position> {
        let mut known = self.terms.range((leader_term, 0)..=(leader_term, index));
        known.next_back().map(|((_, index), term)| Position { index: *index, term: *term })
    }
}

/// The known part of one server's log.
#[derive(Debug, Default)]
pub(super) struct ServerLog {
    /// The index that precedes the first known entry.
    base: u64,
    /// The term of each index.
    terms: BTreeMap<u64, u64>,
}

impl ServerLog {
    /// Makes the log contain the entry at `last`, and its known predecessors.
    pub(super) fn extend_to(&mut self, last: Position, logs: &LeaderLogs, out: &mut Vec<Change>) {
        let mut missing = Vec::new();
        let mut previous = last;
        while !self.contains(previous)
            && let Some((entry, term)) = logs.entries.get(&previous)
        {
            missing.push(entry);
            previous = Position { index: previous.index - 1, term: *term };
        }
        if missing.is_empty() {
            return;
        }
        if self.contains(previous) {
            self.truncate(previous.index + 1, out);
        } else {
            self.reset(previous.index, out);
        }
        for entry in missing.into_iter().rev() {
            self.terms.insert(entry.index, entry.term);
            out.push(Change::LogAppend(entry.clone()));
        }
    }

    fn contains(&self, Position { index, term }: Position) -> bool {
        index <= self.base || self.terms.get(&index) == Some(&term)
    }

    /// Removes the entries from index `from` on.
    pub(super) fn truncate(&mut self, from: u64, out: &mut Vec<Change>) {
        if from <= self.base {
            self.reset(from.saturating_sub(1), out);
        } else if !self.terms.split_off(&from).is_empty() {
            out.push(Change::LogCut { from });
        }
    }

    /// Empties the log, which then continues after index `base`.
    pub(super) fn reset(&mut self, base: u64, out: &mut Vec<Change>) {
        let first = base.saturating_add(1);
        if !std::mem::take(&mut self.terms).split_off(&first).is_empty() {
            out.push(Change::LogCut { from: first });
        }
        self.base = base;
        out.push(Change::LogFirst(first));
    }
}
