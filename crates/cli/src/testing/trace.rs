//! `kvraft trace`: checks recorded traces, and converts them for other viewers.

use std::{
    io::{self, BufReader, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand, ValueEnum};
use kvraft_input::Limit;
use kvraft_trace::{
    convert::run_of_log,
    perfetto,
    record::Log,
    rules::{self, Verdict},
    shiviz, text, verify,
};

use crate::{
    common::{colours, exit_codes::exit_code, progress},
    output::check_written,
};

const PROBLEMS_SHOWN_MAX: usize = 20;

/// The size of the buffers for reading and writing files.
const BUFFER_SIZE_BYTES: usize = 128 << 10;

/// Arguments of `kvraft trace`.
#[derive(Debug, Args)]
#[command(
    about = "Convert, check and verify recorded traces",
    long_about = "Convert, check and verify recorded traces, of kvraft and of other programs that \
        write trace_output.log (JSON lines) or shiviz_output.log. The format is detected from the \
        first line."
)]
pub(crate) struct TraceArgs {
    #[command(subcommand)]
    command: Command,
    /// The execution to read if the log has several, counted from 1 [default: the last]
    #[arg(long, global = true, value_name = "NUMBER", value_parser = positive_number)]
    execution: Option<usize>,
}

#[derive(Debug, Subcommand)]
enum Command {
    Convert(ConvertArgs),
    Check(CheckArgs),
    Verify(VerifyArgs),
}

/// Convert a trace to a viewer's format
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kvraft trace convert --to shiviz trace_output.log -o shiviz.log
      ShiViz handles few events, so a long trace is split into shiviz.1.log, shiviz.2.log …
  kvraft trace convert --to perfetto trace_output.log -o run.json
      Open it at https://ui.perfetto.dev
  kvraft trace convert --to html shiviz_output.log -o run.html
  kvraft trace convert --to text trace_output.log | less")]
struct ConvertArgs {
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT")]
    to: Format,
    /// The trace file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Output file, readable only by its owner; standard output if not given
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Maximum number of events per ShiViz window
    #[arg(long, default_value_t = shiviz::WINDOW_EVENTS_MAX, value_name = "COUNT",
          value_parser = positive_number)]
    window: usize,
    /// With --to shiviz, leave out the token records; the causal order stays the same
    #[arg(long)]
    omit_tokens: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Windows for ShiViz: clocks start at 1 and have no gaps
    Shiviz,
    /// JSON for Perfetto and Chrome
    Perfetto,
    /// A self-contained HTML page
    Html,
    /// One line per event
    Text,
    /// JSON lines, as in trace_output.log
    Json,
}

/// Check a trace against Raft's rules
///
/// Rules are evaluated over the happens-before relation. A rule does not apply if its actions do
/// not occur in the trace. A killed process loses its last records; a rule that depends on one of
/// those, or on events from before a restart of the tracing server, is reported as unknown.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kvraft trace check trace_output.log

Exit codes: 0 no rule is broken, though some may be unknown, 100 one is broken, 1 the file cannot be checked.")]
struct CheckArgs {
    /// The trace file
    file: PathBuf,
}

/// Verify the clocks of a trace: no gaps, no regressions, no cycles
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kvraft trace verify shiviz_output.log
  kvraft trace verify --all shiviz_output.log | less

Exit codes: 0 the clocks are valid, 100 they are not, 1 the file cannot be read.")]
struct VerifyArgs {
    /// The trace file
    file: PathBuf,
    /// Print every problem, not only the first 20
    #[arg(long)]
    all: bool,
}

pub(crate) fn run(args: &TraceArgs) -> Result<ExitCode> {
    let execution = args.execution;
    match &args.command {
        Command::Convert(args) => convert(args, read(&args.file, execution)?),
        Command::Check(args) => check(&args.file, &read(&args.file, execution)?),
        Command::Verify(args) => Ok(verify(args, &read(&args.file, execution)?)),
    }
}

fn positive_number(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("must be at least 1".to_owned()),
        Ok(size) => Ok(size),
        Err(error) => Err(format!("{error}")),
    }
}

/// Reads one execution of a trace, and warns if it is truncated.
fn read(path: &Path, execution: Option<usize>) -> Result<Log> {
    let name = path.display();
    let read = Limit::TRACE.open_file(path).and_then(|file| {
        let bar = progress::bar(file.limit(), "reading {bar:30} {bytes} of {total_bytes}");
        Log::read_executions(&mut BufReader::with_capacity(BUFFER_SIZE_BYTES, bar.wrap_read(file)))
    });
    let parsed = read.with_context(|| format!("cannot read {name}"))?;
    let logs = parsed.with_context(|| format!("{name} is not a trace"))?;
    let count = logs.len();
    if count > 1 && execution.is_none() {
        eprintln!(
            "note: {name} has {count} executions; reading the last (`--execution` selects another)"
        );
    }
    let number = execution.unwrap_or(count);
    let Some(log) = logs.into_iter().nth(number - 1) else {
        bail!("{name} has no execution {number}: its last is {count}");
    };
    if log.cut_short && log.records.is_empty() && count == 1 {
        bail!("{name} is not a trace: it has no complete record");
    }
    if log.cut_short {
        eprintln!("note: the last line of {name} is truncated and was skipped");
    }
    Ok(log)
}

fn convert(args: &ConvertArgs, mut log: Log) -> Result<ExitCode> {
    if args.omit_tokens {
        if args.to != Format::Shiviz {
            bail!("`--omit-tokens` applies only to `--to shiviz`");
        }
        log.omit_tokens();
    }
    let name = args.file.display().to_string();
    let path = args.output.as_deref();
    let as_run = |log| with_spinner("converting", || run_of_log(log, &name)).context(name.clone());
    match args.to {
        Format::Shiviz => {
            let windows = with_spinner("sorting", || shiviz::windows(&log, args.window));
            write_windows(path, windows.context(name)?)?;
        }
        Format::Perfetto => {
            let run = as_run(log)?;
            write(path, |output| perfetto::write(&run, output))?;
        }
        Format::Html => {
            let run = as_run(log)?;
            write_parts(path, [with_spinner("compressing", || kvraft_trace::run::page(&[&run]))])?;
        }
        Format::Text if path.is_none() => {
            write_parts(path, text::parts(&as_run(log)?).map(|part| colours::highlight(&part)))?;
        }
        Format::Text => write_parts(path, text::parts(&as_run(log)?))?,
        Format::Json => write_parts(path, log.records.iter().map(|it| it.to_json() + "\n"))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows `step` and its elapsed time on a terminal while `work` runs.
fn with_spinner<T>(step: &'static str, work: impl FnOnce() -> T) -> T {
    let bar = progress::bar(0, "{spinner} {msg}, {elapsed}").with_message(step);
    bar.enable_steady_tick(Duration::from_millis(200));
    let result = work();
    bar.finish_and_clear();
    result
}

/// Lets `render` write to the file, or else to standard output.
fn write(path: Option<&Path>, render: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<()> {
    let render_to = |output: &mut dyn Write| {
        let mut output = BufWriter::with_capacity(BUFFER_SIZE_BYTES, output);
        render(&mut output)?;
        output.flush()
    };
    let Some(path) = path else { return check_written(render_to(&mut io::stdout().lock())) };
    let bar = progress::bar(0, "{spinner} writing, {bytes}");
    kvraft_input::create_private(path)
        .and_then(|file| render_to(&mut bar.wrap_write(file)))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn write_parts(path: Option<&Path>, parts: impl IntoIterator<Item = String>) -> Result<()> {
    write(path, |output| parts.into_iter().try_for_each(|part| output.write_all(part.as_bytes())))
}

/// Writes one file per ShiViz window. If there are several, they are numbered: `shiviz.1.log`.
fn write_windows(
    path: Option<&Path>,
    windows: impl ExactSizeIterator<Item = String>,
) -> Result<()> {
    if windows.len() == 1 {
        return write_parts(path, windows);
    }
    let Some(path) = path else {
        if windows.len() > 1 {
            bail!(
                "the trace is too long for one ShiViz window: add -o FILE to write it to {} files",
                windows.len()
            );
        }
        return Ok(());
    };
    for (number, window) in (1..).zip(windows) {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let extension = path.extension().map(|it| format!(".{}", it.to_string_lossy()));
        let name = format!("{stem}.{number}{}", extension.unwrap_or_default());
        let path = path.with_file_name(name);
        write_parts(Some(&path), [window])?;
        println!("{}", path.display());
    }
    Ok(())
}

fn check(path: &Path, log: &Log) -> Result<ExitCode> {
    let name = path.display().to_string();
    let verdicts = with_spinner("checking", || rules::judge(log)).with_context(|| name)?;
    let mut broken = 0;
    let mut unknown = 0;
    for (rule, verdict) in verdicts {
        match verdict {
            Verdict::Held => println!("kept            {}: {}", rule.name, rule.says),
            Verdict::NotApplicable { why } => println!("not applicable  {}: {why}", rule.name),
            Verdict::Unknown(findings) => {
                unknown += 1;
                println!("unknown         {}: {}", rule.name, rule.says);
                list(&findings, PROBLEMS_SHOWN_MAX);
            }
            Verdict::Broken(findings) => {
                broken += 1;
                println!("BROKEN          {}: {}", rule.name, rule.says);
                list(&findings, PROBLEMS_SHOWN_MAX);
            }
        }
    }
    let unknown = if unknown == 0 { String::new() } else { format!(", {unknown} unknown") };
    println!("{} records, {broken} rules broken{unknown}", log.records.len());
    Ok(exit_code(broken != 0))
}

fn verify(args: &VerifyArgs, log: &Log) -> ExitCode {
    let problems = with_spinner("verifying", || verify::verify(log));
    list(&problems, if args.all { usize::MAX } else { PROBLEMS_SHOWN_MAX });
    println!("{} records, {} clock problems", log.records.len(), problems.len());
    exit_code(!problems.is_empty())
}

fn list(problems: &[impl std::fmt::Display], count_max: usize) {
    for problem in problems.iter().take(count_max) {
        println!("  {problem}");
    }
    if problems.len() > count_max {
        println!("  … and {} more", problems.len() - count_max);
    }
}
