//! The result of an examination. Its JSON is part of the output of `kvraft status`.

use std::{collections::BTreeMap, fmt};

use serde::{Serialize, Serializer};

use crate::health::Observation;

/// The findings and measurements of a cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The most urgent first.
    pub findings: Vec<Finding>,
    /// The parts of the cluster that could not be examined, each with the reason.
    pub unchecked: Vec<String>,
    /// The latencies, by member id.
    pub latencies: BTreeMap<u64, Latency>,
    /// The setting `hold-cluster-version`, by the id of each member that reports a hold.
    pub version_holds: BTreeMap<u64, u32>,
    /// Descriptions of these holds, and of the members that lack one during an upgrade.
    pub version_notes: Vec<String>,
    /// Whether a rule needs later observations to decide. This lasts for at most two seconds.
    pub is_provisional: bool,
}

/// The recent median latencies of a member. `None` without enough samples.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Latency {
    /// The time to write and sync the log.
    pub sync_seconds: Option<f64>,
    /// The round-trip time to the leader.
    pub round_trip_seconds: Option<f64>,
}

/// One problem, and what to do about it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Finding {
    /// The rule that applies.
    pub kind: Kind,
    /// The urgency.
    pub(crate) severity: Severity,
    /// The names of the members at fault. Empty for a problem of the whole cluster.
    pub(crate) members: Vec<String>,
    /// The ids of these members, in hexadecimal.
    member_ids: Vec<String>,
    /// The problem, with its measurements.
    pub(crate) cause: String,
    /// The remedy, which introduces `command`.
    pub(crate) advice: String,
    /// The next command to run.
    pub(crate) command: String,
}

/// The urgency of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub(crate) enum Severity {
    /// Requests fail, or data is at risk.
    Critical,
    /// The cluster serves requests, but needs attention.
    Warning,
}

/// The rules. Within a severity, findings have this order, so that causes precede their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Kind {
    /// The endpoints belong to several clusters.
    SeparateClusters,
    /// The cluster has no leader, or is about to lose it.
    NoQuorum,
    /// A member does not respond.
    MemberDown,
    /// Stored data is damaged, or members have diverged.
    Damage,
    /// A member's disk is nearly full.
    DiskSpace,
    /// The database or a prefix is near its quota.
    Quota,
    /// A member's syncs are slow.
    SlowDisk,
    /// Round trips between members are slow.
    SlowLink,
    /// A member makes no progress.
    Stalled,
    /// A member responds, but knows no leader, although there is one.
    CutOff,
    /// A member has not applied entries that were committed a while ago.
    Lagging,
    /// One more failure would stop the cluster.
    NoFaultTolerance,
    /// A server is near its memory limit.
    Memory,
    /// A client holds memory, and has stopped reading or sending.
    StalledClient,
    /// A certificate expires soon, or has expired.
    Certificate,
    /// A member's clock differs from the others by a large part of a token's lifetime.
    Clock,
    /// Old revisions accumulate.
    UncompactedHistory,
    /// A root password is set, but authentication is disabled.
    Authentication,
    /// A server's audit log is blocked, or has recently dropped lines or rejected requests.
    AuditLog,
}

impl Kind {
    /// The name in all output, and in the label `finding` of the alert rules.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::SeparateClusters => "separate-clusters",
            Self::NoQuorum => "no-quorum",
            Self::MemberDown => "member-down",
            Self::Damage => "damage",
            Self::DiskSpace => "disk-space",
            Self::Quota => "quota",
            Self::SlowDisk => "slow-disk",
            Self::SlowLink => "slow-link",
            Self::Stalled => "stalled",
            Self::CutOff => "cut-off",
            Self::Lagging => "lagging",
            Self::NoFaultTolerance => "no-fault-tolerance",
            Self::Memory => "low-memory",
            Self::StalledClient => "stalled-client",
            Self::Certificate => "certificate",
            Self::Clock => "clock",
            Self::UncompactedHistory => "uncompacted-history",
            Self::Authentication => "authentication",
            Self::AuditLog => "audit-log",
        }
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl Finding {
    /// Creates a warning.
    pub(crate) fn new(
        kind: Kind,
        members: &[&Observation],
        cause: String,
        advice: impl Into<String>,
        command: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            severity: Severity::Warning,
            members: members.iter().map(|member| member.name()).collect(),
            member_ids: members.iter().map(|member| member.id()).collect(),
            cause,
            advice: advice.into(),
            command: command.into(),
        }
    }

    pub(crate) fn critical_if(self, is_critical: bool) -> Self {
        Self { severity: if is_critical { Severity::Critical } else { self.severity }, ..self }
    }

    pub(crate) fn critical(self) -> Self {
        self.critical_if(true)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, cause, advice, command, .. } = self;
        let severity = match self.severity {
            Severity::Critical => "CRITICAL",
            Severity::Warning => "WARNING",
        };
        write!(f, "{severity} {}: {cause}\n  {advice}\n  next: {command}", kind.name())
    }
}

/// Formats a latency: `0.3 ms`, `700 ms`, `1.2 s`.
#[must_use]
pub fn format_latency(seconds: f64) -> String {
    match seconds * 1000.0 {
        ..0.1 => "<0.1 ms".to_owned(),
        ms @ ..10.0 => format!("{ms:.1} ms"),
        ms @ ..1000.0 => format!("{ms:.0} ms"),
        _ => format!("{seconds:.1} s"),
    }
}
