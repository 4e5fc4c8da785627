//! The multi-step jobs and degraded modes of a server. The simulator aims requests and faults at
//! each of them.
//!
//! Exhaustive patterns derive these states. A new lane, stall, disk mode, upkeep task, or part of
//! the node, machine or table thus compiles only once it is mapped to a state, or explicitly ignored.

macro_rules! transient_states {
    ($($(#[$doc:meta])* $state:ident: $name:literal,)*) => {
        /// A multi-step job or a degraded mode.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum TransientState {
            $($(#[$doc])* $state,)*
        }

        impl TransientState {
            /// Every state.
            pub const ALL: &[Self] = &[$(Self::$state,)*];

            /// The name in plans and reports.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$state => $name,)*
                }
            }
        }
    };
}

transient_states! {
    /// The server knows no leader.
    Leaderless: "leaderless",
    /// The server has reached no leader for longer than an election takes.
    CutOff: "cut-off",
    /// The leader is transferring its leadership.
    Transferring: "transferring",
    /// A membership change is pending.
    Reconfiguring: "reconfiguring",
    /// An initial member without a log waits for its peers to admit it.
    Unadmitted: "unadmitted",
    /// A command that was forwarded to the leader has no outcome yet.
    Forwarding: "forwarding",
    /// The journal has lost entries.
    LogIncomplete: "log-incomplete",
    /// The table is lost, and the log cannot rebuild it.
    StateMissing: "state-missing",
    /// The leader is sending a snapshot.
    SendingSnapshot: "sending-snapshot",
    /// A snapshot is arriving.
    ReceivingSnapshot: "receiving-snapshot",
    /// A snapshot is replacing the table, the log and the state.
    InstallingSnapshot: "installing-snapshot",
    /// The disk is nearly full, but the server still replicates.
    DiskScarce: "disk-scarce",
    /// The follower drops entries that write values.
    ReplicationPaused: "replication-paused",
    /// The follower has no space for the next entry.
    DiskExhausted: "disk-exhausted",
    /// The table exceeds its quota.
    OverQuota: "over-quota",
    /// The disk lacks the space to delete all keys.
    LimitingDeletions: "limiting-deletions",
    /// The log has entries that are not durable yet.
    Syncing: "syncing",
    /// Committed entries are not applied yet.
    Lagging: "lagging",
    /// The journal has made no progress within its timeout.
    JournalStalled: "journal-stalled",
    /// The table has made no progress within its timeout.
    TableStalled: "table-stalled",
    /// Applying has made no progress within its timeout.
    ApplyStalled: "apply-stalled",
    /// An entry is partly applied.
    Applying: "applying",
    /// A range tombstone is being expanded.
    Expanding: "expanding",
    /// Entries wait for a flush of the key index.
    AwaitingFlush: "awaiting-flush",
    /// A query is partly answered.
    Reading: "reading",
    /// A watcher is catching up from history.
    ReplayingHistory: "replaying-history",
    /// A checkpoint is being written.
    Checkpointing: "checkpointing",
    /// The server owes the leader a hash.
    Comparing: "comparing",
    /// A damaged record keeps the state from loading.
    Loading: "loading",
    /// The key index is being flushed, merged or purged.
    Indexing: "indexing",
    /// Compacted records are being removed.
    Removing: "removing",
    /// Records are moving from the table's file to segments.
    Migrating: "migrating",
    /// Record segments are being cleaned.
    Cleaning: "cleaning",
    /// The tombstones of the compacted revision are being measured.
    Measuring: "measuring",
    /// The table's file is being copied.
    Rewriting: "rewriting",
    /// A requested defragmentation has not ended.
    Defragmenting: "defragmenting",
    /// A scrub pass is in progress.
    Scrubbing: "scrubbing",
    /// The server knows of damage that is not repaired.
    Repairing: "repairing",
    /// The server asks for permission to rebuild its table.
    Rebuilding: "rebuilding",
    /// The server asks for permission to discard its table for space.
    Discarding: "discarding",
}

/// A set of [`TransientState`]s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransientStates(u64);

impl TransientStates {
    /// Whether the set has this state.
    #[must_use]
    pub fn contains(self, state: TransientState) -> bool {
        self.0 & (1 << state as u32) != 0
    }

    /// The states in the set.
    pub fn iter(self) -> impl Iterator<Item = TransientState> {
        TransientState::ALL.iter().copied().filter(move |state| self.contains(*state))
    }

    pub(super) fn insert(&mut self, state: TransientState) {
        self.0 |= 1 << state as u32;
    }

    pub(super) fn insert_if(&mut self, state: TransientState, holds: bool) {
        if holds {
            self.insert(state);
        }
    }
}
