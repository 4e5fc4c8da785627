//! Disaster recovery: turns a surviving server's data directory into a new single-member cluster.
//!
//! After permanent loss of quorum no leader can be elected, and Raft cannot make progress. An
//! operator who accepts the data loss converts one directory offline.
//!
//! Keys, revisions and sessions are preserved. One entry is appended to the log: a configuration
//! in which this server is the only voter, in a term above all that it has seen. When the server
//! starts, it commits all earlier entries. The cluster id changes, so the handshake rejects servers
//! of the old cluster. They can return without their data, through a [`Vacancy`].
//!
//! Recovery is manual, because software cannot distinguish dead servers from unreachable ones.
//! etcd's recovery keeps the cluster id, so its old and new servers can mix.
//!
//! Invariants:
//! - at every moment the directory is either the old or the new one, and a retry completes an
//!   interrupted conversion;
//! - the highest member id ever used is retained, so ids are never reused.
//!
//! The other servers are not checked. The caller must ensure that they are gone.

use kvraft_base::{
    ClusterId, DecodeError, Disk, Entry, EntryKind, HardState, Index, MemberId, Members,
    MembersError, Position, Term,
};
use kvraft_store::{Identity, Note, OpenError, Opened, Options};

use crate::{Vacancy, members_with_vacancies};

/// The facts about a data directory that matter for forcing a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The directory's cluster.
    pub cluster: ClusterId,
    /// The member that owns the directory.
    pub member: MemberId,
    /// The effective configuration: the last one in the log, committed or not.
    pub members: Members,
    /// The highest term seen.
    pub term: Term,
    /// The known commit index.
    pub commit: Index,
    /// The last entry in the log.
    pub last: Position,
    /// The index up to which the log was once durable. It exceeds `last` if entries were lost to
    /// damage.
    pub attested: Index,
    /// Whether the end of the journal is lost, possibly including a vote and acknowledged entries.
    pub has_lost_end: bool,
    /// The problems that recovery found.
    pub notes: Vec<Note>,
}

impl Survey {
    /// Whether this server is already the cluster's only member.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        let alone = self.members.ids().iter().eq([&self.member]);
        alone && self.members.is_voter(self.member)
    }

    /// Whether this server is the only voter, and no other member has ever started.
    #[must_use]
    pub fn is_only_started_member(&self) -> bool {
        let is_vacant = |id| {
            !self.members.is_voter(id) && self.members.info(id).is_none_or(|it| it.name.is_empty())
        };
        self.members.is_voter(self.member)
            && self.members.ids().into_iter().all(|id| id == self.member || is_vacant(id))
    }

    /// Whether the log still has every entry that was once durable, so that this server could take
    /// part in an election.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        !self.has_lost_end && self.attested <= self.last.index
    }
}

/// The reason why a directory cannot form a new cluster. The directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Entries are missing between the table's applied position and the start of the journal.
    #[error(
        "the table ends at {applied}, but the journal begins after {released}: the entries in \
         between are not in this directory; use another server's data directory. If none is \
         left, 'kvraft export --salvage' saves what is readable"
    )]
    StateMissing {
        /// The table's applied position.
        applied: Position,
        /// The log position just before the journal's first entry.
        released: Position,
    },
    /// A configuration in the log cannot be read.
    #[error("the configuration at {at} cannot be read: {error}")]
    Configuration {
        /// The position of the configuration entry.
        at: Position,
        /// The decoding error.
        error: DecodeError,
    },
    /// A configuration with only this server is invalid.
    #[error("invalid configuration with only member {member:x}: {error}")]
    Members {
        /// This server.
        member: MemberId,
        /// The validation error.
        error: MembersError,
    },
    /// The term or index is far higher than any real cluster reaches.
    #[error(
        "the term or log index exceeds Raft's limit: the log ends at {last}, and the term is \
         {term}"
    )]
    NoRoom {
        /// Newest term.
        term: Term,
        /// Last entry.
        last: Position,
    },
}

/// Inspects a data directory without changing it.
///
/// # Errors
/// [`RecoverError`].
pub fn survey(disk: &dyn Disk, options: &Options) -> Result<Survey, RecoverError> {
    survey_opened(&open(disk, options)?)
}

/// Converts the directory into a new cluster with id `cluster` and its own server as the only
/// member.
///
/// # Errors
/// [`RecoverError`].
pub fn force_new_cluster(
    disk: &dyn Disk,
    options: &Options,
    cluster: ClusterId,
) -> Result<Survey, RecoverError> {
    force_new_cluster_with(disk, options, cluster, &[])
}

/// As [`force_new_cluster`], with `vacancies` for the servers that may return.
///
/// # Errors
/// [`RecoverError`].
pub fn force_new_cluster_with(
    disk: &dyn Disk,
    options: &Options,
    cluster: ClusterId,
    vacancies: &[Vacancy],
) -> Result<Survey, RecoverError> {
    discard_damaged_table(disk, options)?;
    let opened = open(disk, options)?;
    let found = survey_opened(&opened)?;
    let info = found.members.info(found.member).cloned();
    let members = members_with_vacancies(found.member, info, found.members.id_max(), vacancies)
        .map_err(|error| RecoverError::Members { member: found.member, error })?;
    let (hard_state, entries) = new_log(&opened, &found, &members)?;
    let directory = opened.identity.directory;
    let identity = Identity { cluster, member: found.member, members: members.clone(), directory };
    let last = entries.last().map_or(found.last, Entry::position);
    kvraft_store::form_new_cluster(disk, opened, &identity, hard_state, &entries)?;
    Ok(Survey {
        cluster,
        members,
        term: hard_state.term,
        last,
        attested: last.index,
        has_lost_end: false,
        ..found
    })
}

/// Discards a damaged table if the log can rebuild it, as a server would. Call this before the log
/// is shortened, because it may hold the last intact copy of a record.
pub(crate) fn discard_damaged_table(
    disk: &dyn Disk,
    options: &Options,
) -> Result<(), RecoverError> {
    let mut opened = open(disk, options)?;
    let is_whole = survey_opened(&opened)?.is_whole();
    if is_whole
        && opened.journal.can_rebuild_table().map_err(OpenError::from)?
        && let Err(damage) = opened.table.verify_all()
    {
        drop(opened);
        kvraft_store::inspect_damaged(disk, &writable(options), None, damage)?.start()?;
    }
    Ok(())
}

/// A journal that may have lost its end is opened read-only.
pub(crate) fn writable(options: &Options) -> Options {
    Options { accepts_lost_end: false, ..options.clone() }
}

/// Opens a directory for use outside its cluster. Fails if its state is missing.
pub(crate) fn open(disk: &dyn Disk, options: &Options) -> Result<Opened, RecoverError> {
    let options = Options { accepts_lost_end: true, ..options.clone() };
    let opened = kvraft_store::open(disk, &options, None)?;
    let applied = opened.recovered.applied;
    let released = opened.recovered.released;
    if applied.index < released.index {
        return Err(RecoverError::StateMissing { applied, released });
    }
    Ok(opened)
}

pub(crate) fn survey_opened(opened: &Opened) -> Result<Survey, RecoverError> {
    let recovered = &opened.recovered;
    let mut members = recovered.members.clone();
    for entry in recovered.tail.iter().filter(|entry| entry.kind == EntryKind::Config) {
        members = Members::decode(entry.payload.clone())
            .map_err(|error| RecoverError::Configuration { at: entry.position(), error })?;
    }
    Ok(Survey {
        cluster: opened.identity.cluster,
        member: opened.identity.member,
        members,
        term: recovered.hard_state.term,
        commit: recovered.hard_state.commit,
        last: recovered.last,
        attested: recovered.attested,
        has_lost_end: opened.journal.has_lost_end(),
        notes: recovered.notes.clone(),
    })
}

/// Returns the new hard state, and the log entries after the table's applied position with the
/// configuration `members` appended.
fn new_log(
    opened: &Opened,
    found: &Survey,
    members: &Members,
) -> Result<(HardState, Vec<Entry>), RecoverError> {
    let last = found.last;
    if found.term.0 >= NUMBER_MAX || last.index.0 >= NUMBER_MAX {
        return Err(RecoverError::NoRoom { term: found.term, last });
    }
    let term = found.term.next();
    let payload = members.encode();
    let mut entries = opened.recovered.tail.clone();
    entries.push(Entry::new(term, last.index.next(), EntryKind::Config, payload));
    // Lower the commit index if committed entries were lost, because no peer is left to resend
    // them.
    let commit = found.commit.min(last.index);
    Ok((HardState { term, vote: Some(found.member), commit }, entries))
}

/// The limit on terms and indexes that Raft accepts.
const NUMBER_MAX: u64 = 1 << 62;
