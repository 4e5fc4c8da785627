//! The redb storage backend, which adds a checksum to every block and verifies it on every read.
//!
//! redb verifies its own checksums only during repair, so it would return a corrupted byte as part
//! of a value. Here every 4 KiB block (a redb page) has a CRC-32C seeded with the block number.
//!
//! File layout, in pages of 4096 bytes:
//! - page 0 holds the header in its first 512-byte sector: redb's 320-byte header and, in the last
//!   40 bytes, the minimum logical length, the checksum seal, magic, version and the sector's
//!   checksum. The [`binding`] precedes those 40 bytes. The rest of the page is unused;
//! - each following group has two pages of checksums (two copies), followed by the 1008 blocks that
//!   they cover. See [`sums`](super::sums) for which copy is current.
//!
//! A crash cannot corrupt a valid block. Apart from the header, redb never overwrites a block that
//! its last durable commit references, and the same holds for the current copy of the block's
//! checksum. The header is a single 512-byte sector, which every disk writes atomically, so it
//! changes together with its checksum and the seal.
//!
//! Lost writes are detected. The header holds a *seal*, a digest over all block checksums, so a
//! block and its checksum cannot both be from an earlier commit. If a header write is lost, the
//! previous header stays on disk. If its blocks are intact, the table opens at the previous commit,
//! with an older applied position. If any of them was overwritten, the seal does not match.
//!
//! The header also records the logical length that was durable when it was written, which covers
//! everything that it references. An externally truncated file is thus detected on open, before
//! redb reads the missing part. The recorded length is lowered before the file is shrunk.
//!
//! After a failed sync in an earlier process, data may exist only in the page cache until it is
//! rewritten. Blocks and checksums are not affected, because a header references only data that was
//! synced before it. The newest header, however, may exist only in the page cache, while the disk
//! holds the previous header. So the newest header is rewritten and synced before any data that the
//! previous header references is overwritten. This module syncs the header before it writes
//! checksums. redb syncs it before it writes blocks, because it writes and syncs its header
//! whenever it opens a file.
//!
//! Invariants:
//! - checksum 0 means "never written", and such a block must be all zeroes;
//! - checksums are written before each sync of the file;
//! - every commit is two-phase: new blocks are synced before the header that references them is
//!   written, so its seal covers them;
//! - after the first failure, every operation returns that failure and performs no IO.
//!
//! The two mutexes exist because redb's trait takes `&self`. No write or sync happens under the
//! mutex that readers need, because reads run on the thread that sends heartbeats.

pub(super) mod binding;
mod damaged_file;
#[cfg(test)]
mod tests;
mod verify;

use std::{
    io,
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

use kvraft_base::{Damage, DiskFile, checksum_seeded};
use redb::BackendError;

pub(super) use self::damaged_file::DamagedFile;
use self::verify::AccessedBlocks;
pub use self::verify::{BlockFindings, BlockScan};
use super::{
    pages::{self, Header, PageNumber},
    sums::{
        BLOCK_SIZE, GROUP_BLOCKS, SECTOR_BYTES, Seal, Sums, block_count, logical_len, physical_len,
        physical_offset,
    },
};
use crate::{directory::binding::Binding, error::TableError};

const BLOCK_BYTES: usize = 4096;
/// The part of the header sector that redb may use.
const HEADER_BYTES_MAX: usize = HEADER_LEN.start - binding::SIZE_BYTES;
/// Location of the minimum logical length in the header sector.
const HEADER_LEN: Range<usize> = SECTOR_BYTES - 40..SECTOR_BYTES - 32;
/// Location in the header sector of the [`Seal`] (the summary of all block checksums): its
/// `number`, followed by its `total`.
const HEADER_NUMBER: Range<usize> = HEADER_LEN.end..HEADER_LEN.end + 8;
const HEADER_TOTAL: Range<usize> = HEADER_NUMBER.end..HEADER_NUMBER.end + 8;
const HEADER_MAGIC_AT: Range<usize> = HEADER_TOTAL.end..HEADER_TOTAL.end + 4;
const HEADER_FORMAT: Range<usize> = HEADER_MAGIC_AT.end..HEADER_MAGIC_AT.end + 4;
const HEADER_MAGIC: [u8; 4] = *b"kvTB";
const FORMAT_VERSION: u32 = 2;

/// A file of checksummed blocks.
#[derive(Debug)]
pub(super) struct Blocks {
    file: Box<dyn DiskFile>,
    path: String,
    /// Held during every modification, so that the file cannot grow during a sync. redb has a
    /// single writer, which never waits for this lock.
    writing: Mutex<()>,
    /// Locked only to read or update the fields of `State`, never during a write or sync.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Logical length in bytes.
    len: u64,
    /// Logical length as of the last sync, in bytes.
    len_synced: u64,
    /// The logical length recorded in the header. A shorter file was truncated externally.
    len_required: u64,
    sums: Sums,
    /// The newest header.
    header: [u8; SECTOR_BYTES],
    /// The binding for the next header.
    binding: Option<Binding>,
    /// The checksum summary in a header that was written but not yet synced.
    seal_written: Option<Seal>,
    /// The checksum summary in the durable header. `None` after opening an existing file, whose
    /// header may exist only in the page cache.
    seal_durable: Option<Seal>,
    /// Whether another file has replaced this one at its path.
    is_replaced: bool,
    accessed: AccessedBlocks,
    failure: Option<Damage>,
    /// The physical offset and the size of the last failed read of blocks.
    failed_read: Option<(u64, usize)>,
}

impl Blocks {
    /// Wraps an open file.
    pub(super) fn open(file: Box<dyn DiskFile>, path: &str) -> Result<Self, TableError> {
        // Round the size down, in case a crash interrupted an extension of the file. The ignored
        // bytes were never synced or referenced.
        let len = logical_len(file.size().map_err(Damage::from)?);
        let state = State {
            len,
            len_synced: len,
            len_required: 0,
            sums: Sums::empty(),
            header: [0; SECTOR_BYTES],
            binding: None,
            seal_written: None,
            seal_durable: Some(Seal::default()),
            is_replaced: false,
            accessed: AccessedBlocks::default(),
            failure: None,
            failed_read: None,
        };
        let writing = Mutex::default();
        let state = Mutex::new(state);
        let blocks = Self { file, path: path.into(), writing, state };
        if len > 0 {
            blocks.read_state()?;
        }
        Ok(blocks)
    }

    /// Reads the header and the checksums of a non-empty file.
    fn read_state(&self) -> Result<(), TableError> {
        let mut state = self.lock();
        state.header = self.read_sector()?;
        state.binding = binding::decode(&state.header);
        let word = |at: Range<usize>| {
            u64::from_le_bytes(state.header[at].try_into().expect("the slice has 8 bytes"))
        };
        let seal = Seal { number: word(HEADER_NUMBER), total: word(HEADER_TOTAL) };
        let least = word(HEADER_LEN);
        if state.len < least {
            let detail = format!("the file is shorter than the {least} bytes it had");
            return Err(self.lost(physical_len(state.len), &detail).into());
        }
        let blocks = block_count(state.len);
        let sealed = block_count(least);
        let sums = Sums::read(&*self.file, blocks, seal, sealed).map_err(Damage::from)?;
        state.sums = sums.ok_or_else(|| {
            self.lost(0, "the block checksums do not match the header: a write was lost")
        })?;
        state.len_required = least;
        state.seal_durable = None;
        Ok(())
    }

    pub(super) fn binding(&self) -> Option<Binding> {
        self.lock().binding
    }

    /// Sets the binding, which becomes durable with the next commit.
    pub(super) fn bind(&self, binding: Option<Binding>) {
        self.lock().binding = binding;
    }

    /// The first failure, if there was one.
    pub(super) fn failure(&self) -> Option<Damage> {
        self.lock().failure.clone()
    }

    /// The physical offset and the size of the last failed read of blocks.
    pub(super) fn failed_read(&self) -> Option<(u64, usize)> {
        self.lock().failed_read
    }

    /// See [`DiskFile::is_detached`].
    pub(super) fn is_detached(&self) -> bool {
        self.file.is_detached()
    }

    /// Logical length in bytes.
    pub(super) fn len(&self) -> u64 {
        self.lock().len
    }

    /// Disk space used by the file, in bytes.
    pub(super) fn size_bytes(&self) -> u64 {
        self.lock().sums.size_bytes()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the disk is gone, so that any IO would fail.
    pub(super) fn is_severed(&self) -> bool {
        self.file.is_severed()
    }

    /// Records that another file has replaced this one at its path.
    pub(super) fn set_replaced(&self) {
        self.lock().is_replaced = true;
    }

    pub(super) fn is_replaced(&self) -> bool {
        self.lock().is_replaced
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin_change(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs an operation unless an earlier one failed. No IO is attempted after a failed sync.
    fn attempt<T>(&self, run: impl FnOnce(&Self) -> Result<T, Damage>) -> io::Result<T> {
        let result = self.failure().map_or_else(|| run(self), Err);
        result.map_err(|damage| {
            let mut state = self.lock();
            let error = io::Error::other(damage.to_string());
            state.failure.get_or_insert(damage);
            error
        })
    }

    fn lost(&self, offset: u64, detail: &str) -> Damage {
        Damage::Lost { what: format!("{} at offset {offset}", self.path), detail: detail.into() }
    }

    fn on_access(&self, offset: u64, size: usize) {
        self.lock().accessed.add(offset, size);
    }

    fn read_header(&self, offset: u64, out: &mut [u8]) -> Result<(), Damage> {
        let first = usize::try_from(offset).unwrap_or(usize::MAX);
        let end = first.saturating_add(out.len());
        if end > HEADER_BYTES_MAX {
            return Err(self.lost(offset, "read beyond the end of the header"));
        }
        out.copy_from_slice(&self.lock().header[first..end]);
        Ok(())
    }

    fn read_sector(&self) -> Result<[u8; SECTOR_BYTES], TableError> {
        let mut sector = [0; SECTOR_BYTES];
        self.file.read_at(0, &mut sector).map_err(Damage::from)?;
        // The file was never initialized.
        if sector.iter().all(|byte| *byte == 0) {
            return Ok(sector);
        }
        if !is_header_intact(&sector) {
            return Err(self.lost(0, "header checksum mismatch").into());
        }
        if sector[HEADER_MAGIC_AT] != HEADER_MAGIC {
            return Err(self.lost(0, "not a kvraft table header").into());
        }
        let format = u32::from_le_bytes(sector[HEADER_FORMAT].try_into().expect("4 bytes"));
        if format != FORMAT_VERSION {
            let path = self.path.clone();
            let supported = FORMAT_VERSION;
            return Err(TableError::Format { path, format, supported });
        }
        pages::check_format(&sector, &self.path)?;
        Ok(sector)
    }

    fn write_header(&self, offset: u64, bytes: &[u8]) -> Result<(), Damage> {
        if offset != 0 || bytes.len() > HEADER_BYTES_MAX {
            return Err(self.lost(offset, "write beyond the end of the header"));
        }
        let _change = self.begin_change();
        let mut state = self.lock();
        state.header[..bytes.len()].copy_from_slice(bytes);
        // The header may reach the disk at any time, so it must describe only what is durable.
        if state.sums.is_durable() {
            state.sums.seal();
            state.len_required = state.len_synced.min(state.len);
        }
        drop(state);
        self.write_sector()
    }

    /// Writes the header sector, including the current digest of all block checksums (the seal).
    /// The caller must hold the `writing` lock.
    fn write_sector(&self) -> Result<(), Damage> {
        let sector = self.lock().next_sector();
        Ok(self.file.write_at(0, &sector)?)
    }

    /// Syncs the file. The caller holds `writing`.
    fn sync_file(&self) -> Result<(), Damage> {
        self.file.sync()?;
        self.lock().on_synced();
        Ok(())
    }

    /// Splits a range of blocks at group boundaries. Calls `run` for each part, with its physical
    /// offset, its first block, and its range in the caller's buffer.
    fn for_each_run(
        &self,
        offset: u64,
        size: usize,
        mut run: impl FnMut(u64, u64, Range<usize>) -> Result<(), Damage>,
    ) -> Result<(), Damage> {
        let aligned = offset.is_multiple_of(BLOCK_SIZE) && size.is_multiple_of(BLOCK_BYTES);
        if !aligned || self.lock().len < offset + size as u64 {
            return Err(self.lost(offset, "unaligned or out-of-range block access"));
        }
        let mut at = 0;
        while at < size {
            // Block numbers start after redb's header, which is stored separately.
            let block = offset / BLOCK_SIZE - 1 + (at / BLOCK_BYTES) as u64;
            let left = (size - at) / BLOCK_BYTES;
            let room = GROUP_BLOCKS - block % GROUP_BLOCKS;
            let count = usize::try_from(room).unwrap_or(usize::MAX).min(left);
            let end = at + count * BLOCK_BYTES;
            run(physical_offset(block), block, at..end)?;
            at = end;
        }
        Ok(())
    }

    fn read_blocks(&self, offset: u64, out: &mut [u8]) -> Result<(), Damage> {
        self.for_each_run(offset, out.len(), |physical, first, range| {
            let out = &mut out[range];
            let range = Some((physical, out.len()));
            self.file.read_at(physical, out).inspect_err(|_| self.lock().failed_read = range)?;
            let state = self.lock();
            for (block, bytes) in (first..).zip(out.as_chunks::<BLOCK_BYTES>().0) {
                let sum = state.sums.get(block);
                let matches = match sum {
                    0 => bytes.iter().all(|byte| *byte == 0),
                    _ => sum == block_sum(block, bytes),
                };
                if !matches {
                    return Err(self.lost(physical_offset(block), "block checksum mismatch"));
                }
            }
            Ok(())
        })
    }

    pub(super) fn parse_header(&self) -> Option<Header> {
        Header::parse(&self.lock().header)
    }

    /// Reads a page without redb. A failure leaves the table usable.
    pub(super) fn read_page(&self, header: &Header, page: PageNumber) -> Option<Vec<u8>> {
        let blocks = header.blocks(page);
        if blocks.end > block_count(self.len()) {
            return None;
        }
        let mut bytes = vec![0; blocks.clone().count() * BLOCK_BYTES];
        self.read_blocks(pages::logical_offset(blocks.start), &mut bytes).ok()?;
        Some(bytes)
    }

    fn write_blocks(&self, offset: u64, bytes: &[u8]) -> Result<(), Damage> {
        let _change = self.begin_change();
        self.for_each_run(offset, bytes.len(), |physical, first, range| {
            let bytes = &bytes[range];
            self.file.write_at(physical, bytes)?;
            let mut state = self.lock();
            for (block, bytes) in (first..).zip(bytes.as_chunks::<BLOCK_BYTES>().0) {
                state.sums.set(block, block_sum(block, bytes));
            }
            Ok(())
        })
    }

    fn resize(&self, len: u64) -> Result<(), Damage> {
        if !len.is_multiple_of(BLOCK_SIZE) {
            return Err(self.lost(len, "the length is not a multiple of the block size"));
        }
        let _change = self.begin_change();
        let mut state = self.lock();
        if len != state.len {
            let kept = block_count(len.min(state.len));
            state.sums.truncate(kept);
            state.sums.grow(block_count(len));
        }
        // A smaller length applies at once, and a larger one only when the file has grown.
        state.len = state.len.min(len);
        let is_below_header = len < state.len_required;
        state.len_required = state.len_required.min(len);
        drop(state);
        // Persist the smaller minimum length before shrinking the file. Otherwise a crash in
        // between would leave a file that looks truncated.
        if is_below_header {
            self.write_sector()?;
            self.sync_file()?;
        }
        self.file.set_len(physical_len(len))?;
        let mut state = self.lock();
        state.len_synced = state.len_synced.min(len);
        state.len = len;
        Ok(())
    }

    fn sync(&self) -> Result<(), Damage> {
        let _change = self.begin_change();
        let state = self.lock();
        let is_unwritten = state.sums.is_unwritten();
        let is_sealed = state.seal_durable == Some(state.sums.sealed());
        drop(state);
        if is_unwritten {
            if !is_sealed {
                // Make the newest header durable first, because the writes below overwrite checksum
                // copies that the previous header references.
                self.write_sector()?;
                self.sync_file()?;
            }
            let sectors = self.lock().sums.take_unwritten();
            for (offset, sector) in sectors {
                self.file.write_at(offset, &sector)?;
            }
        }
        self.sync_file()?;
        let mut state = self.lock();
        state.len_synced = state.len;
        Ok(())
    }
}

impl State {
    /// Builds the header sector for the next write.
    fn next_sector(&mut self) -> [u8; SECTOR_BYTES] {
        let Seal { number, total } = self.sums.sealed();
        let sector = &mut self.header;
        binding::encode(sector, self.binding);
        sector[HEADER_LEN].copy_from_slice(&self.len_required.to_le_bytes());
        sector[HEADER_NUMBER].copy_from_slice(&number.to_le_bytes());
        sector[HEADER_TOTAL].copy_from_slice(&total.to_le_bytes());
        sector[HEADER_MAGIC_AT].copy_from_slice(&HEADER_MAGIC);
        sector[HEADER_FORMAT].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        let sum = header_sum(sector);
        sector[SECTOR_BYTES - 4..].copy_from_slice(&sum.to_le_bytes());
        self.seal_written = Some(self.sums.sealed());
        self.header
    }

    fn on_synced(&mut self) {
        self.sums.on_synced();
        self.seal_durable = self.seal_written.take().or(self.seal_durable);
    }
}

/// The redb storage backend. It shares [`Blocks`] with the table, which queries it for the cause of
/// a redb error. It omits redb's optional file locks, because the data directory has its own lock.
#[derive(Debug)]
pub(super) struct Backend(pub(super) std::sync::Arc<Blocks>);

impl redb::StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.attempt(|blocks| {
            if offset < BLOCK_SIZE {
                blocks.read_header(offset, out)
            } else {
                blocks.read_blocks(offset, out).map(|()| blocks.on_access(offset, out.len()))
            }
        })?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.attempt(|blocks| blocks.resize(len))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.attempt(Blocks::sync)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.attempt(|blocks| {
            if offset < BLOCK_SIZE {
                blocks.write_header(offset, data)
            } else {
                blocks.write_blocks(offset, data).map(|()| blocks.on_access(offset, data.len()))
            }
        })?)
    }
}

fn header_sum(sector: &[u8; SECTOR_BYTES]) -> u32 {
    checksum_seeded(0, &sector[..SECTOR_BYTES - 4])
}

fn is_header_intact(sector: &[u8; SECTOR_BYTES]) -> bool {
    sector[SECTOR_BYTES - 4..] == header_sum(sector).to_le_bytes()
}

/// The checksum of a block. Never 0, which means "never written".
fn block_sum(block: u64, bytes: &[u8]) -> u32 {
    checksum_seeded(block + 1, bytes).max(1)
}
