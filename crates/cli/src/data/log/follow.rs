//! `kvraft log --follow`: reads the journal again and again, and prints how the log has changed.
//!
//! Entries are compared by index and term, not by their place in a file. So a restart of the
//! server, a snapshot or a half-written batch causes no repeated line.
//!
//! Invariant: the printed lines give the server's log, except where a line says otherwise.

use std::{
    collections::BTreeMap,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use kvraft_base::{Index, Position, Term};
use kvraft_store::DumpItem;

use super::{describe, dump, replaced_line};
use crate::output::print;

const PAUSE_MIN: Duration = Duration::from_millis(100);

/// A pause is at least this many times as long as a read, so that a large journal does not take the
/// disk and a core from its server.
const PAUSE_PER_READ: u32 = 4;

/// The size of the lines that one read collects. The next read continues after them.
const LINES_SIZE_BYTES_MAX: usize = 16 << 20;

pub(super) struct Follower {
    is_full: bool,
    /// The first printed index of each term.
    terms: BTreeMap<Index, Term>,
    /// The last printed index.
    last: Index,
    /// The lines of the current read, for consecutive entries that have not been printed.
    fresh: Vec<(Position, String)>,
    fresh_size_bytes: usize,
    /// Whether the previous read lacked the entry after the last printed one, but had later ones.
    has_seen_gap: bool,
}

impl Follower {
    pub(super) fn new(is_full: bool) -> Self {
        Self {
            is_full,
            terms: BTreeMap::new(),
            last: Index::ZERO,
            fresh: Vec::new(),
            fresh_size_bytes: 0,
            has_seen_gap: false,
        }
    }

    /// Notes an item of the first read, which the caller has printed.
    pub(super) fn on_printed(&mut self, item: &DumpItem) {
        match item {
            DumpItem::Entry { entry, .. } => self.mark_printed(entry.position()),
            DumpItem::Segment { prev, reset: true, .. } => self.mark_printed(*prev),
            _ => {}
        }
    }

    /// Returns only if the journal or standard output fails.
    pub(super) fn run(&mut self, dir: &Path) -> Result<()> {
        loop {
            let began = Instant::now();
            dump(dir, &mut |item| self.on_read(&item))?;
            let pause = PAUSE_MIN.max(began.elapsed() * PAUSE_PER_READ);
            print(self.take_lines().as_bytes())?;
            thread::sleep(pause);
        }
    }

    fn mark_printed(&mut self, position: Position) {
        self.terms.split_off(&position.index);
        if self.terms.last_key_value().is_none_or(|(_, term)| *term != position.term) {
            self.terms.insert(position.index, position.term);
        }
        self.last = position.index;
    }

    /// Entries before the first printed one count as printed.
    fn is_printed(&self, position: Position) -> bool {
        let term = self.terms.range(..=position.index).next_back().map(|(_, term)| *term);
        position.index <= self.last && term.is_none_or(|term| term == position.term)
    }

    fn on_read(&mut self, item: &DumpItem) {
        match item {
            DumpItem::Entry { entry, .. } => {
                let position = entry.position();
                self.drop_fresh(position.index);
                let is_next = match self.fresh.last() {
                    Some((last, _)) => last.index.0 + 1 == position.index.0,
                    None => !self.is_printed(position),
                };
                if is_next && self.fresh_size_bytes < LINES_SIZE_BYTES_MAX {
                    let line = describe(entry, self.is_full);
                    self.fresh_size_bytes += line.len();
                    self.fresh.push((position, line));
                }
            }
            DumpItem::Batch { truncate_from: Some(first), .. } => self.drop_fresh(*first),
            // Later entries may have replaced those that were read so far.
            DumpItem::Segment { reset: true, .. } | DumpItem::Released { .. } => {
                self.drop_fresh(Index::ZERO);
            }
            _ => {}
        }
    }

    fn drop_fresh(&mut self, first: Index) {
        while let Some((_, line)) = self.fresh.pop_if(|(position, _)| position.index >= first) {
            self.fresh_size_bytes -= line.len();
        }
    }

    /// Ends a read, and returns the text to print.
    fn take_lines(&mut self) -> String {
        let mut text = String::new();
        let has_gap = self.fresh.first().is_some_and(|(first, _)| first.index.0 > self.last.0 + 1);
        // The missing batch may have been incomplete when this read passed it.
        self.has_seen_gap = has_gap && !self.has_seen_gap;
        if self.has_seen_gap {
            self.fresh.clear();
        }
        self.fresh_size_bytes = 0;
        for (position, line) in std::mem::take(&mut self.fresh) {
            let next = self.last.0 + 1;
            if position.index.0 < next {
                text += &(replaced_line(position.index) + "\n");
            } else if position.index.0 > next {
                let end = position.index.0 - 1;
                text += &format!("(entries {next} to {end} are not in the journal)\n");
            }
            self.mark_printed(position);
            text += &(line + "\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvraft_base::{Entry, EntryKind};

    use super::*;

    /// Reads a journal with entries of these indexes and terms, and returns the lines' beginnings.
    fn read(follower: &mut Follower, journal: &[(u64, u64)]) -> Vec<String> {
        for &(index, term) in journal {
            let entry = Entry::new(Term(term), Index(index), EntryKind::Noop, Bytes::new());
            follower.on_read(&DumpItem::Entry { path: String::new(), offset: 0, entry });
        }
        follower.take_lines().lines().map(|it| it.split(',').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn replaced_entries_are_announced_once() {
        let follower = &mut Follower::new(false);
        let journal = [(1, 1), (2, 1), (3, 1), (2, 2), (3, 2)];
        assert_eq!(read(follower, &journal[..3]), ["1. Term=1", "2. Term=1", "3. Term=1"]);
        assert_eq!(read(follower, &journal[..4]), [&replaced_line(Index(2)), "2. Term=2"]);
        assert_eq!(read(follower, &journal[..4]), [""; 0]);
        assert_eq!(read(follower, &journal), ["3. Term=2"]);
    }

    #[test]
    fn gap_is_reported_only_if_the_next_read_has_it_too() {
        let follower = &mut Follower::new(false);
        assert_eq!(read(follower, &[(1, 1), (3, 1)]), ["1. Term=1"]);
        assert_eq!(read(follower, &[(1, 1), (2, 1), (3, 1)]), ["2. Term=1", "3. Term=1"]);
        assert_eq!(read(follower, &[(9, 2)]), [""; 0]);
        assert_eq!(
            read(follower, &[(9, 2)]),
            ["(entries 4 to 8 are not in the journal)", "9. Term=2"]
        );
    }
}
