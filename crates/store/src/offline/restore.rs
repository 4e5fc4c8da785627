//! Creates a data directory whose table is pre-populated with rows, for a restore.
//!
//! Invariant: the directory is valid only once its identity file exists, which is written last.
//! [`crate::format`] and [`crate::open`] reject a partly restored directory. They recognize it by
//! an empty marker file, which is created before the first row and removed after the identity is
//! written.

use kvraft_base::{Disk, HardState, Position, TableOp};

use crate::{
    directory::{
        binding::Binding,
        identity::{Identity, write_identity},
        restore::{RESTORE_MARKER_PATH, RESTORE_MARKER_TEXT},
    },
    error::{OpenError, TableError},
    journal,
    offline::format::prepare,
    options::Options,
    table::{TABLE_TEMP_PATH, TableBuilder},
};

/// The directory at the root of a new ext4 volume, which belongs to root. A volume that holds
/// nothing else counts as empty.
pub const LOST_AND_FOUND: &str = "lost+found";

/// A data directory that is being restored.
#[derive(Debug)]
pub struct RestoreWriter {
    disk: Box<dyn Disk>,
    fill: TableBuilder,
}

impl RestoreWriter {
    /// Starts a restore into a directory without data. The marker file may already exist.
    ///
    /// # Errors
    /// The same as [`crate::format`].
    pub fn begin(disk: &dyn Disk) -> Result<Self, OpenError> {
        let mut writer = Self::begin_without_segments(disk)?;
        writer.fill.enable_segments()?;
        Ok(writer)
    }

    /// As [`Self::begin`], for a cluster version whose builds cannot read record segments.
    ///
    /// # Errors
    /// The same as [`crate::format`].
    pub fn begin_without_segments(disk: &dyn Disk) -> Result<Self, OpenError> {
        if disk.list("")?.iter().any(|name| name != RESTORE_MARKER_PATH && name != LOST_AND_FOUND) {
            prepare(disk)?;
        }
        let marker = disk.create(RESTORE_MARKER_PATH)?;
        marker.write_at(0, RESTORE_MARKER_TEXT)?;
        marker.sync()?;
        disk.sync_dir("")?;
        disk.create_dir(journal::DIR)?;
        disk.sync_dir("")?;
        let fill = TableBuilder::begin(disk, TABLE_TEMP_PATH, &Options::default())?;
        Ok(Self { disk: disk.handle(), fill })
    }

    /// Adds a row. Any order works, but key order is fastest.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn add(&mut self, row: TableOp) -> Result<(), TableError> {
        self.fill.add(row)
    }

    /// Completes the data directory for `identity`, with a log that begins after `position`. The
    /// rows must record that same position.
    ///
    /// # Errors
    /// Disk failures.
    pub fn finish(self, identity: &Identity, position: Position) -> Result<(), OpenError> {
        let Self { disk, fill } = self;
        let term = position.term;
        let commit = position.index;
        let hard_state = HardState { term, vote: None, commit };
        journal::create_first(&*disk, identity, position, hard_state)?;
        fill.bind(Some(Binding::of(identity)));
        fill.finish(position)?;
        write_identity(&*disk, identity)?;
        disk.remove(RESTORE_MARKER_PATH)?;
        Ok(disk.sync_dir("")?)
    }
}
