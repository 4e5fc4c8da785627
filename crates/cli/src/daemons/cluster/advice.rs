//! Instructions for using a local cluster and injecting failures: addresses and commands to paste.

use std::path::{Path, PathBuf};

use kvraft_base::shell::quote;
use kvraft_launcher::addresses;

use super::{
    BASE_PORT_DEFAULT, Member,
    directory::{Added, ClusterDirectory},
};
use crate::common::tables::table;

pub(super) fn text(
    members: &[Member],
    pids: &[u32],
    base_port: u16,
    directory: &ClusterDirectory,
) -> String {
    let row = |(member, pid): (&Member, &u32)| {
        [
            format!("server-{}", member.number),
            member.client.to_string(),
            member.peer.to_string(),
            pid.to_string(),
            member.files.data.display().to_string(),
        ]
    };
    let header = ["server", "clients", "peers", "pid", "data directory"];
    let mut text = table(header, members.iter().zip(pids).map(row));
    let removed = (1..=directory.size()).filter(|number| directory.is_removed(*number));
    for number in removed {
        text.push_str(&format!("server-{number} no longer belongs to the cluster\n"));
    }
    text.push_str("\nkill one:          start it again:\n");
    for (member, pid) in members.iter().zip(pids) {
        let start = start_command(&member.files.config);
        text.push_str(&format!("  kill -9 {pid:<8}   {start}\n"));
    }
    let endpoints: Vec<String> = members.iter().map(|member| member.client.to_string()).collect();
    let endpoints = endpoints.join(",");
    text.push_str(&more_servers(base_port, &endpoints, directory));
    let port = if base_port == BASE_PORT_DEFAULT {
        String::new()
    } else {
        format!(" --base-port {base_port}")
    };
    let has_proxies = members.iter().any(|member| member.behind_proxy.is_some());
    let faults =
        if has_proxies { ["partition leader", "heal"] } else { ["kill leader", "restart all"] };
    text.push_str("\ninject a fault, and repair it:\n");
    text.extend(faults.map(|fault| format!("  {} cluster {fault}{port}\n", program())));
    text.push_str(&format!(
        "\nuse it from a second terminal:\n  export KVRAFT_ENDPOINTS={endpoints}\n  {} status\n",
        program()
    ));
    text
}

/// Commands to restart added servers and to add another.
fn more_servers(base_port: u16, endpoints: &str, directory: &ClusterDirectory) -> String {
    let mut text = String::new();
    for number in directory.size() + 1.. {
        let added = directory.added(number);
        let Some([client, peer]) = addresses(base_port, number - 1) else { break };
        let name = format!("server-{number}");
        let title = match added {
            Added::Nothing => "add a server".to_owned(),
            Added::Member => format!("restart the added server {name}"),
            Added::Foreign => continue,
        };
        let data = directory.root().join(&name).join("data");
        text.push_str(&format!(
            "\n{title}:\n  {} server --join {endpoints} --name {name} \\\n    --listen-client \
             {client} --listen-peer {peer} --data-dir {}\n",
            program(),
            quote(&data.display().to_string())
        ));
        if added == Added::Nothing {
            break;
        }
    }
    text
}

/// The command that starts a server manually.
pub(super) fn start_command(config: &Path) -> String {
    format!("{} server --config {}", program(), quote(&config.display().to_string()))
}

/// The shell-quoted path of this executable.
fn program() -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("kvraft"));
    quote(&program.display().to_string())
}
