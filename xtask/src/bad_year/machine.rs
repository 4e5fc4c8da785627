//! A machine with kvraft's package: a network namespace on a bridge, and a mount namespace.
//!
//! Invariant: a command starts only after the machine's own folders have replaced `/etc`,
//! `/var/lib`, `/home` and `/tmp`, and the rest of the root file system is read-only. So it cannot
//! change the host's files, even as root.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use kvraft_harness::{remove_folder, repository_path};

use crate::processes::Guard;
use crate::run::output;

/// Keeps the namespaces alive. `/mnt` has the folders of all machines, for copies between them.
const BOOT_SCRIPT: &str = r#"set -e
mount --no-mtab --bind "$0" /mnt
mount --no-mtab --bind /mnt/bin /usr/local/bin
for folder in home tmp var/lib etc; do mount --no-mtab --bind "/mnt/$1/$folder" "/$folder"; done
mount --no-mtab --options remount,bind,ro /
echo booted
exec sleep infinity"#;

/// The discriminant is the id of the user and of its group.
#[derive(Clone, Copy)]
pub(super) enum User {
    Root = 0,
    Server = 990,
    Backup = 991,
    Operator = 1000,
}

const USERS: [(&str, User); 4] = [
    ("root", User::Root),
    ("kvraft", User::Server),
    ("kvraft-backup", User::Backup),
    ("operator", User::Operator),
];

impl User {
    pub(super) fn find(name: &str) -> Result<Self> {
        let found = USERS.into_iter().find(|(known, _)| *known == name);
        found.map(|(_, user)| user).with_context(|| format!("the user {name} does not exist"))
    }
}

fn create_users(folder: &Path) -> Result<()> {
    let users = USERS.map(|(name, user)| format!("{name}:x:{0}:{0}::/home:/bin/sh\n", user as u32));
    fs::write(folder.join("etc/passwd"), users.concat())?;
    let groups = USERS.map(|(name, user)| format!("{name}:x:{}:\n", user as u32));
    fs::write(folder.join("etc/group"), groups.concat())?;
    let operator = Some(User::Operator as u32);
    Ok(chown(folder.join("home"), operator, operator)?)
}

#[derive(Clone)]
pub(super) struct Machine {
    pub(super) name: &'static str,
    pub(super) address: String,
    /// The host's folder that has the machine's files and logs.
    pub(super) folder: PathBuf,
    init: Arc<Guard>,
}

pub(super) fn create_bridge() -> Result<()> {
    ip("link add bridge0 up type bridge")
}

fn ip(arguments: &str) -> Result<()> {
    output(Command::new("ip").args(arguments.split(' '))).map(drop)
}

impl Machine {
    pub(super) fn boot(parent: &Path, name: &'static str, address: String) -> Result<Self> {
        let folder = parent.join(name);
        for path in ["etc/systemd/system", "home", "tmp", "var/lib"] {
            fs::create_dir_all(folder.join(path))?;
        }
        create_users(&folder)?;
        fs::set_permissions(folder.join("tmp"), Permissions::from_mode(0o1777))?;

        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--mount", "sh", "-c", BOOT_SCRIPT]).arg(parent).arg(name);
        let mut init = Guard::spawn(unshare.stdin(Stdio::null()).stdout(Stdio::piped()))?;
        let mut line = String::new();
        BufReader::new(init.child.stdout.take().context("stdout is not piped")?)
            .read_line(&mut line)?;
        ensure!(line == "booted\n", "cannot mount the folders of {name}");

        let pid = init.pid();
        ip(&format!("link add port-{name} up master bridge0 type veth peer eth0 netns {pid}"))?;
        let machine = Self { name, address, folder, init: Arc::new(init) };
        machine.run(User::Root, &format!("ip address add {}/24 dev eth0", machine.address))?;
        machine.run(User::Root, "ip link set lo up && ip link set eth0 up")?;
        machine.reinstall()?;
        Ok(machine)
    }

    /// Erases everything of kvraft, and installs the files of the package.
    pub(super) fn reinstall(&self) -> Result<()> {
        self.erase_data()?;
        remove_folder(&self.folder.join("home").join(self.name))?;
        let settings = self.folder.join("etc/kvraft");
        remove_folder(&settings)?;
        fs::create_dir(&settings)?;
        fs::copy(repository_path("packaging/debian/server.toml"), settings.join("server.toml"))?;
        let unit = self.folder.join("etc/systemd/system/kvraft.service");
        fs::copy(repository_path("packaging/kvraft.service"), unit)?;
        Ok(())
    }

    pub(super) fn erase_data(&self) -> Result<()> {
        remove_folder(&self.folder.join("var/lib/kvraft"))
    }

    /// While a machine is disconnected, its packets are lost without an error.
    pub(super) fn set_connected(&self, is_connected: bool) -> Result<()> {
        let master = if is_connected { "master bridge0" } else { "nomaster" };
        ip(&format!("link set port-{} {master}", self.name))
    }

    /// The host's path for a path of the machine. It is short enough for a socket.
    pub(super) fn locate(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.init.pid()).into()
    }

    /// Builds a command whose further arguments are variables, and a program to run in `/home`.
    pub(super) fn enter(&self, user: User) -> Command {
        let id = user as u32;
        let mut command = Command::new("nsenter");
        command.args([&format!("--target={}", self.init.pid()), "--net", "--mount", "setpriv"]);
        command.args([&format!("--reuid={id}"), &format!("--regid={id}"), "--clear-groups"]);
        command.args(["env", "--chdir=/home"]).env_clear();
        command.env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
        command
    }

    /// Builds a command that runs a script, with a timeout that only catches hangs.
    pub(super) fn shell(&self, user: User, script: &str) -> Command {
        let mut command = self.enter(user);
        command.args(["timeout", "--foreground", "5m", "sh", "-ec", script]);
        command
    }

    /// Runs a script, and returns its stdout.
    pub(super) fn run(&self, user: User, script: &str) -> Result<String> {
        output(&mut self.shell(user, script)).with_context(|| format!("on {}", self.name))
    }
}
