//! Builds the Debian package, installs it into a directory, starts it as its unit does, and purges
//! it. Also tests the alert rules that it contains.
//!
//! A system-wide installation is avoided because it would start a server on the host.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvraft_ports::free_ports;

use crate::processes::Guard;
use crate::run::{output, run};

pub(crate) const TOOLS: &[&str] = &["dpkg-deb", "objdump", "promtool", "strip", "systemd-analyze"];

const WAIT_TIME_MAX: Duration = Duration::from_secs(120);

/// Checks `packaging/debian` and `packaging/kvraft.service` with this binary.
pub(crate) fn packages(root: &Path, kvraft: &Path) -> Result<()> {
    run(Command::new("promtool")
        .args(["test", "rules"])
        .arg(root.join("packaging/alerts.test.yml")))?;
    let folder = tempfile::tempdir()?;
    let mut build = Command::new(root.join("packaging/debian/build"));
    // The default level takes most of this check's time.
    run(build.arg(kvraft).arg(folder.path()).env("DPKG_DEB_COMPRESSOR_LEVEL", "1"))?;
    let package = fs::read_dir(folder.path())?.next().context("no package was built")??.path();

    let system = System::new(folder.path().join("root"))?;
    system.dpkg(&["--install"], &package)?;
    let users = fs::read_to_string(system.path("/etc/passwd"))?;
    ensure!(users.starts_with("kvraft:"), "the package did not create its user: {users}");
    for file in [
        "man/man1/kvraft-member-add.1.gz",
        "man/man5/kvraft-server.toml.5.gz",
        "doc/kvraft/config/server.toml",
        "doc/kvraft/samples/server.toml",
        "bash-completion/completions/kvraft",
        "doc/kvraft/docs/guides/operations.md",
        "doc/kvraft/docs/images/dashboard.png",
    ] {
        ensure!(system.path("/usr/share").join(file).is_file(), "the package lacks {file}");
    }
    let unit = system.path("/usr/lib/systemd/system/kvraft.service");
    let verify = ["verify", "--recursive-errors=no", "--root"];
    let mut analyze = Command::new("systemd-analyze");
    // At this level, it prints the unit as systemd has loaded it.
    analyze.env("SYSTEMD_LOG_LEVEL", "debug");
    let loaded = output(analyze.args(verify).arg(&system.root).arg(&unit))?;
    for setting in ["LogRateLimitIntervalSec: ", "LogRateLimitBurst: "] {
        ensure!(loaded.contains(setting), "the unit keeps the journal's rate limit: {loaded}");
    }
    system.serve(&fs::read_to_string(&unit)?)?;

    let data = system.path("/var/lib/kvraft/data");
    system.dpkg(&["--purge"], Path::new("kvraft"))?;
    ensure!(data.is_dir(), "the purge deleted the data");
    for gone in ["/usr/bin/kvraft", "/etc/kvraft"] {
        ensure!(!system.path(gone).exists(), "{gone} still exists after a purge");
    }
    Ok(())
}

/// A directory that stands in for `/`.
struct System {
    root: PathBuf,
}

impl System {
    fn new(root: PathBuf) -> Result<Self> {
        let database = root.join("var/lib/dpkg");
        for folder in ["info", "updates"] {
            fs::create_dir_all(database.join(folder))?;
        }
        fs::write(database.join("status"), "")?;
        Ok(Self { root })
    }

    fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    /// Runs `dpkg`. The package's scripts run without a chroot and find the directory in
    /// `DPKG_ROOT`.
    fn dpkg(&self, action: &[&str], package: &Path) -> Result<()> {
        let mut dpkg = Command::new("dpkg");
        dpkg.arg(format!("--root={}", self.root.display()))
            .args(["--force-depends", "--force-script-chrootless"]);
        run(dpkg.args(action).arg(package))
    }

    /// Starts the server with the unit's command and waits as systemd does.
    fn serve(&self, unit: &str) -> Result<()> {
        let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart="));
        let words = command.context("the unit has no ExecStart")?.split_whitespace();
        let mut words = words.map(|word| match word.starts_with('/') {
            true => self.path(word).into_os_string(),
            false => word.into(),
        });
        let first = free_ports(2)?;
        let [client, peer] = [first, first + 1].map(|port| format!("127.0.0.1:{port}"));
        let socket = self.path("/notify");
        let systemd = UnixDatagram::bind(&socket)?;
        systemd.set_read_timeout(Some(WAIT_TIME_MAX))?;

        let program = words.next().context("ExecStart is empty")?;
        let mut server = Command::new(&program);
        server.args(words).env("NOTIFY_SOCKET", &socket).stdin(Stdio::null());
        server.arg("--data-dir").arg(self.path("/var/lib/kvraft/data"));
        server.args(["--listen-client", &client, "--listen-peer", &peer]);
        let mut server = Guard::spawn(&mut server)?;
        ensure!(notification(&systemd)?.contains("READY=1"), "systemd did not receive READY");
        let put = ["put", "k", "v", "--endpoints", &client];
        output(Command::new(&program).args(put))?;
        server.stop("TERM", WAIT_TIME_MAX)?;
        ensure!(notification(&systemd)?.contains("STOPPING=1"), "systemd did not receive STOPPING");
        Ok(())
    }
}

/// Receives the next notification, apart from those that a slow start sends.
fn notification(systemd: &UnixDatagram) -> Result<String> {
    let mut buffer = [0; 256];
    loop {
        let size = systemd.recv(&mut buffer).context("waiting for a systemd notification")?;
        if !buffer[..size].starts_with(b"EXTEND_TIMEOUT_USEC=") {
            return Ok(String::from_utf8_lossy(&buffer[..size]).into_owned());
        }
    }
}
