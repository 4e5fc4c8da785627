//! Carries out the plan of a start, and loads the directory into memory.
//!
//! Invariants:
//! - the returned state is durable, even if a killed process had not synced it;
//! - the table ends within the journal or before its start. In the latter case, a snapshot is
//!   required first;
//! - a start can be interrupted at any point and repeated.

use kvraft_base::{Damage, Disk, DiskFile, Entry, HardState, Index, Members, Position};

use super::{
    decide::Plan,
    inspect::{Inspection, Owner, certain_members, inspect},
};
use crate::{
    directory::{
        binding::Binding,
        identity::{IDENTITY_TEMP_PATH, Identity},
        install::{MARKER_TEMP_PATH, clear_marker},
        new_cluster::NEW_CLUSTER_TEMP_PATH,
        peers::{Directories, PEERS_TEMP_PATH, read_and_bind_peers, read_peers},
        replacement::Replacement,
        restore::RESTORE_MARKER_PATH,
        table_files::clear_damage_markers,
    },
    error::{OpenError, TableError, found},
    journal::{DIR as JOURNAL_DIR, Journal},
    note::Note,
    options::Options,
    table::{TABLE_TEMP_PATH, Table, set_aside},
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

/// Inspects a data directory, and starts on it. With an option that accepts damage, it only reads
/// the directory. `expected` is its required owner.
///
/// # Errors
/// [`OpenError`], which names the file and the remedy.
///
/// # Panics
/// When the options are out of bounds.
pub fn open(disk: &dyn Disk, options: &Options, expected: Owner) -> Result<Opened, OpenError> {
    let inspection = inspect(disk, options, expected)?;
    if options.accepts_lost_end || options.accepts_damaged_table {
        inspection.read()
    } else {
        inspection.start()
    }
}

impl Inspection {
    /// Carries out the plan.
    ///
    /// # Errors
    /// [`OpenError::NoSpaceToRebuild`], and disk failures.
    ///
    /// # Panics
    /// When the options accept a lost end, because such a server might vote twice.
    pub fn start(self) -> Result<Opened, OpenError> {
        assert!(!self.options.accepts_lost_end, "a journal that has lost its tail is read-only");
        match (self.plan, self.table.as_ref().err().cloned()) {
            (Plan::Rebuild(replacement), Some(damage)) => self.rebuild(&damage, replacement),
            _ => self.start_with_table(),
        }
    }

    /// Loads the state on which a server would start, without changing any file. The journal is
    /// read-only, and writes to the table are discarded.
    ///
    /// # Errors
    /// The table's damage, if a start would rebuild it, and disk failures.
    pub fn read(self) -> Result<Opened, OpenError> {
        let Self { disk, identity, log, table, plan, mut notes, .. } = self;
        let table = table.map_err(TableError::from)?;
        let mut journal = log.into_read_only(&mut notes);
        if matches!(plan, Plan::CompleteInstall | Plan::RestartLog) {
            restart_log(&mut journal, &table, &identity)?;
        }
        let peers = read_peers(&*disk, Binding::of(&identity))?;
        load(peers, identity, journal, table, plan, notes)
    }

    fn rebuild(
        self,
        damage: &Damage,
        replacement: Option<Replacement>,
    ) -> Result<Opened, OpenError> {
        let Self { disk, options, log, mut notes, .. } = self;
        let released = log.journal().released();
        drop(log);
        notes.push(match set_aside::replace_table(&*disk, damage, replacement)? {
            Some(path) => Note::TableSetAside { path, detail: damage.to_string(), released },
            None => Note::TableMissing,
        });
        let mut inspection = inspect(&*disk, &options, None)?;
        inspection.notes.splice(..0, notes);
        inspection.start_with_table()
    }

    fn start_with_table(self) -> Result<Opened, OpenError> {
        let Self { disk, identity, log, table, plan, mut notes, .. } = self;
        let disk = &*disk;
        let mut table = table.map_err(TableError::from)?;
        remove_temporary_files(disk, &mut notes)?;
        // The writes and renames of a killed process may be visible but not durable. Every later
        // step builds on them: for example, the journal may be reset to a renamed table.
        let segment = log.prepare_sync(&mut notes)?;
        let sync = |table: &dyn DiskFile| disk.sync_together(&[table, segment], &["", JOURNAL_DIR]);
        let restored = table.begin_writing(sync)?;
        notes.extend(restored.into_iter().map(|path| Note::SegmentRestored { path }));
        clear_damage_markers(disk)?;
        let mut journal = log.into_writable(&mut notes)?;
        let replacement = match plan {
            Plan::CompleteInstall => {
                let hard_state = hard_state_after(journal.hard_state(), table.applied());
                journal.reset(table.applied(), hard_state, certain_members(&table, &identity)?)?;
                journal.replacement(table.applied().index)
            }
            Plan::RestartLog => {
                restart_log(&mut journal, &table, &identity)?;
                None
            }
            Plan::Start(replacement) => replacement,
            Plan::AwaitSnapshot | Plan::Rebuild(_) | Plan::Refuse(_) => None,
        };
        clear_marker(disk)?;
        let removed = table.recover_segments(replacement)?;
        notes.extend(removed.into_iter().map(|path| Note::LeftoverRemoved { path }));
        let peers = read_and_bind_peers(disk, Binding::of(&identity))?;
        load(peers, identity, journal, table, plan, notes)
    }
}

fn remove_temporary_files(disk: &dyn Disk, notes: &mut Vec<Note>) -> Result<(), OpenError> {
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
    Ok(())
}

fn restart_log(journal: &mut Journal, table: &Table, identity: &Identity) -> Result<(), OpenError> {
    let hard_state = hard_state_after(journal.hard_state(), table.applied());
    journal.restart(table.applied(), hard_state, certain_members(table, identity)?);
    Ok(())
}

/// Collects the initial state for consensus.
fn load(
    peers: Directories,
    identity: Identity,
    journal: Journal,
    table: Table,
    plan: Plan,
    mut notes: Vec<Note>,
) -> Result<Opened, OpenError> {
    let applied = table.applied();
    let released = journal.released();
    notes.extend(match plan {
        Plan::AwaitSnapshot => Some(Note::StateMissing { applied, released }),
        Plan::CompleteInstall => Some(Note::InstallRolledForward { position: applied }),
        Plan::RestartLog if !journal.has_lost_end() => Some(Note::JournalCut { applied }),
        Plan::RestartLog | Plan::Start(_) | Plan::Rebuild(_) | Plan::Refuse(_) => None,
    });
    if journal.lost_tail().is_some() && !journal.has_lost_end() {
        notes.push(Note::TailLost { last: journal.last(), term: journal.hard_state().term });
    }
    let recovered = Recovered {
        hard_state: journal.hard_state(),
        released,
        last: journal.last(),
        tail: read_tail(&journal, applied)?,
        attested: journal.attested(),
        applied,
        members: table.members()?.unwrap_or_else(|| identity.members.clone()),
        members_at_base: members_at_base(&journal, &identity),
        peers,
        notes,
    };
    Ok(Opened { identity, journal, table, recovered })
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

/// Raises the commit index and the term to at least those of the table's applied position.
fn hard_state_after(kept: HardState, applied: Position) -> HardState {
    let commit = kept.commit.max(applied.index);
    if kept.term < applied.term {
        return HardState { term: applied.term, vote: None, commit };
    }
    HardState { commit, ..kept }
}

fn read_tail(journal: &Journal, applied: Position) -> Result<Vec<Entry>, OpenError> {
    let last = journal.last().index;
    let released = journal.released();
    let base = if applied.index < released.index { released } else { applied };
    if base.index == last {
        return Ok(Vec::new());
    }
    let tail = journal.read(base, base.index.next(), last, usize::MAX);
    let tail = tail.map_err(OpenError::of_journal)?;
    Ok(tail.expect("the table ends within or before the journal"))
}
