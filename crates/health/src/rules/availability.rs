//! Rules about the quorum, and about members that do not contribute to it.

use kvraft_base::Escaped;

use super::{Cluster, names, versions::removal_warning};
use crate::{Finding, Kind, Observation};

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

fn no_quorum(cluster: &Cluster<'_>) -> Option<Finding> {
    let (count, quorum) = (cluster.voters().count(), cluster.quorum());
    let down: Vec<_> = cluster.voters().filter(|voter| cluster.is_down(voter)).collect();
    let up = count - down.len();
    if let Some(first) = down.first().filter(|_| up < quorum) {
        let cause = format!(
            "The cluster has {up} of {count} voters up, and needs {quorum}. Down: {}.",
            names(&down)
        );
        let advice =
            "Start those servers. If they are permanently lost, see `kvraft recover --help`.";
        let command = cluster.start_command(first);
        return Some(Finding::new(Kind::NoQuorum, &down, cause, advice, command).critical());
    }
    let witness =
        cluster.members.iter().find(|it| it.status.is_some() && cluster.leader.is_none())?;
    let mut cause = format!("The cluster has no leader, with {up} of {count} voters up.");
    if !down.is_empty() {
        cause += &format!(" Down: {}.", names(&down));
    }
    let advice = "If no leader is elected within a few seconds, check the peer network and the \
                  servers' logs.";
    Some(
        Finding::new(Kind::NoQuorum, &down, cause, advice, cluster.log_command(witness)).critical(),
    )
}

fn down(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let failure = member.failure.as_ref().filter(|_| cluster.is_down(member))?;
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
    let leader = cluster.leader.filter(|_| member.lacks_leader() && member.stall().is_none())?;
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
    let (count, quorum) = (cluster.voters().count(), cluster.quorum());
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
