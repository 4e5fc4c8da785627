//! The server program, kvraft or etcd, and its command line.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use kvraft_launcher::{Member, Program, without_settings};
use tokio::{process::Command, time::timeout};

/// The heartbeat interval and election timeout are shorter than in production, so that a run of a
/// few seconds has several elections. The minimum lease TTL is then 1 s.
const HEARTBEAT_INTERVAL_MS: u64 = 50;
const ELECTION_TIMEOUT_MS: u64 = 500;

const VERSION_TIME_MAX: Duration = Duration::from_secs(30);

/// The addresses of one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Addresses {
    pub(crate) listen_client: SocketAddr,
    pub(crate) listen_peer: SocketAddr,
    /// The advertised addresses, at which the proxies listen.
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
}

/// Settings that only kvraft servers have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tuning {
    /// Whether a killed server loses its unsynced data.
    pub(crate) has_volatile_disk: bool,
    /// Whether servers retain so few Raft log entries that a brief outage requires a snapshot.
    pub(crate) has_short_log: bool,
}

/// An executable of kvraft or etcd.
#[derive(Clone, Debug)]
pub struct ServerProgram {
    path: PathBuf,
    is_etcd: bool,
    version: String,
}

impl ServerProgram {
    /// Identifies a program by the output of `--version`.
    ///
    /// # Errors
    /// If the program cannot be started, or is neither kvraft nor etcd.
    pub async fn detect(path: impl Into<PathBuf>) -> Result<Self> {
        let path = path.into();
        let name = path.display();
        let mut command = Command::from(without_settings(path.as_os_str()));
        command.stdin(Stdio::null());
        let output =
            timeout(VERSION_TIME_MAX, command.arg("--version").kill_on_drop(true).output());
        let output = output.await.with_context(|| format!("`{name} --version` timed out"))?;
        let output = output.with_context(|| format!("cannot start the server program {name}"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().next().unwrap_or_default();
        let (is_etcd, version) = match line.strip_prefix("etcd Version: ") {
            Some(version) => (true, format!("etcd {version}")),
            None if line.starts_with("kvraft ") => (false, line.to_owned()),
            None => bail!("{name} is neither kvraft nor etcd: `--version` printed {line:?}"),
        };
        Ok(Self { path, is_etcd, version })
    }

    /// The kvraft server that is linked into this program, for a [`Host`](crate::host::Host) that
    /// needs no executable.
    #[must_use]
    pub fn linked() -> Self {
        let version = concat!("kvraft ", env!("CARGO_PKG_VERSION")).to_owned();
        Self { path: PathBuf::new(), is_etcd: false, version }
    }

    /// The program's name and version.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.version
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.is_etcd
    }

    /// Prepares a server for each of `all`, with its files in `root`.
    pub(crate) fn members(
        &self,
        root: &Path,
        all: &[Addresses],
        tuning: Tuning,
    ) -> Result<Vec<Member>> {
        let mut members = Vec::new();
        for (number, own) in (1..).zip(all) {
            let name = format!("server-{number}");
            let program = if self.is_etcd {
                Program::Etcd(self.path.clone())
            } else {
                let path = root.join(format!("{name}.toml"));
                std::fs::write(&path, kvraft_config(&name, all, *own, tuning))
                    .with_context(|| format!("cannot write {}", path.display()))?;
                Program::KvraftWithFile(self.path.clone(), path)
            };
            let mut member = Member::new(program, root, name, [own.listen_client, own.listen_peer]);
            member.advertised_client = Some(own.client.to_string());
            member.advertised_peer = Some(own.peer.to_string());
            members.push(member);
        }
        if self.is_etcd {
            // The directory's name is random, so that concurrent clusters have different ids.
            let token = root.file_name().unwrap_or_default().display();
            let flags = [
                format!("--initial-cluster={}", members[0].program.initial_cluster(&members)),
                format!("--initial-cluster-token={token}"),
                format!("--heartbeat-interval={HEARTBEAT_INTERVAL_MS}"),
                format!("--election-timeout={ELECTION_TIMEOUT_MS}"),
            ];
            members.iter_mut().for_each(|member| member.flags = flags.to_vec());
        }
        Ok(members)
    }
}

fn kvraft_config(name: &str, all: &[Addresses], own: Addresses, tuning: Tuning) -> String {
    let member = |(id, Addresses { peer, client, .. }): (u64, &Addresses)| {
        format!("{{ id = {id}, name = 'server-{id}', peer = '{peer}', client = '{client}' }},")
    };
    let members: String = (1..).zip(all).map(member).collect();
    let Addresses { listen_client, listen_peer, .. } = own;
    let log = match tuning.has_short_log {
        true => "journal-segment-size = '8KiB'\nretained-entries = 20\ncheckpoint-interval = 300",
        false => "journal-segment-size = '4MiB'",
    };
    format!(
        "name = '{name}'\ndata-dir = '{name}'\nmembers = [{members}]\n\
         listen-client = '{listen_client}'\nlisten-peer = '{listen_peer}'\n\
         heartbeat-interval = {HEARTBEAT_INTERVAL_MS}\nelection-timeout = {ELECTION_TIMEOUT_MS}\n\
         flight-recorder = 'off'\nvolatile-disk = {}\n[limits]\ndisk-reserve = 0\n{log}\n",
        tuning.has_volatile_disk
    )
}
