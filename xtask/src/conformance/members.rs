//! Checks the output and errors of `etcdctl` for membership changes and leadership transfers.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::cluster::{Cluster, WAIT_TIME_MAX, etcdctl};
use crate::run::{expect_refusal, output, wait_for};

/// Index of the fourth server, which is added and removed.
const NEW: usize = 3;

/// A cluster, and the `etcdctl` that changes it.
struct Members<'a> {
    cluster: &'a mut Cluster,
    program: &'a Path,
}

/// Runs all checks with this `etcdctl`.
pub(crate) fn conform(cluster: &mut Cluster, program: &Path) -> Result<()> {
    let mut members = Members { cluster, program };
    let id = members.added()?;
    members.cluster.join(NEW)?;
    members.cluster.member(NEW, true)?;
    members.promoted(&id)?;
    let voter = members.cluster.member(NEW, false)?;
    ensure!(voter.id == id, "{voter:?} has another id than {id}");
    members.updated(&id)?;
    members.moved()?;
    members.removed(&id)?;
    members.cluster.equal_hashes()
}

impl Members<'_> {
    fn run(&self, arguments: &[&str]) -> Result<String> {
        let usual = etcdctl(&self.cluster.endpoints());
        let mut command = std::process::Command::new(self.program);
        output(command.env("ETCDCTL_API", "3").args(usual.get_args()).args(arguments))
    }

    fn expect(&self, arguments: &[&str], text: &str) -> Result<()> {
        let printed = self.run(arguments)?;
        ensure!(printed.contains(text), "{arguments:?}: {text:?} is missing: {printed:?}");
        Ok(())
    }

    fn refused(&self, arguments: &[&str], text: &str) -> Result<()> {
        expect_refusal(self.run(arguments), arguments, text)
    }

    /// Adds the fourth server as a learner and returns its id.
    fn added(&self) -> Result<String> {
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
        self.expect(&["member", "list"], &unstarted)?;
        self.refused(&add, "etcdserver: Peer URLs already exists")?;
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        self.refused(&["member", "promote", &id], text)?;
        Ok(id)
    }

    fn promoted(&self, id: &str) -> Result<()> {
        let promote = ["member", "promote", id];
        // Retry: the learner catches up shortly after it has published its name.
        let promoted = format!("{id} promoted in cluster");
        wait_for("a promotion", WAIT_TIME_MAX, || self.expect(&promote, &promoted))?;
        self.refused(&promote, "etcdserver: can only promote a learner member")
    }

    fn updated(&self, id: &str) -> Result<()> {
        let url = self.cluster.servers[NEW].peer.replace("127.0.0.1", "http://localhost");
        let urls = format!("--peer-urls={url}");
        self.expect(&["member", "update", id, &urls], &format!("{id} updated in cluster"))?;
        self.expect(&["member", "list"], &url)?;
        let nobody = ["member", "update", "abcdef", "--peer-urls=http://127.0.0.1:1"];
        self.refused(&nobody, "etcdserver: member not found")
    }

    /// Transfers leadership to the fourth server and back.
    fn moved(&mut self) -> Result<()> {
        self.cluster.known.push(NEW);
        let first = self.cluster.leader()?;
        for (from, to) in [(first, NEW), (NEW, first)] {
            let (from, next) =
                (self.cluster.member(from, false)?.id, self.cluster.member(to, false)?.id);
            let moved = format!("Leadership transferred from {from} to {next}");
            self.expect(&["move-leader", &next], &moved)?;
            ensure!(self.cluster.leader()? == to, "another server leads");
        }
        self.refused(&["move-leader", "abcdef"], "etcdserver: bad leader transferee")
    }

    fn removed(&mut self, id: &str) -> Result<()> {
        self.cluster.known.retain(|at| *at != NEW);
        let remove = ["member", "remove", id];
        self.expect(&remove, &format!("{id} removed from cluster"))?;
        self.cluster.wait_for_end(NEW)?;
        self.refused(&remove, "etcdserver: member not found")?;
        ensure!(self.cluster.members()?.len() == 3, "three members are left");
        Ok(())
    }
}
