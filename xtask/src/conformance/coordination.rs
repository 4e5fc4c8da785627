//! Checks the output and errors of `etcdctl` for watches, leases, locks and elections.

use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::Etcdctl;
use crate::cluster::WAIT_TIME_MAX;
use crate::processes::Guard;
use crate::run::{signal, wait_for};

/// An `etcdctl` process that runs until it is stopped.
struct Running {
    guard: Guard,
    printed: tempfile::NamedTempFile,
}

impl Etcdctl<'_> {
    pub(super) fn check_coordination(&self) -> Result<()> {
        self.leases()?;
        self.watches()?;
        self.interactive_watches()?;
        self.locks()?;
        self.elections()
    }

    /// Starts a long-running command and writes `input` to its stdin, which stays open.
    fn start(&self, arguments: &[&str], input: &str) -> Result<Running> {
        let printed = tempfile::NamedTempFile::new()?;
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(printed.reopen()?).stderr(Stdio::null());
        let mut guard = Guard::spawn(&mut command)?;
        guard.child.stdin.as_mut().context("stdin is not piped")?.write_all(input.as_bytes())?;
        Ok(Running { guard, printed })
    }

    fn grant(&self, seconds: u32) -> Result<String> {
        let printed = self.run(&["lease", "grant", &seconds.to_string()])?;
        let id = printed.split(' ').nth(1).unwrap_or_default().to_owned();
        let expected = format!("lease {id} granted with TTL({seconds}s)");
        ensure!(id.len() == 16 && printed == expected, "lease grant: {printed:?}");
        Ok(id)
    }

    fn leases(&self) -> Result<()> {
        let id = self.grant(600)?;
        self.expect(&["put", "leased", "1", &format!("--lease={id}")], "OK")?;
        let printed = self.run(&["lease", "timetolive", &id, "--keys"])?;
        let start = format!("lease {id} granted with TTL(600s), remaining(");
        let is_right =
            printed.starts_with(&start) && printed.ends_with("), attached keys([leased])");
        ensure!(is_right, "lease timetolive: {printed:?}");
        self.expect(&["lease", "list"], &format!("found 1 leases\n{id}"))?;
        let kept = format!("lease {id} keepalived with TTL(600)");
        self.expect(&["lease", "keep-alive", "--once", &id], &kept)?;
        let mut keeping = self.start(&["lease", "keep-alive", &id], "")?;
        keeping.expect_output(&format!("{kept}\n"))?;
        keeping.stop()?;
        self.expect(&["lease", "revoke", &id], &format!("lease {id} revoked"))?;
        self.expect(&["get", "leased"], "")?;
        self.expect(&["lease", "list"], "found 0 leases")?;
        self.expect(&["lease", "timetolive", &id], &format!("lease {id} already expired"))?;
        let missing = "etcdserver: requested lease not found";
        self.expect_error(&["lease", "revoke", &id], missing)?;
        self.expect_error(&["lease", "keep-alive", "--once", &id], missing)?;
        self.expect_error(&["put", "leased", "1", &format!("--lease={id}")], missing)?;
        self.expect_error(&["lease", "grant", "9000000001"], "etcdserver: too large lease TTL")
    }

    fn watches(&self) -> Result<()> {
        let first = self.cluster.revision()? + 1;
        let since = format!("--rev={first}");
        for arguments in [&["put", "a", "1"][..], &["put", "ab", "2"], &["put", "a", "3"]] {
            self.expect(arguments, "OK")?;
        }
        self.expect(&["del", "a"], "1")?;
        let all = "PUT\na\n1\nPUT\nab\n2\nPUT\na\n3\nDELETE\na\n\n";
        self.start(&["watch", "--prefix", "a", &since], "")?.expect_output(all)?;
        self.start(&["watch", "a", "b", &since], "")?.expect_output(all)?;
        let previous = "PUT\na\n1\nPUT\na\n1\na\n3\nDELETE\na\n3\na\n\n";
        self.start(&["watch", "a", "--prev-kv", &since], "")?.expect_output(previous)?;
        let script = "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
        let with_command = ["watch", "ab", &since, "--", "sh", "-c", script];
        self.start(&with_command, "")?.expect_output("PUT\nab\n2\n\"PUT\" \"ab\" \"2\"\n")?;
        let mut watch = self.start(&["watch", "ab", &since], "")?;
        watch.expect_output("PUT\nab\n2\n")?;
        self.expect(&["put", "ab", "4"], "OK")?;
        watch.expect_output("PUT\nab\n2\nPUT\nab\n4\n")?;
        let last = (first + 2).to_string();
        self.expect(&["compaction", &last], &format!("compacted revision {last}"))?;
        let text = "etcdserver: mvcc: required revision has been compacted";
        self.expect_error(&["watch", "a", &since], text)
    }

    /// Checks several watches and a progress request on one stream.
    fn interactive_watches(&self) -> Result<()> {
        let header = self.cluster.ask(&["put", "b", "1"])?;
        let revision = header["header"]["revision"].as_u64().context("header.revision")?;
        let input = format!("watch b --rev={revision}\nwatch missing\n");
        let mut watches = self.start(&["watch", "--interactive"], &input)?;
        watches.expect_output("PUT\nb\n1\n")?;
        let input = watches.guard.child.stdin.as_mut().context("stdin is not piped")?;
        input.write_all(b"progress\n")?;
        // Both watches receive the notification.
        let progress = format!("progress notify: {revision}\n");
        watches.expect_output(&format!("PUT\nb\n1\n{progress}{progress}"))
    }

    fn locks(&self) -> Result<()> {
        self.expect(&["lock", "door", "--", "sh", "-c", "echo ${ETCD_LOCK_KEY%/*}"], "door")?;
        let mut holder = self.start(&["lock", "door"], "")?;
        let key = holder.key("door/")?;
        let mut waiter = self.start(&["lock", "door"], "")?;
        wait_for("a second lock request", WAIT_TIME_MAX, || {
            let keys = self.run(&["get", "--prefix", "door/", "--keys-only"])?;
            ensure!(keys.lines().filter(|line| !line.is_empty()).count() == 2, "{keys:?}");
            Ok(())
        })?;
        ensure!(waiter.text()?.is_empty(), "two clients hold the lock");
        holder.stop()?;
        ensure!(waiter.key("door/")? != key, "both lock holders have the same key");
        waiter.stop()?;
        self.expect(&["get", "--prefix", "door/"], "")
    }

    fn elections(&self) -> Result<()> {
        let mut observer = self.start(&["elect", "--listen", "chair"], "")?;
        let mut first = self.start(&["elect", "chair", "one"], "")?;
        let one = format!("{}\none\n", first.key("chair/")?);
        observer.expect_output(&one)?;
        let mut second = self.start(&["elect", "chair", "two"], "")?;
        first.stop()?;
        let two = format!("{}\ntwo\n", second.key("chair/")?);
        observer.expect_output(&format!("{one}{two}"))?;
        second.stop()
    }
}

impl Running {
    fn text(&mut self) -> Result<String> {
        Ok(std::fs::read_to_string(self.printed.path())?)
    }

    /// Waits until exactly this was printed.
    fn expect_output(&mut self, expected: &str) -> Result<()> {
        wait_for("etcdctl's output", WAIT_TIME_MAX, || {
            let text = self.text()?;
            ensure!(text == expected, "expected {expected:?}, got {text:?}");
            Ok(())
        })
    }

    /// Waits for the first line, the key of a lock or an election.
    fn key(&mut self, prefix: &str) -> Result<String> {
        wait_for("a key", WAIT_TIME_MAX, || {
            let text = self.text()?;
            let (line, _) = text.split_once('\n').context("no line")?;
            ensure!(line.starts_with(prefix), "{line:?} does not begin with {prefix:?}");
            Ok(line.to_owned())
        })
    }

    /// Stops the command with SIGTERM and waits until it has cleaned up. Avoids SIGINT, which a
    /// shell's background processes ignore.
    fn stop(&mut self) -> Result<()> {
        signal(self.guard.pid(), "TERM")?;
        self.guard.wait_for_end(WAIT_TIME_MAX).map(drop)
    }
}
