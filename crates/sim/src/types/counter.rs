//! Coverage counters for events that should occur at least once per sweep. A fault that never fires
//! or a path that is never taken tests nothing.

use crate::plan::named_enum;

named_enum! {
    /// A coverage counter. Its name is stable, because reports and stored plans refer to it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    #[expect(missing_docs, reason = "many names describe their event completely")]
    pub enum Counter;
    /// A server became leader.
    LeaderElected: "leader elected",
    /// A leader stepped down because it lost contact with a majority.
    QuorumLost: "quorum lost",
    /// A follower's log did not contain what the leader expected.
    ConflictFound: "conflict found",
    /// The end of a log was overwritten.
    LogTruncated: "log truncated",
    /// Appends to a follower were lost and sent again.
    AppendLost: "append lost",
    /// A follower needed a snapshot.
    SnapshotNeeded: "snapshot needed",
    /// A snapshot was installed.
    SnapshotInstalled: "snapshot installed",
    /// A follower reported how far its records from an interrupted snapshot transfer reach.
    ResumePoints: "snapshot resume point sent",
    /// A scheduler queued a request.
    QueuedFairly: "request queued for its share",
    /// A scheduler started a queued request while it kept its in-flight limit low to protect a
    /// light client's latency.
    HeldBack: "heavy client held back",
    /// A server lost power.
    Crashes: "crash",
    /// A server lost power in the middle of a write.
    FuseBlown: "crash inside a write",
    /// A power loss was tested on a copy of a disk.
    Rehearsals: "loss of power tried on a copy",
    /// A process was killed in the middle of a write.
    KilledInsideWrite: "kill inside a write",
    /// A server lost power during its recovery.
    CrashInRecovery: "crash during recovery",
    /// A bit of a table flipped.
    TableRotted: "table rotted",
    /// A bit of a journal flipped.
    JournalRotted: "journal rotted",
    /// Journal damage was in the newest segment.
    NewestRotted: "newest segment rotted",
    /// A write was misdirected.
    Misdirected: "write misdirected",
    /// A synced write was lost.
    WritesLost: "synced write lost",
    /// A misdirected read was injected.
    Misreads: "read to be answered from elsewhere",
    /// A server with a damaged disk was fully repaired.
    Healed: "damage healed",
    /// Stored records were damaged on running servers.
    ColdRots: "cold damage",
    /// A `cold-rot` fault damaged stored records on every member.
    ColdRotsEverywhere: "cold damage on every server",
    /// A server finished a scrub pass, which verifies all its stored data.
    ScrubPasses: "scrub pass",
    /// A running server found a damaged record, block or segment.
    DamageFound: "damage found",
    /// A damaged record was replaced with a peer's copy.
    RecordsFetched: "record fetched",
    /// A server with a damaged table exited, so that its next start rebuilds the table.
    Rebuilds: "table rebuilt",
    /// A majority of the voters reported the same state hash to the leader.
    HashesCompared: "hashes compared",
    /// The `CORRUPT` alarm was raised after a server's state was made to diverge.
    DivergencesDetected: "divergence detected",
    /// A sector became unreadable.
    BadSectors: "sector unreadable",
    /// A read failed, and its process ended.
    ReadFailures: "stop after a failed read",
    /// Recovery moved a damaged table file aside and replaced it with an empty one.
    TableSetAside: "table set aside",
    /// A server exited because it detected disk corruption while running.
    DamageMet: "damage met in use",
    /// A server started with its log, but without the applied state that precedes the log.
    HollowStart: "hollow start",
    /// A server started with a part of its log missing.
    MutedStart: "muted start",
    /// Recovery discarded a damaged journal and began a new one after the table's last entry.
    JournalCut: "journal cut",
    /// Recovery completed an interrupted snapshot install.
    InstallCompleted: "install completed",
    /// A server's process was killed.
    Kills: "kill",
    /// All servers lost power at once.
    PowerLosses: "power lost everywhere",
    /// A server was paused.
    Pauses: "pause",
    /// A machine was suspended, including its clocks.
    Suspends: "suspend",
    /// A paused leader resumed while another server was the leader.
    StaleLeaders: "leader resumed beside another",
    /// A stale leader received a read before it learned of its replacement.
    StaleReads: "read asked of a replaced leader",
    /// A wall clock jumped.
    Jumps: "wall clock jumped",
    /// A server's clocks ran at another rate.
    Drifts: "clock drifted",
    /// A disk became slower.
    SlowDisks: "disk slowed",
    /// An operation of a disk took very long.
    Stalls: "disk stalled",
    /// A disk hung until it was repaired.
    HungDisks: "disk hung",
    /// A leader stepped down because its disk hung.
    HungLeaders: "leader gave way for its disk",
    /// A disk became full.
    FullDisks: "disk filled",
    /// A server exited because its disk failed.
    DiskFailures: "stop after a disk failure",
    /// A frame was corrupted in transit.
    DamagedFrames: "frame damaged",
    /// A directed link was blocked.
    Blocks: "link blocked",
    /// A directed link held back all frames.
    Clogs: "link clogged",
    /// A directed link became slower.
    Lags: "link slowed",
    /// A directed link's bandwidth was limited.
    Throttles: "link throttled",
    /// A frame overflowed the queue of a throttled link.
    Overflows: "frame found no room",
    /// The link between a client and a server was blocked in one direction.
    ClientCuts: "client cut off from a server",
    /// A client crashed.
    ClientCrashes: "client crashed",
    /// A client crashed while waiting for a response.
    ClientCrashesWaiting: "client crashed waiting",
    /// A client was paused.
    ClientPauses: "client paused",
    /// A power loss was scheduled for a specific kind of disk operation.
    Ambushes: "ambush laid",
    /// A server started while the page cache held unwritten pages that a failed sync had marked
    /// clean.
    ForsakenStarts: "start on falsely clean pages",
    /// A request was rejected because the queue was full.
    Busy: "request refused as busy",
    /// A write was rejected because a disk was nearly full or a table exceeded its quota.
    NoRoom: "request refused for want of room",
    /// A value was written after an out-of-space rejection.
    RoomAgain: "value written after a refusal for room",
    /// A state machine paused until a checkpoint had written its buffered changes to the table.
    OverlayFull: "overlay full",
    /// A server rewrote its table.
    TablesRewritten: "table written anew",
    /// A state machine switched to a new list of the on-disk runs that make up its key index.
    IndexUpdates: "index runs changed",
    /// A table was compared with the log after a change of its key index.
    IndexesChecked: "index checked on a copy",
    /// A power loss or a full disk interrupted a migration to record segments, on a copy of a disk.
    MigrationsInterrupted: "migration interrupted on a copy",
    /// A server started with an unfinished compaction: its table still held compacted records.
    CompactionsResumed: "compaction resumed",
    /// A run included an idle period in which leadership had to stay stable.
    Steady: "steady time watched",
    /// A new non-joint configuration was committed.
    MembersChanged: "members changed",
    /// A joint configuration was committed.
    JointEntered: "joint configuration",
    /// A configuration was truncated from a log.
    MembersCut: "configuration cut",
    /// A learner was promoted automatically.
    LearnerPromoted: "learner promoted",
    /// A leader committed its own removal or demotion.
    LeaderRemoved: "leader removed",
    /// A removed server exited.
    RemovedStopped: "removed server ended",
    /// A removed server asked for votes.
    RemovedDisturbed: "removed server disturbed",
    /// A new server was set up.
    ServersSetUp: "server set up",
    /// A disk was permanently lost.
    DisksLost: "disk lost for ever",
    /// A server that had lost its disk, or a part of its journal, was started under its old id.
    Mistakes: "server started on a lost disk",
    /// A server that had lost part of its journal detected the loss itself.
    MistakesFound: "lost journal noticed",
    /// A server that was restarted on an empty disk learned from its peers that it had lost its
    /// data.
    MistakesTold: "replaced disk noticed by peers",
    /// An operator's membership change succeeded.
    ChangeDone: "change done",
    /// An operator's membership change was rejected.
    ChangeRefused: "change refused",
    /// The outcome of an operator's membership change was unknown.
    ChangeUnknown: "change unknown",
    /// A membership change was skipped because it would have left too few healthy servers.
    ChangeForbidden: "change not dared",
    /// Leadership was transferred.
    TransferDone: "transfer done",
    /// A transfer ended without the target becoming leader.
    TransferFailed: "transfer failed",
    /// A leader began to transfer leadership to a voter with a higher priority.
    PriorityTransfers: "transfer by priority",
    /// A leader repeated a priority-based leadership transfer to the same voter.
    PriorityTransfersRepeated: "transfer by priority repeated",
    /// A server without its data rejoined automatically.
    Rejoins: "server rejoined",
    /// A volume was unmounted.
    VolumesUnmounted: "volume unmounted",
    /// An old volume was mounted again after its machine had already rejoined as a new member.
    VolumesOutdated: "outdated volume mounted",
    /// An outdated volume was emptied, because no peer could prove that it belongs to the cluster.
    VolumesUnproven: "volume of unproven origin",
    /// A server with a nearly full disk deleted the data of the member that it had replaced.
    OldDataDeleted: "old data deleted",
    /// A server without its data found no cluster, and started as an initial member.
    EmptyFounders: "empty server started as founder",
    /// A process was asked to stop.
    Stops: "stop",
    /// A leader was asked to stop, and requested a transfer first.
    StopsOfLeaders: "stop of a leader",
    /// A leader served a read without contacting a majority.
    LeaseReads: "read by lease",
    /// A server stayed broken while the others had to make progress.
    LeftBehind: "server left broken",
    /// A server was cut off.
    Disconnects: "server disconnected",
    /// A server detected an unresponsive peer.
    Silences: "silent peer noticed",
    /// A coordinator fault was injected or repaired.
    CoordinatorFaults: "coordinator hit",
    /// The coordinator hinted that the leader is dead.
    Hints: "hint given",
    /// An injected fault made the coordinator hint that the leader is dead, whether or not it was.
    Lies: "hint without reason",
    /// A server with a live leader received a hint that the leader is dead.
    HintsIgnored: "hint to one who hears",
    /// A coordinator hint that the leader is dead changed a server's role or election deadline.
    HintsFollowed: "hint followed",
    /// The network was partitioned.
    Partitions: "partition",
    /// A newer cluster version was committed.
    VersionsRaised: "cluster version raised",
    /// The version was raised in a cluster that started with older builds.
    RaisedByUpgrade: "cluster version raised by an upgrade",
    /// A server got a newer build.
    Upgrades: "server upgraded",
    /// A server got an older build.
    Downgrades: "server downgraded",
    /// A server exited because it did not support the cluster version.
    BuildsRefused: "build turned away",
    /// An operation was answered.
    Answered: "operation answered",
    /// An operation failed without effect.
    Failed: "operation failed",
    /// An operation's outcome stayed unknown.
    Unknown: "operation unknown",
    /// An operation was retried.
    Repeated: "operation repeated",
    /// A server received a client's cancellation.
    Cancelled: "request cancelled",
    /// An operation with a sequence number reached the log again after it was applied.
    Duplicates: "duplicate in the log",
    /// An operation came after its session had expired.
    Expired: "session expired",
    /// A watcher received an event.
    WatchEvents: "change heard by a watcher",
    /// A watcher received a progress notification.
    WatchProgress: "progress heard by a watcher",
    /// A watcher resumed on another stream.
    WatchesResumed: "watch resumed",
    /// A watcher had to skip compacted revisions.
    WatchesCompacted: "watch behind a compaction",
    /// A server ended a stalled watch stream to free its memory.
    WatchesEvicted: "watch stream evicted",
    /// A client acquired a lock.
    LocksAcquired: "lock acquired",
    /// A client renewed its lock.
    LocksKept: "lock kept alive",
    /// A lease expired.
    LeasesEnded: "lease ended",
    /// A key was deleted because its lease had ended.
    LeasedKeysEnded: "key deleted with its lease",
    /// A server's data was backed up and restored.
    Backups: "backup restored",
    /// A request was denied for lack of permission.
    Denied: "request denied",
    /// The black-box linearizability search ran on the client history.
    Searched: "history searched",
    /// An acknowledgement was checked against its sender's disk.
    AcknowledgementsChecked: "acknowledgement checked",
    /// A vote was checked against the voter's disk.
    VotesChecked: "vote checked",
    /// A new leader was checked to have the votes of a quorum.
    ElectionsChecked: "election checked",
    /// A committed entry was checked to be durable on a quorum of servers.
    QuorumsChecked: "quorum checked",
    /// An entry that a server committed was compared with the cluster's committed log.
    CommitsChecked: "commit checked",
    /// A recovered log was compared with the synced log.
    RecoveriesChecked: "recovery checked",
    /// A server's active configuration was compared with its log.
    ConfigurationsChecked: "configuration checked",
    SlowDiskThroughout: "slow disk throughout",
    ThinLinkThroughout: "thin link throughout",
    SmallDiskThroughout: "small disk throughout",
    TransientStateProlonged: "transient state prolonged",
    FaultTriggered: "fault triggered by an event",
    ChainContinued: "chain of faults continued",
    LateFrameDelivered: "frame of an earlier term delivered",
    FrameLost: "frame lost",
    FrameDuplicated: "frame duplicated",
    FramesReordered: "frames reordered throughout",
    OldDataSetAside: "old data set aside",
    StartedCopyRefused: "started copy refused",
    ClusterVersionHeld: "cluster version held",
    /// A client saw a put, a deletion or a transaction succeed.
    WriteAcknowledged: "write acknowledged during faults",
    ReadReplicated: "get sent through the log",
    FloodRefused: "flood refused",
    LargeValueWritten: "large value written",
    NextPageRequested: "next page requested",
    RootPasswordSetUp: "root password set up",
    AuditAnswered: "state read after a recovery",
    LatencyMeasured: "latency measured in a healthy cluster",
    ClusterRested: "idle cluster came to rest",
    RowsPrefetched: "rows prefetched",
    ResponseChecked: "response compared with the model",
    PairsDeferred: "pairs deferred",
    NestedTransactionExecuted: "nested transaction executed",
    LeaseRevoked: "lease revoked",
    RefusedUnderAlarm: "request refused under an alarm",
    RefusedForQuota: "request refused for a prefix quota",
    RefusedForOperations: "request refused for its operations",
    DeletionRefused: "deletion refused for want of room",
    StreamShared: "watchers sharing a stream",
    WatcherCancelled: "watcher cancelled",
    WatchResponseFragmented: "watch response fragmented",
    WatcherOutlivedCompaction: "prompt watcher outlived a compaction",
    WatchResponsesMerged: "watch responses merged",
    RangeStreamed: "range streamed",
    ReadOverlappedWrite: "read overlapped a write",
    ReadOverlappedCompaction: "read overlapped a compaction",
    SnapshotDownloaded: "snapshot downloaded",
    MetadataMirrored: "metadata mirrored",
    ManyKeys: "more than 64 keys",
    VeryManyKeys: "more than 1,024 keys",
    TombstoneUnexpanded: "steps that left a range tombstone unexpanded",
    FlightRecordingReplayed: "flight recording replayed",
    NewClusterForced: "new cluster forced on a copy",
    RestoreInterrupted: "restore interrupted on a copy",
    ReformatInterrupted: "reformat interrupted on a copy",
    PruningInterrupted: "pruning of an archive interrupted",
    RevisionRaised: "revision raised on a copy",
    SpaceMeasured: "space measured after a deletion",
    TableDiscarded: "table discarded for space",
    DamagedTableDeleted: "damaged table deleted",
    JournalReleased: "journal released",
    RecordSegmentRemoved: "record segment removed",
    TornWriteDiscarded: "torn write discarded",
    LeftoverFileRemoved: "leftover file removed",
    ErrorExplained: "error matched with its cause",
    DelayExplained: "delay matched with its cause",
    RejectedByCutOffServer: "request rejected by a cut-off server",
    ForwardedCommandResent: "forwarded command resent",
    LockAcquiredAfterWaiting: "lock acquired after waiting",
    LockCallAbandoned: "lock call abandoned",
    RevokedTokenRejected: "revoked token rejected",
    ExpiredTokenRejected: "expired token rejected",
    TokenRenewed: "token renewed beyond its first lifetime",
    PermissionsKnownLocally: "permissions known without a leader",
    PermissionsKnownFromLeader: "permissions known while lagging",
    DelegatedCheckDenied: "delegated check denied",
    LeaderOverdue: "leader overdue for open streams",
    LeaseCheckDelegated: "lease request checked by the leader",
    TrialStart: "trial start",
    TrialAdoptionCompleted: "trial adoption of etcd's data completed",
    TrialRestoreCompleted: "trial restore completed",
    StorageTrial: "storage trial",
    DiskSalvaged: "disk salvaged",
    SingleServerDamaged: "single server damaged",
    AllMembersDamaged: "all members damaged",
    FilesPutBack: "files put back",
    ResponseWaitedForMemory: "response waited for memory",
    StalledClientDisconnected: "stalled client disconnected",
    WriteDelayedForMemory: "write delayed for memory",
    WriteRejectedForMemory: "write rejected for memory",
    WatchEventsDeferred: "watch events deferred",
    EntryWaitedForFlush: "entry waited for a flush",
    RequestWaitedForMemory: "request waited for memory",
    MemoryQueueWasFull: "memory queue was full",
    JournalTruncated: "journal truncated",
    TruncatedJournalRefused: "start refused for a truncated journal",
    RestartBeforeLogRepair: "restart before a log was repaired",
    WatcherReadDuringDeletion: "watcher read during a large deletion",
    LeaderLackedSpaceForPuts: "leader appended without space for puts",
    DelegatedKeepAliveDenied: "delegated keep-alive denied",
}

impl Counter {
    /// Returns the counter with this name, if there is one.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|counter| counter.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        for counter in Counter::ALL {
            assert_eq!(Counter::named(counter.name()), Some(*counter));
        }
    }
}
