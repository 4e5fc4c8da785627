//! The year's failures, and the procedures that the guides give for them.
//!
//! A step that a guide gives only in words is typed here, and counts as a command too.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kvraft_harness::substitute;

use super::application::LIST_KEYS;
use super::machine::User;
use super::site::{block, quoted};
use super::{WAIT_TIME_MAX, Year};
use crate::run::wait_for;

/// The exit code of a `kvraft revert` that has only listed deletions.
const EXIT_LISTED: i32 = 2;

impl Year<'_> {
    pub(super) fn set_up(&mut self) -> Result<()> {
        self.site.follow("admin", ("production", "kvraft init prod"), &[])?;
        self.site.follow("admin", ("production", "scp -r"), &[])?;
        self.install_on_servers(("production", "--new-cluster"))?;
        self.site.follow("admin", ("production", "init env"), &[])?;
        self.site.follow("admin", ("production", "init client"), &[])?;
        self.site.follow("admin", ("production", "kvraft-backup"), &[])?;
        // Deploying an application is no part of the cluster's set-up.
        self.site.ask("cp -r prod/clients/web /mnt/app/home/")?;
        self.update_endpoints()
    }

    pub(super) fn replace_disk(&mut self, server: &str) -> Result<()> {
        self.site.type_line(server, "sudo systemctl stop kvraft", 0)?;
        self.site.machine(server).erase_data()?;
        self.application.wait_for_writes()?;
        self.site.type_line(server, "sudo systemctl start kvraft", 0).map(drop)
    }

    /// The server loses its settings and certificates with its data.
    pub(super) fn reinstall(&mut self, server: &str) -> Result<()> {
        self.site.crash(server);
        self.site.machine(server).reinstall()?;
        self.application.wait_for_writes()?;
        let copy = format!("scp -r {}:", self.folder_and_host(server));
        self.site.type_line("admin", &copy, 0)?;
        let install = quoted("operations", "sudo kvraft init install NAME")?;
        self.site.type_line(server, &install.replace("NAME", server), 0)?;
        self.site.type_line(server, "sudo systemctl enable --now kvraft", 0).map(drop)
    }

    pub(super) fn replace(&mut self, old: &'static str, new: &'static str) -> Result<()> {
        self.site.crash(old);
        self.site.machine(old).set_connected(false)?;
        self.application.wait_for_writes()?;
        let others = self.servers_except(old);
        let pids = self.pids(&others);
        let settings = self.read_settings(&others)?;
        let added = format!("{new}={} --replace {old}", self.site.machine(new).address);
        let copied = self.folder_and_host(new);
        let changes = [("d=10.0.0.4 --replace c", &*added), ("prod/d 10.0.0.4", &copied)];
        self.site.follow("admin", ("operations", "init add"), &changes)?;
        let install = format!("install {new}");
        self.site.follow(new, ("operations", "init install d"), &[("install d", &install)])?;
        self.site.follow("admin", ("operations", "init install prod/admin"), &[])?;
        ensure!(self.pids(&others) == pids, "another server has restarted");
        ensure!(self.read_settings(&others)? == settings, "another server has new settings");
        self.servers = self.servers.map(|server| if server == old { new } else { server });
        self.update_endpoints()
    }

    /// The survivor falls behind. Then one other server loses its data, and one keeps it.
    pub(super) fn recover(&mut self, survivor: &str) -> Result<()> {
        let others = self.servers_except(survivor);
        self.site.machine(survivor).set_connected(false)?;
        self.application.wait_for_writes()?;
        // The backup then has writes that the recovered cluster lacks.
        self.wait_for_backup()?;
        others.iter().for_each(|server| self.site.crash(server));
        self.site.machine(others[0]).run(User::Root, "rm -r /var/lib/kvraft/data/*")?;
        self.site.machine(survivor).set_connected(true)?;
        let endpoint = self.site.endpoint(survivor);
        let read = format!("kvraft {LIST_KEYS} --consistency s --endpoints {endpoint}");
        let mut kept = self.application.ledger();
        kept.truncate_to(&wait_for("the survivor's keys", WAIT_TIME_MAX, || self.site.ask(&read))?);

        for server in self.servers {
            self.site.follow(server, ("operations", "systemctl stop"), &[])?;
        }
        self.site.follow(survivor, ("operations", "sudo kvraft recover"), &[])?;
        for server in others {
            self.site.follow(server, ("operations", "sudo mv"), &[])?;
        }
        self.accept_loss(&kept, survivor)
    }

    pub(super) fn restore(&mut self, chosen: &str) -> Result<()> {
        let checkpoint = self.wait_for_backup()?;
        self.site.ask("kvraft del web/ --prefix && kvraft user delete web")?;

        for server in self.servers {
            self.site.follow(server, ("backups", "systemctl stop"), &[])?;
        }
        let host = self.site.machine(chosen).address.clone();
        self.site.follow("admin", ("backups", "sudo scp"), &[("10.0.0.1", &host)])?;
        let time = [("2026-12-20T14:05:00Z", &*checkpoint.time)];
        self.site.follow(chosen, ("backups", "sudo kvraft restore"), &time)?;
        for server in self.servers_except(chosen) {
            self.site.follow(server, ("backups", "sudo mv"), &[])?;
        }
        self.accept_loss(&checkpoint.ledger, chosen)
    }

    pub(super) fn renew(&mut self) -> Result<()> {
        let pids = self.pids(&self.servers);
        self.site.follow("admin", ("security", "init renew prod\n"), &[])?;
        let old = self.read_certificates()?;
        self.distribute()?;
        let new = self.read_certificates()?;
        ensure!(new.iter().all(|it| !old.contains(it)), "a certificate was not renewed");
        ensure!(self.pids(&self.servers) == pids, "a server has restarted");
        Ok(())
    }

    pub(super) fn replace_ca(&mut self) -> Result<()> {
        let application = &self.application.machine;
        application.run(User::Operator, "cp -r web leaked")?;
        self.site.follow("admin", ("security", "--new-ca"), &[])?;
        self.distribute()?;
        self.site.follow("admin", ("security", "--drop-old-ca"), &[])?;
        self.distribute()?;
        for server in self.servers {
            self.site.follow(server, ("security", "systemctl restart"), &[])?;
            self.site.type_line("admin", &quoted("security", "kvraft status")?, 0)?;
        }
        for server in self.servers {
            let login = "--cacert web/ca.crt --cert leaked/web.crt --key leaked/web.key";
            let read =
                format!("kvraft get web/ {login} --endpoints {}", self.site.endpoint(server));
            let error = application.run(User::Operator, &read).err();
            let error = error.with_context(|| format!("{server} accepts an old certificate"))?;
            ensure!(format!("{error:#}").contains("does not trust the CA"), error);
        }
        Ok(())
    }

    /// Deletes the application's keys twice. The second deletion is only in the backup.
    pub(super) fn undo_deletions(&mut self) -> Result<()> {
        let prefix = [("user/", "web/")];
        let revision = self.delete_keys()?;
        let list = substitute(&quoted("revert", "kvraft revert user/ --prefix")?, &prefix);
        self.revert(&list, "", revision)?;
        self.application.ledger().check(&self.list_keys(self.servers[0])?)?;

        let revision = self.delete_keys()?;
        wait_for("the backup of the deletion", WAIT_TIME_MAX, || {
            self.list_saved_keys(&format!("--revision {}", revision + 1))
        })?;
        self.site.ask(&format!("kvraft compact {}", revision + 1))?;
        let list = substitute(&block("revert", "--from")?, &prefix);
        self.revert(list.trim(), "sudo -E ", revision)
    }

    /// Also restores every earlier state, including those of abandoned histories.
    pub(super) fn rehearse(&mut self) -> Result<()> {
        self.site.follow("admin", ("backups", "kvraft rehearse"), &[])?;
        for checkpoint in &self.checkpoints {
            let flag = format!("--at {}", checkpoint.time);
            checkpoint.ledger.check(&self.list_saved_keys(&flag)?).context(flag)?;
        }
        println!("restored {} earlier states", self.checkpoints.len());
        Ok(())
    }

    /// Returns the revision of the deletion.
    fn delete_keys(&self) -> Result<u64> {
        let response = self.site.ask("kvraft del web/ --prefix --write-out json")?;
        let response: serde_json::Value = serde_json::from_str(&response)?;
        self.application.wait_for_writes()?;
        response["header"]["revision"].as_u64().context("the response has no revision")
    }

    /// Lists the deletions, and runs the command that is printed for the one at `revision`.
    fn revert(&mut self, list: &str, sudo: &str, revision: u64) -> Result<()> {
        let printed = self.site.type_line("admin", list, EXIT_LISTED)?;
        let heading = format!("revision {revision}:");
        let undo = printed.lines().skip_while(|line| !line.starts_with(&heading)).nth(1);
        let undo = undo.with_context(|| format!("the deletion at {revision} is not listed"))?;
        self.site.type_line("admin", &format!("{sudo}{}", undo.trim()), 0).map(drop)
    }

    /// Steps 2 to 4 of a renewal.
    fn distribute(&mut self) -> Result<()> {
        let [a, b, c] = self.servers.map(|server| self.folder_and_host(server));
        let changes = [("prod/a 10.0.0.1", &*a), ("prod/b 10.0.0.2", &b), ("prod/c 10.0.0.3", &c)];
        self.site.follow("admin", ("security", "scp -r"), &changes)?;
        self.install_on_servers(("security", "init install a"))?;
        let copy = format!("scp -r prod/clients/web {}:", self.application.machine.address);
        self.site.type_line("admin", &copy, 0)?;
        self.application.wait_for_writes()
    }

    /// Follows a block that installs the folder `a` on every server, with that server's name.
    fn install_on_servers(&mut self, block: (&str, &str)) -> Result<()> {
        for server in self.servers {
            self.site.follow(server, block, &[("install a", &format!("install {server}"))])?;
        }
        Ok(())
    }

    fn update_endpoints(&self) -> Result<()> {
        let endpoints = self.servers.map(|server| self.site.endpoint(server)).join(",");
        Ok(fs::write(self.application.machine.locate("/home/endpoints"), endpoints)?)
    }

    fn servers_except(&self, omitted: &str) -> Vec<&'static str> {
        self.servers.into_iter().filter(|server| *server != omitted).collect()
    }

    /// The arguments with which `scp` copies a server's folder.
    fn folder_and_host(&self, server: &str) -> String {
        format!("prod/{server} {}", self.site.machine(server).address)
    }

    fn pids(&self, servers: &[&str]) -> Vec<Option<u32>> {
        let pid = |server: &&str| self.site.units.pid(self.site.machine(server), "kvraft");
        servers.iter().map(pid).collect()
    }

    fn read_settings(&self, servers: &[&str]) -> Result<Vec<String>> {
        let path = |server| self.site.machine(server).locate("/etc/kvraft/server.toml");
        servers.iter().map(|server| Ok(fs::read_to_string(path(server))?)).collect()
    }

    /// Returns the installed certificates of the servers, the backup and the application.
    fn read_certificates(&self) -> Result<Vec<String>> {
        let mut files = vec![("admin", "/etc/kvraft/admin/root.crt"), ("app", "/home/web/web.crt")];
        for server in self.servers {
            files.extend([(server, "/etc/kvraft/server.crt"), (server, "/etc/kvraft/peer.crt")]);
        }
        let read = |(name, path)| Ok(fs::read_to_string(self.site.machine(name).locate(path))?);
        files.into_iter().map(read).collect()
    }
}
