//! A service that uses watches, leases, retries and locks correctly. It runs until it is stopped.
//!
//! `kvraft chaos --seeds 0..20 --stop-after 10s -- target/debug/examples/under_faults {endpoints}`

use std::time::Duration;

use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Error, prefix_end,
    proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request},
};
use tokio::time::sleep;

const JOBS: &str = "jobs/";
const PACE: Duration = Duration::from_millis(700);
const LEASE_TTL: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    // In a session, the client retries a write whose response was lost, and it takes effect once.
    let client = Client::builder().endpoints(endpoints.split(',')).exactly_once().build()?;
    let mut job_count = 0;
    tokio::join!(
        repeat(async || follow_jobs(&client).await),
        repeat(async || stay_registered(&client).await),
        repeat(async || write_report(&client).await),
        repeat(async || {
            job_count += 1;
            client.put(format!("{JOBS}{job_count}"), format!("job {job_count}")).await.map(drop)
        }),
    );
    Ok(())
}

async fn repeat(mut task: impl AsyncFnMut() -> Result<(), Error>) {
    loop {
        if let Err(error) = task().await {
            eprintln!("{error}");
        }
        sleep(PACE).await;
    }
}

/// Follows the jobs until the watch is compacted. The next call lists them again.
async fn follow_jobs(client: &Client) -> Result<(), Error> {
    let key = JOBS.into();
    let range_end = prefix_end(JOBS.as_bytes());
    let request = RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() };
    let revision = client.range(request).await?.header.unwrap_or_default().revision;
    let mut watch = client.watch(JOBS).prefix().start_revision(revision + 1).open().await?;
    while let Some(response) = watch.try_next().await? {
        println!("{} new jobs", response.events.len());
    }
    Ok(())
}

/// Keeps a key until its lease is lost. The next call registers it again.
async fn stay_registered(client: &Client) -> Result<(), Error> {
    let lease = client.lease(LEASE_TTL).await?;
    let put = PutRequest { key: "services/web".into(), lease: lease.id(), ..PutRequest::default() };
    client.put_with(put).await?;
    lease.lost().await;
    Ok(())
}

/// Writes a key under a lock, which the server checks because the lease can expire at any time.
async fn write_report(client: &Client) -> Result<(), Error> {
    let lease = client.lease(LEASE_TTL).await?;
    let lock = lease.lock("locks/report").await?;
    let put = PutRequest { key: "report".into(), value: "done".into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    client.txn(TxnRequest { compare: vec![lock.held()], success, failure: Vec::new() }).await?;
    lease.close().await
}
