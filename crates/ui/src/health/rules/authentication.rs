//! The rule about a root password that has not enabled authentication.

use super::{Cluster, names};
use crate::health::{Finding, Kind};

pub(super) fn finding(cluster: &Cluster<'_>) -> Option<Finding> {
    let members = cluster.members.iter().filter(|it| it.is_set("kvraft_root_password_ignored"));
    let members: Vec<_> = members.collect();
    if members.is_empty() {
        return None;
    }
    let cause = format!(
        "A root password is set on {}, but authentication is disabled, so any client can read and \
         write all keys.",
        names(&members)
    );
    let advice = format!(
        "The password applies only to a new cluster. Remove it from the settings, or run `{}` and \
         enable authentication.",
        cluster.command("kvraft user add root")
    );
    let command = cluster.command("kvraft auth enable");
    Some(Finding::new(Kind::Authentication, &members, cause, advice, command).critical())
}
