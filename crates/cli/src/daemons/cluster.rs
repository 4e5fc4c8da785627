//! `kvraft cluster`: runs several servers on this machine, each in its own process.
//!
//! Invariants:
//! - the servers do not outlive this process, however it ends: they stop when the pipe to their
//!   standard input closes;
//! - a server that dies is not restarted, but reported along with the command to restart it;
//! - a removed member is neither restarted nor suggested for restart. With authentication enabled,
//!   this process cannot read the member list, so it mentions removal as a possible cause when a
//!   server exits.

mod advice;
mod child;
mod directory;
mod screen;
mod watchers;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use kvraft_base::{ClusterId, MemberId};
use kvraft_server::{ConfigFile, LogFormat, MemberConfig, ServerConfig};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use self::{
    child::{Exit, Request},
    directory::{ClusterDirectory, SIZE_DEFAULT, ServerFiles},
    screen::Screen,
    watchers::Watchers,
};
use super::tuning::Tuning;
use crate::common::{panics, signals::Stop};

/// Run a whole cluster on this machine, each server in its own process
///
/// Data is kept in a temporary directory that is removed at the end, unless --data-dir is given.
/// Ctrl-C stops all servers cleanly; a second one kills them.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft cluster -n 3
  kvraft cluster -n 5 --data-dir ./data --base-port 3379
  kvraft cluster -n 3 --heartbeat-interval 3s --election-timeout 30s
  ETCDCTL_API=3 etcdctl --endpoints 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383 put k v")]
pub(crate) struct ClusterArgs {
    /// Number of servers [default: 3, or the initial size of the cluster in the data directory]
    #[arg(
        short = 'n',
        long,
        alias = "size",
        value_name = "COUNT",
        value_parser = clap::value_parser!(u64).range(1..=7)
    )]
    servers: Option<u64>,
    /// Keep data here, and resume from existing data [default: a temporary directory]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Client ports are this, +2, +4, …; peer ports +1, +3, …
    #[arg(long, default_value_t = 2379)]
    base_port: u16,
    #[command(flatten)]
    tuning: Tuning,
}

/// One server of the local cluster.
#[derive(Clone, Debug)]
struct Member {
    number: u64,
    client: SocketAddr,
    peer: SocketAddr,
    files: ServerFiles,
}

/// Runs until it is interrupted.
pub(crate) async fn run(args: ClusterArgs) -> Result<ExitCode> {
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
    let members = match members(&directory, args.base_port) {
        Ok(members) => members,
        Err(error) => {
            directory.close()?;
            return Err(error);
        }
    };
    let written =
        members.iter().try_for_each(|member| write_config(member, &members, &directory, &args));
    let outcome = match written {
        Ok(()) => serve(&members, &mut directory, screen, &mut stop).await,
        Err(error) => Err(error),
    };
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

/// Returns the initial members that have not been removed, after checking that their ports are
/// free.
fn members(directory: &ClusterDirectory, base: u16) -> Result<Vec<Member>> {
    let numbers = (1..=directory.size()).filter(|number| !directory.is_removed(*number));
    let member = |number| {
        let [client, peer] = addresses(base, number)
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
        Ok(Member { number, client, peer, files: directory.server(number)? })
    };
    let members = numbers.map(member).collect::<Result<Vec<_>>>()?;
    if members.is_empty() {
        bail!("all initial servers of {} were removed", directory.root().display());
    }
    Ok(members)
}

/// The client and peer addresses of server `number`, or `None` if a port is out of range.
fn addresses(base: u16, number: u64) -> Option<[SocketAddr; 2]> {
    let offset = u16::try_from(2 * (number - 1)).ok()?;
    let client = base.checked_add(offset).filter(|port| *port != 0)?;
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Some([address(client), address(client.checked_add(1)?)])
}

/// Writes a server's configuration. Called at each start, because ports may have changed.
fn write_config(
    member: &Member,
    all: &[Member],
    directory: &ClusterDirectory,
    args: &ClusterArgs,
) -> Result<()> {
    let (data, client, peer) = (member.files.data.clone(), member.client, member.peer);
    let mut config = ServerConfig::alone(data, client, peer);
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
    args.tuning.apply(&mut file)?;
    let config = file.resolve()?;
    let path = &member.files.config;
    let text = format!("# Written by `kvraft cluster`.\n{}", config.to_toml());
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Starts the servers, monitors them, and finally stops them.
async fn serve(
    members: &[Member],
    directory: &mut ClusterDirectory,
    screen: Screen,
    stop: &mut Stop,
) -> Result<()> {
    let requests = watch::Sender::new(Request::Run);
    let mut running = JoinSet::new();
    let mut pids = Vec::new();
    for member in members {
        let (pid, end) =
            child::start(member.number, &member.files.config, screen, requests.subscribe())?;
        running.spawn(end);
        pids.push(pid);
    }
    screen.print(&advice::text(members, &pids, directory));
    if directory.used {
        screen.print(&format!("continuing from {}", directory.root().display()));
    }
    let mut watchers = Watchers::new(members, screen);
    let watched =
        watch_members(members, directory, &mut running, &mut watchers, screen, stop).await;
    drop(watchers);
    stop_all(&mut running, &requests, screen, stop).await?;
    watched
}

/// Reports servers that exit or restart, until a stop signal arrives.
async fn watch_members(
    members: &[Member],
    directory: &mut ClusterDirectory,
    running: &mut JoinSet<Exit>,
    watchers: &mut Watchers,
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
            Some(Ok(ended)) = running.join_next() => {
                let member = members.iter().find(|member| member.number == ended.number);
                let member = member.expect("every awaited process belongs to a member");
                if directory.is_removed(member.number) {
                    screen.print(&format!("server-{} exited", member.number));
                    continue;
                }
                let unless = if ended.clean { "unless it was removed, " } else { "" };
                screen.print(&format!(
                    "server-{} exited: {}; {unless}start it again with\n  {}",
                    ended.number,
                    ended.status,
                    advice::start_command(&member.files.config)
                ));
                if running.is_empty() && !watchers.is_ready() {
                    bail!("no server could be started");
                }
                watchers.watch_for_restart(member.clone());
            }
        }
    }
}

async fn stop_all(
    running: &mut JoinSet<Exit>,
    requests: &watch::Sender<Request>,
    screen: Screen,
    stop: &mut Stop,
) -> Result<()> {
    requests.send_replace(Request::Stop);
    let mut failed = Vec::new();
    while !running.is_empty() {
        tokio::select! {
            _ = stop.recv() => {
                screen.print("killing");
                requests.send_replace(Request::Kill);
            }
            () = sleep(STOP_TIME_MAX) => {
                screen.print("shutdown timed out: killing the servers");
                requests.send_replace(Request::Kill);
            }
            Some(joined) = running.join_next() => {
                if let Ok(ended) = joined && !ended.clean {
                    failed.push(format!("server-{}: {}", ended.number, ended.status));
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
