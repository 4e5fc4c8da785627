//! `kvraft sim`: one seeded run, or a sweep over many.

mod activity;
mod counters;
mod example;
mod merge;
mod panics;
mod plan_files;
mod report;
mod shard;
mod shrinking;
mod story;
mod sweep;
mod threads;
mod ui;
mod unused;
mod worker_clock;

use std::{
    ops::Range,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Args;
use kvraft_sim::{
    Choices, Counter, FaultChoice, FaultKind, FaultKinds, PlanRun, Profile, Report, Scenario,
    Violation, run_plan,
};
use serde_json::{Value, json};

use crate::common::{
    colours,
    exit_codes::exit_code,
    units::{parse_seconds, parse_seconds_up_to},
};
use example::Example;
use plan_files::Origin;
use threads::Threads;

/// Exit code when no rule was violated, but two runs of the same seed differed.
const EXIT_DIFFERS: u8 = 101;

/// Exit code when a sweep was interrupted before it found a violation.
const EXIT_INTERRUPTED: u8 = 130;

/// Exit code for a usage error, or a file that cannot be read or written.
const EXIT_USAGE: u8 = 2;

// The defaults of a sweep's options.
const SEED_SECONDS_MAX: u64 = 120;
const SLOW_SECONDS: u64 = 20;
const FAILURE_COUNT_MAX: u64 = 5;

/// Arguments of `kvraft sim`.
#[derive(Debug, Args)]
#[command(
    about = "Simulate a cluster under faults, all from one seed",
    long_about = "Simulate a cluster and its clients in this process: no ports, no files. Servers \
        crash, stall, disconnect and restart; the network partitions, and delays, drops and \
        duplicates messages; every rule is checked on every event. With the same code and \
        options, a seed gives the same run.",
    after_help = "Examples:\n  \
        kvraft sim -n 5                    one run of five servers, seed drawn and printed\n  \
        kvraft sim -n 5 --seed 42          the same run again\n  \
        kvraft sim -n 5 --plain            only puts, gets, crashes and disconnections\n  \
        kvraft sim -n 5 --only-faults crash,disconnect,partition --story   a run in 20 lines\n  \
        kvraft sim --seeds 0..1000 --jobs 2   a sweep; each seed draws its own cluster size\n  \
        kvraft sim --seeds 0..1000 --profile disk --faults=-power   some faults only\n  \
        kvraft sim --seeds 0..1000 --shard 1/2 --json > 1.json   half of a sweep\n  \
        kvraft sim --merge 1.json 2.json   the summary of the whole sweep\n  \
        kvraft sim --seed 42 --write-plan run.plan   write the run as editable text\n  \
        kvraft sim --plan run.plan         run that plan\n  \
        kvraft sim --seed 42 --shrink      a small run that breaks the same rule\n  \
        kvraft sim --ui                    a live page on which you inject faults\n  \
        kvraft sim --example               a page of a failure: two leaders in one term\n  \
        kvraft sim --example stale-read --shrink   a failing run, and its smallest form\n\n\
        During a sweep on a terminal, t and Enter print its status, and Ctrl-C stops it and\n\
        prints the results so far.\n\n\
        Exit codes: 0 clean, 100 a rule was broken, 101 two runs of one seed differed,\n\
        130 interrupted without a violation, 2 invalid arguments, a file that cannot be read or\n\
        written, or a missing, duplicate or foreign shard."
)]
pub(crate) struct SimArgs {
    /// Number of servers, 1 to 7 [default: 3 for one run; derived from each seed in a sweep]
    #[arg(short = 'n', long, value_parser = clap::value_parser!(u64).range(1..=7))]
    servers: Option<u64>,
    /// The seed of one run [default: random, and printed]
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Sweep over these seeds: FIRST..END, END excluded
    #[arg(long, value_parser = sweep::parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Number of threads for a sweep or for shrinking [default: all cores]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=256))]
    jobs: Option<u64>,
    /// Number of clients [default: derived from the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=64))]
    clients: Option<u64>,
    /// Maximum number of operations per client
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    ops_max: u64,
    /// Virtual seconds during which faults are injected [default: derived from the seed]
    #[arg(long, value_parser = parse_seconds_up_to::<600>)]
    seconds: Option<u64>,
    /// The set of faults that a seed may choose from [default: everything]
    #[arg(long, value_parser = profiles())]
    profile: Option<String>,
    // There is no doc comment, because `faults_help` generates help that lists all faults.
    #[arg(
        long,
        value_name = "NAMES",
        help = faults_help(),
        allow_hyphen_values = true,
        value_parser = parse_faults
    )]
    faults: Option<String>,
    /// Inject only these faults, separated by commas; the names are those of --faults
    #[arg(
        long,
        value_name = "NAMES",
        value_parser = parse_only_faults,
        conflicts_with_all = ["profile", "faults", "plan", "example", "merge"]
    )]
    only_faults: Option<FaultKinds>,
    /// Plain Raft: each server has one client, which puts and gets, and servers only crash and
    /// disconnect. One run prints its story. `kvraft -n COUNT -t` is short for this
    #[arg(long, conflicts_with_all = ["profile", "faults", "only_faults", "plan", "example", "merge"])]
    plain: bool,
    /// Simulate only the I-th of N equal parts of the seeds, as in 1/4
    #[arg(long, value_name = "I/N", requires = "seeds", value_parser = shard::parse_shard)]
    shard: Option<shard::Shard>,
    /// Merge the --json summaries of all shards of a sweep, and exit as that sweep would. A file
    /// may hold several summaries
    #[arg(
        long,
        value_name = "FILE",
        num_args = 1..,
        conflicts_with_all = [
            "seed", "seeds", "servers", "clients", "ops_max", "seconds", "profile", "faults",
            "jobs", "shard", "seed_seconds_max", "slow_seconds", "stats", "history", "html",
            "trace_dir", "plan", "write_plan", "shrink", "ui", "example", "max_fail", "trace"
        ]
    )]
    merge: Vec<PathBuf>,
    /// Timeout for one seed of a sweep, in seconds of CPU time; a seed that exceeds it twice fails
    #[arg(
        long,
        default_value_t = SEED_SECONDS_MAX,
        value_parser = parse_seconds_up_to::<{ u64::MAX }>
    )]
    seed_seconds_max: u64,
    /// Report seeds of a sweep that take longer than this, in seconds of real time
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = SLOW_SECONDS,
        value_parser = parse_seconds
    )]
    slow_seconds: u64,
    /// Print the speed of a sweep, as events and operations per second of CPU time and as virtual
    /// time per real time, its memory usage, the median seed's activity, and the exemptions used
    #[arg(long, requires = "seeds")]
    stats: bool,
    /// Print the outcome as one JSON object
    #[arg(long)]
    json: bool,
    /// Write the history of one run to this file, for `kvraft check`
    #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
    history: Option<PathBuf>,
    /// Write an HTML page that shows one run to this file
    #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
    html: Option<PathBuf>,
    /// Write the traces of one run to this directory: trace_output.log and shiviz_output.log, as
    /// `kvraft tracing-server` does
    #[arg(long, value_name = "DIR", conflicts_with = "seeds")]
    trace_dir: Option<PathBuf>,
    /// Run the plan in this file instead of generating a run
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = [
            "seed", "seeds", "servers", "clients", "ops_max", "seconds", "profile", "faults"
        ]
    )]
    plan: Option<PathBuf>,
    /// Write the plan of one run to this file before it starts: settings, operations and faults
    #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
    write_plan: Option<PathBuf>,
    /// If the run violates a rule, search for the smallest run that violates the same rule, and
    /// write its plan, events and history to a directory
    #[arg(long, conflicts_with = "seeds")]
    shrink: bool,
    /// Time limit for --shrink, in seconds of real time
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 60,
        value_parser = parse_seconds_up_to::<{ u64::MAX }>,
        requires = "shrink"
    )]
    shrink_time: u64,
    /// Output directory for --shrink [default: shrunk-SEED]
    #[arg(long, value_name = "DIR", requires = "shrink")]
    out: Option<PathBuf>,
    /// Serve a page on localhost that shows the run live, with buttons to pause and step it, and to
    /// inject and heal faults. Without a profile, faults or a plan, it runs for ten minutes with
    /// only the faults that you inject
    #[arg(
        long,
        conflicts_with_all = ["seeds", "html", "history", "write_plan", "shrink", "trace", "json"]
    )]
    ui: bool,
    /// Port of that page [default: any free port]
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true,
        requires = "ui"
    )]
    ui_port: u16,
    /// Show a bundled example failure [default: two-leaders]
    #[arg(
        long,
        value_name = "NAME",
        num_args = 0..=1,
        default_missing_value = "two-leaders",
        conflicts_with_all = ["seed", "seeds", "plan", "ui"]
    )]
    example: Option<Example>,
    /// Stop a sweep after this many seeds have violated a rule
    #[arg(
        long,
        default_value_t = FAILURE_COUNT_MAX,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    max_fail: u64,
    /// Tell one run in about 20 lines: its faults, leaders and commits, and what the clients saw
    #[arg(long, conflicts_with_all = ["seeds", "merge", "json", "ui"])]
    story: bool,
    /// Print every event of one run, in columns
    #[arg(long, conflicts_with = "seeds")]
    trace: bool,
}

fn profiles() -> clap::builder::PossibleValuesParser {
    let names: Vec<_> = Profile::ALL.iter().map(|profile| profile.name()).collect();
    clap::builder::PossibleValuesParser::new(names)
}

fn faults_help() -> String {
    let names: Vec<_> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
    let what = "Faults in every seed (NAME) and in none (-NAME), separated by commas";
    format!("{what}: {}", names.join(", "))
}

fn parse_faults(text: &str) -> Result<String, String> {
    FaultChoice::default().switch(text).map(FaultChoice::switches)
}

fn parse_only_faults(text: &str) -> Result<FaultKinds, String> {
    let names = text.split(',').filter(|name| !name.is_empty());
    let kinds: FaultKinds = names.map(str::parse::<FaultKind>).collect::<Result<_, _>>()?;
    if kinds == FaultKinds::NONE {
        return Err("name at least one fault, or use --profile quiet".to_owned());
    }
    let changes = [FaultKind::Members, FaultKind::Regrow, FaultKind::Replace];
    if kinds.has(FaultKind::Wipe)
        && let Some(other) = changes.iter().find(|it| kinds.has(**it))
    {
        return Err(format!("wipe cannot be combined with {other}; simulate them separately"));
    }
    Ok(kinds)
}

impl SimArgs {
    fn profile(&self) -> &str {
        self.profile.as_deref().unwrap_or_else(|| Profile::default().name())
    }

    /// Whether to use the fault-free default scenario: `--ui` is given without `--plan`,
    /// `--plain`, `--profile`, `--faults`, `--only-faults`, `--clients` or `--seconds`.
    fn is_calm(&self) -> bool {
        let is_drawn =
            self.profile.is_some() || self.faults.is_some() || self.only_faults.is_some();
        let is_sized = self.clients.is_some() || self.seconds.is_some();
        self.ui && self.plan.is_none() && !self.plain && !is_drawn && !is_sized
    }

    fn choices(&self, servers: Option<u64>, trace_line_count: usize) -> Choices {
        let profile = self.profile().parse().expect("clap validated the profile");
        let faults = FaultChoice { profile, ..FaultChoice::default() };
        let faults = faults
            .switch(self.faults.as_deref().unwrap_or_default())
            .expect("clap validated the faults");
        Choices {
            servers,
            clients: self.clients,
            ops_max: self.ops_max,
            first_phase: self.seconds.map(Duration::from_secs),
            faults: self.only_faults.map_or(faults, FaultChoice::only),
            is_plain: self.plain,
            trace_line_count,
        }
    }

    fn tells_story(&self) -> bool {
        self.story || self.plain
    }
}

pub(crate) fn main(args: &SimArgs) -> ExitCode {
    // Record panics instead of printing them, because they are reported as violations.
    panics::install_hook();
    unused::warn_of_options(args);
    let result = match &args.seeds {
        Some(seeds) => Ok(sweep::sweep(args, seeds.clone())),
        None if !args.merge.is_empty() => merge::merge(&args.merge, args.json),
        None => run_one_scenario(args),
    };
    result.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::from(EXIT_USAGE)
    })
}

/// Builds the scenario for the arguments, and returns it with its origin.
fn scenario_of(args: &SimArgs) -> Result<(Scenario, Origin), String> {
    let trace_line_count = if args.trace { usize::MAX } else { 0 };
    if let Some(path) = &args.plan {
        let mut scenario = plan_files::read(path)?;
        // Warn about faults that target a nonexistent server. Only `--ui` needs this here: a normal
        // run prints the same notes when it ends.
        if args.ui {
            for fault in scenario.plan.faults() {
                if let Some(absent) = kvraft_sim::live::absent_server(&scenario, &fault.fault) {
                    eprintln!("note: \"{fault}\" has no effect: {absent}");
                }
            }
        }
        for beyond in scenario.beyond_assumptions() {
            eprintln!("note: {beyond}: a violation in this run does not indicate a bug");
        }
        scenario.config.trace_line_count = trace_line_count;
        return Ok((scenario, Origin::File(path.clone())));
    }
    if args.example == Some(Example::StaleRead) {
        let mut scenario = example::stale_read(args.json)?;
        scenario.config.trace_line_count = trace_line_count;
        return Ok((scenario, Origin::Example("stale-read")));
    }
    if args.is_calm() {
        let seed = args.seed.unwrap_or(1);
        let servers = args.servers.unwrap_or(3);
        let command = format!("kvraft sim --seed {seed} -n {servers}");
        return Ok((kvraft_sim::live::calm_scenario(seed, servers), Origin::Drawn(command)));
    }
    let seed = args.seed.unwrap_or_else(|| kvraft_server::random_u64() >> 32);
    let choices = args.choices(args.servers.or(Some(3)), trace_line_count);
    let origin = Origin::Drawn(replay_command(choices, seed));
    Ok((Scenario::draw(seed, choices), origin))
}

fn run_one_scenario(args: &SimArgs) -> Result<ExitCode, String> {
    if args.example == Some(Example::TwoLeaders) {
        if args.shrink || args.json || args.story || args.trace {
            return Err(
                "the example two-leaders is a recording, and cannot be run with --shrink, \
                        --json, --story or --trace; use --example stale-read"
                    .to_owned(),
            );
        }
        return example::write(args.html.as_deref());
    }
    let (scenario, origin) = scenario_of(args)?;
    if args.ui {
        return ui::serve(scenario, origin.replay(), args.ui_port, args.is_calm());
    }
    if let Some(path) = &args.write_plan {
        plan_files::write(path, &scenario, &origin)?;
    }
    if !args.json {
        println!("seed {}", scenario.seed);
    }
    let began = Instant::now();
    let run = run_and_write_outputs(args, scenario, &origin)?;
    let report = &run.report;
    let counter = |name: &str| report.counts.named(name).unwrap_or(0);
    if report.violation.is_none() {
        unused::warn_of_absent_faults(args, &counter);
    }
    if let Some(path) = &args.history {
        plan_files::write_text(path, &report.history.to_jsonl())?;
    }
    let took = began.elapsed();
    if args.shrink && report.violation.is_some() {
        return shrink_one(args, report, &origin);
    }
    if args.json {
        println!("{}", json_of(args, origin.replay(), report));
        return Ok(exit_code(report.violation.is_some()));
    }
    if args.trace {
        print_lines(report);
    }
    let fault_count = print_faults(args, report, &counter);
    // A plain run has no watches, backups or other clients for the checks to cover.
    if report.violation.is_none() && !args.plain {
        activity::print_judged(&counter);
    }
    print_summary(report, fault_count, took);
    story::print_failure(&origin.replay(), report);
    if args.shrink {
        println!("nothing to shrink: the run broke no rule");
    }
    Ok(exit_code(report.violation.is_some()))
}

/// Prints the story or the injected faults, and returns the number of faults in those lines.
fn print_faults(args: &SimArgs, report: &Report, counter: activity::Counter<'_>) -> u64 {
    let told = if args.tells_story() { story::print_story(report) } else { None };
    // A story has no steps for some faults, such as lost messages.
    if let Some(count @ 1..) = told {
        return count as u64;
    }
    if report.violation.is_none() {
        activity::print_injected(counter);
    }
    activity::injected_count(counter)
}

/// Runs the scenario, and writes the requested page and traces.
fn run_and_write_outputs(
    args: &SimArgs,
    scenario: Scenario,
    origin: &Origin,
) -> Result<PlanRun, String> {
    let is_recorded = args.html.is_some() || args.trace_dir.is_some();
    let mut run = run_plan(scenario, is_recorded);
    if args.plan.is_some() {
        plan_files::print_notes(&run.notes, args.trace);
    }
    if !is_recorded {
        return Ok(run);
    }
    let mut recorded = plan_files::labelled(run.recording.take(), origin)?;
    if args.example == Some(Example::StaleRead) {
        recorded.explanation = Some(example::stale_read_explanation());
    }
    if let Some(path) = &args.html {
        plan_files::write_page(path, &recorded)?;
    }
    if let Some(folder) = &args.trace_dir {
        plan_files::write_traces(folder, &recorded)?;
    }
    Ok(run)
}

/// Shrinks a failing run and prints the result.
fn shrink_one(args: &SimArgs, original: &Report, origin: &Origin) -> Result<ExitCode, String> {
    let time_limit = Duration::from_secs(args.shrink_time);
    let threads = Threads::new(args.jobs, time_limit);
    if !args.json {
        story::print_violation(&origin.replay(), original);
    }
    let mut found =
        shrinking::search(original, &threads, args.json).expect("the run has a violation");
    let folder = args.out.clone();
    let folder = folder.unwrap_or_else(|| format!("shrunk-{}", original.scenario.seed).into());
    shrinking::write_bundle(&folder, original, &mut found, origin)?;
    let replay = Origin::File(shrinking::plan_path(&folder)).replay();
    let plan = &found.report.scenario.plan;
    let whole = &original.scenario.plan;
    if args.json {
        let mut json = json_of(args, replay, &found.report);
        json["plan_lines"] = json!(plan.len());
        json["plan_lines_before"] = json!(whole.len());
        json["plan_items"] = json!(plan.len() + plan.other_line_count());
        json["plan_items_before"] = json!(whole.len() + whole.other_line_count());
        json["minimal"] = json!(found.is_minimal);
        json["shrink_seconds"] = json!(found.took.as_secs_f64());
        println!("{json}");
        return Ok(exit_code(true));
    }
    println!(
        "\nshrinking tried {} runs in {:.1?}; smallest failing run:\n",
        found.tried_count, found.took
    );
    print!("{}", found.report.scenario);
    if args.tells_story() {
        println!("\nits story:");
        story::print_story(&found.report);
    }
    story::print_steps(&found.report);
    story::print_violation(&replay, &found.report);
    println!("files:    {}", folder.display());
    println!("page:     {}", shrinking::page_path(&folder).display());
    Ok(exit_code(true))
}

fn json_of(args: &SimArgs, replay: String, report: &Report) -> Value {
    json!({
        "seed": report.scenario.seed,
        "check": report.violation.as_ref().map(|violation| violation.check.name()),
        "detail": report.violation.as_ref().map(Violation::message),
        "replay": replay,
        "profile": if args.plain { "plain" } else { args.profile() },
        "servers": report.scenario.config.servers,
        "events": report.event_count,
        "operations": report.operation_count,
        "virtual_seconds": report.virtual_time.as_secs_f64(),
        "trace_hash": format!("{:016x}", report.trace_hash),
    })
}

fn print_lines(report: &Report) {
    for line in &report.last_events {
        println!("{}", colours::highlight(line));
    }
    if !report.blamed.is_empty() {
        println!("\noperations involved in the violation:");
        println!("{}", report.history.of(&report.blamed).to_jsonl());
    }
}

/// Formats a count with its noun, as in `1 client` and `2 clients`.
fn counted(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    let plural = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

fn print_summary(report: &Report, fault_count: u64, took: Duration) {
    let plan = &report.scenario.plan;
    let faults = counted(fault_count, "fault");
    println!(
        "{}, {}, {faults}: {} ({} answered, {} failed, {} unknown), {} {} committed, {}, {} in \
         {:.1} s of virtual time ({:.2} s)",
        counted(report.scenario.config.servers, "server"),
        counted(plan.clients().len(), "client"),
        counted(report.operation_count, "operation"),
        report.counts[Counter::Answered],
        report.counts[Counter::Failed],
        report.counts[Counter::Unknown],
        report.entry_count,
        if report.entry_count == 1 { "entry" } else { "entries" },
        counted(report.leader_count, "leader"),
        counted(report.event_count, "event"),
        report.virtual_time.as_secs_f64(),
        took.as_secs_f64(),
    );
    let verdict = if report.violation.is_some() { "a rule was broken" } else { "clean" };
    println!("trace hash {:016x}, {verdict}", report.trace_hash);
}

fn replay_command(choices: Choices, seed: u64) -> String {
    let mut command = format!("kvraft sim --seed {seed}");
    // Always pass `-n`: a sweep derives the cluster size from the seed, but a single run has a
    // fixed default.
    let servers =
        choices.servers.unwrap_or_else(|| kvraft_sim::ClusterConfig::draw(seed, choices).servers);
    command.push_str(&format!(" -n {servers}"));
    if let Some(clients) = choices.clients {
        command.push_str(&format!(" --clients {clients}"));
    }
    if choices.is_plain {
        command.push_str(" --plain");
    }
    if choices.ops_max != Choices::default().ops_max {
        command.push_str(&format!(" --ops-max {}", choices.ops_max));
    }
    if let Some(first_phase) = choices.first_phase {
        command.push_str(&format!(" --seconds {}", first_phase.as_secs()));
    }
    if choices.faults.profile != Profile::default() {
        command.push_str(&format!(" --profile {}", choices.faults.profile.name()));
    }
    let switches = choices.faults.switches();
    if choices.faults.is_exclusive() {
        let names: Vec<_> = choices.faults.on.iter().map(FaultKind::name).collect();
        command.push_str(&format!(" --only-faults {}", names.join(",")));
    } else if !switches.is_empty() {
        command.push_str(&format!(" --faults={switches}"));
    }
    command
}
