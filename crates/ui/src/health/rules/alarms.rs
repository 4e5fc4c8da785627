//! The rule about alarms whose cause no other rule finds. An alarm outlasts its cause and its
//! member, and rejects writes until it is disarmed.

use super::Cluster;
use crate::health::{Finding, Kind, Severity};

/// `others` are the findings so far, which must include those about space.
pub(super) fn findings(cluster: &Cluster<'_>, others: &[Finding]) -> Vec<Finding> {
    let is_full = others.iter().any(|it| {
        matches!(it.kind, Kind::DiskSpace | Kind::Quota) && it.severity == Severity::Critical
    });
    let finding = |(id, alarm): (u64, &str)| {
        let member = cluster.members.iter().find(|it| it.member.id == id);
        let subject = match member {
            Some(member) => format!(" of {}", member.name()),
            None if id == 0 => String::new(),
            None => format!(" of the removed member {id:x}"),
        };
        // The rules about damage and space report all other cases.
        let (kind, effect) = match alarm {
            "CORRUPT" if member.is_none() && id != 0 => (Kind::Damage, "stops all writes"),
            "NOSPACE" if member.is_none() || !is_full => (Kind::Quota, "rejects all puts"),
            _ => return None,
        };
        let cause = format!("The {alarm} alarm{subject} is still raised, and {effect}.");
        let advice = "Resolve any other finding about damage or space first, because this command \
                      clears all alarms.";
        let command = cluster.command("etcdctl alarm disarm");
        Some(Finding::new(kind, member.as_slice(), cause, advice, command).critical())
    };
    cluster.alarms().into_iter().filter_map(finding).collect()
}
