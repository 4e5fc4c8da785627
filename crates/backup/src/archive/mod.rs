//! Backups that can be restored to any revision: a folder with whole backups, called bases, and all
//! changes since the first of them.
//!
//! | file | contents |
//! |---|---|
//! | `base-REVISION.db` | everything at that revision, as [`write_backup`](super::write_backup) writes it |
//! | `changes-REVISION.log` | the changes after that revision, up to where the next such file begins |
//!
//! A changes file holds key changes, metadata changes (users, roles, the authentication switch and
//! leases) and time marks, in the order of the cluster's log. Revisions are consecutive, so missing
//! changes are always detected.
//!
//! After a recovery or restore, the changes of the [successor](Candidate) follow as after a gap.
//!
//! Legacy files, written by earlier releases, have no header and no metadata.

mod check;
mod chosen;
mod end;
mod frame;
mod item;
mod marks;
mod sequencer;
mod succession;
mod timeline;
mod window;
mod writer;

use std::fmt;

pub use check::Coverage;
pub use chosen::{Accuracy, Chosen};
pub use end::End;
pub use item::Row;
pub use marks::TimeError;
pub use sequencer::{Batch, Sequencer};
pub use succession::{Candidate, Evidence, InheritedKeys, Kinship, Rejection};
pub use writer::{ArchiveWriter, UNFINISHED_CHANGES_FILE};

use frame::Frames;
use item::Item;
use kvraft_base::{Disk, DiskError, Revision};

/// A time mark: the revision and metadata version that the backup observed at a wall-clock time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The cluster's revision.
    pub revision: Revision,
    /// The time by the backup's clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// A counter of changes to users, roles and leases, which distinguishes cluster states with the
    /// same revision. `None` in legacy files.
    pub metadata_version: Option<u64>,
}

impl Mark {
    fn is_same_state(self, other: Self) -> bool {
        (self.revision, self.metadata_version) == (other.revision, other.metadata_version)
    }
}

/// A position in a cluster's change history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The cluster's id.
    pub cluster: u64,
    /// The newest revision.
    pub revision: Revision,
    /// The last key change of `revision`. A resumed backup compares it with the cluster's history
    /// to detect that it is connected to a different cluster. `None` at the start of the archive
    /// and after a gap.
    pub newest: Option<Row>,
}

/// The point at which a changes file becomes unreadable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The file's name.
    pub file: String,
    /// The byte offset at which the file's last valid frame ends.
    pub at: u64,
    /// The cause.
    pub kind: BrokenKind,
}

/// Why a changes file is unreadable from some point on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokenKind {
    /// A checksum does not match.
    Damaged,
    /// The file is shorter than it once was.
    Truncated,
    /// A legacy file ends within a frame. It was either truncated or torn by a crash.
    TornOrTruncated,
    /// The file is complete, but the file after it is gone.
    SuccessorMissing,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, at, kind } = self;
        match kind {
            BrokenKind::Damaged => write!(f, "{file} is damaged at byte {at}"),
            BrokenKind::Truncated => write!(f, "{file} is truncated after byte {at}"),
            BrokenKind::TornOrTruncated => write!(f, "{file} has an incomplete frame at byte {at}"),
            BrokenKind::SuccessorMissing => write!(f, "the changes file after {file} is missing"),
        }
    }
}

/// The reason why a backup archive is unusable, in general or for the requested revision.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The folder has no base (full backup).
    #[error("the backup has no base: the first full backup has not finished, or was deleted")]
    Empty,
    /// The requested revision is older than the first base (full backup).
    #[error("revision {wanted} is not in the backup, which begins with revision {first}")]
    TooEarly {
        /// The requested revision.
        wanted: Revision,
        /// The oldest available revision.
        first: Revision,
    },
    /// The changes end before the requested revision.
    #[error(
        "revision {wanted} is not in the backup{}. Restorable revisions: {base} to \
         {reached}{}",
        broken.as_ref().map(|broken| format!(": {broken}")).unwrap_or_default(),
        next.map(|next| format!(", and those from {next} on")).unwrap_or_default()
    )]
    Missing {
        /// The requested revision.
        wanted: Revision,
        /// The last base before the requested revision.
        base: Revision,
        /// The last revision that can be restored from `base`.
        reached: Revision,
        /// The damaged or truncated file at which the changes end, if any.
        broken: Option<Broken>,
        /// The revision of the first base (full backup) after the requested revision, if any.
        next: Option<Revision>,
    },
    /// The changes after the damage are lost, and the caller has not named an earlier revision.
    #[error("{broken}, so the changes after revision {reached} are lost")]
    Damaged {
        /// The location of the damage.
        broken: Broken,
        /// The last revision before the damage.
        reached: Revision,
    },
    /// The folder has bases but no changes files. Holds the revision of the newest base.
    #[error("the changes files are missing")]
    NoChanges(Revision),
    /// The users, roles and leases at the requested time were in a changes file that is gone.
    #[error("users and leases at that time are not in the backup")]
    NoMetadata(Revision),
    /// The requested time identifies no state.
    #[error(transparent)]
    Time(#[from] TimeError),
    /// Users or roles changed while the backup was not observing them, and the requested revision
    /// lies in that gap.
    #[error(
        "users, roles or authentication changed between revisions {from} and {until}, and the \
         backup did not observe when"
    )]
    UnknownAuth {
        /// The last revision before the gap at which users and roles are known.
        from: Revision,
        /// The first revision after the gap at which users and roles are known.
        until: Revision,
    },
    /// The revision of a base differs from the one in its file name.
    #[error("the base holds revision {0}, which differs from its name: was it renamed?")]
    WrongBase(Revision),
    /// The cluster's history is not a continuation of the archived history.
    #[error(
        "this is the backup of another cluster, or of an earlier one with the same id: use \
         another folder or prefix"
    )]
    OtherCluster,
    /// A server sent only metadata changes although the backup needed the whole metadata, which
    /// violates the protocol.
    #[error("the server sent metadata changes instead of the whole metadata")]
    IncompleteMetadata,
    /// A file with this name already exists.
    #[error("{0} already exists")]
    Exists(String),
    /// A disk operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// A backup archive, as described by its file names.
#[derive(Debug)]
pub struct Archive {
    disk: Box<dyn Disk>,
    /// Revisions of the bases, ascending.
    bases: Vec<Revision>,
    /// The revisions after which the change logs begin, ascending.
    logs: Vec<Revision>,
}

impl Archive {
    /// Lists the archive's files.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn open(disk: &dyn Disk) -> Result<Self, DiskError> {
        let names = disk.list("")?;
        // The names have equal length, so they sort in numeric order.
        let find = |read: fn(&str) -> Option<Revision>| {
            names.iter().filter_map(|name| read(name)).collect()
        };
        let bases = find(|name| revision(name, "base-", ".db"));
        let logs = find(|name| revision(name, "changes-", ".log"));
        Ok(Self { disk: disk.handle(), bases, logs })
    }

    /// Revisions of the bases, ascending.
    #[must_use]
    pub fn bases(&self) -> &[Revision] {
        &self.bases
    }

    /// Whether the folder has neither a base nor a changes file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty() && self.logs.is_empty()
    }

    /// The size of the changes after `revision`. It may be a slight overestimate.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn size_bytes_after(&self, revision: Revision) -> Result<u64, DiskError> {
        let logs = &self.logs[self.first_log(revision)..];
        logs.iter().try_fold(0, |sum, log| Ok(sum + self.disk.open(&log_name(*log))?.size()?))
    }

    /// The revision at which the changes resume after their last gap, or 0 if they are contiguous
    /// from `since` on. Earlier files are not read.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn unbroken_after(&self, since: Revision) -> Result<Revision, DiskError> {
        for log in self.logs.iter().rev().take_while(|log| **log > since) {
            let items = Frames::first(&*self.disk, &log_name(*log))?.unwrap_or_default();
            if let Some(Item::Begin(Place { newest: None, .. })) = items.first() {
                return Ok(*log);
            }
        }
        Ok(Revision(0))
    }

    /// The newest key change that can be read despite damaged files.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn last_readable_change(&self) -> Result<Option<Place>, DiskError> {
        for log in self.logs.iter().rev() {
            let mut frames = Frames::open(&*self.disk, &log_name(*log))?;
            let mut last = None;
            while let Some(item) = frames.next_item()? {
                match (item, &mut last) {
                    (Item::Begin(begin), _) => last = Some(begin),
                    (Item::Change { revision, rows }, Some(place)) => {
                        place.revision = revision;
                        place.newest = rows.last().map(Row::detached);
                    }
                    _ => {}
                }
            }
            if last.as_ref().is_some_and(|place| place.newest.is_some()) {
                return Ok(last);
            }
        }
        Ok(None)
    }

    /// Removes the files that are needed only for revisions before `base`.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove_before(&mut self, base: Revision) -> Result<(), DiskError> {
        // Remove bases first. If this call is interrupted, the next one removes the orphaned logs.
        while self.bases.first().is_some_and(|first| *first < base) {
            self.disk.remove(&base_name(self.bases.remove(0)))?;
        }
        self.disk.sync_dir("")?;
        for log in self.logs.drain(..self.first_log_at(base)) {
            self.disk.remove(&log_name(log))?;
        }
        Ok(())
    }

    /// The index in `logs` of the file that contains the change after `revision`.
    fn first_log(&self, revision: Revision) -> usize {
        self.logs.partition_point(|after| *after <= revision).saturating_sub(1)
    }

    /// The index in `logs` of the first file with a state at `revision`. Time marks and metadata
    /// changes at that revision may continue in the next file.
    fn first_log_at(&self, revision: Revision) -> usize {
        self.first_log(Revision(revision.0.saturating_sub(1)))
    }
}

/// The file name of the base at `revision`.
#[must_use]
pub fn base_name(revision: Revision) -> String {
    format!("base-{:020}.db", revision.0)
}

/// Whether this is the name of a base or of a changes file.
#[must_use]
pub fn is_archive_file(name: &str) -> bool {
    revision(name, "base-", ".db").is_some() || revision(name, "changes-", ".log").is_some()
}

fn log_name(after: Revision) -> String {
    format!("changes-{:020}.log", after.0)
}

fn revision(name: &str, prefix: &str, suffix: &str) -> Option<Revision> {
    let digits = name.strip_prefix(prefix)?.strip_suffix(suffix)?;
    let is_ours = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_ours {
        return None;
    }
    digits.parse().ok().map(Revision)
}
