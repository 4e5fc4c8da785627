//! Rules about the quorum, and about members that do not contribute to it.

use kvraft_base::Escaped;

use super::{Cluster, names, versions::removal_warning};
use crate::health::{Finding, Kind, Observation};

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings: Vec<_> =
        cluster.members.iter().filter_map(|it| stalled(cluster, it)).collect();
    // Without a quorum, every member is down or lacks a leader, and none can be removed.
    if let Some(finding) = no_quorum(cluster) {
        findings.push(finding);
        return findings;
    }
    findings.extend(cluster.members.iter().filter_map(|member| down(cluster, member)));
    findings.extend(cluster.members.iter().filter_map(|member| cut_off(cluster, member)));
    findings.extend(no_fault_tolerance(cluster));
    findings
}

/// Reports the most specific reason why the cluster has no working leader.
fn no_quorum(cluster: &Cluster<'_>) -> Option<Finding> {
    let count = cluster.voters().count();
    let quorum = cluster.quorum();
    let down: Vec<_> = cluster.voters().filter(|voter| cluster.is_down(voter)).collect();
    let up = count - down.len();
    if let Some(finding) = missing_initial_members(cluster, &down) {
        return Some(finding);
    }
    if up < quorum {
        let cause = format!(
            "The cluster has {up} of {count} voters up, and needs {quorum}. Down: {}.",
            names(&down)
        );
        let advice = if cluster.is_etcd() {
            "Start those servers. If they are permanently lost, restore a snapshot."
        } else {
            "Start those servers. If they are permanently lost, see `kvraft recover --help`."
        };
        let command = cluster.command_to_start_all(&down)?;
        return Some(Finding::new(Kind::NoQuorum, &down, cause, advice, command).critical());
    }
    if let Some(finding) = lost_tables(cluster).or_else(|| damaged_logs(cluster)) {
        return Some(finding);
    }
    if cluster.leader.is_some() {
        return None;
    }
    let witness = cluster.members.iter().find(|it| it.status.is_some())?;
    let mut cause = format!("The cluster has no leader, with {up} of {count} voters up.");
    if let Some(command) = cluster.command_to_start_all(&down) {
        cause += &format!(" Down: {}.", names(&down));
        let advice = "Start those servers: a voter with a new data directory waits for them. If \
                      there is still no leader, check the peer network and the servers' logs.";
        return Some(Finding::new(Kind::NoQuorum, &down, cause, advice, command).critical());
    }
    let advice = "If no leader is elected within a few seconds, check the peer network and the \
                  servers' logs.";
    Some(
        Finding::new(Kind::NoQuorum, &down, cause, advice, cluster.log_command(witness)).critical(),
    )
}

/// Applies while no responding server has seen an election. Servers that have lost their volumes
/// look the same. Neither has data that a recovery could continue from.
fn missing_initial_members(cluster: &Cluster<'_>, down: &[&Observation]) -> Option<Finding> {
    let statuses = cluster.members.iter().filter_map(|it| it.status.as_ref());
    let has_seen_election = statuses.map(|status| status.raft_term).max()? > 0;
    if has_seen_election || cluster.leader.is_some() {
        return None;
    }
    let command = cluster.command_to_start_all(down)?;
    let cause = format!(
        "The running servers have no data yet, and wait for the other initial members: {}.",
        names(down)
    );
    let advice = "Start those servers. A new cluster needs all of its initial members, or a \
                  majority with etcd's flags or founds-with-majority, and without auto-rejoin. If \
                  the cluster is not new, mount the volumes of the running servers; if those are \
                  lost, see \"Failures\" in docs/guides/operations.md.";
    Some(Finding::new(Kind::NoQuorum, down, cause, advice, command).critical())
}

/// This applies with a leader too: a voter without a table leads at times, but cannot serve.
fn lost_tables(cluster: &Cluster<'_>) -> Option<Finding> {
    let up: Vec<_> = cluster.voters().filter(|voter| !cluster.is_down(voter)).collect();
    if !up.iter().all(|voter| voter.lacks_table()) {
        return None;
    }
    let cause = format!(
        "The cluster has no leader that can serve, because every running voter has lost its \
         table: {}.",
        names(&up)
    );
    let advice = "No server can send a snapshot. Stop all servers, and keep their data \
                  directories. Then restore a backup, or follow \"Salvage\" in \
                  docs/guides/backups.md.";
    blocked_by_damage(cluster, &up, cause, advice, "kvraft export --help")
}

fn damaged_logs(cluster: &Cluster<'_>) -> Option<Finding> {
    let up = cluster.voters().filter(|voter| !cluster.is_down(voter));
    let (damaged, intact): (Vec<_>, Vec<_>) = up.partition(|voter| voter.has_damaged_log());
    if cluster.leader.is_some() || intact.len() >= cluster.quorum() {
        return None;
    }
    let cause = format!(
        "The cluster has no leader, because voters with a damaged log do not vote: {}. It needs \
         {} intact voters, and has {}.",
        names(&damaged),
        cluster.quorum(),
        intact.len()
    );
    let advice = "If no leader is elected within a minute, follow \"Damaged logs block the \
                  election\" in docs/guides/operations.md. Do not empty any data directory.";
    blocked_by_damage(cluster, &damaged, cause, advice, "kvraft recover --help")
}

/// Suggests `command` only while all members run, because one that is down may have the data.
fn blocked_by_damage(
    cluster: &Cluster<'_>,
    damaged: &[&Observation],
    mut cause: String,
    advice: &str,
    command: &str,
) -> Option<Finding> {
    if damaged.is_empty() {
        return None;
    }
    let down: Vec<_> = cluster.members.iter().filter(|it| cluster.is_down(it)).collect();
    let (advice, command) = match cluster.command_to_start_all(&down) {
        None => (advice, command.to_owned()),
        Some(command) => {
            cause += &format!(" Down: {}.", names(&down));
            let advice = "Start the servers that are down, which may have the lost data. If they \
                          are permanently lost, see \"Damaged data\" in docs/guides/operations.md.";
            (advice, command)
        }
    };
    Some(Finding::new(Kind::NoQuorum, damaged, cause, advice, command).critical())
}

fn down(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    if !cluster.is_down(member) {
        return None;
    }
    let failure = member.failure.as_ref()?;
    let cause = format!("{} is down: {}.", member.name(), Escaped(failure.as_bytes()));
    let advice = format!(
        "Start its server. If it is permanently lost, run `{}`, and add a new one.{}",
        cluster.command(&format!("kvraft member remove {}", cluster.argument(member))),
        removal_warning(cluster, member)
    );
    Some(Finding::new(Kind::MemberDown, &[member], cause, advice, cluster.start_command(member)))
}

fn stalled(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let cause = format!("{} is stalled: {}.", member.name(), Escaped(member.stall()?.as_bytes()));
    let advice = "It resumes when the cause ends. Check its disk and its log.";
    Some(
        Finding::new(Kind::Stalled, &[member], cause, advice, cluster.log_command(member))
            .critical(),
    )
}

fn cut_off(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let leader = cluster.leader?;
    // A stalled member has a finding of its own.
    if !member.lacks_leader() || member.stall().is_some() {
        return None;
    }
    let cause = format!(
        "{} responds, but has no contact with the leader, {}.",
        member.name(),
        leader.name()
    );
    let advice =
        "Check the network between their peer addresses. Its log names the failed connections.";
    Some(Finding::new(Kind::CutOff, &[member], cause, advice, cluster.log_command(member)))
}

/// A sole voter gets no finding, because it is not meant to tolerate a failure.
fn no_fault_tolerance(cluster: &Cluster<'_>) -> Option<Finding> {
    let count = cluster.voters().count();
    let quorum = cluster.quorum();
    let missing: Vec<_> = cluster.voters().filter(|voter| !cluster.is_available(voter)).collect();
    let available = count - missing.len();
    if count < 2 || available > quorum {
        return None;
    }
    let cause = format!(
        "The cluster cannot tolerate another failure: it has {available} of {count} voters \
         available, and needs {quorum}."
    );
    let (advice, command) = if missing.is_empty() {
        ("Add a third voter.".to_owned(), "kvraft member add --help".to_owned())
    } else {
        let advice =
            format!("Restore {} before you stop another server, and check again.", names(&missing));
        (advice, cluster.command("kvraft status"))
    };
    Some(Finding::new(Kind::NoFaultTolerance, &[], cause, advice, command))
}
