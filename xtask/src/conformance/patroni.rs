//! Tests Patroni, a PostgreSQL failover manager whose primary is the holder of a lease in the
//! store.
//!
//! The primary is killed together with the store's leader. Replication is synchronous, so every
//! acknowledged row must survive.

pub(super) mod swap;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvraft_launcher::Log;
use kvraft_ports::free_ports;
use serde_json::{Value, json};

use super::clients::{BOTH, install_python, on_each};
use crate::cluster::{Cluster, USER};
use crate::processes::Guard;
use crate::run::{Step, output, signal, wait_for};

const NODE_COUNT: u16 = 3;

/// The primary's lease TTL in seconds, which is Patroni's minimum.
const LEASE_SECONDS: u16 = 20;

/// Timeout for nodes to start, elect or replicate. It allows for copying a database on a slow
/// machine.
const WAIT_TIME_MAX: Duration = Duration::from_secs(180);

/// Debian's installation directory for PostgreSQL versions.
const POSTGRES: &str = "/usr/lib/postgresql";

/// Patroni's `ttl` and `retry_timeout`. It requires `lease_seconds > 2 * retry_seconds`.
#[derive(Clone, Copy)]
struct Timeouts {
    lease_seconds: u16,
    retry_seconds: u16,
}

/// A PostgreSQL node and its Patroni process.
struct Node {
    name: String,
    folder: PathBuf,
    /// The uid and gid to run as, if not ours: PostgreSQL refuses to run as root.
    owner: Option<(u32, u32)>,
    program: PathBuf,
    running: Option<Guard>,
}

/// Acknowledged writes, each with its time.
#[derive(Default)]
struct Writes {
    stop: AtomicBool,
    done: Mutex<Vec<(u32, Instant)>>,
}

pub(crate) fn step<'a>(root: &'a Path, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("Patroni: the primary and the store's leader are killed", || {
        let patroni = install(root)?;
        on_each(servers, BOTH, |cluster| conform(cluster, &patroni))
    })
}

fn install(root: &Path) -> Result<PathBuf> {
    // Use Debian's Python, because Patroni may run as the `postgres` user, which may not have
    // access to this user's Python.
    Ok(install_python(root, "patroni", "/usr/bin/python3")?.join("patroni"))
}

/// Elects a primary, kills it and the store's leader, and checks failover while a client writes.
fn conform(cluster: &mut Cluster, patroni: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let port = free_ports(2 * NODE_COUNT)?;
    let timeouts = Timeouts { lease_seconds: LEASE_SECONDS, retry_seconds: 5 };
    let mut nodes = start(cluster, patroni, folder.path(), port, timeouts)?;
    let sql = |text: &str| sql(port, text);
    wait_for("a primary with followers", WAIT_TIME_MAX, || check_replication(&sql))
        .map_err(|error| error.context(logs(&nodes)))?;
    sql("create table written (number int primary key)")?;
    let writes = Writes::default();
    std::thread::scope(|scope| {
        scope.spawn(|| writes.run(&sql));
        let failed_over = fail_over(cluster, &mut nodes, &writes);
        writes.stop.store(true, Ordering::Relaxed);
        failed_over
    })
    .map_err(|error| error.context(logs(&nodes)))?;
    wait_for("the old primary as a follower", WAIT_TIME_MAX, || check_replication(&sql))
        .map_err(|error| error.context(logs(&nodes)))?;
    let found = sql("select number from written")?;
    let found: BTreeSet<u32> = found.lines().filter_map(|line| line.parse().ok()).collect();
    let done = writes.done.into_inner().expect("the writer does not panic");
    let lost: Vec<_> = done.iter().filter(|(number, _)| !found.contains(number)).collect();
    ensure!(lost.is_empty(), "acknowledged rows are lost: {lost:?}");
    println!("{} rows were acknowledged, and all exist", done.len());
    Ok(())
}

fn fail_over(cluster: &mut Cluster, nodes: &mut [Node], writes: &Writes) -> Result<()> {
    writes.wait_for_more()?;
    let first = primary(cluster)?;
    let leader = cluster.kill_leader()?;
    writes.wait_for_more()?;
    cluster.restart(leader)?;
    ensure!(primary(cluster)? == first, "{first} lost its lease when the store's leader failed");
    println!("the store's leader was killed, and {first} is still the primary");
    let leader = cluster.leader()?;
    let node =
        nodes.iter_mut().find(|node| node.name == first).context("the primary is unknown")?;
    wait_for("a recorded synchronous standby", WAIT_TIME_MAX, || has_successor(cluster))?;
    cluster.kill(leader);
    node.kill();
    let killed = Instant::now();
    let second = wait_for("another primary", WAIT_TIME_MAX, || {
        let name = primary(cluster)?;
        ensure!(name != first, "{first} still holds the lease");
        Ok(name)
    })?;
    let written = writes.wait_for_more()?.duration_since(killed).as_secs_f64();
    println!(
        "{first} and the store's leader were killed: {second} accepted rows after {written:.1} s, of \
         which {LEASE_SECONDS} s are Patroni's lease"
    );
    cluster.start_founder(leader)?;
    node.start()
}

fn start(
    cluster: &Cluster,
    patroni: &Path,
    folder: &Path,
    port: u16,
    timeouts: Timeouts,
) -> Result<Vec<Node>> {
    let owner = match fs::metadata("/proc/self")?.uid() {
        0 => {
            let id = |flag| output(Command::new("id").args([flag, "postgres"]));
            let missing = "PostgreSQL has no user: install the Debian package postgresql";
            let number = |text: String| text.trim().parse().context(missing);
            Some((id("-u").context(missing).and_then(number)?, id("-g").and_then(number)?))
        }
        _ => None,
    };
    let versions = fs::read_dir(POSTGRES).into_iter().flatten().flatten();
    let programs = versions.map(|version| version.path().join("bin"));
    let programs = programs.filter(|programs| programs.join("initdb").is_file()).max();
    let programs =
        programs.context("PostgreSQL is missing: install the Debian package postgresql")?;
    let own = |path: &Path| match owner {
        Some((user, group)) => chown(path, Some(user), Some(group)),
        None => Ok(()),
    };
    own(folder)?;
    let store = store(cluster, folder)?;
    let node = |number: u16| {
        let name = format!("p{number}");
        let folder = folder.join(&name);
        fs::create_dir(&folder)?;
        own(&folder)?;
        let port = port + 2 * number;
        let text = configuration(&name, &folder, port, &programs, &store, timeouts);
        fs::write(folder.join("patroni.yml"), text)?;
        let program = patroni.to_owned();
        let mut node = Node { name, folder, owner, program, running: None };
        node.start()?;
        Ok(node)
    };
    (0..NODE_COUNT).map(node).collect()
}

/// Returns Patroni's settings for the store's endpoints, TLS and credentials.
fn store(cluster: &Cluster, folder: &Path) -> Result<Value> {
    let mut store = json!({ "hosts": cluster.endpoints() });
    if let Some(files) = &cluster.certificate {
        // Copy the CA, because the nodes' user may not read the cluster's directory.
        let authority = folder.join("ca.crt");
        fs::copy(&files.authority, &authority)?;
        store["protocol"] = "https".into();
        store["cacert"] = json!(authority);
    }
    if cluster.requires_password {
        store["username"] = USER.0.into();
        store["password"] = USER.1.into();
    }
    Ok(store)
}

/// Returns Patroni's configuration as JSON, which is valid YAML.
fn configuration(
    name: &str,
    folder: &Path,
    port: u16,
    programs: &Path,
    store: &Value,
    timeouts: Timeouts,
) -> String {
    let postgres = format!("127.0.0.1:{port}");
    let patroni = format!("127.0.0.1:{}", port + 1);
    json!({
        "scope": "conformance",
        "name": name,
        "restapi": { "listen": patroni, "connect_address": patroni },
        "etcd3": store,
        "bootstrap": {
            "dcs": {
                "ttl": timeouts.lease_seconds,
                "loop_wait": 1,
                "retry_timeout": timeouts.retry_seconds,
                "synchronous_mode": true,
                "postgresql": { "use_pg_rewind": true, "parameters": { "wal_log_hints": "on" } },
            },
            "initdb": [{ "encoding": "UTF8" }, { "auth": "trust" }],
            "pg_hba": [
                "local all all trust",
                "host all all 127.0.0.1/32 trust",
                "host replication all 127.0.0.1/32 trust",
            ],
        },
        "postgresql": {
            "listen": postgres,
            "connect_address": postgres,
            "data_dir": folder.join("data"),
            "bin_dir": programs,
            "pgpass": folder.join("pgpass"),
            "authentication": {
                "superuser": { "username": "postgres" },
                "replication": { "username": "replicator" },
                "rewind": { "username": "rewinder" },
            },
            "parameters": { "unix_socket_directories": folder },
        },
    })
    .to_string()
}

/// Runs SQL on the current primary.
fn sql(port: u16, text: &str) -> Result<String> {
    let ports: Vec<_> = (0..NODE_COUNT).map(|number| (port + 2 * number).to_string()).collect();
    let mut command = Command::new("psql");
    command.env("PGHOST", vec!["127.0.0.1"; ports.len()].join(",")).env("PGPORT", ports.join(","));
    command.env("PGTARGETSESSIONATTRS", "read-write").env("PGCONNECT_TIMEOUT", "2");
    command.args(["--no-psqlrc", "--tuples-only", "--no-align", "--quiet"]);
    output(command.args(["--username", "postgres", "--dbname", "postgres", "--command", text]))
}

/// Fails unless all other nodes replicate from the primary, one of them synchronously.
fn check_replication(sql: &impl Fn(&str) -> Result<String>) -> Result<()> {
    let states = sql("select sync_state from pg_stat_replication where state = 'streaming'")?;
    let is_replicated = states.lines().count() == usize::from(NODE_COUNT) - 1;
    ensure!(is_replicated && states.contains("sync\n"), "the primary's followers: {states:?}");
    Ok(())
}

/// Fails unless the store records a synchronous standby, the only kind of node that Patroni
/// promotes.
fn has_successor(cluster: &Cluster) -> Result<()> {
    let key = "/service/conformance/sync";
    let text = cluster.etcdctl(&["get", "--print-value-only", key])?;
    let state: Value = serde_json::from_str(&text).with_context(|| format!("{key}: {text:?}"))?;
    ensure!(state["sync_standby"].is_string(), "no synchronous standby is recorded: {state}");
    Ok(())
}

/// Returns the name of the lease holder.
fn primary(cluster: &Cluster) -> Result<String> {
    let key = "/service/conformance/leader";
    let name = cluster.etcdctl(&["get", "--print-value-only", key])?;
    ensure!(!name.trim().is_empty(), "no node holds the lease");
    Ok(name.trim().to_owned())
}

fn logs(nodes: &[Node]) -> String {
    let end = |node: &Node| {
        format!("{}:\n{}", node.name, Log::new(node.folder.join("patroni.log")).tail())
    };
    nodes.iter().map(end).collect::<Vec<_>>().join("\n")
}

impl Node {
    fn start(&mut self) -> Result<()> {
        let log =
            File::options().create(true).append(true).open(self.folder.join("patroni.log"))?;
        let mut command = Command::new(&self.program);
        command.arg("patroni.yml").current_dir(&self.folder).env("HOME", &self.folder);
        command.env("LC_ALL", "C.UTF-8");
        if let Some((user, group)) = self.owner {
            command.uid(user).gid(group);
        }
        let running = Guard::logged(&mut command, log);
        self.running =
            Some(running.context("the postgres user must be able to read this work tree")?);
        Ok(())
    }

    /// Kills Patroni, then PostgreSQL. In the other order, Patroni would restart PostgreSQL.
    fn kill(&mut self) {
        self.running = None;
        let data = self.folder.join("data");
        let file = fs::read_to_string(data.join("postmaster.pid")).unwrap_or_default();
        let pid = file.lines().next().and_then(|line| line.parse().ok());
        // Check the process's working directory, because the pid file may be stale and its pid
        // reused.
        let is_ours = |pid: &u32| {
            fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|folder| folder == data)
        };
        if let Some(pid) = pid.filter(is_ours) {
            // The process may have exited in the meantime.
            drop(signal(pid, "KILL"));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Writes {
    /// Inserts rows sequentially. A failed insert may or may not have taken effect.
    fn run(&self, sql: &impl Fn(&str) -> Result<String>) {
        for number in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            if sql(&format!("insert into written values ({number})")).is_ok() {
                self.done.lock().expect("the writer does not panic").push((number, Instant::now()));
            }
        }
    }

    /// Waits for several new rows and returns the time at which the first was acknowledged.
    fn wait_for_more(&self) -> Result<Instant> {
        let count = || self.done.lock().expect("the writer does not panic").len();
        // Ignore the next acknowledged insert, because it may have been sent before this call.
        let first = count() + 1;
        wait_for("acknowledged rows", WAIT_TIME_MAX, || {
            ensure!(count() > first + 20, "{} rows are acknowledged", count());
            Ok(self.done.lock().expect("the writer does not panic")[first].1)
        })
    }
}
