//! The costs of removing records and cleaning segments: space, files, reads and writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Checkpoint, Prng, TableId, TableOp};
use kvraft_simdisk::SimDisk;
use kvraft_store::{CleaningGoal, Options, Table};

use crate::world::{applied_row, formatted, key, position, rows};

const SPARSE: CleaningGoal = CleaningGoal::Sparse { dead_bytes_min: 0 };

/// A table, and the numbers of its records.
struct Fixture {
    disk: SimDisk,
    table: Table,
    live: Vec<u64>,
    value_bytes: u64,
}

fn value(number: u64, size_bytes: u64) -> Bytes {
    number.to_le_bytes().repeat(usize::try_from(size_bytes / 8).unwrap()).into()
}

impl Fixture {
    /// Fills `segment_count` segments with 100 records each.
    fn new(segment_count: u64, value_bytes: u64) -> Self {
        let disk = formatted();
        let record_segment_size_bytes = 100 * value_bytes;
        let options = Options { record_segment_size_bytes, ..Options::default() };
        let mut table = Table::open(&disk, &options).unwrap();
        table.enable_segments().unwrap();
        let live: Vec<u64> = (0..100 * segment_count).collect();
        let put = |number: &u64| TableOp::Put {
            table: TableId::Records,
            key: key(*number),
            value: value(*number, value_bytes),
        };
        let applied = position(1, 1);
        let ops = live.iter().map(put).chain([applied_row(applied)]).collect();
        table.commit(&Checkpoint { applied, ops }).unwrap();
        Self { disk, table, live, value_bytes }
    }

    fn remove(&mut self, mut is_removed: impl FnMut(u64) -> bool) {
        let mut keys = self.live.extract_if(.., |number| is_removed(*number)).map(key);
        self.table.remove(TableId::Records, &mut || keys.next(), usize::MAX).unwrap();
    }

    /// Cleans all sparse segments. Returns the bytes that this wrote to segments.
    fn clean(&mut self) -> u64 {
        let mut written_bytes = 0;
        while self.table.cleaning_bytes(SPARSE).is_some() {
            let before = self.files();
            self.table.clean(SPARSE, u64::MAX, 4 << 20).unwrap();
            for (path, size) in self.files() {
                written_bytes += size - before.get(&path).unwrap_or(&0);
            }
        }
        written_bytes
    }

    /// The size of each segment file.
    fn files(&self) -> BTreeMap<String, u64> {
        let paths = self.disk.paths().into_iter().filter(|path| path.ends_with(".rec"));
        paths.map(|path| (path.clone(), self.disk.peek_size(&path).unwrap())).collect()
    }

    fn files_bytes(&self) -> u64 {
        self.files().values().sum()
    }

    fn live_bytes(&self) -> u64 {
        self.live.len() as u64 * self.value_bytes
    }

    fn assert_intact(&self) {
        let row = |number: &u64| (key(*number).to_vec(), value(*number, self.value_bytes).to_vec());
        assert!(rows(&self.table.reader()).into_iter().eq(self.live.iter().map(row)));
    }
}

#[test]
fn mostly_live_segments_are_cleaned_only_while_a_third_of_a_large_table_is_dead() {
    for (segment_count, dead_percent, is_cleaned) in
        [(40, 45, true), (40, 30, false), (10, 45, false)]
    {
        let mut table = Fixture::new(segment_count, 64);
        table.remove(|number| number % 100 < dead_percent);
        assert_eq!(table.clean() > 0, is_cleaned, "{dead_percent} % of {segment_count} segments");
        if is_cleaned {
            let percent = 100 * table.files_bytes() / table.live_bytes();
            assert!((140..=150).contains(&percent), "{percent} %");
        }
        table.assert_intact();
    }
}

#[test]
fn gradual_removal_bounds_space_writes_and_files() {
    for seed in 0..2 {
        let mut prng = Prng::new(seed);
        let mut table = Fixture::new(60, 64);
        while table.live.len() > 500 {
            table.remove(|_| prng.chance(1, 30));
            let before_bytes = table.files_bytes();
            let written_bytes = table.clean();
            assert!(written_bytes <= 2 * (before_bytes - table.files_bytes()), "seed {seed}");
            let dead_bytes = table.files_bytes() - table.live_bytes();
            assert!(dead_bytes <= (table.live_bytes() / 2).max(8 * 100 * 64), "seed {seed}");
            let file_count = table.files().len();
            assert!(file_count <= table.live.len() / 25, "seed {seed}: {file_count} files");
        }
        table.assert_intact();
    }
}

#[test]
fn removal_reads_no_value_and_cleaning_joins_its_reads() {
    let mut table = Fixture::new(6, 8192);
    let before = table.disk.stats();
    table.remove(|number| number % 3 > 0);
    let removed = table.disk.stats();
    assert!(removed.read_bytes - before.read_bytes < 10 * 8192);
    assert_eq!(table.clean(), table.live_bytes());
    let read_count = table.disk.stats().read_count - removed.read_count;
    assert!(read_count < 50, "{read_count} reads for 200 records");
    table.assert_intact();
}

#[test]
fn bad_sector_in_a_dead_record_does_not_prevent_cleaning() {
    let mut table = Fixture::new(1, 8192);
    table.remove(|number| number % 3 > 0);
    let (path, _) = table.files().pop_first().unwrap();
    assert!(table.disk.break_sector(&path, 8192));
    table.clean();
    assert!(!table.files().contains_key(&path));
    table.assert_intact();
}
