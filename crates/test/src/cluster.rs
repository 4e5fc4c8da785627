//! The simulated servers, and the program's view of them.

use std::{
    error::Error,
    fs::{self, File},
    future::pending,
    io::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use kvraft_bootstrap::Bootstrap;
use kvraft_launcher::Log;
use kvraft_server::ConfigFile;
use parking_lot::Mutex;

use crate::kernel::{self, Exit, Pid};

/// Added servers use pairs of ports from this one up. It is below the ephemeral ports.
const ADDED_PORT_MIN: u16 = 30_000;

/// The result of a program or check. An error ends its process with the exit code 1.
pub type ProgramResult = Result<(), Box<dyn Error + Send + Sync>>;

/// The cluster of one run, as one copy of the program sees it.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) endpoints: Vec<SocketAddr>,
    pub(crate) replica: usize,
    pub(crate) directory: PathBuf,
    pub(crate) servers: Arc<Servers>,
}

impl Cluster {
    /// The client address of each initial server, as `127.0.0.1:PORT`.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoints.iter().map(ToString::to_string).collect()
    }

    /// The number of this copy of the program, from 1. It is 0 for the check.
    #[must_use]
    pub fn replica(&self) -> usize {
        self.replica
    }

    /// A directory that is empty at the start of the run, and that all copies share.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts a server that joins the cluster, as `kvraft server --join` does, and returns its
    /// client address at once. Faults never target this server.
    ///
    /// # Errors
    /// If the server's files or its thread cannot be created.
    pub fn add_server(&self) -> Result<String, Box<dyn Error + Send + Sync>> {
        Ok(self.servers.add(self.endpoints())?.to_string())
    }
}

/// A server's new role, from its log.
#[derive(Debug)]
pub(crate) struct RoleChange {
    pub(crate) at: Duration,
    pub(crate) server: u64,
    pub(crate) term: u64,
    pub(crate) is_leader: bool,
}

impl RoleChange {
    fn parse(name: &str, at: Duration, line: &str) -> Option<Self> {
        let server = name.strip_prefix("server-")?.parse().ok()?;
        let (_, role) = line.split_once(" became ")?;
        let term = role.split_whitespace().find_map(|word| word.strip_prefix("term="))?;
        Some(Self { at, server, term: term.parse().ok()?, is_leader: role.starts_with("leader") })
    }
}

/// Starts the servers of a run.
#[derive(Debug)]
pub(crate) struct Servers {
    pub(crate) directory: PathBuf,
    /// Polling the roles instead would double the work of a run.
    pub(crate) roles: Arc<Mutex<Vec<RoleChange>>>,
    /// The user's settings, as `KEY=VALUE`.
    settings: Vec<String>,
    added: Mutex<Vec<(Pid, Log)>>,
}

impl Servers {
    pub(crate) fn new(directory: PathBuf, settings: Vec<String>) -> Result<Self> {
        fs::create_dir(&directory)?;
        Ok(Self { directory, roles: Arc::default(), settings, added: Mutex::default() })
    }

    /// Starts an initial server from its configuration file.
    pub(crate) fn start(&self, name: &str, log: File) -> Result<Pid> {
        let file = self.read_config(name)?;
        self.spawn(name.to_owned(), file, log)
    }

    /// Describes each added server that has failed.
    pub(crate) fn added_failures(&self) -> Vec<String> {
        let describe = |(pid, log): &(Pid, Log)| match kernel::try_wait(*pid)? {
            Exit::Code(0) => None,
            exit => Some(format!("an added server {exit}:\n{}", log.tail())),
        };
        self.added.lock().iter().filter_map(describe).collect()
    }

    fn add(&self, endpoints: Vec<String>) -> Result<SocketAddr> {
        let mut added = self.added.lock();
        let name = format!("added-{}", added.len() + 1);
        let port = ADDED_PORT_MIN + 2 * u16::from(u8::try_from(added.len())?);
        let client = SocketAddr::from(([127, 0, 0, 1], port));
        let mut file = self.read_config("server-1")?;
        file.name = Some(name.clone());
        file.data_dir = self.directory.join(&name);
        file.listen_client = client;
        file.listen_peer = SocketAddr::new(client.ip(), port + 1);
        file.members.clear();
        file.join = endpoints;
        let mut log = Log::new(self.directory.join(format!("{name}.log")));
        let pid = self.spawn(name, file, log.open()?)?;
        added.push((pid, log));
        Ok(client)
    }

    fn read_config(&self, name: &str) -> Result<ConfigFile> {
        let path = self.directory.join(format!("{name}.toml"));
        let mut file = ConfigFile::read(&path)?;
        for setting in &self.settings {
            file.set(setting)?;
        }
        Ok(file)
    }

    fn spawn(&self, name: String, file: ConfigFile, mut log: File) -> Result<Pid> {
        let roles = Arc::clone(&self.roles);
        let process_name = name.clone();
        let output = Box::new(move |at, line: &str| {
            roles.lock().extend(RoleChange::parse(&name, at, line));
            // The trace has the line too, and reports a full disk.
            drop(log.write_all(line.as_bytes()));
        });
        kernel::spawn(&process_name, output, || exit_code(serve(file)))
    }
}

/// Runs a server as `kvraft server` does on a machine with one core.
fn serve(file: ConfigFile) -> ProgramResult {
    let bootstrap = Bootstrap::new(file)?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let result = runtime.block_on(async { bootstrap.start().await?.run_until(pending()).await });
    runtime.shutdown_background();
    Ok(result?)
}

/// Prints any error with its causes, and returns the process's exit code.
pub(crate) fn exit_code(result: ProgramResult) -> i32 {
    let Err(error) = result else { return 0 };
    let causes: Vec<_> = anyhow::Chain::new(&*error).map(ToString::to_string).collect();
    eprintln!("error: {}", causes.join(": "));
    1
}
