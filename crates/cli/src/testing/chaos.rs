//! `kvraft chaos`: injects seeded faults into a temporary cluster of real processes.

mod sweep;

use std::{
    ffi::OsString,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use kvraft_base::{shell::quote, units::format_exact_millis};
use kvraft_chaos::{
    CommandOutput, DURATION_DEFAULT, DURATION_MAX, FaultSelection, Interrupted, Options, Plan,
    Report, RequestOptions, SERVER_COUNT_MAX, ServerProgram, Verdict, Waiver, text as report,
};
use kvraft_input::{Limit, write_private};
use serde_json::json;

use crate::{
    common::{
        exit_codes::EXIT_VIOLATION, seeds::parse_seeds, signals::Stop, units::parse_duration,
    },
    output,
};

/// The exit code if the user's command failed, timed out or never connected.
const EXIT_COMMAND_FAILED: u8 = 101;

/// The exit code if nothing failed, but none of the selected faults was injected.
const EXIT_NO_FAULT: u8 = 102;

/// The number of seeds to try if the user names none. Any range of this many seeds includes some
/// with cluster faults.
const RANDOM_SEED_COUNT_MAX: u64 = 6;

/// The combined result of all runs of an invocation.
struct Outcome {
    /// The worst verdict.
    verdict: Verdict,
    has_fault: bool,
}

/// Inject seeded faults into real servers, to test them or your own program
///
/// Starts a temporary cluster on free loopback ports, and removes it at the end. Without a command,
/// built-in clients check linearizability, watches and leases. A command receives the endpoints in
/// ETCDCTL_ENDPOINTS, ETCD_ENDPOINTS and KVRAFT_ENDPOINTS, and in place of {endpoints} or {urls}
/// in its arguments. A seed gives the same faults, but not the same run. See docs/guides/chaos.md.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft chaos -n 5 --seed 42                  test the servers
  kvraft chaos --seeds 0..10 -- pytest tests/  test a program
  kvraft chaos --seeds 0..10 --jobs 2 --until-judged --replicas 2 -- ./service --etcd {endpoints}
  kvraft chaos --plan run.plan --shrink -- ./app
  kvraft chaos -n 1 --faults none -- go test -count=1 ./...      only provide a cluster

Exit codes: 0 clean or only suspicious, 100 a proven mistake, a violated check or a failed --check,
101 the command failed, timed out or never connected, 102 no selected fault was injected in any run,
except with --plan or --replay, 1 the run could not be carried out.")]
pub(crate) struct ChaosArgs {
    /// Number of servers, 1 to 7
    #[arg(
        short = 'n',
        long,
        value_name = "COUNT",
        default_value_t = 3,
        value_parser = clap::value_parser!(u64).range(1..=SERVER_COUNT_MAX)
    )]
    servers: u64,
    /// The seed of one run [default: random, and printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Repeat the run of --seed, which passes even if the program no longer triggers its faults
    #[arg(long, requires = "seed")]
    replay: bool,
    /// Run these seeds: FIRST..END, END excluded
    #[arg(long, value_parser = parse_seeds, conflicts_with_all = ["seed", "write_plan"])]
    seeds: Option<Range<u64>>,
    /// Number of clusters that run at once, for --seeds and --shrink
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    #[arg(long, value_name = "NAMES", help = faults_help())]
    faults: Option<FaultSelection>,
    /// How long cluster faults occur after the first request, and the built-in clients run
    /// [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_fault_duration)]
    duration: Option<Duration>,
    /// Inject the faults in this file instead of drawing them
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["seed", "seeds", "servers", "faults", "duration"]
    )]
    plan: Option<PathBuf>,
    /// Write the plan to this file before the run starts
    #[arg(long, value_name = "FILE")]
    write_plan: Option<PathBuf>,
    /// Search for a smaller plan with the same failure as the first run that is not clean, and
    /// write it to shrunk.plan in --out or the current directory
    #[arg(long)]
    shrink: bool,
    /// Time limit for --shrink
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    shrink_time: Duration,
    /// Stop the command with SIGTERM this long after its first request, and count that as success
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "command")]
    stop_after: Option<Duration>,
    /// Stop the command once its faults have ended and all mistakes are judged, but not before
    /// --stop-after, and count that as success
    #[arg(long, requires = "command")]
    until_judged: bool,
    /// Run this many copies of the command, and restart those that exit; each finds its number in
    /// CHAOS_REPLICA and in place of {replica}
    #[arg(
        long,
        value_name = "COUNT",
        requires = "command",
        value_parser = clap::value_parser!(u8).range(1..=64)
    )]
    replicas: Option<u8>,
    /// Fail unless this shell command succeeds after the faults; it receives the endpoints too
    #[arg(long, value_name = "COMMAND", requires = "command")]
    check: Option<String>,
    /// Also fail on suspicious findings
    #[arg(long, requires = "command")]
    strict: bool,
    /// Ignore this mistake, for all keys or for those with this prefix; may be repeated
    #[arg(long, value_name = "NAME[:PREFIX]", requires = "command")]
    allow: Vec<Waiver>,
    /// Serve clients on this loopback port and the following ones [default: free ports]
    #[arg(long, requires = "command", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Fail if the command runs longer than this [default: 10m more than --stop-after]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "command")]
    timeout: Option<Duration>,
    /// Fail if the command sends no request for this long after its start [default: 2m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "command")]
    connect_timeout: Option<Duration>,
    /// Allow request faults to write keys with this prefix; may be repeated
    #[arg(long, value_name = "PREFIX", requires = "command")]
    allow_writes: Vec<String>,
    /// Run this etcd or kvraft executable as the servers [default: this program]
    #[arg(long, value_name = "PATH")]
    server_program: Option<PathBuf>,
    /// Print one JSON object per run; the command's output goes to standard error
    #[arg(long)]
    json: bool,
    /// Write an HTML page that shows the run, or the first failure of --seeds, to this file
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Keep the plan, report, logs and requests of each run that is not clean in DIR/seed-N
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// The program to test, and its arguments [default: the built-in test]
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn faults_help() -> String {
    let names = FaultSelection::default().to_string().replace(',', ", ");
    format!(
        "Comma-separated faults: none, all, cluster, requests, or some of {names} [default: all]"
    )
}

fn parse_fault_duration(text: &str) -> Result<Duration, String> {
    let duration = Some(parse_duration(text)?).filter(|duration| *duration <= DURATION_MAX);
    duration.ok_or_else(|| "must be at most 10m".to_owned())
}

impl ChaosArgs {
    async fn options(&self) -> Result<Options> {
        ensure!(
            self.port.is_none() || self.jobs == 1,
            "clusters that run at once cannot share --port; omit it or --jobs"
        );
        let program = match &self.server_program {
            Some(path) => path.clone(),
            None => std::env::current_exe().context("cannot locate this executable")?,
        };
        let defaults = Options::new(ServerProgram::detect(program).await?);
        let output = match (&self.seeds, self.json) {
            (Some(_), _) => CommandOutput::Capture,
            (None, true) => CommandOutput::StandardError,
            (None, false) => CommandOutput::Inherit,
        };
        let timeout = defaults.timeout.saturating_add(self.stop_after.unwrap_or_default());
        Ok(Options {
            command: self.command.clone(),
            output: if self.html.is_some() { output.with_capture() } else { output },
            inspects_requests: self.selects_faults(),
            requests: RequestOptions {
                writable_prefixes: self.allow_writes.clone(),
                waivers: self.allow.clone(),
            },
            runs_until_judged: self.until_judged,
            replica_count: self.replicas.map(usize::from),
            check: self.check.clone(),
            first_port: self.port,
            stop_after: self.stop_after,
            connect_timeout: self.connect_timeout.unwrap_or(defaults.connect_timeout),
            timeout: self.timeout.unwrap_or(timeout),
            records_roles: self.html.is_some(),
            out: self.out.clone(),
            ..defaults
        })
    }

    fn selects_faults(&self) -> bool {
        !self.faults.as_ref().is_some_and(FaultSelection::is_empty)
    }

    fn draw(&self, seed: u64, options: &Options) -> Plan {
        let duration = self.duration.unwrap_or(DURATION_DEFAULT);
        let command = (!self.command.is_empty()).then_some(&options.requests);
        Plan::draw(seed, self.servers, duration, &self.faults.clone().unwrap_or_default(), command)
    }

    /// The command line that injects the same faults: those of `plan`, or else of `seed`.
    fn repeat_command(&self, seed: u64, plan: Option<&Path>) -> String {
        let path = |path: &Path| path.display().to_string();
        // The JSON report contains this command, so whole minutes stay in seconds.
        let time = |time: Duration| match time.subsec_millis() {
            0 => format!("{}s", time.as_secs()),
            _ => format_exact_millis(time),
        };
        let mut flags = match plan {
            Some(plan) => vec![("--plan", Some(path(plan)))],
            None => vec![
                ("-n", Some(self.servers.to_string())),
                ("--seed", Some(seed.to_string())),
                ("--faults", self.faults.as_ref().map(ToString::to_string)),
                ("--duration", self.duration.map(time)),
            ],
        };
        flags.extend([
            ("--stop-after", self.stop_after.map(time)),
            ("--replicas", self.replicas.map(|count| count.to_string())),
            ("--check", self.check.clone()),
            ("--port", self.port.map(|port| port.to_string())),
            ("--timeout", self.timeout.map(time)),
            ("--connect-timeout", self.connect_timeout.map(time)),
            ("--server-program", self.server_program.as_deref().map(path)),
        ]);
        flags.extend(self.allow_writes.iter().map(|it| ("--allow-writes", Some(it.clone()))));
        flags.extend(self.allow.iter().map(|it| ("--allow", Some(it.to_string()))));
        let mut words = vec!["kvraft chaos".to_owned()];
        words.extend(
            flags.into_iter().filter_map(|(flag, it)| Some(format!("{flag} {}", quote(&it?)))),
        );
        let switches = [
            ("--replay", plan.is_none()),
            ("--until-judged", self.until_judged),
            ("--strict", self.strict),
        ];
        words.extend(switches.iter().filter(|it| it.1).map(|it| it.0.to_owned()));
        words.extend(self.command.first().map(|_| "--".to_owned()));
        words.extend(self.command.iter().map(|word| quote(&word.to_string_lossy())));
        words.join(" ")
    }
}

pub(crate) async fn run(args: ChaosArgs) -> Result<ExitCode> {
    // Install handlers first: an early Ctrl-C must also wait for the cleanup.
    let mut stop = Stop::listen().and_hangup();
    kvraft_server::raise_open_files_limit();
    let options = args.options().await?;
    let mut work = Box::pin(async {
        match &args.seeds {
            Some(seeds) => sweep::run(&args, &options, seeds.clone()).await,
            None => run_once(&args, &options).await,
        }
    });
    let signal = tokio::select! {
        outcome = &mut work => return Ok(exit_code(&outcome?, &args)),
        signal = stop.recv() => signal,
    };
    options.cancel.cancel();
    tokio::select! {
        outcome = work => match outcome {
            Err(error) if !error.is::<Interrupted>() => return Err(error),
            _ => {}
        },
        _ = stop.recv() => {}
    }
    eprintln!("stopped by {signal}");
    Ok(ExitCode::from(u8::try_from(128 + signal.0.as_raw()).unwrap_or(u8::MAX)))
}

fn exit_code(outcome: &Outcome, args: &ChaosArgs) -> ExitCode {
    // A corrected program may no longer trigger the faults of the failure that is replayed.
    let is_replay = args.replay || args.plan.is_some();
    let needs_fault = !is_replay && args.selects_faults();
    match outcome.verdict {
        Verdict::Suspicious if args.strict => ExitCode::from(EXIT_VIOLATION),
        Verdict::Clean | Verdict::Suspicious if needs_fault && !outcome.has_fault => {
            eprintln!(
                "error: no fault was injected, so nothing was tested. Let the test run longer, try \
                 --seeds 0..10, or select other --faults. To only provide a cluster, pass \
                 --faults none"
            );
            ExitCode::from(EXIT_NO_FAULT)
        }
        Verdict::Clean | Verdict::Suspicious => ExitCode::SUCCESS,
        Verdict::CommandFailed => ExitCode::from(EXIT_COMMAND_FAILED),
        Verdict::Mistake | Verdict::Violation => ExitCode::from(EXIT_VIOLATION),
    }
}

async fn run_once(args: &ChaosArgs, options: &Options) -> Result<Outcome> {
    // With a command, standard output belongs to that command.
    let show = |text: &str| match args.json || !args.command.is_empty() {
        true => output::to_stderr(format_args!("{text}")),
        false => print!("{text}"),
    };
    let run = async |plan: Plan| {
        if let Some(path) = &args.write_plan {
            write(path, &plan.to_string())?;
        }
        if !args.json {
            show(&report::heading(&plan, options.program.version()));
        }
        kvraft_chaos::run(options, &plan).await
    };
    let report = match (&args.plan, args.seed) {
        (Some(path), _) => run(read_plan(path)?).await?,
        (None, Some(seed)) => run(args.draw(seed, options)).await?,
        (None, None) => {
            let first = kvraft_server::random_u64() >> 32;
            let mut report = run(args.draw(first, options)).await?;
            for seed in first + 1..first + RANDOM_SEED_COUNT_MAX {
                if !is_unsuitable_seed(&report) {
                    break;
                }
                show("no fault of this seed applies to the program; trying the next seed\n");
                report = run(args.draw(seed, options)).await?;
            }
            report
        }
    };
    let repeat = args.repeat_command(report.plan.seed, args.plan.as_deref());
    match args.json {
        true => print_json(&report, &repeat)?,
        false => show(&report::text(&report, &repeat)),
    }
    follow_up(args, options, &report, show).await?;
    Ok(Outcome { verdict: report.verdict(), has_fault: report.has_fault() })
}

/// Whether the seed has only faults for requests that the program did not send. A correct program
/// must not fail because such a seed was chosen for it.
fn is_unsuitable_seed(report: &Report) -> bool {
    let has_only_request_faults = report.plan.faults.is_empty() && !report.plan.requests.is_empty();
    has_only_request_faults && report.verdict() == Verdict::Clean && !report.has_fault()
}

fn read_plan(path: &Path) -> Result<Plan> {
    let name = path.display();
    let text = Limit::PLAN.read_text(path).with_context(|| format!("cannot read {name}"))?;
    text.parse().map_err(|error| anyhow!("{name}: {error}"))
}

/// Writes the page of a run and shrinks its plan, if the flags ask for that.
async fn follow_up(
    args: &ChaosArgs,
    options: &Options,
    report: &Report,
    show: impl Fn(&str),
) -> Result<()> {
    if let Some(path) = &args.html {
        let page = report.page(&args.repeat_command(report.plan.seed, args.plan.as_deref()));
        write_private(path, page).with_context(|| format!("cannot write {}", path.display()))?;
        show(&format!("wrote {} for seed {}\n", path.display(), report.plan.seed));
    }
    if args.shrink && report.verdict() != Verdict::Clean {
        show(&shrink(args, options, report).await?);
    }
    Ok(())
}

/// Shrinks the plan, writes the result to a file, and returns its description.
async fn shrink(args: &ChaosArgs, options: &Options, report: &Report) -> Result<String> {
    let progress =
        |plan: &Plan| eprintln!("shrinking: {} in {:?}", report::plan_size(plan), plan.duration);
    progress(&report.plan);
    let jobs = usize::from(args.jobs);
    let shrunk = kvraft_chaos::shrink(options, report, jobs, args.shrink_time, progress).await?;
    let path = args.out.clone().unwrap_or_default().join("shrunk.plan");
    let plan = shrunk.smallest;
    write(&path, &plan.to_string())?;
    let end = if shrunk.is_minimal { "" } else { " when the search was stopped" };
    let repeat = args.repeat_command(plan.seed, Some(&path));
    Ok(format!("\nthe smallest failing plan{end}:\n{plan}\nrepeat: {repeat}\n"))
}

fn print_json(report: &Report, repeat: &str) -> Result<()> {
    let mut object = serde_json::to_value(report)?;
    object["seed"] = json!(report.plan.seed);
    object["verdict"] = json!(report.verdict());
    object["repeat"] = json!(repeat);
    println!("{object}");
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
