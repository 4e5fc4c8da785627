//! Temporary table files. A new table is written under a temporary name, and is renamed into place
//! once it is complete and synced.

use kvraft_base::{Disk, DiskFile, TableId};

use super::{Store, TABLE_PATH, TABLE_TEMP_PATH, blocks::Blocks, definition};
use crate::{
    directory::held::Hold,
    error::{TableError, found},
    options::Options,
};

/// Options for creating, copying or importing a table. The cache is twice the size of one import
/// transaction. Quick repair is off, because a temporary file is discarded after a crash, and
/// closing it records the free pages anyway.
pub(super) const TEMP_OPTIONS: Options = Options {
    retained_size_bytes: 0,
    reserve_size_bytes: 0,
    segment_size_bytes: 0,
    record_segment_size_bytes: 0,
    record_buffer_size_bytes: 64 * 1024,
    quota_size_bytes: 0,
    cache_size_bytes: 16 * 1024 * 1024,
    quick_repair_from_bytes: u64::MAX,
    accepts_lost_end: false,
    accepts_damaged_table: false,
    rewrite_from_bytes: u64::MAX,
};

/// Writes an empty table to [`TABLE_TEMP_PATH`]. The caller must sync the file before renaming it.
pub(crate) fn stage_empty(disk: &dyn Disk) -> Result<Box<dyn DiskFile>, TableError> {
    let (store, hold) = create_held(disk, TABLE_TEMP_PATH)?;
    store.close()?;
    hold.release_unsynced()?;
    Ok(Box::new(hold))
}

fn create_temp(disk: &dyn Disk, path: &str) -> Result<Store, TableError> {
    let (store, hold) = create_held(disk, path)?;
    hold.release_unordered()?;
    Ok(store)
}

/// Creates an empty table whose writes are held. A crash discards such a file, so the syncs of
/// redb's first commits would protect nothing.
fn create_held(disk: &dyn Disk, path: &str) -> Result<(Store, Hold), TableError> {
    let hold = Hold::new(disk.create(path)?)?;
    let blocks = Blocks::open(Box::new(hold.clone()), path)?;
    let store = Store::of_blocks(disk, blocks, &TEMP_OPTIONS, true)?;
    store.write(|transaction| {
        for table in TableId::ALL {
            transaction.open_table(definition(table))?;
        }
        Ok(())
    })?;
    Ok((store, hold))
}

/// Creates a table in a temporary file. An existing file is removed instead of overwritten,
/// because an abandoned writer may still have it open. On failure the new file is removed too,
/// because a full disk needs the space.
pub(super) fn begin_temp(disk: &dyn Disk, path: &str) -> Result<Store, TableError> {
    remove_temp(disk, path)?;
    create_temp(disk, path).inspect_err(|_| drop(remove_temp(disk, path)))
}

/// Some file systems free a removed file's space only when its directory is synced.
pub(super) fn remove_temp(disk: &dyn Disk, path: &str) -> Result<(), TableError> {
    if found(disk.remove(path))?.is_some() {
        disk.sync_dir("")?;
    }
    Ok(())
}

/// Closes and syncs the temporary table file.
pub(super) fn close_temp(disk: &dyn Disk, store: Store) -> Result<(), TableError> {
    let path = store.blocks.path().to_owned();
    store.close()?;
    Ok(disk.open(&path)?.sync()?)
}

pub(super) fn publish_temp(disk: &dyn Disk) -> Result<(), TableError> {
    publish(disk, TABLE_TEMP_PATH)
}

/// Renames a closed temporary database into place as the table.
pub(super) fn publish(disk: &dyn Disk, path: &str) -> Result<(), TableError> {
    disk.rename(path, TABLE_PATH)?;
    Ok(disk.sync_dir("")?)
}
