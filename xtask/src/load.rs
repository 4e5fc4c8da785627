//! Writers that run while a cluster is disrupted, and the checks on their writes.
//!
//! An unacknowledged write is retried with the same value. Each key thus has one correct value, and
//! an unacknowledged key may or may not exist.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, WAIT_TIME_MAX, etcdctl};
use crate::processes::Guard;
use crate::run::wait_for;

/// A client that writes keys sequentially.
#[derive(Clone, Copy)]
pub(crate) enum Writer {
    /// `kvraft client`, one process for all keys.
    Kvraft,
    /// `etcdctl`, one process per key, with the given value size in bytes.
    Etcdctl(usize),
}

/// An acknowledged write.
pub(crate) struct Write {
    key: String,
    size_bytes: usize,
    at: Instant,
}

#[derive(Default)]
pub(crate) struct Load {
    stop: AtomicBool,
    written: Mutex<Vec<Write>>,
}

impl Load {
    /// Runs `writers` against `cluster` while `work` changes it. Returns the acknowledged writes.
    pub(crate) fn run(
        binary: &Path,
        cluster: &mut Cluster,
        writers: &[Writer],
        work: impl FnOnce(&mut Cluster, &Self) -> Result<()>,
    ) -> Result<Vec<Write>> {
        // Include removed servers and those that join later.
        let servers: Vec<usize> = (0..cluster.servers.len()).collect();
        Self::run_through(&servers, binary, cluster, writers, work)
    }

    /// Like [`Load::run`], but the writers connect only to `servers`.
    pub(crate) fn run_through(
        servers: &[usize],
        binary: &Path,
        cluster: &mut Cluster,
        writers: &[Writer],
        work: impl FnOnce(&mut Cluster, &Self) -> Result<()>,
    ) -> Result<Vec<Write>> {
        let load = Self::default();
        let endpoints: Vec<&str> = servers.iter().map(|at| &*cluster.servers[*at].client).collect();
        let endpoints = endpoints.join(",");
        std::thread::scope(|scope| {
            let load = &load;
            let endpoints = &endpoints;
            let threads: Vec<_> = (0..)
                .zip(writers)
                .map(|(number, writer)| {
                    scope.spawn(move || match writer {
                        Writer::Kvraft => load.kvraft(binary, endpoints, number),
                        Writer::Etcdctl(size) => load.etcdctl(endpoints, number, *size),
                    })
                })
                .collect();
            let worked = work(cluster, load);
            load.stop();
            let ended = threads.into_iter().map(|thread| thread.join().expect("writers return"));
            let ended: Result<()> = ended.collect();
            worked.and(ended)
        })?;
        Ok(load.written.into_inner().expect("writers do not panic"))
    }

    /// Returns the number of acknowledged keys and bytes.
    pub(crate) fn done(&self) -> (usize, usize) {
        let written = self.written.lock().expect("writers do not panic");
        (written.len(), written.iter().map(|write| write.size_bytes).sum())
    }

    /// Waits until `count` more keys are acknowledged.
    pub(crate) fn wait_for_more(&self, count: usize) -> Result<()> {
        let mut done = self.done().0;
        let wanted = done + count;
        // The limit applies to each write, because a busy machine starts `etcdctl` slowly.
        while done < wanted {
            done = wait_for("acknowledged writes", WAIT_TIME_MAX, || {
                let now = self.done().0;
                ensure!(now > done, "{now} of {wanted} keys are acknowledged");
                Ok(now)
            })?;
        }
        Ok(())
    }

    /// Makes the writers return after their current attempt.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Writes keys sequentially, retrying each until it is acknowledged.
    pub(crate) fn write(
        &self,
        writer: usize,
        size_bytes: usize,
        mut put: impl FnMut(&str, &str) -> Result<bool>,
    ) -> Result<()> {
        for number in 0.. {
            let key = key(writer, number);
            let value = value(&key, size_bytes);
            while !put(&key, &value)? {
                if self.is_stopped() {
                    return Ok(());
                }
            }
            let write = Write { key, size_bytes, at: Instant::now() };
            self.written.lock().expect("writers do not panic").push(write);
            if self.is_stopped() {
                break;
            }
        }
        Ok(())
    }

    fn kvraft(&self, binary: &Path, endpoints: &str, writer: usize) -> Result<()> {
        // Merge stderr into stdout to keep errors and results in order.
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$0\" client --endpoints \"$1\" 2>&1"]).arg(binary);
        command.arg(endpoints).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut prompt = Guard::spawn(&mut command)?;
        let mut stdin = prompt.child.stdin.take().context("stdin is not piped")?;
        let stdout = prompt.child.stdout.take().context("stdout is not piped")?;
        let mut answers = BufReader::new(stdout).lines();
        self.write(writer, key(writer, 0).len(), |key, value| {
            writeln!(stdin, "put {key} {value}")?;
            loop {
                let answer = answers.next().context("kvraft client exited")??;
                // Skip progress lines. `--binary` may name a build with the older wording.
                if !answer.starts_with("no response yet") && !answer.starts_with("no answer yet") {
                    return Ok(answer == "OK");
                }
            }
        })
    }

    fn etcdctl(&self, endpoints: &str, writer: usize, size_bytes: usize) -> Result<()> {
        self.write(writer, size_bytes, |key, value| {
            // Use a short timeout, because no response arrives once all servers are down.
            let mut command = etcdctl(endpoints);
            command.args(["--command-timeout=2s", "put", key]).stdin(Stdio::piped());
            let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
            // Ignore write errors: an early exit of etcdctl shows in its exit code.
            drop(child.stdin.take().context("stdin is not piped")?.write_all(value.as_bytes()));
            let output = child.wait_with_output()?;
            Ok(output.status.success() && output.stdout.starts_with(b"OK"))
        })
    }
}

fn key(writer: usize, number: usize) -> String {
    format!("load/{writer}/{number:06}")
}

/// The only value that is ever written to `key`.
fn value(key: &str, size_bytes: usize) -> String {
    let mut value = key.repeat(size_bytes.div_ceil(key.len()));
    value.truncate(size_bytes);
    value
}

/// Returns the longest gap between acknowledgements, across all writers.
pub(crate) fn longest_pause(written: &[Write]) -> Result<Duration> {
    let mut times: Vec<Instant> = written.iter().map(|write| write.at).collect();
    times.sort_unstable();
    times
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .max()
        .context("measuring a pause needs at least two writes")
}

/// Checks that writes never paused longer than `pause_max`, that every acknowledged write exists,
/// and that all servers have the same state.
pub(crate) fn check(cluster: &Cluster, written: &[Write], pause_max: Duration) -> Result<()> {
    let pause = longest_pause(written)?;
    println!("{} writes; longest pause: {pause:.1?}", written.len());
    ensure!(pause <= pause_max, "writes paused for {pause:.1?}");
    verify_writes(cluster, written)
}

/// Checks that every acknowledged write exists and that all servers have the same state.
pub(crate) fn verify_writes(cluster: &Cluster, written: &[Write]) -> Result<()> {
    let mut by_writer: BTreeMap<&str, Vec<&Write>> = BTreeMap::new();
    for write in written {
        let (prefix, _) = write.key.rsplit_once('/').context("a key has no prefix")?;
        by_writer.entry(prefix).or_default().push(write);
    }
    // Read per writer, because a single response would be too large.
    for (prefix, written) in by_writer {
        let printed = cluster.etcdctl(&["get", "--prefix", &format!("{prefix}/")])?;
        let mut lines = printed.lines();
        let pairs = std::iter::from_fn(|| Some((lines.next()?, lines.next()?)));
        let found: BTreeMap<&str, &str> = pairs.collect();
        let size_bytes = written[0].size_bytes;
        let wrong = found.iter().find(|(key, found)| **found != value(key, size_bytes));
        ensure!(wrong.is_none(), "a key has a value that was never written: {wrong:.100?}");
        let lost = written.iter().filter(|write| !found.contains_key(&*write.key)).count();
        ensure!(lost == 0, "{lost} of {} acknowledged writes are lost", written.len());
    }
    println!("all {} acknowledged writes exist", written.len());
    cluster.equal_hashes()
}

#[cfg(test)]
mod tests {
    use super::value;

    #[test]
    fn values_have_the_given_size_and_depend_on_the_key() {
        assert_eq!(value("key", 7), "keykeyk");
        assert_ne!(value("a/1", 100), value("a/2", 100));
    }
}
