//! Coverage counters for events that should occur at least once per sweep. A fault that never fires
//! or a path that is never taken tests nothing.

use std::ops::AddAssign;

use kvraft_history::{History, HistoryEvent, Outcome};
use kvraft_raft::Event;
use kvraft_replica::IntegrityEvent;
use kvraft_store::Note;

macro_rules! sometimes {
    ($($(#[$doc:meta])* $field:ident: $name:literal,)*) => {
        /// Coverage counters: how often each event of interest occurred.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Sometimes {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl Sometimes {
            /// Returns the name and value of each counter, in a fixed order.
            #[must_use]
            pub fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![$(($name, self.$field),)*]
            }
        }

        impl AddAssign for Sometimes {
            fn add_assign(&mut self, other: Self) {
                $(self.$field += other.$field;)*
            }
        }
    };
}

sometimes! {
    /// A server became leader.
    leader_elected: "leader elected",
    /// A leader stepped down because it lost contact with a majority.
    quorum_lost: "quorum lost",
    /// A follower's log did not contain what the leader expected.
    conflict_found: "conflict found",
    /// The end of a log was overwritten.
    log_truncated: "log truncated",
    /// Appends to a follower were lost and sent again.
    append_lost: "append lost",
    /// A follower needed a snapshot.
    snapshot_needed: "snapshot needed",
    /// A snapshot was installed.
    snapshot_installed: "snapshot installed",
    /// A follower reported how far its records from an interrupted snapshot transfer reach.
    resume_points: "snapshot resume point sent",
    /// A scheduler queued a request.
    queued_fairly: "request queued for its share",
    /// A scheduler started a queued request while it kept its in-flight limit low to protect a
    /// light client's latency.
    held_back: "heavy client held back",
    /// A server lost power.
    crashes: "crash",
    /// A server lost power in the middle of a write.
    fuse_blown: "crash inside a write",
    /// A power loss was tested on a copy of a disk.
    rehearsals: "loss of power tried on a copy",
    /// A process was killed in the middle of a write.
    killed_inside_write: "kill inside a write",
    /// A server lost power during its recovery.
    crash_in_recovery: "crash during recovery",
    /// A bit of a table flipped.
    table_rotted: "table rotted",
    /// A bit of a journal flipped.
    journal_rotted: "journal rotted",
    /// Journal damage was in the newest segment.
    newest_rotted: "newest segment rotted",
    /// A write was misdirected.
    misdirected: "write misdirected",
    /// A synced write was lost.
    writes_lost: "synced write lost",
    /// A misdirected read was injected.
    misreads: "read to be answered from elsewhere",
    /// A server with a damaged disk was fully repaired.
    healed: "damage healed",
    /// Stored records were damaged on running servers.
    cold_rots: "cold damage",
    /// A `cold-rot` fault damaged stored records on every member.
    cold_rots_everywhere: "cold damage on every server",
    /// A server finished a scrub pass, which verifies all its stored data.
    scrub_passes: "scrub pass",
    /// A running server found a damaged record, block or segment.
    damage_found: "damage found",
    /// A damaged record was replaced with a peer's copy.
    records_fetched: "record fetched",
    /// A server with a damaged table exited, so that its next start rebuilds the table.
    rebuilds: "table rebuilt",
    /// A majority of the voters reported the same state hash to the leader.
    hashes_compared: "hashes compared",
    /// The `CORRUPT` alarm was raised after a server's state was made to diverge.
    divergences_detected: "divergence detected",
    /// A sector became unreadable.
    bad_sectors: "sector unreadable",
    /// A read failed, and its process ended.
    read_failures: "stop after a failed read",
    /// Recovery moved a damaged table file aside and replaced it with an empty one.
    table_set_aside: "table set aside",
    /// A server exited because it detected disk corruption while running.
    damage_met: "damage met in use",
    /// A server started with its log, but without the applied state that precedes the log.
    hollow_start: "hollow start",
    /// A server started with a part of its log missing.
    muted_start: "muted start",
    /// Recovery discarded a damaged journal and began a new one after the table's last entry.
    journal_cut: "journal cut",
    /// Recovery completed an interrupted snapshot install.
    install_completed: "install completed",
    /// A server's process was killed.
    kills: "kill",
    /// All servers lost power at once.
    power_losses: "power lost everywhere",
    /// A server was paused.
    pauses: "pause",
    /// A machine was suspended, including its clocks.
    suspends: "suspend",
    /// A paused leader resumed while another server was the leader.
    stale_leaders: "leader resumed beside another",
    /// A stale leader received a read before it learned of its replacement.
    stale_reads: "read asked of a replaced leader",
    /// A wall clock jumped.
    jumps: "wall clock jumped",
    /// A server's clocks ran at another rate.
    drifts: "clock drifted",
    /// A disk became slower.
    slow_disks: "disk slowed",
    /// An operation of a disk took very long.
    stalls: "disk stalled",
    /// A disk hung until it was repaired.
    hung_disks: "disk hung",
    /// A leader stepped down because its disk hung.
    hung_leaders: "leader gave way for its disk",
    /// A disk became full.
    full_disks: "disk filled",
    /// A server exited because its disk failed.
    disk_failures: "stop after a disk failure",
    /// A frame was corrupted in transit.
    damaged_frames: "frame damaged",
    /// A directed link was blocked.
    blocks: "link blocked",
    /// A directed link held back all frames.
    clogs: "link clogged",
    /// A directed link became slower.
    lags: "link slowed",
    /// A directed link's bandwidth was limited.
    throttles: "link throttled",
    /// A frame overflowed the queue of a throttled link.
    overflows: "frame found no room",
    /// The link between a client and a server was blocked in one direction.
    client_cuts: "client cut off from a server",
    /// A client crashed.
    client_crashes: "client crashed",
    /// A client crashed while waiting for a response.
    client_crashes_waiting: "client crashed waiting",
    /// A client was paused.
    client_pauses: "client paused",
    /// A power loss was scheduled for a specific kind of disk operation.
    ambushes: "ambush laid",
    /// A server started while the page cache held unwritten pages that a failed sync had marked
    /// clean.
    forsaken_starts: "start on falsely clean pages",
    /// A request was rejected because the queue was full.
    busy: "request refused as busy",
    /// A write was rejected because a disk was nearly full or a table exceeded its quota.
    no_room: "request refused for want of room",
    /// A value was written after an out-of-space rejection.
    room_again: "value written after a refusal for room",
    /// A state machine paused until a checkpoint had written its buffered changes to the table.
    overlay_full: "overlay full",
    /// A server rewrote its table.
    tables_rewritten: "table written anew",
    /// A state machine switched to a new list of the on-disk runs that make up its key index.
    index_updates: "index runs changed",
    /// A table was compared with the log after a change of its key index.
    indexes_checked: "index checked on a copy",
    /// A power loss or a full disk interrupted a migration to record segments, on a copy of a disk.
    migrations_interrupted: "migration interrupted on a copy",
    /// A server started with an unfinished compaction: its table still held compacted records.
    compactions_resumed: "compaction resumed",
    /// A run included an idle period in which leadership had to stay stable.
    steady: "steady time watched",
    /// A new non-joint configuration was committed.
    members_changed: "members changed",
    /// A joint configuration was committed.
    joint_entered: "joint configuration",
    /// A configuration was truncated from a log.
    members_cut: "configuration cut",
    /// A learner was promoted automatically.
    learner_promoted: "learner promoted",
    /// A leader committed its own removal or demotion.
    leader_removed: "leader removed",
    /// A removed server exited.
    removed_stopped: "removed server ended",
    /// A removed server asked for votes.
    removed_disturbed: "removed server disturbed",
    /// A new server was set up.
    servers_set_up: "server set up",
    /// A disk was permanently lost.
    disks_lost: "disk lost for ever",
    /// A server that had lost its disk, or a part of its journal, was started under its old id.
    mistakes: "server started on a lost disk",
    /// A server that had lost part of its journal detected the loss itself.
    mistakes_found: "lost journal noticed",
    /// A server that was restarted on an empty disk learned from its peers that it had lost its
    /// data.
    mistakes_told: "replaced disk noticed by peers",
    /// An operator's membership change succeeded.
    change_done: "change done",
    /// An operator's membership change was rejected.
    change_refused: "change refused",
    /// The outcome of an operator's membership change was unknown.
    change_unknown: "change unknown",
    /// A membership change was skipped because it would have left too few healthy servers.
    change_forbidden: "change not dared",
    /// Leadership was transferred.
    transfer_done: "transfer done",
    /// A transfer ended without the target becoming leader.
    transfer_failed: "transfer failed",
    /// A leader began to transfer leadership to a voter with a higher priority.
    priority_transfers: "transfer by priority",
    /// A leader repeated a priority-based leadership transfer to the same voter.
    priority_transfers_repeated: "transfer by priority repeated",
    /// A server without its data rejoined automatically.
    rejoins: "server rejoined",
    /// A volume was unmounted.
    volumes_unmounted: "volume unmounted",
    /// An old volume was mounted again after its machine had already rejoined as a new member.
    volumes_outdated: "outdated volume mounted",
    /// An outdated volume was emptied, because no peer could prove that it belongs to the cluster.
    volumes_unproven: "volume of unproven origin",
    /// A server with a nearly full disk deleted the data of the member that it had replaced.
    old_data_deleted: "old data deleted",
    /// A server without its data found no cluster, and started as an initial member.
    empty_founders: "empty server started as founder",
    /// A process was asked to stop.
    stops: "stop",
    /// A leader was asked to stop, and requested a transfer first.
    stops_of_leaders: "stop of a leader",
    /// A leader served a read without contacting a majority.
    lease_reads: "read by lease",
    /// A server stayed broken while the others had to make progress.
    left_behind: "server left broken",
    /// A server was cut off.
    disconnects: "server disconnected",
    /// A server detected an unresponsive peer.
    silences: "silent peer noticed",
    /// A coordinator fault was injected or repaired.
    coordinator_faults: "coordinator hit",
    /// The coordinator hinted that the leader is dead.
    hints: "hint given",
    /// An injected fault made the coordinator hint that the leader is dead, whether or not it was.
    lies: "hint without reason",
    /// A server with a live leader received a hint that the leader is dead.
    hints_ignored: "hint to one who hears",
    /// A coordinator hint that the leader is dead changed a server's role or election deadline.
    hints_followed: "hint followed",
    /// The network was partitioned.
    partitions: "partition",
    /// A newer cluster version was committed.
    versions_raised: "cluster version raised",
    /// The version was raised in a cluster that started with older builds.
    raised_by_upgrade: "cluster version raised by an upgrade",
    /// A server got a newer build.
    upgrades: "server upgraded",
    /// A server got an older build.
    downgrades: "server downgraded",
    /// A server exited because it did not support the cluster version.
    builds_refused: "build turned away",
    /// An operation was answered.
    answered: "operation answered",
    /// An operation failed without effect.
    failed: "operation failed",
    /// An operation's outcome stayed unknown.
    unknown: "operation unknown",
    /// An operation was retried.
    repeated: "operation repeated",
    /// A server received a client's cancellation.
    cancelled: "request cancelled",
    /// An operation with a sequence number reached the log again after it was applied.
    duplicates: "duplicate in the log",
    /// An operation came after its session had expired.
    expired: "session expired",
    /// A watcher received an event.
    watch_events: "change heard by a watcher",
    /// A watcher received a progress notification.
    watch_progress: "progress heard by a watcher",
    /// A watcher resumed on another stream.
    watches_resumed: "watch resumed",
    /// A watcher had to skip compacted revisions.
    watches_compacted: "watch behind a compaction",
    /// A server ended a stalled watch stream to free its memory.
    watches_evicted: "watch stream evicted",
    /// A client acquired a lock.
    locks_acquired: "lock acquired",
    /// A client renewed its lock.
    locks_kept: "lock kept alive",
    /// A lease expired.
    leases_ended: "lease ended",
    /// A key was deleted because its lease had ended.
    leased_keys_ended: "key deleted with its lease",
    /// A server's data was backed up and restored.
    backups: "backup restored",
    /// A request was denied for lack of permission.
    denied: "request denied",
    /// The black-box linearizability search ran on the client history.
    searched: "history searched",
    /// An acknowledgement was checked against its sender's disk.
    acknowledgements_checked: "acknowledgement checked",
    /// A vote was checked against the voter's disk.
    votes_checked: "vote checked",
    /// A new leader was checked to have the votes of a quorum.
    elections_checked: "election checked",
    /// A committed entry was checked to be durable on a quorum of servers.
    quorums_checked: "quorum checked",
    /// An entry that a server committed was compared with the cluster's committed log.
    commits_checked: "commit checked",
    /// A recovered log was compared with the synced log.
    recoveries_checked: "recovery checked",
    /// A server's active configuration was compared with its log.
    configurations_checked: "configuration checked",
}

impl Sometimes {
    pub(crate) fn on_event(&mut self, event: &Event) {
        match event {
            Event::BecameLeader { .. } => self.leader_elected += 1,
            Event::QuorumLost { .. } => self.quorum_lost += 1,
            Event::DiskHangs { .. } => self.hung_leaders += 1,
            Event::ConflictFound { .. } => self.conflict_found += 1,
            Event::LogTruncated { .. } => self.log_truncated += 1,
            Event::AppendLost { .. } => self.append_lost += 1,
            Event::SnapshotNeeded { .. } => self.snapshot_needed += 1,
            Event::SnapshotInstalled { .. } => self.snapshot_installed += 1,
            Event::LearnerPromoted { .. } => self.learner_promoted += 1,
            Event::TransferDone { .. } => self.transfer_done += 1,
            Event::TransferFailed { .. } => self.transfer_failed += 1,
            _ => {}
        }
    }

    pub(crate) fn on_notes(&mut self, notes: &[Note]) {
        for note in notes {
            match note {
                Note::TableSetAside { .. } => self.table_set_aside += 1,
                Note::StateMissing { .. } => self.hollow_start += 1,
                Note::LogIncomplete { .. } | Note::TailLost { .. } => self.muted_start += 1,
                Note::JournalCut { .. } => self.journal_cut += 1,
                Note::InstallRolledForward { .. } => self.install_completed += 1,
                _ => {}
            }
        }
    }

    pub(crate) fn on_integrity(&mut self, event: &IntegrityEvent) {
        match *event {
            IntegrityEvent::PassFinished { .. } => self.scrub_passes += 1,
            IntegrityEvent::Found { count, .. } => self.damage_found += count,
            IntegrityEvent::Repaired { count, from, .. } => {
                self.records_fetched += from.map_or(0, |_| count)
            }
            IntegrityEvent::Rebuilding { .. } => self.rebuilds += 1,
            IntegrityEvent::Compared(_) => self.hashes_compared += 1,
            _ => {}
        }
    }

    /// Counts how the operations of a finished run ended.
    pub(crate) fn on_history(&mut self, history: &History) {
        for event in history.events() {
            match event {
                HistoryEvent::Completed { outcome: Outcome::Ok(_), .. } => self.answered += 1,
                HistoryEvent::Completed { outcome: Outcome::Failed(_), .. } => self.failed += 1,
                HistoryEvent::Completed { outcome: Outcome::Unknown(_), .. } => self.unknown += 1,
                HistoryEvent::Invoked { .. } | HistoryEvent::Placed { .. } => {}
            }
        }
    }
}
