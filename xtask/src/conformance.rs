//! Tests the shipped binary with third-party clients and compares every response with etcd's. Also
//! covers servers that are killed, added and removed under load, and a disk that loses unsynced
//! writes.

mod backups;
mod clients;
mod commands;
mod coordination;
mod envtest;
mod etcd_client_tests;
mod etcd_robustness;
mod etcd_runner;
mod etcd_tests;
mod etcdctl;
pub(crate) mod first_program;
mod following;
mod go;
mod go_suites;
mod group;
mod histories;
mod members;
mod patroni;
mod runbooks;
mod small_disk;
mod upgrade;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvraft_ports::free_ports;

use crate::cluster::{Cluster, WAIT_TIME_MAX, etcdctl, keep_logs};
use crate::load::{Load, Writer, check, verify_writes};
use crate::part::Part;
use crate::processes::Guard;
use crate::run::{
    Step, build_kvraft, kvraft_path, need_tools_of, output, run_all_steps, run_steps, wait_for,
};
use crate::tools::need;

pub(crate) use clients::{compile_with_jetcd, install_node, install_python};
pub(crate) use go::Go;
pub(crate) use group::Group;
pub(crate) use histories::{DAILY_SEED_COUNT, build_quick_releases};
pub(crate) use runbooks::DAILY_SEQUENCE_COUNT;
pub(crate) use upgrade::build_last_release;

use self::etcdctl::Etcdctl;

/// The programs of a quick run.
pub(crate) const QUICK_TOOLS: &[&str] = &["etcdctl", "go", "python3"];

const KUBERNETES_TOOLS: &[&str] = &["kube-apiserver", "kube-controller-manager", "kubectl"];
pub(crate) const CHART_TOOLS: &[&str] =
    &["helm", "jq", "kube-apiserver", "kube-controller-manager", "kubectl", "weed"];

/// The longest allowed pause between writes when a leader is killed, including the startup time of
/// `etcdctl`.
const KILL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The longest allowed pause between writes during membership changes.
const CHANGE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Bytes written before a power loss: one full journal segment of 64 MiB, plus a small margin. The
/// power loss thus follows soon after a new segment is created, before an unrelated directory sync
/// could hide a missing sync of its name.
const SEGMENT_SIZE_BYTES: usize = (64 + 4) * 1024 * 1024;

/// Timeout for writing `SEGMENT_SIZE_BYTES` on a slow machine.
const SEGMENT_TIME_MAX: Duration = Duration::from_secs(120);

/// The checks to run and the binaries to test.
#[derive(Default, clap::Args)]
pub(crate) struct ConformanceOptions {
    /// Only checks whose name contains one of these [default: all]
    names: Vec<String>,
    /// Use this kvraft binary instead of building with the `quick` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// The kvraft to upgrade from [default: a build of the last release]
    #[arg(long, value_name = "FILE")]
    older: Option<PathBuf>,
    /// Additional etcdctl binaries to test with
    #[arg(long, value_name = "PROGRAM")]
    etcdctl: Vec<PathBuf>,
    /// The etcd histories or chart sequences to run, such as 7,100..200 [default: new each day]
    #[arg(long)]
    seeds: Option<String>,
    /// Skip the upgrades, most runbooks and histories, etcd's own tests, Kubernetes, Patroni, and
    /// the Node and Java clients
    #[arg(long)]
    quick: bool,
    /// Also run the tests written for etcd against etcd 3.7
    #[arg(long)]
    beside_etcd: bool,
    /// Whether the remaining checks run after a failure.
    #[arg(skip)]
    pub(crate) keeps_going: bool,
    /// Restricts the checks to a part of one group.
    #[arg(skip)]
    share: Option<(Group, Part)>,
}

impl ConformanceOptions {
    /// The options that CI uses for every change.
    pub(crate) fn quick(binary: PathBuf) -> Self {
        Self { quick: true, binary: Some(binary), ..Self::default() }
    }

    /// Selects the checks of `follow` and of backups, which a quick run omits.
    pub(crate) fn migrations(binary: PathBuf) -> Self {
        let names = vec!["kvraft follow:".to_owned(), "backups:".to_owned()];
        Self { names, binary: Some(binary), keeps_going: true, ..Self::default() }
    }

    pub(crate) fn of_group(binary: &Path, group: Group, part: Part) -> Self {
        let binary = Some(binary.to_owned());
        Self { binary, share: Some((group, part)), keeps_going: true, ..Self::default() }
    }

    pub(crate) fn of_seeds(binary: &Path, group: Group, seeds: Range<u64>) -> Self {
        Self { seeds: Some(format!("{seeds:?}")), ..Self::of_group(binary, group, Part::default()) }
    }
}

pub(crate) fn conformance(root: &Path, options: &ConformanceOptions) -> Result<()> {
    need(&["etcdctl", "go"])?;
    let go = Go::find(root)?;
    let binary = match &options.binary {
        Some(given) => given.canonicalize().with_context(|| given.display().to_string())?,
        None => kvraft_path(root, "quick")?,
    };
    let mut servers = vec![binary.clone()];
    if options.beside_etcd {
        servers.insert(0, go.etcd()?);
    }
    let mut steps = own_steps(&binary);
    steps.extend(etcdctl_steps(&binary, &servers, "etcdctl", || Ok("etcdctl".into())));
    for program in &options.etcdctl {
        let name = program.to_string_lossy();
        steps.extend(etcdctl_steps(&binary, &servers, &name, move || Ok(program.clone())));
    }
    steps.push(go_suites::client(&go, &servers));
    steps.push(go_suites::certificates(&go, &binary));
    steps.push(clients::python(root, &servers, options.quick).needs(&["python3"]));
    steps.push(runbooks::step(&go, &binary, options.quick));
    steps.push(histories::step(root, &go, &binary, options.seeds.as_deref(), options.quick));
    if !options.quick {
        steps.push(first_program::step(root, &binary));
        steps.push(runbooks::kubernetes(&go, &binary).needs(KUBERNETES_TOOLS));
        steps.push(upgrade::step(root, &binary, options.older.as_deref()));
        steps.push(backups::round_trip(&go, &binary));
        steps.push(following::step(&go, &binary));
        steps.extend(etcdctl_steps(&binary, &servers, "etcdctl 3.7", || go.etcdctl()));
        steps.push(etcd_tests::step(root, &go, &servers).needs(&["curl", "ip", "unshare"]));
        steps.push(etcd_client_tests::step(root, &go, &servers).needs(&["ip", "unshare"]));
        steps.push(etcd_robustness::step(root, &go, &servers).needs(&["ip", "unshare"]));
        steps.push(go_suites::storage(&go, &servers, "etcd3"));
        steps.push(go_suites::storage(&go, &servers, "cacher"));
        steps.push(go_suites::api_server(&go, &servers));
        steps.push(envtest::step(&go, &servers).needs(&["kube-apiserver"]));
        steps.push(envtest::under_chaos(&go, &binary).needs(&["kube-apiserver"]));
        steps.push(small_disk::step(&binary).needs(&["unshare"]));
        steps.push(runbooks::chart(&go, &binary).needs(CHART_TOOLS));
        let older = options.older.as_deref();
        let seeds = options.seeds.as_deref();
        steps.push(runbooks::chart_sequences(root, &go, &binary, older, seeds).needs(CHART_TOOLS));
        steps.push(clients::node(root, &servers).needs(&["npm"]));
        steps.push(clients::java(root, &servers).needs(&["javac", "mvn"]));
        steps.push(patroni::step(root, &servers).needs(&["psql", "python3"]));
        steps.push(patroni::swap::step(root, &go, &binary).needs(&["psql", "python3"]));
    }

    if let Some((group, part)) = options.share {
        steps.retain(|step| Group::of_check(&step.name) == group);
        steps = part.select(steps)?;
    }
    let names = &options.names;
    steps.retain(|step| names.is_empty() || names.iter().any(|name| step.name.contains(name)));
    ensure!(!steps.is_empty(), "no check's name contains any of {names:?}");
    need_tools_of(&steps)?;
    if options.binary.is_none() {
        build_kvraft(root, "quick")?;
    }
    if options.keeps_going { run_all_steps(steps) } else { run_steps(steps) }
}

/// Returns the checks for basic commands, restarts, crashes and membership changes.
fn own_steps(binary: &Path) -> Vec<Step<'_>> {
    vec![
        Step::new("the README's cluster stops cleanly and starts again", || readme_cluster(binary)),
        Step::new("etcdctl: keys, transactions, endpoints, errors", || {
            let program = Path::new("etcdctl");
            on_cluster(binary, 0, &[], |cluster| {
                let etcdctl = Etcdctl { cluster, program };
                etcdctl.check_commands()?;
                etcdctl.check_truncated_input(binary)
            })
        }),
        Step::new("two leaders are killed under load", || {
            on_cluster(binary, 0, &[], |cluster| kill_leaders(binary, cluster))
        }),
        Step::new("three servers grow to five and shrink to three others under load", || {
            on_cluster(binary, 3, &[], |cluster| grow_and_shrink(binary, cluster))
        }),
        Step::new("acknowledged writes survive a power loss", || {
            on_cluster(binary, 0, &["--volatile-disk"], |cluster| power_loss(binary, cluster))
        }),
    ]
}

/// Returns the checks of `etcdctl` output. `find` locates the binary lazily.
fn etcdctl_steps<'a>(
    binary: &'a Path,
    servers: &'a [PathBuf],
    name: &str,
    find: impl Fn() -> Result<PathBuf> + Copy + 'a,
) -> [Step<'a>; 2] {
    [
        Step::new(format!("{name}: members and leader"), move || {
            let program = &find()?;
            on_cluster(binary, 1, &[], |cluster| Etcdctl { cluster, program }.check_members())
        }),
        Step::new(format!("{name}: watches, leases, locks, elections"), move || {
            let program = &find()?;
            servers.iter().try_for_each(|server| {
                let check =
                    |cluster: &mut Cluster| Etcdctl { cluster, program }.check_coordination();
                on_cluster(server, 0, &[], check).with_context(|| server.display().to_string())
            })
        }),
    ]
}

fn on_cluster<T>(
    binary: &Path,
    spare_count: usize,
    arguments: &[&str],
    work: impl FnOnce(&mut Cluster) -> Result<T>,
) -> Result<T> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(binary, folder.path(), spare_count, arguments);
    cluster.and_then(|mut cluster| work(&mut cluster)).inspect_err(|_| keep_logs(folder.path()))
}

/// `kvraft cluster`, as the README starts it.
fn readme_cluster(binary: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let port = free_ports(6)?;
    let endpoints = format!("127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}", port + 2, port + 4);
    let start = || {
        let mut command = Command::new(binary);
        command.args(["cluster", "-n", "3", "--base-port", &port.to_string(), "--data-dir"]);
        let running = Guard::quiet(command.arg(folder.path().join("data")))?;
        wait_for("a healthy cluster", WAIT_TIME_MAX, || {
            output(etcdctl(&endpoints).args(["endpoint", "health"]))
        })?;
        Ok::<_, anyhow::Error>(running)
    };
    let mut cluster = start()?;
    output(etcdctl(&endpoints).args(["put", "greeting", "hello"]))?;
    // Wait longer than `kvraft cluster` does before it kills its servers.
    cluster.stop("INT", WAIT_TIME_MAX * 2)?;
    let mut cluster = start()?;
    let found = output(etcdctl(&endpoints).args(["get", "greeting"]))?;
    ensure!(found == "greeting\nhello\n", "unexpected value after a restart: {found:?}");
    cluster.stop("INT", WAIT_TIME_MAX * 2)
}

/// Kills and restarts two successive leaders, then all servers at once.
fn kill_leaders(binary: &Path, cluster: &mut Cluster) -> Result<()> {
    let written = Load::run(binary, cluster, &[Writer::Etcdctl(10); 4], |cluster, load| {
        for _ in 0..2 {
            load.wait_for_more(200)?;
            let leader = cluster.kill_leader()?;
            load.wait_for_more(200)?;
            cluster.restart(leader)?;
        }
        load.wait_for_more(200)
    })?;
    check(cluster, &written, KILL_PAUSE_MAX)?;
    cluster.kill_all()?;
    cluster.start_all()?;
    verify_writes(cluster, &written)
}

/// Grows from three servers to five, shrinks to three, and replaces the last of the initial
/// members. The leader is removed first.
fn grow_and_shrink(binary: &Path, cluster: &mut Cluster) -> Result<()> {
    let writers = [Writer::Kvraft, Writer::Kvraft, Writer::Etcdctl(10)];
    let written = Load::run(binary, cluster, &writers, |cluster, load| {
        load.wait_for_more(100)?;
        for at in [3, 4] {
            grow(cluster, load, at)?;
        }
        let leader = cluster.leader()?;
        let first = if leader < 3 { leader } else { 0 };
        shrink(cluster, load, first)?;
        shrink(cluster, load, (first + 1) % 3)?;
        grow(cluster, load, 5)?;
        cluster.kvraft(&["move-leader", "s6"])?;
        shrink(cluster, load, (first + 2) % 3)
    })?;
    check(cluster, &written, CHANGE_PAUSE_MAX)
}

fn grow(cluster: &mut Cluster, load: &Load, at: usize) -> Result<()> {
    let start = Instant::now();
    cluster.join(at)?;
    cluster.member(at, false)?;
    cluster.known.push(at);
    println!(
        "{} joined and became a voter after {:.1?}",
        cluster.servers[at].name,
        start.elapsed()
    );
    load.wait_for_more(200)
}

fn shrink(cluster: &mut Cluster, load: &Load, at: usize) -> Result<()> {
    let start = Instant::now();
    let member = cluster.member(at, false)?;
    cluster.known.retain(|other| *other != at);
    cluster.kvraft(&["member", "remove", &member.name])?;
    cluster.wait_for_end(at)?;
    println!("{} was removed and exited after {:.1?}", member.name, start.elapsed());
    load.wait_for_more(200)
}

/// Kills all servers under load. Unsynced writes exist only in process memory and are lost.
fn power_loss(binary: &Path, cluster: &mut Cluster) -> Result<()> {
    let small = Writer::Etcdctl(100);
    let large = Writer::Etcdctl(1 << 20);
    let written = Load::run(binary, cluster, &[small, small, small, large, large], |all, load| {
        wait_for("a segment's worth of writes", SEGMENT_TIME_MAX, || {
            let size = load.done().1;
            ensure!(size >= SEGMENT_SIZE_BYTES, "{size} bytes are written");
            Ok(())
        })?;
        all.kill_all()
    })?;
    cluster.start_all()?;
    verify_writes(cluster, &written)
}
