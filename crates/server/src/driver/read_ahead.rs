//! Reads the records of one turn on several threads, while they come from the disk.
//!
//! The threads end with each turn. Starting one costs less than one wait for the disk, and none is
//! left to hold a table that is closed or replaced.

use std::thread;

use bytes::Bytes;
use kvraft_base::{Records as _, TableId};
use kvraft_replica::ReadAhead;
use kvraft_store::TableReader;

use crate::{blocking::off_the_runtime, disk::page_cache};

/// Reads that wait for the disk at the same time, at most.
const THREAD_COUNT_MAX: usize = 16;

/// Fewer records are not worth a thread.
const RECORDS_PER_THREAD_MIN: usize = 4;

#[derive(Debug)]
pub(super) struct ParallelReads;

impl ReadAhead for ParallelReads {
    fn is_wanted(&mut self) -> bool {
        page_cache::take_miss()
    }

    fn fetch(&mut self, table: &TableReader, mut keys: Vec<Bytes>) {
        // Neighbours share a page, so they go to the same thread.
        keys.sort_unstable();
        keys.dedup();
        let share_count = keys.len().div_ceil(THREAD_COUNT_MAX).max(RECORDS_PER_THREAD_MIN);
        let mut shares = keys.chunks(share_count);
        let Some(own) = shares.next().filter(|_| 0 < shares.len()) else { return };
        off_the_runtime(|| {
            thread::scope(|scope| {
                for share in shares {
                    let builder = thread::Builder::new().name("kvraft-read".into());
                    // If no thread can be had, the machine reads that share itself.
                    drop(builder.spawn_scoped(scope, || read(table, share)));
                }
                // This thread's misses decide whether the next turn reads ahead, too.
                read(table, own);
            });
        });
    }
}

fn read(table: &TableReader, keys: &[Bytes]) {
    let Ok(view) = table.view() else { return };
    drop(keys.iter().try_for_each(|key| view.read(TableId::Records, key).map(drop)));
}

#[cfg(test)]
mod tests {
    use kvraft_base::{
        Checkpoint, ClusterId, Disk as _, Index, META_APPLIED, MemberId, Members, Position,
        TableOp, Term, Writer,
    };
    use kvraft_store::{Identity, Options, Table, format, open};

    use super::*;
    use crate::disk::RealDisk;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// Makes a table of 1,000 records, a few in each page.
    fn fill(disk: &RealDisk) {
        let members = Members::new([MemberId(1)]).unwrap();
        let identity =
            Identity { cluster: ClusterId(1), member: MemberId(1), members, directory: 1 };
        format(disk, &identity).unwrap();
        let (applied, mut position) = (Position::new(Term(1), Index(1)), Writer::new());
        applied.encode(&mut position);
        let put = |table, key, value| TableOp::Put { table, key, value };
        let record = |number| put(TableId::Records, key(number), vec![7; 1_000].into());
        let mut ops: Vec<_> = (0..1_000).map(record).collect();
        ops.push(put(TableId::Meta, META_APPLIED.into(), position.finish()));
        let mut table = open(disk, &Options::default(), None).unwrap().table;
        table.commit(&Checkpoint { applied, ops }).unwrap();
    }

    #[test]
    fn fetched_records_no_longer_need_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(directory.path()).unwrap();
        fill(&disk);
        let reader = Table::open(&disk, &Options::default()).unwrap().reader();
        let keys: Vec<_> = (0..500).step_by(5).map(key).collect();
        ParallelReads.fetch(&reader, keys.clone());
        disk.open("table").unwrap().set_len(0).unwrap();
        for key in keys {
            assert_eq!(reader.read(TableId::Records, &key).unwrap().unwrap(), [7; 1_000][..]);
        }
        assert!(reader.read(TableId::Records, &key(750)).is_err(), "it was not fetched");
    }
}
