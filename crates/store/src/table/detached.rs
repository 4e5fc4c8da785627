//! Finds the table's files that were deleted or replaced, and restores the record segments. See
//! [`crate::detached`]. A [`Rewrite`](super::Rewrite) restores the file `table`.

use std::sync::Arc;

use kvraft_base::{Damage, DiskFile};

use super::{TABLE_PATH, Table, records::files};
use crate::{directory::detached, error::TableError};

impl Table {
    /// The damage, if the file `table` was deleted or replaced.
    #[must_use]
    pub fn detached_file(&self) -> Option<Damage> {
        self.store.blocks.is_detached().then(|| detached::damage(TABLE_PATH.into()))
    }

    /// Renames a file that has replaced the file `table`, so that a rewrite does not overwrite it.
    ///
    /// # Errors
    /// If a sync fails, after which the process must exit.
    pub fn keep_foreign_file(&self) -> Result<(), TableError> {
        if self.store.blocks.is_detached() {
            detached::unless_postponed(detached::keep_foreign(&*self.store.disk, TABLE_PATH))?;
        }
        Ok(())
    }

    /// The damage of each open record segment that was deleted or replaced.
    #[must_use]
    pub fn detached_segments(&self) -> Vec<Damage> {
        let files = self.store.segments.files().clone().unwrap_or_default();
        let found = files.iter().filter(|(_, file)| file.is_detached());
        found.map(|(number, _)| detached::damage(files::path(*number))).collect()
    }

    /// Writes the first of [`Table::detached_segments`] again, and returns whether it succeeded.
    /// An interrupted copy is harmless: as with a missing file, its records count as damaged.
    ///
    /// # Errors
    /// If a sync fails, after which the process must exit.
    pub fn restore_segment(&mut self) -> Result<bool, TableError> {
        self.check_not_failed()?;
        let mut files = self.store.segments.files().clone().unwrap_or_default();
        let Some((&number, old)) = files.iter().find(|(_, file)| file.is_detached()) else {
            return Ok(false);
        };
        let disk = &*self.store.disk;
        let path = files::path(number);
        let copied = detached::restore_dir(disk, files::DIR)
            .and_then(|()| detached::keep_foreign(disk, &path))
            .and_then(|()| detached::copy(disk, &**old, &path));
        let Some(file) = detached::unless_postponed(copied)? else { return Ok(false) };
        disk.sync_dir(files::DIR)?;
        Arc::make_mut(&mut files).insert(number, Arc::<dyn DiskFile>::from(file));
        self.store.segments.publish(files);
        Ok(true)
    }

    /// Takes over the open record segments of the table of which this is a rewrite. Opening them
    /// by name misses the detached ones.
    pub fn inherit_segments(&mut self, original: &Self) {
        let pins = &mut self.cleaning.inherited_pins;
        pins.clone_from(&original.cleaning.inherited_pins);
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&original.pin));
        let files = original.store.segments.files().clone();
        if let Some(files) = files {
            self.store.segments.publish(files);
        }
    }
}
