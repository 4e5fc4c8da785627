//! Rules about slow disks, slow links and lagging members.
//!
//! kvraft reports its recent median latencies. etcd has only histograms, so its medians come from
//! the increase between two observations or, if that has too few samples, from its whole uptime.

use super::{
    Cluster,
    commands::{host, on_machine},
};
use crate::health::{
    Finding, Histogram, Kind, Metrics, Observation, examiner::COMPARISON_INTERVAL, format_latency,
};

/// A healthy disk syncs within 10 ms. This leaves room for a busy machine.
const SYNC_SECONDS_MAX: f64 = 0.1;

/// The threshold of etcd's alert. A longer heartbeat interval raises it, because the cluster is
/// then tuned for distant members.
const ROUND_TRIP_SECONDS_MAX: f64 = 0.15;

const HISTOGRAM_SAMPLE_COUNT_MIN: f64 = 2.0;

const RECENT_SYNC: &str = "kvraft_recent_sync_seconds";

pub(super) fn findings(cluster: &Cluster<'_>) -> Vec<Finding> {
    let mut findings = slow_links(cluster);
    findings.extend(cluster.members.iter().filter_map(|member| slow_disk(cluster, member)));
    if cluster.is_comparable {
        findings.extend(cluster.members.iter().filter_map(|member| lagging(cluster, member)));
    }
    findings
}

/// Whether later observations could change the findings.
pub(super) fn needs_comparison(cluster: &Cluster<'_>) -> bool {
    let has_only_histograms =
        |it: &Observation| it.metrics.is_some() && it.gauge(RECENT_SYNC).is_none();
    cluster.members.iter().any(|it| has_only_histograms(it) || lag(cluster, it).is_some())
}

/// The member's median sync time.
pub(super) fn sync(cluster: &Cluster<'_>, member: &Observation) -> Option<f64> {
    match member.gauge(RECENT_SYNC) {
        Some(seconds) => (seconds > 0.0).then_some(seconds),
        None => median(cluster, member, |metrics| {
            metrics.histogram("etcd_disk_wal_fsync_duration_seconds", |_| true)
        }),
    }
}

/// The median round-trip time between two members: the lower of their two measurements. `None` if
/// one is unavailable, because the measurements are then stale.
pub(super) fn round_trip(cluster: &Cluster<'_>, a: &Observation, b: &Observation) -> Option<f64> {
    if !cluster.is_available(a) || !cluster.is_available(b) {
        return None;
    }
    let measure = |from: &Observation, to: &Observation| {
        let id = to.id();
        match from.metrics.as_ref()?.find("kvraft_recent_round_trip_seconds", "To", &id) {
            Some(seconds) => (seconds > 0.0).then_some(seconds),
            None => median(cluster, from, |metrics| {
                let name = "etcd_network_peer_round_trip_time_seconds";
                metrics.histogram(name, |series| series.label("To") == Some(&id))
            }),
        }
    };
    measure(a, b).into_iter().chain(measure(b, a)).reduce(f64::min)
}

fn earlier<'a>(cluster: &Cluster<'a>, member: &Observation) -> Option<&'a Observation> {
    cluster.earlier.iter().find(|earlier| earlier.member.id == member.member.id)
}

/// The median since the earlier observation or, with too few samples, since the server started.
fn median(
    cluster: &Cluster<'_>,
    member: &Observation,
    histogram: impl Fn(&Metrics) -> Histogram,
) -> Option<f64> {
    let total = histogram(member.metrics.as_ref()?);
    let mut increase = Histogram::default();
    if let Some(before) = earlier(cluster, member).and_then(|it| it.metrics.as_ref()) {
        increase.add_increase(&histogram(before), &total);
    }
    [increase, total].iter().find(|it| it.count() >= HISTOGRAM_SAMPLE_COUNT_MIN)?.quantile(0.5)
}

/// The voters other than `member` that are available, up to date and not known to have a slow
/// disk.
fn other_fast_voters<'a>(cluster: &Cluster<'a>, member: &Observation) -> Vec<&'a Observation> {
    let is_fast = |it: &Observation| sync(cluster, it).is_none_or(|time| time < SYNC_SECONDS_MAX);
    let others = cluster.voters().filter(|it| it.member.id != member.member.id);
    others
        .filter(|it| {
            it.status.is_some()
                && cluster.is_available(it)
                && is_fast(it)
                && lag(cluster, it).is_none()
        })
        .collect()
}

/// Moving leadership is no remedy: a member applies an entry only after its own sync, so its
/// clients would still wait.
fn slow_disk(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let seconds = sync(cluster, member).filter(|seconds| *seconds >= SYNC_SECONDS_MAX)?;
    let name = member.name();
    let time = format_latency(seconds);
    let cause = format!("{name} has a slow disk: syncs take {time}, which delays its clients.");
    let inspection = on_machine(member, "iostat -x 1 9");
    let (advice, command) = if other_fast_voters(cluster, member).len() >= cluster.quorum() {
        let advice = "Stop this server until its disk is repaired. The others form a quorum, but \
                      tolerate one failure fewer.";
        (advice, cluster.stop_command(member).unwrap_or(inspection))
    } else {
        let advice = "The quorum needs this server. Find other load on its disk, or replace it.";
        (advice, inspection)
    };
    Some(Finding::new(Kind::SlowDisk, &[member], cause, advice, command))
}

/// Blames one member if all slow links, and at least two, lead to it. Otherwise reports each link.
fn slow_links(cluster: &Cluster<'_>) -> Vec<Finding> {
    let members = cluster.members;
    let intervals = members.iter().filter_map(|it| it.gauge("kvraft_heartbeat_interval_seconds"));
    let threshold = intervals.fold(ROUND_TRIP_SECONDS_MAX, f64::max);
    let pairs =
        (1..).zip(members).flat_map(|(next, a)| members[next..].iter().map(move |b| [a, b]));
    let timed = pairs.filter_map(|[a, b]| Some(([a, b], round_trip(cluster, a, b)?)));
    let slow: Vec<_> = timed.filter(|(_, seconds)| *seconds >= threshold).collect();
    let is_in_all = |member: &&Observation| {
        slow.iter().all(|(pair, _)| pair.iter().any(|end| end.member.id == member.member.id))
    };
    let finding = |members: &[&Observation], cause| {
        let advice = "Check the network. If the distance is intended, raise heartbeat-interval \
                      above the round trip, and election-timeout to ten times that.";
        let command = format!("ping -c 9 {}", host(members[members.len() - 1]));
        Finding::new(Kind::SlowLink, members, cause, advice, command)
    };
    let common_member = if slow.len() >= 2 { members.iter().find(is_in_all) } else { None };
    let Some(member) = common_member else {
        let of_link = |([a, b], seconds): &([&Observation; 2], f64)| {
            let from = a.name();
            let to = b.name();
            let time = format_latency(*seconds);
            finding(&[a, b], format!("A round trip between {from} and {to} takes {time}."))
        };
        return slow.iter().map(of_link).collect();
    };
    let time = format_latency(slow.iter().map(|(_, seconds)| *seconds).fold(0.0, f64::max));
    let cause = format!("{} has slow links: its round trips take up to {time}.", member.name());
    if cluster.is_leader(member)
        && let Some(successor) = other_fast_voters(cluster, member).first()
    {
        let advice = "It is the leader, so all clients are affected. Transfer leadership, then \
                      check its network.";
        let words = format!("kvraft move-leader {}", cluster.argument(successor));
        let command = cluster.command(&words);
        return vec![Finding::new(Kind::SlowLink, &[member], cause, advice, command)];
    }
    vec![finding(&[member], cause)]
}

/// The number of entries that the member has yet to apply, if it lacks some that were committed
/// at the earlier observation. Under load, the number alone reflects the time between requests.
fn lag(cluster: &Cluster<'_>, member: &Observation) -> Option<f64> {
    let highest =
        |all: &[Observation]| all.iter().filter_map(Observation::committed).reduce(f64::max);
    let applied = member.applied()?;
    let committed = highest(cluster.members)?;
    // A member that was added since then has had no time to catch up.
    earlier(cluster, member)?;
    let is_behind = applied < highest(cluster.earlier)?.min(committed);
    // A member that waits for a snapshot has a finding of its own.
    (is_behind && cluster.is_available(member) && !member.lacks_table())
        .then_some(committed - applied)
}

fn lagging(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let name = member.name();
    let count = lag(cluster, member)?;
    let entries = if count > 1.0 { "entries" } else { "entry" };
    let cause = format!("{name} is {count} {entries} and at least {COMPARISON_INTERVAL:?} behind.");
    let advice = "A new or restarted member catches up by itself. If the lag does not shrink, \
                  check its disk, its link, and the load on the cluster.";
    let command = if cluster.is_etcd() { "kvraft status" } else { "kvraft top" };
    Some(Finding::new(Kind::Lagging, &[member], cause, advice, cluster.command(command)))
}
