//! Crash tests of real redb commits, under power loss, process kills, pages marked clean by a
//! failed sync, and lost writes.
//!
//! Checksum groups are small in these tests, so a table of a few hundred blocks has many of them,
//! and grows and shrinks across their boundaries.
//!
//! The file is not a `SimDisk` file, because these tests need a different model: a failed sync
//! writes some sectors and marks the others clean, where `SimDisk` writes none and tracks whole
//! pages, and a truncation is atomic.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use kvraft_base::{DiskError, DiskErrorKind, DiskFile, Prng};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

use super::{
    blocks::{Backend, Blocks},
    sums::SECTOR_BYTES,
};
use crate::directory::held::Hold;

type Sector = [u8; SECTOR_BYTES];

#[derive(Clone, Debug)]
enum Change {
    Write(usize, Box<Sector>),
    Len(usize),
}

/// A simulated file, with its cached and its durable contents.
#[derive(Debug, Default)]
struct FileState {
    cache: Vec<u8>,
    durable: Vec<u8>,
    /// Changes since the last sync, in order.
    pending: Vec<Change>,
    /// The old contents of the sectors that the last two syncs overwrote, used to simulate lost
    /// writes. A commit syncs its blocks, and then its header.
    previous: [Vec<Change>; 2],
    /// Number of mutating operations until the crash, after which all of them fail.
    crashes_after: Option<u64>,
}

/// How a process ends.
#[derive(Clone, Copy, Debug)]
enum Crash {
    /// Power loss. Each unsynced sector either keeps its old content or has the content of any one
    /// of its unsynced writes.
    Power,
    /// The process is killed, and the machine keeps running.
    Kill,
    /// A sync failed and marked unwritten pages clean.
    FalseClean,
}

#[derive(Clone, Debug, Default)]
struct File(Arc<Mutex<FileState>>);

fn sector(bytes: &[u8], index: usize) -> Option<Box<Sector>> {
    let start = index * SECTOR_BYTES;
    let bytes: Sector = bytes.get(start..start + SECTOR_BYTES)?.try_into().expect("a sector");
    Some(Box::new(bytes))
}

fn apply(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Len(len) => bytes.resize(*len, 0),
        Change::Write(index, new) => {
            let start = index * SECTOR_BYTES;
            // Drop the write if it lies beyond the end of the file.
            if let Some(old) = bytes.get_mut(start..start + SECTOR_BYTES) {
                old.copy_from_slice(&**new);
            }
        }
    }
}

impl FileState {
    fn is_dead(&self) -> bool {
        self.crashes_after == Some(0)
    }

    fn count_change(&mut self) -> Result<(), DiskError> {
        self.crashes_after = self.crashes_after.map(|left| left.saturating_sub(1));
        if self.is_dead() { Err(failed()) } else { Ok(()) }
    }

    /// Persists a random prefix of each sector's writes, and all or some of the length changes.
    fn persist_some(&mut self, prng: &mut Prng, loses_lengths: bool) {
        let mut writes: BTreeMap<usize, u64> = BTreeMap::new();
        for change in &self.pending {
            if let Change::Write(index, _) = change {
                *writes.entry(*index).or_default() += 1;
            }
        }
        let rarity = prng.between(1, 8);
        let kept = |count: u64, prng: &mut Prng| match prng.below(rarity + 1) {
            0 => 0,
            1 => count,
            _ => prng.below(count + 1),
        };
        let mut left: BTreeMap<usize, u64> =
            writes.into_iter().map(|(index, count)| (index, kept(count, prng))).collect();
        let lengths = self.pending.iter().filter(|it| matches!(it, Change::Len(_))).count() as u64;
        let mut lengths_left = if loses_lengths { prng.below(lengths + 1) } else { lengths };
        for change in std::mem::take(&mut self.pending) {
            let left = match &change {
                Change::Len(_) => &mut lengths_left,
                Change::Write(index, _) => {
                    left.get_mut(index).expect("the write was counted above")
                }
            };
            if 0 < *left {
                *left -= 1;
                apply(&mut self.durable, &change);
            }
        }
    }

    fn end(&mut self, end: Crash, prng: &mut Prng) {
        match end {
            Crash::Power => {
                self.persist_some(prng, true);
                self.cache.clone_from(&self.durable);
            }
            Crash::Kill => {}
            Crash::FalseClean => self.persist_some(prng, false),
        }
    }
}

fn failed() -> DiskError {
    let kind = DiskErrorKind::Failed;
    let path = "table".into();
    let detail = "dead".into();
    DiskError { kind, operation: "change", path, detail }
}

impl File {
    fn lock(&self) -> MutexGuard<'_, FileState> {
        self.0.lock().unwrap()
    }
}

impl DiskFile for File {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let state = self.lock();
        let start = usize::try_from(offset).unwrap();
        if state.is_dead() {
            return Err(failed());
        }
        buffer.copy_from_slice(state.cache.get(start..start + buffer.len()).ok_or_else(failed)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut state = self.lock();
        let first = usize::try_from(offset).unwrap() / SECTOR_BYTES;
        for (index, bytes) in (first..).zip(bytes.as_chunks::<SECTOR_BYTES>().0) {
            state.count_change()?;
            let change = Change::Write(index, Box::new(*bytes));
            apply(&mut state.cache, &change);
            state.pending.push(change);
        }
        Ok(())
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.lock().cache.len() as u64)
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        let mut state = self.lock();
        state.count_change()?;
        let change = Change::Len(usize::try_from(size).unwrap());
        apply(&mut state.cache, &change);
        state.pending.push(change);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        let mut state = self.lock();
        state.count_change()?;
        let pending = std::mem::take(&mut state.pending);
        let before = state.durable.clone();
        for change in &pending {
            apply(&mut state.durable, change);
        }
        let written = pending.iter().filter_map(|change| match change {
            Change::Write(index, _) => Some((*index, sector(&before, *index)?)),
            Change::Len(_) => None,
        });
        let replaced: BTreeMap<_, _> = written.collect();
        state.previous.swap(0, 1);
        state.previous[1] = replaced.into_iter().map(|(at, old)| Change::Write(at, old)).collect();
        Ok(())
    }
}

const ROWS: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("rows");
const KEY_COUNT: u64 = 400;
/// The key of the row whose value identifies the commit that wrote it.
const COMMIT: u64 = KEY_COUNT;

type Rows = BTreeMap<u64, Vec<u8>>;

fn open(file: &File) -> Result<Database, String> {
    // Hold back the writes, as opening a data directory does.
    let hold = Hold::new(Box::new(file.clone())).map_err(|error| error.to_string())?;
    let blocks =
        Blocks::open(Box::new(hold.clone()), "table").map_err(|error| error.to_string())?;
    let mut builder = Database::builder();
    builder.set_cache_size(256 * 1024);
    let opened = builder.create_with_backend(Backend(Arc::new(blocks)));
    let database = opened.map_err(|error| error.to_string())?;
    hold.release(|file| file.sync()).map_err(|error| error.to_string())?;
    Ok(database)
}

fn rows(database: &Database) -> Result<Rows, redb::Error> {
    let table = database.begin_read()?.open_table(ROWS)?;
    let rows = table.iter()?.map(|row| row.map(|(key, value)| (key.value(), value.value().into())));
    Ok(rows.collect::<Result<_, _>>()?)
}

/// Changes a few rows, or many, or deletes nearly all.
fn change(rows: &mut Rows, number: u64, prng: &mut Prng) {
    match prng.below(8) {
        0 => rows.retain(|_, _| prng.chance(1, 10)),
        kind => {
            let (count, size_max) = if kind == 1 { (200, 3000) } else { (8, 9000) };
            for _ in 0..prng.between(1, count) {
                let size = usize::try_from(prng.between(1, size_max)).unwrap();
                rows.insert(prng.below(KEY_COUNT), vec![number.to_le_bytes()[0]; size]);
            }
        }
    }
    rows.insert(COMMIT, number.to_le_bytes().into());
}

fn commit(database: &Database, from: &Rows, to: &Rows, quick: bool) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_two_phase_commit(true);
    transaction.set_quick_repair(quick);
    {
        let mut table = transaction.open_table(ROWS)?;
        for key in from.keys().filter(|key| !to.contains_key(key)) {
            table.remove(key)?;
        }
        for (key, value) in to.iter().filter(|(key, value)| from.get(key) != Some(*value)) {
            table.insert(key, value.as_slice())?;
        }
    }
    Ok(transaction.commit()?)
}

/// Creates a table and returns the rows of its first commit.
fn created(file: &File) -> Rows {
    let rows = Rows::from([(COMMIT, vec![0])]);
    commit(&open(file).unwrap(), &Rows::new(), &rows, false).unwrap();
    file.sync().unwrap();
    rows
}

/// After any kind of crash at any point, the table holds exactly the rows of the last acknowledged
/// commit or of the one in progress.
#[test]
fn committed_rows_survive_any_crash() {
    let mut commit_count = 0;
    for seed in 0..40 {
        let mut prng = Prng::new(seed);
        let file = File::default();
        let mut acknowledged = created(&file);
        let mut in_progress = None;
        for restart in 0..8 {
            let crashes_after = [Some(prng.between(1, 60)), Some(prng.between(1, 4000)), None];
            file.lock().crashes_after = *prng.pick(&crashes_after).unwrap();
            let opened = open(&file);
            assert!(
                opened.is_ok() || file.lock().is_dead(),
                "seed {seed}, restart {restart}: {opened:?}"
            );
            if let Ok(database) = opened {
                let found = rows(&database);
                if let Ok(found) = found {
                    let is_known = found == acknowledged || Some(&found) == in_progress.as_ref();
                    assert!(is_known, "seed {seed}, restart {restart}: {:?}", found.get(&COMMIT));
                    acknowledged = found;
                    in_progress = None;
                } else {
                    assert!(file.lock().is_dead(), "seed {seed}, restart {restart}: {found:?}");
                }
                for _ in 0..prng.below(8) {
                    commit_count += 1;
                    let mut next = acknowledged.clone();
                    change(&mut next, commit_count, &mut prng);
                    if file.lock().is_dead() {
                        break;
                    }
                    let done = commit(&database, &acknowledged, &next, prng.chance(1, 2));
                    if done.is_err() {
                        assert!(file.lock().is_dead(), "seed {seed}, restart {restart}: {done:?}");
                        in_progress = Some(next);
                        break;
                    }
                    acknowledged = next;
                }
                if prng.chance(1, 2) {
                    file.lock().crashes_after = Some(0);
                }
            }
            let mut state = file.lock();
            state.crashes_after = None;
            state.end(
                *prng.pick(&[Crash::Power, Crash::Kill, Crash::FalseClean]).unwrap(),
                &mut prng,
            );
        }
    }
    assert!(commit_count > 500, "{commit_count}");
}

/// If the disk loses some writes of its last syncs, the table either holds the rows of some commit
/// or is unreadable. Nothing panics.
#[test]
fn lost_writes_never_expose_uncommitted_rows() {
    let mut outcomes = BTreeMap::new();
    for seed in 0..150 {
        let mut prng = Prng::new(seed);
        let file = File::default();
        let mut states = vec![created(&file)];
        let database = open(&file).unwrap();
        for number in 1..=prng.between(1, 6) {
            let last = states.last().unwrap();
            let mut next = last.clone();
            change(&mut next, number, &mut prng);
            commit(&database, last, &next, prng.chance(1, 2)).unwrap();
            states.push(next);
        }
        if prng.chance(1, 2) {
            file.lock().crashes_after = Some(0);
        }
        drop(database);
        let mut state = file.lock();
        state.crashes_after = None;
        state.end(Crash::Power, &mut prng);
        let previous = state.previous.concat();
        for _ in 0..prng.between(1, 8) {
            if let Some(lost) = prng.pick(&previous).cloned() {
                apply(&mut state.durable, &lost);
            }
        }
        state.cache = state.durable.clone();
        drop(state);
        let outcome = match open(&file).map(|database| rows(&database)) {
            Err(_) => "refused",
            Ok(Err(_)) => "not read",
            Ok(Ok(rows)) if Some(&rows) == states.last() => "the last",
            Ok(Ok(rows)) => {
                assert!(states.contains(&rows), "seed {seed}: {:?}", rows.get(&COMMIT));
                "an earlier one"
            }
        };
        *outcomes.entry(outcome).or_insert(0) += 1;
    }
    assert!(["refused", "the last"].iter().all(|it| outcomes.contains_key(it)), "{outcomes:?}");
}
