//! `kvraft cluster`: runs several servers on this machine, each in its own process.
//!
//! Invariants:
//! - the servers do not outlive this process, however it ends: they stop when the pipe to their
//!   standard input closes;
//! - a server that dies is reported along with the command to restart it, and is restarted only on
//!   request;
//! - a removed member is neither restarted nor suggested for restart. With authentication enabled,
//!   this process cannot read the member list, so it mentions removal as a possible cause when a
//!   server exits.

mod advice;
mod children;
mod directory;
mod faults;
mod page;
mod requests;
mod screen;
mod services;
mod watchers;

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use kvraft_base::{ClusterId, MemberId};
use kvraft_chaos::{LocalCluster, LocalServer, ReservedPort, RestartOutcome, RestartRequest};
use kvraft_launcher::addresses;
use kvraft_server::{ConfigFile, LogFormat, MemberConfig, ServerConfig};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use self::{
    children::Children,
    directory::{ClusterDirectory, SIZE_DEFAULT, ServerFiles},
    faults::FaultCommand,
    page::PageArgs,
    requests::Responder,
    screen::Screen,
    services::{ServiceArgs, Services},
    watchers::Watchers,
};
use super::tuning::Tuning;
use crate::common::{local_cluster::BASE_PORT_DEFAULT, panics, signals::Stop};

/// Run a whole cluster on this machine, each server in its own process
///
/// Data is kept in a temporary directory that is removed at the end, unless --data-dir is given.
/// Ctrl-C stops all servers cleanly; a second one kills them. In a second terminal, the subcommands
/// show the running cluster and inject faults into it.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft cluster -n 3
  kvraft cluster -n 3 --ui
  kvraft cluster -n 3 --coord --trace
  kvraft cluster -n 5 --data-dir ./data --base-port 3379
  kvraft cluster -n 3 --heartbeat-interval 3s --election-timeout 30s
  ETCDCTL_API=3 etcdctl --endpoints 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383 put k v
  kvraft put KEY VALUE --local
  kvraft cluster kill leader
  kvraft cluster -n 5 --proxy               then: kvraft cluster partition leader,follower")]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ClusterArgs {
    /// Number of servers [default: 3, or the initial size of the cluster in the data directory]
    #[arg(
        short = 'n',
        long,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u64).range(1..=7)
    )]
    servers: Option<u64>,
    /// Keep data here, and resume from existing data [default: a temporary directory]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Client ports are this, +2, +4, …; peer ports +1, +3, …
    #[arg(long, default_value_t = BASE_PORT_DEFAULT, global = true)]
    base_port: u16,
    /// Put proxies in front of all ports, so that `partition` and `disconnect` can cut links
    #[arg(long)]
    proxy: bool,
    /// Omit the instructions, and log only the servers' errors
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    page: PageArgs,
    #[command(flatten)]
    services: ServiceArgs,
    #[command(flatten)]
    tuning: Tuning,
    #[command(subcommand)]
    fault: Option<FaultCommand>,
}

/// One server of the local cluster.
#[derive(Clone, Debug)]
struct Member {
    number: u64,
    client: SocketAddr,
    peer: SocketAddr,
    /// The client and peer ports on which the server itself listens when it runs behind proxies.
    /// `client` and `peer` are then the proxies' addresses.
    behind_proxy: Option<Arc<[ReservedPort; 2]>>,
    /// Whether the client port is proxied as well as the peer port. With only `--ui` it is not: a
    /// proxy accepts connections even while its server is down, which can leave the outcome of a
    /// write unknown.
    has_client_proxy: bool,
    files: ServerFiles,
}

impl Member {
    /// The client and peer addresses on which the server listens.
    fn listen_addresses(&self) -> [SocketAddr; 2] {
        match &self.behind_proxy {
            Some(ports) if self.has_client_proxy => [ports[0].address(), ports[1].address()],
            Some(ports) => [self.client, ports[1].address()],
            None => [self.client, self.peer],
        }
    }

    fn local_server(&self) -> LocalServer {
        let Self { number, client, peer, .. } = *self;
        let [listen_client, listen_peer] = self.listen_addresses();
        let lock_file = self.files.data.join(kvraft_server::LOCK_FILE);
        LocalServer { number, client, peer, listen_client, listen_peer, lock_file }
    }
}

/// Runs until it is interrupted.
pub(crate) async fn run(args: ClusterArgs) -> Result<ExitCode> {
    if let Some(fault) = &args.fault {
        return faults::run(args.base_port, fault).await.map(|()| ExitCode::SUCCESS);
    }
    // Install handlers first: an early Ctrl-C must not leave processes behind.
    let mut stop = Stop::listen();
    panics::report();
    let screen = Screen::new(args.tuning.log_format == Some(LogFormat::Json));
    for path in directory::remove_abandoned() {
        screen.print(&format!("removed {}, left by a cluster that was killed", path.display()));
    }
    let mut directory = match &args.data_dir {
        Some(path) => ClusterDirectory::persistent(path, args.servers)?,
        None => ClusterDirectory::temporary(args.servers.unwrap_or(SIZE_DEFAULT))?,
    };
    let outcome = launch(&args, &mut directory, screen, &mut stop).await;
    let root = directory.root().to_path_buf();
    let temporary = directory.is_temporary();
    match directory.close() {
        Ok(true) if temporary => screen.print(&format!("removed {}", root.display())),
        Ok(true) => screen.print(&format!("data is kept in {}", root.display())),
        Ok(false) => {
            let text = "a manually started server is still using the directory";
            screen.print(&format!("{} was not removed: {text}", root.display()));
        }
        Err(error) => screen.print(&format!("{error:#}")),
    }
    outcome.map(|()| ExitCode::SUCCESS)
}

/// Runs the services and the servers. The services stop last, so that the trace is complete.
async fn launch(
    args: &ClusterArgs,
    directory: &mut ClusterDirectory,
    screen: Screen,
    stop: &mut Stop,
) -> Result<()> {
    let members = members(directory, args)?;
    let configure = |member| configure(member, &members, directory, args);
    let mut configs = members.iter().map(configure).collect::<Result<Vec<_>>>()?;
    super::root_password::warn_of_unused(&configs[0].options);
    let has_proxies = members[0].behind_proxy.is_some();
    let mut services = Services::start(&args.services, &configs[0], has_proxies, screen).await?;
    for (member, config) in members.iter().zip(&mut configs) {
        services.apply(config);
        // Written at each start, because ports may have changed.
        let path = &member.files.config;
        let text = format!("# Written by `kvraft cluster`.\n{}", config.to_toml());
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let tracing_server = configs[0].tracing_server.clone();
    let served =
        serve(&members, args, &mut services, tracing_server, directory, screen, stop).await;
    served.and(services.stop(screen).await)
}

/// Returns the initial members that have not been removed, after checking that their ports are
/// free.
fn members(directory: &ClusterDirectory, args: &ClusterArgs) -> Result<Vec<Member>> {
    let has_proxies = args.proxy || args.page.ui && kvraft_net::control::is_linux();
    let base = args.base_port;
    let numbers = (1..=directory.size()).filter(|number| !directory.is_removed(*number));
    let member = |number| {
        let [client, peer] = addresses(base, number - 1)
            .with_context(|| format!("not enough ports from {base} up: change --base-port"))?;
        for (role, address) in [("client", client), ("peer", peer)] {
            TcpListener::bind(address).map(drop).with_context(|| {
                format!(
                    "port {}, the {role} port of server {number}, cannot be used; choose others \
                     with --base-port",
                    address.port()
                )
            })?;
        }
        let reserve = || anyhow::Ok(Arc::new([ReservedPort::new()?, ReservedPort::new()?]));
        let behind_proxy = has_proxies.then(reserve).transpose()?;
        let files = directory.server(number)?;
        Ok(Member { number, client, peer, behind_proxy, has_client_proxy: args.proxy, files })
    };
    let members = numbers.map(member).collect::<Result<Vec<_>>>()?;
    if members.is_empty() {
        bail!("all initial servers of {} were removed", directory.root().display());
    }
    Ok(members)
}

/// Builds a server's configuration.
fn configure(
    member: &Member,
    all: &[Member],
    directory: &ClusterDirectory,
    args: &ClusterArgs,
) -> Result<ServerConfig> {
    let [client, peer] = member.listen_addresses();
    let mut config = ServerConfig::alone(member.files.data.clone(), client, peer);
    config.member = MemberId(member.number);
    config.cluster = ClusterId(directory.cluster_id());
    config.members = all
        .iter()
        .map(|member| MemberConfig {
            id: MemberId(member.number),
            name: format!("server-{}", member.number),
            peer: member.peer.to_string(),
            client: member.client.to_string(),
        })
        .collect();
    let mut file = ConfigFile::from(&config);
    // A proxy's cut closes connections, so the servers would elect before the coordinator acts.
    file.options.coord_chooses_leader = args.proxy && args.services.coord.is_some();
    if args.quiet {
        file.set("log-level=error")?;
    }
    args.tuning.apply(&mut file)?;
    Ok(file.resolve()?)
}

/// Starts the servers, monitors them, and finally stops them.
async fn serve(
    members: &[Member],
    args: &ClusterArgs,
    services: &mut Services,
    tracing_server: Option<String>,
    directory: &mut ClusterDirectory,
    screen: Screen,
    stop: &mut Stop,
) -> Result<()> {
    let (sender, restarts) = mpsc::channel(1);
    let servers = members.iter().map(Member::local_server).collect();
    let coordinator_proxy = services.take_coordinator_proxy();
    let cluster = Arc::new(LocalCluster::new(servers, coordinator_proxy, sender).await?);
    let coordinator = services.coordinator_for_clients();
    let responder =
        Responder { cluster: Arc::clone(&cluster), coordinator, tracing_server, screen };
    let mut control = JoinSet::new();
    match kvraft_net::control::serve(args.base_port, |request| responder.respond(request)) {
        Ok(requests) => drop(control.spawn(requests)),
        Err(error) => screen.print(&format!("{error:#}")),
    }
    let page = args.page.serve(members, screen, &mut control).await?;
    let mut children = Children::new()?;
    let pids = members.iter().map(|member| children.start(member, directory.root(), screen));
    let pids = pids.collect::<Result<Vec<_>>>()?;
    if !args.quiet {
        screen.print(&advice::text(members, &pids, args.base_port, directory));
    }
    if directory.used {
        screen.print(&format!("continuing from {}", directory.root().display()));
    }
    if let Some(message) = &page {
        screen.print(message);
    }
    let watchers = Watchers::new(members, screen, page);
    let watched =
        watch_members(members, directory, &mut children, restarts, watchers, screen, stop).await;
    control.shutdown().await;
    // The coordinator would report the stopping servers as failed, and choose new leaders.
    services.stop_coordinator().await;
    cluster.repair();
    stop_all(&mut children, screen, stop).await?;
    watched
}

/// Reports servers that exit or restart, until a stop signal arrives.
async fn watch_members(
    members: &[Member],
    directory: &mut ClusterDirectory,
    children: &mut Children,
    mut restarts: mpsc::Receiver<RestartRequest>,
    mut watchers: Watchers,
    screen: Screen,
    stop: &mut Stop,
) -> Result<()> {
    let mut known: BTreeSet<u64> = members.iter().map(|member| member.number).collect();
    loop {
        tokio::select! {
            name = stop.recv() => {
                screen.print(&format!("{name}: stopping; repeat the signal to kill the servers"));
                return Ok(());
            }
            now = watchers.members() => {
                for id in known.difference(&now) {
                    directory.remove(*id)?;
                    screen.print(&removed(*id, members));
                }
                known = now;
            }
            Some((number, result)) = restarts.recv() => {
                let member = members.iter().find(|member| member.number == number);
                let member = member.expect("requests name only this cluster's servers");
                if directory.is_removed(number) {
                    drop(result.send(Ok(RestartOutcome::Removed)));
                    continue;
                }
                watchers.stop_watching(number);
                let started = children.start(member, directory.root(), screen);
                if let Ok(pid) = started {
                    screen.print(&format!("server-{number} restarted (pid {pid})"));
                }
                // The requester may have disconnected.
                drop(result.send(started.map(|_| RestartOutcome::Started)));
            }
            (number, status) = children.next_exit() => {
                let member = members.iter().find(|member| member.number == number);
                let member = member.expect("every awaited process belongs to a member");
                if directory.is_removed(member.number) {
                    screen.print(&format!("server-{} exited", member.number));
                    continue;
                }
                let unless = if status.success() { "unless it was removed, " } else { "" };
                screen.print(&format!(
                    "server-{number} exited: {status}; {unless}start it again with\n  {}",
                    advice::start_command(&member.files.config)
                ));
                if children.is_empty() && !watchers.is_ready() {
                    bail!("no server could be started");
                }
                watchers.watch_for_restart(member.clone());
            }
        }
    }
}

async fn stop_all(children: &mut Children, screen: Screen, stop: &mut Stop) -> Result<()> {
    children.stop();
    let mut failed = Vec::new();
    while !children.is_empty() {
        tokio::select! {
            _ = stop.recv() => {
                screen.print("killing");
                children.kill();
            }
            () = sleep(STOP_TIME_MAX) => {
                screen.print("shutdown timed out: killing the servers");
                children.kill();
            }
            (number, status) = children.next_exit() => {
                if !status.success() {
                    failed.push(format!("server-{number}: {status}"));
                }
            }
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    bail!("not stopped cleanly: {}", failed.join(", "))
}

/// The message for a removed member.
fn removed(id: u64, members: &[Member]) -> String {
    match members.iter().find(|member| member.number == id) {
        Some(member) => format!(
            "server-{id} was removed from the cluster, and will not be started again; you may \
             delete {}",
            member.files.data.display()
        ),
        None => format!("member {id:x} was removed from the cluster"),
    }
}

/// Shutdown timeout. A server that takes longer to flush is considered stuck.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);
