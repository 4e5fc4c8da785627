//! The file operations of a simulated disk. Each one is checked, costs virtual time, and may fail.
//!
//! Invariants:
//! - a handle from an earlier power cycle is rejected before any state is read or changed;
//! - power is lost during an operation, never between two, and that operation returns the
//!   power-loss error.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Mutex},
};

use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile, Prng};

use super::{
    ChangePoint, DiskState, File, Image, SECTOR_SIZE_BYTES, SimDisk, lock, names::FileId,
    pages::PAGE_SIZE_BYTES,
};

struct SimFile {
    state: Arc<Mutex<DiskState>>,
    cycle: u64,
    file: FileId,
    path: String,
}

/// The cause of a failure, before the operation and path are attached.
type Failure = (DiskErrorKind, &'static str);

const SEVERED: Failure = (DiskErrorKind::Severed, "the machine has lost power");
const NOT_FOUND: Failure = (DiskErrorKind::NotFound, "no such file or directory");
const IO_ERROR: Failure = (DiskErrorKind::Failed, "input/output error");
const TOO_SHORT: Failure = (DiskErrorKind::Failed, "read beyond the end of the file");
const FULL: Failure = (DiskErrorKind::Full, "no space left on device");

/// Decrements an armed failure's countdown and returns whether it fires now.
fn is_due(left: &mut Option<u64>) -> bool {
    *left = left.map(|left| left - 1);
    left.take_if(|left| *left == 0).is_some()
}

impl DiskState {
    fn error(&mut self, operation: &'static str, path: &str, failure: Failure) -> DiskError {
        let (kind, detail) = failure;
        let error = DiskError {
            kind,
            operation,
            path: format!("{}/{path}", self.label),
            detail: detail.into(),
        };
        if [IO_ERROR, FULL].contains(&failure) {
            self.record_incident(path, Some(error.clone()));
        }
        error
    }

    /// Starts any operation: checks for power and charges the cost.
    fn admit(&mut self, cycle: u64, bytes: usize) -> Result<(), Failure> {
        if self.is_severed(cycle) {
            return Err(SEVERED);
        }
        if is_due(&mut self.operation_countdown) {
            self.powered = false;
            return Err(SEVERED);
        }
        let kib_cost = (bytes as u64).saturating_mul(self.costs.kib_ns) / 1024;
        self.charge(self.costs.operation_ns + kib_cost);
        self.cost_ns += std::mem::take(&mut self.stall_ns);
        Ok(())
    }

    fn is_severed(&self, cycle: u64) -> bool {
        cycle != self.cycle || !self.powered
    }

    fn charge(&mut self, cost_ns: u64) {
        self.cost_ns += cost_ns.saturating_mul(self.slowness);
    }

    /// Starts a mutating operation, during which power may be lost.
    fn admit_change(&mut self, cycle: u64, point: Option<ChangePoint>) -> Result<(), Failure> {
        self.admit(cycle, 0)?;
        if self.count_change(point) { Err(SEVERED) } else { Ok(()) }
    }

    /// Counts a mutating operation and returns whether power is lost during it.
    fn count_change(&mut self, point: Option<ChangePoint>) -> bool {
        self.stats.change_count += 1;
        if self.crash_kind.is_some() && self.crash_kind != point {
            return !self.powered;
        }
        if is_due(&mut self.crash_countdown) {
            self.powered = false;
        }
        !self.powered
    }

    fn admit_sync(&mut self, cycle: u64, point: ChangePoint) -> Result<(), Failure> {
        self.admit_change(cycle, Some(point))?;
        self.charge(self.costs.sync_ns);
        self.stats.sync_count += 1;
        if is_due(&mut self.sync_failure) {
            self.failure_count += 1;
            return Err(IO_ERROR);
        }
        Ok(())
    }

    /// Takes the space for these bytes of a file, and for any gap between its end and them.
    fn take_space(&mut self, id: FileId, bytes: Range<usize>) -> Result<(), Failure> {
        let file = self.file(id);
        let size = file.image.size();
        let pages = bytes.start.min(size) / PAGE_SIZE_BYTES..bytes.end.div_ceil(PAGE_SIZE_BYTES);
        let filled: Vec<usize> = file.holes.range(pages).copied().collect();
        let within_count = filled.partition_point(|page| *page < size / PAGE_SIZE_BYTES);
        let growth = (bytes.end.saturating_sub(size) + within_count * PAGE_SIZE_BYTES) as u64;
        if self.capacity_bytes.is_some_and(|it| growth > 0 && it < self.size_bytes() + growth) {
            self.failure_count += 1;
            return Err(FULL);
        }
        filled.iter().for_each(|page| _ = self.file(id).holes.remove(page));
        Ok(())
    }

    fn open(&mut self, cycle: u64, path: &str) -> Result<FileId, Failure> {
        self.admit(cycle, 0)?;
        let id = self.names.lookup(path).ok_or(NOT_FOUND)?;
        self.file(id).open_count += 1;
        Ok(id)
    }

    fn create(&mut self, cycle: u64, path: &str) -> Result<FileId, Failure> {
        self.admit_change(cycle, Some(ChangePoint::Create))?;
        if !self.names.has_dir_of(path) {
            return Err(NOT_FOUND);
        }
        let id = if let Some(id) = self.names.lookup(path) {
            self.image_mut(id).set_len(0);
            id
        } else {
            self.file_count += 1;
            let id = FileId(self.file_count);
            let image = Arc::new(Image::new(self.keeps_versions));
            self.files.insert(id, File { image, ..File::default() });
            self.names.bind(path, id);
            id
        };
        self.file(id).open_count += 1;
        self.copy_at_name(path);
        Ok(id)
    }

    fn rename(&mut self, cycle: u64, source: &str, target: &str) -> Result<(), Failure> {
        self.admit_change(cycle, Some(ChangePoint::Rename))?;
        let id = self.names.lookup(source).ok_or(NOT_FOUND)?;
        if !self.names.has_dir_of(target) {
            return Err(NOT_FOUND);
        }
        self.names.rename(source, target, id);
        self.copy_at_name(target);
        Ok(())
    }

    fn remove(&mut self, cycle: u64, path: &str) -> Result<(), Failure> {
        self.admit_change(cycle, Some(ChangePoint::Remove))?;
        let id = self.names.lookup(path).ok_or(NOT_FOUND)?;
        self.names.unbind(path, id);
        self.copy_at_name(path);
        Ok(())
    }

    fn sync_dir(&mut self, cycle: u64, dir: &str) -> Result<(), Failure> {
        self.admit_sync(cycle, ChangePoint::SyncDir)?;
        if !self.names.has_dir(dir) {
            return Err(NOT_FOUND);
        }
        self.names.sync(dir);
        self.reap();
        Ok(())
    }

    fn read(&mut self, handle: &SimFile, offset: u64, buffer: &mut [u8]) -> Result<(), Failure> {
        let (file, offset) = self.admit_read(handle, offset, buffer.len())?;
        file.image.read_at(offset, buffer).then_some(()).ok_or(TOO_SHORT)?;
        file.misread(offset, buffer);
        Ok(())
    }

    fn read_vec(&mut self, handle: &SimFile, offset: u64, size: usize) -> Result<Vec<u8>, Failure> {
        let (file, offset) = self.admit_read(handle, offset, size)?;
        let mut bytes = file.image.read_vec(offset, size).ok_or(TOO_SHORT)?;
        file.misread(offset, &mut bytes);
        Ok(bytes)
    }

    /// Starts a read and returns the file and the offset.
    fn admit_read(
        &mut self,
        handle: &SimFile,
        offset: u64,
        size: usize,
    ) -> Result<(&mut File, usize), Failure> {
        self.admit(handle.cycle, size)?;
        self.stats.read_count += 1;
        self.stats.read_bytes += size as u64;
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let fails_once = is_due(&mut self.read_failure);
        let file = self.file(handle.file);
        if fails_once || !file.image.is_readable(offset, size) {
            self.failure_count += 1;
            self.has_read_failed = true;
            return Err(IO_ERROR);
        }
        // Reading a file that was truncated to nothing reveals that damage too.
        let end = offset.saturating_add(size).max(1);
        let sectors = offset / SECTOR_SIZE_BYTES..end.div_ceil(SECTOR_SIZE_BYTES);
        if file.image.has_damage_in(sectors.clone())
            || file.misreads.range(sectors).next().is_some()
        {
            self.record_incident(&handle.path, None);
        }
        Ok((self.file(handle.file), offset))
    }

    fn write(&mut self, handle: &SimFile, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        let too_far = (DiskErrorKind::Failed, "offset out of range");
        let offset = usize::try_from(offset).map_err(|_| too_far)?;
        let end = offset.checked_add(bytes.len()).ok_or(too_far)?;
        self.admit(handle.cycle, bytes.len())?;
        self.take_space(handle.file, offset..end)?;
        if is_due(&mut self.write_failure) {
            self.failure_count += 1;
            return Err(IO_ERROR);
        }
        let power_lost = self.count_change(Some(ChangePoint::Write));
        let count = if power_lost { self.torn_size(offset, bytes.len()) } else { bytes.len() };
        self.stats.write_count += 1;
        self.stats.written_bytes += count as u64;
        self.image_mut(handle.file).write_at(offset, &bytes[..count]);
        drop(self.file(handle.file).take_misreads(offset, count));
        if power_lost { Err(SEVERED) } else { Ok(()) }
    }

    /// Returns how many of `size` bytes are written before the power loss, in whole sectors.
    fn torn_size(&self, offset: usize, size: usize) -> usize {
        let first = offset / SECTOR_SIZE_BYTES;
        let sector_count = (offset + size).div_ceil(SECTOR_SIZE_BYTES) - first;
        let drawn = Prng::new(self.stats.change_count).below(sector_count as u64 + 1);
        let done = usize::try_from(drawn).expect("bounded by sector_count");
        ((first + done) * SECTOR_SIZE_BYTES).clamp(offset, offset + size) - offset
    }

    fn set_len(&mut self, handle: &SimFile, size: u64, allocates: bool) -> Result<(), Failure> {
        self.admit_change(handle.cycle, None)?;
        let size = usize::try_from(size).map_err(|_| FULL)?;
        let present = self.file(handle.file).image.size();
        if allocates || !self.is_sparse {
            self.take_space(handle.file, 0..size)?;
        }
        let leaves_holes = self.is_sparse && !allocates;
        let holes = &mut self.file(handle.file).holes;
        if size > present {
            drop(holes.split_off(&(present / PAGE_SIZE_BYTES)));
        }
        if leaves_holes {
            holes.extend(present.div_ceil(PAGE_SIZE_BYTES)..size / PAGE_SIZE_BYTES);
        }
        self.image_mut(handle.file).set_len(size);
        drop(self.file(handle.file).take_misreads(size, usize::MAX));
        if size < present {
            self.copy_at_size();
        }
        Ok(())
    }

    fn sync(&mut self, handle: &SimFile) -> Result<(), Failure> {
        let admitted = self.admit_sync(handle.cycle, ChangePoint::Sync);
        if handle.cycle != self.cycle {
            return admitted;
        }
        let powered = self.powered;
        let marks_clean = self.marks_clean;
        if admitted.is_ok() && self.file(handle.file).image.has_new_size() {
            self.copy_at_size();
        }
        let file = self.file(handle.file);
        assert!(!file.sync_failed, "a failed sync must not be retried");
        if admitted.is_ok() {
            let sectors = self.image_mut(handle.file).sync() as u64;
            self.stats.synced_sectors += sectors;
        } else {
            file.sync_failed = powered;
            if powered && marks_clean {
                Arc::make_mut(&mut file.image).mark_falsely_clean();
            }
        }
        admitted
    }
}

impl Disk for SimDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let file = self.act("open", path, |state| state.open(self.cycle, path))?;
        Ok(Box::new(self.file_handle(file, path)))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let file = self.act("create", path, |state| state.create(self.cycle, path))?;
        Ok(Box::new(self.file_handle(file, path)))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.act("create_dir", path, |state| {
            state.admit_change(self.cycle, None)?;
            state.names.make_dir(path);
            Ok(())
        })
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        self.act("rename", source, |state| state.rename(self.cycle, source, target))
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.act("remove", path, |state| state.remove(self.cycle, path))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        self.act("list", dir, |state| {
            state.admit(self.cycle, 0)?;
            if state.names.has_dir(dir) { Ok(state.names.list(dir)) } else { Err(NOT_FOUND) }
        })
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        self.act("sync_dir", dir, |state| state.sync_dir(self.cycle, dir))
    }

    /// Takes the time of one sync. Power can still be lost between any two.
    fn sync_together(&self, files: &[&dyn DiskFile], dirs: &[&str]) -> Result<(), DiskError> {
        files.iter().try_for_each(|file| file.sync())?;
        dirs.iter().try_for_each(|dir| self.sync_dir(dir))?;
        let overlapped_count = (files.len() + dirs.len()).saturating_sub(1) as u64;
        let mut state = lock(&self.state);
        let saved_ns = (overlapped_count * state.costs.sync_ns).saturating_mul(state.slowness);
        state.cost_ns = state.cost_ns.saturating_sub(saved_ns);
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.act("measure", "", |state| {
            state.admit(self.cycle, 0)?;
            let used = state.size_bytes();
            match state.capacity_bytes {
                Some(capacity) if !state.is_quota => Ok(capacity.saturating_sub(used)),
                _ => Ok(u64::MAX),
            }
        })
    }
}

impl SimDisk {
    fn act<T>(
        &self,
        operation: &'static str,
        path: &str,
        action: impl FnOnce(&mut DiskState) -> Result<T, Failure>,
    ) -> Result<T, DiskError> {
        let mut state = lock(&self.state);
        action(&mut state).map_err(|failure| state.error(operation, path, failure))
    }

    fn file_handle(&self, file: FileId, path: &str) -> SimFile {
        SimFile { state: Arc::clone(&self.state), cycle: self.cycle, file, path: path.to_owned() }
    }
}

impl SimFile {
    fn act<T>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut DiskState) -> Result<T, Failure>,
    ) -> Result<T, DiskError> {
        let mut state = lock(&self.state);
        action(&mut state).map_err(|failure| state.error(operation, &self.path, failure))
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.act("read", |state| state.read(self, offset, buffer))
    }

    fn read_vec(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        self.act("read", |state| state.read_vec(self, offset, size))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.act("write", |state| state.write(self, offset, bytes))
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.act("size", |state| {
            state.admit(self.cycle, 0)?;
            Ok(state.file(self.file).image.size() as u64)
        })
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.act("set_len", |state| state.set_len(self, size, false))
    }

    fn allocate(&self, size: u64) -> Result<(), DiskError> {
        self.act("set_len", |state| state.set_len(self, size, true))
    }

    fn is_severed(&self) -> bool {
        lock(&self.state).is_severed(self.cycle)
    }

    fn is_detached(&self) -> bool {
        let state = lock(&self.state);
        !state.is_severed(self.cycle) && state.names.lookup(&self.path) != Some(self.file)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.act("sync", |state| state.sync(self))
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        if self.cycle != state.cycle {
            return;
        }
        let file = state.file(self.file);
        file.open_count -= 1;
        if file.open_count == 0 && state.names.lookup(&self.path) != Some(self.file) {
            state.reap();
        }
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFile({}, cycle {})", self.path, self.cycle)
    }
}
