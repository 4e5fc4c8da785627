//! Tests recovery after a failed sync has marked unwritten pages clean. The next process reads
//! those pages from the page cache, although they are not on disk.
//!
//! That process reports the recovered data as durable, so recovery must put it on disk, whatever
//! the page cache claims.

use std::collections::BTreeSet;

use kvraft_base::{Index, Write};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Opened, Options};

use crate::{
    disk::{DiskExt, Loss},
    world::{self, checkpoint, entry, formatted, hard_state},
};

fn open(disk: &SimDisk) -> Opened {
    kvraft_store::open(disk, &Options::default(), None).expect("the directory can be opened")
}

/// A write with one entry and a vote, in a new term.
fn write(index: u64) -> Write {
    world::write(hard_state(index, 2, index - 1), None, vec![entry(index, index, 1)])
}

/// The vote and entries recovered after a failed sync are durable. Covers one or several unsynced
/// batches, with and without synced batches before them.
#[test]
fn recovered_journal_is_durable() {
    for (synced, unsynced) in [(0, 1), (0, 3), (3, 1), (3, 3)] {
        let disk = formatted();
        let mut journal = open(&disk).journal;
        for index in 1..=synced {
            journal.append(&write(index)).expect("no fault is injected");
            journal.sync().expect("no fault is injected");
        }
        for index in synced + 1..=synced + unsynced {
            journal.append(&write(index)).expect("no fault is injected");
        }
        disk.arm_sync_failure(1, true);
        journal.sync().expect_err("the sync fails");
        drop(journal);
        let disk = disk.after_restart();
        let found = open(&disk).recovered;
        assert_eq!(
            found.last.index,
            Index(synced + unsynced),
            "the page cache still has the batches"
        );
        let disk = disk.after_crash(Loss::Nothing);
        let after = open(&disk).recovered;
        assert_eq!((after.last, after.hard_state), (found.last, found.hard_state));
    }
}

/// A recovered checkpoint is durable, whichever of its syncs failed.
#[test]
fn recovered_checkpoint_is_durable() {
    let mut found_positions = BTreeSet::new();
    for sync_count in 1..=2 {
        let disk = formatted();
        let mut opened = open(&disk);
        opened.journal.append(&write(1)).expect("no fault is injected");
        opened.journal.sync().expect("no fault is injected");
        disk.arm_sync_failure(sync_count, true);
        opened.table.commit(&checkpoint(&write(1).entries)).expect_err("a sync fails");
        drop(opened);
        let disk = disk.after_restart();
        let found = open(&disk).recovered.applied;
        let disk = disk.after_crash(Loss::Nothing);
        assert_eq!(open(&disk).recovered.applied, found, "sync {sync_count}");
        found_positions.insert(found);
    }
    // The two cases recover different positions. The header, which makes the checkpoint visible, is
    // written between the two syncs, so it exists only if the second sync is the one that fails.
    assert_eq!(found_positions.len(), 2);
}
