//! Coverage counters for events that should occur at least once per sweep. A fault that never fires
//! or a path that is never taken tests nothing.

use std::fmt;

/// Declares the counters. Each row has a label for reports. The label is also the counter's name,
/// which is a key of the JSON report. To reword a released label, add the old one after `key`,
/// so that the name stays the same.
macro_rules! counters {
    ($($(#[$doc:meta])* $counter:ident: $label:literal $(, key $key:literal)?;)*) => {
        /// A coverage counter.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "many names describe their event completely")]
        pub enum Counter {
            $($(#[$doc])* $counter,)*
        }

        impl Counter {
            /// Every counter.
            pub const ALL: &[Self] = &[$(Self::$counter,)*];

            /// The stable name, to which JSON reports and stored plans refer.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$counter => [$($key,)? $label][0],)*
                }
            }

            /// The description in text reports.
            #[must_use]
            pub fn label(self) -> &'static str {
                match self {
                    $(Self::$counter => $label,)*
                }
            }
        }
    };
}

counters! {
    /// A server became leader.
    LeaderElected: "leader elected";
    /// A leader stepped down because it lost contact with a majority.
    QuorumLost: "quorum lost";
    /// A follower's log did not contain what the leader expected.
    ConflictFound: "log conflict", key "conflict found";
    /// The end of a log was overwritten.
    LogTruncated: "log truncated";
    /// Appends to a follower were lost and sent again.
    AppendLost: "AppendEntries retransmitted", key "append lost";
    /// A follower needed a snapshot.
    SnapshotNeeded: "follower needed a snapshot", key "snapshot needed";
    /// A snapshot was installed.
    SnapshotInstalled: "snapshot installed";
    /// A follower reported how far its records from an interrupted snapshot transfer reach.
    ResumePoints: "snapshot resume point sent";
    /// A scheduler queued a request.
    QueuedFairly: "request queued by the fair scheduler", key "request queued for its share";
    /// A scheduler started a queued request while it kept its in-flight limit low to protect a
    /// light client's latency.
    HeavyClientThrottled: "heavy client throttled", key "heavy client held back";
    /// A server lost power.
    Crashes: "crash";
    /// A server lost power in the middle of a write.
    CrashDuringWrite: "power loss during a write", key "crash inside a write";
    /// A power loss was tested on a copy of a disk.
    CrashTrials: "power loss tested on a disk copy", key "loss of power tried on a copy";
    /// A process was killed in the middle of a write.
    KillDuringWrite: "process killed during a write", key "kill inside a write";
    /// A server lost power during its recovery.
    CrashInRecovery: "crash during recovery";
    /// A bit of a table flipped.
    TableCorrupted: "table corrupted", key "table rotted";
    /// A bit of a journal flipped.
    JournalCorrupted: "journal corrupted", key "journal rotted";
    /// Journal damage was in the newest segment.
    NewestSegmentCorrupted: "newest journal segment corrupted", key "newest segment rotted";
    /// A write was misdirected.
    Misdirected: "write misdirected";
    /// A synced write was lost.
    WritesLost: "synced write lost";
    /// A misdirected read was injected.
    Misreads: "read misdirected", key "read to be answered from elsewhere";
    /// A server with a damaged disk was fully repaired.
    DamageRepaired: "corruption repaired", key "damage healed";
    /// Stored records were damaged on running servers.
    RecordsCorrupted: "data corrupted at rest", key "cold damage";
    /// A `cold-rot` fault damaged stored records on every member.
    RecordsCorruptedEverywhere: "data corrupted at rest on every server",
        key "cold damage on every server";
    /// A server finished a scrub pass, which verifies all its stored data.
    ScrubPasses: "scrub pass";
    /// A running server found a damaged record, block or segment.
    DamageFound: "corruption detected", key "damage found";
    /// A damaged record was replaced with a peer's copy.
    RecordsFetched: "record repaired from a peer", key "record fetched";
    /// A server with a damaged table exited, so that its next start rebuilds the table.
    Rebuilds: "table rebuilt";
    /// A majority of the voters reported the same state hash to the leader.
    HashesCompared: "hashes compared";
    /// The `CORRUPT` alarm was raised after a server's state was made to diverge.
    DivergencesDetected: "divergence detected";
    /// A sector became unreadable.
    BadSectors: "sector unreadable";
    /// A read failed, and its process ended.
    ReadFailures: "exit after a read error", key "stop after a failed read";
    /// Recovery moved a damaged table file aside and replaced it with an empty one.
    TableSetAside: "corrupt table quarantined", key "table set aside";
    /// A server exited because it detected disk corruption while running.
    ExitOnDamage: "exit on corruption", key "damage met in use";
    /// A server started with its log, but without the applied state that precedes the log.
    StartWithoutState: "start without applied state", key "hollow start";
    /// A server started with a part of its log missing.
    StartWithIncompleteLog: "start with an incomplete log", key "muted start";
    /// Recovery discarded a damaged journal and began a new one after the table's last entry.
    JournalDiscarded: "corrupt journal discarded", key "journal cut";
    /// Recovery completed an interrupted snapshot install.
    InstallCompleted: "snapshot install completed in recovery", key "install completed";
    /// A server's process was killed.
    Kills: "kill";
    /// All servers lost power at once.
    PowerLosses: "power loss on all servers", key "power lost everywhere";
    /// A server was paused.
    Pauses: "pause";
    /// A machine was suspended, including its clocks.
    Suspends: "suspend";
    /// A paused leader resumed while another server was the leader.
    StaleLeaders: "stale leader resumed", key "leader resumed beside another";
    /// A stale leader received a read before it learned of its replacement.
    StaleReads: "read sent to a stale leader", key "read asked of a replaced leader";
    /// A wall clock jumped.
    Jumps: "wall clock jumped";
    /// A server's clocks ran at another rate.
    Drifts: "clock drifted";
    /// A disk became slower.
    SlowDisks: "disk slowed";
    /// An operation of a disk took very long.
    Stalls: "disk stalled";
    /// A disk hung until it was repaired.
    HungDisks: "disk hung";
    /// A leader stepped down because its disk hung.
    HungLeaders: "leader with a hung disk stepped down", key "leader gave way for its disk";
    /// A disk became full.
    FullDisks: "disk filled";
    /// A server exited because its disk failed.
    DiskFailures: "exit after a disk error", key "stop after a disk failure";
    /// A frame was corrupted in transit.
    DamagedFrames: "frame corrupted", key "frame damaged";
    /// A directed link was blocked.
    Blocks: "link blocked";
    /// A directed link held back all frames.
    Clogs: "link held back its frames", key "link clogged";
    /// A directed link became slower.
    Lags: "link slowed";
    /// A directed link's bandwidth was limited.
    Throttles: "link throttled";
    /// A frame overflowed the queue of a throttled link.
    Overflows: "link queue overflowed", key "frame found no room";
    /// The link between a client and a server was blocked in one direction.
    ClientCuts: "client link blocked", key "client cut off from a server";
    /// A client crashed.
    ClientCrashes: "client crashed";
    /// A client crashed while waiting for a response.
    ClientCrashesWaiting: "client crashed with a pending request", key "client crashed waiting";
    /// A client was paused.
    ClientPauses: "client paused";
    /// A power loss was scheduled for a specific kind of disk operation.
    Ambushes: "power loss scheduled for a disk operation", key "ambush laid";
    /// A server started while the page cache held unwritten pages that a failed sync had marked
    /// clean.
    StartAfterFailedSync: "start with unwritten pages after a failed fsync",
        key "start on falsely clean pages";
    /// A request was rejected because the queue was full.
    Busy: "request rejected by a full queue", key "request refused as busy";
    /// A write was rejected because a disk was nearly full or a table exceeded its quota.
    RejectedForSpace: "request rejected for lack of space", key "request refused for want of room";
    /// A value was written after an out-of-space rejection.
    WriteAfterSpaceRejection: "write accepted after a lack of space",
        key "value written after a refusal for room";
    /// A state machine paused until a checkpoint had written its buffered changes to the table.
    OverlayFull: "apply paused for a checkpoint", key "overlay full";
    /// A server rewrote its table.
    TablesRewritten: "table defragmented", key "table written anew";
    /// A state machine switched to a new list of the on-disk runs that make up its key index.
    IndexUpdates: "index runs updated", key "index runs changed";
    /// A table was compared with the log after a change of its key index.
    IndexesChecked: "index checked on a copy";
    /// A power loss or a full disk interrupted a migration to record segments, on a copy of a disk.
    MigrationsInterrupted: "migration interrupted on a copy";
    /// A server started with an unfinished compaction: its table still held compacted records.
    CompactionsResumed: "compaction resumed";
    /// A run included an idle period in which leadership had to stay stable.
    IdleStabilityChecked: "leader stability checked while idle", key "steady time watched";
    /// A new non-joint configuration was committed.
    MembersChanged: "membership changed", key "members changed";
    /// A joint configuration was committed.
    JointEntered: "joint configuration";
    /// A configuration was truncated from a log.
    ConfigurationTruncated: "configuration entry truncated", key "configuration cut";
    /// A learner was promoted automatically.
    LearnerPromoted: "learner promoted";
    /// A leader committed its own removal or demotion.
    LeaderRemoved: "leader removed";
    /// A removed server exited.
    RemovedStopped: "removed server exited", key "removed server ended";
    /// A removed server asked for votes.
    RemovedRequestedVotes: "removed server requested votes", key "removed server disturbed";
    /// A new server was set up.
    ServersSetUp: "new server provisioned", key "server set up";
    /// A disk was permanently lost.
    DisksLost: "disk permanently lost", key "disk lost for ever";
    /// A server that had lost its disk, or a part of its journal, was started under its old id.
    StartWithoutData: "server started without its data", key "server started on a lost disk";
    /// A server that had lost part of its journal detected the loss itself.
    LostJournalDetected: "lost journal detected", key "lost journal noticed";
    /// A server that was restarted on an empty disk learned from its peers that it had lost its
    /// data.
    ReplacedDiskDetected: "replaced disk detected by peers", key "replaced disk noticed by peers";
    /// An operator's membership change succeeded.
    ChangeDone: "membership change completed", key "change done";
    /// An operator's membership change was rejected.
    ChangeRefused: "membership change rejected", key "change refused";
    /// The outcome of an operator's membership change was unknown.
    ChangeUnknown: "membership change with unknown outcome", key "change unknown";
    /// A membership change was skipped because it would have left too few healthy servers.
    UnsafeChangeSkipped: "unsafe membership change skipped", key "change not dared";
    /// Leadership was transferred.
    TransferDone: "leadership transferred", key "transfer done";
    /// A transfer ended without the target becoming leader.
    TransferFailed: "leadership transfer failed", key "transfer failed";
    /// A leader began to transfer leadership to a voter with a higher priority.
    PriorityTransfers: "transfer by priority";
    /// A leader repeated a priority-based leadership transfer to the same voter.
    PriorityTransfersRepeated: "transfer by priority repeated";
    /// A server without its data rejoined automatically.
    Rejoins: "server rejoined";
    /// A volume was unmounted.
    VolumesUnmounted: "volume unmounted";
    /// An old volume was mounted again after its machine had already rejoined as a new member.
    VolumesOutdated: "outdated volume mounted";
    /// An outdated volume was emptied, because no peer could prove that it belongs to the cluster.
    VolumesUnproven: "volume of unproven origin";
    /// A server with a nearly full disk deleted the data of the member that it had replaced.
    OldDataDeleted: "old data deleted";
    /// A server without its data found no cluster, and started as an initial member.
    EmptyFounders: "empty server started as an initial member",
        key "empty server started as founder";
    /// A process was asked to stop.
    Stops: "graceful shutdown", key "stop";
    /// A leader was asked to stop, and requested a transfer first.
    StopsOfLeaders: "graceful shutdown of a leader", key "stop of a leader";
    /// A leader served a read without contacting a majority.
    LeaseReads: "lease read", key "read by lease";
    /// A server stayed broken while the others had to make progress.
    LeftUnrepaired: "server left unrepaired", key "server left broken";
    /// A server was cut off.
    Disconnects: "server disconnected";
    /// A server detected an unresponsive peer.
    UnresponsivePeerDetected: "unresponsive peer detected", key "silent peer noticed";
    /// A coordinator fault was injected or repaired.
    CoordinatorFaults: "coordinator fault", key "coordinator hit";
    /// The coordinator hinted that the leader is dead.
    Hints: "leader failure hint sent", key "hint given";
    /// An injected fault made the coordinator hint that the leader is dead, whether or not it was.
    ArbitraryHints: "arbitrary leader failure hint sent", key "hint without reason";
    /// A server with a live leader received a hint that the leader is dead.
    HintsIgnored: "failure hint about a live leader received", key "hint to one who hears";
    /// A coordinator hint that the leader is dead changed a server's role or election deadline.
    HintsFollowed: "leader failure hint followed", key "hint followed";
    /// The network was partitioned.
    Partitions: "partition";
    /// A newer cluster version was committed.
    VersionsRaised: "cluster version raised";
    /// The version was raised in a cluster that started with older builds.
    RaisedByUpgrade: "cluster version raised by an upgrade";
    /// A server got a newer build.
    Upgrades: "server upgraded";
    /// A server got an older build.
    Downgrades: "server downgraded";
    /// A server exited because it did not support the cluster version.
    BuildsRefused: "exit on an unsupported cluster version", key "build turned away";
    /// An operation was answered.
    Answered: "operation answered";
    /// An operation failed without effect.
    Failed: "operation failed";
    /// An operation's outcome stayed unknown.
    Unknown: "operation with unknown outcome", key "operation unknown";
    /// An operation was retried.
    Repeated: "operation retried", key "operation repeated";
    /// A server received a client's cancellation.
    Cancelled: "request cancelled";
    /// An operation with a sequence number reached the log again after it was applied.
    Duplicates: "duplicate in the log";
    /// An operation came after its session had expired.
    Expired: "session expired";
    /// A watcher received an event.
    WatchEvents: "watch event received", key "change heard by a watcher";
    /// A watcher received a progress notification.
    WatchProgress: "watch progress notification received", key "progress heard by a watcher";
    /// A watcher resumed on another stream.
    WatchesResumed: "watch resumed";
    /// A watcher had to skip compacted revisions.
    WatchesCompacted: "watch cancelled by a compaction", key "watch behind a compaction";
    /// A server ended a stalled watch stream to free its memory.
    WatchesEvicted: "watch stream evicted";
    /// A client acquired a lock.
    LocksAcquired: "lock acquired";
    /// A client renewed its lock.
    LocksRenewed: "lock renewed", key "lock kept alive";
    /// A lease expired.
    LeasesExpired: "lease expired", key "lease ended";
    /// A key was deleted because its lease had ended.
    LeasedKeysEnded: "key deleted with its lease";
    /// A server's data was backed up and restored.
    Backups: "backup restored";
    /// A request was denied for lack of permission.
    Denied: "request denied";
    /// The black-box linearizability search ran on the client history.
    Searched: "linearizability search", key "history searched";
    /// An acknowledgement was checked against its sender's disk.
    AcknowledgementsChecked: "acknowledgement checked";
    /// A vote was checked against the voter's disk.
    VotesChecked: "vote checked";
    /// A new leader was checked to have the votes of a quorum.
    ElectionsChecked: "election checked";
    /// A committed entry was checked to be durable on a quorum of servers.
    QuorumsChecked: "quorum checked";
    /// An entry that a server committed was compared with the cluster's committed log.
    CommitsChecked: "commit checked";
    /// A recovered log was compared with the synced log.
    RecoveriesChecked: "recovery checked";
    /// A server's active configuration was compared with its log.
    ConfigurationsChecked: "configuration checked";
    SlowDiskThroughout: "slow disk for the whole run", key "slow disk throughout";
    ThinLinkThroughout: "low bandwidth for the whole run", key "thin link throughout";
    SmallDiskThroughout: "small disk for the whole run", key "small disk throughout";
    TransientStateProlonged: "transient state prolonged";
    FaultTriggered: "fault triggered by an event";
    ChainContinued: "chain of faults continued";
    LateFrameDelivered: "frame of an earlier term delivered";
    FrameLost: "frame lost";
    FrameDuplicated: "frame duplicated";
    FramesReordered: "frames reordered for the whole run", key "frames reordered throughout";
    OldDataSetAside: "outdated data quarantined", key "old data set aside";
    StartedCopyRefused: "copy of a member rejected", key "started copy refused";
    ClusterVersionHeld: "cluster version held";
    /// A client saw a put, a deletion or a transaction succeed.
    WriteAcknowledged: "write acknowledged during faults";
    ReadReplicated: "read replicated through the log", key "get sent through the log";
    FloodRefused: "flood of keys rejected", key "flood refused";
    LargeValueWritten: "large value written";
    NextPageRequested: "next page requested";
    RootPasswordSetUp: "root password set up";
    AuditAnswered: "state read after a recovery";
    LatencyMeasured: "latency measured in a healthy cluster";
    ClusterRested: "idle cluster became quiescent", key "idle cluster came to rest";
    RowsPrefetched: "rows prefetched";
    ResponseChecked: "response compared with the model";
    PairsDeferred: "large response read in the background", key "pairs deferred";
    NestedTransactionExecuted: "nested transaction executed";
    LeaseRevoked: "lease revoked";
    RefusedUnderAlarm: "request rejected by an alarm", key "request refused under an alarm";
    RefusedForQuota: "request rejected by a prefix quota", key "request refused for a prefix quota";
    RefusedForOperations: "transaction rejected for too many operations",
        key "request refused for its operations";
    DeletionRefused: "deletion rejected for lack of space", key "deletion refused for want of room";
    StreamShared: "watchers sharing a stream";
    WatcherCancelled: "watcher cancelled";
    WatchResponseFragmented: "watch response fragmented";
    WatcherOutlivedCompaction: "up-to-date watcher survived a compaction",
        key "prompt watcher outlived a compaction";
    WatchResponsesMerged: "watch responses merged";
    RangeStreamed: "range streamed";
    ReadOverlappedWrite: "read overlapped a write";
    ReadOverlappedCompaction: "read overlapped a compaction";
    SnapshotDownloaded: "snapshot downloaded";
    MetadataMirrored: "metadata mirrored";
    ManyKeys: "more than 64 keys";
    VeryManyKeys: "more than 1,024 keys";
    TombstoneUnexpanded: "range tombstone expanded over several steps",
        key "steps that left a range tombstone unexpanded";
    FlightRecordingReplayed: "flight recording replayed";
    NewClusterForced: "new cluster forced on a copy";
    RestoreInterrupted: "restore interrupted on a copy";
    ReformatInterrupted: "reformat interrupted on a copy";
    PruningInterrupted: "pruning of an archive interrupted";
    RevisionRaised: "revision raised on a copy";
    SpaceMeasured: "space measured after a deletion";
    TableDiscarded: "table discarded for space";
    DamagedTableDeleted: "damaged table deleted";
    JournalReleased: "journal released";
    RecordSegmentRemoved: "record segment removed";
    TornWriteDiscarded: "torn write discarded";
    LeftoverFileRemoved: "leftover file removed";
    ErrorExplained: "error explained by a fault", key "error matched with its cause";
    DelayExplained: "delay explained by a fault", key "delay matched with its cause";
    RejectedByCutOffServer: "request rejected by a cut-off server";
    ForwardedCommandResent: "forwarded command resent";
    LockAcquiredAfterWaiting: "lock acquired after waiting";
    LockCallAbandoned: "lock call abandoned";
    RevokedTokenRejected: "revoked token rejected";
    ExpiredTokenRejected: "expired token rejected";
    TokenRenewed: "token renewed beyond its first lifetime";
    PermissionsKnownLocally: "permissions known without a leader";
    PermissionsKnownFromLeader: "permissions known while lagging";
    DelegatedCheckDenied: "delegated check denied";
    LeaderOverdue: "leader overdue for open streams";
    LeaseCheckDelegated: "lease request checked by the leader";
    TrialStart: "trial start";
    TrialAdoptionCompleted: "trial adoption of etcd's data completed";
    TrialRestoreCompleted: "trial restore completed";
    StorageTrial: "storage trial";
    DiskSalvaged: "disk salvaged";
    SingleServerDamaged: "single server damaged";
    AllMembersDamaged: "all members damaged";
    FilesPutBack: "intact files restored", key "files put back";
    ResponseWaitedForMemory: "response waited for memory";
    StalledClientDisconnected: "stalled client disconnected";
    WriteDelayedForMemory: "write delayed for memory";
    WriteRejectedForMemory: "write rejected for memory";
    WatchEventsDeferred: "watch events deferred";
    EntryWaitedForFlush: "entry waited for a flush";
    RequestWaitedForMemory: "request waited for memory";
    MemoryQueueWasFull: "memory queue was full";
    JournalTruncated: "journal truncated";
    TruncatedJournalRefused: "start refused for a truncated journal";
    RestartBeforeLogRepair: "restart before a log was repaired";
    WatcherReadDuringDeletion: "watcher read during a large deletion";
    LeaderLackedSpaceForPuts: "leader appended without space for puts";
    DelegatedKeepAliveDenied: "delegated keep-alive denied";
}

impl Counter {
    /// Returns the counter with this name, if there is one.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|counter| counter.name() == name)
    }
}

impl fmt::Display for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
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
