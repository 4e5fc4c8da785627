//! The subcommands of `kvraft cluster`, which show a running cluster and inject faults into it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kvraft_client::{Client, Error};
use kvraft_net::control::{ClusterStatus, ServerState, ServerStatus};

use crate::common::{tables::table, waiting};

/// How long `--wait` waits for one server.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(clap::Subcommand, Debug)]
pub(super) enum FaultCommand {
    /// Show which servers are running, paused or down, and which links are cut
    Status,
    /// Kill a server of the running cluster with SIGKILL
    Kill(Server),
    /// Start a server that is down
    Restart(Repair),
    /// Freeze a server with SIGSTOP
    Pause(Server),
    /// Continue a paused server
    Resume(Repair),
    /// Cut servers off from the other servers and the coordinator, but not from clients;
    /// needs --proxy
    Partition {
        /// Comma-separated names, numbers, `leader` or `follower`, such as 1,5 or leader,follower
        servers: String,
        /// Block only what these servers send
        #[arg(long)]
        one_way: bool,
    },
    /// End all partitions
    Heal(WaitArgs),
    /// Cut a server off from the other servers and from clients; needs --proxy
    Disconnect(Server),
    /// Undo `disconnect`
    Reconnect(Repair),
    /// Stop the running cluster as Ctrl-C does, and wait until it has ended
    Stop,
}

#[derive(clap::Args, Debug)]
pub(super) struct Server {
    /// A server's name or number, `leader`, `follower` or `all`
    server: String,
}

#[derive(clap::Args, Debug)]
pub(super) struct Repair {
    /// A server's name or number, `leader`, `follower` or `all`
    server: String,
    #[command(flatten)]
    wait_args: WaitArgs,
}

#[derive(clap::Args, Debug)]
pub(super) struct WaitArgs {
    /// Wait until the running servers that are not cut off have caught up with the leader
    #[arg(long)]
    wait: bool,
}

impl FaultCommand {
    fn waits(&self) -> bool {
        match self {
            Self::Restart(repair) | Self::Resume(repair) | Self::Reconnect(repair) => {
                repair.wait_args.wait
            }
            Self::Heal(WaitArgs { wait }) => *wait,
            _ => false,
        }
    }
}

/// Stops the cluster, or injects the fault and prints the state of the servers.
pub(super) async fn run(base_port: u16, command: &FaultCommand) -> Result<()> {
    let fault = match command {
        FaultCommand::Stop => return kvraft_net::control::stop(base_port).await,
        // An empty fault only requests the state.
        FaultCommand::Status => String::new(),
        FaultCommand::Kill(Server { server }) => format!("kill {server}"),
        FaultCommand::Restart(Repair { server, .. }) => format!("restart {server}"),
        FaultCommand::Pause(Server { server }) => format!("pause {server}"),
        FaultCommand::Resume(Repair { server, .. }) => format!("resume {server}"),
        FaultCommand::Partition { servers, one_way: false } => format!("partition split {servers}"),
        FaultCommand::Partition { servers, one_way: true } => format!("partition oneway {servers}"),
        FaultCommand::Heal(_) => "heal".to_owned(),
        FaultCommand::Disconnect(Server { server }) => format!("disconnect {server}"),
        FaultCommand::Reconnect(Repair { server, .. }) => format!("reconnect {server}"),
    };
    let status = kvraft_net::control::inject(base_port, &fault).await?;
    let row = |server: &ServerStatus| {
        let state = match server.state {
            ServerState::Running => "running",
            ServerState::Paused => "paused",
            ServerState::Down => "down",
        };
        let blocked = status.blocked.iter().filter(|(from, _)| *from == server.number);
        let blocked: Vec<String> = blocked.map(|(_, to)| to.to_string()).collect();
        let name = format!("server-{}", server.number);
        [name, server.client.to_string(), state.to_owned(), blocked.join(",")]
    };
    let header = ["server", "clients", "state", "cannot send to"];
    if !status.message.is_empty() {
        println!("{}", status.message);
    }
    print!("{}", table(header, status.servers.iter().map(row)));
    if command.waits() {
        wait_until_caught_up(&status).await?;
    }
    Ok(())
}

/// Sends a linearizable request to each reachable server, which responds once it has caught up.
async fn wait_until_caught_up(status: &ClusterStatus) -> Result<()> {
    for ServerStatus { number, client, state } in &status.servers {
        let cut_count = status.blocked_link_count(*number);
        // A server that is cut off from half of the servers cannot reach a quorum.
        let is_cut_off = cut_count > 0 && 2 * cut_count >= status.servers.len();
        if *state != ServerState::Running || is_cut_off {
            continue;
        }
        let builder = Client::builder().endpoints([client.to_string()]);
        let client = builder.request_timeout(CATCH_UP_TIME_MAX).build()?;
        // With authentication, only this request needs no login.
        let auth = client.auth();
        match waiting::during(&format!("server {number} to catch up"), auth.status()).await {
            // A server checks permissions only once it has caught up.
            Ok(_) | Err(Error::Refused { .. }) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("server {number} has not caught up"));
            }
        }
    }
    Ok(())
}
