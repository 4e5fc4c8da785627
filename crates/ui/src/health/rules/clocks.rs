//! The rule about clocks that differ enough to break tokens.
//!
//! A server rejects a token whose issue time is more than the token lifetime before its own clock.
//! Only differences between members matter, so this machine's clock merely breaks a tie.

use super::{Cluster, commands::on_machine};
use crate::health::{Finding, Kind, Observation};

/// The share of the token lifetime from which a difference is reported.
const LIFETIME_SHARE_MAX: f64 = 0.5;

/// The bounds of a member's clock minus this machine's, in seconds.
fn offset(member: &Observation) -> Option<(f64, f64)> {
    let (sent, received) = member.metrics.as_ref()?.read_between?;
    let time = member.gauge("kvraft_time_seconds")?;
    Some((time - received, time - sent))
}

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let lifetimes = cluster.members.iter().filter_map(|it| it.gauge("kvraft_token_ttl_seconds"));
    let Some(lifetime) = lifetimes.reduce(f64::min) else { return Vec::new() };
    let clocks: Vec<_> = cluster.members.iter().filter_map(|it| Some((it, offset(it)?))).collect();
    let mut offsets: Vec<_> = clocks.iter().map(|(_, (_, high))| *high).collect();
    // An even number has no middle element, so add this machine's clock.
    if offsets.len().is_multiple_of(2) {
        offsets.push(0.0);
    }
    offsets.sort_by(f64::total_cmp);
    let median = offsets[offsets.len() / 2];
    let error = |offset: f64| (offset - median).abs();
    let finding = |&(member, (low, high)): &(&Observation, (f64, f64))| {
        // Of two clocks that differ, the one that is further from the median is at fault.
        let better = clocks.iter().filter(|(_, other)| error(other.1) <= error(high));
        // Use the smallest difference within the bounds, so that a slow scrape causes no finding.
        let gaps = better.flat_map(|(other, (other_low, other_high))| {
            [(low - other_high, "ahead of", other), (other_low - high, "behind", other)]
        });
        let gaps = gaps.filter(|(gap, ..)| *gap > lifetime * LIFETIME_SHARE_MAX);
        let (gap, direction, other) = gaps.max_by(|a, b| a.0.total_cmp(&b.0))?;
        let cause = format!(
            "{}'s clock is {gap:.0} s {direction} {}'s. At a difference of {lifetime} s, one \
             server rejects the authentication tokens that the other issues.",
            member.name(),
            other.name()
        );
        let advice = "Repair the time synchronisation on its machine.";
        Some(Finding::new(Kind::Clock, &[member], cause, advice, on_machine(member, "timedatectl")))
    };
    clocks.iter().filter_map(finding).collect()
}
