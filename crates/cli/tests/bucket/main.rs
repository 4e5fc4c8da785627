//! Tests backups in a real S3 server, with faults between it and the program.
//!
//! These tests take minutes, so they run only with `cargo test -p kvraft --test bucket`.
//! `KVRAFT_TEST_STORE` selects the server, and `PROPTEST_RNG_SEED` another history.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../support/evidence.rs"]
mod evidence;
mod http;
mod lifecycle;
#[expect(dead_code, reason = "the other suite uses the rest")]
#[path = "../support/nodes.rs"]
mod nodes;
mod proxy;
mod store;

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Output},
    thread,
    time::Duration,
};

use kvraft_base::Prng;
use kvraft_client::Client;
use kvraft_http::Request;
use kvraft_launcher::Guard;
use tokio::runtime::Runtime;

use self::{
    nodes::{KVRAFT, Node, TEST_TIME_MAX, assert_fails, assert_succeeds, combined, success},
    proxy::{FAULTS, Proxy},
    store::{KEYS, Store},
};

const PREFIX: &str = "s3://backups/prod";

/// A cluster and a store.
struct Site {
    folder: PathBuf,
    server: Node,
    client: Client,
    runtime: Runtime,
    store: Store,
    proxy: Proxy,
    prng: Prng,
}

impl Site {
    fn start() -> Self {
        let seed = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().unwrap());
        println!("seed {seed}");
        let folder = nodes::folder("bucket");
        let prng = Prng::new(seed);
        let store = Store::start(&folder.join("store"));
        let proxy = Proxy::start(store.port, prng.fork("proxy"));
        let server = nodes::cluster("bucket-cluster", 1).remove(0);
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(async { server.connect() });
        Self { folder, server, client, runtime, store, proxy, prng }
    }

    /// Every command gets keys and an endpoint, because it would otherwise contact a cloud.
    fn command(&self, line: &str) -> Command {
        let line = line.replace("s3://backups", &format!("s3://{}", self.store.bucket));
        let mut command = Command::new(KVRAFT);
        command.args(line.split_whitespace()).current_dir(&self.folder).env_clear().envs(KEYS);
        command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.proxy.port));
        command.env("KVRAFT_ENDPOINTS", &self.server.client);
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn back_up(&self, arguments: &str) -> Backup {
        let address = kvraft_ports::free_address();
        let log = self.folder.join(format!("backup-{}.log", address.port()));
        let line = format!("backup --continuous {arguments} --listen-metrics {address}");
        Backup { running: nodes::spawn(&mut self.command(&line), &log), log, metrics: address }
    }

    fn put(&mut self, key: String, size_bytes: usize) -> i64 {
        let mut value = vec![0; size_bytes];
        self.prng.fill(&mut value);
        self.runtime.block_on(self.client.put(key, value)).unwrap().header.unwrap().revision
    }

    /// Makes random changes, and returns the last revision.
    fn change(&mut self, count: u64) -> i64 {
        let mut change = || {
            // Spread the changes over several commits.
            thread::sleep(Duration::from_millis(self.prng.below(200)));
            let [deleted, key] = [(); 2].map(|()| format!("k{}", self.prng.below(20)));
            self.runtime.block_on(self.client.delete(deleted)).unwrap();
            let size_bytes = self.prng.one_of(&[1, 10, 100, 1000, 10_000]);
            self.put(key, size_bytes)
        };
        (0..count).map(|_| change()).max().unwrap()
    }

    /// Restores, compares the hash of all history with the cluster's, and returns the revision.
    fn restore(&self, arguments: &str) -> i64 {
        let printed =
            success(&self.run(&format!("restore {arguments} --keep-revisions --data-dir new")));
        fs::remove_dir_all(self.folder.join("new")).unwrap();
        let revision = number_after("revision ", &printed).unwrap();
        let endpoint = self.client.endpoints().next().unwrap().0;
        let hash = self.runtime.block_on(self.client.hash_kv(endpoint, revision)).unwrap().hash;
        assert_eq!(number_after("hash ", &printed), Some(hash.into()), "{printed}");
        revision
    }
}

fn number_after(label: &str, text: &str) -> Option<i64> {
    text.split_once(label)?.1.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()
}

struct Backup {
    running: Guard,
    log: PathBuf,
    metrics: SocketAddr,
}

impl Backup {
    /// Returns the body of a successful response from the metrics address.
    fn get(&self, path: &str) -> Option<String> {
        let response =
            Request::new(self.metrics, &format!("GET {path}"), "").send_blocking().ok()?;
        response.status.is_success().then_some(response.body)
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn stop(&mut self) {
        self.running.signal("TERM").unwrap();
        assert!(self.running.wait_for_end(TEST_TIME_MAX).unwrap().success(), "{}", self.log());
    }

    /// Waits until a metric reaches `least`, and returns its value.
    fn wait_for(&mut self, metric: &str, least: i64) -> i64 {
        let reached = kvraft_wait::retry(TEST_TIME_MAX, || {
            assert!(self.running.child.try_wait().unwrap().is_none(), "exited: {}", self.log());
            let page = self.get("/metrics").unwrap_or_default();
            let value = number_after(&format!("\nkvraft_backup_{metric} "), &page);
            value.filter(|value| *value >= least).ok_or_else(|| self.log())
        });
        reached.unwrap()
    }
}

#[test]
fn generated_history_restores_despite_kills_and_faults() {
    let mut site = Site::start();
    site.proxy.state.lock().percent = 20;
    let mut first = 0;
    for round in 0..6 {
        // The first rounds keep everything, and the others prune.
        let keep = if round < 3 { "1h" } else { "8s" };
        let mut backup = site.back_up(&format!("{PREFIX} --base-every 5s --keep {keep}"));
        let missed = site.change(10);
        backup.wait_for("restorable", 1);
        let count = site.prng.between(20, 100);
        site.change(count);
        let durable = backup.wait_for("revision", missed);
        assert!(site.restore(PREFIX) >= durable);
        success(&site.run(&format!("backup --verify {PREFIX}")));
        drop(backup);
        // A delayed commit of the killed process would look like another writer.
        site.proxy.drain();
        let newest = site.restore(PREFIX);
        assert!(newest >= durable, "{newest} < {durable}");
        let verified = success(&site.run(&format!("backup --verify {PREFIX}")));
        let oldest = number_after("revisions ", &verified);
        let end = number_after(" to ", &verified);
        let oldest = oldest.unwrap();
        assert!(end.unwrap() >= durable, "{verified}");
        first = if round == 0 { oldest } else { first };
        assert_eq!(oldest > first, round >= 3, "{verified}");
        for _ in 0..4 {
            let wanted = site.prng.between(oldest.cast_unsigned(), end.unwrap().cast_unsigned());
            assert_eq!(
                site.restore(&format!("{PREFIX} --revision {wanted}")),
                wanted.cast_signed()
            );
        }
    }
    assert!(FAULTS.iter().all(|fault| site.proxy.state.lock().injected.contains(fault)));
}

#[test]
fn one_writer_outlasts_an_outage_and_is_fenced_after_a_takeover() {
    let mut site = Site::start();
    let mut first = site.back_up(PREFIX);
    first.wait_for("restorable", 1);
    let line = format!("backup --continuous {PREFIX}");
    assert_fails(&site.run(&line), &["another process is writing"]);
    let other = nodes::cluster("bucket-other", 1);
    let output = site.command(&line).env("KVRAFT_ENDPOINTS", &other[0].client).output().unwrap();
    assert_fails(&output, &["another cluster"]);
    assert_fails(&site.run(&format!("backup {PREFIX}")), &["is a prefix"]);

    for path in ["/readyz", "/metrics?ready"] {
        assert_eq!(first.get(path).unwrap(), "ok\n");
    }
    site.proxy.state.lock().is_down = true;
    let revision = site.put("large".into(), 1_200_000);
    first.wait_for("age_seconds", 20);
    assert!(first.log().contains("the bucket is unavailable"), "{}", first.log());
    site.proxy.state.lock().is_down = false;
    first.wait_for("revision", revision);

    first.running.signal("STOP").unwrap();
    site.store.request("PUT", &format!("prod/base-{:020}.db.1.[1000-2099]", 1), b"").unwrap();
    let mut second = site.back_up(PREFIX);
    second.wait_for("revision", site.change(5));
    // The next writer prunes the manifest that the first one will try to create.
    for _ in 0..12 {
        second.wait_for("revision", site.change(1));
    }
    second.stop();
    second = site.back_up(PREFIX);
    let manifests = || site.store.list("prod/manifests/").len();
    site.server.wait_for_text("true", || (manifests() <= 14).to_string());
    first.running.signal("CONT").unwrap();
    assert!(!first.running.wait_for_end(TEST_TIME_MAX).unwrap().success());
    assert!(first.log().contains("another process is writing"), "{}", first.log());
    let bases = || site.store.list("prod/base-").len();
    site.server.wait_for_text("[1]", || format!("[{}]", bases()));
    let newest = second.wait_for("revision", site.change(5));
    assert_eq!(site.restore(PREFIX), newest);
    let late = site.run(&format!("restore {PREFIX} --at 2100-01-01T00:00:00Z --data-dir late"));
    assert_fails(&late, &[&format!("--revision {newest} ")]);
    success(&site.run("del large"));
    success(&site.run(&format!("revert large --from {PREFIX} --to {revision} --yes")));
    assert_succeeds(&site.run("get large --keys-only"), &["large"]);
    // A kill could leave an uncommitted object, whose loss does no harm.
    second.stop();

    let piece = site.store.list("prod/changes-").pop().unwrap();
    site.store.request("DELETE", &piece, b"").unwrap();
    assert_fails(
        &site.run(&format!("backup --verify {PREFIX}")),
        &[&format!("{piece} is missing")],
    );
    let refusal = combined(&site.run(&format!("restore {PREFIX} --data-dir new")));
    let advised = number_after("--revision ", &refusal).unwrap();
    assert_eq!(site.restore(&format!("{PREFIX} --revision {advised}")), advised);
}

#[test]
fn snapshot_and_uploaded_folder_are_restored() {
    let mut site = Site::start();
    site.proxy.state.lock().percent = 20;
    let mut backup = site.back_up("folder");
    backup.wait_for("restorable", 1);
    let revision = backup.wait_for("revision", site.change(5));
    drop(backup);
    for file in fs::read_dir(site.folder.join("folder")).unwrap().map(Result::unwrap) {
        let key = format!("copy/{}", file.file_name().display());
        site.store.request("PUT", &key, &fs::read(file.path()).unwrap()).unwrap();
    }
    // These put the changes on a later page of the listing.
    site.store.request("PUT", "copy/changes--[1-1100]", b"").unwrap();
    assert_eq!(site.restore("s3://backups/copy/"), revision);
    assert_fails(&site.run("backup --continuous s3://backups/copy"), &["cannot be continued"]);

    let url = "s3://backups/monday.db";
    assert_fails(&site.run(&format!("backup --verify {url}")), &["no backup has this name"]);
    success(&site.run(&format!("backup {url}")));
    assert_succeeds(&site.run(&format!("usage --from {url}")), &["first"]);
    assert_fails(&site.run(&format!("backup {url}")), &["add --overwrite"]);
    // A delayed request could otherwise bring back the old object.
    site.proxy.drain();
    let revision = (0..9).map(|it| site.put(format!("large{it}"), 1 << 20)).max().unwrap();
    success(&site.run(&format!("backup {url} --overwrite")));
    assert_eq!(site.restore(url), revision);
    site.proxy.drain();
    let mut bytes = site.store.request("GET", "monday.db", b"").unwrap();
    bytes[5 << 20] ^= 1;
    site.store.request("PUT", "monday.db", &bytes).unwrap();
    assert_fails(&site.run(&format!("backup --verify {url}")), &["checksum is wrong"]);

    let mut command = site.command(&format!("backup {url}"));
    let denied = command.env("AWS_SECRET_ACCESS_KEY", "wrong").output().unwrap();
    assert_fails(&denied, &["403", "Check the credentials"]);
}
