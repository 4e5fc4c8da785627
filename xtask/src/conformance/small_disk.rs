//! Runs a server with default settings on a real tmpfs. This needs root or user namespaces.

use std::path::Path;
use std::process::Command;

use kvraft_ports::free_ports;

use crate::cluster::{WAIT_TIME_MAX, etcdctl};
use crate::processes::Guard;
use crate::run::{Step, output, wait_for};

/// Mounts a tmpfs of Docker's default size at `$0`, and runs the other arguments as a command.
const ON_TMPFS: &str = r#"mount -t tmpfs -o size=64m tmpfs "$0" && exec "$@""#;

pub(crate) fn step(kvraft: &Path) -> Step<'_> {
    Step::new("a server accepts puts on a tmpfs of 64 MiB", move || {
        let folder = tempfile::tempdir()?;
        let port = free_ports(2)?;
        let [client, peer] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", ON_TMPFS]).arg(folder.path());
        command.arg(kvraft).args(["server", "--listen-client", &client, "--listen-peer", &peer]);
        command.arg("--data-dir").arg(folder.path().join("data"));
        let mut server = Guard::spawn(&mut command)?;
        wait_for("a put", WAIT_TIME_MAX, || output(etcdctl(&client).args(["put", "k", "v"])))?;
        server.stop("INT", WAIT_TIME_MAX)
    })
}
