//! The machines of the guides, and an operator who types the guides' commands on them.
//!
//! The commands `sudo`, `scp` and `systemctl` are interpreted here. All others run in a shell.

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_harness::{code_blocks, substitute};

use super::machine::{Machine, User, create_bridge};
use super::units::Units;

/// Their addresses count up from 10.0.0.1, as in the guides.
const MACHINES: [&str; 7] = ["a", "b", "c", "d", "e", "admin", "app"];

/// The commands that ask for confirmation at a terminal.
const ASKING_COMMANDS: [&str; 3] = ["kvraft recover ", "kvraft restore ", "kvraft revert "];

/// Returns the only shell block of a guide that contains `words`.
pub(super) fn block(guide: &str, words: &str) -> Result<String> {
    let mut blocks = code_blocks(&format!("docs/guides/{guide}.md"), "sh");
    blocks.retain(|block| block.contains(words));
    ensure!(blocks.len() == 1, "{guide}.md has {} blocks with {words:?}", blocks.len());
    Ok(blocks.remove(0))
}

/// Returns the first command in a guide's sentences that starts with `words`.
pub(super) fn quoted(guide: &str, words: &str) -> Result<String> {
    let path = kvraft_harness::repository_path(&format!("docs/guides/{guide}.md"));
    let text = std::fs::read_to_string(path)?;
    let mut spans = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let found = spans.find(|span| span.starts_with(words));
    found.map(str::to_owned).with_context(|| format!("{guide}.md does not quote {words:?}"))
}

pub(super) struct Site {
    machines: Vec<Machine>,
    pub(super) units: Units,
    /// The commands that set the variables of the operator's shell on `admin`.
    exports: String,
    command_count: usize,
}

impl Site {
    pub(super) fn new(folder: &Path) -> Result<Self> {
        create_bridge()?;
        let boot = |(number, name)| Machine::boot(folder, name, format!("10.0.0.{number}"));
        let machines = (1..).zip(MACHINES).map(boot).collect::<Result<_>>()?;
        Ok(Self { machines, units: Units::default(), exports: String::new(), command_count: 0 })
    }

    pub(super) fn machine(&self, name: &str) -> &Machine {
        let found = self.machines.iter().find(|machine| machine.name == name);
        found.expect("the jobs name only existing machines")
    }

    pub(super) fn endpoint(&self, name: &str) -> String {
        format!("https://{}:2379", self.machine(name).address)
    }

    pub(super) fn take_command_count(&mut self) -> usize {
        std::mem::take(&mut self.command_count)
    }

    /// Types the only block of a guide that contains `words`, after applying `changes` to it.
    pub(super) fn follow(
        &mut self,
        machine: &str,
        (guide, words): (&str, &str),
        changes: &[(&str, &str)],
    ) -> Result<()> {
        let commands = substitute(&block(guide, words)?, changes).replace("\\\n", "");
        commands.lines().try_for_each(|line| self.type_line(machine, line, 0).map(drop))
    }

    /// Runs and counts a command of a procedure, checks its exit code, and returns its output.
    pub(super) fn type_line(&mut self, name: &str, line: &str, code: i32) -> Result<String> {
        println!("{name}$ {line}");
        self.command_count += 1;
        let printed = self.interpret(name, line, code);
        let printed = printed.with_context(|| format!("`{line}` on {name}"))?;
        printed.lines().for_each(|line| println!("    {line}"));
        Ok(printed)
    }

    fn interpret(&mut self, name: &str, line: &str, code: i32) -> Result<String> {
        ensure!(!line.contains([';', '|', '&']), "a line must be a single command");
        let machine = self.machine(name).clone();
        let exports = if name == "admin" { self.exports.as_str() } else { "" };
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            ["sudo", "systemctl", ref arguments @ ..] => {
                self.units.systemctl(&machine, arguments)?
            }
            ["scp", "-r", source, target] => self.copy(&machine, User::Operator, source, target)?,
            ["sudo", "scp", "-r", source, target] => {
                // Without a user's name, root would log in as root.
                let target = target.strip_prefix("\"$USER\"@").context("root cannot log in")?;
                self.copy(&machine, User::Root, source, target)?;
            }
            ["eval", ..] => self.open_shell(line)?,
            ["sudo", "-E", ref rest @ ..] => {
                return run(&machine, User::Root, &format!("{exports}{}", rest.join(" ")), code);
            }
            ["sudo", ref rest @ ..] => return run(&machine, User::Root, &rest.join(" "), code),
            _ => return run(&machine, User::Operator, &format!("{exports}{line}"), code),
        }
        Ok(String::new())
    }

    /// Copies a folder to the operator's home at `target`, which has the form `ADDRESS:`.
    fn copy(&self, from: &Machine, user: User, source: &str, target: &str) -> Result<()> {
        let is_target = |machine: &&Machine| target.strip_suffix(':') == Some(&machine.address);
        let Some(to) = self.machines.iter().find(is_target) else { bail!("unknown host {target}") };
        from.run(user, &format!("cp -r {source} /mnt/{}/home/", to.name))?;
        to.run(User::Root, "chown -R operator: /home").map(drop)
    }

    /// Starts a new shell on `admin`, in which `line` sets the variables.
    pub(super) fn open_shell(&mut self, line: &str) -> Result<()> {
        let script = format!("{line}\nexport -p | grep KVRAFT_");
        self.exports = self.machine("admin").run(User::Operator, &script)?;
        Ok(())
    }

    /// Runs a script that is no part of a procedure in the operator's shell on `admin`.
    pub(super) fn ask(&self, script: &str) -> Result<String> {
        self.machine("admin").run(User::Operator, &format!("{}{script}", self.exports))
    }

    pub(super) fn crash(&mut self, name: &str) {
        let machine = self.machine(name).clone();
        self.units.kill(&machine, "kvraft");
    }

    /// Kills all servers, and then starts them together.
    pub(super) fn crash_and_boot(&mut self, names: &[&str]) -> Result<()> {
        let machines: Vec<_> = names.iter().map(|name| self.machine(name).clone()).collect();
        names.iter().for_each(|name| self.crash(name));
        machines.iter().try_for_each(|machine| self.units.spawn(machine, "kvraft"))?;
        machines.iter().try_for_each(|machine| self.units.wait_until_ready(machine, "kvraft"))
    }
}

/// Runs a script, confirms if it asks, and returns its stdout and stderr.
fn run(machine: &Machine, user: User, script: &str, code: i32) -> Result<String> {
    let is_asking = ASKING_COMMANDS.iter().any(|command| script.contains(command));
    let mut shell = match is_asking {
        true => machine.shell(user, "script --quiet --return --command \"$SCRIPT\" /dev/null"),
        false => machine.shell(user, "eval \"$SCRIPT\" </dev/null 2>&1"),
    };
    shell.env("SCRIPT", script).env("TERM", "dumb");
    let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    // Ignore write errors: a command that does not ask may have exited already.
    drop(child.stdin.take().context("stdin is not piped")?.write_all(b"yes\n"));
    let output = child.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stdout).replace('\r', "");
    ensure!(output.status.code() == Some(code), "{}, not {code}:\n{printed}", output.status);
    Ok(printed)
}
