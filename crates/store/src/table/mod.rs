//! The table: the state as of the last checkpoint, stored in a redb database and in
//! record segments ([`records`]).
//!
//! redb offers copy-on-write views for snapshots and backups, has no background threads, and has a
//! storage trait. Each commit is durable and two-phase, because with one-phase commits a single
//! corrupt byte could make redb silently reopen at an older commit. Commits of a large table also
//! record the free pages, so that a restart after a crash need not scan it. For a small table, the
//! scan is cheaper than these records.
//!
//! Invariants:
//! - a file becomes the table only by rename, once it is complete and synced, so creation and
//!   snapshot installation are atomic;
//! - each commit records the resulting applied position, which never decreases;
//! - after the first failure, all operations are rejected. Dropping a table whose disk is gone
//!   writes nothing and does not panic.

mod blocks;
mod changes;
mod copied_pages;
#[cfg(test)]
mod crashes;
mod detached;
mod fill;
mod inspect;
mod pages;
pub(crate) mod records;
pub(crate) mod resume;
mod rewrite;
mod salvage;
pub(crate) mod set_aside;
mod snapshot;
mod space;
mod sums;
mod temp;
mod view;

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use kvraft_base::{
    Checkpoint, Damage, Disk, DiskError, META_APPLIED, META_MEMBERS, Members, Position, Reader,
    Records, RowVisitor, TableId, TableOp, Writer,
};
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};

pub(crate) use self::{
    blocks::binding::{is_table, read_binding, write_binding},
    fill::TableBuilder,
    inspect::is_used,
    temp::stage_empty,
};
use self::{
    blocks::{Backend, Blocks},
    changes::apply,
    records::{Cleaning, Plan, SegmentList, Shared, Sizes, files},
    space::RowSpace,
};
pub use self::{
    blocks::{BlockFindings, BlockScan},
    changes::RowChange,
    copied_pages::CopiedPages,
    records::{CleaningGoal, DamagedRecord, Verified, is_record_damage},
    rewrite::Rewrite,
    salvage::{Loss, SalvagedTable},
    set_aside::SetAside,
    snapshot::{Export, Import},
    space::Space,
    view::TableView,
};
pub(crate) use crate::directory::table_files::{TABLE_PATH, TABLE_TEMP_PATH};
use crate::{
    directory::{held::Hold, replacement::Replacement, table_files::mark_damaged},
    error::{TableError, found},
    options::Options,
};

type Definition = TableDefinition<'static, &'static [u8], &'static [u8]>;

fn definition(table: TableId) -> Definition {
    TableDefinition::new(match table {
        TableId::Records => "records",
        TableId::Sessions => "sessions",
        TableId::Meta => "meta",
        TableId::Leases => "leases",
        TableId::Auth => "auth",
        TableId::Index => "index",
    })
}

/// A redb database and its underlying block file.
struct Store {
    disk: Box<dyn Disk>,
    database: Database,
    blocks: Arc<Blocks>,
    segments: Shared,
    sizes: Sizes,
    /// Table size in bytes from which a commit records the free pages.
    quick_repair_from_bytes: u64,
    /// The file, if it was opened for an inspection.
    hold: Option<Hold>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("path", &self.blocks.path()).finish_non_exhaustive()
    }
}

impl Store {
    fn open(disk: &dyn Disk, path: &str, options: &Options) -> Result<Self, TableError> {
        Self::of_blocks(disk, Blocks::open(disk.open(path)?, path)?, options, false)
    }

    /// Opens the database in `blocks`, or creates one if `new` is set.
    fn of_blocks(
        disk: &dyn Disk,
        blocks: Blocks,
        options: &Options,
        new: bool,
    ) -> Result<Self, TableError> {
        let blocks = Arc::new(blocks);
        if blocks.is_empty() && !new {
            // redb would silently initialize an empty file as a new database.
            let detail = "the file is empty".into();
            return Err(Damage::Lost { what: blocks.path().into(), detail }.into());
        }
        let backend = Backend(Arc::clone(&blocks));
        let opened = Database::builder()
            .set_cache_size(options.page_cache_bytes())
            .create_with_backend(backend);
        let quick_repair_from_bytes = options.quick_repair_from_bytes;
        let database = opened.map_err(|error| fault(&blocks, &error))?;
        let segments = Shared::new(options.cache_size_bytes);
        let sizes = Sizes::new(options);
        let disk = disk.handle();
        Ok(Self { disk, database, blocks, segments, sizes, quick_repair_from_bytes, hold: None })
    }

    fn fault(&self, error: &dyn fmt::Display) -> Damage {
        let damage = fault(&self.blocks, error);
        self.mark_damaged(&damage);
        damage
    }

    /// Records table damage, so that the next start rebuilds the table even if it does not detect
    /// the damage itself. Errors are ignored, because the process exits either way.
    fn mark_damaged(&self, damage: &Damage) {
        let is_held = self.hold.as_ref().is_some_and(|hold| !hold.is_released());
        // The marker applies to the current table, not to a temporary or replaced one. While writes
        // are held, the directory must stay unchanged.
        if self.blocks.path() != TABLE_PATH || self.blocks.is_replaced() || is_held {
            return;
        }
        match (damage, self.blocks.failed_read()) {
            (Damage::Lost { .. }, _) => drop(mark_damaged(&*self.disk, damage)),
            (Damage::Disk(error), Some((offset, size))) if error.is_read_failure() => {
                drop(crate::directory::unreadable::mark_table(&*self.disk, offset, size));
            }
            (Damage::Disk(_), _) => {}
        }
    }

    /// Runs `change` in one durable transaction.
    fn write(
        &self,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), Damage> {
        let run = || -> Result<(), redb::Error> {
            let mut transaction = self.database.begin_write()?;
            transaction.set_durability(Durability::Immediate)?;
            transaction.set_two_phase_commit(true);
            transaction.set_quick_repair(self.quick_repair_from_bytes <= self.blocks.len());
            change(&transaction)?;
            transaction.commit()?;
            Ok(())
        };
        run().map_err(|error| self.fault(&error))
    }

    /// Closes the database, and returns any failure of the final commit, which a drop ignores.
    fn close(self) -> Result<(), Damage> {
        let blocks = Arc::clone(&self.blocks);
        drop(self);
        blocks.failure().map_or(Ok(()), Err)
    }

    fn read_meta(&self, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        let read = || -> Result<_, redb::Error> {
            let rows = self.database.begin_read()?.open_table(definition(TableId::Meta))?;
            Ok(rows.get(key)?.map(|value| Bytes::copy_from_slice(value.value())))
        };
        read().map_err(|error| self.fault(&error))
    }

    fn applied(&self) -> Result<Position, Damage> {
        let Some(value) = self.read_meta(META_APPLIED)? else {
            return Ok(Position::ZERO);
        };
        Position::decode(&mut Reader::new(value)).map_err(|error| Damage::Lost {
            what: format!("{}, applied position", self.blocks.path()),
            detail: error.to_string(),
        })
    }

    fn members(&self) -> Result<Option<Members>, Damage> {
        let Some(value) = self.read_meta(META_MEMBERS)? else { return Ok(None) };
        Members::decode(value).map(Some).map_err(|error| Damage::Lost {
            what: format!("{}, members", self.blocks.path()),
            detail: error.to_string(),
        })
    }
}

impl Drop for Store {
    /// Saves time if the simulated disk is gone: on drop, redb would prepare a whole final commit
    /// before noticing. So run an integrity check, which fails immediately and makes redb skip that
    /// commit.
    fn drop(&mut self) {
        if self.blocks.is_severed() {
            drop(self.database.check_integrity());
        }
    }
}

/// Returns the block layer's first failure, or redb's error if there was none.
fn fault(blocks: &Blocks, error: &dyn fmt::Display) -> Damage {
    blocks
        .failure()
        .unwrap_or_else(|| Damage::Lost { what: blocks.path().into(), detail: error.to_string() })
}

/// The state as of the last checkpoint. It has one writer; [`Table::reader`] creates readers.
#[derive(Debug)]
pub struct Table {
    store: Arc<Store>,
    applied: Position,
    space: RowSpace,
    sizes: Sizes,
    /// The list of record segments. `None` until [`Table::enable_segments`] is called.
    segments: Option<SegmentList>,
    cleaning: Cleaning,
    /// Bytes of records committed since the last call of [`Table::migrate`], which must catch up
    /// with them.
    tail_growth_bytes: usize,
    /// Pending row changes that the next commit applies before its own.
    changes_due: Vec<RowChange>,
    /// The row changes of the last commit, until they are taken.
    changes: Vec<RowChange>,
    has_leftovers: bool,
    /// Shared with each [`Table::pinned_view`].
    pin: Arc<()>,
    has_retained_pages: bool,
    failure: Option<String>,
}

impl Table {
    /// Opens the table of a data directory, at startup or after an install.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the table is unreadable or corrupt.
    pub fn open(disk: &dyn Disk, options: &Options) -> Result<Self, TableError> {
        Self::new(Store::open(disk, TABLE_PATH, options)?, options).loaded()
    }

    /// Wraps `store` with the in-memory state of an empty table, without reading anything from it.
    fn new(store: Store, options: &Options) -> Self {
        Self {
            store: Arc::new(store),
            applied: Position::ZERO,
            space: RowSpace::default(),
            sizes: Sizes::new(options),
            segments: None,
            cleaning: Cleaning::default(),
            tail_growth_bytes: 0,
            changes_due: Vec::new(),
            changes: Vec::new(),
            has_leftovers: false,
            pin: Arc::default(),
            has_retained_pages: false,
            failure: None,
        }
    }

    fn loaded(mut self) -> Result<Self, TableError> {
        match self.load() {
            Ok(()) => Ok(self),
            Err(error) => {
                self.close()?;
                Err(error)
            }
        }
    }

    fn load(&mut self) -> Result<(), TableError> {
        self.applied = self.store.applied()?;
        self.space = RowSpace::of(&self.store, self.applied)?;
        self.segments = SegmentList::load(&self.view()?, self.sizes)?;
        if let Some(list) = self.segments.as_ref().filter(|list| list.is_used()) {
            let files = files::open(&*self.store.disk, list.lengths().into_keys())?;
            self.store.segments.publish(Arc::new(files));
        }
        Ok(())
    }

    /// Frees the segment files and bytes that this table does not list: those of an interrupted
    /// operation, of a suspended import, or of the table that it replaced. Returns the paths of the
    /// removed segments. No snapshot may be arriving, and the table's name must be durable.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove_unlisted_segments(&self, proof: Replacement) -> Result<Vec<String>, DiskError> {
        resume::remove_partial(&*self.store.disk)?;
        let files = self.store.segments.files().clone().unwrap_or_default();
        files::trim(&*self.store.disk, &self.segment_lengths(), &files, proof)
    }

    fn segment_lengths(&self) -> BTreeMap<u64, u64> {
        self.segments.as_ref().map(SegmentList::lengths).unwrap_or_default()
    }

    fn view(&self) -> Result<TableView, Damage> {
        TableView::begin(Arc::clone(&self.store))
    }

    fn into_store(self) -> Store {
        Arc::into_inner(self.store).expect("readers must be dropped before closing")
    }

    /// Closes the table, for callers that continue without it. It may be reopened only if this
    /// succeeds. Its readers must have been dropped.
    ///
    /// # Errors
    /// When the disk has failed, now or earlier.
    ///
    /// # Panics
    /// When a reader still exists.
    pub fn close(self) -> Result<(), DiskError> {
        match self.into_store().close() {
            Err(Damage::Disk(error)) => Err(error),
            Err(Damage::Lost { .. }) | Ok(()) => Ok(()),
        }
    }

    /// Records that another file has replaced this table, so that damage found by its remaining
    /// readers is not attributed to the new file.
    pub fn set_replaced(&self) {
        self.store.blocks.set_replaced();
    }

    /// The last entry whose effects are in the table.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// The configuration in effect at [`Table::applied`], or `None` for the bootstrap
    /// configuration.
    ///
    /// # Errors
    /// [`TableError::Damage`].
    pub fn members(&self) -> Result<Option<Members>, TableError> {
        Ok(self.store.members()?)
    }

    /// Commits a checkpoint atomically and durably.
    ///
    /// # Errors
    /// [`TableError`]. It is then unknown what is durable, and the process must exit.
    ///
    /// # Panics
    /// When the checkpoint does not advance the applied position, or does not record it.
    pub fn commit(&mut self, checkpoint: &Checkpoint) -> Result<(), TableError> {
        self.commit_with(checkpoint, std::iter::empty)
    }

    /// Commits a checkpoint together with `records`, which must return the same rows in each call.
    /// They are not collected, because that takes several times the memory of small records.
    ///
    /// # Errors
    /// The same as [`Table::commit`].
    ///
    /// # Panics
    /// In the same cases as [`Table::commit`].
    pub fn commit_with<I: Iterator<Item = TableOp>>(
        &mut self,
        checkpoint: &Checkpoint,
        records: impl Fn() -> I,
    ) -> Result<(), TableError> {
        self.check_not_failed()?;
        assert!(self.applied.index < checkpoint.applied.index, "the applied index must increase");
        assert!(self.applied.term <= checkpoint.applied.term, "the applied term must not decrease");
        assert!(records_its_position(checkpoint), "a checkpoint must record its position");
        let ops = || records().chain(checkpoint.ops.iter().cloned());
        self.write(checkpoint.applied, |table| table.plan_ops(ops))
    }

    /// Commits changes that leave the applied position as it is, atomically and durably.
    ///
    /// # Errors
    /// The same as [`Table::commit`].
    pub fn write_rows(&mut self, ops: &[TableOp]) -> Result<(), TableError> {
        self.write(self.applied, |table| table.plan_ops(|| ops.iter()))
    }

    /// Removes at least one obsolete row, and stops once the work done is comparable to writing
    /// `size_bytes`. `next` yields their keys until it returns `None`. Missing rows are ignored.
    ///
    /// # Errors
    /// The same as [`Table::commit`].
    pub fn remove(
        &mut self,
        table: TableId,
        next: &mut dyn FnMut() -> Option<Bytes>,
        size_bytes: usize,
    ) -> Result<(), TableError> {
        self.write(self.applied, |it| it.plan_removal(table, next, size_bytes))
    }

    /// Takes the changes that the last commit made to the table's own file, for
    /// [`Rewrite::follow`].
    pub fn take_changes(&mut self) -> Vec<RowChange> {
        std::mem::take(&mut self.changes)
    }

    /// Durably commits a plan, after which the table's applied position is `applied`.
    fn write(
        &mut self,
        applied: Position,
        plan: impl FnOnce(&mut Self) -> Result<Plan, Damage>,
    ) -> Result<(), TableError> {
        self.check_not_failed()?;
        let result = match plan(self) {
            // A full disk during planning does not mark the table as failed, because planning
            // changes no committed data.
            Err(Damage::Disk(error)) if error.is_out_of_space() => return Err(error.into()),
            planned => planned.and_then(|plan| self.commit_plan(applied, plan)),
        };
        Ok(result.inspect_err(|damage| self.failure = Some(damage.to_string()))?)
    }

    fn commit_plan(&mut self, applied: Position, plan: Plan) -> Result<(), Damage> {
        self.has_retained_pages = self.is_pinned();
        let Plan { mut changes, segments, dropped } = plan;
        changes.splice(..0, std::mem::take(&mut self.changes_due));
        let (list, files) = segments.unzip();
        let files = if list.as_ref().is_some_and(SegmentList::is_used) { files } else { None };
        // Publish new files before the commit, so that no reader sees a row without its file.
        if let Some(files) = &files {
            self.store.segments.publish(Arc::clone(files));
        }
        // Update a copy, so that a failed commit leaves the counters unchanged.
        let mut space = self.space;
        self.store.write(|transaction| {
            apply(transaction, &changes, &mut space)?;
            space.record(transaction, applied)
        })?;
        self.applied = applied;
        self.space = space;
        self.changes = changes;
        self.segments = list.or_else(|| self.segments.take());
        // Remove files only after the commit. Until then, a crash would restore rows that refer to
        // them.
        if let Some(mut files) = files
            && !dropped.is_empty()
        {
            Arc::make_mut(&mut files).retain(|number, _| !dropped.contains(number));
            self.store.segments.publish(files);
            files::remove(&*self.store.disk, &dropped)?;
        }
        Ok(())
    }

    /// The size of the table's file and segments, and the part of it that the rows use.
    #[must_use]
    pub fn space(&self) -> Space {
        let own = self.file_space();
        let (size, live) = self.segments.as_ref().map(SegmentList::space).unwrap_or_default();
        Space { size_bytes: own.size_bytes + size, in_use_bytes: own.in_use_bytes + live }
    }

    /// Like [`Table::space`], without the segments. This is what a [`Rewrite`] copies.
    #[must_use]
    pub fn file_space(&self) -> Space {
        let size_bytes = self.store.blocks.size_bytes();
        Space { size_bytes, in_use_bytes: self.space.0.min(size_bytes) }
    }

    /// The approximate part of [`Space::in_use_bytes`] that a record takes.
    #[must_use]
    pub fn record_space(&self, key: &[u8], size_bytes: usize) -> u64 {
        let row_bytes = key.len() + size_bytes;
        let is_in_segment = self.has_segments() && !self.is_migrating();
        if is_in_segment { row_bytes as u64 } else { space::row_space(row_bytes) }
    }

    /// Deletes the table and its segments. Their space returns once the table and its readers are
    /// dropped, and the next start creates an empty table.
    ///
    /// # Errors
    /// When the disk fails. The table is then either whole or missing.
    pub fn discard(&mut self, proof: Replacement) -> Result<(), DiskError> {
        self.failure = Some("the table was discarded".to_owned());
        self.set_replaced();
        let disk = &*self.store.disk;
        resume::remove_partial(disk)?;
        found(disk.remove(TABLE_PATH))?;
        disk.sync_dir("")?;
        files::trim(disk, &[].into(), &[].into(), proof).map(drop)
    }

    /// Whether an operation has failed in a way that makes the table unusable.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    fn check_not_failed(&self) -> Result<(), TableError> {
        match &self.failure {
            None => Ok(()),
            Some(detail) => Err(TableError::Poisoned {
                path: self.store.blocks.path().into(),
                detail: detail.clone(),
            }),
        }
    }

    /// Creates a reader for use by other threads.
    #[must_use]
    pub fn reader(&self) -> TableReader {
        TableReader { store: Arc::clone(&self.store) }
    }

    /// Opens a view that is held across many commits, for a backup or snapshot.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn pinned_view(&self) -> Result<TableView, Damage> {
        Ok(self.view()?.with_pin(Arc::clone(&self.pin)))
    }

    /// Whether a [`Table::pinned_view`] exists, so that commits free no pages.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.pin) > 1
    }

    /// Whether free pages may be unusable, because the table was pinned during the last commit.
    #[must_use]
    pub fn has_retained_pages(&self) -> bool {
        self.has_retained_pages
    }

    /// Starts a snapshot: a consistent view that is unaffected by later commits.
    ///
    /// # Errors
    /// [`TableError::Damage`].
    pub fn export(&self) -> Result<Export, TableError> {
        self.check_not_failed()?;
        Export::begin(self)
    }
}

fn records_its_position(checkpoint: &Checkpoint) -> bool {
    let mut expected = Writer::new();
    checkpoint.applied.encode(&mut expected);
    let recorded = checkpoint.ops.iter().rev().find_map(|op| match op {
        TableOp::Put { table: TableId::Meta, key, value } if key == META_APPLIED => Some(value),
        TableOp::Put { .. } | TableOp::Delete { .. } => None,
    });
    recorded == Some(&expected.finish())
}

/// Read access to the newest committed state; cheap to clone, usable from any thread.
///
/// It keeps the file open: drop all readers before the table is opened again.
#[derive(Clone, Debug)]
pub struct TableReader {
    store: Arc<Store>,
}

impl TableReader {
    /// Returns a view of the newest committed state, which makes repeated reads cheap.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn view(&self) -> Result<TableView, Damage> {
        TableView::begin(Arc::clone(&self.store))
    }

    /// The memory of the record cache.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.store.segments.cached_bytes()
    }

    /// Evicts the cached records that no read has hit since the last call.
    pub fn evict_unused(&self) {
        self.store.segments.evict_unused();
    }

    /// Records damage that the state machine found in the table, so that the next start rebuilds
    /// it.
    pub fn mark_damaged(&self, damage: &Damage) {
        self.store.mark_damaged(damage);
    }

    /// Takes the damaged records that reads, scans and cleaning have found since the last call, up
    /// to a limit. Such damage leaves the table usable; see [`Table::repair_records`].
    #[must_use]
    pub fn take_damaged_records(&self) -> Vec<DamagedRecord> {
        self.store.segments.take_damaged()
    }
}

impl Records for TableReader {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.view()?.read(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.view()?.scan(table, first, end, visit)
    }

    fn read_unverified(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.view().map_or_else(|_| vec![None; keys.len()], |view| view.read_unverified(keys))
    }
}
