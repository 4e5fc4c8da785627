//! Opens what is readable of a damaged data directory.
//!
//! Invariant: files that are bound to different owners are never combined.

use kvraft_base::{Disk, Entry, Index, Members, Position};

use crate::{
    directory::{
        binding::Binding,
        identity::{Identity, read_identity},
    },
    error::OpenError,
    journal::{self, Journal},
    options::Options,
    table::{SalvagedTable, TABLE_PATH, read_binding},
};

/// The readable parts of a data directory.
#[derive(Debug)]
pub struct Salvaged {
    /// The member and cluster that own the directory, or `None` if no file names them.
    pub identity: Option<Identity>,
    /// The intact rows of the table. It is empty if `entries` is the whole log.
    pub table: SalvagedTable,
    /// The entries that follow the table's state.
    pub entries: Vec<Entry>,
    /// The reason why entries that this server acknowledged may be missing from `entries`.
    pub log_problem: Option<String>,
}

/// Opens a stopped server's directory for salvage, without changing it.
///
/// # Errors
/// If the directory cannot be listed, a file cannot be opened, or the table has an unknown format.
pub fn salvage(disk: &dyn Disk) -> Result<Salvaged, OpenError> {
    let identity = find_identity(disk);
    let table = choose_table(disk, identity.as_ref().ok())?;
    let applied = table.applied();
    let log = identity.clone().and_then(|identity| read_log(disk, &identity, applied));
    let (entries, log_problem) = log.unwrap_or_else(|error| (Vec::new(), Some(error.to_string())));
    let is_whole_log = entries.first().is_some_and(|first| first.index == Index(1));
    let table = if is_whole_log { SalvagedTable::default() } else { table };
    Ok(Salvaged { identity: identity.ok(), table, entries, log_problem })
}

/// Opens the newest table, unless a partly rebuilt one and the log replace it without a loss.
fn choose_table(disk: &dyn Disk, identity: Option<&Identity>) -> Result<SalvagedTable, OpenError> {
    let owner = table_owner(disk, identity)?;
    let newest = SalvagedTable::open_newest(disk, owner)?;
    if let Some(identity) = identity
        && let Some(rebuilt) = newest.open_rebuilt(disk, owner)?
        && let Ok((entries, None)) = read_log(disk, identity, rebuilt.applied())
        && entries.last().map(|last| last.index) >= newest.applied().map(|applied| applied.index)
        && rebuilt.is_intact()
    {
        return Ok(rebuilt);
    }
    Ok(newest)
}

/// Reads the identity file. Takes the ids from the journal instead if that file is lost, or if the
/// journal and the table agree on another owner.
fn find_identity(disk: &dyn Disk) -> Result<Identity, OpenError> {
    let stored = read_identity(disk);
    let Some(of_journal) = journal::find_owner(disk) else { return stored };
    let is_lost = match &stored {
        Ok(identity) if of_journal.matches(Binding::of(identity)) => false,
        Ok(_) => read_binding(disk, TABLE_PATH).is_some_and(|it| it.matches(of_journal)),
        Err(error) => !matches!(error, OpenError::Newer { .. }),
    };
    let Binding { cluster, member, directory } = of_journal;
    match Members::new([member]) {
        Some(members) if is_lost => Ok(Identity { cluster, member, members, directory }),
        _ => stored,
    }
}

/// The owner that a table must have. It takes two files that agree to exclude the table.
fn table_owner(disk: &dyn Disk, identity: Option<&Identity>) -> Result<Option<Binding>, OpenError> {
    let owner = identity.map(Binding::of);
    let Some(of_table) = read_binding(disk, TABLE_PATH) else { return Ok(owner) };
    let Some(of_journal) = journal::find_owner(disk) else { return Ok(Some(of_table)) };
    let is_confirmed = read_identity(disk)
        .map(|stored| Binding::of(&stored))
        .is_ok_and(|stored| stored.matches(of_table) || stored.matches(of_journal));
    if is_confirmed || of_table.matches(of_journal) {
        return Ok(owner);
    }
    let detail = "belongs to another data directory than the journal, and 'identity' confirms \
                  neither. Salvage a copy of the directory that has only one of them";
    Err(OpenError::Damaged { path: TABLE_PATH.into(), detail: detail.into() })
}

/// Reads the entries after `applied`, or the whole log if it still has the first entry.
fn read_log(
    disk: &dyn Disk,
    identity: &Identity,
    applied: Option<Position>,
) -> Result<(Vec<Entry>, Option<String>), OpenError> {
    let covered = applied.unwrap_or_default();
    let inspected = journal::inspect(disk, identity, &Options::default(), covered)?;
    let journal = inspected.into_read_only(&mut Vec::new());
    let released = journal.released();
    let last = journal.last();
    // A whole log can rebuild the state without the table, which may be damaged.
    let is_whole_log = released.index == Index::ZERO && last.index >= covered.index;
    let base = if is_whole_log { Some(released) } else { applied };
    let entries = base.map(|base| entries_after(&journal, base)).transpose()?.flatten();
    let problem = if entries.is_none() {
        Some(format!("its entries from {released} to {last} do not continue the table"))
    } else if journal.has_lost_end() || last.index < journal.attested() {
        Some(format!("it is damaged after {last}"))
    } else {
        None
    };
    Ok((entries.unwrap_or_default(), problem))
}

fn entries_after(journal: &Journal, base: Position) -> Result<Option<Vec<Entry>>, OpenError> {
    if base == journal.last() {
        return Ok(Some(Vec::new()));
    }
    let entries = journal.read(base, base.index.next(), journal.last().index, usize::MAX);
    entries.map_err(OpenError::of_journal)
}
