//! Imposes conditions on a cluster, and verifies that they took effect.
//!
//! Every mechanism works from outside the servers, so it affects kvraft and etcd alike.
//!
//! - `rtt` and `link`: proxies delay or limit the links between members. Above a round trip of 100
//!   ms, the heartbeat interval is one round trip, and the election timeout is ten.
//! - `sync`: `strace` delays `fsync` and `fdatasync`, and adds some CPU time to other calls.
//! - `dns`: two mock name servers respond late, stop responding, or return `SERVFAIL`.
//! - `pauses`: each follower is stopped for 3 s.
//! - `cpu`: signals let each member run for only a part of each period, as under a CPU quota.
//! - `files`: `prlimit` limits the open files, and that many idle clients connect to each member.
//! - `full`: another file leaves 16 MiB of a 256 MiB disk, or long keys fill a disk or a quota.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use kvraft_launcher::{Guard, Log, Member, signal};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    cluster::Cluster,
    cpu::CpuLimit,
    names::NameServers,
    space,
    table::{Condition, NameFault, Row, bytes_per_second},
};

/// The duration of a pause, and the time before it. It exceeds the election timeout.
const PAUSE_TIME: Duration = Duration::from_secs(3);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a row's conditions during one run.
pub(crate) struct Effects {
    row: Row,
    name_servers: Option<NameServers>,
    cpu_limit: Option<CpuLimit>,
    idle_clients: Vec<TcpStream>,
}

impl Effects {
    /// Configures a cluster that has not started yet.
    pub(crate) async fn impose(row: Row, cluster: &mut Cluster) -> Result<Self> {
        let mut this = Self { row, name_servers: None, cpu_limit: None, idle_clients: Vec::new() };
        for condition in row.0 {
            this.impose_one(*condition, cluster).await.with_context(|| condition.to_string())?;
        }
        Ok(this)
    }

    async fn impose_one(&mut self, condition: Condition, cluster: &mut Cluster) -> Result<()> {
        let millis = Duration::from_millis;
        match condition {
            Condition::RoundTrip(ms) => {
                cluster.links.delay_peers(millis(ms) / 2);
                // etcd's tuning guide asks for an election timeout of ten round trips.
                cluster.add_flag(&format!("--heartbeat-interval={}", ms.max(100)));
                cluster.add_flag(&format!("--election-timeout={}", 10 * ms.max(100)));
            }
            Condition::PeerTls => {
                cluster.add_flag("--peer-auto-tls");
                cluster.servers.iter_mut().for_each(|member| member.has_peer_tls = true);
            }
            Condition::Link(mbit) => cluster.links.throttle_peers(bytes_per_second(mbit)),
            Condition::Syncs(scope, ms) => {
                let members = cluster.servers.iter_mut().enumerate();
                members.filter(|it| scope.includes(it.0)).for_each(|it| delay_syncs(it.1, ms));
            }
            Condition::Lookups(fault) => {
                let name_servers = self.name_servers.insert(NameServers::start().await?);
                name_servers.set_fault(matches!(fault, NameFault::Slow(_)).then_some(fault));
                let wrapper = NameServers::wrapper(&cluster.directory)?;
                for member in &mut cluster.servers {
                    let host = format!("{}.test", member.name);
                    let address = member.advertised_peer.take();
                    member.advertised_peer = address.map(|it| it.replace("127.0.0.1", &host));
                    member.wrapper.extend(wrapper.clone());
                }
            }
            Condition::Cpu { run_ms, period_ms } => {
                let count = self.row.member_count().into();
                let period = millis(period_ms);
                self.cpu_limit =
                    Some(CpuLimit::start(&cluster.pids, count, millis(run_ms), period));
            }
            Condition::Files(count) => {
                let wrapper = ["prlimit".to_owned(), format!("--nofile={count}")];
                cluster.servers.iter_mut().for_each(|it| it.wrapper.extend(wrapper.clone()));
            }
            Condition::Full(filler) => space::limit(filler, cluster)?,
            Condition::Alone | Condition::Pauses | Condition::Values(_) | Condition::ViaLeader => {}
        }
        Ok(())
    }

    /// Starts the conditions that need a formed cluster, and verifies the members' settings.
    pub(crate) async fn begin_load(&mut self, cluster: &mut Cluster) -> Result<()> {
        for condition in self.row.0 {
            match *condition {
                Condition::Lookups(fault) => self.set_name_fault(Some(fault)),
                Condition::PeerTls => cluster.servers.iter().try_for_each(verify_peer_tls)?,
                Condition::Files(count) => {
                    for member in &cluster.servers {
                        verify_file_limit(member, count)?;
                        self.idle_clients.extend(connect_idle_clients(member, count).await?);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Runs the events that accompany the load.
    pub(crate) async fn disturb(&self, cluster: &Cluster) -> Result<()> {
        if self.row.0.iter().any(|it| matches!(it, Condition::Pauses)) {
            for index in cluster.followers().await {
                let pid = cluster.servers[index].process()?.pid();
                sleep(PAUSE_TIME).await;
                signal(pid, "STOP")?;
                sleep(PAUSE_TIME).await;
                signal(pid, "CONT")?;
            }
        }
        Ok(())
    }

    /// Waits for the end of a total outage of the name servers, during which no member can connect.
    /// The outage lasts for another pause, so that it affects a member that has just restarted.
    pub(crate) async fn end_outage(&self) {
        if self.row.0.iter().any(|it| matches!(it, Condition::Lookups(NameFault::Failing))) {
            sleep(PAUSE_TIME).await;
            self.set_name_fault(None);
        }
    }

    /// Verifies that the conditions took effect, and lifts them from the next start on. Returns the
    /// name servers, which the members still need.
    pub(crate) async fn finish(
        mut self,
        cluster: &mut Cluster,
        put_latency_min: Option<Duration>,
    ) -> Result<Option<NameServers>> {
        let bound = self.row.put_latency_min();
        if let Some(latency) = put_latency_min {
            ensure!(latency >= bound, "a put took {latency:?}, but the delays add up to {bound:?}");
        }
        if let Some(limit) = self.cpu_limit.take() {
            limit.finish().await?;
        }
        let directory = cluster.directory.clone();
        for (index, member) in cluster.servers.iter_mut().enumerate() {
            let is_slow =
                |it: &_| matches!(it, Condition::Syncs(scope, _) if scope.includes(index));
            if self.row.0.iter().any(is_slow) {
                let trace = fs::read_to_string(sync_trace(member))?;
                ensure!(trace.contains("DELAYED"), "no sync of {} was delayed", member.name);
            }
            member.wrapper.clear();
            if self.name_servers.is_some() {
                member.wrapper.extend(NameServers::wrapper(&directory)?);
            }
        }
        if let Some(name_servers) = &self.name_servers {
            ensure!(name_servers.affected_query_count() > 0, "no name lookup was affected");
            name_servers.set_fault(None);
        }
        if let Some(filler) = self.row.filler() {
            space::lift(filler, cluster)?;
        }
        cluster.links.repair();
        Ok(self.name_servers)
    }

    fn set_name_fault(&self, fault: Option<NameFault>) {
        self.name_servers.iter().for_each(|it| it.set_fault(fault));
    }
}

fn sync_trace(member: &Member) -> PathBuf {
    member.log.path.with_extension("syncs")
}

/// Runs a member under strace. `-D` keeps the server's process id, and `--seccomp-bpf` reduces
/// the overhead on other system calls.
fn delay_syncs(member: &mut Member, ms: u64) {
    let options = "strace -D -f -A -qq -ttt --seccomp-bpf --signal=none --trace=fsync,fdatasync";
    let inject = format!("--inject=fsync,fdatasync:delay_enter={ms}ms");
    let output = format!("--output={}", sync_trace(member).display());
    member.wrapper.extend(options.split(' ').map(str::to_owned).chain([inject, output]));
}

/// Blocks the syncs of a running member until the result is dropped. Meanwhile `strace` adds some
/// CPU time to all its other calls.
pub(crate) async fn hang_syncs(member: &Member) -> Result<Guard> {
    let options = "-f -ttt --signal=none --trace=fsync,fdatasync";
    let mut command = Command::new("strace");
    command.args(options.split(' ')).arg("--inject=fsync,fdatasync:delay_enter=600s");
    command.arg(format!("--attach={}", member.process()?.pid()));
    let mut trace = Log::new(sync_trace(member));
    let mut tracer = Guard::logged(&mut command, trace.open()?)?;
    while !trace.read().contains("attached") {
        ensure!(tracer.child.try_wait()?.is_none(), "strace cannot attach: {}", trace.read());
        sleep(Duration::from_millis(5)).await;
    }
    Ok(tracer)
}

fn verify_peer_tls(member: &Member) -> Result<()> {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-connect", &member.peer]).stdin(Stdio::null());
    let output = command.output().context("cannot start openssl")?;
    let has_tls = String::from_utf8_lossy(&output.stdout).contains("BEGIN CERTIFICATE");
    ensure!(has_tls, "the peer port of {} presents no certificate", member.name);
    Ok(())
}

fn verify_file_limit(member: &Member, count: u64) -> Result<()> {
    let limits = fs::read_to_string(format!("/proc/{}/limits", member.process()?.pid()))?;
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let limit = limit.and_then(|line| line.split_whitespace().next()?.parse().ok());
    ensure!(limit == Some(count), "{} may open {limit:?} files instead of {count}", member.name);
    Ok(())
}

async fn connect_idle_clients(member: &Member, count: u64) -> Result<Vec<TcpStream>> {
    let connect = |_| timeout(CONNECT_TIMEOUT, TcpStream::connect(&member.client));
    // Some attempts time out if the server stops accepting and its backlog is full.
    let clients = join_all((0..count).map(connect)).await.into_iter().flatten().flatten();
    let clients: Vec<_> = clients.collect();
    ensure!(clients.len() as u64 > count / 2, "only {} idle clients connected", clients.len());
    Ok(clients)
}
