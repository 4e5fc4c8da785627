//! The faults of a `kvraft cluster`, whose servers may also be started by hand.
//!
//! Invariant: a process is signalled only while the lock file that holds its id is locked, so a
//! stale process id is harmless.

use std::{fs, net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kvraft_net::control::{ClusterStatus, ServerState, ServerStatus, is_linux};
use kvraft_sim::{Fault, Target};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Mutex, mpsc, oneshot},
    time::{Instant, sleep},
};

use crate::{
    cluster::{
        links::{Links, Processes, Route},
        probe::Probe,
    },
    host::{procfs::Procfs, sockets::has_open},
    plan::{check_fault, check_servers, list, target_of},
};

/// The longest wait for a leader, or for a process to change its state.
const WAIT_TIME_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One server of a local cluster.
#[derive(Clone, Debug)]
pub struct LocalServer {
    /// The server's number.
    pub number: u64,
    /// The advertised client address.
    pub client: SocketAddr,
    /// The advertised peer address.
    pub peer: SocketAddr,
    /// The client address on which the server listens.
    pub listen_client: SocketAddr,
    /// The peer address on which the server listens.
    pub listen_peer: SocketAddr,
    /// The lock file of its data directory, which contains its process id.
    pub lock_file: PathBuf,
}

impl LocalServer {
    /// The id of the server's current or last process.
    fn last_pid(&self) -> Option<u32> {
        fs::read_to_string(&self.lock_file).ok()?.trim().parse().ok()
    }

    /// The id of the server's current process, and whether it is paused.
    fn process(&self) -> Option<(u32, bool)> {
        let pid = self.last_pid()?;
        if is_linux() {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let is_server = has_open(pid, &self.lock_file.canonicalize().ok()?);
            return is_server.then(|| (pid, status.contains("\nState:\tT")));
        }
        let ps = Command::new("ps").args(["-o", "state=", "-p", &pid.to_string()]).output().ok()?;
        // Test the lock only if the process is alive, because a server that is starting exits if
        // the test holds the lock at that moment.
        let state = ps.stdout.trim_ascii().first().copied().filter(|state| *state != b'Z')?;
        let file = fs::File::open(&self.lock_file).ok()?;
        let is_locked = file.try_lock_shared().is_err();
        // Closing the file would not release the lock while a starting child process shares it.
        drop(file.unlock());
        is_locked.then_some((pid, state == b'T'))
    }

    fn state(&self) -> ServerState {
        match self.process() {
            Some((_, true)) => ServerState::Paused,
            Some((_, false)) => ServerState::Running,
            None => ServerState::Down,
        }
    }

    /// Sends a signal, unless the server is down.
    fn signal(&self, name: &str) {
        drop(self.process().map(|(pid, _)| kvraft_launcher::signal(pid, name)));
    }

    /// Whether the server is in `state`, and its client port is closed for `Down` and open
    /// otherwise. The port is checked too, because a killed process closes its lock file before its
    /// sockets.
    async fn has_reached(&self, state: ServerState) -> bool {
        self.state() == state
            && TcpStream::connect(self.listen_client).await.is_ok() == (state != ServerState::Down)
    }
}

/// A request to start a server that is down: its number, and the channel for the result.
pub type RestartRequest = (u64, oneshot::Sender<Result<RestartOutcome>>);

/// The result of a [`RestartRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestartOutcome {
    /// The server has a new process.
    Started,
    /// The server stays down, because its member was removed.
    Removed,
}

/// The servers and link proxies of a `kvraft cluster`.
pub struct LocalCluster {
    servers: Vec<LocalServer>,
    links: Option<Links>,
    probe: Probe,
    /// Locked during each fault, so that two requests cannot start the same server.
    restarts: Mutex<mpsc::Sender<RestartRequest>>,
}

impl LocalCluster {
    /// Starts proxies at the advertised addresses, if the servers listen on others. `coordinator`
    /// is the listener of one more proxy, and the coordinator's address for servers.
    ///
    /// # Errors
    /// If an address is in use.
    pub async fn new(
        servers: Vec<LocalServer>,
        coordinator: Option<(TcpListener, SocketAddr)>,
        restarts: mpsc::Sender<RestartRequest>,
    ) -> Result<Self> {
        let mut peers = Vec::new();
        let mut clients = Vec::new();
        for server in servers.iter().filter(|server| server.peer != server.listen_peer) {
            peers.push(route(server.number, server.peer, server.listen_peer).await?);
        }
        for server in servers.iter().filter(|server| server.client != server.listen_client) {
            clients.push(route(server.number, server.client, server.listen_client).await?);
        }
        peers.extend(coordinator.map(|(listener, at)| Route::to_coordinator(listener, at)));
        let all = servers.clone();
        let pids = move || all.iter().filter_map(|it| Some((it.number, it.last_pid()?))).collect();
        let processes = Processes { pids: Box::new(pids), admits_others: true, table: &Procfs };
        let links = (!peers.is_empty()).then(|| Links::start(peers, clients, processes));
        let probe = Probe::new(servers.iter().map(|it| (it.number, it.listen_client)))?;
        Ok(Self { servers, links, probe, restarts: Mutex::new(restarts) })
    }

    /// Repairs all links and resumes paused servers, so that they can stop cleanly.
    pub fn repair(&self) {
        self.links.iter().for_each(Links::repair);
        self.servers.iter().for_each(|server| server.signal("CONT"));
    }

    /// Injects a fault in plan syntax, unless `fault` is empty, and returns the resulting status.
    ///
    /// # Errors
    /// If the fault is invalid, has no effect, or does not take effect in time.
    pub async fn respond(&self, fault: &str) -> Result<ClusterStatus> {
        let message = if fault.is_empty() { String::new() } else { self.inject(fault).await? };
        let status = |it: &LocalServer| ServerStatus {
            number: it.number,
            client: it.client,
            state: it.state(),
        };
        Ok(ClusterStatus {
            has_proxies: self.links.is_some(),
            servers: self.servers.iter().map(status).collect(),
            blocked: self.links.as_ref().map(Links::blocked).unwrap_or_default(),
            coordinator: None,
            tracing_server: None,
            message,
        })
    }

    /// Injects a fault, waits until it has taken effect, and returns it with server numbers.
    async fn inject(&self, text: &str) -> Result<String> {
        let restarts = self.restarts.lock().await;
        let all: Vec<u64> = self.servers.iter().map(|server| server.number).collect();
        // Plans have only the numbers of the servers.
        let text = text.replace("server-", "");
        let fault: Fault = self.resolve_roles(&text).await?.parse().map_err(anyhow::Error::msg)?;
        check_fault(&fault).map_err(anyhow::Error::msg)?;
        check_servers(&fault, &all).map_err(|error| {
            anyhow!("{error}. `kvraft cluster` controls only the servers that it started")
        })?;
        let targets = match target_of(&fault) {
            Some(Target::Server(server)) => vec![server.0],
            _ => all,
        };
        let (signal, state) = match fault {
            Fault::Kill(_) | Fault::Crash(_) => (Some("KILL"), ServerState::Down),
            Fault::Pause(_) => (Some("STOP"), ServerState::Paused),
            Fault::Resume(_) => (Some("CONT"), ServerState::Running),
            Fault::Restart(_) => (None, ServerState::Running),
            Fault::Transfer(_) => bail!("use `kvraft move-leader` to transfer the leadership"),
            Fault::Disconnect(_) if self.servers.iter().all(|it| it.client == it.listen_client) => {
                bail!("disconnecting clients needs `kvraft cluster --proxy`")
            }
            _ => {
                ensure!(is_linux(), "network faults need proxies, which work only on Linux");
                let links = self.links.as_ref();
                let links = links.context("network faults need `kvraft cluster --proxy`")?;
                links.apply(&fault, &targets);
                return Ok(fault.to_string());
            }
        };
        // Signal only servers that have a process, and restart only those that have none.
        let is_affected = |it: &&LocalServer| {
            targets.contains(&it.number) && it.process().is_some() == signal.is_some()
        };
        let affected: Vec<&LocalServer> = self.servers.iter().filter(is_affected).collect();
        let cause = if signal.is_some() { "is down" } else { "is not down" };
        ensure!(!affected.is_empty(), "{fault} has no effect: server {} {cause}", list(&targets));
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        for server in affected {
            if let Some(signal) = signal {
                server.signal(signal);
            } else if restart(&restarts, server.number).await? == RestartOutcome::Removed {
                removed.push(server.number);
                continue;
            }
            changed.push(server);
        }
        ensure!(
            !changed.is_empty(),
            "{fault} has no effect: server {} was removed",
            list(&removed)
        );
        let deadline = Instant::now() + WAIT_TIME_MAX;
        for server in changed {
            while !server.has_reached(state).await {
                let number = server.number;
                ensure!(Instant::now() < deadline, "{fault} timed out: see server {number}'s log");
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(fault.to_string())
    }

    /// Replaces `leader` with the leader's number, and each `follower` with the highest number of a
    /// running follower that the text does not name yet.
    async fn resolve_roles(&self, text: &str) -> Result<String> {
        let words: Vec<&str> = text.split([' ', ',']).collect();
        if !words.contains(&"leader") && !words.contains(&"follower") {
            return Ok(text.to_owned());
        }
        let deadline = Instant::now() + WAIT_TIME_MAX;
        let (leader, mut followers) = loop {
            let running = self.servers.iter().filter(|it| it.state() == ServerState::Running);
            let running: Vec<u64> = running.map(|server| server.number).collect();
            if let Some(leader) = self.probe.leader(&running).await {
                break (leader, running);
            }
            ensure!(Instant::now() < deadline, "no leader was found; name the server by number");
            sleep(POLL_INTERVAL).await;
        };
        followers.retain(|server| *server != leader && !words.contains(&&*server.to_string()));
        let mut text = text.replace("leader", &leader.to_string());
        while text.contains("follower") {
            let follower = followers.pop().context("too few followers are running")?;
            text = text.replacen("follower", &follower.to_string(), 1);
        }
        Ok(text)
    }
}

async fn route(server: u64, address: SocketAddr, upstream: SocketAddr) -> Result<Route> {
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
    Ok(Route { server, listener, upstream })
}

async fn restart(restarts: &mpsc::Sender<RestartRequest>, server: u64) -> Result<RestartOutcome> {
    let (sender, result) = oneshot::channel();
    // If the send fails, `sender` is dropped, so awaiting `result` returns an error.
    drop(restarts.send((server, sender)).await);
    result.await.map_err(|_| anyhow!("the cluster is stopping"))?
}
