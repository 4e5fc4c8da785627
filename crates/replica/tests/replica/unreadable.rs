//! Tests of starts on a disk with a sector that stays unreadable.

use bytes::Bytes;
use kvraft_base::{
    Disk as _, Entry, EntryKind, HardState, Index, Members, Records as _, TableId, TableOp, Term,
    Write, WriteId,
};
use kvraft_replica::{Now, OpenOptions, Replica, ReplicaError};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Note, Options};

use crate::harness::{A, CLUSTER, formatted_disk, founders};

const SEGMENT: &str = "journal/0000000000000001.seg";

/// A disk with three durable batches, in the sectors 1 to 3 of its journal.
fn disk_of(members: Members) -> SimDisk {
    let disk = formatted_disk(A, members, 1);
    let mut opened = kvraft_store::open(&disk, &Options::default(), None).expect("it is new");
    for number in 1..=3 {
        let write = Write {
            id: WriteId(number),
            hard_state: HardState { term: Term(1), ..HardState::default() },
            truncate_from: None,
            entries: vec![Entry::new(Term(1), Index(number), EntryKind::Noop, Bytes::new())],
        };
        opened.journal.append(&write).and_then(|()| opened.journal.sync()).expect("it works");
    }
    disk
}

fn start(disk: &SimDisk) -> Result<Replica, ReplicaError> {
    disk.sever();
    kvraft_replica::open(&disk.reboot(), OpenOptions::new(A, CLUSTER), Now::default())
}

fn is_rebuilt(replica: &Replica) -> bool {
    replica.notes.iter().any(|note| matches!(note, Note::TableSetAside { .. }))
}

#[test]
fn bad_journal_sector_is_damage_but_never_a_torn_write() {
    // The header, an attested batch, the last batch, the place of a next one, and unused space.
    for (sector, last) in [(0, 3), (2, 1), (3, 2), (4, 3), (5, 3)] {
        let disk = disk_of(founders());
        assert!(disk.break_sector(SEGMENT, sector * 512));
        let status = start(&disk).unwrap().node.status();
        assert_eq!((status.last.index.0, status.log_incomplete), (last, sector > 0));
        assert_eq!(status.term > Term(1), sector >= 3, "sector {sector} may hide a vote");
    }
}

#[test]
fn sole_member_discards_nothing_that_may_become_readable() {
    for (path, offset) in [(SEGMENT, 1024), (SEGMENT, 1536)] {
        let disk = disk_of(Members::new([A]).unwrap());
        disk.break_sector(path, offset);
        start(&disk).unwrap_err();
        disk.mend_sectors();
        let replica = start(&disk).unwrap();
        assert!(replica.node.status().last.index >= Index(3) && !is_rebuilt(&replica));
    }
}

#[test]
fn single_read_error_at_a_start_discards_nothing() {
    for read_count in 1..30 {
        let disk = disk_of(founders());
        disk.sever();
        let disk = disk.reboot();
        disk.arm_read_failure(read_count);
        let options = OpenOptions::new(A, CLUSTER);
        let started = kvraft_replica::open(&disk, options, Now::default());
        let replica = started.or_else(|_| start(&disk)).unwrap();
        assert_eq!((&replica.notes[..], replica.node.status().last.index), (&[][..], Index(3)));
    }
}

/// A start does not read the sector, so it must learn of the error from the previous process.
#[test]
fn table_is_rebuilt_if_a_read_at_runtime_fails_again_at_the_start() {
    for is_permanent in [false, true] {
        let disk = disk_of(founders());
        let mut opened = kvraft_store::open(&disk, &Options::default(), None).unwrap();
        let key = Bytes::from("key");
        let value = Bytes::from(vec![0xab; 20_000]);
        let row = TableOp::Put { table: TableId::Index, key: key.clone(), value };
        opened.table.write_rows(&[row]).unwrap();
        drop(opened);
        let opened = kvraft_store::open(&disk, &Options::default(), None).unwrap();
        let offset = disk.contents("table").windows(512).position(|it| it == [0xab; 512]).unwrap();
        disk.break_sector("table", offset as u64);
        opened.table.reader().read(TableId::Index, &key).unwrap_err();
        assert!(disk.open("table.unreadable").is_ok());
        if is_permanent {
            assert!(is_rebuilt(&start(&disk).unwrap()));
        } else {
            disk.mend_sectors();
            disk.sever();
            let opened = kvraft_store::open(&disk.reboot(), &Options::default(), None).unwrap();
            assert!(opened.table.reader().read(TableId::Index, &key).unwrap().is_some());
        }
        assert!(!disk.paths().contains(&"table.unreadable".into()));
    }
}
