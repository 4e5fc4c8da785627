//! Tests that servers with `--auto-rejoin` recover from data loss without an operator's help.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use crate::{
    launch::{Launch, Process, folder, free_ports, kvraft},
    manifests::certify,
};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three servers, each of which always starts with the same command.
struct Cluster {
    folder: PathBuf,
    launches: Vec<Launch>,
    running: [Option<Process>; 3],
    client: Client,
}

#[derive(Clone)]
struct Client {
    endpoints: Vec<String>,
    flags: String,
}

impl Client {
    fn run_at(&self, endpoints: &str, command: &str) -> Result<String, String> {
        let line = format!("{command} --endpoints {endpoints} --command-timeout 2s {}", self.flags);
        kvraft(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn run(&self, command: &str) -> Result<String, String> {
        self.run_at(&self.endpoints.join(","), command)
    }
}

impl Cluster {
    fn new(test: &str, has_tls: bool) -> Self {
        let (folder, first) = (folder(test), free_ports(6).unwrap());
        let scheme = if has_tls { "https" } else { "http" };
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let servers = || NAMES.into_iter().zip((first..).step_by(2));
        let members = servers().map(|(name, port)| format!("{name}={}", url(port + 1)));
        let members = members.collect::<Vec<_>>().join(",");
        let (mut tls, mut flags) = ("", String::new());
        if has_tls {
            certify(&folder, &["server"]);
            tls = "--cert-file server.crt --key-file server.key --peer-cert-file server.crt \
                   --peer-key-file server.key --peer-trusted-ca-file ca.crt --bcrypt-cost 4";
            flags = format!("--cacert {}", folder.join("ca.crt").display());
        }
        let launch = |(name, port): (&str, u16)| {
            let line = format!(
                "etcd --auto-rejoin --name {name} --data-dir {name} --listen-client-urls {} \
                 --listen-peer-urls {} --initial-cluster {members} --heartbeat-interval 50 \
                 --election-timeout 500 {tls}",
                url(port),
                url(port + 1)
            );
            Launch::new(&line, &[])
        };
        let client = Client { endpoints: servers().map(|(_, port)| url(port)).collect(), flags };
        let launches = servers().map(launch).collect();
        Self { folder, launches, running: [None, None, None], client }
    }

    fn start(test: &str, has_tls: bool) -> Self {
        let mut cluster = Self::new(test, has_tls);
        (0..3).for_each(|at| cluster.restart(at, |_| {}));
        cluster.process(0).wait_for(|| cluster.client.run("put first 1"));
        // Wait until each server has joined the cluster and serves reads.
        (0..3).for_each(|at| assert_eq!(cluster.get(at, "first"), "1\n"));
        cluster
    }

    /// Kills a server, lets `change` modify its data directory, and starts it again.
    fn restart(&mut self, at: usize, change: impl FnOnce(PathBuf)) {
        self.running[at] = None;
        change(self.folder.join(NAMES[at]));
        self.running[at] = Some(self.launches[at].start(&self.folder, NAMES[at]));
    }

    /// Kills a server, and starts it as `kvraft server` with its name, its addresses and `flags`.
    fn serve(&mut self, at: usize, flags: &str) {
        self.running[at] = None;
        let (name, launch) = (NAMES[at], &self.launches[at]);
        let line = format!(
            "server --name {name} --data-dir {name} --listen-client {} --listen-peer {} \
             --heartbeat-interval 50ms --election-timeout 500ms {flags}",
            flag(launch, "--listen-client-urls"),
            flag(launch, "--listen-peer-urls")
        );
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvraft"));
        command.current_dir(&self.folder).args(line.split_whitespace()).stdin(Stdio::null());
        self.running[at] = Some(Process::spawn(command, &self.folder, name));
    }

    /// The flags with which `kvraft server` runs as an initial member with `auto-rejoin`.
    fn rejoin_flags(&self, token: &str) -> String {
        let peers = self.launches.iter().map(|it| flag(it, "--listen-peer-urls"));
        let members: Vec<_> =
            NAMES.iter().zip(peers).map(|(name, it)| format!("{name}={it}")).collect();
        let members = members.join(",");
        format!("--auto-rejoin --initial-cluster-token {token} --initial-cluster {members}")
    }

    fn process(&self, at: usize) -> &Process {
        self.running[at].as_ref().unwrap()
    }

    fn get(&self, at: usize, arguments: &str) -> String {
        let command = format!("get {arguments} --print-value-only");
        self.process(at).wait_for(|| self.client.run_at(&self.client.endpoints[at], &command))
    }

    /// Waits until the server is one of three voters, with an id other than `old`. Returns that id.
    fn await_voter(&self, at: usize, old: &str) -> String {
        self.process(at).wait_for(|| {
            let list = self.client.run_at(&self.client.endpoints[at], "member list -w simple")?;
            let voters = list.lines().filter(|line| line.ends_with(", false"));
            let own = voters.clone().find(|line| line.contains(&format!(", {}, ", NAMES[at])));
            let id = own.and_then(|line| line.split(',').next()).filter(|id| *id != old);
            let is_complete = voters.count() == 3 && list.lines().count() == 3;
            id.filter(|_| is_complete).map(ToOwned::to_owned).ok_or_else(|| list.clone())
        })
    }

    fn await_log(&self, at: usize, text: &str) {
        let process = self.process(at);
        process
            .wait_for(|| process.log().contains(text).then_some(()).ok_or_else(|| text.to_owned()));
    }
}

/// The address in a flag, without its scheme.
fn flag(launch: &Launch, name: &str) -> String {
    let url = launch.command.iter().skip_while(|word| *word != name).nth(1).unwrap();
    url.trim_start_matches("http://").to_owned()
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
    cluster.client.run("user add root:secret").unwrap();
    cluster.client.run("auth enable").unwrap();
    cluster.client.flags += " --user root:secret";
    let (client, is_done) = (cluster.client.clone(), AtomicBool::new(false));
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
            cluster.process(at).wait_for(|| {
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
    let (volume, mut id) = (cluster.folder.join("volume"), cluster.await_voter(0, ""));
    let unmount = |data_dir| fs::rename(data_dir, &volume).unwrap();
    let remount = |data_dir: PathBuf| {
        wipe(data_dir.clone());
        fs::rename(&volume, data_dir).unwrap();
    };
    let damage_identity = |data_dir: PathBuf| fs::write(data_dir.join("identity"), "x").unwrap();
    let lose_journal = |data_dir: PathBuf| wipe(data_dir.join("journal"));
    let changes: [&dyn Fn(PathBuf); 4] = [&unmount, &remount, &damage_identity, &lose_journal];
    for (step, change) in changes.into_iter().enumerate() {
        cluster.restart(0, change);
        // Wait for the rejoin to start before reading the member list: on an outdated volume, the
        // server reports its old member id until it has rejoined.
        cluster.await_log(0, "rejoining the cluster as a new member");
        id = cluster.await_voter(0, &id);
        assert_eq!(cluster.get(0, "first"), "1\n");
        assert_eq!(cluster.folder.join("a/replaced/table").exists(), step > 0, "step {step}");
    }

    cluster.launches[0].command.push("--initial-cluster-state=existing".to_owned());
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
    let (data_dir, foreign) = (cluster.folder.join("a"), cluster.folder.join("foreign"));
    cluster.running = [None, None, None];
    fs::rename(&data_dir, &foreign).unwrap();
    cluster.restart(0, |_| {});
    (1..3).for_each(|at| cluster.restart(at, wipe));
    cluster.process(0).wait_for(|| cluster.client.run("put first 2"));
    (0..3).for_each(|at| assert_eq!(cluster.get(at, "first"), "2\n"));
    let id = cluster.await_voter(0, "");
    cluster.running[0] = None;
    wipe(data_dir.clone());
    fs::rename(&foreign, &data_dir).unwrap();

    let lose_journal = |data_dir: PathBuf| wipe(data_dir.join("journal"));
    let damage_identity = |data_dir: PathBuf| fs::write(data_dir.join("identity"), "x").unwrap();
    let lose_identity = |data_dir: PathBuf| fs::remove_file(data_dir.join("identity")).unwrap();
    let changes: [&dyn Fn(PathBuf); 3] = [&lose_journal, &damage_identity, &lose_identity];
    let peers = fs::read(data_dir.join("peers")).unwrap();
    for change in changes {
        cluster.restart(0, change);
        cluster.await_log(0, "auto-rejoin does not replace it");
        assert_eq!(fs::read(data_dir.join("peers")).unwrap(), peers);
        assert!(data_dir.join("table").exists() && !data_dir.join("replaced").exists());
    }
    let list = || cluster.client.run_at(&cluster.client.endpoints[1], "member list -w simple");
    assert!(cluster.process(1).wait_for(list).contains(&id));
}

/// The reserve exceeds any disk, so the disk always counts as nearly full.
#[test]
fn old_data_is_deleted_when_the_disk_is_nearly_full() {
    let mut cluster = Cluster::start("rejoin-full", false);
    cluster.running[0] = None;
    fs::write(cluster.folder.join("a/identity"), "x").unwrap();
    let flags = cluster.rejoin_flags("etcd-cluster");
    cluster.serve(0, &format!("{flags} --set limits.disk-reserve=1000000GiB"));
    cluster.await_log(0, "deleted the old data");
    assert!(!cluster.folder.join("a/replaced").exists());
}

#[test]
fn empty_server_rejoins_only_if_its_next_start_accepts_the_token() {
    let mut cluster = Cluster::start("rejoin-token", false);
    let mut id = cluster.await_voter(0, "");
    cluster.running[0] = None;
    wipe(cluster.folder.join("a"));
    let wrong = cluster.rejoin_flags("wrong");
    cluster.serve(0, &wrong);
    let log = cluster.process(0).wait_for(|| {
        let log = cluster.process(0).log();
        let has_decided = log.contains("token mismatch") || log.contains("as a new member");
        if has_decided && log.ends_with('\n') { Ok(log) } else { Err(log) }
    });
    assert!(log.contains("cluster token mismatch"), "{log}");
    let list = || cluster.client.run_at(&cluster.client.endpoints[1], "member list -w simple");
    assert!(cluster.process(1).wait_for(list).contains(&id));

    // The suggested flag overrides the token, also at the next start.
    let suggested = &log[log.find("--cluster-id").unwrap()..];
    let flags = format!("{wrong} {}", suggested.lines().next().unwrap());
    cluster.serve(0, &flags);
    id = cluster.await_voter(0, &id);
    cluster.serve(0, &flags);
    assert_eq!(cluster.await_voter(0, ""), id);

    // With etcd's flags, a start with data ignores the token. A restored cluster relies on that.
    cluster.launches[0].command.push("--initial-cluster-token=wrong".to_owned());
    cluster.restart(0, wipe);
    id = cluster.await_voter(0, &id);
    cluster.restart(0, |_| {});
    assert_eq!(cluster.await_voter(0, ""), id);
}

#[test]
fn sole_initial_member_rejoins_and_never_founds_a_cluster() {
    let mut cluster = Cluster::new("rejoin-sole", false);
    cluster.serve(0, "--auto-rejoin");
    cluster.await_log(0, "auto-rejoin needs the address of another server");
    let peer = flag(&cluster.launches[1], "--listen-peer-urls");
    let flags = format!("--auto-rejoin --join-peers {peer}");
    cluster.serve(0, &flags);
    cluster.await_log(0, "start it once without auto-rejoin");

    cluster.serve(0, "");
    cluster.process(0).wait_for(|| cluster.client.run("put first 1"));
    let join = format!("--join {}", flag(&cluster.launches[0], "--listen-client-urls"));
    (1..3).for_each(|at| cluster.serve(at, &join));
    let mut id = String::new();
    for at in [2, 1, 0] {
        id = cluster.await_voter(at, "");
    }
    cluster.running[0] = None;
    wipe(cluster.folder.join("a"));
    cluster.serve(0, &flags);
    let new = cluster.await_voter(0, &id);
    cluster.serve(0, &flags);
    assert_eq!((cluster.await_voter(0, ""), cluster.get(0, "first")), (new, "1\n".to_owned()));
}

#[test]
fn empty_majority_founds_no_cluster_and_waits_for_its_volumes() {
    let mut cluster = Cluster::start("rejoin-majority", false);
    let old = cluster.await_voter(1, "");
    cluster.running = [None, None, None];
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
        assert!(!cluster.process(at).log().contains("joined the cluster"));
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
fn leadership_moves_to_the_server_with_the_highest_priority() {
    let mut cluster = Cluster::start("priority", false);
    for (at, priority) in [(1, 2), (2, 3)] {
        cluster.launches[at].command.push(format!("--leader-priority={priority}"));
        cluster.restart(at, |_| {});
        cluster.await_log(at, "became leader");
    }
}
