//! Replaces etcd's program below Patroni, which must keep its primary.
//!
//! Patroni rejects a response whose Raft term is lower than an earlier one of the same cluster id,
//! so etcd first goes through several elections.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvraft_ports::free_ports;

use super::{
    NODE_COUNT, Timeouts, WAIT_TIME_MAX, check_replication, has_successor, install, logs, primary,
    sql, start,
};
use crate::cluster::Cluster;
use crate::conformance::Go;
use crate::run::{Step, signal, wait_for};

const ELECTION_COUNT: usize = 5;

/// Patroni demotes its primary if the store is down for longer than it retries, and etcd's
/// shutdown waits for Patroni's watches.
const TIMEOUTS: Timeouts = Timeouts { lease_seconds: 85, retry_seconds: 40 };

pub(crate) fn step<'a>(root: &'a Path, go: &'a Go, kvraft: &'a Path) -> Step<'a> {
    Step::new("Patroni: the primary stays when kvraft replaces etcd", move || {
        let patroni = install(root)?;
        let store = tempfile::tempdir()?;
        let databases = tempfile::tempdir()?;
        let program = store.path().join("etcd");
        symlink(go.etcd()?, &program)?;
        let mut cluster = Cluster::start(&program, store.path(), 0, &[])?;
        for _ in 0..ELECTION_COUNT {
            let leader = cluster.leader()?;
            cluster.end_with(leader, "TERM")?;
            cluster.restart(leader)?;
        }
        let port = free_ports(2 * NODE_COUNT)?;
        let nodes = start(&cluster, &patroni, databases.path(), port, TIMEOUTS)?;
        fs::remove_file(&program)?;
        symlink(kvraft, &program)?;
        restart_store(&mut cluster, port).map_err(|error| error.context(logs(&nodes)))
    })
}

/// Stops all of the store's servers, starts them again, and checks that the primary never stopped.
fn restart_store(cluster: &mut Cluster, port: u16) -> Result<()> {
    let sql = |text: &str| sql(port, text);
    wait_for("a primary with followers", WAIT_TIME_MAX, || check_replication(&sql))?;
    wait_for("a recorded synchronous standby", WAIT_TIME_MAX, || has_successor(cluster))?;
    // A demotion restarts PostgreSQL.
    let identify = |cluster: &Cluster| -> Result<_> {
        Ok((primary(cluster)?, sql("select pg_postmaster_start_time()")?))
    };
    let term = |cluster: &Cluster| -> Result<_> {
        Ok(cluster.ask(&["get", "missing"])?["header"]["raft_term"].clone())
    };
    let before = identify(cluster)?;
    let etcds_term = term(cluster)?;
    cluster.pids().into_iter().try_for_each(|pid| signal(pid, "TERM"))?;
    for server in &mut cluster.servers {
        server.take_process()?.wait_for_end(WAIT_TIME_MAX)?;
    }
    cluster.start_founder(0)?;
    cluster.start_founder(1)?;
    // Patroni must also retry the responses of servers that wait for the last one.
    std::thread::sleep(Duration::from_secs(5));
    cluster.start_founder(2)?;
    cluster.leader()?;
    println!("the term was {etcds_term} with etcd, and is {} with kvraft", term(cluster)?);
    // The primary outlasts its lease only if Patroni accepts kvraft's responses.
    std::thread::sleep(Duration::from_secs(u64::from(TIMEOUTS.lease_seconds) + 5));
    let after = identify(cluster)?;
    ensure!(after == before, "the primary and its start time went from {before:?} to {after:?}");
    sql("create table written (number int)")?;
    println!("{} is still the primary, and has not restarted", after.0);
    Ok(())
}
