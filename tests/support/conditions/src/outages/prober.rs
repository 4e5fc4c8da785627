//! Controls the Go program `tests/conformance/outages`, and parses its records.
//!
//! Each probe starts an attempt at a fixed interval, even while earlier ones are pending. Each
//! attempt has a timeout of 5 s. A success is
//! - for a put, read or keep-alive, a response. In a partition, keep-alives count only from the
//!   repair or the first committed put. etcd's isolated leader confirms them until it steps down,
//!   while kvraft's needs a quorum;
//! - for a watch, the event of an eager put;
//! - for a lock, its handover between two sessions;
//! - for an election, a won campaign and a read of the leader.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStderr, Command},
    time::timeout,
};

use super::scenario::{Outage, Roles};
use crate::cluster::{Cluster, WAIT_TIME_MAX};

/// The client that is connected before the outage.
pub(super) const CONNECTED: &str = "connected";

/// The client that connects during the outage.
pub(super) const NEW: &str = "new";

/// The client that only puts, through all members, and reconnects without back-off.
pub(super) const EAGER: &str = "eager";

/// The probes of [`CONNECTED`] and [`NEW`].
pub(super) const PROBES: [&str; 8] = [
    "put",
    "linearizable read",
    "serializable read",
    "watch",
    "hasleader watch",
    "keep-alive",
    "lock",
    "election",
];

/// The time between the attempts of a probe, as in `requests.go`.
pub(super) fn attempt_interval(probe: &str) -> Duration {
    Duration::from_millis(if matches!(probe, "lock" | "election") { 500 } else { 200 })
}

/// Lists each pair of a client and a probe.
pub(super) fn series() -> impl Iterator<Item = (&'static str, &'static str)> {
    let clients = [CONNECTED, NEW].into_iter();
    clients.flat_map(|client| PROBES.map(|probe| (client, probe))).chain([(EAGER, "put")])
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Record {
    Attempt(Attempt),
    Lease { ttl_seconds: u64, is_lost: bool },
}

#[derive(Deserialize)]
pub(super) struct Attempt {
    pub(super) client: String,
    pub(super) probe: String,
    /// The member to which an attempt of [`EAGER`] was sent.
    pub(super) endpoint: Option<String>,
    pub(super) start_us: u64,
    pub(super) end_us: u64,
    pub(super) error: Option<String>,
    /// Whether the client's own deadline ended the attempt.
    pub(super) is_timeout: bool,
}

impl Attempt {
    pub(super) fn start(&self) -> Duration {
        Duration::from_micros(self.start_us)
    }

    pub(super) fn end(&self) -> Duration {
        Duration::from_micros(self.end_us)
    }
}

/// The time since 1970, which is the clock of the records.
pub(super) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub(super) struct Prober {
    child: Child,
    messages: BufReader<ChildStderr>,
    records: PathBuf,
}

impl Prober {
    /// Connects the first client to the endpoints of `outage`, and waits until its probes work.
    pub(super) async fn start(
        program: &Path,
        cluster: &Cluster,
        outage: Outage,
        roles: Roles,
    ) -> Result<Self> {
        let list = |indexes: &[usize]| {
            let addresses = indexes.iter().map(|index| cluster.servers[*index].client.as_str());
            addresses.collect::<Vec<_>>().join(",")
        };
        let records = cluster.directory.join("attempts.jsonl");
        let mut command = Command::new(program);
        command.args(["-endpoints", &list(&outage.endpoints(roles))]);
        command.args(["-members", &list(&cluster.indexes())]);
        command.args(["-target", &list(&[outage.target(roles)])]);
        // A watch on a bad member of etcd may never recover, and kvraft's must have done so.
        let is_lasting = matches!(outage, Outage::BadMember(..));
        command.args(["-recovery", if is_lasting { "3s" } else { "20s" }]);
        command.stdin(Stdio::piped()).stdout(File::create(&records)?).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().context("cannot start the prober")?;
        let mut messages = BufReader::new(child.stderr.take().expect("stderr is piped"));
        let mut line = String::new();
        messages.read_line(&mut line).await?;
        ensure!(line == "ready\n", "the prober failed: {line}");
        Ok(Self { child, messages, records })
    }

    /// Connects the second client, and returns the time.
    pub(super) async fn connect_new_client(&mut self) -> Result<Duration> {
        let time = now();
        self.child.stdin.as_mut().expect("stdin is piped").write_all(b"\n").await?;
        Ok(time)
    }

    /// Waits until every probe works again or the prober gives up, and returns all records.
    pub(super) async fn finish(mut self) -> Result<Vec<Record>> {
        drop(self.child.stdin.take());
        let mut message = String::new();
        let output = timeout(WAIT_TIME_MAX, self.messages.read_to_string(&mut message));
        output.await.context("the prober does not exit")??;
        ensure!(self.child.wait().await?.success(), "the prober failed: {message}");
        let text = fs::read_to_string(&self.records)?;
        Ok(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    }
}
