//! Checks that `kvraft chaos` finds the mistakes of faulty programs and libraries, and reports
//! nothing for their corrected versions.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use self::Certainty::{Proven, Suspected};
use crate::conformance::{Go, compile_with_jetcd, install_python};
use crate::run::{
    Step, build_debug, cargo, kvraft_path, line, need_tools_of, run, run_steps, target_folder,
};

/// A faulty program must be caught within this many seeds.
const FAULTY_SEED_COUNT: u64 = 10;

/// The weakest finding that counts as catching a faulty program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Certainty {
    Proven,
    /// A correct program could send the same requests.
    Suspected,
}

/// A service's name, its mistake, its number of replicas, and the expected certainty.
type Sample = (&'static str, &'static str, u8, Certainty);

/// The services of `tests/conformance/mistakes`.
const GO_SAMPLES: [Sample; 13] = [
    ("watch-gap", "watch-gap", 1, Proven),
    ("leaderless-watch", "watch-gap", 2, Proven),
    ("unhandled-compaction", "unhandled-compaction", 1, Proven),
    ("lost-registration", "lost-registration", 2, Proven),
    ("duplicate-write", "duplicate-write", 1, Proven),
    ("usage-counter", "duplicate-write", 2, Proven),
    ("unfenced-lock", "unfenced-lock", 1, Proven),
    ("two-leaders", "unfenced-lock", 2, Proven),
    ("lost-update", "lost-update", 2, Proven),
    ("lost-create", "lost-update", 2, Proven),
    ("stale-read", "stale-read", 1, Suspected),
    ("silent-watch", "silent-watch", 1, Suspected),
    ("abandoned-campaign", "abandoned-campaign", 2, Suspected),
];

/// The services of `tests/conformance/mistakes/python`.
const PYTHON_SAMPLES: [Sample; 4] = [
    ("lost-update", "lost-update", 2, Proven),
    ("stale-read", "stale-read", 1, Suspected),
    ("silent-watch", "silent-watch", 1, Suspected),
    ("abandoned-campaign", "abandoned-campaign", 2, Proven),
];

/// Flags for `kvraft chaos` that keep its defaults of three servers and all request faults, and
/// inject cluster faults during the first two seconds.
const ALL_FAULTS: &str = "--duration 2s --allow-writes settings/ --allow-writes jobs/";

#[derive(clap::Args)]
pub(crate) struct MistakeOptions {
    /// Check only the programs whose name contains this
    #[arg(default_value = "")]
    filter: String,
    /// Seeds for each corrected program
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Seeds that run at the same time; runs mostly wait
    #[arg(long, default_value_t = 10)]
    jobs: u64,
    /// Test this program instead of building one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Run this program as the servers
    #[arg(long, value_name = "FILE")]
    server_program: Option<PathBuf>,
}

impl MistakeOptions {
    /// Selects the Go programs, with one seed for each corrected version.
    pub(crate) fn quick(binary: PathBuf) -> Self {
        let filter = "in Go".to_owned();
        Self { filter, seeds: 1, jobs: 5, binary: Some(binary), server_program: None }
    }
}

struct Checker<'a> {
    root: &'a Path,
    options: &'a MistakeOptions,
    kvraft: PathBuf,
    folder: PathBuf,
}

pub(crate) fn mistakes(root: &Path, options: &MistakeOptions) -> Result<()> {
    let kvraft = options.binary.clone().map_or_else(|| kvraft_path(root, "debug"), Ok)?;
    let folder = target_folder(root)?.join("conformance/mistakes.d");
    let checker = &Checker { root, options, kvraft, folder };
    let go =
        |it: Sample| Step::new(format!("{} in Go", it.0), move || checker.go(it)).needs(&["go"]);
    let python = |it: Sample| {
        Step::new(format!("{} in Python", it.0), move || checker.python(it)).needs(&["python3"])
    };
    let mut steps = Vec::from(GO_SAMPLES.map(go));
    steps.extend(PYTHON_SAMPLES.map(python));
    steps.push(Step::new("kvraft-client", || checker.own_client()));
    steps.push(Step::new("etcd3-py 0.1.5 and 0.1.6", || checker.etcd3_py()).needs(&["python3"]));
    steps.push(Step::new("jetcd 0.8.2 and 0.8.7", || checker.jetcd()).needs(&["javac", "mvn"]));
    steps.retain(|step| step.name.contains(&options.filter));
    ensure!(!steps.is_empty(), "no program's name contains {:?}", options.filter);
    need_tools_of(&steps)?;
    if options.binary.is_none() {
        build_debug(root)?;
        run(cargo(root).args("build --locked -p kvraft-client --example under_faults".split(' ')))?;
    }
    run_steps(steps)
}

impl Checker<'_> {
    fn go(&self, sample: Sample) -> Result<()> {
        let program = Go::find(self.root)?.tool("mistakes", "./mistakes")?;
        self.sample(sample, &[program.into()])
    }

    fn python(&self, sample: Sample) -> Result<()> {
        let python = install_python(self.root, "python", "python3")?.join("python");
        let script = self.root.join("tests/conformance/mistakes/python/main.py");
        self.sample(sample, &[python.into(), "-B".into(), script.into()])
    }

    fn sample(&self, sample: Sample, program: &[OsString]) -> Result<()> {
        let (name, mistake, replicas, certainty) = sample;
        let flags = format!("{ALL_FAULTS} --until-judged --replicas {replicas}");
        let command = |variant: &str| [program, &[name.into(), variant.into()]].concat();
        let proven = self.expect_mistake(mistake, &flags, &command("faulty"))?;
        ensure!(proven > 0 || certainty == Suspected, "{mistake} was only suspected");
        self.expect_nothing(self.options.seeds, &flags, &command("corrected"))
    }

    fn own_client(&self) -> Result<()> {
        let program = self.kvraft.with_file_name("examples").join("under_faults");
        ensure!(program.is_file(), "{} is missing: build the examples", program.display());
        let flags = format!("{ALL_FAULTS} --until-judged");
        self.expect_nothing(self.options.seeds, &flags, &[program.into(), "{endpoints}".into()])
    }

    fn etcd3_py(&self) -> Result<()> {
        let sources = self.root.join("tests/conformance/mistakes/etcd3-py");
        let install = |version: &str| {
            let environment = self.folder.join(format!("etcd3-py-{version}"));
            run(Command::new("python3").args(["-m", "venv"]).arg(&environment))?;
            let mut pip = Command::new(environment.join("bin/pip"));
            pip.args(["install", "--quiet", "--disable-pip-version-check", "--no-deps"]);
            pip.arg(format!("etcd3-py=={version}")).arg("--requirement");
            run(pip.arg(sources.join("requirements.txt")))?;
            anyhow::Ok([environment.join("bin/python").into(), sources.join("watch.py").into()])
        };
        // Run one server and inject only request faults, because etcd3-py connects to a single
        // server and gives up if it is down.
        let flags = "-n 1 --faults requests --until-judged";
        self.expect_mistake("unhandled-compaction", flags, &install("0.1.5")?)?;
        self.expect_nothing(FAULTY_SEED_COUNT, flags, &install("0.1.6")?)
    }

    fn jetcd(&self) -> Result<()> {
        let source = self.root.join("tests/conformance/mistakes/jetcd/Publish.java");
        let compile = |version| compile_with_jetcd(self.root, version, &source, &self.folder);
        let flags = "-n 1 --faults requests --until-judged";
        self.expect_mistake("duplicate-write", flags, &compile("0.8.2")?)?;
        self.expect_nothing(FAULTY_SEED_COUNT, flags, &compile("0.8.7")?)
    }

    /// Requires that some seed finds `mistake`, and that none finds another. Returns the number of
    /// seeds that prove it.
    fn expect_mistake(&self, mistake: &str, flags: &str, command: &[OsString]) -> Result<usize> {
        let reports = self.sweep(FAULTY_SEED_COUNT, flags, command)?;
        for finding in reports.iter().flat_map(findings) {
            // The retry of an unguarded write-back can overwrite a newer value, too.
            let is_implied = mistake == "lost-update" && finding["mistake"] == "duplicate-write";
            let is_allowed = is_implied || is_intended_overwrite(finding);
            ensure!(finding["mistake"] == mistake || is_allowed, "unexpected finding: {finding:#}");
        }
        let is_expected = |finding: &Value| finding["mistake"] == mistake;
        let count = reports.iter().filter(|it| findings(it).iter().any(is_expected)).count();
        let is_proof = |finding: &Value| is_expected(finding) && finding["is_proven"] == true;
        let is_proven = |report: &&Value| findings(report).iter().any(is_proof);
        let proven = reports.iter().filter(is_proven).count();
        println!(
            "{mistake}: {count} of {FAULTY_SEED_COUNT} seeds found it, and {proven} proved it"
        );
        ensure!(count > 0, "{mistake} was not found");
        Ok(proven)
    }

    fn expect_nothing(&self, seed_count: u64, flags: &str, command: &[OsString]) -> Result<()> {
        let reports = self.sweep(seed_count, flags, command)?;
        for report in &reports {
            let is_allowed = report["verdict"] == "suspicious"
                && findings(report).iter().all(is_intended_overwrite);
            ensure!(
                report["verdict"] == "clean" || is_allowed,
                "false positive for a correct program: {report:#}"
            );
        }
        let faults = reports.iter().filter_map(|report| report["faults"].as_array());
        println!("no finding with {seed_count} seeds and {} faults", faults.flatten().count());
        Ok(())
    }

    /// Returns the report of each seed.
    fn sweep(&self, seed_count: u64, flags: &str, command: &[OsString]) -> Result<Vec<Value>> {
        let mut chaos = Command::new(&self.kvraft);
        chaos.args(["chaos", "--json"]).args(flags.split(' '));
        chaos.arg(format!("--seeds=0..{seed_count}")).arg(format!("--jobs={}", self.options.jobs));
        chaos.arg("--out").arg(self.folder.join("runs"));
        if let Some(program) = &self.options.server_program {
            chaos.arg("--server-program").arg(program);
        }
        println!("$ {}", line(chaos.arg("--").args(command)));
        // Do not check the exit status, because `kvraft chaos` also exits nonzero when it reports a
        // finding.
        let ended = chaos.output().context("starting kvraft")?;
        let lines = serde_json::Deserializer::from_slice(&ended.stdout).into_iter::<Value>();
        let mut reports = lines.collect::<Result<Vec<_>, _>>()?;
        reports.retain(|report| report["findings"].is_array());
        let errors = String::from_utf8_lossy(&ended.stderr);
        ensure!(u64::try_from(reports.len())? == seed_count, "not all seeds ran: {errors}");
        Ok(reports)
    }
}

/// The threads of `Publish.java` read and overwrite each other's value on purpose. Requests cannot
/// show that, so a lost update may be suspected, but not proven.
fn is_intended_overwrite(finding: &Value) -> bool {
    finding["mistake"] == "lost-update"
        && finding["key"] == "latest"
        && finding["is_proven"] == false
}

fn findings(report: &Value) -> &[Value] {
    report["findings"].as_array().map_or(&[], Vec::as_slice)
}
