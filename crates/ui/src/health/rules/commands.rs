//! Builds the commands that findings suggest.
//!
//! `kvraft cluster` is suggested only for the servers that it reports as its own. Any other server
//! that is alone on its machine is assumed to run as the packages' systemd unit or, with etcd's
//! flags, as etcd's. On a shared machine that unit may be another member's, or start an empty
//! cluster, so the command has a placeholder instead.

use std::net::IpAddr;

use kvraft_base::Address;
use kvraft_client::diagnosis::OTHER_CLUSTER;
use kvraft_net::control::{ServerState, ServerStatus};

use super::Cluster;
use crate::health::{LocalCluster, Observation};

impl Cluster<'_> {
    /// Directs a command at this cluster. By default it would reach any cluster on this machine.
    pub(super) fn command(&self, words: &str) -> String {
        let is_etcdctl = words.starts_with("etcdctl");
        let flags = if is_etcdctl { &self.flags.etcdctl } else { &self.flags.kvraft };
        format!("{words}{flags}")
    }

    /// The word that selects a member in a command: its name if that is plain and unambiguous, and
    /// otherwise its id.
    pub(super) fn argument(&self, member: &Observation) -> String {
        let name = &member.member.name;
        let as_id = u64::from_str_radix(name.trim_start_matches("0x"), 16).ok();
        let matching = |it: &&Observation| it.member.name == *name || Some(it.member.id) == as_id;
        let is_unique = self.members.iter().filter(matching).count() == 1;
        if is_unique && is_plain(name) { name.clone() } else { format!("0x{}", member.id()) }
    }

    /// The `kvraft cluster` that runs the member, and the state of its process.
    fn local_server(&self, member: &Observation) -> Option<(&LocalCluster, ServerState)> {
        // Through a tunnel, a member's loopback address can lead to an unrelated local cluster.
        let mut failures = self.members.iter().filter_map(|it| it.failure.as_ref());
        if failures.any(|failure| failure.contains(OTHER_CLUSTER)) {
            return None;
        }
        let local = self.local?;
        let server = local.status.servers.iter().find(|it| it.number == member.member.id)?;
        Some((local, server.state))
    }

    fn shares_machine(&self, member: &Observation) -> bool {
        self.members.iter().filter(|it| remote_host(it) == remote_host(member)).count() > 1
    }

    /// The name of a server's systemd unit. One that is down is assumed to run like all others.
    /// If they differ, returns a placeholder, because the wrong unit could start an empty cluster.
    fn unit(&self, member: &Observation) -> &'static str {
        let unit_of = |member: &Observation| match member.gauge("kvraft_started_as_etcd") {
            Some(value) => Some(if value > 0.0 { "etcd" } else { "kvraft" }),
            None => member.is_etcd().then_some("etcd"),
        };
        let mut units = self.members.iter().filter_map(unit_of);
        let common = units.next().filter(|first| units.all(|unit| unit == *first));
        unit_of(member).or(common).unwrap_or("UNIT")
    }

    /// The command that brings back a server that is down.
    pub(super) fn start_command(&self, member: &Observation) -> String {
        let id = member.member.id;
        if let Some((local, state)) = self.local_server(member) {
            let is_blocked = local.status.blocked.iter().any(|(sender, _)| *sender == id);
            return local.command(&match state {
                ServerState::Down => format!("kvraft cluster restart server-{id}"),
                ServerState::Paused => format!("kvraft cluster resume server-{id}"),
                ServerState::Running if is_blocked => {
                    format!("kvraft cluster reconnect server-{id}")
                }
                ServerState::Running => "kvraft cluster status".to_owned(),
            });
        }
        // Without the flag to join, the first start of an added member would found a cluster.
        let must_join = !member.is_voter() && member.member.name.is_empty();
        let command = match self.unit(member) {
            "etcd" if must_join => "etcd --initial-cluster-state=existing FLAGS".to_owned(),
            _ if must_join => "kvraft server --join ENDPOINTS FLAGS".to_owned(),
            unit if !self.shares_machine(member) => format!("sudo systemctl restart {unit}"),
            "etcd" => "etcd FLAGS".to_owned(),
            _ => "kvraft server FLAGS".to_owned(),
        };
        on_machine(member, &command)
    }

    /// The command that brings back as many of these servers as one command can. `None` if the list
    /// is empty.
    pub(super) fn command_to_start_all(&self, down: &[&Observation]) -> Option<String> {
        let is_member =
            |server: &ServerStatus| self.members.iter().any(|it| it.member.id == server.number);
        for member in down {
            let Some((local, state)) = self.local_server(member) else { continue };
            // `restart all` would also start the server of a removed member.
            let has_removed_server = !local.status.servers.iter().all(is_member);
            return Some(match state {
                ServerState::Down if !has_removed_server => {
                    local.command("kvraft cluster restart all")
                }
                ServerState::Paused => local.command("kvraft cluster resume all"),
                _ => self.start_command(member),
            });
        }
        Some(self.start_command(down.first()?))
    }

    /// The command that stops a server, if it is known.
    pub(super) fn stop_command(&self, member: &Observation) -> Option<String> {
        let id = member.member.id;
        match self.local_server(member) {
            Some((local, _)) => Some(local.command(&format!("kvraft cluster kill server-{id}"))),
            None if self.shares_machine(member) => None,
            None => Some(on_machine(member, &format!("sudo systemctl stop {}", self.unit(member)))),
        }
    }

    /// The command that shows a server's log. `kvraft cluster` prints the logs itself, so there it
    /// lists the injected faults.
    pub(super) fn log_command(&self, member: &Observation) -> String {
        match self.local_server(member) {
            Some((local, _)) => local.command("kvraft cluster status"),
            None if self.shares_machine(member) => on_machine(member, "tail -n 100 LOG"),
            None => on_machine(member, &format!("journalctl -n 100 -u {}", self.unit(member))),
        }
    }
}

/// The host of the member's peer address, or a placeholder.
pub(super) fn host(member: &Observation) -> &str {
    let address = Address::new(member.member.peer_ur_ls.first().map_or("", String::as_str));
    let host = address.host_and_port().map_or("", |_| address.host());
    if is_plain(host) { host } else { "HOST" }
}

/// The member's host, unless it is a loopback address, all of which belong to one machine.
fn remote_host(member: &Observation) -> Option<&str> {
    match host(member) {
        "localhost" => None,
        host if host.parse().is_ok_and(|it: IpAddr| it.is_loopback()) => None,
        host => Some(host),
    }
}

/// Prefixes `command` with `ssh HOST`, unless the member's peer address is a loopback address.
pub(super) fn on_machine(member: &Observation, command: &str) -> String {
    match remote_host(member) {
        Some(host) => format!("ssh {host} {command}"),
        None => command.to_owned(),
    }
}

/// Whether a shell passes `word` on unchanged, and no command takes it for a flag.
pub(super) fn is_plain(word: &str) -> bool {
    word.starts_with(|first| first != '-')
        && word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-:,".contains(it))
}
