//! The workloads from which the profile is recorded.
//!
//! Code that never runs here is optimized for size, so every path whose speed matters needs a load.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use kvraft_launcher::without_settings;

use crate::cluster::Cluster;
use crate::run::{json_output, run};

/// The minimum number of successful requests, and the arguments of `kvraft bench`.
type Load = (u64, &'static str);

/// Loads with large values have a rate, so that a fast machine stays below the storage quota.
const PLAIN_LOADS: &[Load] = &[
    (8_000, "kubernetes --clients 64 --key-space 4000 --compact-interval 1s --compact-all"),
    (2_000, "put --clients 1"),
    (4_000, "range --clients 1 --key-space 1000"),
    (5_000, "mixed --clients 3 --key-space 1000"),
    (15_000, "put --clients 16"),
    (60_000, "put --clients 256 --key-space 100000"),
    (60_000, "range --clients 256"),
    (10_000, "range --clients 64 --consistency s"),
    (200, "scan --clients 4 --scan-size 500 --rate 300"),
    (1_000, "watch --watchers 100"),
    (5_000, "lease --leases 2000"),
    (100, "mixed --clients 4 --key-space 100 --value-size 128KiB --rate 200"),
];

const TLS_LOADS: &[Load] = &[
    (4_000, "kubernetes --clients 16 --key-space 2000 --compact-interval 1s --compact-all"),
    (15_000, "mixed --clients 64"),
];

/// A slow or busy machine repeats a load until it has served enough requests.
const ROUND_DURATION: &str = "3s";
const ROUND_COUNT_MAX: usize = 60;

/// The simulator also covers elections, snapshots and recovery.
const SEEDS: &str = "0..30";

/// The weight of a server's counts relative to those of the load generator and the simulator, which
/// share code with it. LLVM ranks hot code by its share of all counts.
const SERVER_WEIGHT: u32 = 8;

const PROFILE_VARIABLE: &str = "LLVM_PROFILE_FILE";

/// The counts that one process writes when it exits.
pub(super) struct RawProfile {
    pub(super) path: PathBuf,
    pub(super) weight: u32,
}

/// Runs all workloads, which write their profiles to `raw`. A failure leaves its logs in `data`.
pub(super) fn train(kvraft: &Path, data: &Path, raw: &Path) -> Result<Vec<RawProfile>> {
    let mut training = Training { kvraft, raw, profiles: Vec::new() };
    for (loads, has_tls) in [(PLAIN_LOADS, false), (TLS_LOADS, true)] {
        fs::create_dir_all(data)?;
        training
            .run_cluster(data, loads, has_tls)
            .with_context(|| format!("training failed; see the logs in {}", data.display()))?;
        fs::remove_dir_all(data)?;
    }
    // One thread, because the counters are not atomic.
    run(training.command("sim").args(["--seeds", SEEDS, "--jobs", "1"]))?;
    Ok(training.profiles)
}

struct Training<'a> {
    kvraft: &'a Path,
    raw: &'a Path,
    profiles: Vec<RawProfile>,
}

impl Training<'_> {
    fn run_cluster(&mut self, data: &Path, loads: &[Load], has_tls: bool) -> Result<()> {
        let flags: &[&str] = if has_tls { &["--peer-auto-tls"] } else { &[] };
        let mut cluster = Cluster::new(self.kvraft, data, 0, flags)?;
        if has_tls {
            cluster.enable_client_tls(data)?;
        }
        for server in &mut cluster.servers {
            let path = self.add_profile("server", SERVER_WEIGHT);
            server.environment.push((PROFILE_VARIABLE.to_owned(), path.display().to_string()));
        }
        cluster.start_all_without_etcdctl()?;
        for load in loads {
            self.run_load(&cluster, *load)?;
        }
        cluster.stop()
    }

    fn run_load(&mut self, cluster: &Cluster, (count_min, arguments): Load) -> Result<()> {
        // Each round overwrites the load generator's previous profile.
        let mut bench = self.command("bench");
        bench.args(arguments.split(' ')).args(["--duration", ROUND_DURATION, "-w", "json"]);
        bench.args(["--command-timeout", "60s", "--endpoints", &cluster.endpoints()]);
        cluster.add_authority(&mut bench);
        let mut count = 0;
        for _ in 0..ROUND_COUNT_MAX {
            // A round can fail on a busy machine, for example during an election.
            match count_requests(&mut bench) {
                Ok(served) => count += served,
                Err(error) => eprintln!("warning: {error:#}"),
            }
            if count >= count_min {
                println!("trained with {count} requests: {arguments}");
                return Ok(());
            }
        }
        bail!("only {count} of {count_min} requests succeeded in `kvraft bench {arguments}`")
    }

    fn command(&mut self, subcommand: &str) -> Command {
        let mut command = without_settings(self.kvraft.as_os_str());
        command.arg(subcommand).env(PROFILE_VARIABLE, self.add_profile(subcommand, 1));
        command
    }

    fn add_profile(&mut self, name: &str, weight: u32) -> PathBuf {
        let path = self.raw.join(format!("{name}-{}.profraw", self.profiles.len()));
        self.profiles.push(RawProfile { path: path.clone(), weight });
        path
    }
}

/// Runs `kvraft bench`, and returns the number of successful requests.
fn count_requests(bench: &mut Command) -> Result<u64> {
    let report = json_output(bench)?;
    let summary = report.get("keep_alives").unwrap_or(&report);
    summary["operations"].as_u64().with_context(|| format!("no request count in {report}"))
}
