//! Collects the ids that are still readable in a damaged data directory, without changing it.
//!
//! Invariant: a file that cannot be read counts as data, and supplies no id.

use kvraft_base::{ClusterId, Disk, DiskErrorKind, Position};

use crate::{
    directory::{
        identity::read_identity,
        peers::{self, Directories},
    },
    journal,
    table::{SalvagedTable, SetAside, TABLE_PATH, records::files},
};

/// The evidence of a data directory's owner.
#[derive(Debug)]
pub struct OwnerEvidence {
    /// The cluster id in the identity file, or else in the file `peers` or in a journal segment.
    pub cluster: Option<ClusterId>,
    /// The ids of this directory and of its peers' directories.
    pub directories: Directories,
    /// The intact rows of the table.
    pub table: SalvagedTable,
    /// False if the directory has provably never held a log entry or any state.
    pub has_data: bool,
}

impl OwnerEvidence {
    /// Reads a directory that no server is using.
    #[must_use]
    pub fn read(disk: &dyn Disk) -> Self {
        let identity = read_identity(disk).ok();
        let peers = peers::read_with_owner(disk);
        let cluster = identity
            .as_ref()
            .map(|it| it.cluster)
            .or_else(|| peers.as_ref().map(|it| it.0.cluster));
        let cluster = cluster.or_else(|| Some(journal::find_owner(disk)?.cluster));
        let has_log = match journal::list_segments(disk) {
            Ok(segments) if !segments.is_empty() => journal::may_hold_entries(disk, &segments),
            Err(error) if error.kind != DiskErrorKind::NotFound => true,
            // A directory that has met peers once had a journal.
            Ok(_) | Err(_) => peers.is_some(),
        };
        let peers = peers.filter(|(owner, _)| Some(owner.cluster) == cluster);
        let mut directories = peers.map(|(_, directories)| directories).unwrap_or_default();
        directories.extend(identity.map(|it| (it.member, it.directory)));
        let table = SalvagedTable::open_newest(disk, None).ok();
        let has_data = has_log
            || !SetAside::list(disk).is_ok_and(|set_aside| set_aside.is_empty())
            || files::list_all(disk).is_ok_and(|names| !names.is_empty())
            || (exists(disk, TABLE_PATH) && !table.as_ref().is_some_and(is_blank));
        Self { cluster, directories, table: table.unwrap_or_default(), has_data }
    }
}

fn exists(disk: &dyn Disk, path: &str) -> bool {
    !disk.open(path).is_err_and(|error| error.kind == DiskErrorKind::NotFound)
}

/// Whether the table is undamaged and has applied nothing.
fn is_blank(table: &SalvagedTable) -> bool {
    let mut is_blank = table.applied().unwrap_or_default() == Position::ZERO;
    if is_blank {
        table.for_each_loss(&mut |_| is_blank = false);
    }
    is_blank
}
