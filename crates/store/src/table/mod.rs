//! The table: the state as of the last checkpoint, in a redb database over our disk.
//!
//! Why redb: copy-on-write views for snapshots and backups, no background threads, and a storage
//! trait. Each commit is durable and two-phase: without that one damaged byte makes redb reopen
//! silently at an older commit. Commits of a large table also record which pages are free, so that
//! a start after a crash need not walk it; to walk a small one costs less than these records.
//!
//! Invariants:
//! - a file becomes the table only by rename, whole and synced, so creation and snapshot
//!   installation have no half-done state;
//! - a commit carries the applied position it leads to, which only grows;
//! - after the first failure everything is refused; dropping a table whose disk is gone writes
//!   nothing and does not panic.

mod blocks;
mod changes;
#[cfg(test)]
mod crashes;
mod fill;
mod rewrite;
mod snapshot;
mod space;
mod sums;
mod view;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use kvraft_base::{
    Checkpoint, Damage, Disk, DiskError, META_APPLIED, META_MEMBERS, Members, Position, Reader,
    Records, RowVisitor, TableId, TableOp, Writer,
};
use redb::{Database, Durability, ReadableDatabase, TableDefinition, WriteTransaction};

pub(crate) use self::fill::Fill;
use self::{
    blocks::{Backend, Blocks},
    changes::apply,
    space::RowSpace,
};
pub use self::{
    rewrite::Rewrite,
    snapshot::{Export, Import},
    space::Space,
    view::TableView,
};
use crate::{Options, TableError, error::found, rebuild::mark_damaged};

/// Name of the table's file.
pub(crate) const TABLE_PATH: &str = "table";
/// Its name while it is being written.
pub(crate) const TABLE_TEMP_PATH: &str = "table.new";

type Definition = TableDefinition<'static, &'static [u8], &'static [u8]>;

fn definition(table: TableId) -> Definition {
    TableDefinition::new(match table {
        TableId::Records => "records",
        TableId::Sessions => "sessions",
        TableId::Meta => "meta",
        TableId::Leases => "leases",
        TableId::Auth => "auth",
    })
}

/// A redb database and the blocks it stands on.
struct Store {
    disk: Box<dyn Disk>,
    database: Database,
    blocks: Arc<Blocks>,
    /// From this size on, in bytes, a commit records which pages are free.
    quick_repair_from_bytes: u64,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("path", &self.blocks.path()).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens the file at `path`, or makes a new one.
    fn open(disk: &dyn Disk, path: &str, options: &Options, new: bool) -> Result<Self, TableError> {
        let file = if new { disk.create(path)? } else { disk.open(path)? };
        let blocks = Arc::new(Blocks::open(file, path)?);
        if blocks.is_empty() && !new {
            // redb would make a new database of it.
            let detail = "the file is empty".into();
            return Err(Damage::Lost { what: path.into(), detail }.into());
        }
        let backend = Backend(Arc::clone(&blocks));
        let opened = Database::builder()
            .set_cache_size(options.cache_size_bytes)
            .create_with_backend(backend);
        let quick_repair_from_bytes = options.quick_repair_from_bytes;
        match opened {
            Ok(database) => {
                Ok(Self { disk: disk.handle(), database, blocks, quick_repair_from_bytes })
            }
            Err(error) => Err(fault(&blocks, &error).into()),
        }
    }

    fn fault(&self, error: &dyn fmt::Display) -> Damage {
        let damage = fault(&self.blocks, error);
        self.mark_damaged(&damage);
        damage
    }

    /// Damage of the table is written down, so that the next start rebuilds it even if it does not
    /// meet it. The process ends either way, so a failure to do so changes nothing now.
    fn mark_damaged(&self, damage: &Damage) {
        let is_table = self.blocks.path() == TABLE_PATH && !self.blocks.is_replaced();
        if matches!(damage, Damage::Lost { .. }) && is_table {
            drop(mark_damaged(&*self.disk, damage));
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

    /// Adds what earlier builds have not made: rows of users and roles.
    fn complete(&self) -> Result<(), Damage> {
        let auth = definition(TableId::Auth);
        let reading = self.database.begin_read().map_err(|error| self.fault(&error))?;
        match reading.open_table(auth) {
            Ok(_) => Ok(()),
            Err(redb::TableError::TableDoesNotExist(_)) => self.write(|transaction| {
                transaction.open_table(auth)?;
                Ok(())
            }),
            Err(error) => Err(self.fault(&error)),
        }
    }

    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        let read = || -> Result<_, redb::Error> {
            let rows = self.database.begin_read()?.open_table(definition(table))?;
            Ok(rows.get(key)?.map(|value| Bytes::copy_from_slice(value.value())))
        };
        read().map_err(|error| self.fault(&error))
    }

    /// Closes it, which commits once more and which redb cannot report the failure of.
    fn close(self) -> Result<(), Damage> {
        let blocks = Arc::clone(&self.blocks);
        drop(self);
        blocks.failure().map_or(Ok(()), Err)
    }

    fn applied(&self) -> Result<Position, Damage> {
        let value = self.read(TableId::Meta, META_APPLIED)?;
        value.map_or(Ok(Position::ZERO), |value| decode_position(self.blocks.path(), value))
    }

    fn members(&self) -> Result<Option<Members>, Damage> {
        let Some(value) = self.read(TableId::Meta, META_MEMBERS)? else { return Ok(None) };
        Members::decode(value).map(Some).map_err(|error| Damage::Lost {
            what: format!("{}, members", self.blocks.path()),
            detail: error.to_string(),
        })
    }
}

impl Drop for Store {
    /// redb ends with a commit, and prepares all of it before it finds that the disk is gone. A
    /// check finds that at once, and then there is no commit.
    fn drop(&mut self) {
        if self.blocks.is_severed() {
            drop(self.database.check_integrity());
        }
    }
}

/// What the blocks say went wrong first, or else what redb says.
fn fault(blocks: &Blocks, error: &dyn fmt::Display) -> Damage {
    blocks
        .failure()
        .unwrap_or_else(|| Damage::Lost { what: blocks.path().into(), detail: error.to_string() })
}

fn decode_position(path: &str, value: Bytes) -> Result<Position, Damage> {
    let mut reader = Reader::new(value);
    Position::decode(&mut reader).map_err(|error| Damage::Lost {
        what: format!("{path}, applied position"),
        detail: error.to_string(),
    })
}

/// The value of [`META_APPLIED`].
fn encode_position(position: Position) -> Bytes {
    let mut writer = Writer::new();
    position.encode(&mut writer);
    writer.finish()
}

/// About what an op takes in memory, in bytes.
fn size_in_memory(op: &TableOp) -> usize {
    /// Beside key and value.
    const OVERHEAD_BYTES: usize = 64;
    op.size_bytes() + OVERHEAD_BYTES
}

/// Whether there is a table that something was committed to.
pub(crate) fn is_used(disk: &dyn Disk) -> Result<bool, TableError> {
    if found(disk.open(TABLE_PATH))?.is_none() {
        return Ok(false);
    }
    let store = Store::open(disk, TABLE_PATH, &TEMP_OPTIONS, false)?;
    Ok(store.applied()? != Position::ZERO)
}

/// Makes an empty table.
pub(crate) fn create(disk: &dyn Disk) -> Result<(), TableError> {
    let store = create_temp(disk)?;
    close_temp(disk, store)?;
    name_temp(disk)
}

/// Makes an empty table in the place of one that is kept under another name.
pub(crate) fn create_over(disk: &dyn Disk, aside: &str) -> Result<(), TableError> {
    let store = create_temp(disk)?;
    close_temp(disk, store)?;
    if found(disk.rename(TABLE_PATH, aside))?.is_some() {
        // Of two renames the later one alone may survive a crash, and take what is set aside.
        disk.sync_dir("")?;
    }
    name_temp(disk)
}

/// Makes an empty database under the temporary name.
fn create_temp(disk: &dyn Disk) -> Result<Store, TableError> {
    let store = Store::open(disk, TABLE_TEMP_PATH, &TEMP_OPTIONS, true)?;
    store.write(|transaction| {
        for table in TableId::ALL {
            transaction.open_table(definition(table))?;
        }
        Ok(())
    })?;
    Ok(store)
}

/// Begins a table under the temporary name. What is there is removed and not written over: who was
/// just given up may still hold it. What a failure leaves goes, too: a full disk needs the room.
fn begin_temp(disk: &dyn Disk) -> Result<Store, TableError> {
    remove_temp(disk)?;
    create_temp(disk).inspect_err(|_| drop(remove_temp(disk)))
}

/// Removes what is under the temporary name, if there is anything.
fn remove_temp(disk: &dyn Disk) -> Result<(), TableError> {
    found(disk.remove(TABLE_TEMP_PATH))?;
    Ok(())
}

/// Closes a database under the temporary name; it is durable there.
fn close_temp(disk: &dyn Disk, store: Store) -> Result<(), TableError> {
    store.close()?;
    Ok(disk.open(TABLE_TEMP_PATH)?.sync()?)
}

/// Makes a closed database under the temporary name the table.
fn name_temp(disk: &dyn Disk) -> Result<(), TableError> {
    disk.rename(TABLE_TEMP_PATH, TABLE_PATH)?;
    Ok(disk.sync_dir("")?)
}

/// The state as of the last checkpoint. One writer; readers are made by [`Table::reader`].
#[derive(Debug)]
pub struct Table {
    store: Arc<Store>,
    applied: Position,
    space: RowSpace,
    failure: Option<String>,
}

impl Table {
    /// Opens the table of a data directory; also after an install.
    ///
    /// # Errors
    /// [`TableError::Damage`] when it cannot be read or believed.
    pub fn open(disk: &dyn Disk, options: &Options) -> Result<Self, TableError> {
        let store = Arc::new(Store::open(disk, TABLE_PATH, options, false)?);
        let found = store.complete().and_then(|()| store.applied());
        let found = found.and_then(|at| Ok((at, RowSpace::of(&store, at)?)));
        let (applied, space) = found.as_ref().copied().unwrap_or_default();
        let table = Self { store, applied, space, failure: None };
        match found {
            Ok(_) => Ok(table),
            Err(damage) => {
                table.close()?;
                Err(damage.into())
            }
        }
    }

    /// Closes it, for who goes on without: only when that has not failed may it be opened again.
    /// Its readers must have been dropped.
    ///
    /// # Errors
    /// When the disk has failed, now or before.
    ///
    /// # Panics
    /// When a reader is left.
    pub fn close(self) -> Result<(), DiskError> {
        let store = Arc::into_inner(self.store).expect("a table is closed after its readers");
        match store.close() {
            Err(Damage::Disk(error)) => Err(error),
            Err(Damage::Lost { .. }) | Ok(()) => Ok(()),
        }
    }

    /// Another file has taken its name: damage that its readers still find says nothing of that.
    pub fn set_replaced(&self) {
        self.store.blocks.set_replaced();
    }

    /// The last entry whose effects are in the table.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// The configuration in force at [`Table::applied`]; `None` as long as it is the bootstrap one.
    ///
    /// # Errors
    /// [`TableError::Damage`].
    pub fn members(&self) -> Result<Option<Members>, TableError> {
        Ok(self.store.members()?)
    }

    /// Makes a checkpoint durable, as a whole or not at all.
    ///
    /// # Errors
    /// [`TableError`]; then nothing is known about what is durable and the process must end.
    ///
    /// # Panics
    /// When the checkpoint would go back, or does not record the position it leads to.
    pub fn commit(&mut self, checkpoint: &Checkpoint) -> Result<(), TableError> {
        self.refuse_if_failed()?;
        assert!(self.applied.index < checkpoint.applied.index, "a checkpoint only goes forward");
        assert!(self.applied.term <= checkpoint.applied.term, "terms in the log only grow");
        assert!(records_its_position(checkpoint), "a checkpoint must record its position");
        self.write(checkpoint.applied, |transaction, space| {
            apply(transaction, &checkpoint.ops, space)
        })
    }

    /// Removes rows that are no part of the state any more, of about `size_bytes` but at least one.
    /// `next` says which, until it says none. Returns what was done.
    ///
    /// # Errors
    /// As of [`Table::commit`].
    pub fn remove(
        &mut self,
        table: TableId,
        next: &mut dyn FnMut() -> Option<Bytes>,
        size_bytes: usize,
    ) -> Result<Vec<TableOp>, TableError> {
        self.refuse_if_failed()?;
        let (mut ops, mut removed_bytes) = (Vec::new(), 0);
        self.write(self.applied, |transaction, space| {
            let mut rows = transaction.open_table(definition(table))?;
            while removed_bytes < size_bytes
                && let Some(key) = next()
            {
                if let Some(row) = rows.remove(&key[..])? {
                    space.remove(&key, row.value().len());
                    removed_bytes += row.value().len();
                }
                removed_bytes += key.len() + ROW_OVERHEAD_BYTES;
                ops.push(TableOp::Delete { table, key });
            }
            Ok(())
        })?;
        Ok(ops)
    }

    /// Makes a change durable that leads to `applied`.
    fn write(
        &mut self,
        applied: Position,
        change: impl FnOnce(&WriteTransaction, &mut RowSpace) -> Result<(), redb::Error>,
    ) -> Result<(), TableError> {
        let mut space = self.space;
        let result = self.store.write(|transaction| {
            change(transaction, &mut space)?;
            space.record(transaction, applied)
        });
        if let Err(damage) = &result {
            self.failure = Some(damage.to_string());
        }
        result?;
        (self.applied, self.space) = (applied, space);
        Ok(())
    }

    /// How much room it takes, and how much of that its rows need.
    #[must_use]
    pub fn space(&self) -> Space {
        let size_bytes = self.store.blocks.size_bytes();
        Space { size_bytes, in_use_bytes: self.space.0.min(size_bytes) }
    }

    fn refuse_if_failed(&self) -> Result<(), TableError> {
        match &self.failure {
            None => Ok(()),
            Some(detail) => Err(TableError::Poisoned {
                path: self.store.blocks.path().into(),
                detail: detail.clone(),
            }),
        }
    }

    /// Read access for other lanes.
    #[must_use]
    pub fn reader(&self) -> TableReader {
        TableReader { store: Arc::clone(&self.store) }
    }

    /// Starts a snapshot: a consistent view that later commits do not disturb.
    ///
    /// # Errors
    /// [`TableError::Damage`].
    pub fn export(&self) -> Result<Export, TableError> {
        self.refuse_if_failed()?;
        Export::begin(Arc::clone(&self.store))
    }
}

fn records_its_position(checkpoint: &Checkpoint) -> bool {
    let expected = encode_position(checkpoint.applied);
    let recorded = checkpoint.ops.iter().rev().find_map(|op| match op {
        TableOp::Put { table: TableId::Meta, key, value } if key == META_APPLIED => Some(value),
        TableOp::Put { .. } | TableOp::Delete { .. } => None,
    });
    recorded == Some(&expected)
}

/// Read access to the newest committed state; cheap to clone, usable from any lane.
///
/// It keeps the file open: drop all readers before the table is opened again.
#[derive(Clone, Debug)]
pub struct TableReader {
    store: Arc<Store>,
}

impl TableReader {
    /// The newest committed state, for many reads.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn view(&self) -> Result<TableView, Damage> {
        TableView::begin(Arc::clone(&self.store))
    }

    /// The state machine found the table's contents damaged: the next start rebuilds it.
    pub fn mark_damaged(&self, damage: &Damage) {
        self.store.mark_damaged(damage);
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
}

/// What removing a row costs beside its bytes.
const ROW_OVERHEAD_BYTES: usize = 64;

/// While a table is created, copied or imported: a cache of twice what one import transaction
/// holds. A file under its temporary name is never repaired, and closing it records what quick
/// repair needs.
const TEMP_OPTIONS: Options = Options {
    retained_size_bytes: 0,
    reserve_size_bytes: 0,
    segment_size_bytes: 0,
    quota_size_bytes: 0,
    cache_size_bytes: 16 * 1024 * 1024,
    quick_repair_from_bytes: u64::MAX,
    accepts_lost_end: false,
    accepts_damaged_table: false,
    rewrite_from_bytes: u64::MAX,
};
