//! The command lines of kvraft and etcd.

use std::{ffi::OsStr, path::PathBuf, process::Command};

use crate::Member;

/// A server's executable, and how it receives its settings.
#[derive(Clone, Debug)]
pub enum Program {
    /// `kvraft server` with flags. A name that is a number becomes the member id.
    Kvraft(PathBuf),
    /// `kvraft server` with a configuration file, the second path, which the caller writes.
    KvraftWithFile(PathBuf, PathBuf),
    /// etcd, or kvraft under the name `etcd`.
    Etcd(PathBuf),
}

impl Program {
    /// Returns this program's value of `--initial-cluster` for `members`.
    pub fn initial_cluster<'a>(&self, members: impl IntoIterator<Item = &'a Member>) -> String {
        let entry = |member: &Member| {
            let peer = member.advertised_peer.as_ref().unwrap_or(&member.peer);
            match self {
                Self::Etcd(_) => format!("{}={}", member.name, url(member.has_peer_tls, peer)),
                _ => format!("{}={peer}", member.name),
            }
        };
        members.into_iter().map(entry).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn path(&self) -> &OsStr {
        let (Self::Kvraft(path) | Self::KvraftWithFile(path, _) | Self::Etcd(path)) = self;
        path.as_os_str()
    }

    /// Adds the member's name, data directory and addresses to `command`.
    pub(crate) fn add_arguments(&self, member: &Member, command: &mut Command) {
        let Member { name, client, peer, advertised_client, advertised_peer, .. } = member;
        match self {
            Self::KvraftWithFile(_, file) => command.args(["server", "--config"]).arg(file),
            Self::Kvraft(_) => command
                .args(["server", if name.parse::<u64>().is_ok() { "--member" } else { "--name" }])
                .args([name, "--listen-client", client, "--listen-peer", peer])
                .args(advertised_client.iter().flat_map(|it| ["--advertise-client", it]))
                .args(advertised_peer.iter().flat_map(|it| ["--advertise-peer", it]))
                .arg("--data-dir")
                .arg(&member.data),
            Self::Etcd(_) => {
                let clients = [client, advertised_client.as_ref().unwrap_or(client)];
                let peers = [peer, advertised_peer.as_ref().unwrap_or(peer)];
                let clients = clients.map(|it| url(member.has_client_tls, it));
                let peers = peers.map(|it| url(member.has_peer_tls, it));
                command
                    .args(["--listen-client-urls", &clients[0], "--listen-peer-urls", &peers[0]])
                    .args(["--advertise-client-urls", &clients[1]])
                    .args(["--initial-advertise-peer-urls", &peers[1]])
                    .args(["--name", name, "--data-dir"])
                    .arg(&member.data)
            }
        };
    }
}

fn url(has_tls: bool, address: &str) -> String {
    format!("{}://{address}", if has_tls { "https" } else { "http" })
}

/// Creates a command that inherits no server settings, which could point to another cluster.
pub fn without_settings(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    let is_setting = |name: &OsStr| {
        ["ETCD_", "KVRAFT_"].iter().any(|it| name.as_encoded_bytes().starts_with(it.as_bytes()))
    };
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(name)) {
        command.env_remove(name);
    }
    command.env_remove("NOTIFY_SOCKET");
    command
}
