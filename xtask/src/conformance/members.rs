//! Checks the output and errors of `etcdctl` for membership changes and leadership transfers.

use anyhow::{Result, ensure};

use super::Etcdctl;
use crate::cluster::WAIT_TIME_MAX;
use crate::run::wait_for;

/// Index of the fourth server, which is added and removed.
const NEW: usize = 3;

impl Etcdctl<'_> {
    pub(super) fn check_members(&mut self) -> Result<()> {
        let id = self.add_learner()?;
        self.cluster.join(NEW)?;
        self.cluster.member(NEW, true)?;
        self.promote(&id)?;
        let voter = self.cluster.member(NEW, false)?;
        ensure!(voter.id == id, "expected id {id}, got {voter:?}");
        self.update_url(&id)?;
        self.move_leader()?;
        self.remove(&id)?;
        self.cluster.equal_hashes()
    }

    /// Adds the fourth server as a learner and returns its id.
    fn add_learner(&self) -> Result<String> {
        let new = &self.cluster.servers[NEW];
        let url = format!("--peer-urls=http://{}", new.peer);
        let add = ["member", "add", &new.name, "--learner", &url];
        let printed = self.run(&add)?;
        let first = printed.lines().next().unwrap_or_default();
        let id = first.split_whitespace().nth(1).unwrap_or_default().to_owned();
        // Only newer etcdctl releases print "as learner".
        let is_added = first.replace(" as learner", "").contains("added to cluster");
        ensure!(is_added && !id.is_empty(), "member add: {printed:?}");
        let environment = format!("ETCD_NAME=\"{}\"", new.name);
        ensure!(printed.contains(&environment), "{environment} is missing: {printed:?}");
        let unstarted = format!("{id}, unstarted, , http://{}, , true", new.peer);
        self.wait_until_listed(&unstarted)?;
        self.expect_error(&add, "etcdserver: Peer URLs already exists")?;
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        self.expect_error(&["member", "promote", &id], text)?;
        Ok(id)
    }

    fn promote(&self, id: &str) -> Result<()> {
        let promote = ["member", "promote", id];
        // Retry: the learner catches up shortly after it has published its name.
        let promoted = format!("{id} promoted in cluster");
        wait_for("a promotion", WAIT_TIME_MAX, || self.expect_containing(&promote, &promoted))?;
        self.expect_error(&promote, "etcdserver: can only promote a learner member")
    }

    fn update_url(&self, id: &str) -> Result<()> {
        let url = self.cluster.servers[NEW].peer.replace("127.0.0.1", "http://localhost");
        let urls = format!("--peer-urls={url}");
        self.expect_containing(
            &["member", "update", id, &urls],
            &format!("{id} updated in cluster"),
        )?;
        self.wait_until_listed(&url)?;
        let unknown = ["member", "update", "abcdef", "--peer-urls=http://127.0.0.1:1"];
        self.expect_error(&unknown, "etcdserver: member not found")
    }

    /// Transfers leadership to the fourth server and back.
    fn move_leader(&mut self) -> Result<()> {
        self.cluster.known.push(NEW);
        let first = self.cluster.leader()?;
        for (from, to) in [(first, NEW), (NEW, first)] {
            let from = self.cluster.member(from, false)?.id;
            let next = self.cluster.member(to, false)?.id;
            let moved = format!("Leadership transferred from {from} to {next}");
            self.expect_containing(&["move-leader", &next], &moved)?;
            ensure!(self.cluster.leader()? == to, "leadership moved to the wrong server");
        }
        self.expect_error(&["move-leader", "abcdef"], "etcdserver: bad leader transferee")
    }

    fn remove(&mut self, id: &str) -> Result<()> {
        self.cluster.known.retain(|at| *at != NEW);
        let remove = ["member", "remove", id];
        self.expect_containing(&remove, &format!("{id} removed from cluster"))?;
        self.cluster.wait_for_end(NEW)?;
        self.expect_error(&remove, "etcdserver: member not found")?;
        wait_for("the removal", WAIT_TIME_MAX, || {
            ensure!(self.cluster.members()?.len() == 3, "expected three members");
            Ok(())
        })
    }

    /// etcdctl 3.4 lists the local state of any one member, which may lag.
    fn wait_until_listed(&self, text: &str) -> Result<()> {
        let check = || self.expect_containing(&["member", "list"], text);
        wait_for("the member list", WAIT_TIME_MAX, check)
    }
}
