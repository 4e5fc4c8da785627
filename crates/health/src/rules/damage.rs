//! Rules about damaged and diverged data.

use super::{Cluster, versions::removal_warning};
use crate::{Finding, Kind, Observation};

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let of_member = |member| diverged(cluster, member).or_else(|| damaged(cluster, member));
    let mut findings: Vec<_> = cluster.members.iter().filter_map(of_member).collect();
    if cluster.has_alarm(0, "CORRUPT") {
        let cause = "The members have diverged, and no majority agrees. The CORRUPT alarm stops \
                     all writes.";
        let advice = "Compare them, replace those that are wrong, and run `etcdctl alarm disarm`.";
        let command = cluster.command("etcdctl endpoint hashkv --cluster");
        findings
            .push(Finding::new(Kind::Damage, &[], cause.to_owned(), advice, command).critical());
    }
    findings
}

fn diverged(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    cluster.has_alarm(member.member.id, "CORRUPT").then(|| {
        let name = member.name();
        let cause =
            format!("{name} has diverged from the others. The CORRUPT alarm stops all writes.");
        let advice = format!(
            "Remove it, run `etcdctl alarm disarm`, and add it again with an empty directory.{}",
            removal_warning(cluster, member)
        );
        let command =
            cluster.command(&format!("kvraft member remove {}", cluster.argument(member)));
        Finding::new(Kind::Damage, &[member], cause, advice, command).critical()
    })
}

fn damaged(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let name = member.name();
    if let Some(count) = member.gauge("kvraft_lost_records").filter(|count| *count > 0.0) {
        let cause =
            format!("{name} has damaged data, and no peer has supplied {count} of its records.");
        let advice = "Start any missing servers. If none has a copy, restore a backup, or save the \
                      rest with `kvraft export --salvage`.";
        return Some(
            Finding::new(Kind::Damage, &[member], cause, advice, "kvraft export --help").critical(),
        );
    }
    let cause = if member.is_set("kvraft_damaged_pieces") || member.is_set("kvraft_log_incomplete")
    {
        format!("{name} has damaged data, which is not repaired yet.")
    } else if member.is_set("kvraft_recent_damage") {
        format!("{name} has found and repaired damaged data within the last hour.")
    } else {
        return None;
    };
    let advice = "Replace its disk if this repeats. Its log names the files.";
    Some(Finding::new(Kind::Damage, &[member], cause, advice, cluster.log_command(member)))
}
