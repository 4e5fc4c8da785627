//! Error types, one enum per operation. Each error identifies its cause.

use kvraft_base::{
    ClusterId, Damage, DecodeError, DiskError, DiskErrorKind, MemberId, Position, id_text,
};

/// Maps a "file not found" error to `None`.
pub(crate) fn found<T>(done: Result<T, DiskError>) -> Result<Option<T>, DiskError> {
    match done {
        Err(error) if error.kind == DiskErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}

/// The advice for a server that has refused to start.
const PUT_BACK_ADVICE: &str = "No file was changed. Put the right files back and start again";

/// The advice for a server whose data no peer can restore.
const SALVAGE_ADVICE: &str = "restore a backup, or save what is readable with 'kvraft export \
                              salvaged.db --data-dir DIR --salvage', move the data directory away, \
                              and start the server with --set restore-from=salvaged.db (with \
                              etcd's flags: --restore-from salvaged.db)";

/// The advice for a server whose peers have the data.
const REJOIN_ADVICE: &str = "rejoin this server as a new member: 'kvraft member remove', then \
                             'kvraft server --join' with an empty data directory (with etcd's \
                             flags: --initial-cluster-state=existing)";

/// Describes the owner of the file at `path`, which is not the expected one.
fn describe_foreign(
    path: &str,
    found: (&ClusterId, &MemberId),
    expected: (&ClusterId, &MemberId),
) -> String {
    let name = |(cluster, member): (&ClusterId, &MemberId)| {
        format!("member {} of cluster {}", id_text(member.0), id_text(cluster.0))
    };
    let owner = if found == expected {
        format!("another data directory with the same ids, {}", name(found))
    } else {
        format!("{}, not to {}", name(found), name(expected))
    };
    // `identity` is checked against the settings. All other files are checked against `identity`.
    if path == "identity" {
        return owner;
    }
    let may_be_only_copy = path == "table" || path.starts_with("journal/");
    let alternative = if may_be_only_copy { "" } else { ", or move this file away" };
    format!(
        "{owner}, so it does not match the file 'identity'. {PUT_BACK_ADVICE}{alternative}. \
         Otherwise {REJOIN_ADVICE}. If it is the only member, {SALVAGE_ADVICE}"
    )
}

/// An error from creating or opening a data directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The identity file is missing: the directory was never formatted, or is not kvraft's.
    #[error("{path}: no such file, so this is not a kvraft data directory")]
    NotFormatted {
        /// The identity file.
        path: String,
    },
    /// The directory already belongs to a member.
    #[error("{path}: the data directory already holds data")]
    InUse {
        /// The file that shows that the directory is in use.
        path: String,
    },
    /// The directory holds a member's data, but its identity file is missing or damaged.
    #[error(
        "{path}: {detail}. {PUT_BACK_ADVICE}, or {REJOIN_ADVICE}. If it is the only member, \
         {SALVAGE_ADVICE}"
    )]
    IdentityLost {
        /// The identity file.
        path: String,
        /// Description of the problem.
        detail: String,
    },
    /// A restore into this data directory was interrupted.
    #[error("{path}: a restore into this data directory has not finished: run it again")]
    Unfinished {
        /// The restore marker file.
        path: String,
    },
    /// The directory, or one of its files, has an unexpected owner. If the ids are equal, the file
    /// comes from another data directory with those ids.
    #[error(
        "{path}: belongs to {}",
        describe_foreign(.path, (.cluster, .member), (.expected_cluster, .expected_member))
    )]
    Foreign {
        /// The file that records the owner.
        path: String,
        /// The actual cluster.
        cluster: ClusterId,
        /// The actual member.
        member: MemberId,
        /// The expected cluster.
        expected_cluster: ClusterId,
        /// The expected member.
        expected_member: MemberId,
    },
    /// A file was written by a newer version and requires a newer reader.
    #[error(
        "{path}: requires format version {needed} or newer; this build supports up to \
         {supported}"
    )]
    Newer {
        /// The file.
        path: String,
        /// The minimum format version that a reader must support.
        needed: u32,
        /// The newest format version that this build supports.
        supported: u32,
    },
    /// A file outside the log is corrupt.
    #[error("{path}: {detail}")]
    Damaged {
        /// The file.
        path: String,
        /// Description of the problem.
        detail: String,
    },
    /// Term and vote are lost or unreliable, so this member might vote twice in one term.
    #[error(
        "{path}: {detail}: term and vote are lost, and possibly acknowledged entries; \
         {REJOIN_ADVICE}; if there is no other member, 'kvraft recover \
         --force-new-cluster --data-dir DIR' continues with the remaining data"
    )]
    HardStateLost {
        /// The file.
        path: String,
        /// Description of the problem.
        detail: String,
    },
    /// The journal may have lost acknowledged entries, and there is no other voter.
    #[error(
        "{path}: {detail}: acknowledged writes may be lost, and this is the only voter. \
         {PUT_BACK_ADVICE}, {SALVAGE_ADVICE}. To accept the loss and continue in this directory, \
         run 'kvraft recover --force-new-cluster --data-dir DIR'"
    )]
    LogLost {
        /// The file.
        path: String,
        /// Description of the problem.
        detail: String,
    },
    /// The table ends before the journal begins, and no other voter can supply the gap.
    #[error(
        "the table ends at {applied} but the journal begins after {released}, and this is the only \
         voter. {PUT_BACK_ADVICE}, {SALVAGE_ADVICE}"
    )]
    Gap {
        /// The table's applied position.
        applied: Position,
        /// The position just before the journal's first entry.
        released: Position,
    },
    /// The table could not be opened.
    #[error(transparent)]
    Table(#[from] TableError),
    /// The table is damaged and cannot be rebuilt: the journal lacks entries, and there
    /// is no other voter.
    #[error(
        "{detail}; the journal, which begins after {released}, cannot rebuild {path}, and this is \
         the only voter. {PUT_BACK_ADVICE}, {SALVAGE_ADVICE}"
    )]
    TableLost {
        /// The table's file.
        path: String,
        /// Description of the problem.
        detail: String,
        /// The position just before the journal's first entry.
        released: Position,
    },
    /// The table is damaged, and the disk has no space for an empty one beside it.
    #[error(
        "the table is damaged ({detail}), and an empty one does not fit beside it: {error}. It is \
         kept, because no peer has supplied a copy yet. Free 2 MiB on this disk and start again. \
         If no member has intact data, save what is readable with 'kvraft export salvaged.db \
         --data-dir DIR --salvage'"
    )]
    NoSpaceToRebuild {
        /// Description of the damage.
        detail: String,
        /// The failed write.
        error: Box<DiskError>,
    },
}

impl OpenError {
    /// Returns the table's damage, if that is the only obstacle to opening the directory.
    #[must_use]
    pub fn table_damage(&self) -> Option<&Damage> {
        match self {
            Self::Table(TableError::Damage(damage @ Damage::Lost { .. })) => Some(damage),
            _ => None,
        }
    }

    /// Converts the error from a journal read that fails after recovery has validated the journal.
    pub(crate) fn of_journal(damage: Damage) -> Self {
        match damage {
            Damage::Disk(error) => error.into(),
            Damage::Lost { what, detail } => Self::Damaged { path: what, detail },
        }
    }
}

/// An error from opening, reading or writing the table. The table is unusable afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// The disk failed, or data is corrupt.
    #[error(transparent)]
    Damage(#[from] Damage),
    /// Another build wrote the table in a different format. The table is intact and is left
    /// unchanged.
    #[error(
        "{path}: has format version {format}, but this build supports {supported}; run the \
         build that wrote it, or move the file away on one server at a time so that its peers \
         send a snapshot"
    )]
    Format {
        /// The table's file.
        path: String,
        /// The table's format version.
        format: u32,
        /// The format version that this build supports.
        supported: u32,
    },
    /// An earlier operation failed.
    #[error("{path}: refused after an earlier failure: {detail}")]
    Poisoned {
        /// The table's file.
        path: String,
        /// The earlier failure.
        detail: String,
    },
}

impl From<DiskError> for TableError {
    fn from(error: DiskError) -> Self {
        Self::Damage(Damage::Disk(error))
    }
}

/// An error from receiving a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// Writing the new table failed.
    #[error(transparent)]
    Table(#[from] TableError),
    /// A chunk cannot be decoded.
    #[error("snapshot chunk {number}: {error}")]
    Chunk {
        /// Number of the chunk that was expected.
        number: u32,
        /// The decoding error.
        error: DecodeError,
    },
    /// A chunk arrived out of order.
    #[error("snapshot chunk {number}: {detail}")]
    Order {
        /// Number of the chunk that was expected.
        number: u32,
        /// Description of the chunk that arrived instead.
        detail: String,
    },
    /// The snapshot is incomplete, or is not at the expected position.
    #[error("snapshot: {detail}")]
    Incomplete {
        /// Description of the missing part.
        detail: String,
    },
}

impl ImportError {
    /// Whether the disk lacks space for the snapshot. The existing data is unchanged.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Table(TableError::Damage(Damage::Disk(it))) if it.is_out_of_space())
    }
}

impl From<DiskError> for ImportError {
    fn from(error: DiskError) -> Self {
        Self::Table(error.into())
    }
}
