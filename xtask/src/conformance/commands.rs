//! Checks the output and errors of `etcdctl` for keys, transactions and endpoints.

use std::{
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Etcdctl;
use crate::cluster::etcdctl;
use crate::run::output;

impl Etcdctl<'_> {
    /// Runs the commands in sequence on a new cluster.
    pub(super) fn check_commands(&self) -> Result<()> {
        self.put_get_del()?;
        self.txn()?;
        self.compaction()?;
        self.endpoints()?;
        self.errors()
    }

    fn put_get_del(&self) -> Result<()> {
        self.expect(&["get", "missing"], "")?;
        for (key, value) in [("a", "1"), ("ab", "2"), ("b", "3")] {
            self.expect(&["put", key, value], "OK")?;
        }
        self.expect(&["get", "a"], "a\n1")?;
        self.expect(&["get", "--prefix", "a"], "a\n1\nab\n2")?;
        self.expect(&["get", "a", "c", "--order=DESCEND", "--limit=2"], "b\n3\nab\n2")?;
        self.expect(&["get", "--prefix", "", "--keys-only"], "a\n\nab\n\nb")?;
        self.expect(&["put", "--prev-kv", "a", "4"], "OK\na\n1")?;
        self.expect(&["del", "--prev-kv", "ab"], "1\nab\n2")?;
        self.expect(&["del", "ab"], "0")?;
        let answer = self.cluster.ask(&["get", "a"])?;
        let pair = &answer["kvs"][0];
        ensure!(
            (&pair["create_revision"], &pair["mod_revision"], &pair["version"])
                == (&Value::from(2), &Value::from(5), &Value::from(2)),
            "a new store must start at revision 1, and each write must add one: {answer}"
        );
        self.expect(&["get", "a", "--rev=2"], "a\n1")
    }

    /// Runs a transaction that `etcdctl` reads from its input.
    fn run_txn(&self, script: &str) -> Result<String> {
        let mut file = tempfile::tempfile()?;
        file.write_all(script.as_bytes())?;
        std::io::Seek::rewind(&mut file)?;
        output(self.command(&["txn"]).stdin(file))
    }

    fn txn(&self) -> Result<()> {
        let script = "value(\"a\") = \"4\"\n\nput a 5\nget b\n\nput a 6\n\n";
        for (outcome, line) in [("SUCCESS", "b\n3"), ("FAILURE", "OK")] {
            let printed = self.run_txn(script)?;
            ensure!(printed.starts_with(outcome) && printed.contains(line), "txn: {printed:?}");
        }
        self.expect(&["get", "a"], "a\n6")
    }

    /// Cuts inputs at every byte, and checks that `kvraft` accepts the same ones as `etcdctl`.
    pub(super) fn check_truncated_input(&self, kvraft: &Path) -> Result<()> {
        let transfer = "value(\"a\") = \"10\"\n\nput a 90\nput b \"1 1\"\n\ndel c\n\n";
        let padded = transfer.replace('\n', " \r\n");
        let inputs = [(&["put", "a"][..], "10"), (&["txn"], transfer), (&["txn"], &padded)];
        for (arguments, input) in inputs {
            for cut in (0..=input.len()).map(|size| &input[..size]) {
                let mut ours = Command::new(kvraft);
                ours.args(arguments).args(["--endpoints", &self.cluster.endpoints()]);
                let before = self.cluster.revision()?;
                let is_accepted = accepts(&mut ours, cut)?;
                let is_unchanged = self.cluster.revision()? == before;
                ensure!(is_accepted || is_unchanged, "the rejected input {cut:?} changed a key");
                let expected = accepts(&mut self.command(arguments), cut)?;
                ensure!(is_accepted == expected, "kvraft and etcdctl disagree on {cut:?}");
            }
        }
        Ok(())
    }

    fn compaction(&self) -> Result<()> {
        let revision = self.cluster.revision()?.to_string();
        self.expect(&["compaction", &revision], &format!("compacted revision {revision}"))?;
        self.expect(&["get", "a"], "a\n6")?;
        self.expect_error(&["get", "a", "--rev=2"], "mvcc: required revision has been compacted")?;
        self.expect_error(
            &["get", "a", "--rev=999999"],
            "mvcc: required revision is a future revision",
        )
    }

    fn endpoints(&self) -> Result<()> {
        let status = self.cluster.ask(&["endpoint", "status"])?;
        let list = status.as_array().context("endpoint status printed no list")?;
        let leaders: Vec<_> = list.iter().map(|one| one["Status"]["leader"].as_u64()).collect();
        ensure!(leaders.len() == 3, "a server is missing: {status}");
        ensure!(leaders.iter().all(|leader| *leader == leaders[0]), "two leaders: {status}");
        ensure!(self.cluster.members()?.len() == 3, "expected three members");
        self.cluster.equal_hashes()?;
        // If an endpoint is written as a URL, `etcdctl` sends an `:authority` that is invalid in
        // HTTP/2. The servers must still accept the request.
        let urls = format!("http://{}", self.cluster.endpoints().replace(',', ",http://"));
        for words in
            ["endpoint status", "endpoint health", "endpoint hashkv", "member list", "get a"]
        {
            output(etcdctl(&urls).args(words.split(' ')))?;
        }
        Ok(())
    }

    fn errors(&self) -> Result<()> {
        self.expect_error(&["put", "", "x"], "key is not provided")?;
        let large = "x".repeat(100_000);
        let puts: String = (0..16).map(|n| format!("put k{n} {large}\n")).collect();
        let answer = self.run_txn(&format!("\n{puts}\n\n"));
        let error = answer.err().context("a request of 1.6 MB was accepted")?.to_string();
        ensure!(error.contains("request is too large"), "unexpected error: {error}");
        self.expect_error(&["lease", "revoke", "1"], "requested lease not found")?;
        self.expect_error(&["role", "get", "missing"], "role name not found")
    }
}

/// Whether the command succeeds with this input.
fn accepts(command: &mut Command, input: &str) -> Result<bool> {
    let (reader, mut writer) = std::io::pipe()?;
    writer.write_all(input.as_bytes())?;
    drop(writer);
    Ok(command.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null()).status()?.success())
}
