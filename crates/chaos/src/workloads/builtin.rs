//! The built-in test: clients, watchers and lease holders use the cluster during the faults.
//!
//! Each server has a client and a watcher that always reconnect to it. One more client fails over
//! between all servers. After the final repair, every server must accept a write and serve the
//! latest data, and every lease must expire.

mod checks;
mod clients;
mod leases;
mod watchers;

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use futures::future::join_all;
use kvraft_base::Prng;
use kvraft_client::Client;
use kvraft_history::History;
use kvraft_sim::Rule;
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use self::{clients::TestClient, leases::Promises, watchers::WatchLog};
use crate::{
    cluster::{Cluster, probe::connect, timeline::Timeline},
    report::{Report, Violation},
    workloads::inject_timed,
};

/// The request timeout of a client of one server.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The request timeout of the client that fails over between servers. It is longer than an election
/// takes.
const FAIL_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a repaired cluster may take to recover.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const HOLDER_COUNT: u64 = 2;

/// The observations of all tasks of the test.
struct Evidence {
    timeline: Timeline,
    history: Mutex<History>,
    /// One log per server.
    watches: Vec<Mutex<WatchLog>>,
    promises: Mutex<Promises>,
}

/// Runs the plan of `report`, and adds the results to it.
pub(crate) async fn run(cluster: &Cluster, has_sessions: bool, report: &mut Report) -> Result<()> {
    let endpoints = cluster.endpoints();
    let servers = endpoints.iter().map(|address| connect(*address, REQUEST_TIMEOUT));
    let servers: Vec<Client> = servers.collect::<Result<_>>()?;
    let any = Client::builder().endpoints(endpoints.iter().map(ToString::to_string));
    let any = any.request_timeout(FAIL_OVER_TIMEOUT);
    let any = if has_sessions { any.exactly_once() } else { any }.build()?;
    let evidence = Arc::new(Evidence {
        timeline: cluster.timeline().clone(),
        history: Mutex::default(),
        watches: servers.iter().map(|_| Mutex::default()).collect(),
        promises: Mutex::default(),
    });
    let prng = Prng::new(report.plan.seed);
    let mut numbers = 1..;
    let mut client = |server: &Client| {
        let number = numbers.next().expect("the range is unbounded");
        TestClient::new(number, server.clone(), &prng, Arc::clone(&evidence))
    };
    let stop = CancellationToken::new();
    let mut load = JoinSet::new();
    let mut watchers = JoinSet::new();
    for (index, server) in servers.iter().enumerate() {
        load.spawn(client(server).run(stop.clone()));
        let prng = prng.fork(&format!("watcher {index}"));
        watchers.spawn(watchers::watch(server.clone(), index, prng, Arc::clone(&evidence)));
    }
    load.spawn(client(&any).run(stop.clone()));
    for _ in 0..HOLDER_COUNT {
        load.spawn(leases::hold(client(&any), servers.clone(), stop.clone()));
    }
    inject_timed(&report.plan, cluster).await?;
    stop.cancel();
    load.join_all().await;
    // The clients that check the recovery bypass the proxies and have a longer timeout, so that a
    // slow disk does not fail the test.
    let last = cluster.direct_addresses().into_iter().map(|it| connect(it, RECOVERY_TIME_MAX / 10));
    let last = last.map(|server| Ok(client(&server?))).collect::<Result<Vec<_>>>()?;
    let stall = wait_for_recovery(cluster, last, &evidence).await.err();
    watchers.shutdown().await;
    let checked = tokio::task::spawn_blocking(move || checks::check(&evidence)).await?;
    report.test = Some(checked.counts);
    report.history = checked.history;
    report.violations.extend(checked.violations.into_iter().chain(stall));
    Ok(())
}

async fn wait_for_recovery(
    cluster: &Cluster,
    mut clients: Vec<TestClient>,
    evidence: &Evidence,
) -> Result<(), Violation> {
    let deadline = Instant::now() + RECOVERY_TIME_MAX;
    let retry = async |check: Rule, problem: String| {
        // A crashed server cannot recover, so do not wait for the deadline.
        if Instant::now() > deadline || !cluster.crashes().is_empty() {
            return Err(Violation::new(check, format!("after the final repair, {problem}")));
        }
        sleep(RETRY_INTERVAL).await;
        Ok(())
    };
    for (server, client) in (1..).zip(&mut clients) {
        while let Err(cause) = client.write().await {
            retry(Rule::Convergence, format!("server {server} accepts no write: {cause}")).await?;
        }
    }
    while let Err(problem) = leases::check_all_expired(clients[0].connection()).await {
        retry(Rule::Convergence, problem).await?;
    }
    let revision = loop {
        let reads = join_all(clients.iter_mut().map(TestClient::read_all)).await;
        match reads.into_iter().try_fold(0, |latest, read| read.map(|it| latest.max(it))) {
            Ok(revision) => break revision,
            Err(cause) => retry(Rule::Convergence, format!("a read fails: {cause}")).await?,
        }
    };
    for (server, log) in (1..).zip(&evidence.watches) {
        while log.lock().is_behind(revision) {
            let problem = format!("the watcher of server {server} is behind revision {revision}");
            retry(Rule::WatchIsComplete, problem).await?;
        }
    }
    Ok(())
}
