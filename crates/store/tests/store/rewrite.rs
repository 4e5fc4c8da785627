//! Rewriting a table while it is in use, including power loss during the rewrite.

use bytes::Bytes;
use kvraft_base::{Checkpoint, Entry, Position, TableId, TableOp};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Opened, Rewrite, Table, open};

use crate::{
    disk::{DiskExt, Loss, losses},
    world::{
        Failed, OPTIONS, Rows, append_synced, applied_row, checkpoint, entry, formatted,
        hard_state, key, opened, rows,
    },
};

/// Small enough that copying the rows takes several calls of `copy_slice`.
const SLICE_BYTES: usize = 1000;

/// Builds a directory with `count` log entries, the first half of which is checkpointed.
fn filled(count: u64, size: usize) -> SimDisk {
    let disk = formatted();
    let mut at = opened(&disk);
    let entries: Vec<Entry> = (1..=count).map(|index| entry(1, index, size)).collect();
    append_synced(&mut at, hard_state(1, 1, count), None, entries.clone());
    at.table.commit(&checkpoint(&entries[..entries.len() / 2])).unwrap();
    drop(at);
    disk.after_crash(Loss::Nothing)
}

/// A checkpoint that adds rows, updates the first one, and removes every tenth.
fn change(at: &Opened, upto: u64) -> Checkpoint {
    let first = at.table.applied().index.0 + 1;
    let entries: Vec<Entry> = (first..=upto).map(|index| entry(1, index, 100)).collect();
    let mut checkpoint = checkpoint(&entries);
    let table = TableId::Records;
    let value = Bytes::from(format!("changed at {upto}"));
    checkpoint.ops.push(TableOp::Put { table, key: key(1), value });
    let removed = (upto % 10..upto).step_by(10).filter(|index| *index > 1);
    checkpoint.ops.extend(removed.map(|index| TableOp::Delete { table, key: key(index) }));
    checkpoint.ops.push(applied_row(checkpoint.applied));
    checkpoint
}

/// The valid table states after a crash: the last acknowledged one, and one in progress.
type States = Vec<(Position, Rows)>;

fn commit(at: &mut Opened, upto: u64, states: &mut States) -> Result<(), Failed> {
    let checkpoint = change(at, upto);
    let mut next = states.last().unwrap().1.clone();
    for op in &checkpoint.ops {
        let (TableOp::Put { table, key, .. } | TableOp::Delete { table, key }) = op;
        if *table == TableId::Records {
            next.retain(|(other, _)| other != key);
        }
        if let TableOp::Put { table: TableId::Records, key, value } = op {
            next.push((key.to_vec(), value.to_vec()));
        }
    }
    next.sort();
    states.push((checkpoint.applied, next));
    at.table.commit(&checkpoint)?;
    states.remove(0);
    Ok(())
}

/// Rewrites the table during three checkpoints, and commits one more afterwards.
fn run(disk: &SimDisk, states: &mut States) -> Result<(), Failed> {
    let mut at = open(disk, &OPTIONS, None)?;
    let mut rewrite = Rewrite::begin(disk)?;
    for upto in [42, 47, 51] {
        assert!(!rewrite.copy_slice(&at.table, SLICE_BYTES)?, "the copy finished too early");
        commit(&mut at, upto, states)?;
        rewrite.follow(at.table.take_changes())?;
    }
    while !rewrite.copy_slice(&at.table, SLICE_BYTES)? {}
    at.table = rewrite.install(disk, &OPTIONS)?;
    commit(&mut at, 55, states)?;
    Ok(())
}

/// After a crash at any operation, every acknowledged checkpoint is intact in the old or the new
/// file, and no temporary copy remains.
#[test]
fn rewrite_survives_power_loss_at_any_operation() {
    let filled = filled(80, 100);
    let before = opened(&filled.copy()).table;
    let before = (before.applied(), rows(&before.reader()));
    for at in 0.. {
        let disk = filled.copy();
        disk.lose_power_after(at);
        let mut states = vec![before.clone()];
        let result = run(&disk, &mut states);
        assert!(result.is_ok() || disk.has_lost_power(), "failed without a disk fault: {result:?}");
        for loss in losses(at, 2) {
            let disk = disk.after_crash(loss);
            let mut opened = opened(&disk);
            let found = (opened.table.applied(), rows(&opened.table.reader()));
            assert!(states.contains(&found), "operation {at}, {loss:?}: {}", found.0);
            assert!(!disk.paths().contains(&"table.new".into()), "operation {at}, {loss:?}");
            commit(&mut opened, 60, &mut vec![found]).unwrap();
        }
        if !disk.has_lost_power() {
            return assert!(at > 200, "the workload has shrunk to {at} operations");
        }
    }
}

/// The file shrinks to the size of its rows, and existing readers can still read the old file.
#[test]
fn rewrite_reclaims_the_space_of_deleted_rows() {
    let disk = filled(200, 20_000);
    let mut at = opened(&disk);
    let before = at.table.space();
    let remove = |index| TableOp::Delete { table: TableId::Records, key: key(index) };
    let applied = entry(1, 150, 0).position();
    let ops = (1..=90).map(remove).chain([applied_row(applied)]).collect();
    at.table.commit(&Checkpoint { applied, ops }).unwrap();
    let kept = at.table.space();
    assert!(before.size_bytes / 2 < kept.size_bytes, "redb does not shrink the file: {kept:?}");
    assert!(kept.in_use_bytes * 8 < before.in_use_bytes, "{before:?}, then {kept:?}");

    let reader = at.table.reader();
    let view = reader.view().unwrap();
    let mut rewrite = Rewrite::begin(&disk).unwrap();
    while !rewrite.copy_slice(&at.table, 50_000).unwrap() {}
    at.table = rewrite.install(&disk, &OPTIONS).unwrap();
    let after = at.table.space();
    assert!(after.size_bytes * 4 < kept.size_bytes, "{kept:?}, then {after:?}");
    assert_eq!(after.in_use_bytes, kept.in_use_bytes);
    assert_eq!((rows(&view), rows(&reader)), (rows(&at.table.reader()), rows(&view)));
    drop((view, reader));
    drop(at.table);
    let again = Table::open(&disk.after_crash(Loss::All), &OPTIONS).unwrap();
    assert_eq!(again.space().in_use_bytes, kept.in_use_bytes, "the estimate is persisted");
}

/// The space estimate is accurate enough for every row size. A freshly written table never triggers
/// another rewrite, and deleting half of the rows roughly halves the estimate.
#[test]
fn space_estimate_is_close_to_actual_use() {
    for size in [10, 100, 700, 1400, 2100, 4000, 5000, 20_000, 70_000] {
        let count = 4_000_000 / (size as u64 + 30);
        let disk = formatted();
        let mut table = Table::open(&disk, &OPTIONS).unwrap();
        let entries: Vec<Entry> = (1..=count).map(|index| entry(1, index, size)).collect();
        table.commit(&checkpoint(&entries)).unwrap();
        let mut rewrite = Rewrite::begin(&disk).unwrap();
        while !rewrite.copy_slice(&table, 500_000).unwrap() {}
        let mut table = rewrite.install(&disk, &OPTIONS).unwrap();
        let taken = table.space().size_bytes;
        let in_use = table.space().in_use_bytes;
        assert!(taken * 3 < in_use * 4, "rows of {size}: {in_use} of {taken}");

        let applied = entry(1, count + 1, 0).position();
        let remove = |index| TableOp::Delete { table: TableId::Records, key: key(index) };
        let ops = (1..=count).step_by(2).map(remove).chain([applied_row(applied)]).collect();
        table.commit(&Checkpoint { applied, ops }).unwrap();
        let in_use = table.space().in_use_bytes;
        assert!(in_use * 5 < taken * 3, "half of the rows of {size}: {in_use} of {taken}");
    }
}

#[test]
fn small_checkpoints_fill_their_pages() {
    let disk = formatted();
    let mut table = Table::open(&disk, &OPTIONS).unwrap();
    let empty = table.space().size_bytes;
    for index in 1..=1000 {
        table.commit(&checkpoint(&[entry(1, index, 600)])).unwrap();
    }
    let space = table.space();
    assert!((space.size_bytes - empty) * 3 < space.in_use_bytes * 4, "{empty}, then {space:?}");
}

/// A large run of new rows takes the append path, and the ops after it take the normal path.
#[test]
fn large_checkpoint_is_atomic() {
    let filled = filled(2000, 100);
    let before = opened(&filled.copy()).table;
    let before = (before.applied(), rows(&before.reader()));
    for last in 0.. {
        let disk = filled.copy();
        let mut at = opened(&disk);
        disk.lose_power_after(last);
        let mut states = vec![before.clone()];
        let result = commit(&mut at, 2000, &mut states);
        let table = opened(&disk.after_crash(Loss::Torn(last))).table;
        assert!(states.contains(&(table.applied(), rows(&table.reader()))), "operation {last}");
        if result.is_ok() {
            return assert!(last > 5, "the checkpoint has only {last} operations");
        }
    }
}
