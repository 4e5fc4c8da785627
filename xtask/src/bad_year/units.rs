//! A stand-in for systemd, which runs the real units' commands with their users and variables.
//!
//! It never restarts a service, so a process that exits by itself fails the run. The units'
//! sandboxing is left to `cargo xtask check-vm`.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::WAIT_TIME_MAX;
use super::machine::{Machine, User};
use crate::processes::Guard;

const NOTIFY_SOCKET: &str = "/tmp/notify";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Service {
    process: Guard,
    /// Set for `Type=notify`.
    notifications: Option<UnixDatagram>,
}

/// The running services of all machines, by names such as `a/kvraft`.
#[derive(Default)]
pub(super) struct Units(BTreeMap<String, Service>);

fn service_name(machine: &Machine, unit: &str) -> String {
    format!("{}/{unit}", machine.name)
}

impl Units {
    pub(super) fn systemctl(&mut self, machine: &Machine, arguments: &[&str]) -> Result<()> {
        match *arguments {
            ["stop", unit] => self.stop(machine, unit),
            ["start", unit] | ["enable", "--now", unit] => {
                self.spawn(machine, unit)?;
                self.wait_until_ready(machine, unit)
            }
            ["restart", unit] => {
                self.stop(machine, unit)?;
                self.systemctl(machine, &["start", unit])
            }
            _ => bail!("the stand-in for systemctl does not know {arguments:?}"),
        }
    }

    fn stop(&mut self, machine: &Machine, unit: &str) -> Result<()> {
        let Some(mut service) = self.0.remove(&service_name(machine, unit)) else { return Ok(()) };
        service.process.stop("TERM", WAIT_TIME_MAX)
    }

    pub(super) fn kill(&mut self, machine: &Machine, unit: &str) {
        self.0.remove(&service_name(machine, unit));
    }

    /// Starts a service without waiting for it.
    pub(super) fn spawn(&mut self, machine: &Machine, unit: &str) -> Result<()> {
        let name = service_name(machine, unit);
        ensure!(!self.0.contains_key(&name), "{name} is already running");
        let path = machine.locate(&format!("/etc/systemd/system/{unit}.service"));
        let text = fs::read_to_string(path).with_context(|| format!("{name} is not installed"))?;
        let values = |key: &'static str| text.lines().filter_map(move |it| it.strip_prefix(key));
        let user = values("User=").next().context("the unit has no User")?;
        for state in values("StateDirectory=") {
            let script = format!("install -d -o {user} -g {user} -m 700 /var/lib/{state}");
            machine.run(User::Root, &script)?;
        }
        let mut command = machine.enter(User::find(user)?);
        command.args(values("Environment="));
        for file in values("EnvironmentFile=") {
            let variables = match file.strip_prefix('-') {
                Some(optional) => fs::read_to_string(machine.locate(optional)).unwrap_or_default(),
                None => fs::read_to_string(machine.locate(file))?,
            };
            command.args(variables.lines().filter(|it| !it.is_empty() && !it.starts_with('#')));
        }
        let mut notifications = None;
        if values("Type=").eq(["notify"]) {
            notifications = Some(listen(machine)?);
            command.env("NOTIFY_SOCKET", NOTIFY_SOCKET);
        }
        let mask = values("UMask=").next().context("the unit has no UMask")?;
        let start = values("ExecStart=/usr/bin/").next().context("the unit has no ExecStart")?;
        command.args(["sh", "-c", &format!("cd / && umask {mask} && exec {start}")]);
        let log = machine.folder.join(format!("{unit}.log"));
        let process =
            Guard::logged(&mut command, File::options().create(true).append(true).open(log)?)?;
        self.0.insert(name, Service { process, notifications });
        Ok(())
    }

    pub(super) fn wait_until_ready(&mut self, machine: &Machine, unit: &str) -> Result<()> {
        let name = service_name(machine, unit);
        let start = Instant::now();
        let mut buffer = [0; 1024];
        while let Some(socket) = &self.0[&name].notifications {
            let size = socket.recv(&mut buffer).unwrap_or(0);
            if String::from_utf8_lossy(&buffer[..size]).contains("READY=1") {
                break;
            }
            self.check_running()?;
            ensure!(start.elapsed() < WAIT_TIME_MAX, "{name} did not become ready");
        }
        Ok(())
    }

    pub(super) fn check_running(&mut self) -> Result<()> {
        for (name, service) in &mut self.0 {
            if let Some(status) = service.process.child.try_wait()? {
                bail!("{name} exited by itself, with {status}");
            }
        }
        Ok(())
    }

    pub(super) fn pid(&self, machine: &Machine, unit: &str) -> Option<u32> {
        self.0.get(&service_name(machine, unit)).map(|service| service.process.pid())
    }
}

fn listen(machine: &Machine) -> Result<UnixDatagram> {
    let path = machine.locate(NOTIFY_SOCKET);
    if path.exists() {
        fs::remove_file(&path)?;
    }
    let socket = UnixDatagram::bind(&path)?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(socket)
}
