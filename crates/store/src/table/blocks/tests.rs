use std::{
    fmt,
    sync::{Arc, OnceLock, Weak, mpsc},
};

use kvraft_base::{ClusterId, Disk, DiskError, DiskFile, MemberId, Members};
use kvraft_simdisk::SimDisk;
use redb::StorageBackend;

use super::{
    BLOCK_SIZE, Backend, Blocks, GROUP_BLOCKS, HEADER_FORMAT, SECTOR_BYTES, header_sum,
    logical_len, physical_len,
};
use crate::{directory::identity::Identity, options::Options, table::pages::SLOT_OFFSETS};

/// A simulated file that reports each modification before it is made.
struct Observed<F>(Box<dyn DiskFile>, F);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Write(u64),
    SetLen,
    Sync,
}

impl<F> fmt::Debug for Observed<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<F: Fn(Change) + Send + Sync> DiskFile for Observed<F> {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.1(Change::Write(offset));
        self.0.write_at(offset, bytes)
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.0.size()
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.1(Change::SetLen);
        self.0.set_len(size)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.1(Change::Sync);
        self.0.sync()
    }
}

fn open(file: Box<dyn DiskFile>) -> Result<Backend, String> {
    let blocks = Blocks::open(file, "table").map_err(|damage| damage.to_string())?;
    Ok(Backend(Arc::new(blocks)))
}

fn opened(bytes: &[u8]) -> Result<Backend, String> {
    open(SimDisk::default().set_contents("table", bytes))
}

fn reopened(disk: &SimDisk) -> Result<Backend, String> {
    open(disk.open("table").unwrap())
}

/// Commits as redb does: a block, a sync, the header, a sync.
fn commit(table: &Backend, block: u8) {
    table.write(u64::from(block) * BLOCK_SIZE, &[block; 4096]).unwrap();
    table.sync_data().unwrap();
    table.write(0, &[block; 320]).unwrap();
    table.sync_data().unwrap();
}

/// Reads must not wait for a write or sync: they run on the thread that sends heartbeats, and a
/// sync may take seconds.
#[test]
fn reads_do_not_wait_for_the_disk() {
    let attached = Arc::new(OnceLock::<Weak<Blocks>>::new());
    let observed = Arc::clone(&attached);
    let read_meanwhile = move |_: Change| {
        if let Some(blocks) = observed.get().and_then(Weak::upgrade) {
            assert!(blocks.state.try_lock().is_ok(), "a reader would wait for the disk");
            assert_eq!(read(&Backend(blocks), 1), Ok(1));
        }
    };
    let file = SimDisk::default().create("table").unwrap();
    let table = open(Box::new(Observed(file, read_meanwhile))).unwrap();
    table.set_len(8 * BLOCK_SIZE).unwrap();
    commit(&table, 1);
    attached.set(Arc::downgrade(&table.0)).unwrap();
    commit(&table, 2);
    table.set_len(16 * BLOCK_SIZE).unwrap();
    commit(&table, 9);
    table.set_len(4 * BLOCK_SIZE).unwrap();
}

#[test]
fn truncated_blocks_read_as_zeroes_after_regrowth() {
    let backend = opened(&[]).unwrap();
    let mut block = [7; 4096];
    backend.set_len(8 * BLOCK_SIZE).unwrap();
    backend.write(2 * BLOCK_SIZE, &[5; 4096]).unwrap();
    backend.write(6 * BLOCK_SIZE, &[6; 4096]).unwrap();
    backend.set_len(4 * BLOCK_SIZE).unwrap();
    backend.set_len(8 * BLOCK_SIZE).unwrap();
    backend.read(6 * BLOCK_SIZE, &mut block).unwrap();
    assert_eq!(block, [0; 4096]);
    backend.read(2 * BLOCK_SIZE, &mut block).unwrap();
    assert_eq!(block, [5; 4096]);
    assert!(backend.read(8 * BLOCK_SIZE, &mut block).is_err(), "read beyond the end");
    assert!(backend.read(2 * BLOCK_SIZE, &mut block).is_err(), "after a failure");
}

/// An externally truncated file is rejected, but an intentionally shrunk one is accepted.
#[test]
fn external_truncation_is_detected() {
    let disk = SimDisk::default();
    let file = disk.create("table").unwrap();
    let table = reopened(&disk).unwrap();
    table.set_len(8 * BLOCK_SIZE).unwrap();
    table.write(0, &[1; 320]).unwrap();
    assert!(reopened(&disk).is_ok());
    table.sync_data().unwrap();
    table.write(0, &[2; 320]).unwrap();
    let whole = file.size().unwrap();
    file.set_len(whole - 1).unwrap();
    let text = reopened(&disk).unwrap_err();
    assert!(text.contains("shorter than the 32768 bytes it had"), "{text}");
    file.set_len(whole).unwrap();
    table.set_len(4 * BLOCK_SIZE).unwrap();
    assert_eq!(reopened(&disk).unwrap().len().unwrap(), 4 * BLOCK_SIZE);
}

/// The file's contents after each of three redb-style commits, each of which writes its own block.
fn three_commits() -> [Vec<u8>; 3] {
    let disk = SimDisk::default();
    let table = open(disk.create("table").unwrap()).unwrap();
    table.set_len(8 * BLOCK_SIZE).unwrap();
    [1, 2, 3].map(|block| {
        commit(&table, block);
        disk.contents("table")
    })
}

fn read(table: &Backend, block: u64) -> Result<u8, String> {
    let mut bytes = [0; 4096];
    let read = table.read(block * BLOCK_SIZE, &mut bytes);
    read.map(|()| bytes[0]).map_err(|error| error.to_string())
}

/// If the writes of a block and its checksum are both lost, the two still match. The header's
/// digest of all checksums detects the loss.
#[test]
fn lost_write_of_block_and_checksum_is_detected() {
    let [_, second, third] = three_commits();
    assert_eq!(read(&opened(&third).unwrap(), 3), Ok(3));
    // Lose everything that the third commit wrote, except the header.
    let lost = [&third[..SECTOR_BYTES], &second[SECTOR_BYTES..]].concat();
    let text = opened(&lost).unwrap_err();
    assert!(text.contains("a write was lost"), "{text}");
}

/// If the newest header is lost, the previous commit is fully readable. An even older header, whose
/// checksums have been overwritten, is rejected.
#[test]
fn lost_header_yields_previous_commit_or_error() {
    let [first, second, third] = three_commits();
    let before = [&second[..SECTOR_BYTES], &third[SECTOR_BYTES..]].concat();
    let table = opened(&before).unwrap();
    assert_eq!((read(&table, 1), read(&table, 2)), (Ok(1), Ok(2)));
    assert!(read(&table, 3).is_err(), "block 3 is not part of that commit");
    let stale = [&first[..SECTOR_BYTES], &third[SECTOR_BYTES..]].concat();
    let text = opened(&stale).unwrap_err();
    assert!(text.contains("a write was lost"), "{text}");
}

/// A header read on open may exist only in the page cache. It must be synced before the checksums
/// that the previous header refers to are overwritten.
#[test]
fn existing_header_is_synced_before_checksums_change() {
    let [_, _, third] = three_commits();
    let (sender, changes) = mpsc::channel();
    let file = SimDisk::default().set_contents("table", &third);
    let log = move |change: Change| _ = sender.send(change);
    let table = open(Box::new(Observed(file, log))).unwrap();
    table.write(5 * BLOCK_SIZE, &[5; 4096]).unwrap();
    table.sync_data().unwrap();
    let changes: Vec<Change> = changes.try_iter().filter(|it| *it != Change::SetLen).collect();
    let [_, Change::Write(0), Change::Sync, Change::Write(sums), Change::Sync] = changes[..] else {
        panic!("expected the block, the header, then the checksums: {changes:?}")
    };
    assert!((BLOCK_SIZE..3 * BLOCK_SIZE).contains(&sums), "two pages of checksums");
}

#[test]
fn other_format_version_is_rejected() {
    let [_, _, mut table] = three_commits();
    table[HEADER_FORMAT][0] = 1;
    let sector: &mut [u8; SECTOR_BYTES] = (&mut table[..SECTOR_BYTES]).try_into().unwrap();
    let sum = header_sum(sector).to_le_bytes();
    sector[SECTOR_BYTES - 4..].copy_from_slice(&sum);
    let text = opened(&table).unwrap_err();
    assert!(text.contains("table: has format version 1, but this build supports 2"), "{text}");
}

/// A formatted directory whose table claims version 4 of redb's format in one commit slot.
fn with_unknown_page_format(slot_offset: usize, is_header_intact: bool) -> SimDisk {
    let disk = SimDisk::default();
    let member = MemberId(1);
    let members = Members::new([member]).unwrap();
    let identity = Identity { cluster: ClusterId(1), member, members, directory: 1 };
    crate::offline::format::format(&disk, &identity).unwrap();
    let mut table = disk.contents("table");
    let sector: &mut [u8; SECTOR_BYTES] = (&mut table[..SECTOR_BYTES]).try_into().unwrap();
    assert_eq!(std::mem::replace(&mut sector[slot_offset], 4), 3, "redb writes version 3");
    if is_header_intact {
        let sum = header_sum(sector).to_le_bytes();
        sector[SECTOR_BYTES - 4..].copy_from_slice(&sum);
    }
    disk.open("table").unwrap().write_at(0, sector).unwrap();
    disk
}

#[test]
fn unknown_page_format_is_rejected_and_is_not_damage() {
    for offset in SLOT_OFFSETS {
        let disk = with_unknown_page_format(offset, true);
        let before = disk.contents("table");
        // A second start would find a damage marker, if the first one had left any.
        let open = || crate::recovery::open::open(&disk, &Options::default(), None).unwrap_err();
        for error in [open(), open(), crate::offline::salvage::salvage(&disk).unwrap_err()] {
            let expected = "table (redb's pages): has format version 4, but this build supports 3";
            assert!(error.to_string().starts_with(expected), "{error}");
            assert_eq!(error.table_damage(), None);
        }
        assert!(disk.contents("table") == before);
    }
}

#[test]
fn corrupt_page_format_version_is_damage_and_can_be_salvaged() {
    for offset in SLOT_OFFSETS {
        let disk = with_unknown_page_format(offset, false);
        let inspection = crate::inspect(&disk, &Options::default(), None).unwrap();
        let error = inspection.read().unwrap_err();
        assert!(error.table_damage().is_some(), "{error}");
        let table = crate::offline::salvage::salvage(&disk).unwrap().table;
        table.for_each_loss(&mut |loss| panic!("{loss:?}"));
    }
}

/// The minimum length in the header excludes unsynced growth of the file, because a crash may lose
/// all or part of that growth but keep the header.
#[test]
fn header_does_not_require_unsynced_growth() {
    let disk = SimDisk::default();
    let file = disk.create("table").unwrap();
    let table = reopened(&disk).unwrap();
    table.set_len(4 * BLOCK_SIZE).unwrap();
    table.sync_data().unwrap();
    let before = file.size().unwrap();
    table.set_len(8 * BLOCK_SIZE).unwrap();
    table.write(0, &[1; 320]).unwrap();
    for kept_bytes in [BLOCK_SIZE + 512, BLOCK_SIZE, 512, 0] {
        file.set_len(before + kept_bytes).unwrap();
        assert_eq!(reopened(&disk).err(), None, "{kept_bytes} bytes were kept");
    }
}

/// The logical length is derived from the file size, including at group boundaries. An interrupted
/// extension is rounded down.
#[test]
fn lengths_round_trip() {
    for blocks in [0, 1, 2, 3, GROUP_BLOCKS, GROUP_BLOCKS + 1, GROUP_BLOCKS + 2, 5000] {
        let len = blocks * BLOCK_SIZE;
        assert_eq!(logical_len(physical_len(len)), len, "{blocks} blocks");
    }
    assert_eq!(logical_len(BLOCK_SIZE - 1), 0);
    assert_eq!(logical_len(2 * BLOCK_SIZE + 1), BLOCK_SIZE);
    assert_eq!(logical_len(physical_len(9 * BLOCK_SIZE) + 100), 9 * BLOCK_SIZE);
}
