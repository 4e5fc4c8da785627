//! The journal tracks the configuration at its start through all log operations, because the
//! table's copy may be lost.

use std::collections::BTreeMap;

use kvraft_base::{
    Entry, EntryKind, Index, MemberId, MemberInfo, Members, MembersDraft, Prng, Term,
};
use kvraft_store::{Identity, Opened, format};

use crate::{
    disk::{DiskExt, Loss, new_disk},
    world::{
        configuration, entry, formatted, hard_state, identity, opened, position, release, write,
    },
};

struct Model {
    term: u64,
    base: Members,
    named: BTreeMap<u64, Members>,
}

impl Model {
    fn members_at(&self, index: Index) -> &Members {
        self.named.range(..=index.0).next_back().map_or(&self.base, |(_, members)| members)
    }

    /// Generates one to three entries after `prev`. On average, one in five is a configuration.
    fn entries(&mut self, prev: u64, prng: &mut Prng) -> Vec<Entry> {
        self.named.retain(|index, _| *index <= prev);
        let count = prng.between(1, 3);
        let mut entry_at = |index| {
            if !prng.chance(1, 5) {
                return entry(self.term, index, 300);
            }
            let members = some_members(prng);
            self.named.insert(index, members.clone());
            configuration(self.term, index, &members)
        };
        (prev + 1..=prev + count).map(&mut entry_at).collect()
    }
}

fn some_members(prng: &mut Prng) -> Members {
    // A sole voter would not open without its table.
    Members::new((1..=prng.between(2, 7)).map(MemberId)).unwrap()
}

/// Performs one random operation and syncs it.
fn step(at: &mut Opened, model: &mut Model, prng: &mut Prng) {
    let released = at.journal.released().index.0;
    let last = at.journal.last().index.0;
    match prng.below(8) {
        0 if released < last => {
            model.term += 1;
            let from = prng.between(released + 1, last);
            let entries = model.entries(from - 1, prng);
            let hard_state = hard_state(model.term, 1, 0);
            at.journal.append(&write(hard_state, Some(from), entries)).unwrap();
        }
        1 => _ = release(&mut at.journal, Index(prng.between(released, last))).unwrap(),
        2 if prng.chance(1, 4) => {
            let snapshot = position(model.term, last + 5);
            model.base = some_members(prng);
            model.named = BTreeMap::new();
            let members = Some(model.base.clone());
            at.journal.reset(snapshot, hard_state(model.term, 1, 0), members).unwrap();
        }
        _ => {
            let entries = model.entries(last, prng);
            at.journal.append(&write(hard_state(model.term, 1, 0), None, entries)).unwrap();
        }
    }
    at.journal.sync().unwrap();
}

#[test]
fn journal_tracks_its_base_configuration() {
    let mut named_count = 0;
    for seed in 0..200 {
        let mut prng = Prng::new(seed);
        let mut disk = formatted();
        let mut at = opened(&disk);
        let mut model = Model { term: 1, base: identity().members, named: BTreeMap::new() };
        for _ in 0..60 {
            step(&mut at, &mut model, &mut prng);
            if prng.chance(1, 6) {
                drop(at);
                disk = disk.after_crash(Loss::All);
                at = opened(&disk);
            }
            let base = at.journal.released().index;
            let members_at = model.members_at(base).clone();
            assert_eq!(at.journal.base_members(), Some(&members_at), "seed {seed}, {base}");
            named_count += usize::from(members_at != model.base);
        }
    }
    assert!(named_count > 100, "too few configuration entries were released");
}

/// A joining server does not know the configuration at its log's start (the base configuration)
/// until the log or a snapshot provides it. The member list that it received on joining may differ.
#[test]
fn joining_server_has_no_base_configuration() {
    let disk = new_disk();
    let draft = MembersDraft {
        learners: BTreeMap::from([(MemberId(4), true)]),
        id_max: MemberId(4),
        ..identity().members.draft()
    };
    let members = draft.finish().unwrap();
    format(&disk, &Identity { member: MemberId(4), members, ..identity() }).unwrap();
    let mut at = opened(&disk);
    assert_eq!(at.recovered.members_at_base, None);
    let snapshot = position(1, 9);
    let named = Members::new([MemberId(1), MemberId(4)]).unwrap();
    at.journal.reset(snapshot, hard_state(1, 0, 9), Some(named.clone())).unwrap();
    assert_eq!(at.journal.base_members(), Some(&named));
}

/// If a configuration does not fit in a header, names and addresses are omitted, but no member is.
#[test]
fn a_large_configuration_fits_into_a_header() {
    let disk = formatted();
    let mut at = opened(&disk);
    let info = MemberInfo {
        name: "a".repeat(200),
        peer_addresses: vec!["b".repeat(200)],
        client_addresses: Vec::new(),
    };
    let ids = (1..=7).map(MemberId);
    let voters = Members::new(ids.clone()).unwrap();
    let infos = ids.map(|id| (id, info.clone())).collect();
    let members = MembersDraft { infos, ..voters.draft() }.finish().unwrap();
    let snapshot = position(1, 9);
    at.journal.reset(snapshot, hard_state(1, 0, 9), Some(members)).unwrap();
    drop(at);
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!(at.recovered.members_at_base, Some(voters));
}

#[test]
fn undecodable_configuration_keeps_the_base_configuration() {
    let mut at = opened(&formatted());
    let undecodable = Entry::new(Term(1), Index(1), EntryKind::Config, "?".into());
    at.journal.append(&write(hard_state(1, 1, 0), None, vec![undecodable])).unwrap();
    assert_eq!(at.journal.base_members(), Some(&identity().members));
}
