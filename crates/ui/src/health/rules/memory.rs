//! The rules about servers that are near their memory limit, and clients that hold their memory.

use kvraft_base::Escaped;

use super::{Cluster, space::format_size};
use crate::health::{Finding, Kind, Observation};

/// Reports memory pressure with the largest pool. Ignores `other`, which suggests no remedy.
pub(super) fn finding(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let pressure = member.gauge("kvraft_memory_pressure").filter(|level| *level > 0.0)?;
    let pools = member.metrics.as_ref()?.series("kvraft_memory_pool_bytes");
    let pools = pools.filter_map(|it| Some((it.label("pool")?, it.value)));
    let (pool, size) = pools.filter(|it| it.0 != "other").max_by(|a, b| a.1.total_cmp(&b.1))?;
    let effect = match pressure {
        ..2.0 => "shrinks its caches",
        ..3.0 => "delays puts",
        _ if pool == "leases" => "rejects puts, to keep the memory for deleting its leased keys",
        _ => "rejects puts",
    };
    let cause = format!(
        "{} uses {} of its {} of memory, and {effect}. Its largest pool is {}, with {}.",
        member.name(),
        format_size(member.gauge("kvraft_memory_used_bytes")?),
        format_size(member.gauge("kvraft_memory_limit_bytes")?),
        Escaped(pool.as_bytes()),
        format_size(size),
    );
    let (remedy, command) = match pool {
        "leases" => ("delete keys that have a lease", "kvraft usage"),
        "index" => ("delete keys and compact", "kvraft usage"),
        _ => ("reduce the load", "kvraft top"),
    };
    let advice = format!("Restart it with a higher memory limit, or {remedy}.");
    let finding = Finding::new(Kind::Memory, &[member], cause, &advice, cluster.command(command));
    Some(finding.critical_if(pressure >= 3.0))
}

/// Names the clients that are stalled, or that were recently disconnected for it.
pub(super) fn stalled_clients(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    let mut clients = Vec::new();
    for series in member.metrics.as_ref()?.series("kvraft_stalled_client_bytes") {
        let address = Escaped(series.label("client")?.as_bytes());
        let size = format_size(series.value);
        clients.push(match series.label("connection")? {
            "closed" => format!("{address} held {size}, and was disconnected"),
            _ => format!("{address} holds {size}"),
        });
    }
    if clients.is_empty() {
        return None;
    }
    let cause = format!(
        "Clients of {} have stopped reading or sending: {}.",
        member.name(),
        clients.join("; ")
    );
    let advice = "Check whether their processes or machines are paused. The server disconnects \
                  them when other clients need the memory.";
    Some(Finding::new(Kind::StalledClient, &[member], cause, advice, cluster.command("kvraft top")))
}
