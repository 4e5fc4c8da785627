//! A local cluster of kvraft or etcd, which is detected from the binary's file name, and the
//! queries that check it through `etcdctl`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvraft_harness::{Authority, Certificate, deref_to_field};
use kvraft_launcher::{Program, without_settings};
use kvraft_ports::free_ports;
use serde_json::Value;

use crate::run::{json_output, output, target_folder, wait_for, workspace_root};

/// Timeout for a cluster to start, elect a leader or converge.
pub(crate) const WAIT_TIME_MAX: Duration = Duration::from_secs(20);

/// The usual number of initial members.
const FOUNDER_COUNT: usize = 3;

/// Name and password of the root user when authentication is enabled.
pub(crate) const USER: (&str, &str) = ("root", "secret");

#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// The member id in hexadecimal, as etcdctl expects it.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) is_learner: bool,
}

pub(crate) struct Status {
    pub(crate) leads: bool,
    /// Index of the last entry that it has applied.
    pub(crate) applied: u64,
}

/// The processes, to which it dereferences, and the settings of their clients.
pub(crate) struct Cluster {
    processes: kvraft_launcher::Cluster,
    binary: PathBuf,
    /// The certificate presented to clients, if TLS is enabled.
    pub(crate) certificate: Option<Certificate>,
    /// Whether clients need [`USER`].
    pub(crate) requires_password: bool,
    /// Whether the servers start from imported data, which already contains the membership.
    is_imported: bool,
    /// Indexes of the servers that clients use as endpoints.
    pub(crate) known: Vec<usize>,
}

deref_to_field!(Cluster, processes: kvraft_launcher::Cluster);

impl Cluster {
    /// Starts three servers with their data in `folder`, and waits until they are healthy. Reserves
    /// names and ports for `spare_count` more, which may join later.
    pub(crate) fn start(
        binary: &Path,
        folder: &Path,
        spare_count: usize,
        arguments: &[&str],
    ) -> Result<Self> {
        let mut cluster = Self::new(binary, folder, spare_count, arguments)?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Imports a snapshot into three kvraft servers without starting them.
    pub(crate) fn import(binary: &Path, folder: &Path, snapshot: &Path) -> Result<Self> {
        let mut cluster = Self::new(binary, folder, 0, &[])?;
        cluster.is_imported = true;
        for server in &cluster.servers {
            let mut command = Command::new(binary);
            command.arg("import").arg(snapshot).arg("--data-dir").arg(&server.data);
            command.args(["--name", &server.name, "--initial-cluster", &cluster.initial_cluster()]);
            output(&mut command)?;
        }
        Ok(cluster)
    }

    /// Prepares the servers of [`Self::start`] without starting them.
    pub(crate) fn new(
        binary: &Path,
        folder: &Path,
        spare_count: usize,
        arguments: &[&str],
    ) -> Result<Self> {
        let count = u16::try_from(FOUNDER_COUNT + spare_count)?;
        let names = (1..=count).map(|number| format!("s{number}"));
        let first_port = free_ports(2 * count)?;
        let mut processes = kvraft_launcher::Cluster::new(
            &program(binary),
            folder,
            names,
            first_port,
            WAIT_TIME_MAX,
        )?;
        processes.founder_count = FOUNDER_COUNT;
        processes.token = Some("xtask");
        arguments.iter().for_each(|argument| processes.add_flag(argument));
        Ok(Self {
            processes,
            binary: binary.to_path_buf(),
            certificate: None,
            requires_password: false,
            is_imported: false,
            known: (0..FOUNDER_COUNT).collect(),
        })
    }

    /// Writes a certificate to `folder`, which the servers present from their next start on.
    pub(crate) fn enable_client_tls(&mut self, folder: &Path) -> Result<()> {
        let hosts = vec!["127.0.0.1".to_owned(), "localhost".to_owned()];
        let files = Authority::create(folder, "authority")?.issue_for_hosts("server", hosts)?;
        for server in &mut self.servers {
            server.has_client_tls = true;
            server.flags.push(format!("--cert-file={}", files.certificate.display()));
            server.flags.push(format!("--key-file={}", files.key.display()));
        }
        self.certificate = Some(files);
        Ok(())
    }

    /// Makes the first server the only initial member.
    pub(crate) fn make_single(&mut self) {
        self.founder_count = 1;
        self.known = vec![0];
    }

    /// Adds [`USER`] to the running cluster, and requires its password.
    pub(crate) fn enable_auth(&mut self) -> Result<()> {
        let (name, password) = USER;
        self.etcdctl(&["user", "add", &format!("{name}:{password}")])?;
        self.etcdctl(&["user", "grant-role", name, "root"])?;
        self.etcdctl(&["auth", "enable"])?;
        self.requires_password = true;
        Ok(())
    }

    /// Starts a new cluster and lists its leader first, so that a single client uses the leader.
    pub(crate) fn start_with_leader_first(&mut self) -> Result<()> {
        self.start_all()?;
        let leader = self.leader()?;
        self.known.rotate_left(leader);
        Ok(())
    }

    /// Starts or restarts the initial members, and waits until they serve.
    pub(crate) fn start_all(&mut self) -> Result<()> {
        (0..self.founder_count).try_for_each(|at| self.start_founder(at))?;
        let health = || self.etcdctl(&["endpoint", "health"]);
        wait_for("healthy servers", WAIT_TIME_MAX, health)
            .map(drop)
            .map_err(|error| self.explain(error))
    }

    /// Like [`Self::start_all`], with kvraft's own client.
    pub(crate) fn start_all_without_etcdctl(&mut self) -> Result<()> {
        (0..self.founder_count).try_for_each(|at| self.start_founder(at))?;
        for server in &self.servers[..self.founder_count] {
            let mut get = without_settings(self.binary.as_os_str());
            get.args(["get", "health", "--endpoints", &server.client]);
            self.add_authority(&mut get);
            wait_for("a healthy server", WAIT_TIME_MAX, || output(&mut get))
                .map_err(|error| self.explain(error))?;
        }
        Ok(())
    }

    /// Starts or restarts one of the initial members.
    pub(crate) fn start_founder(&mut self, at: usize) -> Result<()> {
        if self.is_imported {
            return self.servers[at].start(&[]);
        }
        self.processes.start_founder(at, &[])
    }

    /// Starts a server that adds itself to the cluster.
    pub(crate) fn join(&mut self, at: usize) -> Result<()> {
        let endpoints = self.endpoints();
        self.servers[at].start(&["--join", &endpoints])
    }

    /// Restarts an initial member with another binary, which also runs later `kvraft` commands.
    pub(crate) fn restart_as(&mut self, at: usize, binary: &Path) -> Result<()> {
        self.end_with(at, "TERM")?;
        binary.clone_into(&mut self.binary);
        self.servers[at].program = program(binary);
        self.restart(at)
    }

    /// Kills an initial member if it runs, starts it, and waits until it has caught up.
    pub(crate) fn restart(&mut self, at: usize) -> Result<()> {
        self.start_founder(at)?;
        self.caught_up(at).map_err(|error| self.explain(error))
    }

    /// Kills the leader, and returns its index.
    pub(crate) fn kill_leader(&mut self) -> Result<usize> {
        let leader = self.leader()?;
        self.kill(leader);
        println!("killed the leader, {}", self.servers[leader].name);
        Ok(leader)
    }

    /// Kills all servers at once, to simulate a power loss.
    pub(crate) fn kill_all(&mut self) -> Result<()> {
        self.end_all_with("KILL")
    }

    /// Returns the known servers as `host:port,host:port`.
    pub(crate) fn endpoints(&self) -> String {
        let clients = self.known.iter().map(|at| self.servers[*at].client.as_str());
        clients.collect::<Vec<_>>().join(",")
    }

    /// Passes the CA to a kvraft command, if TLS is enabled.
    pub(crate) fn add_authority(&self, command: &mut Command) {
        if let Some(files) = &self.certificate {
            command.arg("--cacert").arg(&files.authority);
        }
    }

    /// Sets etcdctl's environment variables for the CA and the credentials on `command`.
    pub(crate) fn add_credentials<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        if let Some(files) = &self.certificate {
            command.env("ETCDCTL_CACERT", &files.authority);
        }
        if self.requires_password {
            command.env("ETCDCTL_USER", format!("{}:{}", USER.0, USER.1));
        }
        command
    }

    pub(crate) fn etcdctl(&self, arguments: &[&str]) -> Result<String> {
        output(self.add_credentials(&mut etcdctl(&self.endpoints())).args(arguments))
    }

    /// Runs `etcdctl` and parses its JSON output.
    pub(crate) fn ask(&self, arguments: &[&str]) -> Result<Value> {
        json_output(
            self.add_credentials(&mut etcdctl(&self.endpoints()))
                .args(arguments)
                .args(["-w", "json"]),
        )
    }

    pub(crate) fn kvraft(&self, arguments: &[&str]) -> Result<String> {
        output(Command::new(&self.binary).args(arguments).args(["--endpoints", &self.endpoints()]))
    }

    pub(crate) fn status(&self, at: usize) -> Result<Status> {
        let mut command = etcdctl(&self.servers[at].client);
        self.add_credentials(&mut command);
        command.args(["--command-timeout=2s", "endpoint", "status", "-w", "json"]);
        let answer = json_output(&mut command)?;
        let status = &answer[0]["Status"];
        let leader = status["leader"].as_u64().unwrap_or_default();
        Ok(Status {
            leads: leader != 0 && Some(leader) == status["header"]["member_id"].as_u64(),
            applied: status["raftAppliedIndex"].as_u64().unwrap_or_default(),
        })
    }

    /// Waits until one of the known servers leads.
    pub(crate) fn leader(&self) -> Result<usize> {
        let leads = |at: &&usize| self.status(**at).is_ok_and(|status| status.leads);
        wait_for("a leader", WAIT_TIME_MAX, || {
            self.known.iter().find(leads).copied().context("no server reports itself as leader")
        })
    }

    /// Waits until a server has applied what the leader has applied by now.
    pub(crate) fn caught_up(&self, at: usize) -> Result<()> {
        let wanted = self.status(self.leader()?)?.applied;
        wait_for("a server to catch up", WAIT_TIME_MAX, || {
            let applied = self.status(at)?.applied;
            ensure!(applied >= wanted, "{applied} of {wanted} entries are applied");
            Ok(())
        })
    }

    pub(crate) fn revision(&self) -> Result<u64> {
        self.ask(&["get", "missing"])?["header"]["revision"].as_u64().context("no revision")
    }

    pub(crate) fn members(&self) -> Result<Vec<Member>> {
        let answer = self.ask(&["member", "list"])?;
        let member = |one: &Value| {
            Some(Member {
                id: format!("{:x}", one["ID"].as_u64()?),
                name: one["name"].as_str().unwrap_or_default().to_owned(),
                is_learner: one["isLearner"].as_bool().unwrap_or(false),
            })
        };
        let list = answer["members"].as_array().context("the member list is missing")?;
        list.iter().map(|one| member(one).context("a member has no id")).collect()
    }

    /// Waits until a server is a member with the given learner status.
    pub(crate) fn member(&self, at: usize, is_learner: bool) -> Result<Member> {
        let found = wait_for("a member", WAIT_TIME_MAX, || {
            let members = self.members()?;
            let is_match =
                |one: &&Member| one.name == self.servers[at].name && one.is_learner == is_learner;
            members.iter().find(is_match).cloned().with_context(|| format!("{members:?}"))
        });
        found.map_err(|error| self.explain(error))
    }

    /// Waits until all known servers have the same state.
    pub(crate) fn equal_hashes(&self) -> Result<()> {
        wait_for("equal hashes", WAIT_TIME_MAX, || {
            let answer = self.ask(&["endpoint", "hashkv"])?;
            let list = answer.as_array().context("endpoint hashkv printed no list")?;
            let hashes: Vec<_> = list.iter().map(|one| one["HashKV"]["hash"].as_u64()).collect();
            let are_equal = hashes.iter().all(|hash| hash.is_some() && *hash == hashes[0]);
            ensure!(are_equal && hashes.len() == self.known.len(), "hashes differ: {answer}");
            Ok(())
        })
    }
}

fn program(binary: &Path) -> Program {
    match binary.file_name().is_some_and(|name| name.to_string_lossy().contains("etcd")) {
        true => Program::Etcd(binary.into()),
        false => Program::Kvraft(binary.into()),
    }
}

pub(crate) fn etcdctl(endpoints: &str) -> Command {
    etcdctl_at(Path::new("etcdctl"), endpoints)
}

/// Like [`etcdctl`], with another binary.
pub(crate) fn etcdctl_at(program: &Path, endpoints: &str) -> Command {
    let mut command = Command::new(program);
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoints}"));
    command.args(["--dial-timeout=2s", "--command-timeout=10s"]);
    command
}

/// Copies the servers' logs out of a temporary `folder`, and prints where they are.
pub(crate) fn keep_logs(folder: &Path) {
    match copy_logs(folder) {
        Ok(kept) => println!("the servers' logs are in {}", kept.display()),
        Err(error) => println!("cannot keep the servers' logs: {error:#}"),
    }
}

fn copy_logs(folder: &Path) -> Result<PathBuf> {
    let name = folder.file_name().context("the folder has no name")?.to_string_lossy();
    let kept = target_folder(&workspace_root())?.join(format!("tmp/logs{name}"));
    std::fs::create_dir_all(&kept)?;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|it| it == "log") {
            std::fs::copy(entry.path(), kept.join(entry.file_name()))?;
        }
    }
    Ok(kept)
}
