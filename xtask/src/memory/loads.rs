//! Checks that servers stay below `memory-limit` under the loads that need the most memory.

use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::peak::peak_mib;
use crate::cluster::{Cluster, keep_logs};
use crate::conformance::Go;
use crate::run::{json_output, target_folder, wait_for};

const LIMIT_MIB: u64 = 128;

/// Loads of `tests/conformance/bench`, and their `-duration`.
pub(super) const LOADS: [(&str, &str); 7] = [
    ("sustained-put", "4s"),
    ("txn", "15s"),
    ("list", "3s"),
    ("put-crowd", "10s"),
    ("beside-stalled", "5s"),
    ("stalled-streams", "15s"),
    ("beside-deletion", "5s"),
];

/// This load writes more than the journal retains, so a new member needs a snapshot.
const SNAPSHOT_LOAD: &str = "put-crowd";

/// That snapshot can have several GB.
const JOIN_TIME_MAX: Duration = Duration::from_secs(300);

/// Runs each load on a new cluster, then kills and restarts a server, and adds one.
///
/// # Errors
/// When a request fails, or a server's anonymous memory reaches the limit.
pub(super) fn check_loads(root: &Path, binary: &Path, chosen: &[String]) -> Result<()> {
    let client = Go::find(root)?.tool("bench", "./bench")?;
    let limit = format!("memory-limit={LIMIT_MIB}MiB");
    let mut exceeded = Vec::new();
    println!("| load | operations | peak, MiB | restart and join, MiB |\n|---|--:|--:|--:|");
    let is_chosen = |name| chosen.is_empty() || chosen.iter().any(|it| it == name);
    for (name, duration) in LOADS.into_iter().filter(|it| is_chosen(it.0)) {
        let folder = tempfile::tempdir_in(target_folder(root)?)?;
        let mut cluster = Cluster::new(binary, folder.path(), 1, &["--set", &limit])?;
        cluster.start_with_leader_first()?;
        let pids = Mutex::new(cluster.pids());
        let mut load = Command::new(&client);
        load.args(["-load", name, "-duration", duration, "-endpoints", &cluster.endpoints()]);
        let (report, load_mib) =
            peak_mib(&pids, || json_output(&mut load)).inspect_err(|_| keep_logs(folder.path()))?;
        let ((), join_mib) = peak_mib(&pids, || {
            cluster.kvraft(&["put", "after", "the load"])?;
            cluster.known.iter().try_for_each(|at| cluster.caught_up(*at))?;
            let follower = cluster.known[1];
            cluster.start_founder(follower)?;
            cluster.join(3)?;
            *pids.lock().expect("sampling does not panic") = cluster.pids();
            cluster.caught_up(follower)?;
            wait_for("the new member's promotion", JOIN_TIME_MAX, || cluster.member(3, false))?;
            cluster.caught_up(3)
        })?;
        let has_snapshot = cluster.servers[3].log.read().contains("installed a snapshot");
        ensure!(has_snapshot || name != SNAPSHOT_LOAD, "the join after `{name}` used no snapshot");
        println!("| `{name}` | {} | {load_mib} | {join_mib} |", report["operations"]);
        if load_mib.max(join_mib) >= LIMIT_MIB {
            exceeded.push(name);
        }
    }
    ensure!(exceeded.is_empty(), "a server exceeded {limit} in: {}", exceeded.join(", "));
    Ok(())
}
