//! The proxy between a user's command and the client links. It relays connections unchanged.

use std::{
    fmt,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use kvraft_base::Prng;
use serde::Serialize;
use tokio::{io::copy_bidirectional, net::TcpStream, task::JoinSet};

use crate::{Cluster, Route};

/// The names of the request faults.
pub(crate) const KINDS: &[&str] = &[];

/// A plan line that starts with `on`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestFault {}

impl fmt::Display for RequestFault {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl FromStr for RequestFault {
    type Err = String;

    fn from_str(_: &str) -> Result<Self, String> {
        Err("no such request fault".to_owned())
    }
}

/// Options for request faults.
#[derive(Clone, Debug, Default)]
pub struct RequestOptions {
    /// The key prefixes that a fault may write to.
    pub writable_prefixes: Vec<String>,
}

/// A mistake in the user's program.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The mistake's stable name.
    pub mistake: &'static str,
    /// Whether the requests prove the mistake.
    pub is_proven: bool,
    /// The time since the command started.
    pub at: Duration,
    /// One sentence.
    pub summary: String,
    /// The requests that show the mistake.
    pub requests: Vec<String>,
    /// The usual fix.
    pub fix: String,
}

pub(crate) fn draw(_: &Prng, _: &[&str], _: &RequestOptions) -> Vec<RequestFault> {
    Vec::new()
}

pub(crate) struct RequestProxy {
    count: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl RequestProxy {
    pub(crate) async fn start(
        routes: Vec<Route>,
        _: Arc<Cluster>,
        _: &[RequestFault],
        _: &RequestOptions,
    ) -> Result<Self> {
        let count = Arc::new(AtomicU64::new(0));
        let tasks = routes.into_iter().map(|route| relay(route, Arc::clone(&count))).collect();
        Ok(Self { count, _tasks: tasks })
    }

    pub(crate) fn request_count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) async fn findings(&self, _has_failed: bool) -> Vec<Finding> {
        Vec::new()
    }

    pub(crate) fn notes(&self) -> Vec<String> {
        Vec::new()
    }
}

async fn relay(Route { listener, upstream, .. }: Route, count: Arc<AtomicU64>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        count.fetch_add(1, Ordering::Relaxed);
        while connections.try_join_next().is_some() {}
        connections.spawn(async move {
            copy_bidirectional(&mut client, &mut TcpStream::connect(upstream).await?).await
        });
    }
}
