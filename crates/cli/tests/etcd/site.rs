//! The machines of one cluster, whose servers a test starts with etcd's flags.

use std::path::PathBuf;

use crate::launch::{Launch, Process, folder, free_ports, kvraft};

/// Server N has the name `mN` and the data directory `mN.etcd`, counting from 0.
pub(crate) struct Site {
    pub(crate) folder: PathBuf,
    first_port: u16,
    size: u16,
}

pub(crate) type Variables<'a> = &'a [(&'a str, &'a str)];

impl Site {
    pub(crate) fn new(name: &str, size: u16) -> Self {
        Self { folder: folder(name), first_port: free_ports(2 * size).unwrap(), size }
    }

    pub(crate) fn client(&self, server: u16) -> String {
        format!("127.0.0.1:{}", self.first_port + 2 * server)
    }

    pub(crate) fn peer(&self, server: u16) -> String {
        format!("127.0.0.1:{}", self.first_port + 2 * server + 1)
    }

    fn launch(&self, server: u16, flags: &str, variables: Variables<'_>) -> Launch {
        let list = (0..self.size).map(|it| format!("m{it}=http://{}", self.peer(it)));
        let line = format!(
            "etcd --name m{server} --listen-client-urls http://{} --listen-peer-urls http://{} \
             --initial-cluster {} --heartbeat-interval 30 --election-timeout 300 --bcrypt-cost 4 \
             {flags}",
            self.client(server),
            self.peer(server),
            list.collect::<Vec<_>>().join(",")
        );
        Launch::new(&line, variables)
    }

    pub(crate) fn spawn(&self, server: u16, flags: &str, variables: Variables<'_>) -> Process {
        self.launch(server, flags, variables).start(&self.folder, &format!("m{server}"))
    }

    /// Starts a server, and waits until it listens.
    pub(crate) fn start(&self, server: u16, flags: &str, variables: Variables<'_>) -> Process {
        let process = self.spawn(server, flags, variables);
        process.wait_for_log("serving");
        process
    }

    /// Returns the log of a start of server 0, which must fail.
    pub(crate) fn refusal(&self, flags: &str, variables: Variables<'_>) -> String {
        let output = self.launch(0, flags, variables).to_command(&self.folder).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs a client command against a server.
    pub(crate) fn run(&self, server: u16, command: &str) -> Result<String, String> {
        let line = format!("{command} --endpoints {}", self.client(server));
        kvraft(&line.split_whitespace().collect::<Vec<_>>())
    }
}
