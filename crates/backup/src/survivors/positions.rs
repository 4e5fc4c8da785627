//! Reconstructs which term each index has, from journals with missing parts.
//!
//! By log matching (Raft §5.3), the entries of one term are contiguous, and all logs that have them
//! agree on the position before the first. Memory therefore grows only with the number of terms.

use std::collections::BTreeMap;

use kvraft_base::{Index, Position, Term};
use kvraft_store::DumpItem;

/// The first and the last known index of a term.
#[derive(Clone, Copy, Debug)]
struct Span {
    first: Index,
    last: Index,
}

/// The positions that a directory mentions, except those that it has replaced itself.
#[derive(Debug, Default)]
pub(super) struct Positions {
    spans: BTreeMap<Term, Span>,
    /// The position before the first entry of each term, where that entry is intact.
    parents: BTreeMap<Term, Position>,
    /// The position before the next entry of the dump.
    previous: Position,
}

/// The terms of one log. An index between two spans has an unknown term.
#[derive(Debug)]
pub(super) struct Log(BTreeMap<Term, Span>);

impl Positions {
    pub(super) fn add_item(&mut self, item: &DumpItem) {
        match item {
            DumpItem::Segment { prev, .. } | DumpItem::Batch { prev, .. } => self.add(*prev),
            DumpItem::Entry { entry, .. } => {
                if self.previous.term < entry.term && self.previous.index.next() == entry.index {
                    self.parents.insert(entry.term, self.previous);
                }
                self.add(entry.position());
            }
            DumpItem::Unreadable { .. } | DumpItem::Released { .. } => {}
        }
    }

    /// Adds a position that the directory has stored after all earlier ones.
    pub(super) fn add(&mut self, position: Position) {
        let Position { term, index } = position;
        self.previous = position;
        // Only a conflict proves that a leader has replaced entries. The truncation of a damaged
        // journal does not.
        let conflicts = |(other, span): (&Term, &Span)| *other != term && span.contains(index);
        if self.spans.iter().any(conflicts) {
            self.spans.retain(|other, span| *other == term || span.first < index);
            for (_, span) in self.spans.iter_mut().filter(|(other, _)| **other != term) {
                span.last = span.last.min(before(index));
            }
        }
        self.extend(term, Span { first: index, last: index });
    }

    /// The highest position.
    pub(super) fn last(&self) -> Position {
        let last = self.spans.last_key_value();
        last.map_or(Position::ZERO, |(term, span)| Position::new(*term, span.last))
    }

    fn extend(&mut self, term: Term, more: Span) {
        let span = self.spans.entry(term).or_insert(more);
        span.first = span.first.min(more.first);
        span.last = span.last.max(more.last);
    }

    /// The log that ends in the highest position of all directories.
    pub(super) fn newest_log<'a>(directories: impl Iterator<Item = &'a Self>) -> Log {
        let mut all = Self::default();
        for directory in directories {
            directory.spans.iter().for_each(|(term, span)| all.extend(*term, *span));
            all.parents.extend(&directory.parents);
        }
        let mut log = BTreeMap::new();
        let mut next = Some(all.last());
        while let Some(Position { term, index: last }) = next {
            let parent = all.parents.get(&term).copied();
            let known = all.spans.get(&term).map_or(last, |span| span.first.min(last));
            let first = parent.map_or(known, |parent| parent.index.next());
            log.insert(term, Span { first, last });
            // If the term's first entry is lost, the highest earlier term is the likeliest parent.
            next = parent.or_else(|| {
                let (term, span) = all.spans.range(..term).rfind(|(_, span)| span.first < first)?;
                Some(Position::new(*term, span.last.min(before(first))))
            });
        }
        Log(log)
    }
}

impl Log {
    pub(super) fn end(&self) -> Index {
        self.0.last_key_value().map_or(Index::ZERO, |(_, span)| span.last)
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.0.get(&position.term).is_some_and(|span| span.contains(position.index))
    }

    /// The last index up to which this log equals that of `directory`, which is usable up to `last`.
    pub(super) fn common_prefix(&self, directory: &Positions, last: Position) -> Index {
        let shared = directory.spans.range(..=last.term).rev().find_map(|(term, own)| {
            let span = self.0.get(term)?;
            (own.first <= last.index).then(|| span.last.min(own.last).min(last.index))
        });
        shared.unwrap_or(Index::ZERO)
    }
}

impl Span {
    fn contains(self, index: Index) -> bool {
        self.first <= index && index <= self.last
    }
}

fn before(index: Index) -> Index {
    Index(index.0.saturating_sub(1))
}
