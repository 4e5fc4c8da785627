//! The subcommands of `kvraft cluster`, which show a running cluster and inject faults into it.

use anyhow::Result;
use kvraft_control::{ServerState, ServerStatus};

use crate::common::tables::table;

#[derive(clap::Subcommand, Debug)]
pub(super) enum FaultCommand {
    /// Show which servers are running, paused or down, and which links are cut
    Status,
    /// Kill a server of the running cluster with SIGKILL
    Kill(Server),
    /// Start a server that is down
    Restart(Server),
    /// Freeze a server with SIGSTOP
    Pause(Server),
    /// Continue a paused server
    Resume(Server),
    /// Cut servers off from the other servers, but not from clients; needs --proxy
    Partition {
        /// Comma-separated names, numbers, `leader` or `follower`, such as 1,5 or leader,follower
        servers: String,
        /// Block only what these servers send
        #[arg(long)]
        one_way: bool,
    },
    /// End all partitions
    Heal,
    /// Cut a server off from the other servers and from clients; needs --proxy
    Disconnect(Server),
    /// Undo `disconnect`
    Reconnect(Server),
}

#[derive(clap::Args, Debug)]
pub(super) struct Server {
    /// A server's name or number, `leader`, `follower` or `all`
    server: String,
}

/// Injects the fault, and prints the state of the servers.
pub(super) async fn inject(base_port: u16, command: &FaultCommand) -> Result<()> {
    let fault = match command {
        // An empty fault only requests the state.
        FaultCommand::Status => String::new(),
        FaultCommand::Kill(Server { server }) => format!("kill {server}"),
        FaultCommand::Restart(Server { server }) => format!("restart {server}"),
        FaultCommand::Pause(Server { server }) => format!("pause {server}"),
        FaultCommand::Resume(Server { server }) => format!("resume {server}"),
        FaultCommand::Partition { servers, one_way: false } => format!("partition split {servers}"),
        FaultCommand::Partition { servers, one_way: true } => format!("partition oneway {servers}"),
        FaultCommand::Heal => "heal".to_owned(),
        FaultCommand::Disconnect(Server { server }) => format!("disconnect {server}"),
        FaultCommand::Reconnect(Server { server }) => format!("reconnect {server}"),
    };
    let status = kvraft_control::inject(base_port, &fault).await?;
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
    Ok(())
}
