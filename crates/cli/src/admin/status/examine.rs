//! Reads the members' metrics for as long as the findings need.

use std::time::{Duration, Instant};

use futures::future::join_all;
use kvraft_client::{Client, TlsSettings};
use kvraft_ui::health::{ConnectionFlags, Examiner, LocalCluster, Observation, Report, Scraper};

use super::split::find_split;
use crate::common::{
    connection::Connection,
    diagnosis::Probe,
    suggestions::{explicit_flags, same_shell_flags},
};

const SCRAPE_TIME_MAX: Duration = Duration::from_secs(5);
const SCRAPE_INTERVAL: Duration = Duration::from_millis(250);

/// Takes two seconds if a member lags or runs etcd, and otherwise usually one scrape.
pub(super) async fn examine(client: &Client, connection: &Connection, probes: &[Probe]) -> Report {
    if let Some(report) = find_split(client, connection, probes).await {
        return report;
    }
    // Several endpoints may lead to one member.
    let mut members: Vec<&Probe> = probes.iter().filter(|one| one.member.is_some()).collect();
    members.sort_by_key(|one| (one.id(), one.status.is_err()));
    members.dedup_by_key(|one| one.id());
    let flags = ConnectionFlags::new(
        same_shell_flags(client, connection),
        explicit_flags(client, connection),
    );
    let mut examiner = Examiner::new(flags);
    examiner.set_local_cluster(find_local_cluster(&members).await);
    let tls = connection.tls_settings();
    loop {
        let began = Instant::now();
        let observations = join_all(members.iter().map(|one| observe(one, tls.as_ref()))).await;
        let report = examiner.examine(began, observations.into_iter().flatten().collect());
        if !report.is_provisional {
            return report;
        }
        tokio::time::sleep(SCRAPE_INTERVAL).await;
    }
}

async fn find_local_cluster(members: &[&Probe]) -> Option<LocalCluster> {
    let ids = members.iter().filter_map(|one| Some((one.endpoint.clone(), one.id()?)));
    LocalCluster::find(&ids.collect(), SCRAPE_TIME_MAX).await
}

async fn observe(probe: &Probe, tls: Option<&TlsSettings>) -> Option<Observation> {
    let member = probe.member.clone()?;
    let status = match &probe.status {
        Ok(status) => status.clone(),
        Err(error) => return Some(Observation::failed(member, &error.cause, error.is_rejected)),
    };
    let metrics = match Scraper::new(&probe.endpoint, tls) {
        Ok(scraper) => scraper.scrape(SCRAPE_TIME_MAX).await,
        Err(error) => Err(format!("{error:#}")),
    };
    Some(Observation::new(member, status, metrics))
}
