//! Cluster and member ids of new clusters, and of members that start late.

use std::path::{Path, PathBuf};

use kvraft_server::{derived_id, read_identity};

use crate::launch::{Launch, Process, folder, free_ports, kvraft};

/// Addresses for several servers, numbered from 0.
struct Hosts {
    folder: PathBuf,
    first_port: u16,
}

impl Hosts {
    fn new(name: &str) -> Self {
        Self { folder: folder(name), first_port: free_ports(10).unwrap() }
    }

    fn client(&self, host: u16) -> String {
        format!("127.0.0.1:{}", self.first_port + 2 * host)
    }

    fn peer(&self, host: u16) -> String {
        format!("127.0.0.1:{}", self.first_port + 2 * host + 1)
    }

    /// Returns the `--initial-cluster` value for members m1, m2, … on these hosts.
    fn list(&self, hosts: &[u16]) -> String {
        let entry = |(number, host): (u32, &u16)| format!("m{number}=http://{}", self.peer(*host));
        (1..).zip(hosts).map(entry).collect::<Vec<_>>().join(",")
    }

    /// Starts the member on `host`, with the data directory `data`. `hosts` lists the hosts of m1,
    /// m2, … in order.
    fn start(&self, data: &str, host: u16, hosts: &[u16], flags: &str) -> Process {
        let number = hosts.iter().position(|listed| *listed == host).unwrap() + 1;
        let client = self.client(host);
        let peer = self.peer(host);
        let list = self.list(hosts);
        let line = format!(
            "etcd --name m{number} --data-dir {data} --listen-client-urls http://{client} \
             --listen-peer-urls http://{peer} --initial-cluster {list} --heartbeat-interval 30 \
             --election-timeout 300 {flags}"
        );
        Launch::new(&line, &[]).start(&self.folder, data)
    }

    /// Creates the data directory of initial member `number` as older builds did, with ids derived
    /// without a salt.
    fn format_unsalted(&self, data: &str, number: usize, hosts: &[u16]) {
        let members = (1..).zip(hosts).map(|(number, host): (u32, _)| {
            format!("{{ name = 'm{number}', peer = '{}' }}", self.peer(*host))
        });
        let text = format!(
            "name = 'm{number}'\ncluster-token = 'etcd-cluster'\ndata-dir = 'unused'\n\
             listen-client = '127.0.0.1:0'\nlisten-peer = '127.0.0.1:0'\nmembers = [{}]",
            members.collect::<Vec<_>>().join(", ")
        );
        let config = kvraft_server::ConfigFile::parse(&text).unwrap().resolve().unwrap();
        let identity = kvraft_store::Identity {
            cluster: config.cluster,
            member: config.member,
            members: config.first_members().unwrap(),
            directory: kvraft_server::random_u64() | 1,
        };
        let disk = kvraft_server::RealDisk::open(&self.folder.join(data)).unwrap();
        kvraft_store::format(&disk, &identity).unwrap();
    }

    /// Starts m1 and m2 of a three-member cluster whose ids are derived without a salt, as in older
    /// builds. m3 is never started.
    fn start_old_cluster(&self) -> [Process; 2] {
        let old = [0, 1].map(|host| {
            self.format_unsalted(&format!("old{host}"), usize::from(host) + 1, &OLD);
            self.start(&format!("old{host}"), host, &OLD, "")
        });
        self.put(&old[0], 0, "old");
        old
    }

    fn put(&self, process: &Process, host: u16, owner: &str) {
        process.wait_for(|| kvraft(&["put", "owner", owner, "--endpoints", &self.client(host)]));
    }

    fn owner(&self, process: &Process, host: u16) -> String {
        let get = ["get", "owner", "--print-value-only", "--endpoints", &self.client(host)];
        process.wait_for(|| kvraft(&get)).trim().to_owned()
    }

    fn ids(&self, data: &str) -> (u64, u64) {
        ids(&self.folder.join(data))
    }
}

const OLD: [u16; 3] = [0, 1, 2];
/// The hosts of the new cluster. Its m3 reuses the address of the old cluster's m3.
const NEW: [u16; 3] = [3, 4, 2];

fn ids(data: &Path) -> (u64, u64) {
    let identity = read_identity(data).unwrap().unwrap();
    (identity.cluster.0, identity.member.0)
}

fn unsalted_ids(name: &str) -> (u64, u64) {
    (derived_id("etcd-cluster", ""), derived_id("etcd-cluster", name))
}

/// Asserts that both clusters stay separate, even if the old cluster connects to the new m3 before
/// the new m1 and m2 are up.
fn assert_reused_address_is_harmless(hosts: &Hosts, refusal: &str) {
    let old = hosts.start_old_cluster();
    let third = hosts.start("new2", 2, &NEW, "");
    old[0].wait_for_log(refusal);
    let others = [3, 4].map(|host| hosts.start(&format!("new{host}"), host, &NEW, ""));
    hosts.put(&others[0], 3, "new");
    assert_eq!(hosts.owner(&third, 2), "new");
    assert_eq!(hosts.owner(&old[0], 0), "old");
}

#[test]
fn a_new_cluster_with_the_same_names_gets_other_ids() {
    let hosts = Hosts::new("identity-new");
    assert_reused_address_is_harmless(&hosts, "cluster id mismatch");
    let (cluster, member) = hosts.ids("new3");
    let old = hosts.ids("old0");
    assert!(cluster != old.0 && member != old.1);
}

#[test]
fn clusters_with_equal_ids_stay_apart() {
    let hosts = Hosts::new("identity-equal");
    for (number, host) in (1..).zip(NEW) {
        hosts.format_unsalted(&format!("new{host}"), number, &NEW);
    }
    assert_reused_address_is_harmless(&hosts, "another cluster with the same ids");
    assert_eq!(hosts.ids("new3"), hosts.ids("old0"));
}

#[test]
fn a_member_that_has_never_started_takes_the_ids_of_its_running_cluster() {
    let hosts = Hosts::new("identity-late");
    let _old = hosts.start_old_cluster();
    let late = hosts.start("late", 2, &OLD, "");
    assert_eq!(hosts.owner(&late, 2), "old");
    assert_eq!(hosts.ids("late"), unsalted_ids("m3"));
}

#[test]
fn a_member_that_first_starts_while_its_cluster_is_down_takes_its_ids_later() {
    let hosts = Hosts::new("identity-down");
    drop(hosts.start_old_cluster());
    hosts.start("late", 2, &OLD, "").wait_for_log("serving");
    let late = hosts.start("late", 2, &OLD, "");
    late.wait_for_log("serving");
    assert_ne!(hosts.ids("late"), unsalted_ids("m3"));
    let _old = [0, 1].map(|host| hosts.start(&format!("old{host}"), host, &OLD, ""));
    assert_eq!(hosts.owner(&late, 2), "old");
    assert_eq!(hosts.ids("late"), unsalted_ids("m3"));
}

#[test]
fn a_member_of_an_old_cluster_that_has_lost_its_disk_still_exits() {
    let hosts = Hosts::new("identity-lost");
    let _old = hosts.start_old_cluster();
    assert_eq!(hosts.owner(&hosts.start("first", 2, &OLD, ""), 2), "old");
    hosts.start("second", 2, &OLD, "").wait_for_log("by another data directory");
}

#[test]
fn a_server_joins_a_member_whose_listed_address_is_outdated() {
    let hosts = Hosts::new("identity-moved");
    hosts.put(&hosts.start("moved", 0, &[0], ""), 0, "moved");
    let moved = hosts.start("moved", 1, &[1], "");
    assert_eq!(hosts.owner(&moved, 1), "moved");
    let added = hosts.start("added", 2, &[1, 2], "--initial-cluster-state existing");
    assert_eq!(hosts.owner(&added, 2), "moved");
}

#[test]
fn a_started_copy_exits_and_a_moved_server_is_accepted() {
    let hosts = Hosts::new("identity-copy");
    let start = |host| hosts.start(&format!("old{host}"), host, &[0, 1], "");
    let first = start(0);
    let second = start(1);
    hosts.put(&second, 1, "before");
    drop(second);
    let mut copying = std::process::Command::new("cp");
    assert!(
        copying.args(["-R", "old1", "copy"]).current_dir(&hosts.folder).status().unwrap().success()
    );
    let second = start(1);
    hosts.put(&second, 1, "original");
    let log_size = first.log().len();
    let copy = hosts.start("copy", 2, &[0, 2], "");
    copy.wait_for_log("this data directory is a copy");
    assert!(!copy.log().contains("connected to peer"), "{}", copy.log());
    assert!(!first.log()[log_size..].contains(&hosts.peer(2)), "{}", first.log());
    assert_eq!(hosts.owner(&second, 1), "original");
    drop((second, copy));
    let moved = hosts.start("old1", 3, &[0, 3], "");
    assert_eq!(hosts.owner(&moved, 3), "original");
    first.wait_for_log("peer runs at an unregistered address");
}

#[test]
fn every_kind_of_member_list_and_restore_yields_ids_that_depend_on_addresses() {
    let hosts = Hosts::new("identity-kinds");
    let path = |name: &str| hosts.folder.join(name).to_str().unwrap().to_owned();
    let source = hosts.start("source", 0, &[0], "");
    hosts.put(&source, 0, "source");
    kvraft(&["backup", &path("backup.db"), "--endpoints", &hosts.client(0)]).unwrap();
    for (own, names) in [("--member", ["1", "2"]), ("--name", ["a", "b"])] {
        let found = |command: &[&str], at: usize, second_host: u16| {
            let first = hosts.peer(1);
            let second = hosts.peer(second_host);
            let list = format!("{}={first},{}={second}", names[0], names[1]);
            let data = path(&format!("{}{own}-{at}-{second_host}", command[0]));
            let token = ["--initial-cluster-token", "t"];
            let flags = [own, names[at], "--initial-cluster", &list, "--data-dir", &data];
            let token = if own == "--name" { &token[..] } else { &[] };
            (kvraft(&[command, &flags, token].concat()).unwrap(), data)
        };
        let server = |at, host| {
            let (config, _) = found(&["server", "--print-config"], at, host);
            kvraft_server::ConfigFile::parse(&config).unwrap().cluster.unwrap()
        };
        let restore = |at, host| {
            let command = ["restore", &path("backup.db"), "--start-revision=500"];
            ids(found(&command, at, host).1.as_ref()).0
        };
        for cluster_id in [&server as &dyn Fn(usize, u16) -> u64, &restore] {
            let first = cluster_id(0, 2);
            assert_eq!(first, cluster_id(1, 2), "{own}");
            assert_ne!(first, cluster_id(0, 3), "{own}");
        }
    }
}
