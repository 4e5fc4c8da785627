//! Waits for a cluster that is still starting, and reports what is missing.

use std::{io, time::Duration};

use futures::future::join_all;
use tokio::time::Instant;
use tonic::Code;

use crate::{connection::client::Client, error::Error};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A shorter wait is not reported.
pub(crate) const WAIT_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The conditions for which a connecting client waits without a timeout.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WaitFor {
    /// The coordinator runs, and knows a leader.
    pub(crate) coordinator: bool,
    pub(crate) all_servers: bool,
}

impl WaitFor {
    /// Whether the client connects to the coordinator again after `error`. `is_starting` holds
    /// during the first request timeout, since the coordinator may be started at the same time.
    pub(crate) fn retries(self, error: &io::Error, is_starting: bool) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
        match error.kind() {
            ConnectionRefused => self.coordinator || (self.all_servers && is_starting),
            ConnectionReset | UnexpectedEof | BrokenPipe => self.coordinator,
            _ => false,
        }
    }
}

/// Reports each change of what a client waits for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    callback: Option<fn(&str)>,
    last: String,
}

impl Progress {
    pub(crate) fn new(callback: Option<fn(&str)>) -> Self {
        Self { callback, last: String::new() }
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.callback.is_some()
    }

    pub(crate) fn report(&mut self, awaited: &str) {
        if let Some(callback) = self.callback
            && self.last != awaited
        {
            awaited.clone_into(&mut self.last);
            callback(awaited);
        }
    }

    /// Makes the next report appear even if it equals the last.
    pub(crate) fn reset(&mut self) {
        self.last.clear();
    }

    /// Awaits `work`, and reports `awaited` if it takes long.
    pub(crate) async fn during<T>(&mut self, awaited: &str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        if let Ok(result) = tokio::time::timeout(WAIT_REPORT_DELAY, &mut work).await {
            return result;
        }
        self.report(awaited);
        work.await
    }
}

impl Client {
    /// Waits, without a timeout, until all configured servers have joined: each one responds, is a
    /// voter, and knows a leader. The cluster itself needs only a majority to serve clients.
    ///
    /// # Errors
    /// [`Error::Mixed`] if the servers belong to different clusters, and [`Error::Refused`] if one
    /// rejects the user or password. Waiting would not fix either.
    pub async fn wait_for_all(&self) -> Result<(), Error> {
        self.wait_for_all_reporting(&mut Progress::default()).await
    }

    pub(crate) async fn wait_for_all_reporting(
        &self,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        let started = Instant::now();
        while let Some(awaited) = self.awaited(progress).await? {
            if started.elapsed() >= WAIT_REPORT_DELAY {
                progress.report(&awaited);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Describes what is missing, or returns `None` if all servers have joined.
    async fn awaited(&self, progress: &Progress) -> Result<Option<String>, Error> {
        // The request to a frozen server takes the whole request timeout.
        let requests =
            self.endpoints().map(|(endpoint, name)| {
                let mut progress = progress.clone();
                async move {
                    progress.during(&format!("the server at {name}"), self.status(endpoint)).await
                }
            });
        let statuses = join_all(requests).await;
        let mut first: Option<(u64, &str)> = None;
        let mut missing = Vec::new();
        let mut lacks_leader = false;
        for ((_, name), status) in self.endpoints().zip(statuses) {
            let status = match status {
                Ok(status) => status,
                // Authentication failed because of a missing user or a wrong password. Waiting does
                // not help.
                Err(error @ Error::Refused { code: Code::InvalidArgument, .. }) => {
                    return Err(error);
                }
                Err(_) => {
                    missing.push(name);
                    continue;
                }
            };
            let cluster = status.header.as_ref().map_or(0, |header| header.cluster_id);
            let (known, one) = *first.get_or_insert((cluster, name));
            if known != cluster {
                return Err(Error::Mixed { one: one.to_owned(), other: name.to_owned() });
            }
            lacks_leader |= status.leader == 0;
            if status.is_learner {
                missing.push(name);
            }
        }
        Ok(match &missing[..] {
            [] => lacks_leader.then(|| "a leader".to_owned()),
            [only] => Some(format!("the server at {only}")),
            [others @ .., last] => Some(format!("the servers at {} and {last}", others.join(", "))),
        })
    }
}
