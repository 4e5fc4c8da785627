//! The lease benchmark: grants and keep-alives per second.

use std::{
    fmt::Write as _,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use futures::{SinkExt as _, channel::mpsc};
use kvraft_client::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    lease_client::LeaseClient,
};
use serde::Serialize;
use tokio::task::JoinSet;
use tonic::{Status, Streaming};

use super::{
    BenchArgs,
    load::{Schedule, Tally, answer, note},
    report::Part,
    server::Channel,
};
use crate::output::{WriteOut, json_line, print};

/// TTL added to the benchmark's duration. Leases are normally revoked at the end.
const TTL_MARGIN_S: u64 = 120;

#[derive(Debug, Serialize)]
struct Report {
    operation: &'static str,
    grants: Part,
    keep_alives: Part,
    clients: u32,
    connections: u32,
}

/// A client with its leases and its tally.
struct Client {
    lease: LeaseClient<Channel>,
    timeout: Duration,
    ids: Vec<i64>,
    tally: Arc<Mutex<Tally>>,
}

/// Grants leases, keeps them alive for the duration, prints the report, and revokes them.
pub(super) async fn run(args: &BenchArgs, channels: &[Channel]) -> Result<()> {
    let [granted, kept_alive] = [(); 2].map(|()| Arc::new(Mutex::new(Tally::new())));
    let clients = channels.iter().cycle().take(args.clients.get() as usize);
    let clients = clients.map(|channel| Client {
        lease: LeaseClient::new(channel.clone()),
        timeout: args.command_timeout,
        ids: Vec::new(),
        tally: Arc::clone(&granted),
    });
    let ttl = i64::try_from(args.duration.as_secs() + TTL_MARGIN_S).context("--duration")?;
    let left = Arc::new(AtomicU32::new(args.leases.get()));
    let start = Instant::now();
    let grant = |client: Client| client.grant(ttl, Arc::clone(&left), start);
    let mut clients = all(clients.map(grant)).await?;

    let schedule = Arc::new(Schedule::new(Instant::now(), args.duration, args.rate));
    Arc::clone(&schedule).start();
    for client in &mut clients {
        client.tally = Arc::clone(&kept_alive);
    }
    let keep_alive = |client: Client| client.keep_alive(Arc::clone(&schedule));
    let clients = all(clients.into_iter().map(keep_alive)).await?;
    schedule.stop();

    let report = Report {
        operation: "lease",
        grants: part_of(&granted),
        keep_alives: part_of(&kept_alive),
        clients: args.clients.get(),
        connections: args.connection_count(),
    };
    report.print(args.output.write_out)?;
    all(clients.into_iter().map(Client::revoke)).await?;
    ensure!(0 < report.grants.operations, "no lease was granted");
    Ok(())
}

/// Runs all clients concurrently.
async fn all(
    work: impl Iterator<Item = impl Future<Output = Client> + Send + 'static>,
) -> Result<Vec<Client>> {
    let mut working: JoinSet<Client> = work.collect();
    let mut done = Vec::new();
    while let Some(client) = working.join_next().await {
        done.push(client.context("a client has ended")?);
    }
    Ok(done)
}

impl Client {
    /// Grants leases until `left` reaches zero.
    async fn grant(mut self, ttl: i64, left: Arc<AtomicU32>, start: Instant) -> Self {
        let take = |left: u32| left.checked_sub(1);
        while left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
            let sent_at = Instant::now();
            let grant = self.lease.lease_grant(LeaseGrantRequest { ttl, id: 0 });
            let granted = answer(self.timeout, grant).await;
            let error = granted.as_ref().err().cloned();
            note(&self.tally, false, sent_at, start.elapsed(), error).await;
            self.ids.extend(granted.map(|granted| granted.into_inner().id));
        }
        self
    }

    /// Renews this client's leases round-robin on one stream until the schedule ends.
    async fn keep_alive(mut self, schedule: Arc<Schedule>) -> Self {
        let mut ids = self.ids.clone().into_iter().cycle();
        let mut stream = None;
        while let Some(since) = schedule.next().await {
            let Some(id) = ids.next() else { break };
            let renewed = answer(self.timeout, renew(&mut self.lease, &mut stream, id)).await;
            if renewed.is_err() {
                stream = None;
            }
            note(&self.tally, false, since, schedule.elapsed(), renewed.err()).await;
        }
        self
    }

    /// Revokes this client's leases. If that fails, they expire.
    async fn revoke(mut self) -> Self {
        for id in std::mem::take(&mut self.ids) {
            drop(answer(self.timeout, self.lease.lease_revoke(LeaseRevokeRequest { id })).await);
        }
        self
    }
}

/// A keep-alive stream that renews one lease at a time.
struct Renewals {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    answers: Streaming<LeaseKeepAliveResponse>,
}

/// Renews a lease; opens the stream if there is none.
async fn renew(
    client: &mut LeaseClient<Channel>,
    stream: &mut Option<Renewals>,
    id: i64,
) -> Result<(), Status> {
    let ended = || Status::cancelled("the stream has ended");
    let request = LeaseKeepAliveRequest { id };
    let renewals = match stream {
        Some(renewals) => {
            renewals.requests.send(request).await.map_err(|_| ended())?;
            renewals
        }
        None => {
            let (mut requests, queue) = mpsc::channel(1);
            // A server may not send response headers before the first request.
            requests.send(request).await.map_err(|_| ended())?;
            let answers = client.lease_keep_alive(queue).await?.into_inner();
            stream.insert(Renewals { requests, answers })
        }
    };
    let answer = renewals.answers.message().await?.ok_or_else(ended)?;
    if answer.ttl <= 0 { Err(Status::not_found("the lease is gone")) } else { Ok(()) }
}

fn part_of(tally: &Mutex<Tally>) -> Part {
    let tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
    Part::new(&tally.writes, tally.elapsed, tally.errors.clone())
}

impl Report {
    fn print(&self, write_out: WriteOut) -> Result<()> {
        if write_out == WriteOut::Json {
            return print(&json_line(self)?);
        }
        let mut out = String::new();
        for (name, part) in [("grants", &self.grants), ("keep-alives", &self.keep_alives)] {
            out.push_str(&part.headline(name, self.clients, self.connections));
            if 0 < part.operations {
                // Writing to a String cannot fail.
                let _ = writeln!(out, "latency: {}", part.latency_us.text());
            }
            out.push_str(&part.error_lines());
        }
        print(out.as_bytes())
    }
}
