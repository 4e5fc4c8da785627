//! Recovery: loads a data directory into memory, identically in production and in the simulator.
//!
//! In order, recovery completes any pending conversion to a new cluster, checks the identity,
//! removes leftovers of interrupted operations, opens the table, replays the journal, and
//! reconciles table and journal.
//!
//! Invariants:
//! - the returned state is durable, even if a killed process had not synced it;
//! - the table ends within the journal or before its start. In the latter case, a snapshot is
//!   required first;
//! - recovery can be interrupted at any point and repeated.

use kvraft_base::{
    ClusterId, Damage, Disk, DiskErrorKind, Entry, HardState, Index, MemberId, Members, Position,
};

use crate::{
    directory::{
        identity::{IDENTITY_PATH, IDENTITY_TEMP_PATH, Identity, read_identity},
        install::{InstallMarker, MARKER_PATH, MARKER_TEMP_PATH, clear_marker, read_marker},
        new_cluster::NEW_CLUSTER_TEMP_PATH,
        peers::{Directories, PEERS_TEMP_PATH, read_peers},
        restore::RESTORE_MARKER_PATH,
        table_files::marked_damage,
    },
    error::{OpenError, TableError, found},
    journal::{self, Journal},
    note::Note,
    options::Options,
    recovery::{new_cluster, sole_voter::is_sole_voter},
    table::{TABLE_PATH, TABLE_TEMP_PATH, Table},
};

/// An open data directory.
#[derive(Debug)]
pub struct Opened {
    /// The directory's owner.
    pub identity: Identity,
    /// The log and the hard state.
    pub journal: Journal,
    /// The state as of the last checkpoint.
    pub table: Table,
    /// The initial state for consensus.
    pub recovered: Recovered,
}

/// The recovered state from which consensus starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Term, vote and commit index as of the last valid batch.
    pub hard_state: HardState,
    /// The position just before the journal's first entry.
    pub released: Position,
    /// The last entry.
    pub last: Position,
    /// The entries after `applied`, or after `released` if that is later, up to `last`.
    pub tail: Vec<Entry>,
    /// The index up to which the local log was once durable. If `last.index < attested`, part of it
    /// is damaged, and the server must not vote or campaign until peers have repaired it that far.
    pub attested: Index,
    /// The table's position. If it is before `released`, a snapshot from a peer must fill the gap.
    pub applied: Position,
    /// The configuration in effect at `applied`.
    pub members: Members,
    /// The configuration in effect at `released`, if the journal has it.
    pub members_at_base: Option<Members>,
    /// The data directory ids of known peers.
    pub peers: Directories,
    /// Findings to report to the operator.
    pub notes: Vec<Note>,
}

/// Opens and recovers a data directory. `expected` is its required owner.
///
/// # Errors
/// [`OpenError`], which names the file and the remedy. If [`OpenError::table_damage`] reports
/// damage, the directory can be opened again after [`crate::rebuild`].
///
/// # Panics
/// When the options are out of bounds.
pub fn open(
    disk: &dyn Disk,
    options: &Options,
    expected: Option<(ClusterId, MemberId)>,
) -> Result<Opened, OpenError> {
    assert!(options.segment_size_bytes >= 4096, "a segment has at least 4 KiB");
    // This must come before any other read, because a conversion may be only partly applied.
    let is_new_cluster = new_cluster::finish(disk)?;
    let identity = read_identity(disk)?;
    let owner = (identity.cluster, identity.member);
    crate::directory::identity::check_owner(IDENTITY_PATH, owner, expected.unwrap_or(owner))?;
    let mut notes = Vec::new();
    match marked_damage(disk)? {
        Some(Damage::Lost { what, detail }) if options.accepts_damaged_table => {
            notes.push(Note::Damaged { path: what, offset: 0, detail });
        }
        Some(damage) => return Err(TableError::from(damage).into()),
        None => {}
    }
    if is_new_cluster {
        notes.push(Note::NewCluster { cluster: identity.cluster });
    }
    for path in [
        TABLE_TEMP_PATH,
        IDENTITY_TEMP_PATH,
        MARKER_TEMP_PATH,
        NEW_CLUSTER_TEMP_PATH,
        PEERS_TEMP_PATH,
        RESTORE_MARKER_PATH,
    ] {
        if found(disk.remove(path))?.is_some() {
            notes.push(Note::LeftoverRemoved { path: path.into() });
        }
    }
    // A killed process may have renamed a table without making the rename durable. The journal must
    // not be reset to that table until it is.
    disk.sync_dir("")?;
    let file = disk.open(TABLE_PATH).map_err(table_missing)?;
    file.sync()?;
    if !options.accepts_damaged_table {
        crate::directory::unreadable::retry_table(disk, &*file)?;
    }
    drop(file);
    let mut table = Table::open(disk, options)?;
    match recover(disk, options, &identity, &mut table, notes) {
        Ok((journal, recovered)) => Ok(Opened { identity, journal, table, recovered }),
        Err(error) => {
            table.close()?;
            Err(error)
        }
    }
}

fn recover(
    disk: &dyn Disk,
    options: &Options,
    identity: &Identity,
    table: &mut Table,
    mut notes: Vec<Note>,
) -> Result<(Journal, Recovered), OpenError> {
    let covered = table.applied();
    let mut journal = journal::recover(disk, identity, options, covered, &mut notes)?;
    reconcile(disk, &mut journal, table, (identity, options), &mut notes)?;
    if journal.lost_tail().is_some() && !journal.has_lost_end() {
        notes.push(Note::TailLost { last: journal.last(), term: journal.hard_state().term });
    }
    // Remove unlisted record segments only after the table is known to match the journal. A table
    // that does not match may be an old copy, and its list would omit newer segments.
    let unlisted = table.recover_segments()?;
    notes.extend(unlisted.into_iter().map(|path| Note::LeftoverRemoved { path }));
    let applied = table.applied();
    if let Some(members) = certain_members(table, identity)? {
        journal.learn_members(applied.index, &members);
    }
    let members = table.members()?.unwrap_or_else(|| identity.members.clone());
    let recovered = Recovered {
        hard_state: journal.hard_state(),
        released: journal.released(),
        last: journal.last(),
        tail: read_tail(&journal, applied)?,
        attested: journal.attested(),
        applied,
        members,
        members_at_base: members_at_base(&journal, identity),
        peers: read_peers(disk, identity.cluster)?,
        notes,
    };
    Ok((journal, recovered))
}

/// The journal's base configuration. Names and addresses that did not fit in the segment header are
/// taken from the identity file, and may be outdated.
fn members_at_base(journal: &Journal, identity: &Identity) -> Option<Members> {
    let known = journal.base_members()?;
    let mut draft = known.draft();
    for id in known.ids() {
        if let Some(info) = identity.members.info(id) {
            draft.infos.entry(id).or_insert_with(|| info.clone());
        }
    }
    draft.finish().ok()
}

fn table_missing(error: kvraft_base::DiskError) -> OpenError {
    if error.kind == DiskErrorKind::NotFound {
        let detail = "the file is missing".into();
        return TableError::from(Damage::Lost { what: error.path, detail }).into();
    }
    error.into()
}

/// Reconciles the journal with the table. The journal normally contains the table's applied
/// position. If it does not, there are three cases. An interrupted snapshot install is completed. A
/// journal that is damaged at that position is reset to it. In any other case the journal has lost
/// its tail and possibly a vote, and recovery continues from the table only if the caller accepts
/// that.
fn reconcile(
    disk: &dyn Disk,
    journal: &mut Journal,
    table: &Table,
    (identity, options): (&Identity, &Options),
    notes: &mut Vec<Note>,
) -> Result<(), OpenError> {
    let (applied, released) = (table.applied(), journal.released());
    if applied.index < released.index {
        if is_sole_voter(identity, journal, Some(table)) {
            return Err(OpenError::Gap { applied, released });
        }
        if journal.is_base_committed() {
            notes.push(Note::StateMissing { applied, released });
            return Ok(clear_marker(disk)?);
        }
        // The journal's start is damaged. Keeping its log would imply that all entries up to
        // `released` are committed, which is unknown, so reset it to the table's position.
        reset_to_table(journal, table, identity)?;
        notes.push(Note::JournalCut { applied });
        return Ok(());
    }
    let mark = read_marker(disk)?;
    if journal.contains(applied).map_err(OpenError::of_journal)? {
        return Ok(clear_marker(disk)?);
    }
    let note = match mark {
        InstallMarker::At(position) if position == applied => {
            Note::InstallRolledForward { position }
        }
        InstallMarker::At(_) | InstallMarker::Absent if journal.has_lost(applied) => {
            Note::JournalCut { applied }
        }
        InstallMarker::At(_) | InstallMarker::Absent => {
            let detail =
                format!("the log ends at {}, but the table holds {applied}", journal.last());
            journal::accept_loss(journal::end_lost(journal.path(), detail), options, notes)?;
            journal.set_end_lost();
            return reset_to_table(journal, table, identity);
        }
        InstallMarker::Damaged => {
            let detail = "the snapshot install marker is corrupt".into();
            return Err(OpenError::Damaged { path: MARKER_PATH.into(), detail });
        }
    };
    reset_to_table(journal, table, identity)?;
    notes.push(note);
    Ok(())
}

fn reset_to_table(
    journal: &mut Journal,
    table: &Table,
    identity: &Identity,
) -> Result<(), OpenError> {
    let applied = table.applied();
    let hard_state = hard_state_after(journal.hard_state(), applied);
    let members = certain_members(table, identity)?;
    if journal.has_lost_end() {
        // This journal is read-only, so reset it only in memory. `form_new_cluster` writes the new
        // log to disk.
        journal.clear_log(applied, applied.index, hard_state, members);
        return Ok(());
    }
    Ok(journal.reset(applied, hard_state, members)?)
}

/// The configuration at the table's position, if it is certain.
fn certain_members(table: &Table, identity: &Identity) -> Result<Option<Members>, TableError> {
    Ok(table.members()?.or_else(|| identity.founding_members().cloned()))
}

/// Raises the commit index and the term to at least those of the table's applied position.
fn hard_state_after(kept: HardState, applied: Position) -> HardState {
    let commit = kept.commit.max(applied.index);
    if kept.term < applied.term {
        return HardState { term: applied.term, vote: None, commit };
    }
    HardState { commit, ..kept }
}

fn read_tail(journal: &Journal, applied: Position) -> Result<Vec<Entry>, OpenError> {
    let (last, released) = (journal.last().index, journal.released());
    let base = if applied.index < released.index { released } else { applied };
    if base.index == last {
        return Ok(Vec::new());
    }
    let tail = journal.read(base, base.index.next(), last, usize::MAX);
    let tail = tail.map_err(OpenError::of_journal)?;
    Ok(tail.expect("the table ends within or before the journal"))
}
