//! Backup of a stopped server's data directory.
//!
//! The table may lag behind the log. The remaining entries are applied in memory only, so the
//! directory is not modified.
//!
//! Invariant: the backup includes every entry in the log, as with [`crate::force_new_cluster()`],
//! because one server alone cannot determine which entries were acknowledged.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{
    Damage, Disk, DiskFile, EntryKind, Position, Records, RowVisitor, TableId, TableOp,
};
use kvraft_kv::{Command, HashKvResponse, Kv, Request, StateHeader, Versions};
use kvraft_store::{Note, Options};

use super::{BackupError, BackupMembers, Progress, verify::newest_hash, write_backup};
use crate::{
    force_new_cluster::{open, survey_opened},
    write::accuses,
};

/// A summary of a stopped server's backup.
#[derive(Clone, Debug)]
pub struct Exported {
    /// The number of bytes written.
    pub size_bytes: u64,
    /// The backup's revision and hash.
    pub hash: HashKvResponse,
    /// The last entry included.
    pub last: Position,
    /// The number of trailing entries that this server does not know to be committed.
    pub uncommitted: u64,
    /// Whether the backup includes everything that this server acknowledged.
    pub is_whole: bool,
    /// Table damage that the server detected while running. Rows may be missing.
    pub table_damage: Option<String>,
    /// Whether a `CORRUPT` alarm applies to this server's data.
    is_accused: bool,
}

impl Exported {
    /// Checks that nothing is known to be missing or wrong in the backup.
    ///
    /// # Errors
    /// [`BackupError::LogIncomplete`], [`BackupError::TableDamaged`] and
    /// [`BackupError::CorruptAlarm`].
    pub fn check_complete(&self) -> Result<(), BackupError> {
        if !self.is_whole {
            return Err(BackupError::LogIncomplete);
        }
        if let Some(damage) = &self.table_damage {
            return Err(BackupError::TableDamaged(damage.clone()));
        }
        if self.is_accused { Err(BackupError::CorruptAlarm) } else { Ok(()) }
    }
}

/// Writes the state of a data directory into an empty file, without syncing it.
///
/// # Errors
/// [`BackupError`].
///
/// # Panics
/// If the state machine's response does not match the query.
pub fn export(
    disk: &dyn Disk,
    schemes: (&'static str, &'static str),
    file: &dyn DiskFile,
    progress: &mut Progress<'_>,
) -> Result<Exported, BackupError> {
    // Accept a table that is marked as damaged, because the cause may have been a transient read
    // error. Persistent damage is still detected on read.
    let options = Options { accepts_damaged_table: true, ..Options::default() };
    let opened = open(disk, &options)?;
    let table = opened.table.reader().view()?;
    let mut kv = Kv::load(&table, Versions::OF_BUILD)?;
    for entry in &opened.recovered.tail {
        kv.apply(&table, entry)?;
    }
    let hash = newest_hash(&kv, &table)?;
    let members = BackupMembers {
        source: Some(opened.identity.member),
        members: opened.identity.members.clone(),
        peer_scheme: schemes.0,
        client_scheme: schemes.1,
    };
    let size_bytes = write_backup(&Changed::after(&table, &kv), &members, file, progress)?;
    let last = opened.recovered.last;
    let commit = opened.recovered.hard_state.commit;
    let member = opened.identity.member;
    let members = kv.members().unwrap_or(&opened.identity.members);
    // With a single voter, every durable entry is committed.
    let is_alone = members.is_quorum(|voter| voter == member);
    let uncommitted = if is_alone { 0 } else { last.index.0.saturating_sub(commit.0) };
    let is_whole = survey_opened(&opened)?.is_whole();
    let is_table_damage =
        |note: &&Note| matches!(note, Note::Damaged { path, .. } if path == "table");
    let table_damage = opened.recovered.notes.iter().find(is_table_damage).map(Note::to_string);
    let is_accused = kv.alarms().any(|alarm| accuses(alarm, Some(member)));
    Ok(Exported { size_bytes, hash, last, uncommitted, is_whole, table_damage, is_accused })
}

/// Returns the cluster version that a build needs to serve a data directory, without changing it.
///
/// # Errors
/// [`BackupError`].
pub fn stored_version(disk: &dyn Disk) -> Result<u32, BackupError> {
    let opened = kvraft_store::inspect(disk, &Options::default(), None)?.read()?;
    let commands = opened.recovered.tail.iter().filter(|entry| entry.kind == EntryKind::Command);
    let raised = commands.filter_map(|entry| match Command::decode(entry.payload.clone()) {
        Ok(Command { request: Request::RaiseVersion { version }, .. }) => Some(version),
        _ => None,
    });
    Ok(raised.fold(StateHeader::read_version(&opened.table.reader())?, u32::max))
}

/// A table with in-memory changes on top.
pub(crate) struct Changed<'a> {
    table: &'a dyn Records,
    /// `None` marks a deleted row.
    changes: BTreeMap<(TableId, Bytes), Option<Bytes>>,
}

impl<'a> Changed<'a> {
    pub(crate) fn new(table: &'a dyn Records, ops: Vec<TableOp>) -> Self {
        let change = |op| match op {
            TableOp::Put { table, key, value } => ((table, key), Some(value)),
            TableOp::Delete { table, key } => ((table, key), None),
        };
        Self { table, changes: ops.into_iter().map(change).collect() }
    }

    /// Layers the changes that `kv` has not checkpointed over `table`, from which `kv` was loaded.
    pub(crate) fn after(table: &'a dyn Records, kv: &Kv) -> Self {
        let pending = kv.pending_checkpoint(usize::MAX);
        Self::new(table, pending.map_or_else(Vec::new, |all| all.checkpoint().ops))
    }
}

impl Records for Changed<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        match self.changes.get(&(table, Bytes::copy_from_slice(key))) {
            Some(changed) => Ok(changed.clone()),
            None => self.table.read(table, key),
        }
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let changes = self.changes.range((table, Bytes::copy_from_slice(first))..);
        let is_in = |key: &Bytes| end.is_none_or(|end| key.as_ref() < end);
        let changes = changes.take_while(|((of, key), _)| *of == table && is_in(key));
        let mut changes = changes.map(|((_, key), value)| (key, value)).peekable();
        let mut flow = ControlFlow::Continue(());
        self.table.scan(table, first, end, &mut |key, value| {
            while let Some((changed, new)) = changes.next_if(|(changed, _)| changed.as_ref() <= key)
            {
                if let Some(new) = new {
                    flow = visit(changed, new);
                    flow?;
                }
                if changed == key {
                    return ControlFlow::Continue(());
                }
            }
            flow = visit(key, value);
            flow
        })?;
        for (key, value) in changes {
            if flow.is_break() {
                break;
            }
            if let Some(value) = value {
                flow = visit(key, value);
            }
        }
        Ok(())
    }
}
