//! Holds back the writes to a file, so that a start can inspect a table without changing it.
//!
//! redb writes whenever it opens a database: the header and, after a crash, its list of free pages.
//! That is a few bytes for each page of the table, so the writes fit in memory.
//!
//! Invariants:
//! - reads see the held writes;
//! - a crash during [`Hold::release`] leaves a state that a crash during the held operations could
//!   have left, so they are as crash-safe as redb made them;
//! - after a failed release, every operation fails and performs no IO.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering},
};

use kvraft_base::{DiskError, DiskFile};

/// A disk writes a sector atomically.
const SECTOR_BYTES: usize = 512;

#[derive(Debug)]
enum Operation {
    Write { offset: u64, bytes: Vec<u8> },
    SetLen(u64),
    Sync,
}

#[derive(Debug)]
struct Pending {
    operations: Vec<Operation>,
    /// The size of the file on the disk.
    stored_size: u64,
    /// The size after all operations.
    size: u64,
    failure: Option<DiskError>,
}

#[derive(Debug)]
struct Shared {
    file: Box<dyn DiskFile>,
    /// Lets a released file skip the mutex.
    is_released: AtomicBool,
    pending: Mutex<Pending>,
}

/// A file whose changes stay in memory until [`Hold::release`]. Dropping it discards them.
#[derive(Clone, Debug)]
pub(crate) struct Hold(Arc<Shared>);

impl Hold {
    pub(crate) fn new(file: Box<dyn DiskFile>) -> Result<Self, DiskError> {
        let size = file.size()?;
        let pending = Pending { operations: Vec::new(), stored_size: size, size, failure: None };
        let is_released = AtomicBool::new(false);
        Ok(Self(Arc::new(Shared { file, is_released, pending: Mutex::new(pending) })))
    }

    pub(crate) fn is_released(&self) -> bool {
        self.0.is_released.load(Ordering::Acquire)
    }

    /// Performs the held operations. All later ones go directly to the file.
    ///
    /// The operations build on what was read, which a killed process may have left unsynced. So
    /// `sync` runs first, and must sync the file that it receives.
    pub(crate) fn release(
        &self,
        sync: impl FnOnce(&dyn DiskFile) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.end(|file, operations| {
            sync(file)?;
            essential(operations).into_iter().flatten().try_for_each(|it| it.perform(file))
        })
    }

    /// Like [`Hold::release`], with one sync at the end, for a file that a crash discards.
    pub(crate) fn release_unordered(&self) -> Result<(), DiskError> {
        self.end(|file, operations| {
            perform_changes(file, operations)?;
            file.sync()
        })
    }

    /// Like [`Hold::release_unordered`], but leaves the sync to the caller.
    pub(crate) fn release_unsynced(&self) -> Result<(), DiskError> {
        self.end(perform_changes)
    }

    fn end(
        &self,
        perform: impl FnOnce(&dyn DiskFile, &[Operation]) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let Some(mut pending) = self.pending()? else { return Ok(()) };
        let operations = std::mem::take(&mut pending.operations);
        if let Err(error) = perform(&*self.0.file, &operations) {
            pending.failure = Some(error.clone());
            return Err(error);
        }
        self.0.is_released.store(true, Ordering::Release);
        Ok(())
    }

    /// The held operations, or `None` once they are released.
    fn pending(&self) -> Result<Option<MutexGuard<'_, Pending>>, DiskError> {
        if self.is_released() {
            return Ok(None);
        }
        let pending = self.0.pending.lock().unwrap_or_else(PoisonError::into_inner);
        match &pending.failure {
            Some(error) => Err(error.clone()),
            None => Ok(Some(pending)),
        }
    }
}

impl Operation {
    fn is_sync(&self) -> bool {
        matches!(self, Self::Sync)
    }

    fn perform(&self, file: &dyn DiskFile) -> Result<(), DiskError> {
        match self {
            Self::Write { offset, bytes } => file.write_at(*offset, bytes),
            Self::SetLen(size) => file.set_len(*size),
            Self::Sync => file.sync(),
        }
    }
}

fn perform_changes(file: &dyn DiskFile, operations: &[Operation]) -> Result<(), DiskError> {
    operations.iter().filter(|it| !it.is_sync()).try_for_each(|it| it.perform(file))
}

/// Splits the operations on a synced file into phases that end with a sync, and omits the phases
/// that make no difference after a crash.
///
/// redb replaces its header up to five times on opening, with a sync after each. The header is one
/// sector, so the last version can replace the stored one directly.
fn essential(operations: &[Operation]) -> Vec<&[Operation]> {
    let mut phases: Vec<&[Operation]> = Vec::new();
    for phase in operations.split_inclusive(Operation::is_sync) {
        if matches!(phase, [Operation::Sync]) {
            continue;
        }
        if only_replaces_header(phase) {
            phases.pop_if(|previous| only_replaces_header(previous));
        }
        phases.push(phase);
    }
    phases
}

/// Whether a phase durably overwrites the whole first sector, and changes nothing else.
fn only_replaces_header(phase: &[Operation]) -> bool {
    let is_header = |it: &Operation| match it {
        Operation::Write { offset, bytes } => *offset == 0 && bytes.len() == SECTOR_BYTES,
        Operation::SetLen(_) | Operation::Sync => false,
    };
    matches!(phase, [writes @ .., Operation::Sync] if writes.iter().all(is_header))
}

impl Pending {
    /// The number of the `size` bytes at `offset` that must be read from the disk. A read beyond
    /// the end goes to the disk as a whole, which reports the error.
    fn stored_part(&self, offset: u64, size: usize) -> usize {
        if offset.saturating_add(size as u64) > self.size {
            return size;
        }
        clamp(self.stored_size.saturating_sub(offset), size)
    }

    /// Applies the operations to `buffer`, which holds the stored bytes at `start`.
    fn overlay(&self, start: u64, buffer: &mut [u8]) {
        for operation in &self.operations {
            match operation {
                Operation::Write { offset, bytes } => {
                    let source = &bytes[clamp(start.saturating_sub(*offset), bytes.len())..];
                    let first = clamp(offset.saturating_sub(start), buffer.len());
                    let target = &mut buffer[first..];
                    let size = source.len().min(target.len());
                    target[..size].copy_from_slice(&source[..size]);
                }
                Operation::SetLen(size) => {
                    let first = clamp(size.saturating_sub(start), buffer.len());
                    buffer[first..].fill(0);
                }
                Operation::Sync => {}
            }
        }
    }
}

fn clamp(value: u64, limit: usize) -> usize {
    usize::try_from(value).map_or(limit, |value| value.min(limit))
}

/// The page cache hints and `write_back` keep their defaults: only record segments use them.
impl DiskFile for Hold {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let Some(pending) = self.pending()? else { return self.0.file.read_at(offset, buffer) };
        let (stored, added) = buffer.split_at_mut(pending.stored_part(offset, buffer.len()));
        if !stored.is_empty() {
            self.0.file.read_at(offset, stored)?;
        }
        added.fill(0);
        pending.overlay(offset, buffer);
        Ok(())
    }

    fn read_vec(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        if self.is_released() {
            return self.0.file.read_vec(offset, size);
        }
        let mut bytes = vec![0; size];
        self.read_at(offset, &mut bytes)?;
        Ok(bytes)
    }

    fn read_uncached(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        let Some(pending) = self.pending()? else { return self.0.file.read_uncached(offset, size) };
        let mut bytes = match pending.stored_part(offset, size) {
            0 => Vec::new(),
            stored_size => self.0.file.read_uncached(offset, stored_size)?,
        };
        bytes.resize(size, 0);
        pending.overlay(offset, &mut bytes);
        Ok(bytes)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let Some(mut pending) = self.pending()? else { return self.0.file.write_at(offset, bytes) };
        pending.size = pending.size.max(offset + bytes.len() as u64);
        pending.operations.push(Operation::Write { offset, bytes: bytes.to_vec() });
        Ok(())
    }

    fn size(&self) -> Result<u64, DiskError> {
        match self.pending()? {
            Some(pending) => Ok(pending.size),
            None => self.0.file.size(),
        }
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        let Some(mut pending) = self.pending()? else { return self.0.file.set_len(size) };
        pending.size = size;
        pending.operations.push(Operation::SetLen(size));
        Ok(())
    }

    fn is_severed(&self) -> bool {
        self.0.file.is_severed()
    }

    fn is_detached(&self) -> bool {
        self.0.file.is_detached()
    }

    fn sync(&self) -> Result<(), DiskError> {
        let Some(mut pending) = self.pending()? else { return self.0.file.sync() };
        pending.operations.push(Operation::Sync);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvraft_base::{Disk as _, Prng};
    use kvraft_simdisk::SimDisk;

    use super::*;

    #[test]
    fn held_file_behaves_like_a_file_and_changes_only_when_released() {
        for seed in 0..200 {
            let mut prng = Prng::new(seed);
            let disk = SimDisk::default();
            let original = vec![0xaa; clamp(prng.below(40), 40)];
            let [plain, stored] = ["plain", "held"].map(|path| disk.create(path).unwrap());
            plain.write_at(0, &original).unwrap();
            stored.write_at(0, &original).unwrap();
            let held = Hold::new(stored).unwrap();
            for step in 1..12 {
                let offset = prng.below(60);
                let bytes = vec![step; clamp(prng.between(1, 20), 20)];
                let is_write = prng.chance(2, 3);
                for file in [&*plain, &held] {
                    if is_write {
                        file.write_at(offset, &bytes).unwrap()
                    } else {
                        file.set_len(offset).unwrap()
                    }
                }
                let size = plain.size().unwrap();
                assert_eq!(held.size().unwrap(), size);
                let start = prng.between(0, size);
                let length = clamp(prng.between(0, size - start), usize::MAX);
                let expected = plain.read_vec(start, length).unwrap();
                assert_eq!(held.read_vec(start, length).unwrap(), expected, "seed {seed}");
                assert_eq!(held.read_uncached(start, length).unwrap(), expected, "seed {seed}");
            }
            assert_eq!(disk.contents("held"), original);
            held.release(|file| file.sync()).unwrap();
            assert_eq!(disk.contents("held"), disk.contents("plain"), "seed {seed}");
        }
    }

    /// The value of each sector of a file with three sectors.
    type Sectors = [u8; 3];

    /// All states that a crash at any point can leave, and those that it can leave at the end.
    fn crash_states<'a>(
        operations: impl IntoIterator<Item = &'a Operation>,
    ) -> (BTreeSet<Sectors>, BTreeSet<Sectors>) {
        let mut cached = Sectors::default();
        let mut possible = BTreeSet::from([cached]);
        let mut all = possible.clone();
        for operation in operations {
            if let Operation::Write { offset, bytes } = operation {
                let sector = clamp(*offset, usize::MAX) / SECTOR_BYTES;
                cached[sector] = bytes[0];
                for mut state in possible.clone() {
                    state[sector] = bytes[0];
                    possible.insert(state);
                }
            } else {
                possible = BTreeSet::from([cached]);
            }
            all.extend(&possible);
        }
        (all, possible)
    }

    #[test]
    fn omitted_phases_add_no_crash_state_and_keep_the_result() {
        let mut shortened_count = 0;
        for seed in 0..2000 {
            let mut prng = Prng::new(seed);
            let draw = |value| match prng.below(10) {
                0..5 => Operation::Sync,
                drawn => {
                    let offset = drawn.saturating_sub(7) * SECTOR_BYTES as u64;
                    Operation::Write { offset, bytes: vec![value; SECTOR_BYTES] }
                }
            };
            let held: Vec<_> = (1..12).map(draw).collect();
            let (allowed, held_result) = crash_states(&held);
            let (reached, result) = crash_states(essential(&held).into_iter().flatten());
            assert!(reached.is_subset(&allowed), "seed {seed}");
            assert_eq!(result, held_result, "seed {seed}");
            shortened_count += usize::from(reached != allowed);
        }
        assert!(shortened_count > 200, "{shortened_count}");
    }
}
