//! Verification of the file `table`, and salvage, with a flipped bit in each sector in turn.

use kvraft_base::{Disk, Entry, Index};
use kvraft_simdisk::SimDisk;
use kvraft_store::{BlockFindings, BlockScan, Loss, Table, salvage};

use crate::{
    disk::DiskExt,
    world::{
        OPTIONS, Rows, append_synced, checkpoint, entry, formatted, hard_state, opened, release,
        rows,
    },
};

/// A directory whose table has several levels, and whose log no longer starts at the beginning.
fn filled(has_segments: bool) -> (SimDisk, Rows) {
    let disk = formatted();
    let mut at = opened(&disk);
    if has_segments {
        at.table.enable_segments().unwrap();
    }
    for first in [1, 51, 101] {
        let entries: Vec<Entry> = (first..first + 50).map(|index| entry(1, index, 100)).collect();
        append_synced(&mut at, hard_state(1, 1, first), None, entries.clone());
        at.table.commit(&checkpoint(&entries)).unwrap();
    }
    assert!(release(&mut at.journal, Index(100)).unwrap().index > Index::ZERO);
    (disk.after_restart(), rows(&at.table.reader()))
}

/// The offset of one non-zero byte in each block of the file that has any.
fn offsets(disk: &SimDisk) -> Vec<u64> {
    let bytes = disk.contents("table");
    let offset = |(number, block): (usize, &[u8])| {
        let used: Vec<_> = (0..block.len()).filter(|at| block[*at] != 0).collect();
        Some((number * 4096 + used.get(used.len() / 3)?) as u64)
    };
    bytes.chunks(4096).enumerate().filter_map(offset).collect()
}

fn verify(table: &mut Table) -> BlockFindings {
    let mut scan = BlockScan::default();
    while table.verify_blocks(&mut scan, 16 << 10).is_some() {}
    table.resolve_blocks(&mut scan, OPTIONS.cache_size_bytes).unwrap()
}

/// If verification reports no unrepaired damage after a bit flip, the next start reads all rows
/// correctly.
#[test]
fn verification_finds_all_damage_that_matters() {
    let (disk, expected) = filled(true);
    let mut counts = [0; 3];
    for offset in offsets(&disk) {
        let disk = disk.copy();
        let mut at = opened(&disk);
        disk.damage("table", offset, 4);
        let findings = verify(&mut at.table);
        if !findings.damaged.is_empty() {
            counts[0] += 1;
            continue;
        }
        counts[1 + findings.repaired.len().min(1)] += 1;
        assert!(verify(&mut at.table).repaired.is_empty(), "{offset}");
        assert_eq!(rows(&opened(&disk.after_restart()).table.reader()), expected, "{offset}");
    }
    assert!(counts.iter().all(|count| *count > 0), "in use, free, repaired: {counts:?}");
}

/// Salvage returns no wrong row, and reports a loss whenever it omits one.
#[test]
fn salvage_saves_the_intact_rows() {
    [false, true].into_iter().for_each(check_salvage);
}

fn check_salvage(has_segments: bool) {
    let (disk, expected) = filled(has_segments);
    let mut saved_count = 0;
    let offsets = offsets(&disk);
    for offset in &offsets {
        let disk = disk.copy();
        disk.damage("table", *offset, 4);
        let table = salvage(&disk).unwrap().table;
        let saved = rows(&table);
        let mut loss_count = 0;
        table.for_each_loss(&mut |_| loss_count += 1);
        assert!(saved.iter().all(|row| expected.contains(row)), "{offset}");
        assert!(saved == expected || loss_count > 0, "{offset}");
        saved_count += saved.len();
    }
    assert!(saved_count * 10 >= offsets.len() * expected.len() * 8, "{saved_count}");
}

#[test]
fn salvage_names_a_damaged_record() {
    let (disk, mut expected) = filled(true);
    let path = format!("records/{}", disk.list("records").unwrap()[0]);
    disk.damage(&path, 50, 1);
    let table = salvage(&disk).unwrap().table;
    let mut losses = Vec::new();
    table.for_each_loss(&mut |loss| losses.push(loss));
    let (lost, _) = expected.remove(0);
    assert!(matches!(&losses[..], [Loss::Row { key, .. }] if *key == lost), "{losses:?}");
    assert_eq!(rows(&table), expected);
}
