//! The servers of a cluster: their ports, files and processes.

use std::{
    ffi::OsStr,
    io::{self, BufRead as _, BufReader},
    net::{Ipv4Addr, SocketAddr},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{ChildStdin, Command, ExitStatus, Stdio},
    sync::Arc,
    thread::{self, JoinHandle},
};

use anyhow::{Context as _, Result};

use crate::{Guard, Janitor, Log, Program, without_settings};

/// The client and peer addresses of the server at `index`, or `None` if a port is out of range.
pub fn addresses(first_port: u16, index: u64) -> Option<[SocketAddr; 2]> {
    let offset = u16::try_from(index).ok()?.checked_mul(2)?;
    let client = first_port.checked_add(offset).filter(|port| *port != 0)?;
    Some([client, client.checked_add(1)?].map(|port| (Ipv4Addr::LOCALHOST, port).into()))
}

/// Prepares one member for each name, with [`addresses`] from `first_port` up.
pub fn members(
    program: &Program,
    root: &Path,
    names: impl IntoIterator<Item = impl ToString>,
    first_port: u16,
) -> Result<Vec<Member>> {
    let members = (0..).zip(names).map(|(index, name)| {
        Some(Member::new(program.clone(), root, name.to_string(), addresses(first_port, index)?))
    });
    members.collect::<Option<_>>().with_context(|| format!("too few ports from {first_port} up"))
}

/// One server. A change to a field applies from the next start on.
#[derive(Debug)]
pub struct Member {
    /// The member name.
    pub name: String,
    /// The `host:port` on which the server listens for clients.
    pub client: String,
    /// The `host:port` on which the server listens for peers.
    pub peer: String,
    /// The address for clients, if it differs from `client`, as behind a proxy.
    pub advertised_client: Option<String>,
    /// The address for peers, if it differs from `peer`.
    pub advertised_peer: Option<String>,
    /// Whether etcd's client URLs use `https`. The certificates belong in `flags`.
    pub has_client_tls: bool,
    /// Whether etcd's peer URLs use `https`.
    pub has_peer_tls: bool,
    /// The data directory.
    pub data: PathBuf,
    /// The server's stdout and stderr.
    pub log: Log,
    /// The executable.
    pub program: Program,
    /// Extra flags for every start.
    pub flags: Vec<String>,
    /// Extra environment variables.
    pub environment: Vec<(String, String)>,
    /// A command that receives the server's command line as further arguments, and runs it.
    pub wrapper: Vec<String>,
    /// A janitor that is shared with other processes. By default, each start has its own.
    pub janitor: Option<Arc<Janitor>>,
    process: Option<Guard>,
    relay: Option<JoinHandle<()>>,
}

impl Member {
    /// Prepares a member with the data directory `root/NAME` and the log `root/NAME.log`.
    pub fn new(program: Program, root: &Path, name: String, addresses: [SocketAddr; 2]) -> Self {
        Self {
            client: addresses[0].to_string(),
            peer: addresses[1].to_string(),
            advertised_client: None,
            advertised_peer: None,
            has_client_tls: false,
            has_peer_tls: false,
            data: root.join(&name),
            log: Log::new(root.join(format!("{name}.log"))),
            name,
            program,
            flags: Vec::new(),
            environment: Vec::new(),
            wrapper: Vec::new(),
            janitor: None,
            process: None,
            relay: None,
        }
    }

    /// Starts the server, after killing it if it runs. `flags` apply only to this start.
    pub fn start(&mut self, flags: &[&str]) -> Result<()> {
        self.kill();
        let janitor = self.janitor.clone().map_or_else(|| Janitor::start(None), Ok)?;
        let mut command = self.command();
        self.process = Some(Guard::in_group(command.args(flags), self.log.open()?, janitor)?);
        Ok(())
    }

    /// Starts kvraft with this process's environment, and passes each line of its output to `relay`
    /// instead of the log. It stops cleanly when the returned pipe closes, so it needs no janitor.
    pub fn start_attached(&mut self, relay: impl Fn(&str) + Send + 'static) -> Result<ChildStdin> {
        self.kill();
        let (reader, writer) = io::pipe()?;
        let mut command = self.build(|program| Command::new(program));
        command.arg("--stop-on-stdin-close").stdin(Stdio::piped());
        // A process group of its own shields the server from the terminal's Ctrl-C.
        command.stdout(writer.try_clone()?).stderr(writer).process_group(0);
        let process = self.process.insert(Guard::spawn(&mut command)?);
        let lines = BufReader::new(reader).split(b'\n').map_while(Result::ok);
        let relay = move || lines.for_each(|line| relay(&String::from_utf8_lossy(&line)));
        self.relay = Some(thread::Builder::new().spawn(relay)?);
        Ok(process.child.stdin.take().expect("stdin is piped"))
    }

    /// Returns the command that [`Self::start`] runs.
    pub fn command(&self) -> Command {
        self.build(without_settings)
    }

    fn build(&self, new: fn(&OsStr) -> Command) -> Command {
        let mut words = self.wrapper.iter().map(OsStr::new).chain([self.program.path()]);
        let mut command = new(words.next().expect("the last word is the program"));
        self.program.add_arguments(self, command.args(words));
        command.args(&self.flags).envs(self.environment.iter().cloned());
        command
    }

    /// The process, until it is killed, reaped or taken.
    pub fn process(&self) -> Result<&Guard> {
        self.process.as_ref().with_context(|| format!("{} is not running", self.name))
    }

    /// Takes the process, to stop it or to wait for it.
    pub fn take_process(&mut self) -> Result<Guard> {
        self.process.take().with_context(|| format!("{} is not running", self.name))
    }

    /// Returns the exit status, once, if the server has exited. All its output is relayed by then.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.child.try_wait().ok()??;
        self.kill();
        Some(status)
    }

    /// Kills the server if it runs, and waits until it is gone.
    pub fn kill(&mut self) {
        self.process = None;
        drop(self.relay.take().map(JoinHandle::join));
    }

    /// Kills the server, and deletes its data directory.
    pub fn wipe(&mut self) -> Result<()> {
        self.kill();
        let removed = std::fs::remove_dir_all(&self.data);
        removed.with_context(|| format!("cannot remove {}", self.data.display()))
    }
}
