//! Replaces a damaged table with an empty one, to be refilled from the journal or from a peer.
//!
//! Invariants:
//! - the journal and the hard state are not modified, so votes and acknowledgements remain valid;
//! - the old file and its segments are renamed, and one such table is kept, unless the disk is full
//!   and salvage does not need it;
//! - a rebuild can be interrupted at any point and repeated.

use kvraft_base::{Damage, Disk, DiskError, DiskErrorKind, Index, Position};

use crate::{
    directory::{
        identity::read_identity,
        table_files::{DAMAGED_TABLE_PATH, mark_damaged, marked_damage, remove_marker},
    },
    error::{OpenError, TableError, found},
    journal,
    note::Note,
    options::Options,
    recovery::sole_voter::is_sole_voter,
    space::reserve::remove_damaged_table,
    table::{TABLE_PATH, Table, create, create_over, records::files, resume::remove_partial},
};

/// Moves the table aside and creates an empty one, so that the directory can be opened again. The
/// table, its readers and the journal must have been dropped.
///
/// If the journal holds the log from its first entry, replaying it refills the table. Otherwise a
/// peer must send a snapshot.
///
/// # Errors
/// [`OpenError::TableLost`] when neither is possible, in which case nothing is changed. Also disk
/// failures.
pub fn rebuild(
    disk: &dyn Disk,
    options: &Options,
    damage: &Damage,
) -> Result<Vec<Note>, OpenError> {
    let identity = read_identity(disk)?;
    let mut notes = Vec::new();
    // A partly damaged table may still provide the members and its applied index. Given that index,
    // recovery accepts a journal that lacks the entries up to it.
    let (released, is_lost, is_needed) = with_table(disk, options, |table| {
        let covered = table.map_or(Position::ZERO, Table::applied);
        let journal = journal::recover(disk, &identity, options, covered, &mut notes)?;
        let released = journal.released();
        let is_lost = released.index > Index::ZERO && is_sole_voter(&identity, &journal, table);
        Ok::<_, OpenError>((released, is_lost, journal.needs_damaged_table(Index::ZERO)))
    })??;
    if is_lost {
        let detail = damage.to_string();
        return Err(OpenError::TableLost { path: TABLE_PATH.into(), detail, released });
    }
    // Remove any partly received snapshot (`table.part`) first, because its segments would be
    // renamed along with the damaged table's.
    remove_partial(disk)?;
    // A running server removes the damaged table from a full disk under the same conditions.
    let may_remove = options.reserve_size_bytes > 0 && !is_needed;
    let begun = marked_damage(disk)?.is_some();
    if begun && is_empty(disk, options)? {
        // Either an interrupted rebuild created this empty table, or the empty table is itself
        // damaged. The cases are indistinguishable, so recreate it without overwriting
        // `table.damaged`.
        retry_without_damaged_table(disk, may_remove, create(disk))?;
        files::set_aside(disk)?;
        remove_marker(disk)?;
        return Ok(notes);
    }
    mark_damaged(disk, damage)?;
    files::remove_set_aside(disk)?;
    retry_without_damaged_table(disk, may_remove, create_over(disk, DAMAGED_TABLE_PATH))?;
    files::set_aside(disk)?;
    remove_marker(disk)?;
    let detail = damage.to_string();
    notes.push(Note::TableSetAside { path: DAMAGED_TABLE_PATH.into(), detail, released });
    Ok(notes)
}

/// If `created` failed on a full disk, removes the damaged table and its segments, and retries.
fn retry_without_damaged_table(
    disk: &dyn Disk,
    may_remove: bool,
    created: Result<(), TableError>,
) -> Result<(), TableError> {
    match created {
        Err(TableError::Damage(Damage::Disk(error))) if error.is_out_of_space() && may_remove => {}
        done => return done,
    }
    found(disk.remove(TABLE_PATH))?;
    disk.sync_dir("")?;
    files::set_aside(disk)?;
    remove_damaged_table(disk)?;
    create(disk)
}

/// Whether an earlier attempt already created the empty table.
fn is_empty(disk: &dyn Disk, options: &Options) -> Result<bool, OpenError> {
    let is_empty =
        |table: Option<&Table>| table.is_some_and(|it| it.applied().index == Index::ZERO);
    Ok(with_table(disk, options, is_empty)? && disk.open(DAMAGED_TABLE_PATH).is_ok())
}

/// Calls `with_table` with the table, or with `None` if it is missing, corrupt or unreadable. Any
/// other disk failure is fatal, because a process must not sync again after a failed sync.
fn with_table<T>(
    disk: &dyn Disk,
    options: &Options,
    with_table: impl FnOnce(Option<&Table>) -> T,
) -> Result<T, OpenError> {
    let is_lost =
        |error: &DiskError| error.kind == DiskErrorKind::NotFound || error.is_read_failure();
    let table = match Table::open(disk, options) {
        Ok(table) => Some(table),
        Err(TableError::Damage(Damage::Lost { .. })) => None,
        Err(TableError::Damage(Damage::Disk(error))) if is_lost(&error) => None,
        Err(error) => return Err(error.into()),
    };
    let seen = with_table(table.as_ref());
    match table.map_or(Ok(()), Table::close) {
        Err(error) if !is_lost(&error) => Err(error.into()),
        Ok(()) | Err(_) => Ok(seen),
    }
}
