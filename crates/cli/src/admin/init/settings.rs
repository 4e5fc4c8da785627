//! The settings of the servers and of the backup.
//!
//! An operator may edit these files, so only the lists of servers are ever written again. All
//! inserted text is a validated name or address, which needs no escaping.

use std::path::Path;

use anyhow::Result;

use super::{
    cluster::{ADMIN, Plan},
    files::{Files, read_optional},
    server::{Port, Server},
};

pub(super) const SERVER_FILE: &str = "server.toml";
pub(super) const UNIT_FILE: &str = "kvraft-backup.service";

/// Its first line identifies the cluster.
pub(super) const ENDPOINTS_FILE: &str = "endpoints.env";

const LISTS_BEGIN: &str = "# BEGIN of the lists that kvraft updates when it adds a server\n";
const LISTS_END: &str = "# END of the lists\n";

/// Returns the settings for the servers in `plan`, based on the existing files in `folder`.
pub(super) fn of_all_machines(folder: &Path, plan: &Plan) -> Result<Files> {
    let mut files = Files::new();
    for server in &plan.servers {
        let path = Path::new(&server.name).join(SERVER_FILE);
        let text = read_optional(&folder.join(&path))?.unwrap_or_else(|| of_server(plan, server));
        files.push((path, with_lists(&text, plan)));
    }
    let endpoints = plan.endpoints().join(",");
    let endpoints = format!("# Cluster {}\nKVRAFT_ENDPOINTS={endpoints}\n", plan.token());
    files.push((Path::new(ADMIN).join(ENDPOINTS_FILE), endpoints));
    let unit = Path::new(ADMIN).join(UNIT_FILE);
    if !folder.join(&unit).exists() {
        files.push((unit, include_str!("kvraft-backup.service").replace("@NAME@", &plan.name)));
    }
    Ok(files)
}

fn of_server(plan: &Plan, server: &Server) -> String {
    let name = &server.name;
    let client = server.listen_address(Port::Client);
    let peer = server.listen_address(Port::Peer);
    let metrics = server.listen_address(Port::Metrics);
    let token = plan.token();
    format!(
        r#"# You may edit this file. `man kvraft-server.toml` describes all keys.
name = "{name}"
data-dir = "/var/lib/kvraft/data"
listen-client = "{client}"
listen-peer = "{peer}"
# This port has no TLS and no authentication.
listen-metrics = "{metrics}"

cluster-token = "{token}"
{LISTS_BEGIN}{LISTS_END}
# After the loss of its disk, the server rejoins as a new member.
auto-rejoin = true
# Without this, old revisions fill the disk.
auto-compaction = "8h"

cert-file = "server.crt"
key-file = "server.key"
trusted-ca-file = "ca.crt"
# The common name of a client's certificate is its user.
client-cert-auth = true
# This CA signs only the servers' certificates.
peer-trusted-ca-file = "peer-ca.crt"
peer-cert-file = "peer.crt"
peer-key-file = "peer.key"
"#
    )
}

/// Replaces the lists of servers, unless the operator has removed the comments around them.
fn with_lists(text: &str, plan: &Plan) -> String {
    let Some((before, rest)) = text.split_once(LISTS_BEGIN) else { return text.to_owned() };
    let Some((_, after)) = rest.split_once(LISTS_END) else { return text.to_owned() };
    let member = |server: &Server| {
        let name = &server.name;
        let peer = server.address(Port::Peer);
        let client = server.address(Port::Client);
        format!("    {{ name = \"{name}\", peer = \"{peer}\", client = \"{client}\" }},\n")
    };
    let members: String = plan.servers.iter().map(member).collect();
    let addresses = |port| plan.servers.iter().map(|it| it.address(port)).collect::<Vec<_>>();
    let clients = addresses(Port::Client);
    let peers = addresses(Port::Peer);
    format!(
        "{before}{LISTS_BEGIN}members = [\n{members}]\n\
         # With these, a server without data never founds an empty cluster.\n\
         join = {clients:?}\n\
         join-peers = {peers:?}\n\
         {LISTS_END}{after}"
    )
}
