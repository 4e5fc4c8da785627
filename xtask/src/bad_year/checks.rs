//! The checks of the cluster and its backup, which follow every job and every restart.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::application::{LIST_KEYS, Ledger};
use super::machine::User;
use super::site::block;
use super::{WAIT_TIME_MAX, Year};
use crate::run::{output, wait_for};

const BACKUP: &str = "/var/lib/kvraft-backup/prod";

/// A time at which the backup had saved these writes.
#[derive(Clone)]
pub(super) struct Checkpoint {
    pub(super) time: String,
    pub(super) ledger: Ledger,
}

impl Year<'_> {
    pub(super) fn check(&mut self) -> Result<()> {
        let connect = block("production", "init env")?;
        self.site.open_shell(connect.lines().next().context("the block is empty")?)?;
        self.application.wait_for_writes()?;
        wait_for("three voters", WAIT_TIME_MAX, || self.check_members())?;
        let ledger = self.application.ledger();
        for server in self.servers {
            ledger.check(&self.list_keys(server)?).with_context(|| format!("on {server}"))?;
            wait_for("a denied request", WAIT_TIME_MAX, || self.check_permissions(server))?;
        }
        self.wait_for_backup()?;
        self.site.units.check_running()?;
        println!("all servers and the backup agree with {ledger}");
        Ok(())
    }

    pub(super) fn check_members(&self) -> Result<()> {
        let list = self.site.ask("kvraft member list --write-out json")?;
        let json: serde_json::Value = serde_json::from_str(&list)?;
        let members = json["members"].as_array().context("the list has no members")?;
        let voters = members.iter().filter(|member| member["isLearner"] != true);
        let voters: BTreeSet<_> = voters.filter_map(|member| member["name"].as_str()).collect();
        ensure!(voters == BTreeSet::from(self.servers), "{list}");
        ensure!(members.len() == self.servers.len(), "{list}");
        Ok(())
    }

    /// Checks that authentication is on.
    fn check_permissions(&self, server: &str) -> Result<()> {
        let response = self.application.etcdctl(&self.site.endpoint(server), "get other");
        let error = response.err().context("the application can read outside its prefix")?;
        ensure!(format!("{error:#}").contains("permission denied"), error);
        Ok(())
    }

    /// Reads the application's keys through one server, linearizably.
    pub(super) fn list_keys(&self, server: &str) -> Result<String> {
        let endpoint = self.site.endpoint(server);
        wait_for("a read", WAIT_TIME_MAX, || self.application.etcdctl(&endpoint, LIST_KEYS))
    }

    /// Waits until a restore would have all writes that are acknowledged now.
    pub(super) fn wait_for_backup(&mut self) -> Result<Checkpoint> {
        let ledger = self.application.ledger();
        wait_for("the backup", WAIT_TIME_MAX, || ledger.check(&self.list_saved_keys("")?))?;
        let time = output(Command::new("date").args(["--utc", "+%FT%T.%3NZ"]))?;
        let checkpoint = Checkpoint { time: time.trim().to_owned(), ledger };
        self.checkpoints.push(checkpoint.clone());
        // A time can be restored only if the backup extends beyond it.
        self.application.wait_for_writes()?;
        Ok(checkpoint)
    }

    /// Restores the backup into a temporary server, and reads the application's keys from it.
    pub(super) fn list_saved_keys(&self, flags: &str) -> Result<String> {
        let script = format!("kvraft rehearse {BACKUP} {flags} -- etcdctl {LIST_KEYS}");
        self.site.machine("admin").run(User::Root, &script)
    }

    /// Accepts the loss of writes after `kept`, once a new cluster serves.
    pub(super) fn accept_loss(&self, kept: &Ledger, server: &str) -> Result<()> {
        // After this, the ledger has every acknowledgement of the old cluster.
        self.application.wait_for_writes()?;
        let count = self.application.accept_loss(kept, &self.list_keys(server)?)?;
        ensure!(count > 0, "the new cluster has writes that it should have lost");
        Ok(())
    }
}
