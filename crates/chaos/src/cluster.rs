//! A temporary cluster of server processes behind link proxies.

pub(crate) mod links;
pub(crate) mod local;
pub(crate) mod ports;
pub(crate) mod probe;
pub(crate) mod program;
pub(crate) mod timeline;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kvraft_base::MemberId;
use kvraft_launcher::Member;
use kvraft_net::control::ServerState;
use kvraft_sim::{Fault, MemberChoice, Target};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{
        links::{Links, Processes, Route},
        ports::{ReservedPort, listen, listen_on},
        probe::Probe,
        program::{Addresses, ServerProgram, Tuning},
        timeline::{Timeline, TimelineEvent},
    },
    host::{Host, ServerProcess},
    plan::{check_fault, check_servers, target_of},
};

const START_TIME_MAX: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The listeners and addresses of a cluster whose servers have not started yet.
#[derive(Default)]
struct Wiring {
    addresses: Vec<Addresses>,
    reserved: Vec<ReservedPort>,
    peers: Vec<Route>,
    clients: Vec<Route>,
    requests: Vec<Route>,
}

impl Wiring {
    async fn add_server(&mut self, server: u64, port: u16, has_request_proxy: bool) -> Result<()> {
        let reserved = [ReservedPort::new()?, ReservedPort::new()?];
        let [listen_client, listen_peer] = reserved.each_ref().map(ReservedPort::address);
        self.reserved.extend(reserved);
        let (listener, peer) = listen().await?;
        self.peers.push(Route { server, listener, upstream: listen_peer });
        let (mut listener, client) = listen_on(port).await?;
        if has_request_proxy {
            let (inner, upstream) = listen().await?;
            self.requests.push(Route { server, listener, upstream });
            listener = inner;
        }
        self.clients.push(Route { server, listener, upstream: listen_client });
        self.addresses.push(Addresses { listen_client, listen_peer, client, peer });
        Ok(())
    }
}

struct Server {
    member: Member,
    process: Option<Box<dyn ServerProcess>>,
    is_paused: bool,
}

/// The servers of one run, numbered from 1.
pub(crate) struct Cluster {
    addresses: Vec<Addresses>,
    servers: Arc<Mutex<BTreeMap<u64, Server>>>,
    /// Held while a fault changes processes, so that a restart waits for the preceding kill.
    change: tokio::sync::Mutex<()>,
    /// Descriptions of the servers that exited on their own.
    crashes: Mutex<Vec<String>>,
    links: Links,
    probe: Probe,
    timeline: Timeline,
    host: Arc<dyn Host>,
    scratch: PathBuf,
    _reserved: Vec<ReservedPort>,
}

impl Drop for Cluster {
    /// Cleans up after a failed start. The proxies' tasks share the host, and may outlive this.
    fn drop(&mut self) {
        self.host.finish();
    }
}

impl Cluster {
    /// Starts the servers, and waits until each knows a leader. With `has_request_proxy`, also
    /// returns the routes that the request proxy must serve.
    pub(crate) async fn start(
        host: Arc<dyn Host>,
        program: &ServerProgram,
        first_port: Option<u16>,
        server_count: u64,
        tuning: Tuning,
        has_request_proxy: bool,
    ) -> Result<(Self, Vec<Route>)> {
        let mut wiring = Wiring::default();
        for server in 1..=server_count {
            let port = first_port.map_or(0, |first| u64::from(first) + server - 1);
            let port = u16::try_from(port).context("the ports of the servers exceed 65535")?;
            wiring.add_server(server, port, has_request_proxy).await?;
        }
        let root = host.directory();
        let scratch = root.join("scratch");
        fs::create_dir(&scratch).with_context(|| format!("cannot create {}", scratch.display()))?;
        let members = program.members(root, &wiring.addresses, tuning)?;
        let servers =
            members.into_iter().map(|member| Server { member, process: None, is_paused: false });
        let servers = Arc::new(Mutex::new((1..).zip(servers).collect::<BTreeMap<u64, _>>()));
        let shared = Arc::clone(&servers);
        let pid = |(n, it): (&u64, &Server)| Some((*n, it.process.as_ref()?.pid()));
        let pids = Box::new(move || shared.lock().iter().filter_map(pid).collect());
        let owners =
            Processes { pids, admits_others: host.admits_other_servers(), table: host.processes() };
        let mut cluster = Self {
            probe: Probe::new((1..).zip(wiring.addresses.iter().map(|it| it.listen_client)))?,
            addresses: wiring.addresses,
            servers,
            change: tokio::sync::Mutex::default(),
            crashes: Mutex::default(),
            links: Links::start(wiring.peers, wiring.clients, owners),
            timeline: Timeline::new(),
            host,
            scratch,
            _reserved: wiring.reserved,
        };
        cluster.servers().into_iter().try_for_each(|server| cluster.restart(server))?;
        cluster.wait_until_ready().await?;
        cluster.timeline = Timeline::new();
        Ok((cluster, wiring.requests))
    }

    /// The addresses for clients.
    pub(crate) fn endpoints(&self) -> Vec<SocketAddr> {
        self.addresses.iter().map(|addresses| addresses.client).collect()
    }

    /// The servers' own client addresses, which no network fault affects.
    pub(crate) fn direct_addresses(&self) -> Vec<SocketAddr> {
        self.addresses.iter().map(|addresses| addresses.listen_client).collect()
    }

    pub(crate) fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// A directory for the user's commands, which is removed with the cluster.
    pub(crate) fn scratch_directory(&self) -> &Path {
        &self.scratch
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.host
    }

    pub(crate) fn client_connection_count(&self) -> u64 {
        self.links.client_connection_count()
    }

    /// The leader's server number.
    pub(crate) async fn leader(&self) -> Option<u64> {
        self.probe.leader(&self.running()).await
    }

    /// Injects a fault or repair, and records it on the timeline.
    pub(crate) async fn inject(&self, fault: &Fault) -> Result<()> {
        let is_valid = check_fault(fault).and_then(|()| check_servers(fault, &self.servers()));
        is_valid.map_err(|reason| anyhow!("{fault}: {reason}"))?;
        self.timeline.start_disturbance();
        let mut note = String::new();
        let targets = match target_of(fault) {
            None => Vec::new(),
            Some(Target::Server(server)) => vec![server.0],
            Some(Target::All) => self.servers(),
            Some(Target::Leader) => {
                let leader = self.leader().await;
                let found = leader.map(|server| format!(" (server {server})"));
                note = found.unwrap_or_else(|| " (no effect: there is no leader)".to_owned());
                Vec::from_iter(leader)
            }
        };
        if let Fault::Transfer(choice) = fault {
            let successor = self.transfer(*choice).await;
            note = successor.map_or_else(|it| format!(" ({it})"), |it| format!(" (server {it})"));
        }
        self.timeline.record_fault(format!("{fault}{note}"));
        self.apply(fault, &targets).await
    }

    /// Repairs all links, and resumes or restarts all servers.
    pub(crate) async fn repair(&self) -> Result<()> {
        if self.time_until_healthy() != Some(Duration::ZERO) {
            self.timeline.record_fault("all faults are repaired".to_owned());
        }
        self.links.repair();
        self.apply(&Fault::Resume(Target::All), &self.servers()).await?;
        self.apply(&Fault::Restart(Target::All), &self.servers()).await
    }

    /// Cuts a server off from its peers, or with `None` reconnects it. This is independent of the
    /// timed faults, whose repairs would end it too early.
    pub(crate) fn set_cut_off(&self, server: Option<u64>) {
        self.links.set_cut_off(server);
        self.record_health();
    }

    pub(crate) fn has_cut_off(&self) -> bool {
        self.links.has_cut_off()
    }

    /// Records each server's term and role on the timeline, until the future is dropped.
    pub(crate) async fn record_roles(&self) -> Infallible {
        let mut known = BTreeMap::new();
        loop {
            let statuses = self.probe.statuses(&self.running()).await;
            let running = self.running();
            known.retain(|server, _| running.contains(server));
            for status in statuses.iter().filter(|status| running.contains(&status.server)) {
                let server = status.server;
                let term = status.term;
                let is_leader = status.is_leader();
                if known.insert(server, (term, is_leader)) != Some((term, is_leader)) {
                    self.timeline.record(TimelineEvent::Role { server, term, is_leader });
                }
            }
            sleep(ROLE_POLL_INTERVAL).await;
        }
    }

    /// Describes each server that failed without a fault, with the end of its log.
    pub(crate) fn crashes(&self) -> Vec<String> {
        self.reap();
        self.crashes.lock().clone()
    }

    /// The path of each server's log.
    pub(crate) fn logs(&self) -> Vec<PathBuf> {
        self.servers.lock().values().map(|server| server.member.log.path.clone()).collect()
    }

    /// Kills all processes of the run, and removes its files.
    pub(crate) async fn stop(&self) {
        let _change = self.change.lock().await;
        self.kill(&self.servers()).await;
        self.host.finish();
    }

    async fn apply(&self, fault: &Fault, targets: &[u64]) -> Result<()> {
        let _change = self.change.lock().await;
        self.reap();
        match fault {
            Fault::Kill(_) | Fault::Crash(_) => self.kill(targets).await,
            Fault::Restart(_) => targets.iter().try_for_each(|server| self.restart(*server))?,
            Fault::Pause(_) => targets.iter().for_each(|server| self.set_paused(*server, true)),
            Fault::Resume(_) => targets.iter().for_each(|server| self.set_paused(*server, false)),
            _ => self.links.apply(fault, targets),
        }
        self.record_health();
        Ok(())
    }

    fn record_health(&self) {
        self.timeline.record(TimelineEvent::Blocked(self.links.blocked()));
        match self.time_until_healthy() {
            Some(remaining) if !self.has_cut_off() => self.timeline.end_disturbance(remaining),
            _ => self.timeline.start_disturbance(),
        }
    }

    /// The time until no fault is active; `None` if a fault lasts until it is repaired.
    fn time_until_healthy(&self) -> Option<Duration> {
        let remaining = self.links.time_until_healthy()?;
        let are_all_running = self.running() == self.servers();
        are_all_running.then_some(remaining)
    }

    async fn kill(&self, numbers: &[u64]) {
        let mut killed = Vec::new();
        for (&server, it) in self.servers.lock().iter_mut().filter(|it| numbers.contains(it.0)) {
            if let Some(process) = it.process.take() {
                process.kill();
                self.timeline.record(TimelineEvent::Process { server, state: ServerState::Down });
                killed.push(process);
            }
        }
        // The data directory stays locked until the process is gone, and the drop waits for that.
        drop(tokio::task::spawn_blocking(|| drop(killed)).await);
    }

    fn restart(&self, server: u64) -> Result<()> {
        let mut servers = self.servers.lock();
        if let Some(it) = servers.get_mut(&server).filter(|it| it.process.is_none()) {
            let started = self.host.start_server(&mut it.member);
            it.process = Some(started.with_context(|| format!("cannot start server {server}"))?);
            it.is_paused = false;
            self.timeline.record(TimelineEvent::Process { server, state: ServerState::Running });
        }
        Ok(())
    }

    fn set_paused(&self, server: u64, is_paused: bool) {
        let mut servers = self.servers.lock();
        if let Some(it) = servers.get_mut(&server).filter(|it| it.is_paused != is_paused)
            && let Some(process) = &it.process
        {
            it.is_paused = is_paused;
            process.set_paused(is_paused);
            let state = if is_paused { ServerState::Paused } else { ServerState::Running };
            self.timeline.record(TimelineEvent::Process { server, state });
        }
    }

    /// Transfers the leadership, and returns the successor.
    async fn transfer(&self, choice: Option<MemberChoice>) -> Result<u64> {
        let leader = self.leader().await.context("no effect: there is no leader")?;
        let others = self.running().into_iter().filter(|server| *server != leader);
        let others: Vec<MemberId> = others.map(MemberId).collect();
        let successor = match choice {
            None | Some(MemberChoice::Leader) => others.first().copied(),
            Some(choice) => choice.choose(&others, None),
        };
        let MemberId(successor) = successor.context("no effect: no such follower is running")?;
        self.probe.transfer(leader, successor).await?;
        Ok(successor)
    }

    /// Forgets the processes that have exited, and records those that failed. A removed member
    /// exits successfully.
    fn reap(&self) {
        for (&server, Server { member, process, .. }) in self.servers.lock().iter_mut() {
            let Some(status) = process.as_mut().and_then(|it| it.try_wait()) else { continue };
            *process = None;
            self.timeline.record(TimelineEvent::Exit { server });
            if !status.success() {
                let log = member.log.tail();
                self.crashes.lock().push(format!("server {server} failed ({status}):\n{log}"));
            }
        }
    }

    /// Waits until each server knows a leader.
    pub(crate) async fn wait_until_ready(&self) -> Result<()> {
        let servers = self.servers();
        let deadline = Instant::now() + START_TIME_MAX;
        loop {
            sleep(START_POLL_INTERVAL).await;
            let statuses = self.probe.statuses(&servers).await;
            if statuses.iter().filter(|status| status.leader_id != 0).count() == servers.len() {
                return Ok(());
            }
            if let Some(crash) = self.crashes().first() {
                bail!("{crash}");
            }
            ensure!(
                Instant::now() < deadline,
                "the cluster elected no leader within {START_TIME_MAX:?}; a script that is used as \
                 the server program must `exec` the server. The log of server 1 ends with:\n{}",
                self.servers.lock()[&1].member.log.tail()
            );
        }
    }

    fn servers(&self) -> Vec<u64> {
        (1..=self.addresses.len() as u64).collect()
    }

    fn running(&self) -> Vec<u64> {
        let servers = self.servers.lock();
        let running = servers.iter().filter(|(_, it)| !it.is_paused && it.process.is_some());
        running.map(|(server, _)| *server).collect()
    }
}
