//! Detects the moment at which a starting member serves its first linearizable read.
//!
//! The result is late by at most one [`attempt_interval`]: connecting has no back-off, and no
//! attempt waits for an earlier one, which a member without a leader may hold for seconds.

use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvraft_proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{WAIT_TIME_MAX, call};

const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The time between attempts. It is 2 % of a long wait, which bounds the pending reads.
pub(crate) fn attempt_interval(elapsed: Duration) -> Duration {
    ATTEMPT_INTERVAL_MIN.max(elapsed / 50)
}

/// Waits for a successful read from `address`, until [`WAIT_TIME_MAX`] after `start`. Returns
/// the connection.
pub(crate) async fn await_read(address: &str, start: Instant) -> Result<Channel> {
    let deadline = start + WAIT_TIME_MAX;
    let mut last_error = anyhow!("no response");
    let endpoint = Endpoint::new(format!("http://{address}"))?;
    let channel = tokio::time::timeout_at(deadline, connect(&endpoint, start)).await;
    let channel = channel.map_err(|_| anyhow!("cannot connect to {address}"))?;
    let mut reads = FuturesUnordered::new();
    let mut next_attempt = Instant::now();
    while Instant::now() < deadline {
        tokio::select! {
            () = sleep_until(next_attempt) => {
                reads.push(read(channel.clone()));
                next_attempt = Instant::now() + attempt_interval(start.elapsed());
            }
            Some(result) = reads.next() => match result {
                Ok(()) => return Ok(channel),
                Err(error) => last_error = error,
            },
        }
    }
    Err(last_error)
}

async fn connect(endpoint: &Endpoint, start: Instant) -> Channel {
    loop {
        if let Ok(channel) = endpoint.connect().await {
            return channel;
        }
        sleep(attempt_interval(start.elapsed())).await;
    }
}

async fn read(channel: Channel) -> Result<()> {
    let request = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
    call(KvClient::new(channel).range(request)).await.map(drop)
}
