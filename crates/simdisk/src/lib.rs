//! An in-memory [`kvraft_base::Disk`] that simulates power loss.
//!
//! Synced data is durable. [`SimDisk::crash`] randomly loses, keeps or tears unsynced data. Handles
//! are cheap: they share one store behind a mutex, which is uncontended because a simulation runs
//! on one thread.
//!
//! Invariants:
//! - content synced under a durable name survives every crash;
//! - after a crash, each byte of a file has its last synced value, its last written value, or zero
//!   in a region by which the file grew (but see [`SimDisk::with_intermediate_versions`]);
//! - a handle from before a crash always returns [`kvraft_base::DiskErrorKind::Severed`];
//! - the same calls with the same seed give the same bytes.
//!
//! In addition, the simulator can inject silent corruption with the methods in `decay.rs`.
//!
//! A process must not retry a failed sync; doing so panics. The next process's sync may falsely
//! report success, see [`SimDisk::arm_sync_failure`].

#![warn(missing_docs)]

mod copies;
mod costs;
mod decay;
mod files;
mod image;
mod incidents;
mod names;
mod operations;
mod pages;
mod policy;
#[cfg(test)]
mod tests;
mod undo;
mod versions;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kvraft_base::Prng;

pub use copies::CopyCounts;
pub use costs::{DiskCosts, DiskStats};
pub use decay::IntactFile;
use image::Image;
pub use incidents::Incident;
use names::{FileId, Names};
pub use policy::{ContentLoss, CrashPolicy, NameLoss};

/// The sector size. A power loss keeps or loses data in these units.
pub const SECTOR_SIZE_BYTES: usize = 512;

/// A kind of disk operation during which power may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangePoint {
    /// A write of content.
    Write,
    /// A file sync, with writes pending.
    Sync,
    /// A directory sync, with name changes pending.
    SyncDir,
    /// A file creation.
    Create,
    /// A rename.
    Rename,
    /// A file removal.
    Remove,
}

impl ChangePoint {
    /// All change points.
    pub const ALL: [Self; 6] =
        [Self::Write, Self::Sync, Self::SyncDir, Self::Create, Self::Rename, Self::Remove];

    /// The name used in the simulator's fault plans.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Sync => "sync",
            Self::SyncDir => "sync-dir",
            Self::Create => "create",
            Self::Rename => "rename",
            Self::Remove => "remove",
        }
    }
}

/// The active faults of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskTrouble {
    /// The factor by which all operations are slowed down.
    pub slowness: u64,
    /// Whether the capacity is limited.
    pub is_bounded: bool,
    /// Whether a sync or write failure is armed.
    pub is_armed: bool,
}

#[derive(Clone, Debug, Default)]
struct File {
    /// The file's content, shared copy-on-write with copies of the disk.
    image: Arc<Image>,
    /// Open handles in the current power cycle. An unlinked file lives as long as one is open.
    open_count: u64,
    /// A sync of this file has failed; the process must end.
    sync_failed: bool,
    /// Maps a sector to the sector whose content its next read returns.
    misreads: BTreeMap<usize, usize>,
    /// The pages that take no space, by their number. Some may lie beyond the end, because a power
    /// loss can undo a truncation.
    holes: BTreeSet<usize>,
}

/// The state shared by all handles.
#[derive(Clone, Debug, Default)]
struct DiskState {
    label: Arc<str>,
    files: BTreeMap<FileId, File>,
    file_count: u64,
    /// Whether new files record every content and size that they have between two syncs.
    keeps_versions: bool,
    names: Names,
    /// Incremented by each power loss and process exit. Handles from earlier cycles return
    /// `Severed`.
    cycle: u64,
    /// False from a scheduled power loss until the next power cycle starts.
    powered: bool,
    /// Mutating operations left until power is lost, including the interrupted one.
    crash_countdown: Option<u64>,
    /// Operations of any kind left until power is lost, including the failing one.
    operation_countdown: Option<u64>,
    /// Syncs left until one fails, including the failing one.
    sync_failure: Option<u64>,
    /// Whether the failing sync marks unwritten pages as clean.
    marks_clean: bool,
    /// The kind of mutating operation that `crash_countdown` counts; `None` counts all.
    crash_kind: Option<ChangePoint>,
    /// Writes left until one fails, including the failing one.
    write_failure: Option<u64>,
    /// Reads left until one fails, including the failing one.
    read_failure: Option<u64>,
    /// The operations since the last power loss or process exit that hit an injected failure or a
    /// full disk.
    failure_count: u64,
    /// Whether a read has failed.
    has_read_failed: bool,
    incidents: Vec<Incident>,
    /// Multiplier for all costs.
    slowness: u64,
    /// Extra latency of the next operation.
    stall_ns: u64,
    capacity_bytes: Option<u64>,
    /// Whether the capacity is a quota, which the reported free space does not reflect.
    is_quota: bool,
    /// Whether extending a file leaves a hole.
    is_sparse: bool,
    costs: DiskCosts,
    cost_ns: u64,
    stats: DiskStats,
    copies: copies::Copies,
}

/// A handle to a simulated disk. As a [`kvraft_base::Disk`] it is valid for one power cycle; the
/// simulator's control methods work across cycles.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    cycle: u64,
}

/// Ignores lock poisoning, because a simulation that panics must still be able to invalidate its
/// disk handles with [`SimDisk::sever`].
fn lock(state: &Mutex<DiskState>) -> MutexGuard<'_, DiskState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Control methods for the simulator.
impl SimDisk {
    /// An empty disk; `label` names it in errors.
    #[must_use]
    pub fn new(label: &str, costs: DiskCosts) -> Self {
        let state = DiskState {
            label: label.into(),
            powered: true,
            slowness: 1,
            costs,
            ..DiskState::default()
        };
        Self { state: Arc::new(Mutex::new(state)), cycle: 0 }
    }

    /// Makes files created from now on record every content and size that they have between two
    /// syncs, which costs time and memory. A crash with [`ContentLoss::Each`] may then leave each
    /// sector, and the size, at any of those intermediate versions.
    #[must_use]
    pub fn with_intermediate_versions(self) -> Self {
        lock(&self.state).keeps_versions = true;
        self
    }

    /// Simulates a power loss: severs all handles and applies `policy` to unsynced data.
    pub fn crash(&self, prng: &mut Prng, policy: CrashPolicy) {
        lock(&self.state).crash(prng, policy);
    }

    /// Simulates a process exit without power loss: severs all handles, loses nothing, and leaves
    /// unsynced data unsynced.
    pub fn sever(&self) {
        lock(&self.state).end_cycle();
    }

    /// Returns a handle for a new process, on the state that the last crash left.
    #[must_use]
    pub fn reboot(&self) -> Self {
        Self { state: Arc::clone(&self.state), cycle: lock(&self.state).cycle }
    }

    /// Schedules a power loss during the `change_count`-th change (create, write, rename, sync, …)
    /// from now. That change and all later operations return
    /// [`kvraft_base::DiskErrorKind::Severed`]. An interrupted write may be partial. Call
    /// [`SimDisk::crash`] once the process has seen the error.
    ///
    /// # Panics
    /// If `change_count` is 0.
    pub fn set_crash_point(&self, change_count: u64) {
        assert!(change_count > 0, "the operation count must be at least 1");
        let mut state = lock(&self.state);
        state.crash_countdown = Some(change_count);
        state.crash_kind = None;
    }

    /// Like [`SimDisk::set_crash_point`], but counts only one kind of change. This targets the
    /// riskiest moments: a sync with writes pending, or the gap between a rename and its directory
    /// sync.
    ///
    /// # Panics
    /// If `change_count` is 0.
    pub fn set_crash_point_at(&self, point: ChangePoint, change_count: u64) {
        assert!(change_count > 0, "the operation count must be at least 1");
        let mut state = lock(&self.state);
        state.crash_countdown = Some(change_count);
        state.crash_kind = Some(point);
    }

    /// Lets `operation_count` more operations succeed and then cuts the power. Unlike
    /// [`SimDisk::set_crash_point`], it counts reads too, and the failing operation has no effect.
    pub fn lose_power_after(&self, operation_count: u64) {
        lock(&self.state).operation_countdown = Some(operation_count.saturating_add(1));
    }

    /// Cancels a scheduled power loss that has not happened yet.
    pub fn clear_crash_point(&self) {
        let mut state = lock(&self.state);
        state.crash_countdown = None;
        state.operation_countdown = None;
    }

    /// Whether a scheduled power loss has happened and [`SimDisk::crash`] has not been called
    /// since.
    #[must_use]
    pub fn has_lost_power(&self) -> bool {
        !lock(&self.state).powered
    }

    /// Makes the `sync_count`-th sync from now fail, once. With `marks_clean`, the unwritten pages
    /// are marked clean, as on most file systems. They then never reach the disk, although reads
    /// return them until power is lost and the next process's sync reports success.
    ///
    /// # Panics
    /// If `sync_count` is 0.
    pub fn arm_sync_failure(&self, sync_count: u64, marks_clean: bool) {
        assert!(sync_count > 0, "the operation count must be at least 1");
        let mut state = lock(&self.state);
        state.sync_failure = Some(sync_count);
        state.marks_clean = marks_clean;
    }

    /// Lists leftovers that no running server needs: temporary files of interrupted operations,
    /// and open but unlinked files.
    pub fn leftover_files(&self) -> Vec<String> {
        let state = lock(&self.state);
        let endings = [".new", ".rebuild", ".refound"];
        let is_left = |path: &&str| endings.iter().any(|ending| path.ends_with(ending));
        let mut left: Vec<String> =
            state.names.paths().filter(is_left).map(str::to_owned).collect();
        let named = state.names.live_files();
        let nameless = |(id, file): &(&FileId, &File)| file.open_count > 0 && !named.contains(id);
        let count = state.files.iter().filter(nameless).count();
        left.extend((count > 0).then(|| format!("{count} open files without a name")));
        left
    }

    /// Whether reads return data that no sync has written or will write.
    #[must_use]
    pub fn has_falsely_clean_pages(&self) -> bool {
        lock(&self.state).files.values().any(|file| file.image.has_falsely_clean())
    }

    /// Makes the `write_count`-th write from now fail, once, without writing anything.
    ///
    /// # Panics
    /// If `write_count` is 0.
    pub fn arm_write_failure(&self, write_count: u64) {
        assert!(write_count > 0, "the operation count must be at least 1");
        lock(&self.state).write_failure = Some(write_count);
    }

    /// Clears armed failures, slowdowns and the capacity limit. Unreadable sectors remain, like
    /// other damage; see [`SimDisk::mend_sectors`].
    pub fn mend(&self) {
        let mut state = lock(&self.state);
        state.sync_failure = None;
        state.write_failure = None;
        state.read_failure = None;
        state.capacity_bytes = None;
        state.slowness = 1;
        state.stall_ns = 0;
    }

    /// Returns the faults that last longer than one operation.
    #[must_use]
    pub fn trouble(&self) -> DiskTrouble {
        let state = lock(&self.state);
        DiskTrouble {
            slowness: state.slowness.max(1),
            is_bounded: state.capacity_bytes.is_some(),
            is_armed: state.sync_failure.is_some() || state.write_failure.is_some(),
        }
    }

    /// Whether an operation hit an injected failure or a full disk since the process started.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failure_count() > 0
    }

    /// The number of operations that count for [`Self::has_failed`].
    #[must_use]
    pub fn failure_count(&self) -> u64 {
        lock(&self.state).failure_count
    }

    /// Makes all operations take `factor` times as long; 1 restores normal speed.
    pub fn set_slowness(&self, factor: u64) {
        lock(&self.state).slowness = factor.max(1);
    }

    /// Delays the next operation by `lasts`.
    pub fn stall(&self, lasts: Duration) {
        lock(&self.state).stall_ns = u64::try_from(lasts.as_nanos()).unwrap_or(u64::MAX);
    }

    /// Limits [`Self::size_bytes`]. Growth beyond it fails with
    /// [`kvraft_base::DiskErrorKind::Full`].
    pub fn set_capacity(&self, capacity_bytes: Option<u64>) {
        let mut state = lock(&self.state);
        state.capacity_bytes = capacity_bytes;
        state.is_quota = false;
    }

    /// From now on, extending a file takes no space until the new part is written or allocated, as
    /// on most file systems.
    pub fn allow_sparse_files(&self) {
        lock(&self.state).is_sparse = true;
    }

    /// Like [`SimDisk::set_capacity`], but the disk keeps reporting unlimited free space.
    pub fn set_quota(&self, quota_bytes: u64) {
        let mut state = lock(&self.state);
        state.capacity_bytes = Some(quota_bytes);
        state.is_quota = true;
    }

    /// Virtual time spent in operations since the last call.
    #[must_use]
    pub fn take_cost(&self) -> Duration {
        self.end_step().0
    }

    /// Combines [`SimDisk::take_cost`] and [`SimDisk::has_lost_power`]. The simulator needs both
    /// after every `step` call of a server, and this takes the lock only once.
    pub fn end_step(&self) -> (Duration, bool) {
        let mut state = lock(&self.state);
        let cost_ns = std::mem::take(&mut state.cost_ns);
        (Duration::from_nanos(cost_ns), !state.powered)
    }

    /// Returns the operation counters.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        lock(&self.state).stats
    }

    /// Total size of all files reachable through a name or a handle, excluding holes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        lock(&self.state).size_bytes()
    }
}

impl File {
    fn used_bytes(&self) -> usize {
        let beyond_count = self.holes.range(self.image.size() / pages::PAGE_SIZE_BYTES..).count();
        self.image.size() - (self.holes.len() - beyond_count) * pages::PAGE_SIZE_BYTES
    }
}

impl DiskState {
    fn crash(&mut self, prng: &mut Prng, policy: CrashPolicy) {
        self.end_cycle();
        self.stats.crash_count += 1;
        self.names.crash(prng, policy);
        self.reap();
        for file in self.files.values_mut() {
            if file.image.is_dirty() || file.image.has_falsely_clean() {
                Arc::make_mut(&mut file.image).crash(prng, policy);
            }
        }
    }

    fn end_cycle(&mut self) {
        self.cycle += 1;
        self.powered = true;
        self.crash_countdown = None;
        self.crash_kind = None;
        self.operation_countdown = None;
        self.sync_failure = None;
        self.write_failure = None;
        self.read_failure = None;
        self.failure_count = 0;
        self.incidents.iter_mut().for_each(|incident| incident.is_current = false);
        for file in self.files.values_mut() {
            file.open_count = 0;
            file.sync_failed = false;
        }
        self.reap();
    }

    /// Drops files that no name, pending name change or handle refers to.
    fn reap(&mut self) {
        let reachable = self.names.reachable();
        self.files.retain(|id, file| file.open_count > 0 || reachable.contains(id));
    }

    fn size_bytes(&self) -> u64 {
        self.files.values().map(|file| file.used_bytes() as u64).sum()
    }

    fn file(&mut self, id: FileId) -> &mut File {
        self.files
            .get_mut(&id)
            .expect("`reap` never drops a file that has a name or an open handle")
    }

    fn image_mut(&mut self, id: FileId) -> &mut Image {
        Arc::make_mut(&mut self.file(id).image)
    }
}

impl Default for SimDisk {
    /// An empty disk without latency.
    fn default() -> Self {
        Self::new("disk", DiskCosts::FREE)
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimDisk({}, cycle {})", lock(&self.state).label, self.cycle)
    }
}
