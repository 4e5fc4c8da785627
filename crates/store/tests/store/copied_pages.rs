//! Compares the estimate of a commit's copied pages with the growth of the disk.

use kvraft_base::{Prng, TableId, TableOp};
use kvraft_store::{Options, Table};

use crate::world::{formatted, key};

/// The roots and metadata, which the estimate omits.
const FIXED_BYTES: u64 = 64 << 10;

#[test]
fn estimate_covers_scattered_changes_and_counts_each_page_once() {
    let mut growth_bytes_max = 0;
    for seed in 0..kvraft_fuzzing::seed_count(96) {
        let mut prng = Prng::new(seed);
        let disk = formatted();
        disk.allow_sparse_files();
        let mut store = Table::open(&disk, &Options::default()).unwrap();
        if prng.chance(1, 2) {
            store.enable_segments().unwrap();
        }
        let table = prng.one_of(&[TableId::Records, TableId::Sessions]);
        let size_max = prng.one_of(&[16, 300, 3_000, 20_000]);
        let count = (2 << 20) / (size_max + 64);
        let put = |prng: &mut Prng, number| {
            let value = vec![7; usize::try_from(prng.below(size_max)).unwrap()].into();
            TableOp::Put { table, key: key(number), value }
        };
        let rows: Vec<_> = (0..count).map(|number| put(&mut prng, number)).collect();
        store.write_rows(&rows).unwrap();
        let mut views = Vec::new();
        for _ in 0..6 {
            // The views keep redb from reusing pages.
            views.push(store.reader().view().unwrap());
            let mut copied = store.copied_pages();
            let mut ops = Vec::new();
            let mut rows_bytes = 0;
            let stride = prng.one_of(&[2, 7, 100]);
            for number in (prng.below(count / 2)..count).step_by(stride) {
                copied.add(table, &key(number));
                if table == TableId::Sessions && prng.chance(1, 4) {
                    let op = put(&mut prng, number);
                    rows_bytes += 2 * op.size_bytes() as u64;
                    ops.push(op);
                } else {
                    ops.push(TableOp::Delete { table, key: key(number) });
                }
            }
            assert!(copied.size_bytes() <= store.copied_bytes_max(), "seed {seed}");
            let before_bytes = disk.size_bytes();
            store.write_rows(&ops).unwrap();
            let growth_bytes = disk.size_bytes().saturating_sub(before_bytes + rows_bytes);
            let estimate = copied.size_bytes() + FIXED_BYTES;
            assert!(growth_bytes <= estimate, "seed {seed}: {growth_bytes} > {estimate}");
            growth_bytes_max = growth_bytes_max.max(growth_bytes);
        }
    }
    assert!(growth_bytes_max > 10 * FIXED_BYTES);
}
