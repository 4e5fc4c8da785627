//! The findings and actions of recovery, for the operator.

use kvraft_base::{ClusterId, Index, Position, Term};

/// A finding or an action of recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// The last batch was only partly written and is not known to have been durable, so it was
    /// discarded.
    TornTail {
        /// The segment.
        path: String,
        /// Offset in the segment.
        offset: u64,
        /// Description of the data at that offset.
        detail: String,
    },
    /// The journal has lost its tail, including an unknown number of entries.
    EndLost {
        /// The missing or truncated file.
        path: String,
        /// The evidence of the loss.
        detail: String,
    },
    /// Data that was once durable is corrupt.
    Damaged {
        /// The file.
        path: String,
        /// Offset in the file.
        offset: u64,
        /// Description of the damage.
        detail: String,
    },
    /// The log has lost entries that were once durable. This server waits for its peers to
    /// replicate them again.
    LogIncomplete {
        /// The log's last position.
        last: Position,
        /// The index up to which the log was once durable.
        attested: Index,
    },
    /// The last batches were damaged, and peers have not replaced them yet.
    TailLost {
        /// The log's last position.
        last: Position,
        /// The current term, which is above that of any lost vote.
        term: Term,
    },
    /// The table held a snapshot that the journal did not yet reflect, so the journal was reset to
    /// it.
    InstallRolledForward {
        /// The snapshot's position.
        position: Position,
    },
    /// The table ends before the journal begins: this server has a log but not the state before it,
    /// and waits for a snapshot.
    StateMissing {
        /// The table's applied position.
        applied: Position,
        /// The position just before the journal's first entry.
        released: Position,
    },
    /// The table was damaged and has been replaced by an empty one.
    TableSetAside {
        /// The new path of the damaged file.
        path: String,
        /// Description of the damage.
        detail: String,
        /// The position just before the journal's first entry. If it is 0, the journal alone can
        /// rebuild the table.
        released: Position,
    },
    /// The table and its segments did not exist, as after a discard. An empty table was created.
    TableMissing,
    /// The table lists a segment that an earlier start had set aside, so it got its name back.
    SegmentRestored {
        /// The segment.
        path: String,
    },
    /// The journal is damaged before the table's applied position, or all its entries after that
    /// position are damaged. The log restarts at that position, and the later entries must be
    /// recovered from peers.
    JournalCut {
        /// The table's applied position.
        applied: Position,
    },
    /// An interrupted conversion to a new cluster was completed.
    NewCluster {
        /// The new cluster.
        cluster: ClusterId,
    },
    /// A file left by an interrupted operation was removed.
    LeftoverRemoved {
        /// The file.
        path: String,
    },
}

impl std::fmt::Display for Note {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::TornTail { path, offset, detail } => {
                write!(
                    f,
                    "{path} at offset {offset}: discarded a torn write at the end of the \
                     journal: {detail}"
                )
            }
            Self::EndLost { path, detail } => {
                write!(f, "{path}: {detail}: entries that were acknowledged may be lost")
            }
            Self::Damaged { path, offset, detail } => {
                write!(f, "{path} at offset {offset}: damaged: {detail}")
            }
            Self::LogIncomplete { last, attested } => write!(
                f,
                "the log ends at {last} but was durable up to {attested}: this server does \
                 not vote until another member has replicated the rest"
            ),
            Self::TailLost { last, term } => write!(
                f,
                "the end of the journal is damaged, and entries after {last} may be missing: \
                 this server continues in term {term}, and the next leader restores them. If no \
                 leader is elected, start all other members"
            ),
            Self::InstallRolledForward { position } => {
                write!(f, "snapshot install completed: the log begins after {position}")
            }
            Self::JournalCut { applied } => write!(
                f,
                "the journal is damaged near {applied}, where the table ends: the log \
                 restarts there, and peers must replicate the later entries"
            ),
            Self::StateMissing { applied, released } => write!(
                f,
                "the table ends at {applied} but the journal begins after {released}: nothing \
                 is applied or served until a peer has sent a snapshot"
            ),
            Self::TableSetAside { path, detail, released } => {
                let source = match released.index {
                    Index::ZERO => "a new table is rebuilt from the journal",
                    _ => "a peer must send a snapshot",
                };
                write!(f, "the table is damaged ({detail}); ")?;
                write!(f, "{source}. It is kept as {path}, until it is replaced and space is low")
            }
            Self::TableMissing => write!(f, "there is no table; starting with an empty one"),
            Self::SegmentRestored { path } => {
                write!(f, "{path}: restored a record segment that an earlier start had set aside")
            }
            Self::NewCluster { cluster } => {
                write!(f, "recovery completed: this server now belongs to cluster {cluster:x}")
            }
            Self::LeftoverRemoved { path } => {
                write!(f, "{path}: removed a leftover temporary file")
            }
        }
    }
}
