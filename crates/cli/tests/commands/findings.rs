//! Causes the condition behind each finding of `kvraft status`, and follows the advice.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::Path,
    process::{Command, Output},
};

use kvraft_client::proto::etcdserverpb::PutRequest;
use kvraft_launcher::Log;
use rcgen::{CertificateParams, KeyPair};
use serde_json::Value;
use time::{Duration, OffsetDateTime};

use crate::{
    advice::next_command,
    evidence::wait_for,
    fixtures::{fetch_metrics, raise_corrupt_alarm},
    nodes::{
        KVRAFT, Node, TEST_TIME_MAX, assert_fails, block_on, client_builder, combined, folder,
        found, nodes, run, spawn, stderr, stdout, success, text,
    },
    shell::{repository_path, run_script},
};

const HEALTHY: &str = "No findings: the cluster is healthy.\n";

/// Runs `kvraft status` through one endpoint.
struct Monitor {
    flags: Vec<String>,
    log: Log,
}

impl Monitor {
    fn of(node: &Node) -> Self {
        Self { flags: vec![format!("--endpoints={}", node.client)], log: Log::new(&node.log.path) }
    }

    fn run(&self, words: &str) -> Output {
        run(&Vec::from_iter(words.split(' ').chain(self.flags.iter().map(String::as_str))))
    }

    fn wait_until_healthy(&self) {
        wait_for(&self.log, || match self.run("status --check") {
            output if output.status.success() && stdout(&output) == HEALTHY => Ok(()),
            output => {
                // On a busy disk the last syncs may have been slow. Only new ones replace them.
                if stdout(&output).contains("slow-disk") {
                    self.run("put tick 1");
                }
                Err(combined(&output))
            }
        });
    }

    /// Waits for a finding that starts with `start`, and returns its three lines. `provoke` runs
    /// before each attempt.
    fn provoke(&self, start: &str, mut provoke: impl FnMut()) -> String {
        wait_for(&self.log, || {
            provoke();
            let output = self.run("status --check");
            let printed = stdout(&output);
            let lines = printed.lines().skip_while(|line| !line.starts_with(start)).take(3);
            let finding = lines.collect::<Vec<_>>().join("\n");
            if finding.is_empty() {
                return Err(format!("{start:?} is not in {}", combined(&output)));
            }
            assert_eq!(output.status.code(), Some(100), "{printed}");
            Ok(finding)
        })
    }

    fn expect(&self, start: &str) -> String {
        self.provoke(start, || {})
    }

    /// Overwrites a key with values of 1 MB.
    fn put_megabytes(&self, key: &'static str, count: usize) {
        block_on(async {
            let endpoint = self.flags[0].trim_start_matches("--endpoints=");
            let client = client_builder(endpoint).build().unwrap();
            let put = PutRequest {
                key: key.into(),
                value: vec![7; 1_000_000].into(),
                ..Default::default()
            };
            for _ in 0..count {
                client.put_with(put.clone()).await.unwrap();
            }
        });
    }
}

/// Pastes the finding's command into a shell.
fn follow(finding: &str) {
    run_script(&folder("findings-shell"), next_command(finding));
}

/// Starts three servers whose syncs take no time, until [`set_sync_time`].
#[cfg(target_os = "linux")]
fn servers_with_adjustable_syncs() -> Vec<Node> {
    let mut nodes = nodes("findings-disk", 3);
    let library = nodes[0].data.with_file_name("slow_syncs.so");
    let source = repository_path("crates/cli/tests/support/slow_syncs.c");
    success(
        &Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(source)
            .output()
            .unwrap(),
    );
    for node in &mut nodes {
        let file = node.data.with_extension("ms");
        node.environment.push(("LD_PRELOAD".into(), text(&library).into()));
        node.environment.push(("SYNC_TIME_FILE".into(), text(&file).into()));
    }
    // A busy machine must not cause an election.
    found(&mut nodes, &["--election-timeout=2s"]);
    nodes
}

#[cfg(target_os = "linux")]
fn set_sync_time(node: &Node, ms: u32) {
    fs::write(node.data.with_extension("ms"), ms.to_string()).unwrap();
}

#[cfg(target_os = "linux")]
#[test]
fn slow_and_hanging_disks_are_named_but_load_is_no_finding() {
    let nodes = servers_with_adjustable_syncs();
    let monitor = Monitor::of(&nodes[1]);
    monitor.wait_until_healthy();
    let mut load = Command::new(KVRAFT);
    load.args(["bench", "put", "--clients=2", "--duration=1h"]).args(&monitor.flags);
    let _load = spawn(&mut load, &nodes[0].data.with_extension("load"));
    nodes[1].wait(&["get", "", "--prefix", "--keys-only"], |keys| !keys.is_empty());
    for _ in 0..3 {
        assert_eq!(success(&monitor.run("status --check")), HEALTHY, "load alone is no finding");
    }

    set_sync_time(&nodes[0], 200);
    let finding = monitor.expect("WARNING slow-disk: s0 has a slow disk");
    assert_eq!(next_command(&finding), "iostat -x 1 9", "the servers share a machine");
    let table = success(&monitor.run("status -w table"));
    assert!(table.contains("The revision is ") && table.contains("slow-disk: s0"), "{table}");
    let piped = monitor.run("status");
    assert_eq!(success(&piped).lines().count(), 3);
    assert!(stderr(&piped).contains("slow-disk: s0"), "{}", stderr(&piped));
    assert_eq!(combined(&monitor.run("status -w simple")).lines().count(), 1);
    let json: Value =
        serde_json::from_str(&success(&monitor.run("status --cluster -w json"))).unwrap();
    let is_slow = |entry: &&Value| entry["Latency"]["syncSeconds"].as_f64() >= Some(0.2);
    let slow: Vec<_> = json.as_array().unwrap().iter().filter(is_slow).collect();
    assert_eq!(
        (slow.len(), &slow[0]["Endpoint"]),
        (1, &format!("http://{}", nodes[0].client).into())
    );
    assert_eq!(json[0]["Findings"][0]["members"][0], "s0", "{json}");

    set_sync_time(&nodes[0], 1_000_000);
    monitor.expect("CRITICAL stalled: s0 is stalled: a journal write is not completing");
    monitor.expect("WARNING no-fault-tolerance");
    set_sync_time(&nodes[0], 0);
    monitor.wait_until_healthy();
}

#[cfg(target_os = "linux")]
#[test]
fn network_faults_and_dead_servers_are_named() {
    let root = folder("findings-network");
    let port = kvraft_ports::free_ports(6).unwrap();
    let mut command = Command::new(KVRAFT);
    command.args(["cluster", "--proxy", "--base-port", &port.to_string()]);
    let mut cluster = spawn(command.arg("--data-dir").arg(root.join("data")), &root.join("log"));
    let flags = vec![format!("--endpoints=127.0.0.1:{port}")];
    let monitor = Monitor { flags, log: Log::new(root.join("log")) };
    let inject = |fault| drop(block_on(kvraft_net::control::inject(port, fault)).unwrap());
    monitor.wait_until_healthy();
    wait_for(&monitor.log, || match monitor.run("move-leader server-1") {
        output if output.status.success() => Ok(()),
        output => Err(combined(&output)),
    });

    inject("lag s1 s3 200ms");
    monitor.expect("WARNING slow-link: A round trip between server-1 and server-3 takes");
    inject("lag s1 s2 200ms");
    follow(&monitor.expect("WARNING slow-link: server-1 has slow links"));
    let finding = monitor.expect("WARNING slow-link: server-1 has slow links");
    assert_eq!(next_command(&finding), "ping -c 9 127.0.0.1", "server-1 no longer leads");
    inject("heal");

    inject("throttle s1 s3 100000 1000");
    inject("throttle s2 s3 100000 1000");
    monitor.provoke("WARNING lagging: server-3 is", || monitor.put_megabytes("k", 1));
    inject("heal");

    inject("partition split 3");
    monitor.expect("WARNING cut-off: server-3 responds, but has no contact with the leader");
    inject("heal");

    inject("kill 3");
    monitor.expect("WARNING member-down: server-3 is down");
    monitor.expect("WARNING no-fault-tolerance: The cluster cannot tolerate another failure");
    inject("kill 2");
    follow(&monitor.expect("CRITICAL no-quorum: The cluster has 1 of 3 voters up"));
    monitor.wait_until_healthy();

    cluster.stop("TERM", TEST_TIME_MAX).unwrap();
    let output = monitor.run("status --check --command-timeout=200ms");
    assert_fails(&output, &["cannot check the cluster", "No server responds"]);
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn history_and_quotas_are_reported_until_space_is_freed() {
    let mut nodes = nodes("findings-quota", 1);
    found(&mut nodes, &["--set=limits.quota=80MiB", "--set=limits.checkpoint-interval=100ms"]);
    let monitor = Monitor::of(&nodes[0]);
    nodes[0].wait(&["quota", "set", "app/", "1MiB"], |_| true);
    monitor.put_megabytes("app/k", 70);
    let finding = monitor.expect("WARNING quota: The keys under \"app/\" take 976.6 KiB, 95 %");
    assert!(next_command(&finding).starts_with("kvraft usage app/ --endpoints="), "{finding}");
    monitor.expect("WARNING quota: s0's database takes");
    let finding = monitor.expect("WARNING uncompacted-history");
    assert!(finding.contains("`kvraft compact 71 --endpoints="), "{finding}");
    success(&monitor.run("quota remove app/"));

    let value = "v".repeat(100_000);
    monitor.put_megabytes("app/k", 12);
    monitor
        .provoke("CRITICAL quota: s0's database", || drop(monitor.run(&format!("put k {value}"))));
    assert!(!stdout(&monitor.run("status --check")).contains("disk-space"));
    let usage = success(&monitor.run("usage"));
    let command = usage.split('`').find_map(|part| part.strip_prefix("kvraft ")).expect(&usage);
    let (words, _) = command.split_once(" --endpoints=").expect(command);
    success(&monitor.run(words));
    monitor.wait_until_healthy();
}

/// The reserve stands in for the other files that would fill a disk.
#[test]
fn disk_is_reported_before_and_after_it_reaches_the_reserve() {
    let mut nodes = nodes("findings-space", 1);
    let disk = rustix::fs::statvfs(nodes[0].data.parent().unwrap()).unwrap();
    let reserve = |bytes: u64| format!("--set=limits.disk-reserve={bytes}");
    found(&mut nodes, &[&reserve(disk.f_bavail * disk.f_frsize / 2)]);
    let monitor = Monitor::of(&nodes[0]);
    monitor.expect("WARNING disk-space: s0's disk is nearly full");
    nodes[0].start(&[&reserve(1 << 60)]);
    let finding = monitor.expect("CRITICAL disk-space: s0's disk is full");
    assert!(next_command(&finding).starts_with("kvraft usage "), "{finding}");
}

/// `backup.rs` tests a record that no peer can repair.
#[test]
fn repaired_damage_and_the_corruption_alarm_are_reported() {
    let mut nodes = nodes("findings-damage", 2);
    found(&mut nodes, &["--set=scrub-interval=1s", "--set=limits.checkpoint-interval=100ms"]);
    let monitor = Monitor::of(&nodes[0]);
    monitor.expect("WARNING no-fault-tolerance: The cluster cannot tolerate another failure");
    monitor.put_megabytes("k", 1);
    let segment = nodes[1].wait_for(|| {
        let mut files = fs::read_dir(nodes[1].data.join("records")).into_iter().flatten().flatten();
        let found = files.find(|file| file.metadata().is_ok_and(|it| it.len() >= 1_000_000));
        found.ok_or_else(|| "the record is not in a segment".to_owned())
    });
    let segment = fs::File::options().write(true).open(segment.path()).unwrap();
    segment.write_all_at(b"?", 500_000).unwrap();
    monitor.expect("WARNING damage: s1 has found and repaired damaged data");

    raise_corrupt_alarm(&nodes[0], &nodes[1]);
    let finding = monitor.expect("CRITICAL damage: s1 has diverged");
    assert!(next_command(&finding).starts_with("kvraft member remove s1 "), "{finding}");
    nodes[0].wait(&["member", "remove", "s1"], |_| true);
    let finding = monitor.expect("CRITICAL damage: The CORRUPT alarm of the removed member");
    assert!(next_command(&finding).starts_with("etcdctl alarm disarm"), "{finding}");
}

#[test]
fn damaged_tables_are_reported_until_a_snapshot_has_replaced_them() {
    let mut nodes = nodes("findings-table", 3);
    let flags = ["journal-segment-size=128KiB", "retained-size=0", "checkpoint-interval=100ms"]
        .map(|setting| format!("--set=limits.{setting}"));
    found(&mut nodes, &flags.each_ref().map(String::as_str));
    let monitor = Monitor::of(&nodes[0]);
    // Otherwise a server rebuilds its table from its own log.
    let has_first_entry = |node: &Node| stdout(&run(&["log", text(&node.data)])).starts_with("1. ");
    nodes[0].wait_for(|| {
        monitor.put_megabytes("k", 1);
        if nodes.iter().any(has_first_entry) { Err("the log is whole".into()) } else { Ok(()) }
    });
    let restart_damaged = |node: &mut Node| {
        node.kill();
        fs::write(node.data.join("table"), "damaged").unwrap();
        node.start(&[]);
    };
    restart_damaged(&mut nodes[2]);
    monitor.expect("WARNING damage: s2 has found and repaired damaged data");

    nodes.iter_mut().for_each(|node| node.kill());
    nodes.iter_mut().for_each(restart_damaged);
    let finding = monitor.expect("CRITICAL no-quorum: The cluster has no leader that can serve");
    assert!(finding.contains("lost its table"), "{finding}");
    for name in ["s0", "s1", "s2"] {
        monitor
            .expect(&format!("WARNING damage: {name} has set its damaged table aside, and waits"));
    }
}

/// Writes a self-signed certificate with a lifetime of one year.
fn write_certificate(path: &Path, key: &KeyPair, days_left: i64) -> OffsetDateTime {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_after = OffsetDateTime::now_utc() + Duration::days(days_left);
    params.not_before = params.not_after - Duration::days(365);
    fs::write(path, params.self_signed(key).unwrap().pem()).unwrap();
    params.not_after
}

#[test]
fn expiring_certificates_are_reported_until_they_are_replaced() {
    let mut nodes = nodes("findings-certificate", 1);
    let [client, peer, key_file] =
        ["crt", "peer", "key"].map(|it| nodes[0].data.with_extension(it));
    let key = KeyPair::generate().unwrap();
    fs::write(&key_file, key.serialize_pem()).unwrap();
    write_certificate(&client, &key, 300);
    let end = write_certificate(&peer, &key, 10).date();
    let files = [
        ("cert", &client),
        ("key", &key_file),
        ("peer-cert", &peer),
        ("peer-key", &key_file),
        ("peer-trusted-ca", &peer),
    ];
    let flags = files.map(|(name, path)| format!("--{name}-file={}", text(path)));
    found(&mut nodes, &flags.each_ref().map(String::as_str));
    let mut monitor = Monitor::of(&nodes[0]);
    monitor.flags.push(format!("--cacert={}", text(&client)));
    let start = "WARNING certificate: s0's certificate in";
    monitor.expect(&format!("{start} peer-cert-file and peer-trusted-ca-file expires on {end}."));
    write_certificate(&peer, &key, -1);
    monitor.expect("CRITICAL certificate: s0's certificate in peer-cert-file");
    write_certificate(&peer, &key, 31);
    monitor.wait_until_healthy();

    // The server keeps its certificate if the file becomes unusable. As with etcd, only the
    // handshake then shows the expiry.
    let end = write_certificate(&client, &key, 5).date();
    let trusted = client.with_extension("ca");
    fs::copy(&client, &trusted).unwrap();
    monitor.flags[1] = format!("--cacert={}", text(&trusted));
    let expected = format!("{start} cert-file expires on {end}.");
    monitor.expect(&expected);
    fs::write(&client, "").unwrap();
    monitor.expect(&expected);
}

#[test]
fn full_prefix_is_reported_but_not_named_without_a_login() {
    let mut nodes = nodes("findings-hidden-prefix", 1);
    found(&mut nodes, &["--set=bcrypt-cost=4"]);
    let mut monitor = Monitor::of(&nodes[0]);
    nodes[0].put("secret/k", &"v".repeat(900));
    for words in [
        "quota set secret/ 1000",
        "quota set other/ 1000",
        "user add root:r",
        "user grant-role root root",
        "auth enable",
    ] {
        success(&monitor.run(words));
    }
    monitor.flags.push("--user=root:r".to_owned());
    monitor.expect("WARNING quota: The keys under prefix number 2 of the quota list take");
    let quotas = success(&monitor.run("quota list -w simple"));
    assert!(quotas.lines().nth(1).unwrap().starts_with("secret/"), "{quotas}");
    let page = fetch_metrics(&nodes[0].client).unwrap();
    assert!(!page.contains("secret/") && !page.contains("other/"), "{page}");
}

#[test]
fn blocked_audit_log_is_reported_and_so_is_its_recent_rejection() {
    let mut nodes = nodes("findings-audit", 1);
    let path = nodes[0].data.with_extension("audit");
    found(&mut nodes, &[&format!("--set=audit-log={}", text(&path))]);
    let monitor = Monitor::of(&nodes[0]);
    nodes[0].put("k", "v");
    monitor.wait_until_healthy();

    // The server cannot reopen a directory. Until that exists, a late line recreates the file.
    nodes[0].wait_for(|| {
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).map_err(|error| error.to_string())
    });
    let put = || drop(monitor.run("put k v --command-timeout=1s"));
    let blocked = "CRITICAL audit-log: s0's audit log is blocked.";
    nodes[0].wait_for(|| {
        let finding = monitor.provoke(blocked, put);
        if finding.contains("Requests rejected: 0.") { Err(finding) } else { Ok(()) }
    });
    nodes[0].wait_for_text("cannot write the audit log", || nodes[0].log());

    fs::remove_dir(&path).unwrap();
    monitor.expect("CRITICAL audit-log: s0's audit log was blocked within the last 10 minutes.");
}
