//! A simple reference model of the replicated log. It checks that:
//! - a position holds the same entry on every server, at all times;
//! - the committed entries form a single append-only list;
//! - each committed configuration is a valid successor of the previous one;
//! - the holder of a read lease knows all committed entries.
//!
//! The servers' own assertions cover one server at a time, while this model covers the whole group.

use std::collections::BTreeMap;

use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Term};
use kvraft_raft::{RoleName, Status};

use crate::{disk::Disk, members::decode_members, world::World};

/// The group's agreed state so far.
#[derive(Default)]
pub(crate) struct Reference {
    /// Every entry ever seen in any journal, by position.
    entries: BTreeMap<Position, Entry>,
    /// The committed entries, starting at index 1.
    committed: Vec<Entry>,
    /// The last observed status and log of each incarnation of each server.
    before: BTreeMap<(MemberId, u64), (Status, Vec<Entry>)>,
    /// Each server's highest term and its vote in that term, across all incarnations.
    votes: BTreeMap<MemberId, (Term, Option<MemberId>)>,
}

impl Reference {
    pub(crate) fn check(&mut self, world: &World) {
        for (id, node) in &world.nodes {
            let journal = node.journal();
            self.check_journal(world, &journal);
            if let Some(status) = node.status()
                && node.installing.is_none()
            {
                self.check_commit(&journal, &status);
                self.check_own(*id, node.start_count, &journal, status);
            }
        }
        self.check_members(world);
        self.check_durability(world);
        self.check_read_leases(world);
    }

    /// Consecutive committed configurations differ by at most one voter, or go through a joint
    /// configuration (Raft §6).
    fn check_members(&self, world: &World) {
        let mut before = world.members.clone();
        for entry in self.committed.iter().filter(|entry| entry.kind == EntryKind::Config) {
            let next = decode_members(entry);
            let follows = if before.is_joint() {
                !next.is_joint() && next.voters() == before.voters()
            } else if next.is_joint() {
                next.voters_outgoing() == before.voters()
            } else {
                let lacks = |of: &Members, other: &Members| {
                    of.voters().iter().filter(|id| !other.voters().contains(id)).count()
                };
                lacks(&before, &next) + lacks(&next, &before) <= 1
            };
            assert!(follows, "{next} does not follow {before}");
            before = next;
        }
    }

    /// While a server holds a read lease, no later leader has committed anything.
    fn check_read_leases(&self, world: &World) {
        let last = self.committed.last().map_or(Term::ZERO, |entry| entry.term);
        for (id, node) in &world.nodes {
            let Some(status) = node.status() else { continue };
            let holds = status.lease_until.is_some_and(|until| world.clock(*id) < until);
            assert!(
                !holds || last <= status.term,
                "{id} has a read lease, but a later term committed"
            );
        }
    }

    /// Checks log matching, and that logs contain only entries that a leader appended.
    fn check_journal(&mut self, world: &World, journal: &Disk) {
        for entry in &journal.entries {
            let known = self.entries.entry(entry.position()).or_insert_with(|| entry.clone());
            assert_eq!(known, entry, "a position holds one entry");
            let accepted = world.accepted.get(&entry.position());
            let wanted = (entry.kind == EntryKind::Command).then_some(&entry.payload);
            assert_eq!(
                accepted, wanted,
                "a command must match the proposal accepted at its position"
            );
        }
    }

    /// Checks that a server's committed entries match the group's.
    fn check_commit(&mut self, journal: &Disk, status: &Status) {
        for entry in journal.entries.iter().filter(|entry| entry.index <= status.commit) {
            let at = usize::try_from(entry.index.0 - 1).unwrap();
            match self.committed.get(at) {
                Some(known) => assert_eq!(known, entry, "a committed entry was replaced"),
                None => {
                    assert_eq!(at, self.committed.len(), "commitment has no gaps");
                    self.committed.push(entry.clone());
                }
            }
        }
    }

    /// Checks one server's invariants against its current and previous status.
    fn check_own(&mut self, id: MemberId, incarnation: u64, journal: &Disk, status: Status) {
        assert!(status.applied <= status.commit, "applied is past the commit index");
        assert!(status.applied <= status.durable, "applied is past durable");
        assert!(status.commit <= status.last.index, "commit is within the log");
        assert!(status.durable <= status.last.index, "durable is within the log");
        assert!(status.last.term <= status.term, "an entry's term exceeds the current term");
        assert_eq!(status.last, journal.last(), "the log and the journal must end together");
        let leads = status.role == RoleName::Leader;
        if leads {
            assert_eq!(status.vote, Some(id), "a leader has voted for itself");
        }
        let (term, vote) = *self.votes.entry(id).or_insert((status.term, status.vote));
        if self.before.contains_key(&(id, incarnation)) {
            assert!(term <= status.term, "the term must not decrease");
            let changed = term == status.term && vote.is_some() && vote != status.vote;
            assert!(!changed, "one vote per term");
        }
        self.votes.insert(id, (status.term, status.vote));
        if let Some((before, entries)) = self.before.get(&(id, incarnation)) {
            assert!(before.commit <= status.commit, "the commit index must not decrease");
            assert!(before.applied <= status.applied, "the applied index must not decrease");
            assert!(before.released <= status.released, "the released index must not decrease");
            if leads && before.role == RoleName::Leader && before.term == status.term {
                let kept = entries.iter().filter(|entry| status.released.index < entry.index);
                let all = kept.clone().all(|entry| journal.contains(entry.position()));
                assert!(all, "a leader's log only grows");
            }
        }
        self.before.insert((id, incarnation), (status, journal.entries.clone()));
    }

    /// Checks that committed entries are durable on a quorum, including servers that are down. The
    /// quorum may be of the last committed configuration or of a later one, which takes effect when
    /// it is appended.
    fn check_durability(&self, world: &World) {
        let is_config = |entry: &&Entry| entry.kind == EntryKind::Config;
        let last = self.committed.iter().rfind(is_config);
        let from = last.map_or(Index::ZERO, |entry| entry.index);
        let mut open = vec![last.map_or_else(|| world.members.clone(), decode_members)];
        let later = self.entries.values().filter(is_config).filter(|entry| from < entry.index);
        open.extend(later.map(decode_members));
        for entry in &self.committed {
            let holder = |id| world.nodes[&id].disk.contains(entry.position());
            let held = open.iter().any(|members| members.is_quorum(holder));
            assert!(held, "{} must be durable on a quorum", entry.position());
        }
    }
}
