//! Puts each member into a network namespace of its own, and drops packets between them.
//!
//! A bridge joins the members and the clients, which run in the round's namespace. To cut a link,
//! both hosts get a neighbour entry with an unused MAC address. A sender then receives no error,
//! and TCP backs off as on a real network. This needs neither root nor a firewall.

use std::{fs::File, path::PathBuf, process::Command};

use anyhow::Result;
use kvraft_harness::output;

use crate::cluster::Cluster;

/// The start of every host's address.
pub(crate) const SUBNET: &str = "10.77.0.";

const UNUSED_MAC_ADDRESS: &str = "02:00:00:00:00:01";

/// A network namespace with the interface `eth0`.
#[derive(Clone)]
struct Host {
    namespace: PathBuf,
    address: String,
}

pub(crate) struct Network {
    /// The clients' `eth0` is the bridge.
    clients: Host,
    members: Vec<Host>,
    /// The sender and the receiver of each direction that drops packets.
    cuts: Vec<(Host, Host)>,
}

impl Host {
    fn wrapper(&self) -> [String; 2] {
        ["nsenter".to_owned(), format!("--net={}", self.namespace.display())]
    }

    fn ip_command(&self, arguments: &str) -> Command {
        let [program, namespace] = self.wrapper();
        let mut command = Command::new(program);
        command.args([&namespace, "ip"]).args(arguments.split(' '));
        command
    }

    fn ip(&self, arguments: &str) -> Result<()> {
        output(&mut self.ip_command(arguments)).map(drop)
    }

    fn bring_up(&self) -> Result<()> {
        self.ip(&format!("address add {}/24 dev eth0", self.address))?;
        self.ip("link set lo up")?;
        self.ip("link set eth0 up")
    }
}

impl Network {
    /// Moves the members of a cluster that has not started yet. They no longer use its proxies.
    pub(crate) fn new(cluster: &mut Cluster) -> Result<Self> {
        let clients =
            Host { namespace: "/proc/self/ns/net".into(), address: format!("{SUBNET}254") };
        clients.ip("link add eth0 type bridge")?;
        clients.bring_up()?;
        let mut members = Vec::new();
        let directory = cluster.directory.clone();
        for (number, member) in (1..).zip(&mut cluster.servers) {
            let namespace = directory.join(format!("data/{}.net", member.name));
            let host = Host { namespace, address: format!("{SUBNET}{number}") };
            // `unshare` mounts the namespace on this file, so that it outlives a killed member.
            File::create(&host.namespace)?;
            let [_, option] = host.wrapper();
            output(Command::new("unshare").args([&option, "true"]))?;
            let link = format!("link add port{number} up master eth0 type veth peer eth0 netns");
            output(clients.ip_command(&link).arg(&host.namespace))?;
            host.bring_up()?;
            member.client = format!("{}:2379", host.address);
            member.peer = format!("{}:2380", host.address);
            member.advertised_peer = None;
            member.wrapper.extend(host.wrapper());
            members.push(host);
        }
        Ok(Self { clients, members, cuts: Vec::new() })
    }

    /// Drops all packets between a member and its peers.
    pub(crate) fn cut_from_peers(&mut self, index: usize) -> Result<()> {
        let mut peers = self.members.clone();
        let member = peers.remove(index);
        peers.iter().try_for_each(|peer| self.cut(&member, peer))
    }

    pub(crate) fn cut_between(&mut self, first: usize, second: usize) -> Result<()> {
        self.cut(&self.members[first].clone(), &self.members[second].clone())
    }

    /// Drops all packets between a member and the clients.
    pub(crate) fn cut_from_clients(&mut self, index: usize) -> Result<()> {
        self.cut(&self.members[index].clone(), &self.clients.clone())
    }

    fn cut(&mut self, first: &Host, second: &Host) -> Result<()> {
        for (sender, receiver) in [(first, second), (second, first)] {
            let entry = format!("{} dev eth0 lladdr {UNUSED_MAC_ADDRESS}", receiver.address);
            sender.ip(&format!("neighbour replace {entry} nud permanent"))?;
            self.cuts.push((sender.clone(), receiver.clone()));
        }
        Ok(())
    }

    pub(crate) fn repair(&mut self) -> Result<()> {
        for (sender, receiver) in self.cuts.drain(..) {
            sender.ip(&format!("neighbour delete {} dev eth0", receiver.address))?;
        }
        Ok(())
    }
}
