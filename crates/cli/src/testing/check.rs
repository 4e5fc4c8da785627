//! `kvraft check`: checks a recorded history for linearizability.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kvraft_input::Limit;
use kvraft_sim::{
    History, Searched,
    history::{OpName, explain},
    judge,
};

use crate::common::{exit_codes::EXIT_VIOLATION, units::parse_duration};

/// Exit code when the check is inconclusive, for example because the linearizability search hit its
/// step limit.
const EXIT_UNKNOWN: u8 = 3;

/// Arguments of `kvraft check`.
#[derive(Debug, Args)]
#[command(
    about = "Check whether a recorded history is linearizable",
    long_about = "Check whether the responses that clients received are consistent with a single \
        store in which every operation took effect at one instant between its call and its return. \
        The file has one event per line: see Histories in docs/guides/simulation.md.\n\n\
        Revisions are also checked: the store must assign them as etcd does, it must be new when \
        the history begins, and the file must contain every write.\n\n\
        Events are ordered by `at`. If several machines recorded them, pass the maximum skew of \
        their clocks as --clock-error.",
    after_help = "Examples:\n  \
        kvraft sim --seed 42 --history run.jsonl && kvraft check run.jsonl\n  \
        cat client-*.jsonl > all.jsonl && kvraft check all.jsonl --clock-error 50ms\n\n\
        Exit codes: 0 linearizable, 100 not, 3 unknown,\n\
        1 the file cannot be read, or has no operations."
)]
pub(crate) struct CheckArgs {
    /// The history, as JSON lines
    history: PathBuf,
    /// Maximum operations that the search may try, per key if keys can be checked independently
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    steps_max: u64,
    /// Maximum skew between the clocks behind `at`, such as 50ms; operations closer than this may
    /// have overlapped [default: all times come from one clock]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    clock_error: Option<Duration>,
}

pub(crate) fn run(args: &CheckArgs) -> Result<ExitCode> {
    let name = args.history.display();
    let text =
        Limit::HISTORY.read_text(&args.history).with_context(|| format!("cannot read {name}"))?;
    let history = History::from_logs_within(&text, args.clock_error.unwrap_or_default())
        .with_context(|| format!("{name} is not a history"))?;
    // Reject an empty history, so that a test that recorded nothing does not pass.
    ensure!(history.operation_count() > 0, "{name} has no operations");
    let judgement = judge(&history, args.steps_max);
    println!(
        "{} operations, {} of them known to have taken effect",
        judgement.operation_count, judgement.known_count
    );
    let explained =
        if judgement.is_violated() { explain(&history).map(|it| it.text) } else { None };
    if let Some(text) = &explained {
        println!("VIOLATION: {text}");
    }
    if judgement.is_placed {
        for violation in &judgement.witness {
            println!("VIOLATION in the execution order recorded in the history: {violation}");
        }
        if judgement.witness.is_empty() {
            println!("the execution order recorded in the history is a valid linearization");
        }
    } else if history.has_places()
        && let Some(OpName { client, op }) = history.unplaced()
    {
        println!(
            "the execution order recorded in the history is incomplete and was not checked: \
             it omits operation {op} of client {client}"
        );
    }
    match (&judgement.searched, &explained) {
        // The violation was already explained above, so omit the search's raw details.
        (Searched::Violation(_), Some(_)) => println!("linearizability search: not linearizable"),
        (searched, _) => println!("linearizability search: {searched}"),
    }
    let unchecked_count = if judgement.is_placed { 0 } else { judgement.unsearched_count };
    if unchecked_count > 0 {
        println!(
            "{unchecked_count} historical reads and compactions were not checked: that \
             requires a history that records the execution order of all operations"
        );
    }
    if judgement.is_violated() && !judgement.is_placed {
        let clocks = match args.clock_error {
            Some(error) => format!("no two clocks differ by more than {error:?}"),
            None => "all times come from one clock; otherwise see --clock-error".to_owned(),
        };
        println!(
            "note: this verdict assumes that the store was new when the history began, all \
             writes are in the file, and {clocks}"
        );
    }
    Ok(match judgement.searched {
        _ if judgement.is_violated() => ExitCode::from(EXIT_VIOLATION),
        _ if unchecked_count > 0 => ExitCode::from(EXIT_UNKNOWN),
        Searched::Unknown => ExitCode::from(EXIT_UNKNOWN),
        Searched::Linearizable | Searched::Violation(_) => ExitCode::SUCCESS,
    })
}
