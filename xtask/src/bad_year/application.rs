//! The application `web`, which writes with `etcdctl`, and the ledger of its acknowledged writes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::WAIT_TIME_MAX;
use super::machine::{Machine, User};
use crate::load::Load;
use crate::run::wait_for;

/// Leaves the CPU to the servers.
const WRITE_PAUSE: Duration = Duration::from_millis(100);
const VALUE_SIZE_BYTES: usize = 40;

/// Prints each key of the application, and its value on the next line.
pub(super) const LIST_KEYS: &str = "get web/ --prefix";

#[derive(Clone)]
struct Write {
    key: String,
    value: String,
    /// The id of the cluster that acknowledged the write.
    cluster: u64,
    revision: u64,
    /// Whether a recovery or restore has discarded the write, as its guide announces.
    is_lost: bool,
}

/// The acknowledged writes, in their order.
#[derive(Clone, Default)]
pub(super) struct Ledger(Vec<Write>);

fn parse_listing(listing: &str) -> BTreeMap<&str, &str> {
    let mut lines = listing.lines().skip_while(|line| !line.starts_with("web/"));
    std::iter::from_fn(|| Some((lines.next()?, lines.next()?))).collect()
}

impl Ledger {
    /// Checks that the output of [`LIST_KEYS`] has every write, apart from those that are lost.
    pub(super) fn check(&self, listing: &str) -> Result<()> {
        let found = parse_listing(listing);
        for Write { key, value, is_lost, .. } in &self.0 {
            match found.get(key.as_str()) {
                None => ensure!(*is_lost, "the acknowledged write of {key} is lost"),
                Some(found) => {
                    ensure!(!is_lost, "{key} has returned from an abandoned history");
                    ensure!(found == value, "{key} has the value {found}, not {value}");
                }
            }
        }
        for pair in self.0.windows(2) {
            ensure!(pair[1].revision > pair[0].revision, "{} reuses a revision", pair[1].key);
        }
        Ok(())
    }

    /// Drops the first write that `listing` lacks, and all later ones.
    pub(super) fn truncate_to(&mut self, listing: &str) {
        let found = parse_listing(listing);
        let is_covered = |write: &&Write| write.is_lost || found.contains_key(write.key.as_str());
        self.0.truncate(self.0.iter().take_while(is_covered).count());
    }

    /// Accepts that a new cluster has lost the newest writes of the one that acknowledged `kept`.
    /// `listing` shows where the loss begins, which must be after `kept`.
    fn accept_loss(&mut self, kept: &Self, listing: &str) -> Result<usize> {
        let found = parse_listing(listing);
        let old_cluster = kept.0.last().context("no write is kept")?.cluster;
        let later = self.0[kept.0.len()..].iter_mut();
        let lost = later.skip_while(|write| found.contains_key(write.key.as_str()));
        let mut count = 0;
        for write in lost.take_while(|write| write.cluster == old_cluster) {
            write.is_lost = true;
            count += 1;
        }
        Ok(count)
    }
}

impl fmt::Display for Ledger {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lost = self.0.iter().filter(|write| write.is_lost).count();
        write!(
            formatter,
            "{} acknowledged writes, of which {lost} are lost as announced",
            self.0.len()
        )
    }
}

/// The application's home has its certificate in `web`, and its endpoints in `endpoints`.
pub(super) struct Application {
    pub(super) machine: Machine,
    load: Load,
    ledger: Mutex<Ledger>,
}

impl Application {
    pub(super) fn new(machine: Machine) -> Self {
        Self { machine, load: Load::default(), ledger: Mutex::default() }
    }

    /// Writes new keys until `work` returns. A write is retried until it is acknowledged.
    pub(super) fn write_during(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        std::thread::scope(|scope| {
            let put = |key: &str, value: &str| self.put(key, value);
            let writer = scope.spawn(move || self.load.write(0, VALUE_SIZE_BYTES, put));
            // The scope waits for the writer, so a panic must stop it too.
            let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            self.load.stop();
            writer.join().expect("the writer does not panic")?;
            worked.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn put(&self, key: &str, value: &str) -> Result<bool> {
        std::thread::sleep(WRITE_PAUSE);
        let key = format!("web/{key}");
        let put = format!("put {key} {value} --write-out json");
        let Ok(response) = self.etcdctl("$(cat endpoints)", &put) else { return Ok(false) };
        let response: serde_json::Value = serde_json::from_str(&response)?;
        let field = |name| response["header"][name].as_u64().context("the header is incomplete");
        let cluster = field("cluster_id")?;
        let revision = field("revision")?;
        let value = value.to_owned();
        self.lock().0.push(Write { key, value, cluster, revision, is_lost: false });
        Ok(true)
    }

    pub(super) fn etcdctl(&self, endpoints: &str, arguments: &str) -> Result<String> {
        let login = "--cacert web/ca.crt --cert web/web.crt --key web/web.key";
        let script = format!("etcdctl --endpoints {endpoints} {login} {arguments}");
        self.machine.run(User::Operator, &script)
    }

    pub(super) fn wait_for_writes(&self) -> Result<()> {
        wait_for("the application", WAIT_TIME_MAX, || self.load.wait_for_more(5))
    }

    /// Returns the writes that have been acknowledged so far.
    pub(super) fn ledger(&self) -> Ledger {
        self.lock().clone()
    }

    /// See [`Ledger::accept_loss`].
    pub(super) fn accept_loss(&self, kept: &Ledger, listing: &str) -> Result<usize> {
        self.lock().accept_loss(kept, listing)
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("the writer does not panic")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The write of `web/N` comes from the cluster at index N.
    fn ledger(clusters: &[u64]) -> Ledger {
        let write = |(revision, cluster): (u64, &u64)| Write {
            key: format!("web/{revision}"),
            value: "x".to_owned(),
            cluster: *cluster,
            revision,
            is_lost: false,
        };
        Ledger((0..).zip(clusters).map(write).collect())
    }

    #[test]
    fn only_the_newest_writes_of_the_old_cluster_may_be_lost() {
        let cases = [("01234", true), ("0134", true), ("034", true)];
        let faults = [("134", false), ("0234", false), ("014", false), ("013", false)];
        for (keys, is_accepted) in cases.into_iter().chain(faults) {
            let listing: Vec<_> = keys.chars().map(|key| format!("web/{key}\nx\n")).collect();
            let listing = listing.concat();
            let mut all = ledger(&[7, 7, 7, 8, 8]);
            all.accept_loss(&ledger(&[7]), &listing).unwrap();
            assert_eq!(all.check(&listing).is_ok(), is_accepted, "{keys}");
        }
    }
}
