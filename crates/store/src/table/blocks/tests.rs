use std::sync::{Arc, Mutex, OnceLock, Weak};

use kvraft_base::{DiskError, DiskFile};
use redb::StorageBackend;

use super::{
    BLOCK_SIZE, Backend, Blocks, GROUP_BLOCKS, HEADER_FORMAT, SECTOR_BYTES, header_sum,
    logical_len, physical_len,
};

/// An in-memory file with a log of its writes and syncs. If a table is attached, its block 1 is
/// read during each modification.
#[derive(Debug, Default)]
struct Memory(Mutex<Vec<u8>>, Mutex<Vec<Change>>, OnceLock<Weak<Blocks>>);

impl Memory {
    fn read_meanwhile(&self) {
        if let Some(blocks) = self.2.get() {
            let blocks = blocks.upgrade().unwrap();
            assert!(blocks.state.try_lock().is_ok(), "a reader would wait for the disk");
            assert_eq!(read(&Backend(blocks), 1), Ok(1));
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Write(u64),
    Sync,
}

impl DiskFile for Memory {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let start = usize::try_from(offset).unwrap();
        buffer.copy_from_slice(&self.0.lock().unwrap()[start..start + buffer.len()]);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.read_meanwhile();
        let start = usize::try_from(offset).unwrap();
        self.0.lock().unwrap()[start..start + bytes.len()].copy_from_slice(bytes);
        self.1.lock().unwrap().push(Change::Write(offset));
        Ok(())
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.0.lock().unwrap().len() as u64)
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.read_meanwhile();
        self.0.lock().unwrap().resize(usize::try_from(size).unwrap(), 0);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.read_meanwhile();
        self.1.lock().unwrap().push(Change::Sync);
        Ok(())
    }
}

#[derive(Debug)]
struct Shared(Arc<Memory>);

impl DiskFile for Shared {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.write_at(offset, bytes)
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.0.size()
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.0.set_len(size)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.0.sync()
    }
}

/// Reads run on the thread that sends heartbeats, and a sync may take seconds.
#[test]
fn reads_do_not_wait_for_the_disk() {
    let memory = Arc::new(Memory::default());
    let file = Box::new(Shared(Arc::clone(&memory)));
    let table = Backend(Arc::new(Blocks::open(file, "table").unwrap()));
    let commit = |block: u8| {
        table.write(u64::from(block) * BLOCK_SIZE, &[block; 4096]).unwrap();
        table.sync_data().unwrap();
        table.write(0, &[block; 320]).unwrap();
        table.sync_data().unwrap();
    };
    table.set_len(8 * BLOCK_SIZE).unwrap();
    commit(1);
    memory.2.set(Arc::downgrade(&table.0)).unwrap();
    commit(2);
    table.set_len(16 * BLOCK_SIZE).unwrap();
    commit(9);
    table.set_len(4 * BLOCK_SIZE).unwrap();
}

/// After shrinking and regrowing the file, truncated blocks read as zeroes without an error.
#[test]
fn blocks_cut_off_come_back_empty() {
    let blocks = Blocks::open(Box::new(Memory::default()), "table").unwrap();
    let backend = Backend(Arc::new(blocks));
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
    assert!(backend.read(8 * BLOCK_SIZE, &mut block).is_err(), "beyond the end");
    assert!(backend.read(2 * BLOCK_SIZE, &mut block).is_err(), "after a failure");
}

/// An externally truncated file is rejected, but an intentionally shrunk one is accepted.
#[test]
fn a_lost_end_is_found_out() {
    let memory = Arc::new(Memory::default());
    let backend = || {
        let file: Box<dyn DiskFile> = Box::new(Shared(Arc::clone(&memory)));
        Blocks::open(file, "table").map(|blocks| Backend(Arc::new(blocks)))
    };
    let table = backend().unwrap();
    table.set_len(8 * BLOCK_SIZE).unwrap();
    table.write(0, &[1; 320]).unwrap();
    assert!(backend().is_ok());
    table.sync_data().unwrap();
    table.write(0, &[2; 320]).unwrap();
    let whole = memory.size().unwrap();
    memory.set_len(whole - 1).unwrap();
    let text = backend().unwrap_err().to_string();
    assert!(text.contains("shorter than the 32768 bytes it had"), "{text}");
    memory.set_len(whole).unwrap();
    table.set_len(4 * BLOCK_SIZE).unwrap();
    assert_eq!(backend().unwrap().len().unwrap(), 4 * BLOCK_SIZE);
}

/// The file's contents after each of three redb-style commits, each of which writes its own block.
fn three_commits() -> [Vec<u8>; 3] {
    let memory = Arc::new(Memory::default());
    let table =
        Backend(Arc::new(Blocks::open(Box::new(Shared(Arc::clone(&memory))), "table").unwrap()));
    table.set_len(8 * BLOCK_SIZE).unwrap();
    [1, 2, 3].map(|block: u8| {
        table.write(u64::from(block) * BLOCK_SIZE, &[block; 4096]).unwrap();
        table.sync_data().unwrap();
        table.write(0, &[block; 320]).unwrap();
        table.sync_data().unwrap();
        memory.0.lock().unwrap().clone()
    })
}

fn opened(bytes: Vec<u8>) -> Result<Backend, String> {
    let memory = Memory(Mutex::new(bytes), Mutex::default(), OnceLock::new());
    let blocks = Blocks::open(Box::new(memory), "table").map_err(|damage| damage.to_string())?;
    Ok(Backend(Arc::new(blocks)))
}

fn read(table: &Backend, block: u64) -> Result<u8, String> {
    let mut bytes = [0; 4096];
    let read = table.read(block * BLOCK_SIZE, &mut bytes);
    read.map(|()| bytes[0]).map_err(|error| error.to_string())
}

/// A stale block matches its stale checksum, but not the seal.
#[test]
fn a_block_that_was_lost_with_its_checksum_is_found_out() {
    let [_, second, third] = three_commits();
    assert_eq!(read(&opened(third.clone()).unwrap(), 3), Ok(3));
    // Lose everything that the third commit wrote, except the header.
    let lost = [&third[..SECTOR_BYTES], &second[SECTOR_BYTES..]].concat();
    let text = opened(lost).unwrap_err();
    assert!(text.contains("a write was lost"), "{text}");
}

/// If the newest header is lost, the previous commit is fully readable. An even older header, whose
/// checksums have been overwritten, is rejected.
#[test]
fn a_lost_header_leaves_the_commit_before_or_none() {
    let [first, second, third] = three_commits();
    let before = [&second[..SECTOR_BYTES], &third[SECTOR_BYTES..]].concat();
    let table = opened(before).unwrap();
    assert_eq!((read(&table, 1), read(&table, 2)), (Ok(1), Ok(2)));
    assert!(read(&table, 3).is_err(), "nothing refers to it");
    let stale = [&first[..SECTOR_BYTES], &third[SECTOR_BYTES..]].concat();
    let text = opened(stale).unwrap_err();
    assert!(text.contains("a write was lost"), "{text}");
}

/// The remains of an interrupted commit are overwritten by the next one and never take effect.
#[test]
fn a_commit_that_was_cut_short_leaves_nothing() {
    let [_, second, third] = three_commits();
    let memory = Arc::new(Memory::default());
    *memory.0.lock().unwrap() = [&second[..SECTOR_BYTES], &third[SECTOR_BYTES..]].concat();
    let open = || {
        let file = Box::new(Shared(Arc::clone(&memory)));
        Backend(Arc::new(Blocks::open(file, "table").unwrap()))
    };
    for round in 5..8_u8 {
        let table = open();
        table.write(u64::from(round) * BLOCK_SIZE, &[round; 4096]).unwrap();
        table.sync_data().unwrap();
        table.write(0, &[round; 320]).unwrap();
        let table = open();
        assert_eq!(read(&table, round.into()), Ok(round));
        assert_eq!((read(&table, 1), read(&table, 2)), (Ok(1), Ok(2)));
    }
}

/// A header read on open may exist only in the page cache. It is made durable before the previous
/// header's checksums are overwritten.
#[test]
fn a_header_that_was_found_is_made_durable_first() {
    let [_, _, third] = three_commits();
    let memory = Arc::new(Memory(Mutex::new(third), Mutex::default(), OnceLock::new()));
    let file = Box::new(Shared(Arc::clone(&memory)));
    let table = Backend(Arc::new(Blocks::open(file, "table").unwrap()));
    table.write(5 * BLOCK_SIZE, &[5; 4096]).unwrap();
    table.sync_data().unwrap();
    let changes = memory.1.lock().unwrap().clone();
    let [_, Change::Write(0), Change::Sync, Change::Write(sums), Change::Sync] = changes[..] else {
        panic!("the block, the header alone, then the checksums: {changes:?}")
    };
    assert!((BLOCK_SIZE..3 * BLOCK_SIZE).contains(&sums), "two pages of checksums");
}

/// A header with a different format version is reported as such.
#[test]
fn another_format_is_refused() {
    let [_, _, mut table] = three_commits();
    table[HEADER_FORMAT][0] = 1;
    let sector: &mut [u8; SECTOR_BYTES] = (&mut table[..SECTOR_BYTES]).try_into().unwrap();
    let sum = header_sum(sector).to_le_bytes();
    sector[SECTOR_BYTES - 4..].copy_from_slice(&sum);
    let text = opened(table).unwrap_err();
    assert!(text.contains("table: has format 1, and this build reads 2"), "{text}");
}

/// The header does not require an unsynced length, because a crash may lose the extension but keep
/// the header.
#[test]
fn a_growth_that_was_not_synced_is_not_demanded() {
    let memory = Arc::new(Memory::default());
    let open = || Blocks::open(Box::new(Shared(Arc::clone(&memory))), "table");
    let table = Backend(Arc::new(open().unwrap()));
    table.set_len(4 * BLOCK_SIZE).unwrap();
    table.sync_data().unwrap();
    let before = memory.size().unwrap();
    table.set_len(8 * BLOCK_SIZE).unwrap();
    table.write(0, &[1; 320]).unwrap();
    memory.set_len(before).unwrap();
    assert!(open().is_ok());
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
