//! Reads a data directory, and describes it for [`decide`].
//!
//! Invariant: no file changes, apart from completing a conversion to a new cluster, which an
//! operator has already committed.

use kvraft_base::{ClusterId, Damage, Disk, DiskErrorKind, Index, MemberId, Members};

use super::{
    decide::{Fallback, Log, Plan, Refusal, TableState, decide},
    new_cluster,
};
use crate::{
    directory::{
        binding::Binding,
        identity::{IDENTITY_PATH, Identity, read_identity},
        install::{InstallMarker, MARKER_PATH, read_marker},
        peers::read_peers,
        table_files::{TABLE_PATH, marked_damage},
        unreadable::retry_table,
    },
    error::{OpenError, TableError},
    journal::{self, InspectedJournal, Journal, Loss},
    note::Note,
    options::Options,
    table::Table,
};

/// The required owner of a data directory, if there is one.
pub(super) type Owner = Option<(ClusterId, MemberId)>;

/// An unchanged data directory on which a server can start, and the plan for that.
#[derive(Debug)]
pub struct Inspection {
    pub(super) disk: Box<dyn Disk>,
    pub(super) options: Options,
    pub(super) identity: Identity,
    pub(super) log: InspectedJournal,
    /// The table, or the reason why the plan rebuilds it.
    pub(super) table: Result<Table, Damage>,
    pub(super) plan: Plan,
    pub(super) notes: Vec<Note>,
}

/// Inspects a data directory. `expected` is its required owner.
///
/// # Errors
/// [`OpenError`], which names the file and the remedy.
///
/// # Panics
/// When the options are out of bounds.
pub fn inspect(
    disk: &dyn Disk,
    options: &Options,
    expected: Owner,
) -> Result<Inspection, OpenError> {
    let (identity, mut notes) = read_owner(disk, expected)?;
    let table = inspect_table(disk, options, Binding::of(&identity))?;
    let damage = match &table {
        Ok(table) => remaining_damage(disk, table)?,
        Err(_) => None,
    };
    // A table that is marked as damaged still shows how far the log must reach.
    let mut inspection = Inspection::new(disk, options, identity, table)?;
    match damage {
        Some(Damage::Lost { what, detail }) if options.accepts_damaged_table => {
            notes.push(Note::Damaged { path: what, offset: 0, detail });
        }
        Some(damage) => inspection = inspection.without_table(damage)?,
        None => {}
    }
    inspection.notes = notes;
    Ok(inspection)
}

/// Like [`inspect`], for a directory in whose table the caller has found `damage`.
///
/// # Errors
/// The same as [`inspect`].
///
/// # Panics
/// When the options are out of bounds.
pub fn inspect_damaged(
    disk: &dyn Disk,
    options: &Options,
    expected: Owner,
    damage: Damage,
) -> Result<Inspection, OpenError> {
    let (identity, notes) = read_owner(disk, expected)?;
    let inspection = Inspection::new(disk, options, identity, Err(damage))?;
    Ok(Inspection { notes, ..inspection })
}

fn read_owner(disk: &dyn Disk, expected: Owner) -> Result<(Identity, Vec<Note>), OpenError> {
    // This must come before any other read, because a conversion may be only partly applied.
    let is_new_cluster = new_cluster::finish(disk)?;
    let identity = read_identity(disk)?;
    if let Some((cluster, member)) = expected {
        let stored = Binding::of(&identity);
        stored.check(IDENTITY_PATH, Binding { cluster, member, ..stored })?;
    }
    let note = is_new_cluster.then_some(Note::NewCluster { cluster: identity.cluster });
    Ok((identity, Vec::from_iter(note)))
}

/// Returns the table, or its damage. A read error is not damage yet, because it may pass.
fn inspect_table(
    disk: &dyn Disk,
    options: &Options,
    owner: Binding,
) -> Result<Result<Table, Damage>, OpenError> {
    if !options.accepts_damaged_table {
        retry_table(disk)?;
    }
    match Table::inspect(disk, options, owner) {
        Ok(table) => table.check_owner(owner).map(|()| Ok(table)),
        Err(TableError::Damage(damage @ Damage::Lost { .. })) => Ok(Err(damage)),
        Err(TableError::Damage(Damage::Disk(error))) if error.kind == DiskErrorKind::NotFound => {
            Ok(Err(Damage::Lost { what: error.path, detail: "the file is missing".into() }))
        }
        Err(error) => Err(error.into()),
    }
}

/// The damage that an earlier process has recorded, unless an intact file was put back since.
fn remaining_damage(disk: &dyn Disk, table: &Table) -> Result<Option<Damage>, OpenError> {
    let Some(marked) = marked_damage(disk)? else { return Ok(None) };
    let is_gone = marked.is_verifiable && table.has_intact_blocks();
    Ok((!is_gone).then_some(marked.damage))
}

impl Inspection {
    fn new(
        disk: &dyn Disk,
        options: &Options,
        identity: Identity,
        table: Result<Table, Damage>,
    ) -> Result<Self, OpenError> {
        assert!(options.segment_size_bytes >= 4096, "a segment has at least 4 KiB");
        let applied = table.as_ref().map(Table::applied).unwrap_or_default();
        let mut log = journal::inspect(disk, &identity, options, applied)?;
        let state = match &table {
            Ok(table) => state_of(disk, &identity, &mut log, table)?,
            Err(_) => TableState::Unusable,
        };
        let fallback = if options.accepts_lost_end {
            Fallback::Operator
        } else if is_alone(disk, &identity, &log)? {
            Fallback::Nothing
        } else {
            Fallback::Peers
        };
        let plan = decide(log_of(&log), state, fallback);
        // Only durable entries are applied, so the log must once have reached the table's position.
        if state == TableState::Ahead {
            let detail = format!("the log ends at {}, but the table holds {applied}", log.last());
            log.set_end_lost(detail);
        }
        let table = match plan {
            Plan::Rebuild(_) | Plan::Refuse(Refusal::Table) => table.and_then(|_| Err(mismatch())),
            _ => table,
        };
        let disk = disk.handle();
        let options = options.clone();
        let inspection = Self { disk, options, identity, log, table, plan, notes: Vec::new() };
        match plan {
            Plan::Refuse(refusal) => Err(inspection.explain(refusal, fallback)),
            _ => Ok(inspection),
        }
    }

    /// The table with which the server will start, or `None` if the plan rebuilds it. Nothing is
    /// written to its file before [`Inspection::start`].
    #[must_use]
    pub fn table(&self) -> Option<&Table> {
        self.table.as_ref().ok()
    }

    /// Whether the log ends in a configuration without other members, learners included.
    #[must_use]
    pub fn is_only_member(&self) -> bool {
        let members = self.log.journal().last_members();
        members.is_some_and(|members| members.ids().into_iter().eq([self.identity.member]))
    }

    /// Decides again, without the table. The log may have relied on it to skip damaged entries.
    fn without_table(self, damage: Damage) -> Result<Self, OpenError> {
        Self::new(&*self.disk, &self.options, self.identity, Err(damage))
    }

    fn explain(self, refusal: Refusal, fallback: Fallback) -> OpenError {
        let released = self.log.journal().released();
        match (refusal, self.table) {
            (Refusal::Log, _) => {
                let loss = self.log.loss().expect("only a log with a loss is refused");
                let Loss { path, detail } = loss;
                match fallback {
                    Fallback::Nothing => OpenError::LogLost { path, detail },
                    Fallback::Peers | Fallback::Operator => {
                        OpenError::HardStateLost { path, detail }
                    }
                }
            }
            (_, Ok(table)) => OpenError::Gap { applied: table.applied(), released },
            (_, Err(damage)) if fallback == Fallback::Operator => TableError::from(damage).into(),
            (_, Err(damage)) => {
                let detail = match self.log.loss() {
                    Some(Loss { path, detail }) => format!("{damage}; {path}: {detail}"),
                    None => damage.to_string(),
                };
                OpenError::TableLost { path: TABLE_PATH.into(), detail, released }
            }
        }
    }
}

fn mismatch() -> Damage {
    let detail = "it lists missing record segments and omits others, so it is an older copy".into();
    Damage::Lost { what: TABLE_PATH.into(), detail }
}

fn log_of(log: &InspectedJournal) -> Log {
    if log.has_lost_end() {
        return Log::EndLost;
    }
    if log.loss().is_some() {
        return Log::Damaged;
    }
    log.replacement(Index::ZERO).map_or(Log::Released, Log::Whole)
}

/// Compares the table with the log. If the log continues it, the log also learns its members.
fn state_of(
    disk: &dyn Disk,
    identity: &Identity,
    log: &mut InspectedJournal,
    table: &Table,
) -> Result<TableState, OpenError> {
    let applied = table.applied();
    let journal = log.journal();
    if applied.index < journal.released().index {
        let is_committed = journal.is_base_committed();
        return Ok(if is_committed { TableState::Behind } else { TableState::BehindLostEntries });
    }
    if journal.contains(applied).map_err(OpenError::of_journal)? {
        if let Some(members) = certain_members(table, identity)? {
            log.learn_members(applied.index, &members);
        }
        if table.has_all_segments() {
            return Ok(TableState::Continued(log.replacement(applied.index)));
        }
        // Missing segments beside unlisted ones suggest that the table is a copy from another time.
        let is_old = table.has_unlisted_segments()?;
        return Ok(if is_old { TableState::Mismatched } else { TableState::Continued(None) });
    }
    // The log lacks the table's position. A crash while installing a snapshot causes that, and only
    // the marker distinguishes it from a loss of entries.
    match read_marker(disk)? {
        InstallMarker::At(position) if position == applied => Ok(TableState::Installed),
        InstallMarker::Damaged => {
            let detail = "the snapshot install marker is corrupt".into();
            Err(OpenError::Damaged { path: MARKER_PATH.into(), detail })
        }
        _ if log.has_lost(applied) => Ok(TableState::AheadOfDamage),
        _ => Ok(TableState::Ahead),
    }
}

/// The configuration at the table's position, if it is certain.
pub(super) fn certain_members(
    table: &Table,
    identity: &Identity,
) -> Result<Option<Members>, TableError> {
    Ok(table.members()?.or_else(|| identity.founding_members().cloned()))
}

/// Whether no other member can restore this server's data. The last configuration in the log
/// decides that; the identity file has only the members at the time of its creation.
fn is_alone(
    disk: &dyn Disk,
    identity: &Identity,
    log: &InspectedJournal,
) -> Result<bool, OpenError> {
    let me = identity.member;
    let journal: &Journal = log.journal();
    match journal.last_members() {
        // A learner never leads, so it restores nothing. A lost entry may have added a voter.
        Some(members) => {
            let may_have_grown = log.loss().is_some() && journal.may_exceed(members);
            Ok(members.is_quorum(|voter| voter == me) && !may_have_grown)
        }
        None => {
            let recorded = read_peers(disk, Binding::of(identity))?.into_keys();
            let has_had_peers = recorded.chain(identity.members.ids()).any(|id| id != me);
            Ok(!has_had_peers && !journal.may_exceed(&identity.members))
        }
    }
}
