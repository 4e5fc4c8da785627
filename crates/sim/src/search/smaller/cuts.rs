//! Structural cuts, each of which removes a whole part of a run. Candidates are listed best first.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Family, TIMINGS};
use crate::{
    plan::GRAINS,
    run::{Failure, Scenario},
    types::ClusterConfig,
    world::Stage,
};

/// Groups of settings that add requests, faults or trials. They are reset early, which makes runs
/// faster. Small sizes stay until the end, because they let few requests reach a boundary.
const ACTIVITIES: [&[&str]; 8] = [
    &["rehearsals", "search", "steady", "diverge"],
    &["greedy-clients"],
    &["lock-holders"],
    &["watchers"],
    &["accounts"],
    &["network-loss", "network-duplicate", "network-corrupt", "network-fifo"],
    &["leave-broken", "coordinator", "priorities", "interrupt-snapshots", "all-founders"],
    &["free-disks", "network-delay", "network-delay-extra", "network-kib-ns"],
];

/// Rounds a time up to the coarsest grain.
fn round_up(time: Duration) -> Duration {
    GRAINS[0] * u32::try_from(time.as_nanos().div_ceil(GRAINS[0].as_nanos())).unwrap_or(u32::MAX)
}

/// Removes what follows the violation, if possible together with the faults that had no effect.
pub(in crate::search) fn unused(failure: &Failure) -> Vec<Scenario> {
    let scenario = &failure.scenario;
    let items = scenario.items();
    let is_late = |index: &usize| items[*index].at.is_some_and(|at| at > failure.time);
    let mut removed: BTreeSet<usize> = (0..items.len()).filter(is_late).collect();
    let mut end = 0;
    for client in scenario.plan.clients() {
        end += client.operations.len();
        removed.extend(end - failure.unstarted_counts.get(&client.id).unwrap_or(&0)..end);
    }
    let cautious = scenario.without_items(|index| removed.contains(&index));
    removed.extend(failure.ineffective_faults.iter().map(|index| end + index));
    vec![scenario.without_items(|index| removed.contains(&index)), cautious]
}

/// Removes one of `part_count` periods of the fault phase.
pub(in crate::search) fn periods(failure: &Failure, part_count: u32) -> Vec<Scenario> {
    let scenario = &failure.scenario;
    let timeout = scenario.config.election_timeout;
    // The first election takes up to two timeouts.
    let first = round_up(timeout * 2);
    let end = failure.time.min(scenario.config.faults_until);
    let length = round_up((end.saturating_sub(first) / part_count).max(timeout));
    let starts = (0..part_count).rev().map(|part| first + length * part);
    // The period of the violation itself must stay.
    let margin = if failure.stage == Stage::Faults { length } else { Duration::ZERO };
    let starts = starts.filter(|start| *start + margin < end);
    starts.map(|start| scenario.without_period(start, start + length)).collect()
}

/// Removes all background activity at once.
pub(in crate::search) fn background(scenario: &Scenario) -> Vec<Scenario> {
    let items = scenario.items();
    let bare = scenario.without_items(|index| items[index].family == Family::Feature);
    vec![bare.with_defaults(&ACTIVITIES.concat())]
}

/// Removes one group of [`ACTIVITIES`].
pub(in crate::search) fn activities(scenario: &Scenario) -> Vec<Scenario> {
    ACTIVITIES.iter().map(|names| scenario.with_defaults(names)).collect()
}

/// Removes servers.
pub(in crate::search) fn servers(scenario: &Scenario) -> Vec<Scenario> {
    scenario.with_fewer_servers().into_iter().take(3).map(|(_, smaller)| smaller).collect()
}

/// Removes one client, all reads, or one kind of request or fault, if that is
/// at least `size_min` items.
pub(in crate::search) fn kinds(scenario: &Scenario, size_min: usize) -> Vec<Scenario> {
    let mut groups = BTreeMap::<_, BTreeSet<usize>>::new();
    for (index, item) in scenario.items().into_iter().enumerate() {
        if item.is_read {
            groups.entry((item.family, "reads".to_owned())).or_default().insert(index);
        }
        if item.family <= Family::TimedFault {
            groups.entry((item.family, item.kind)).or_default().insert(index);
        }
    }
    let mut groups: Vec<_> = groups.into_values().filter(|it| it.len() >= size_min).collect();
    groups.sort_by_key(|group| Reverse(group.len()));
    groups.iter().map(|group| scenario.without_items(|index| group.contains(&index))).collect()
}

pub(in crate::search) fn indexes(scenario: &Scenario, family: Family) -> Vec<usize> {
    let items = scenario.items();
    (0..items.len()).filter(|index| items[*index].family == family).collect()
}

/// Removes `size` consecutive items of a family, from the end.
pub(in crate::search) fn chunks(scenario: &Scenario, family: Family, size: usize) -> Vec<Scenario> {
    let without = |chunk: &[usize]| scenario.without_items(|it| chunk.binary_search(&it).is_ok());
    indexes(scenario, family).rchunks(size.max(1)).map(without).collect()
}

/// Resets `size` settings.
pub(in crate::search) fn settings(scenario: &Scenario, size: usize) -> Vec<Scenario> {
    let mut names = scenario.changed_settings();
    names.retain(|name| !TIMINGS.contains(name));
    names.rchunks(size).map(|names| scenario.with_defaults(names)).collect()
}

/// Lets an `on` line fire at an earlier event. `on commit 40` otherwise needs 40 writes.
pub(in crate::search) fn earlier_triggers(scenario: &Scenario) -> Vec<Scenario> {
    let variants = scenario.with_each_line(super::lines::earlier);
    variants.into_iter().map(|(_, earlier)| earlier).collect()
}

/// Replaces the `on` lines with the faults that they injected, so that removing requests no longer
/// moves those faults.
pub(in crate::search) fn timed_triggers(failure: &Failure) -> Vec<Scenario> {
    let timed =
        |rest: Scenario| rest.with_faults([rest.plan.faults(), &failure.triggered_faults].concat());
    chunks(&failure.scenario, Family::TriggeredFault, usize::MAX).into_iter().map(timed).collect()
}

/// Shortens the fault phase to its default, or ends it soon after the violation.
pub(in crate::search) fn first_phase(failure: &Failure) -> Vec<Scenario> {
    let config = &failure.scenario.config;
    let default = ClusterConfig::plain().faults_until;
    let ends = [default, round_up(failure.time + config.election_timeout).max(default)];
    let with = |faults_until| {
        failure.scenario.with_config(ClusterConfig { faults_until, ..config.clone() })
    };
    ends.into_iter().filter(|end| *end < config.faults_until).map(with).collect()
}
