//! Rules about full disks, quotas, and the history that fills them.

use super::{Cluster, commands::is_plain};
use crate::health::{Finding, Kind, Observation};

/// The share of a quota or a disk from which a finding warns, as the server's log does.
const USED_SHARE_MAX: f64 = 0.8;

/// A finding warns while a disk still has this multiple of its reserve free.
const RESERVE_FACTOR: f64 = 4.0;

/// History is reported only in a database of this size, with this many revisions for each key.
const HISTORY_SIZE_BYTES_MIN: f64 = 64e6;
const REVISIONS_PER_KEY_MIN: f64 = 10.0;

const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const IN_USE: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings: Vec<_> = cluster.members.iter().filter_map(|it| disk(cluster, it)).collect();
    findings.extend(quota(cluster));
    // All members store the same keys, and the leader's auto-compaction applies.
    let readable = || cluster.leader.into_iter().chain(cluster.members);
    if let Some(member) = readable().find(|member| member.metrics.is_some()) {
        findings.extend(prefix_quotas(cluster, member));
        findings.extend(history(cluster, member));
    }
    findings
}

/// The bytes that count towards the member's quota, and that quota. etcd counts free pages too.
fn quota_use(member: &Observation) -> Option<(f64, f64)> {
    let status = member.status.as_ref()?;
    let (used, quota) = match member.is_etcd() {
        // Only etcd 3.6 and later report the quota in the status.
        true => (status.db_size, member.gauge("etcd_server_quota_backend_bytes")),
        false => (status.db_size_in_use, None),
    };
    let quota = quota.unwrap_or(status.db_size_quota as f64);
    (quota > 0.0).then_some((used as f64, quota))
}

/// etcd does not report its free disk space.
fn disk(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let free = member.gauge("kvraft_disk_free_bytes")?;
    let size = member.gauge(SIZE)?;
    let reserve = member.gauge("kvraft_disk_reserve_bytes").unwrap_or(0.0);
    let is_near_quota =
        quota_use(member).is_some_and(|(used, quota)| used >= quota * USED_SHARE_MAX);
    // An exceeded quota sets this gauge too.
    let is_full = member.is_set("kvraft_disk_nearly_full") && (free < reserve || !is_near_quota);
    // A disk that reports no size has 0 bytes free.
    let is_low =
        free > 0.0 && (free < reserve * RESERVE_FACTOR || size > (size + free) * USED_SHARE_MAX);
    if !is_full && !is_low {
        return None;
    }
    let is_rejecting = is_full && cluster.has_alarm(member.member.id, "NOSPACE");
    let cause = format!(
        "{}'s disk is {}: {} is free, {} is reserved, and the database takes {}.{}",
        member.name(),
        if is_full { "full" } else { "nearly full" },
        format_size(free),
        format_size(reserve),
        format_size(size),
        if is_rejecting { " Puts are rejected." } else { "" },
    );
    let advice = "Remove other files or enlarge the disk, or find keys to delete, and compact.";
    let command = cluster.command("kvraft usage");
    Some(Finding::new(Kind::DiskSpace, &[member], cause, advice, command).critical_if(is_full))
}

/// Reports only the fullest member, because all store the same keys.
fn quota(cluster: &Cluster<'_>) -> Option<Finding> {
    let has_alarm = |member: &Observation| cluster.has_alarm(member.member.id, "NOSPACE");
    let uses = cluster.members.iter().filter_map(|member| Some((member, quota_use(member)?)));
    let (member, (used, quota)) =
        uses.max_by(|(_, a), (_, b)| (a.0 / a.1).total_cmp(&(b.0 / b.1)))?;
    let is_high = used >= quota * USED_SHARE_MAX;
    let is_etcd = member.is_etcd();
    let is_rejecting = cluster.members.iter().any(has_alarm);
    if !is_high {
        return None;
    }
    let cause = format!(
        "{}'s database takes {}.{}",
        member.name(),
        format_share(used, quota),
        if is_rejecting { " Puts are rejected." } else { "" },
    );
    let is_fragmented = is_etcd && member.gauge(IN_USE).is_some_and(|it| it < used / 2.0);
    let (advice, command) = if is_fragmented {
        ("Most of it is free pages, which a defragmentation releases.", "etcdctl defrag --cluster")
    } else if is_etcd {
        ("Find keys to delete, compact, and defragment; or raise the quota.", "kvraft usage")
    } else {
        ("Find keys to delete, and compact; or raise the quota.", "kvraft usage")
    };
    let finding = Finding::new(Kind::Quota, &[member], cause, advice, cluster.command(command));
    Some(finding.critical_if(is_rejecting))
}

fn prefix_quotas(cluster: &Cluster<'_>, member: &Observation) -> Vec<Finding> {
    let Some(metrics) = &member.metrics else { return Vec::new() };
    let pairs = metrics.series("kvraft_prefix_quota_bytes");
    // Both metrics list the prefixes in the same order.
    let pairs = pairs.zip(metrics.series("kvraft_prefix_used_bytes"));
    let full = pairs
        .filter(|(quota, used)| used.value > 0.0 && used.value >= quota.value * USED_SHARE_MAX);
    full.filter_map(|(quota, used)| {
        let prefix = quota.label("prefix")?;
        let share = format_share(used.value, quota.value);
        let (shown, words) = describe_prefix(prefix);
        let cause = format!("The keys under {shown} take {share}.");
        let advice = "Find keys to delete, or raise the quota with `kvraft quota set`.";
        Some(Finding::new(Kind::Quota, &[], cause, advice, cluster.command(words.trim_end())))
    })
    .collect()
}

/// Returns the text for a `prefix` label, and the command that shows more about it.
fn describe_prefix(label: &str) -> (String, String) {
    // With authentication, the server replaces each prefix by its position.
    let number = label.strip_prefix("(quota ").and_then(|rest| rest.strip_suffix(')'));
    if let Some(number) = number.and_then(|number| number.parse::<u64>().ok()) {
        return (format!("prefix number {number} of the quota list"), "kvraft quota list".into());
    }
    // The server has escaped the prefix for display, and then as a label.
    let shown = label.replace("\\\"", "\"").replace(r"\\", r"\").replace(char::is_control, "");
    let argument = if is_plain(label) { label } else { "" };
    (format!("\"{shown}\""), format!("kvraft usage {argument}"))
}

/// A client such as Kubernetes may compact instead of the servers, so this also requires that most
/// revisions ever written are still kept.
fn history(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let revision = member.gauge("etcd_debugging_mvcc_current_revision")?;
    let compacted = member.gauge("etcd_debugging_mvcc_compact_revision")?.max(0.0);
    let keys = member.gauge("etcd_debugging_mvcc_keys_total")?;
    let size = member.gauge(IN_USE)?;
    let kept = revision - compacted;
    let is_growing = !member.is_set("kvraft_auto_compaction_enabled") && kept > compacted;
    let is_large = size >= HISTORY_SIZE_BYTES_MIN && kept >= REVISIONS_PER_KEY_MIN * keys.max(1.0);
    if !is_growing || !is_large {
        return None;
    }
    let cause = format!(
        "History is not being compacted: the database takes {}, with {kept} revisions for {keys} \
         {}.",
        format_size(size),
        if keys == 1.0 { "key" } else { "keys" },
    );
    let advice = format!(
        "Set auto-compaction (with etcd's flags: --auto-compaction-retention) on all servers. `{}` \
         discards all history now; first see how much space that frees.",
        cluster.command(&format!("kvraft compact {revision}"))
    );
    Some(Finding::new(
        Kind::UncompactedHistory,
        &[],
        cause,
        advice,
        cluster.command("kvraft usage"),
    ))
}

fn format_share(used: f64, quota: f64) -> String {
    let percent = (100.0 * used / quota.max(1.0)).floor();
    format!("{}, {percent} % of the quota of {}", format_size(used), format_size(quota))
}

/// Formats the value of a gauge.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(super) fn format_size(bytes: f64) -> String {
    kvraft_base::units::format_size(bytes as u64)
}
