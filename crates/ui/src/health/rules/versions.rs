//! Describes what keeps the cluster version from rising. A hold is intended, so it is no finding.

use std::collections::BTreeSet;

use super::{Cluster, names};
use crate::health::Observation;

/// The member's setting `hold-cluster-version`.
pub(super) fn hold(member: &Observation) -> Option<u32> {
    let held = member.gauge("kvraft_cluster_version_hold")?;
    // Unlike a cast, parsing rejects fractions and values that are out of range.
    held.to_string().parse().ok().filter(|held| *held > 0)
}

fn version(cluster: &Cluster<'_>) -> u32 {
    let statuses = cluster.members.iter().filter_map(|member| member.status.as_ref());
    statuses.map(|status| status.kvraft_cluster_version).max().unwrap_or(0)
}

/// Whether the member agrees to an upgrade from `version`. Version 1 is that of a new cluster.
fn agrees_to_rise(member: &Observation, version: u32) -> bool {
    let supported = member.gauge("kvraft_cluster_version_supported");
    version > 1
        && supported.is_some_and(|newest| newest > f64::from(version))
        && hold(member).is_none_or(|held| held > version)
}

pub(super) fn notes(cluster: &Cluster<'_>) -> Vec<String> {
    let version = version(cluster);
    let describe = |held| {
        let members: Vec<_> = cluster.members.iter().filter(|it| hold(it) == Some(held)).collect();
        let members = names(&members);
        if held < version {
            format!(
                "hold-cluster-version is {held} on {members}, but the cluster already has version \
                 {version}, and cannot return to {held}."
            )
        } else {
            format!(
                "hold-cluster-version is {held} on {members}: the version does not rise above it."
            )
        }
    };
    let holds: BTreeSet<_> = cluster.members.iter().filter_map(hold).collect();
    let mut notes: Vec<_> = holds.into_iter().map(describe).collect();
    let unheld: Vec<_> = cluster.members.iter().filter(|it| agrees_to_rise(it, version)).collect();
    if !unheld.is_empty() {
        notes.push(format!(
            "Version {version} is not held on {}. It rises, irreversibly, once no member holds it \
             or runs an older release.",
            names(&unheld)
        ));
    }
    notes
}

/// A warning to append to the advice to remove `member`. It is empty if another member that responds
/// keeps the version from rising.
pub(super) fn removal_warning(cluster: &Cluster<'_>, member: &Observation) -> String {
    let version = version(cluster);
    let is_other = |it: &&Observation| it.member.id != member.member.id && it.metrics.is_some();
    let mut others = cluster.members.iter().filter(is_other).peekable();
    if others.peek().is_none() || !others.all(|it| agrees_to_rise(it, version)) {
        return String::new();
    }
    format!(
        " Removing it can raise the cluster version: to keep a rollback possible, first set \
         hold-cluster-version to {version} on another member."
    )
}
