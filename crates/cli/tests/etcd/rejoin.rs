//! Tests that servers with `--auto-rejoin` recover from data loss without an operator's help.

use std::{
    fs,
    path::PathBuf,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use kvraft_launcher::{Member, Program, members};

use crate::{
    evidence,
    launch::{folder, free_ports, kvraft},
    manifests::certify,
};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three servers, each of which always starts with the same command.
struct Cluster {
    folder: PathBuf,
    members: Vec<Member>,
    /// The flags of each server for a start under the name `etcd`.
    etcd_flags: [String; 3],
    client: Client,
}

#[derive(Clone)]
struct Client {
    endpoints: Vec<String>,
    flags: String,
}

impl Client {
    /// Makes one short attempt, for a caller that retries.
    fn run_at(&self, endpoints: &str, command: &str) -> Result<String, String> {
        self.run_within("2s", endpoints, command)
    }

    /// Runs a command that must succeed, however busy the machine is.
    fn run_once(&self, command: &str) -> String {
        self.run_within("2m", &self.endpoints.join(","), command).unwrap()
    }

    fn run_within(&self, timeout: &str, endpoints: &str, command: &str) -> Result<String, String> {
        let flags = &self.flags;
        let line = format!("{command} --endpoints {endpoints} --command-timeout {timeout} {flags}");
        kvraft(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn run(&self, command: &str) -> Result<String, String> {
        self.run_at(&self.endpoints.join(","), command)
    }
}

impl Cluster {
    fn new(test: &str, has_tls: bool) -> Self {
        let folder = folder(test);
        let etcd = Program::Etcd(folder.join("etcd"));
        let mut members = members(&etcd, &folder, NAMES, free_ports(6).unwrap()).unwrap();
        let mut flags = String::new();
        if has_tls {
            certify(&folder, &["server"]);
            let files = [
                ("cert", "server.crt"),
                ("key", "server.key"),
                ("peer-cert", "server.crt"),
                ("peer-key", "server.key"),
                ("peer-trusted-ca", "ca.crt"),
            ];
            let files = files.map(|(of, it)| format!("--{of}-file={}", folder.join(it).display()));
            for member in &mut members {
                member.has_client_tls = true;
                member.has_peer_tls = true;
                member.flags = [&files[..], &["--bcrypt-cost=4".to_owned()]].concat();
            }
            flags = format!("--cacert {}", folder.join("ca.crt").display());
        }
        let scheme = if has_tls { "https" } else { "http" };
        let endpoints = members.iter().map(|it| format!("{scheme}://{}", it.client)).collect();
        let etcd_flags = NAMES.map(|_| {
            let list = etcd.initial_cluster(&members);
            let timing = "--heartbeat-interval 50 --election-timeout 500";
            format!("--auto-rejoin --initial-cluster {list} {timing}")
        });
        Self { folder, members, etcd_flags, client: Client { endpoints, flags } }
    }

    fn start(test: &str, has_tls: bool) -> Self {
        let mut cluster = Self::new(test, has_tls);
        (0..3).for_each(|at| cluster.restart(at, |_| {}));
        cluster.wait_for(0, || cluster.client.run("put first 1"));
        // Wait until each server has joined the cluster and serves reads.
        (0..3).for_each(|at| assert_eq!(cluster.get(at, "first"), "1\n"));
        cluster
    }

    /// Kills a server, lets `change` modify its data directory, and starts it again.
    fn restart(&mut self, at: usize, change: impl FnOnce(PathBuf)) {
        let member = &mut self.members[at];
        member.kill();
        change(member.data.clone());
        member.program = Program::Etcd(self.folder.join("etcd"));
        member.start(&self.etcd_flags[at].split_whitespace().collect::<Vec<_>>()).unwrap();
    }

    /// Kills a server, and starts it as `kvraft server` with its name, its addresses and `flags`.
    fn serve(&mut self, at: usize, flags: &str) {
        let flags = format!("--heartbeat-interval 50ms --election-timeout 500ms {flags}");
        self.members[at].program = kvraft_server();
        self.members[at].start(&flags.split_whitespace().collect::<Vec<_>>()).unwrap();
    }

    /// The flags with which `kvraft server` runs as an initial member with `auto-rejoin`.
    fn rejoin_flags(&self, token: &str) -> String {
        let members = kvraft_server().initial_cluster(&self.members);
        format!("--auto-rejoin --initial-cluster-token {token} --initial-cluster {members}")
    }

    fn wait_for<T>(&self, at: usize, attempt: impl FnMut() -> Result<T, String>) -> T {
        evidence::wait_for(&self.members[at].log, attempt)
    }

    fn get(&self, at: usize, arguments: &str) -> String {
        let command = format!("get {arguments} --print-value-only");
        self.wait_for(at, || self.client.run_at(&self.client.endpoints[at], &command))
    }

    /// Waits until the server is one of three voters, with an id other than `old`. Returns that id.
    fn await_voter(&self, at: usize, old: &str) -> String {
        self.wait_for(at, || {
            let list = self.client.run_at(&self.client.endpoints[at], "member list -w simple")?;
            let voters = list.lines().filter(|line| line.ends_with(", false"));
            let own = voters.clone().find(|line| line.contains(&format!(", {}, ", NAMES[at])));
            let id = own.and_then(|line| line.split(',').next()).filter(|id| *id != old);
            let is_complete = voters.count() == 3 && list.lines().count() == 3;
            match id {
                Some(id) if is_complete => Ok(id.to_owned()),
                _ => Err(list),
            }
        })
    }

    fn await_log(&self, at: usize, text: &str) {
        let is_logged = || self.members[at].log.read().contains(text);
        self.wait_for(at, || is_logged().then_some(()).ok_or_else(|| text.to_owned()));
    }
}

fn kvraft_server() -> Program {
    Program::Kvraft(env!("CARGO_BIN_EXE_kvraft").into())
}

fn wipe(data_dir: PathBuf) {
    fs::remove_dir_all(data_dir).unwrap();
}

/// Sets a flag when dropped. The flag stops the writer thread, so that a test that panics does not
/// wait for that thread forever.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn each_server_is_wiped_in_turn_under_load_with_tls_and_authentication() {
    let mut cluster = Cluster::start("rejoin-load", true);
    cluster.client.run_once("user add root:secret");
    cluster.client.run_once("auth enable");
    cluster.client.flags += " --user root:secret";
    let client = cluster.client.clone();
    let is_done = AtomicBool::new(false);
    let acknowledged = Mutex::new(Vec::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0_u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                if client.run(&format!("put key-{number} {number}")).is_ok() {
                    acknowledged.lock().unwrap().push(number.to_string());
                }
                // Limits the CPU time that the writer takes from other tests.
                thread::sleep(Duration::from_millis(20));
            }
        });
        let _stop = SetOnDrop(&is_done);
        for at in 0..3 {
            let old = cluster.await_voter(at, "");
            let count = acknowledged.lock().unwrap().len();
            cluster.wait_for(at, || {
                let has_written = acknowledged.lock().unwrap().len() >= count + 5;
                has_written.then_some(()).ok_or_else(|| "no write succeeds".to_owned())
            });
            cluster.restart(at, wipe);
            cluster.await_voter(at, &old);
        }
    });
    // A server that has rejoined as a new member restarts with its original command line, and keeps
    // its new id.
    let id = cluster.await_voter(0, "");
    cluster.restart(0, |_| {});
    assert_eq!(cluster.await_voter(0, ""), id);
    let acknowledged = acknowledged.into_inner().unwrap();
    for at in 0..3 {
        let values = cluster.get(at, "key- --prefix");
        let lost = acknowledged.iter().find(|it| !values.lines().any(|value| value == *it));
        assert_eq!(lost, None, "a write is missing on server {at}");
    }
}

#[test]
fn damaged_directory_and_returning_volume_are_set_aside() {
    let mut cluster = Cluster::start("rejoin-volume", false);
    let volume = cluster.folder.join("volume");
    let mut id = cluster.await_voter(0, "");
    let unmount = |data_dir| fs::rename(data_dir, &volume).unwrap();
    let remount = |data_dir: PathBuf| {
        wipe(data_dir.clone());
        fs::rename(&volume, data_dir).unwrap();
    };
    let damage_identity =
        |data_dir: PathBuf| fs::write(data_dir.join("member/identity"), "x").unwrap();
    let lose_journal = |data_dir: PathBuf| wipe(data_dir.join("member/journal"));
    let changes: [&dyn Fn(PathBuf); 4] = [&unmount, &remount, &damage_identity, &lose_journal];
    for (step, change) in changes.into_iter().enumerate() {
        cluster.restart(0, change);
        // Wait for the rejoin to start before reading the member list: on an outdated volume, the
        // server reports its old member id until it has rejoined.
        cluster.await_log(0, "rejoining the cluster as a new member");
        id = cluster.await_voter(0, &id);
        assert_eq!(cluster.get(0, "first"), "1\n");
        assert_eq!(
            cluster.folder.join("a/member/replaced/table").exists(),
            step > 0,
            "step {step}"
        );
    }

    cluster.etcd_flags[0] += " --initial-cluster-state=existing";
    cluster.restart(0, wipe);
    id = cluster.await_voter(0, &id);

    // A server that an operator removes does not add itself again.
    cluster.client.run_at(&cluster.client.endpoints[1], &format!("member remove {id}")).unwrap();
    cluster.await_log(0, "no member has its address; exiting");
}

/// Both clusters have the same ids and addresses, like two deployments of one manifest.
#[test]
fn damaged_volume_of_another_cluster_is_refused() {
    let mut cluster = Cluster::start("rejoin-foreign", false);
    let data_dir = cluster.folder.join("a");
    let foreign = cluster.folder.join("foreign");
    cluster.members.iter_mut().for_each(Member::kill);
    fs::rename(&data_dir, &foreign).unwrap();
    cluster.restart(0, |_| {});
    (1..3).for_each(|at| cluster.restart(at, wipe));
    cluster.wait_for(0, || cluster.client.run("put first 2"));
    (0..3).for_each(|at| assert_eq!(cluster.get(at, "first"), "2\n"));
    let id = cluster.await_voter(0, "");
    cluster.members[0].wipe().unwrap();
    fs::rename(&foreign, &data_dir).unwrap();

    let lose_journal = |data_dir: PathBuf| wipe(data_dir.join("member/journal"));
    let damage_identity =
        |data_dir: PathBuf| fs::write(data_dir.join("member/identity"), "x").unwrap();
    let lose_identity =
        |data_dir: PathBuf| fs::remove_file(data_dir.join("member/identity")).unwrap();
    let changes: [&dyn Fn(PathBuf); 3] = [&lose_journal, &damage_identity, &lose_identity];
    let peers = fs::read(data_dir.join("member/peers")).unwrap();
    for change in changes {
        cluster.restart(0, change);
        cluster.await_log(0, "auto-rejoin does not replace it");
        assert_eq!(fs::read(data_dir.join("member/peers")).unwrap(), peers);
        assert!(
            data_dir.join("member/table").exists() && !data_dir.join("member/replaced").exists()
        );
    }
    let list = || cluster.client.run_at(&cluster.client.endpoints[1], "member list -w simple");
    assert!(cluster.wait_for(1, list).contains(&id));
}

/// The other initial members wait for this one, so no leader exists that could replace it.
#[test]
fn volume_that_is_damaged_before_the_first_election_does_not_block_it() {
    let damage_identity =
        |data_dir: PathBuf| fs::write(data_dir.join("member/identity"), "x").unwrap();
    let lose_journal = |data_dir: PathBuf| wipe(data_dir.join("member/journal"));
    for change in [&damage_identity as &dyn Fn(PathBuf), &lose_journal] {
        let mut cluster = Cluster::new("rejoin-unfounded", false);
        (0..2).for_each(|at| cluster.restart(at, |_| {}));
        let has_met = |at: usize| cluster.members[at].data.join("member/peers").exists();
        cluster.wait_for(0, || (has_met(0) && has_met(1)).then_some(()).ok_or_else(String::new));
        cluster.restart(0, change);
        let second = &cluster.members[1].peer;
        let third = &cluster.members[2].peer;
        cluster.await_log(0, &format!("{second} responded, but not {third}"));

        cluster.restart(2, |_| {});
        cluster.await_log(0, "the cluster was never founded");
        cluster.wait_for(0, || cluster.client.run("put first 1"));
        let id = cluster.await_voter(0, "");
        cluster.restart(0, |_| {});
        assert_eq!((cluster.await_voter(0, ""), cluster.get(0, "first")), (id, "1\n".to_owned()));
    }
}

/// The reserve exceeds any disk, so the disk always counts as nearly full.
#[test]
fn old_data_is_deleted_when_the_disk_is_nearly_full() {
    let mut cluster = Cluster::start("rejoin-full", false);
    cluster.members[0].kill();
    fs::write(cluster.folder.join("a/member/identity"), "x").unwrap();
    let flags = cluster.rejoin_flags("etcd-cluster");
    cluster.serve(0, &format!("{flags} --set limits.disk-reserve=1000000GiB"));
    cluster.await_log(0, "deleted the old data");
    assert!(!cluster.folder.join("a/member/replaced").exists());
}

/// As above, for a server without `auto-rejoin`. It starts while the others have no quorum.
#[test]
fn readded_member_deletes_its_old_data_only_once_there_is_a_leader() {
    let mut cluster = Cluster::start("rejoin-readded", false);
    let id = cluster.await_voter(0, "");
    cluster.members[0].kill();
    let client = cluster.client.clone();
    let endpoint = cluster.client.endpoints[2].clone();
    let add = format!("member add a --peer {}", cluster.members[0].peer);
    for command in ["put second 2", &format!("member remove {id}"), &add, "put third 3"] {
        cluster.wait_for(2, || client.run_at(&endpoint, command));
    }
    cluster.members[1].kill();
    cluster.wait_for(2, || match crate::launch::get(&cluster.members[2].client, "/metrics")? {
        metrics if metrics.contains("etcd_server_has_leader 0") => Ok(()),
        _ => Err("there is a leader".to_owned()),
    });

    cluster.serve(0, "--set rejoin-if-added=true --set limits.disk-reserve=1000000GiB");
    cluster.await_log(0, "serving");
    let replaced = cluster.folder.join("a/member/replaced");
    assert!(replaced.join("journal").is_dir());
    cluster.restart(1, |_| {});
    cluster.await_log(0, "deleted the old data");
    assert!(!replaced.exists());
}

#[test]
fn empty_server_rejoins_only_if_its_next_start_accepts_the_token() {
    let mut cluster = Cluster::start("rejoin-token", false);
    let mut id = cluster.await_voter(0, "");
    cluster.members[0].wipe().unwrap();
    let wrong = cluster.rejoin_flags("wrong");
    // A server that starts before its peers finds the mismatch only while it runs.
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.serve(0, &wrong);
    cluster.await_log(0, "serving");
    (1..3).for_each(|at| cluster.restart(at, |_| {}));
    cluster.await_log(0, "cannot rejoin with this data directory");
    cluster.members[0].wipe().unwrap();
    cluster.serve(0, &wrong);
    let log = cluster.wait_for(0, || {
        let log = cluster.members[0].log.read();
        let has_decided = log.contains("token mismatch") || log.contains("as a new member");
        if has_decided && log.ends_with('\n') { Ok(log) } else { Err(log) }
    });
    assert!(log.contains("cluster token mismatch"), "{log}");
    let list = || cluster.client.run_at(&cluster.client.endpoints[1], "member list -w simple");
    assert!(cluster.wait_for(1, list).contains(&id));

    // The suggested flag overrides the token, also at the next start.
    let suggested = &log[log.find("--cluster-id").unwrap()..];
    let flags = format!("{wrong} {}", suggested.split(" (").next().unwrap());
    cluster.serve(0, &flags);
    id = cluster.await_voter(0, &id);
    cluster.serve(0, &flags);
    assert_eq!(cluster.await_voter(0, ""), id);

    cluster.etcd_flags[0] += " --initial-cluster-token=wrong";
    cluster.restart(0, wipe);
    cluster.await_log(0, "cluster token mismatch");

    // With etcd's flags, a start with data accepts any token, which then is the cluster's. A
    // restored cluster relies on that.
    cluster.etcd_flags[1] += " --initial-cluster-token=wrong";
    cluster.restart(1, |_| {});
    cluster.get(1, "first");
    cluster.restart(0, |_| {});
    id = cluster.await_voter(0, &id);
    cluster.restart(0, |_| {});
    assert_eq!(cluster.await_voter(0, ""), id);
}

#[test]
fn sole_initial_member_rejoins_and_never_founds_a_cluster() {
    let mut cluster = Cluster::new("rejoin-sole", false);
    cluster.serve(0, "--auto-rejoin");
    cluster.await_log(0, "auto-rejoin needs the address of another server");
    let flags = format!("--auto-rejoin --join-peers {}", cluster.members[1].peer);
    cluster.serve(0, &flags);
    cluster.await_log(0, "start it once without auto-rejoin");

    cluster.serve(0, "");
    cluster.wait_for(0, || cluster.client.run("put first 1"));
    let join = format!("--join {}", cluster.members[0].client);
    (1..3).for_each(|at| cluster.serve(at, &join));
    let mut id = String::new();
    for at in [2, 1, 0] {
        id = cluster.await_voter(at, "");
    }
    cluster.members[0].wipe().unwrap();
    cluster.serve(0, &flags);
    let new = cluster.await_voter(0, &id);
    cluster.serve(0, &flags);
    assert_eq!((cluster.await_voter(0, ""), cluster.get(0, "first")), (new, "1\n".to_owned()));
}

#[test]
fn empty_majority_founds_no_cluster_and_waits_for_its_volumes() {
    let mut cluster = Cluster::start("rejoin-majority", false);
    let old = cluster.await_voter(1, "");
    cluster.members.iter_mut().for_each(Member::kill);
    let volume = cluster.folder.join("volume");
    cluster.restart(0, |data_dir| fs::rename(data_dir, &volume).unwrap());
    cluster.restart(1, wipe);
    // Without `--auto-rejoin`, the two empty servers would form a new cluster before these puts
    // time out. The puts must fail, which shows that no cluster was formed.
    cluster.await_log(1, "connected to peer");
    for _ in 0..2 {
        cluster.client.run("put second 2").unwrap_err();
    }

    cluster.restart(2, |_| {});
    for at in [0, 1] {
        cluster.await_log(at, "Rejoining needs a quorum");
        assert!(!cluster.members[at].log.read().contains("joined the cluster"));
    }
    // Simulate mounting the original volume while server `a` is waiting to rejoin.
    wipe(cluster.folder.join("a"));
    fs::rename(&volume, cluster.folder.join("a")).unwrap();
    cluster.await_log(0, "start this server again");
    cluster.restart(0, |_| {});
    cluster.await_voter(1, &old);
    assert_eq!(cluster.get(1, "first"), "1\n");
}

#[test]
fn forced_server_ends_the_abandoned_members_and_forces_only_once() {
    let mut cluster = Cluster::start("force", false);
    cluster.etcd_flags[0] += " --force-new-cluster";
    cluster.restart(0, |_| {});
    cluster.await_log(0, "the cluster still has a quorum");
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.restart(0, |_| {});
    assert_eq!(cluster.get(0, "first"), "1\n");
    for at in [1, 2] {
        cluster.restart(at, |_| {});
        cluster.await_log(at, "has forced a new cluster without this server");
    }
    cluster.restart(0, |_| {});
    cluster.await_log(0, "force-new-cluster is ignored");
    assert_eq!(cluster.get(0, "first"), "1\n");
}

#[test]
fn leadership_moves_to_the_server_with_the_highest_priority() {
    let mut cluster = Cluster::start("priority", false);
    for (at, priority) in [(1, 2), (2, 3)] {
        cluster.etcd_flags[at] += &format!(" --leader-priority={priority}");
        cluster.restart(at, |_| {});
        cluster.await_log(at, "became leader");
    }
}
