//! The rules that every run must keep.

use crate::plan::named_enum;

/// Declares the rules. `in` names the check that includes a narrower rule.
macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident: $name:literal $(in $check:ident)?,)*) => {
        named_enum! {
            /// A property that every run must have. A rule that is not part of a wider one is also
            /// called a check. The names are stable, because plans and planted bugs refer to them.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub enum Rule;
            $($(#[$doc])* $rule: $name,)*
        }

        impl Rule {
            /// The check that includes this rule. For a check, that is the rule itself.
            #[must_use]
            pub fn check(self) -> Self {
                match self {
                    $($(Self::$rule => Self::$check,)?)*
                    _ => self,
                }
            }
        }
    };
}

rules! {
    /// At most one leader per term, over all history (Raft §5.2).
    OneLeaderPerTerm: "one-leader-per-term",
    /// A server votes for one candidate per term, crashes included.
    OneVotePerTerm: "one-vote-per-term",
    /// A server sends a vote or an acknowledgement only after it is durable on that server's disk.
    PromiseIsDurable: "promise-is-durable",
    /// The entry committed at an index never differs between servers or over time (Raft §5.4.3).
    CommittedNeverChanges: "committed-never-changes",
    /// A committed entry is durable on a quorum of the active configuration of the server that
    /// committed it.
    CommittedIsDurable: "committed-is-durable",
    /// A leader's log contains everything committed (Raft §5.4).
    LeaderCompleteness: "leader-completeness",
    /// A leader commits by counting entries of its own term only (Raft §5.4.2).
    CommitsOwnTerm: "commits-own-term",
    /// A leader has the votes of a quorum of the active configuration in its log.
    ElectedByQuorum: "elected-by-quorum",
    /// A configuration is active from its append until it is truncated (Raft §6).
    MembersWhenAppended: "members-when-appended",
    /// A configuration is appended only after the previous one is committed, and a joint
    /// configuration is followed by its new half.
    OneChangeAtATime: "one-change-at-a-time",
    /// A leader changes the membership only after it has committed an entry of its own term (Ongaro
    /// 2015).
    ChangeAfterOwnCommit: "change-after-own-commit",
    /// Every quorum of a configuration overlaps every quorum of the next configuration.
    ConfigurationsOverlap: "configurations-overlap",
    /// An id that was used is never given to another member.
    IdsNeverReused: "ids-never-reused",
    /// A server that knows that it was removed from the cluster never leads again.
    RemovedNeverLeads: "removed-never-leads",
    /// The membership changes only as requested, at most once per request, and never for a rejected
    /// request.
    ChangeIsAskedFor: "change-is-asked-for",
    /// A server restarted under its old id after losing its disk, or part of its journal, sends no
    /// Raft messages.
    LostDiskIsSilent: "lost-disk-is-silent",
    /// A member is replaced automatically only while the others have a quorum and no other member
    /// is joining. Its server gets an unused id, once the removal of the old one is committed. Old
    /// data is refused only without proof of its origin. It is deleted only on a disk of limited
    /// capacity, while the server knows a leader and a peer responds.
    RejoinIsSafe: "rejoin-is-safe",
    /// After the faults end, no voter has a higher leader priority than the leader.
    PreferredVoterLeads: "preferred-voter-leads",
    /// A priority-based leadership transfer goes only to a voter with a higher priority. Repeated
    /// transfers to a voter that keeps failing back off exponentially.
    PrioritiesAreStable: "priorities-are-stable",
    /// Synced data survives a crash.
    SyncedSurvives: "synced-survives",
    /// A server's data can be opened again after a crash.
    Recovery: "recovery",
    /// A coordinator hint never deposes a healthy leader. A server campaigns only once its leader
    /// no longer counts as live, and goes no further than a pre-vote.
    HintDeposesNobody: "hint-deposes-nobody",
    /// Connected followers keep up with the leader.
    LogsKeepSyncing: "logs-keep-syncing",
    /// Responses are consistent with a single store that executes operations one at a time.
    Linearizable: "linearizable",
    /// Responses are linearizable according to a search that uses only client observations.
    LinearizableSearch: "linearizable-search",
    /// At every applied index, a server's state equals the replay of the log on an empty store,
    /// including after snapshots and restarts.
    StateIsReplayed: "state-is-replayed",
    /// A restored backup equals the replay of the log up to the backup's last entry.
    BackupIsWhole: "backup-is-whole",
    /// No server runs on a cluster version that its build does not support. All servers have the
    /// same version at the same index, and it is raised only when every member supports the new
    /// one.
    VersionsAreSupported: "versions-are-supported",
    /// Only requests that write a value are rejected for lack of space, and only if a disk or table
    /// is full.
    RoomIsUsed: "room-is-used",
    /// Queued clients get equal shares of cost, and so do the prefixes of a client. No request
    /// waits while the server is idle.
    SharesAreFair: "shares-are-fair",
    /// Keep-alives and a light client's requests never queue behind a heavy client, and no server
    /// lets a heavy client have much in flight while another server has a light client.
    LightClientsDoNotWait: "light-clients-do-not-wait",
    /// A quota's usage equals the size of the live records under its prefix, and stays within its
    /// limit.
    QuotasHold: "quotas-hold",
    /// A server's queues stay within their configured limits.
    QueuesAreBounded: "queues-are-bounded",
    /// Terms grow only slightly while the cluster is idle.
    ElectionsAreRare: "elections-are-rare",
    /// At the end of a run, no server has pending requests or leftover files.
    NothingLeaks: "nothing-leaks",
    /// A watcher receives every matching event once, in order and in whole revisions. A progress
    /// notification follows all events that it covers. Auto-compaction keeps all events within its
    /// retention limit.
    WatchIsComplete: "watch-is-complete",
    /// A lease never ends before the time promised to its holder, even if the leader changes.
    LeaseLivesItsTime: "lease-lives-its-time",
    /// A request is served if and only if its user had permission at the index at which it was
    /// authorized.
    RightsHold: "rights-hold",
    /// An operation with a sequence number takes effect once.
    ExactlyOnce: "exactly-once",
    /// A request that was reported as failed has no effect.
    FailedIsHonest: "failed-is-honest",
    /// A corrupted frame is detected.
    DamageIsCaught: "damage-is-caught",
    /// Every damaged record is repaired if one server has an intact copy, even if nothing reads it.
    DamageIsRepaired: "damage-is-repaired",
    /// The `CORRUPT` alarm is raised only after a member's state has diverged, and never blames a
    /// different member.
    AlarmIsJustified: "alarm-is-justified",
    /// A server whose state has diverged raises the `CORRUPT` alarm.
    DivergenceIsDetected: "divergence-is-detected",
    /// A connected majority makes progress, regardless of the other servers' faults.
    Progress: "progress",
    /// A run finishes within its event and time limits.
    RunEnds: "run-ends",
    /// After the faults end, all servers converge and every client is served.
    Convergence: "convergence",
    /// A plan can be carried out: its clients and settings are within their bounds.
    PlanIsSound: "plan-is-sound",
    /// Nothing panics.
    NoPanic: "no-panic",
    /// A follower acknowledges entries as soon as they are durable, and only the snapshot chunks
    /// that it has received.
    AcknowledgementsAreExact: "acknowledgements-are-exact" in LogsKeepSyncing,
    /// Peers keep a running member, and reject a started copy of it.
    CopyNeverDisplacesItsOriginal: "copy-never-displaces-its-original" in LostDiskIsSilent,
    /// The counters of watches, and the sizes and costs of requests, equal a recount.
    CountersMatchARecount: "counters-match-a-recount" in NothingLeaks,
    /// Servers handle membership requests, campaigns of removed members and outdated snapshots as a
    /// model does.
    DecisionsFollowTheirRules: "decisions-follow-their-rules" in ChangeIsAskedFor,
    /// A server gives up its leader, or reports a stall or low space, only for a cause.
    DegradationHasACause: "degradation-has-a-cause" in Progress,
    /// Merging watch responses, streaming a range and deferring pairs change nothing that a client
    /// sees.
    DeliveryIsFaithful: "delivery-is-faithful" in Linearizable,
    /// A server discards its table for space only if a quorum of other voters has newer tables.
    DiscardNeedsAQuorum: "discard-needs-a-quorum" in Recovery,
    /// An error, a missing response or an ended watch stream has a cause.
    FailureHasACause: "failure-has-a-cause" in Progress,
    /// A flight recording of consensus replays without a divergence, also when redacted.
    FlightRecordingReplays: "flight-recording-replays" in StateIsReplayed,
    /// A healthy cluster without clients or periodic work sends only heartbeats, and writes nothing
    /// to disk.
    IdleClusterRests: "idle-cluster-rests" in NothingLeaks,
    /// A server deletes entries or damaged data only if it has a replacement, and otherwise returns
    /// the acknowledged value or fails.
    LastCopyIsKept: "last-copy-is-kept" in Recovery,
    /// A leader renews a lease only after a quorum confirms its leadership, and expires it only
    /// after its TTL and the allowance for clock drift.
    LeaseTimersAreSafe: "lease-timers-are-safe" in LeaseLivesItsTime,
    /// Only the oldest key of a queue wins, and no cancelled call deletes a held key.
    LocksAreExclusive: "locks-are-exclusive" in Linearizable,
    /// A client gets at most half of a memory pool, and waits or is disconnected only while others
    /// need that memory.
    MemoryIsShared: "memory-is-shared" in Progress,
    /// A server without a leader rejects new streams at once and ends open ones in time, and a
    /// lagging follower has its leader check keep-alives.
    OutagesAreHandledInTime: "outages-are-handled-in-time" in Progress,
    /// A read lease holds only while a quorum is bound not to vote, so no later term commits an
    /// entry meanwhile.
    ReadLeaseIsExclusive: "read-lease-is-exclusive" in Linearizable,
    /// A linearizable read waits for all entries that were committed when it arrived, and for a
    /// quorum to confirm the leader.
    ReadsAreConfirmed: "reads-are-confirmed" in Linearizable,
    /// A healthy cluster serves requests within their round trips.
    RequestsWaitForNoTimer: "requests-wait-for-no-timer" in Convergence,
    /// A server keeps its reserve file, and measures its free space after a burst of entries. A put
    /// leaves the space for deleting all keys and reclaiming their space.
    ReserveIsMaintained: "reserve-is-maintained" in RoomIsUsed,
    /// A response equals that of a single store which has applied every write that was acknowledged
    /// before the request.
    ResponsesMatchTheModel: "responses-match-the-model" in Linearizable,
    /// A root password enables authentication before its server serves, and never again.
    RootPasswordAppliesOnce: "root-password-applies-once" in RightsHold,
    /// Salvage returns no wrong row, and reports a loss if one is missing.
    SalvageKeepsIntactData: "salvage-keeps-intact-data" in BackupIsWhole,
    /// Appends and the start of a snapshot transfer stay within their limits.
    SendingIsBounded: "sending-is-bounded" in QueuesAreBounded,
    /// Deleted and compacted keys and old journal segments take no disk space or index memory, even
    /// without defrag.
    SpaceFollowsLiveData: "space-follows-live-data" in NothingLeaks,
    /// A trial start in any role loses no data and reuses no member that may have voted.
    StartsAreSafe: "starts-are-safe" in RejoinIsSafe,
    /// On a copy of its disk, a server restores deleted files, keeps a table that it may not
    /// discard, resends a lost chunk at once, and removes all files of a damaged table that is
    /// replaced.
    StorageHandlesRareEvents: "storage-handles-rare-events" in Recovery,
    /// A server rejects altered, expired and revoked tokens, and accepts all others.
    TokensFollowTheLog: "tokens-follow-the-log" in RightsHold,
    /// A server with known permissions ignores no restriction that has reached it.
    UnknownPermissionsDeny: "unknown-permissions-deny" in RightsHold,
    /// Deleted and compacted keys cause no work in a read, even without defrag.
    WorkFollowsLiveData: "work-follows-live-data" in NothingLeaks,
}

impl Rule {
    /// Whether the rule is not part of a wider one.
    pub(crate) fn is_check(self) -> bool {
        self.check() == self
    }

    /// Parses the name in a `check` line.
    ///
    /// # Errors
    /// A message that lists all checks, if `name` is not among them.
    pub fn parse_check(name: &str) -> Result<Self, String> {
        Self::parse_among("check", name, Self::is_check)
    }

    /// Parses the name in a `rule` line.
    pub(crate) fn parse_narrow(name: &str) -> Result<Self, String> {
        Self::parse_among("rule", name, |rule| !rule.is_check())
    }

    fn parse_among(what: &str, name: &str, is_allowed: fn(Self) -> bool) -> Result<Self, String> {
        let allowed = || Self::ALL.iter().copied().filter(|rule| is_allowed(*rule));
        allowed().find(|rule| rule.name() == name).ok_or_else(|| {
            let names: Vec<_> = allowed().map(Self::name).collect();
            format!("no such {what}: {name}\nexpected one of {}", names.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_belongs_directly_to_a_check() {
        for rule in Rule::ALL {
            assert!(rule.check().is_check(), "{rule}");
        }
    }

    #[test]
    fn viewer_and_documents_name_each_rule() {
        let page = include_str!("../../../../docs/guides/simulation.md");
        for name in Rule::ALL.iter().map(|rule| rule.name()) {
            assert!(kvraft_trace::sentences::rule(name).is_some(), "sentences.json lacks {name}");
            assert!(page.contains(&format!("`{name}`")), "simulation.md lacks {name}");
        }
    }
}
