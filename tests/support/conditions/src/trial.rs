//! One run of one system under one row. It runs in network and mount namespaces of its own.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context as _, Result};

use crate::{
    System, cluster::Cluster, effects::Effects, report::Figures, space, table::Row,
    workload::Workload,
};

/// The duration of the load while a follower is down.
const OUTAGE_TIME: Duration = Duration::from_secs(2);

/// Measures one system. An error means that the run is invalid, not that the system has failed.
pub(crate) async fn trial(
    row: Row,
    system: System,
    program: &Path,
    directory: &Path,
) -> Result<Figures> {
    let mut cluster = Cluster::new(program, directory, row.member_count()).await?;
    let mut effects = Effects::impose(row, &mut cluster).await?;
    let workload = Workload::new(row.load());
    let mut figures = Figures::default();
    let all = cluster.indexes();
    let mut duration = row.load().duration;

    figures.form_time = form(row, &mut cluster, &mut effects).await?;
    let first_term = cluster.term().await;
    if let Some(filler) = row.filler() {
        duration /= 2;
        workload.run(&cluster.channels, duration).await;
        let resumed = space::fill_and_free(filler, system, &mut cluster, &workload).await?;
        figures.faults.extend(resumed.err().map(|error| format!("{error:#}")));
    }
    tokio::join!(effects.disturb(&cluster), workload.run(&cluster.channels, duration)).0?;
    if all.len() > 1 && figures.form_time.is_some() {
        figures.catch_up_time = catch_up(&mut cluster, &effects, &workload).await?;
    }
    let terms = first_term.zip(cluster.term().await);
    figures.election_count = terms.map(|(first, last)| last.saturating_sub(first));

    let tally = workload.take_tally();
    let name_servers = effects.finish(&mut cluster, tally.put_latency_min).await;
    let _name_servers = name_servers.context("a condition had no effect")?;
    figures.add_requests(tally);
    match count_lost_writes(&mut cluster, &workload).await? {
        Ok(count) => figures.lost_count = Some(count),
        Err(error) => figures.faults.push(format!("cannot read the data at the end: {error:#}")),
    }
    figures.faults.extend(workload.check_linearizable().err());
    cluster.reap();
    figures.exits = std::mem::take(&mut cluster.exits);
    fs::write(directory.join("history.jsonl"), workload.history())?;
    Ok(figures)
}

/// Measures only how soon the cluster forms, and how soon a follower catches up.
pub(crate) async fn start_trial(row: Row, program: &Path, directory: &Path) -> Result<Figures> {
    let mut cluster = Cluster::new(program, directory, row.member_count()).await?;
    let mut effects = Effects::impose(row, &mut cluster).await?;
    let workload = Workload::new(row.load());
    let mut figures = Figures::default();
    figures.form_time = form(row, &mut cluster, &mut effects).await?;
    if row.member_count() > 1 && figures.form_time.is_some() {
        figures.catch_up_time = catch_up(&mut cluster, &effects, &workload).await?;
    }
    let finished = effects.finish(&mut cluster, workload.take_tally().put_latency_min).await;
    finished.context("a condition had no effect")?;
    Ok(figures)
}

/// Starts a new cluster, prepares it for the load, and returns the time in which it formed.
async fn form(row: Row, cluster: &mut Cluster, effects: &mut Effects) -> Result<Option<Duration>> {
    let time = cluster.start_and_wait(&cluster.indexes()).await?.ok();
    if time.is_some() {
        if row.depends_on_roles() {
            cluster.make_first_leader().await?;
        }
        effects.begin_load(cluster).await.context("a condition had no effect")?;
    }
    Ok(time)
}

/// Kills a follower, continues the load on the others, and measures the follower's return.
async fn catch_up(
    cluster: &mut Cluster,
    effects: &Effects,
    workload: &Workload,
) -> Result<Option<Duration>> {
    let follower = cluster.followers().await.pop().expect("a cluster of three has a follower");
    cluster.kill(follower);
    let mut others = cluster.channels.clone();
    others.remove(follower);
    workload.run(&others, OUTAGE_TIME).await;
    let follower = [follower];
    let (time, ()) = tokio::join!(cluster.start_and_wait(&follower), effects.end_outage());
    Ok(time?.ok())
}

/// Kills and restarts all members, and counts the acknowledged puts that any of them lacks.
async fn count_lost_writes(cluster: &mut Cluster, workload: &Workload) -> Result<Result<usize>> {
    let all = cluster.indexes();
    all.iter().for_each(|index| cluster.kill(*index));
    cluster.start()?;
    let read_all = async |cluster: &Cluster| {
        let mut lost = BTreeSet::new();
        for index in &all {
            lost.extend(workload.find_lost(cluster.kv(*index)).await?);
        }
        Ok(lost.len())
    };
    Ok(cluster.retry(read_all).await)
}
