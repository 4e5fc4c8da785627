//! The inputs and events of scrubbing, repair and hash comparison.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Damage, Index, MemberId, Members};
use kvraft_kv::LostRecords;
use kvraft_store::Replacement;

use super::LaneOutput;

/// A hash that members compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashKind {
    /// [`kvraft_kv::Kv::state_hash`]: a running digest of everything that entries have changed.
    State = 0,
    /// etcd's `HashKV`, which reads every stored record.
    Records = 1,
}

/// A part of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoredPart {
    /// The files in `records/`.
    Records,
    /// The file `table`.
    Table,
    /// The journal, and the files `identity` and `peers`.
    Journal,
}

impl StoredPart {
    /// All parts, in the order of their discriminants.
    pub const ALL: [Self; 3] = [Self::Records, Self::Table, Self::Journal];

    /// The name in logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["records", "table", "journal"][self as usize]
    }
}

/// The damage that a server knows of and has not repaired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DamageStatus {
    /// The number of damaged records, blocks and segments, ordered like [`StoredPart::ALL`].
    pub piece_counts: [u64; 3],
    /// The damaged records of which no peer has supplied a copy within the repair timeout. On a
    /// sole member, these are all damaged records.
    pub lost_record_count: u64,
}

/// An event for logs, metrics and the simulator's checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntegrityEvent {
    /// The scrubber has verified this many more bytes.
    Scrubbed(u64),
    /// The scrubber has completed a pass.
    PassFinished {
        /// The bytes verified.
        size_bytes: u64,
        /// The duration of the pass.
        took: Duration,
    },
    /// Damage was found.
    Found {
        part: StoredPart,
        /// The number of damaged records, blocks or segments.
        count: u64,
        /// The first damage that was found.
        damage: Damage,
    },
    /// Damaged records, blocks or segments were replaced, or are no longer needed.
    Repaired {
        part: StoredPart,
        /// The number of repaired records, blocks or segments.
        count: u64,
        /// The peer that supplied the copies, if any.
        from: Option<MemberId>,
    },
    /// A compaction has removed this many damaged records, which were never repaired.
    Removed(u64),
    /// The lost records with known keys have changed, or one of them was overwritten.
    Lost(LostRecords),
    /// The unrepaired damage has changed.
    Status(DamageStatus),
    /// The server is about to exit, so that its next start rebuilds the table.
    Rebuilding {
        /// The peer that permitted the rebuild after verifying its own data, or `None` if the table
        /// is rebuilt from the local journal.
        source: Option<MemberId>,
    },
    /// A majority of the voters has reported the same hash to this leader.
    Compared(HashKind),
    /// Members have different hashes at the same log index.
    Diverged {
        kind: HashKind,
        /// The applied index of the compared states.
        index: Index,
        /// The member that differs from the majority, or 0 if no majority agrees.
        member: MemberId,
    },
}

impl From<IntegrityEvent> for LaneOutput {
    fn from(event: IntegrityEvent) -> Self {
        Self::Integrity(event)
    }
}

/// An input to the table lane's scrubbing and repair.
#[derive(Debug)]
pub enum RepairIn {
    /// The configuration in force.
    Members(Members),
    /// The current leader, which an outdated configuration may lack.
    Leader(Option<MemberId>),
    /// A peer's message.
    Message { from: MemberId, bytes: Bytes },
    /// The machine has failed to read a damaged record.
    ReadFailed {
        /// Whether no entry can be applied until the record is repaired.
        is_blocking: bool,
    },
    /// One entry has waited for this damaged record for longer than a query would.
    EntryStuck(Damage),
    /// The journal's response to [`JournalCheck::Verify`].
    JournalVerified {
        /// The index to continue from, or `None` at the end of the log.
        next: Option<Index>,
        /// The bytes read.
        size_bytes: u64,
    },
    /// Whether the journal has detached files, or damaged entries that no checkpoint covers yet.
    JournalDamaged(bool),
    /// The journal can rebuild the table, and releases no entries from now on.
    JournalRetained,
    /// The journal cannot rebuild the table.
    JournalInsufficient,
    /// The journal's response to [`JournalCheck::ReleaseForDiscard`].
    JournalReleased,
    /// Peers have restored the part of the log or of the state that the start found missing.
    Restored(Replacement),
    /// Whether the node drops entries for lack of space. Sent on change.
    DroppingEntries(bool),
    /// The journal is about to release a log that can rebuild the table.
    VerifyTable,
}

/// A request from the table lane to the journal lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalCheck {
    /// Verifies about `size_bytes` of the entries from `first` on.
    Verify { first: Index, size_bytes: u64 },
    /// Responds with [`RepairIn::JournalRetained`] if the journal can rebuild the table, and
    /// otherwise with [`RepairIn::JournalInsufficient`].
    RetainForRebuild,
    /// Restores the files that were deleted or replaced.
    Files,
    /// Releases the checkpointed entries. Responds with [`RepairIn::JournalReleased`] if a start
    /// without the table would request a snapshot, instead of replaying the journal.
    ReleaseForDiscard,
    /// The response to [`RepairIn::VerifyTable`]. Any damage was reported before it.
    TableVerified,
}

/// An input to the machine lane's hash comparison.
#[derive(Debug)]
pub enum ComparisonIn {
    /// The configuration in force, and whether this server leads.
    Cluster { members: Members, is_leader: bool },
    /// A peer's message.
    Message { from: MemberId, bytes: Bytes },
}
