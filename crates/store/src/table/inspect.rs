//! Opens the table for a start's inspection, and compares it with the record segments on the disk.
//!
//! Invariant: no file changes before [`Table::begin_writing`].

use std::sync::Arc;

use kvraft_base::{Disk, DiskError, DiskFile, Position};

use super::{
    Store, TABLE_PATH, Table,
    blocks::Blocks,
    records::files::{self, Files},
    resume::PARTIAL_PATH,
    set_aside::SetAside,
    temp::TEMP_OPTIONS,
};
use crate::{
    directory::{binding::Binding, held::Hold, replacement::Replacement},
    error::{OpenError, TableError, found},
    options::Options,
};

/// Whether a table exists and has a checkpoint.
pub(crate) fn is_used(disk: &dyn Disk) -> Result<bool, TableError> {
    if found(disk.open(TABLE_PATH))?.is_none() {
        return Ok(false);
    }
    let store = Store::inspect(disk, TABLE_PATH, &TEMP_OPTIONS, None)?;
    Ok(store.applied()? != Position::ZERO)
}

impl Store {
    /// Opens the table with its writes held. They bind an unbound table to `owner`.
    fn inspect(
        disk: &dyn Disk,
        path: &str,
        options: &Options,
        owner: Option<Binding>,
    ) -> Result<Self, TableError> {
        let hold = Hold::new(disk.open(path)?)?;
        let blocks = Blocks::open(Box::new(hold.clone()), path)?;
        blocks.bind(blocks.binding().or(owner));
        let mut store = Self::of_blocks(disk, blocks, options, false)?;
        store.hold = Some(hold);
        Ok(store)
    }
}

impl Table {
    /// Opens the table of a data directory without changing it. If an operator has put the file
    /// back after a rebuild, it uses the segments that the rebuild has set aside.
    pub(crate) fn inspect(
        disk: &dyn Disk,
        options: &Options,
        owner: Binding,
    ) -> Result<Self, TableError> {
        let table =
            Self::new(Store::inspect(disk, TABLE_PATH, options, Some(owner))?, options).loaded()?;
        for (number, path) in table.set_aside_segments()? {
            table.use_segment(number, &path)?;
        }
        Ok(table)
    }

    /// Rejects a table that is bound to another owner.
    pub(crate) fn check_owner(&self, owner: Binding) -> Result<(), OpenError> {
        self.binding().map_or(Ok(()), |binding| binding.check(TABLE_PATH, owner))
    }

    pub(super) fn binding(&self) -> Option<Binding> {
        self.store.blocks.binding()
    }

    /// Ends the inspection, and makes the table durable. Returns the paths of the segments that got
    /// their names back. `sync` runs first, and must sync the file that it receives.
    pub(crate) fn begin_writing(
        &mut self,
        sync: impl FnOnce(&dyn DiskFile) -> Result<(), DiskError>,
    ) -> Result<Vec<String>, DiskError> {
        self.store.hold.as_ref().expect("the table was inspected").release(sync)?;
        let disk = &*self.store.disk;
        let mut restored = Vec::new();
        for (number, source) in self.set_aside_segments()? {
            let path = files::path(number);
            disk.rename(&source, &path)?;
            disk.sync_dir(files::DIR)?;
            // The handle for the old name would count as detached.
            self.use_segment(number, &path)?;
            restored.push(path);
        }
        Ok(restored)
    }

    /// The number and path of each listed segment that exists only as a file that was set aside.
    fn set_aside_segments(&self) -> Result<Vec<(u64, String)>, DiskError> {
        let disk = &*self.store.disk;
        let mut missing = self.segment_lengths();
        for number in files::list(disk)? {
            missing.remove(&number);
        }
        if missing.is_empty() {
            return Ok(Vec::new());
        }
        let mut paths = SetAside::list(disk)?.newest_segments();
        paths.retain(|number, _| missing.contains_key(number));
        Ok(paths.into_iter().collect())
    }

    fn use_segment(&self, number: u64, path: &str) -> Result<(), DiskError> {
        let mut files = self.segment_files();
        Arc::make_mut(&mut files).insert(number, self.store.disk.open(path)?.into());
        self.store.segments.publish(files);
        Ok(())
    }

    fn segment_files(&self) -> Arc<Files> {
        self.store.segments.files().clone().unwrap_or_default()
    }

    /// Whether every segment that this table lists exists.
    #[must_use]
    pub fn has_all_segments(&self) -> bool {
        let files = self.segment_files();
        self.segment_lengths().keys().all(|number| files.contains_key(number))
    }

    /// Whether the directory has a segment that this table does not list.
    pub(crate) fn has_unlisted_segments(&self) -> Result<bool, DiskError> {
        let lengths = self.segment_lengths();
        Ok(files::list(&*self.store.disk)?.iter().any(|number| !lengths.contains_key(number)))
    }

    /// With a proof, removes what an interrupted operation has left among the segments, and returns
    /// the paths. An interrupted import keeps its files, so that it can resume.
    pub(crate) fn recover_segments(
        &mut self,
        replacement: Option<Replacement>,
    ) -> Result<Vec<String>, DiskError> {
        let import = found(self.store.disk.open(PARTIAL_PATH))?;
        match (replacement, import) {
            (Some(proof), None) => self.remove_unlisted_segments(proof),
            (Some(proof), Some(import)) => {
                self.has_leftovers = true;
                // A killed process may have left the import's last commit unsynced.
                import.sync()?;
                self.remove_segments_beside_import(proof)
            }
            (None, import) => {
                self.has_leftovers = import.is_some() || self.has_unlisted_segments()?;
                Ok(Vec::new())
            }
        }
    }

    /// Removes the segments that neither this table nor the interrupted import lists.
    fn remove_segments_beside_import(&self, proof: Replacement) -> Result<Vec<String>, DiskError> {
        let disk = &*self.store.disk;
        let import = Store::inspect(disk, PARTIAL_PATH, &TEMP_OPTIONS, None)
            .and_then(|store| Self::new(store, &TEMP_OPTIONS).loaded());
        // An unreadable import keeps all segments, until it expires or the next transfer begins.
        let Ok(import) = import else { return Ok(Vec::new()) };
        let mut lengths = import.segment_lengths();
        lengths.extend(self.segment_lengths());
        files::trim(disk, &lengths, &self.segment_files(), proof)
    }

    /// Whether the start has kept an interrupted import, or other unlisted segments. They take disk
    /// space until [`Table::remove_unlisted_segments`], or until the import is resumed.
    #[must_use]
    pub fn has_leftovers(&self) -> bool {
        self.has_leftovers
    }
}
