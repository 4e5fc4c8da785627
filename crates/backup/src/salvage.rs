//! Backup of everything that is readable in a damaged data directory, with a list of the losses.
//!
//! Invariant: the backup holds no byte that failed its checksum.

mod replay;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bytes::Bytes;
use kvraft_base::{
    Disk, DiskFile, MemberId, Members, MemoryTable, Position, Records, Revision, TableId,
};
use kvraft_kv::{Accounts, DamagedRecordName, Record, StateHeader, read_alarms, read_lease_row};
use kvraft_store::Loss;

use self::replay::Replay;
use crate::{BackupError, BackupMembers, Progress, stopped::Changed, write::accuses, write_backup};

/// A change to a key that is not in the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostChange {
    /// The change, as far as the damaged bytes still identify it.
    pub name: DamagedRecordName,
    /// The newest revision of the affected key that the backup does contain, if any.
    pub saved: Option<Revision>,
}

/// A summary of a salvaged backup.
#[derive(Clone, Debug, Default)]
pub struct SalvageReport {
    /// The number of bytes written.
    pub size_bytes: u64,
    /// The number of records saved.
    pub record_count: u64,
    /// The lost changes, in revision order.
    pub lost: Vec<LostChange>,
    /// Descriptions of all other losses.
    pub problems: BTreeSet<String>,
}

/// Writes the readable state of a data directory into an empty file, without syncing it.
///
/// # Errors
/// [`BackupError`], if the directory cannot be opened or the file cannot be written.
///
/// # Panics
/// Never: one member is a valid configuration.
pub fn salvage(
    disk: &dyn Disk,
    schemes: (&'static str, &'static str),
    file: &dyn DiskFile,
    progress: &mut Progress<'_>,
) -> Result<SalvageReport, BackupError> {
    let mut found = kvraft_store::salvage(disk)?;
    found.table.drop_foreign_leaves(&is_valid_row);
    let mut report = SalvageReport::default();
    let mut damaged_tables = BTreeSet::new();
    found.table.for_each_loss(&mut |loss| {
        match loss {
            Loss::Row { table, .. } | Loss::Page { table: Some(table) } => {
                damaged_tables.insert(table);
            }
            Loss::Page { table: None } => damaged_tables.extend(TableId::ALL),
        }
        report.add(loss);
    });
    report.lost.sort_by_key(|lost| lost.name.revision);
    let log_problem = |problem| format!("the newest writes may be missing from the log: {problem}");
    report.problems.extend(found.log_problem.map(log_problem));
    let mut replay = Replay::new(damaged_tables);
    let mut state = replay.run(&found.table, &found.entries);
    let newest = report.find_saved_revisions(&state)?;
    report.problems.extend(replay.into_problems(&report.lost));
    if StateHeader::read(&state).ok().is_none_or(|header| header.revision < newest) {
        let header =
            StateHeader { applied: Position::ZERO, revision: newest, compacted: Revision(-1) };
        state = Changed::new(&found.table, header.rows(0).into());
    }
    let alone = || Members::new([MemberId(1)]).expect("one member is a valid configuration");
    let source = found.identity.as_ref().map(|identity| identity.member);
    if read_alarms(&state)?.into_iter().any(|alarm| accuses(alarm, source)) {
        report.problems.insert("a CORRUPT alarm applies to this data, which may be wrong".into());
    }
    let members = found.identity.map_or_else(alone, |identity| identity.members);
    let members =
        BackupMembers { source, members, peer_scheme: schemes.0, client_scheme: schemes.1 };
    report.size_bytes = write_backup(&state, &members, file, progress)?;
    Ok(report)
}

/// Whether a row has the format of its table. Without a value, it is a record in a segment.
fn is_valid_row(table: TableId, key: &[u8], value: Option<&[u8]>) -> bool {
    let Some(value) = value else { return DamagedRecordName::guess(key, &[]).revision.is_some() };
    match table {
        TableId::Records => Record::decode(key, value).is_ok(),
        TableId::Leases => read_lease_row(key, value).is_ok(),
        TableId::Auth => {
            let row = ((table, Bytes::copy_from_slice(key)), Bytes::copy_from_slice(value));
            Accounts::read(&MemoryTable([row].into())).is_ok()
        }
        // A salvage ignores unknown rows in these.
        TableId::Meta | TableId::Sessions | TableId::Index => true,
    }
}

impl SalvageReport {
    fn add(&mut self, loss: Loss) {
        let table = match loss {
            Loss::Row { table: TableId::Records, key, remains } => {
                let name = DamagedRecordName::guess(&key, &remains);
                return self.lost.push(LostChange { name, saved: None });
            }
            Loss::Row { table, .. } => Some(table),
            Loss::Page { table } => table,
        };
        let problem = match table {
            None => "the list of tables is damaged, so any data may be missing",
            Some(TableId::Records) => {
                "the index of the records is damaged, so unlisted keys may be missing"
            }
            Some(TableId::Leases) => "leases are missing; a restore may keep their keys forever",
            Some(TableId::Auth) => {
                "users or roles are missing, and AUTHENTICATION MAY BE OFF after a restore"
            }
            Some(TableId::Meta) => {
                "quotas or the compaction revision may be missing, and old revisions incomplete"
            }
            // A backup contains neither sessions nor the key index, so their damage matters only to
            // the replay.
            Some(TableId::Sessions | TableId::Index) => return,
        };
        self.problems.insert(problem.to_owned());
    }

    /// Counts the saved records. For each lost change, sets `saved` to the newest saved revision of
    /// its key. Returns the newest revision among all saved records.
    fn find_saved_revisions(&mut self, state: &dyn Records) -> Result<Revision, BackupError> {
        let keys = self.lost.iter().filter_map(|lost| lost.name.key.clone());
        let mut saved: BTreeMap<Bytes, Option<Revision>> = keys.map(|key| (key, None)).collect();
        let mut newest = Revision(1);
        state.scan(TableId::Records, &[], None, &mut |row_key, row| {
            self.record_count += 1;
            if let Ok(record) = Record::decode(row_key, row) {
                newest = record.revision;
                saved.get_mut(record.key).into_iter().for_each(|it| *it = Some(newest));
            }
            ControlFlow::Continue(())
        })?;
        for lost in &mut self.lost {
            lost.saved = lost.name.key.as_ref().and_then(|key| saved[key]);
        }
        Ok(newest)
    }
}
