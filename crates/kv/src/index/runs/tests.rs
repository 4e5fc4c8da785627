use std::borrow::Cow;

use kvraft_base::{Checkpoint, LeaseId, MemoryTable as Memory, Position, Prng};
use kvraft_fuzzing::mutated;

use super::*;
use crate::{
    index::Generation,
    types::{indexed_change::IndexedChange, rev_key::RevKey, work_budget::WorkBudget},
};

type Entries = Vec<(Vec<u8>, RunEntry)>;

/// Short keys over a small alphabet, so that many are prefixes of others.
fn key(prng: &mut Prng) -> Vec<u8> {
    (0..prng.below(6)).map(|_| prng.one_of(&[0, b'a', 0xff])).collect()
}

fn entries(prng: &mut Prng, count: i64) -> Entries {
    let mut entries: Entries = Vec::new();
    for main in 2..2 + count {
        let rev = RevKey { main, sub: prng.one_of(&[0, 300]), tombstone: prng.chance(1, 4) };
        let generation = Generation { create_revision: main / 2, version: i64::MAX - main };
        let entry = RunEntry {
            change: IndexedChange { rev, size_bytes: u32::MAX, checksum: 7 },
            generation: (!rev.tombstone).then_some(generation),
            lease: if prng.chance(1, 30) { LeaseId(-main) } else { LeaseId::NONE },
            delta: prng.one_of(&[-1, 0, 1, 1]),
            stored_bytes: 0,
        };
        entries.push((key(prng), entry));
    }
    entries.sort_by(|one, other| one.0.cmp(&other.0));
    entries
}

fn write(entries: &Entries, block_size_bytes: usize) -> (Memory, Run) {
    let mut writer = RunWriter::new(1, entries.len() as u64, block_size_bytes);
    entries.iter().for_each(|(key, entry)| writer.add(key, entry));
    while !writer.finish(&mut WorkBudget::of_bytes(1)) {}
    let mut memory = Memory::default();
    memory.commit(Checkpoint { applied: Position::ZERO, ops: writer.take_rows(0) });
    (memory, writer.run().unwrap())
}

/// An entry as it was before it was written.
fn unstored(entry: RunEntry) -> RunEntry {
    assert!(entry.stored_bytes > 0);
    RunEntry { stored_bytes: 0, ..entry }
}

fn drain(reader: RunReader<'_>, mut cursor: RunCursor) -> Result<Entries, Damage> {
    let mut found = Vec::new();
    while let Some((key, entry)) = cursor.current() {
        found.push((key.to_vec(), unstored(*entry)));
        cursor.advance(reader)?;
    }
    Ok(found)
}

#[test]
fn run_agrees_with_a_sorted_list() {
    for (seed, (count, block_size)) in
        (0..).zip([(1, 64), (3, 1), (400, 1), (400, 200), (900, 900), (900, BLOCK_SIZE_BYTES)])
    {
        let mut prng = Prng::new(seed);
        let entries = entries(&mut prng, count);
        let (memory, run) = write(&entries, block_size);
        let reader = RunReader { records: &memory, cache: &BlockCache::new(1 << 20) };
        let scan = |wanted| drain(reader, RunCursor::first(reader, &run, wanted).unwrap()).unwrap();
        assert_eq!(scan(Wanted::All), entries);
        let is_leased = |it: &&(_, RunEntry)| it.1.lease != LeaseId::NONE;
        assert!(scan(Wanted::Leased).iter().filter(is_leased).eq(entries.iter().filter(is_leased)));
        assert!(run.height == 1 || scan(Wanted::Superseding(count + 2)).is_empty());
        for _ in 0..100 {
            let first = key(&mut prng);
            let end = key(&mut prng);
            let revision = prng.below(count.cast_unsigned() + 3).cast_signed();
            let is_visible =
                |it: &&(_, RunEntry)| it.0 == first && it.1.change.rev.main <= revision;
            let expected = entries.iter().rfind(is_visible).map(|it| it.1);
            let found = reader.find(&[run], Target::at(&first, revision)).unwrap();
            assert_eq!(found.map(unstored), expected);
            let mut cursor = RunCursor::after(reader, &run, Target::before(&first)).unwrap();
            assert_eq!(cursor.take_key(reader, &first, revision).unwrap().map(unstored), expected);
            let next = entries.iter().find(|it| it.0 > first);
            let current = cursor.current().map(|(key, entry)| (key.to_vec(), unstored(*entry)));
            assert_eq!(current.as_ref(), next);
            let (first, end) = if first <= end { (first, end) } else { (end, first) };
            let inside = entries.iter().filter(|it| first <= it.0 && it.0 < end);
            let sum: i64 = inside.map(|it| i64::from(it.1.delta)).sum();
            let keys = Interval { first: Cow::Borrowed(&first), end: Some(&end) };
            assert_eq!(reader.sum(&[run], &keys).unwrap(), sum);
        }
    }
}

#[test]
fn blocks_fit_in_a_page_and_the_filter_rejects_most_absent_keys() {
    let entry = entries(&mut Prng::new(1), 1)[0].1;
    let key = |number: u32| format!("/registry/pods/default/{number:08}").into_bytes();
    let entries = (0..10_000).map(|number| (key(2 * number), entry)).collect();
    let (memory, run) = write(&entries, BLOCK_SIZE_BYTES);
    assert!(memory.0.values().all(|row| row.len() <= BLOCK_SIZE_BYTES));
    let reader = RunReader { records: &memory, cache: &BlockCache::default() };
    let passes = |number: &u32| reader.may_contain(&run, filter::hash(&key(*number))).unwrap();
    assert!((0..20_000).step_by(2).all(|number| passes(&number)));
    assert!((1..20_000).step_by(2).filter(passes).count() < 200);
}

#[test]
fn mutated_block_is_damage_or_readable() {
    let (memory, run) = write(&entries(&mut Prng::new(1), 60), 200);
    let places: Vec<_> = memory.0.keys().cloned().collect();
    let mut damaged_count = 0;
    for seed in 0..1_000 {
        let mut prng = Prng::new(seed);
        let mut memory = memory.clone();
        let place = prng.pick(&places).unwrap();
        let row = mutated(&memory.0[place], &mut prng);
        memory.0.insert(place.clone(), row.into());
        let reader = RunReader { records: &memory, cache: &BlockCache::default() };
        let first = key(&mut prng);
        let read = || {
            reader.find(&[run], Target::at(&first, 50))?;
            reader.sum(&[run], &Interval { first: Cow::Borrowed(&first), end: None })?;
            let cursor = RunCursor::after(reader, &run, Target::before(&first))?;
            reader.skip_deleted(&mut [cursor.clone()], None, 58)?;
            drain(reader, cursor)
        };
        damaged_count += u32::from(read().is_err());
    }
    assert!(damaged_count > 100, "{damaged_count}");
}
