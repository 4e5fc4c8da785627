//! The simulator's checks and rules, and their violations.

use std::{fmt, str::FromStr};

use crate::plan::named_enum;

named_enum! {
    /// Names of the checks: stable, since recorded plans and planted bugs refer to them.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Check;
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
}

impl FromStr for Check {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|check| check.name() == text);
        found.copied().ok_or_else(|| format!("no such check: {text}"))
    }
}

/// A rule that is narrower than any [`Check`], such as `idle-cluster-rests`. Names are stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rule {
    name: &'static str,
    check: Check,
}

macro_rules! rules {
    ($($rule:ident: $name:literal, $check:ident;)*) => {
        impl Rule {
            $(pub(crate) const $rule: Self = Self { name: $name, check: Check::$check };)*

            /// Every rule.
            pub const ALL: &[Self] = &[$(Self::$rule,)*];
        }
    };
}

rules! {
    ACKNOWLEDGEMENTS_ARE_EXACT: "acknowledgements-are-exact", LogsKeepSyncing;
    COPY_NEVER_DISPLACES_ITS_ORIGINAL: "copy-never-displaces-its-original", LostDiskIsSilent;
    COUNTERS_MATCH_A_RECOUNT: "counters-match-a-recount", NothingLeaks;
    DECISIONS_FOLLOW_THEIR_RULES: "decisions-follow-their-rules", ChangeIsAskedFor;
    DEGRADATION_HAS_A_CAUSE: "degradation-has-a-cause", Progress;
    DELIVERY_IS_FAITHFUL: "delivery-is-faithful", Linearizable;
    DISCARD_NEEDS_A_QUORUM: "discard-needs-a-quorum", Recovery;
    FAILURE_HAS_A_CAUSE: "failure-has-a-cause", Progress;
    FLIGHT_RECORDING_REPLAYS: "flight-recording-replays", StateIsReplayed;
    IDLE_CLUSTER_RESTS: "idle-cluster-rests", NothingLeaks;
    LAST_COPY_IS_KEPT: "last-copy-is-kept", Recovery;
    LEASE_TIMERS_ARE_SAFE: "lease-timers-are-safe", LeaseLivesItsTime;
    LOCKS_ARE_EXCLUSIVE: "locks-are-exclusive", Linearizable;
    MEMORY_IS_SHARED: "memory-is-shared", Progress;
    OUTAGES_ARE_HANDLED_IN_TIME: "outages-are-handled-in-time", Progress;
    READ_LEASE_IS_EXCLUSIVE: "read-lease-is-exclusive", Linearizable;
    READS_ARE_CONFIRMED: "reads-are-confirmed", Linearizable;
    REQUESTS_WAIT_FOR_NO_TIMER: "requests-wait-for-no-timer", Convergence;
    RESERVE_IS_MAINTAINED: "reserve-is-maintained", RoomIsUsed;
    RESPONSES_MATCH_THE_MODEL: "responses-match-the-model", Linearizable;
    ROOT_PASSWORD_APPLIES_ONCE: "root-password-applies-once", RightsHold;
    SALVAGE_KEEPS_INTACT_DATA: "salvage-keeps-intact-data", BackupIsWhole;
    SENDING_IS_BOUNDED: "sending-is-bounded", QueuesAreBounded;
    SPACE_FOLLOWS_LIVE_DATA: "space-follows-live-data", NothingLeaks;
    STARTS_ARE_SAFE: "starts-are-safe", RejoinIsSafe;
    STORAGE_HANDLES_RARE_EVENTS: "storage-handles-rare-events", Recovery;
    TOKENS_FOLLOW_THE_LOG: "tokens-follow-the-log", RightsHold;
    UNKNOWN_PERMISSIONS_DENY: "unknown-permissions-deny", RightsHold;
    WORK_FOLLOWS_LIVE_DATA: "work-follows-live-data", NothingLeaks;
}

impl Rule {
    /// The check under which the rule is usually reported. [`Violation::check`] may be more
    /// specific, such as `rights-hold` for a wrongly denied request.
    #[must_use]
    pub fn check(self) -> Check {
        self.check
    }

    /// Builds the message from which [`Violation::rule`] reads this rule.
    pub(crate) fn label(self, detail: &str) -> String {
        format!("{self}: {detail}")
    }
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|rule| rule.name == text);
        found.copied().ok_or_else(|| format!("no such rule: {text}"))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// A check or a rule.
pub(crate) trait Property {
    fn violation(self, detail: String) -> Violation;
}

impl Property for Check {
    fn violation(self, detail: String) -> Violation {
        Violation::new(self, detail)
    }
}

impl Property for Rule {
    fn violation(self, detail: String) -> Violation {
        Violation::new(self.check, self.label(&detail))
    }
}

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The check that failed.
    pub check: Check,
    /// A description of the failure and the servers or clients involved.
    pub detail: String,
}

impl Violation {
    /// Creates a violation of `check`.
    #[must_use]
    pub fn new(check: Check, detail: impl Into<String>) -> Self {
        Self { check, detail: detail.into() }
    }

    /// The narrower rule that was violated, if any. Its name starts [`Self::detail`].
    #[must_use]
    pub fn rule(&self) -> Option<Rule> {
        self.detail.split_once(": ")?.0.parse().ok()
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_identifies_its_rule() {
        for rule in Rule::ALL {
            assert_eq!(rule.violation("server 1: wrong".to_owned()).rule(), Some(*rule));
        }
        assert_eq!(Violation::new(Check::Progress, "server 1: wrong").rule(), None);
    }

    #[test]
    fn viewer_and_documents_name_each_check_and_rule() {
        let page = include_str!("../../../../docs/guides/simulation.md");
        let checks = Check::ALL.iter().map(|check| check.name());
        for name in checks.chain(Rule::ALL.iter().map(|rule| rule.name)) {
            assert!(kvraft_trace::sentences::rule(name).is_some(), "sentences.json lacks {name}");
            assert!(page.contains(&format!("`{name}`")), "simulation.md lacks {name}");
        }
    }
}
