//! Rules about damaged and diverged data.

use super::{Cluster, versions::removal_warning};
use crate::health::{Finding, Kind, Observation};

const FOUND: &str = "kvraft_damage_found_total";
const REPAIRED: &str = "kvraft_damage_repaired_total";

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let of_member = |member| diverged(cluster, member).or_else(|| damaged(cluster, member));
    let mut findings: Vec<_> = cluster.members.iter().filter_map(of_member).collect();
    if cluster.has_alarm(0, "CORRUPT") {
        let cause = "The members have diverged, and no majority agrees. The CORRUPT alarm stops \
                     all writes.";
        let disarm = cluster.command("etcdctl alarm disarm");
        let advice = format!("Compare them, replace those that are wrong, and run `{disarm}`.");
        let command = cluster.command("etcdctl endpoint hashkv --cluster");
        findings
            .push(Finding::new(Kind::Damage, &[], cause.to_owned(), advice, command).critical());
    }
    findings
}

fn diverged(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    if !cluster.has_alarm(member.member.id, "CORRUPT") {
        return None;
    }
    let name = member.name();
    let cause = format!("{name} has diverged from the others. The CORRUPT alarm stops all writes.");
    let advice = format!(
        "Remove it, run `{}`, and add it again with an empty directory.{}",
        cluster.command("etcdctl alarm disarm"),
        removal_warning(cluster, member)
    );
    let command = cluster.command(&format!("kvraft member remove {}", cluster.argument(member)));
    Some(Finding::new(Kind::Damage, &[member], cause, advice, command).critical())
}

fn damaged(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let name = member.name();
    if let Some(count) = member.gauge("kvraft_lost_records").filter(|count| *count > 0.0) {
        return Some(lost_records(cluster, member, count));
    }
    if member.lacks_table() {
        return Some(awaits_snapshot(cluster, member));
    }
    let cause = if member.is_set("kvraft_damaged_pieces") || member.has_damaged_log() {
        format!("{name} has damaged data, which is not repaired yet.")
    } else if !member.is_set("kvraft_recent_damage") {
        return None;
    } else if has_repaired_all(member) {
        format!("{name} has found and repaired damaged data within the last hour.")
    } else if member.is_set("kvraft_damage_removed_total") {
        format!("{name} has found damage within the last hour. A compaction removed damaged data.")
    } else {
        format!("{name} has found damaged data within the last hour.")
    };
    let advice = "Replace its disk if this repeats. Its log names the files.";
    Some(Finding::new(Kind::Damage, &[member], cause, advice, cluster.log_command(member)))
}

/// A server that is low on space discards an intact table, which is not damage.
fn awaits_snapshot(cluster: &Cluster<'_>, member: &Observation) -> Finding {
    let (kind, event) = match count(member, FOUND, "table") > 0.0 {
        true => (Kind::Damage, "has set its damaged table aside"),
        false => (Kind::Lagging, "has no table"),
    };
    let cause = format!("{} {event}, and waits for a snapshot. It serves no data.", member.name());
    let advice = "The leader sends the snapshot. If this persists, check that the cluster has a \
                  leader, and that this server's disk has space.";
    Finding::new(kind, &[member], cause, advice, cluster.log_command(member))
}

fn has_repaired_all(member: &Observation) -> bool {
    let series = member.metrics.iter().flat_map(|metrics| metrics.series(FOUND));
    let mut parts = series.filter_map(|it| it.label("part"));
    member.is_set(REPAIRED)
        && parts.all(|part| count(member, REPAIRED, part) >= count(member, FOUND, part))
}

fn count(member: &Observation, counter: &str, part: &str) -> f64 {
    member.metrics.as_ref().and_then(|it| it.find(counter, "part", part)).unwrap_or(0.0)
}

/// Names only a revision, because metrics need no login and so must not contain keys.
fn lost_records(cluster: &Cluster<'_>, member: &Observation, count: f64) -> Finding {
    let cause = format!("{} has damaged data: {count} of its records have no copy", member.name());
    let Some(revision) = member.gauge("kvraft_first_lost_revision").filter(|it| *it > 0.0) else {
        let advice = "Start any missing servers. If none has a copy, restore a backup, or save the \
                      rest with `kvraft export --salvage`.";
        let cause = format!("{cause}.");
        return Finding::new(Kind::Damage, &[member], cause, advice, "kvraft export --help")
            .critical();
    };
    let cause = format!("{cause}, the first at revision {revision}.");
    let advice = "Start any missing servers. If none has a copy, overwrite or delete the keys that \
                  its log names as `lost record`, and run the compaction that it logs. If it \
                  names none, save the rest with `kvraft export --salvage`.";
    Finding::new(Kind::Damage, &[member], cause, advice, cluster.log_command(member)).critical()
}
