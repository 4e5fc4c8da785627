//! A new data directory that does not begin empty: its table is filled with rows first.
//!
//! Invariant: it is a data directory only once its identity is there, which comes last. What a crash
//! leaves before that is refused by [`crate::format`] and [`crate::open`]: a mark, an empty file,
//! says so from before the first row to after the identity.

use kvraft_base::{Disk, HardState, Position, TableOp};

use crate::{
    Identity, OpenError, TableError, error::found, identity::prepare, identity::write_identity,
    journal, table::Fill,
};

/// Name of the mark.
pub const FILLING_PATH: &str = "restore";

/// A data directory in the making.
#[derive(Debug)]
pub struct Filling {
    disk: Box<dyn Disk>,
    fill: Fill,
}

impl Filling {
    /// Begins in a directory that holds no data. The caller may have created the mark already.
    ///
    /// # Errors
    /// As of [`crate::format`].
    pub fn begin(disk: &dyn Disk) -> Result<Self, OpenError> {
        if disk.list("")?.iter().any(|name| name != FILLING_PATH) {
            prepare(disk)?;
        }
        disk.create(FILLING_PATH)?.sync()?;
        disk.sync_dir("")?;
        disk.create_dir(journal::DIR)?;
        disk.sync_dir("")?;
        Ok(Self { disk: disk.handle(), fill: Fill::begin(disk)? })
    }

    /// Adds a row. They need no order, but are quickest in that of their keys.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn add(&mut self, row: TableOp) -> Result<(), TableError> {
        self.fill.add(row)
    }

    /// Makes it the data directory of `identity`, whose log begins after `position`. The rows must
    /// say that they are of that position.
    ///
    /// # Errors
    /// Disk failures.
    pub fn finish(self, identity: &Identity, position: Position) -> Result<(), OpenError> {
        let Self { disk, fill } = self;
        let (term, commit) = (position.term, position.index);
        let hard_state = HardState { term, vote: None, commit };
        journal::create_first(&*disk, identity, position, hard_state)?;
        fill.finish(position)?;
        write_identity(&*disk, identity)?;
        disk.remove(FILLING_PATH)?;
        Ok(disk.sync_dir("")?)
    }
}

/// Refuses a directory that was not filled to its end.
///
/// # Errors
/// [`OpenError::Unfinished`], and disk failures.
pub fn refuse_unfinished(disk: &dyn Disk) -> Result<(), OpenError> {
    match found(disk.open(FILLING_PATH))? {
        Some(_) => Err(OpenError::Unfinished { path: FILLING_PATH.into() }),
        None => Ok(()),
    }
}
