//! Adapts the texts of `kvraft chaos` to a test, which has methods instead of flags.

use kvraft_chaos::{CommandReport, Coverage, Ending, Report, text};

use super::host::PROGRAM_NAME;
use crate::kernel;

/// The errors that a limit of the simulation causes, and their remedies.
const HINTS: [(&str, &str); 3] = [
    ("global default trace dispatcher", "a subscriber is already set; use `try_init`"),
    ("cannot call `block_in_place`", "`block_in_place` needs `worker_threads`"),
    ("Address family not supported", "only TCP over IPv4 is simulated; use 0.0.0.0, not [::]"),
];

/// The text of a run's report.
pub(super) fn render(mut report: Report, replay: &str) -> String {
    let mut replacements = Vec::new();
    if let Some(command) = &mut report.command {
        let hints = HINTS.iter().filter(|(error, _)| command.output.contains(error));
        report.notes.extend(hints.map(|(_, hint)| (*hint).to_owned()));
        replacements.push((command.to_string(), describe_ending(command)));
        if let Some(name) = select_failed_output(command) {
            replacements.push(("\nits output".to_owned(), format!("\nthe output of {name}")));
        }
    }
    let mut text =
        text::heading(&report.plan, &report.server_program) + &text::text(&report, replay);
    for (old, new) in replacements {
        text = text.replacen(&old, &new, 1);
    }
    text
}

fn describe_ending(command: &CommandReport) -> String {
    let advice = match command.ending {
        _ if !command.has_connected => "; it sent no request to `cluster.endpoints()`",
        Ending::TimedOut => "; raise `timeout`, or stop a service with `stop_after`",
        _ => "",
    };
    format!("the program {}{advice}", command.ending)
}

/// If one of several copies has failed, keeps only its output, and returns its name.
fn select_failed_output(command: &mut CommandReport) -> Option<String> {
    if command.ending == Ending::TimedOut {
        return None;
    }
    let (name, _) = kernel::find_failed(PROGRAM_NAME)?;
    let label = format!("{name}: ");
    let lines = command.output.split_inclusive('\n');
    let output: String = lines.filter_map(|line| line.strip_prefix(&label)).collect();
    if output.is_empty() {
        return None;
    }
    command.output = output;
    Some(name)
}

pub(super) fn translate_note(note: &str) -> String {
    note.replace("`--until-judged", "`until_judged").replace("`--", "`")
}

/// States whether a mistake was judged, or else why not and which method would help.
pub(super) fn describe_coverage(coverage: &Coverage) -> String {
    let flag = coverage.flag.as_deref().map(method_of);
    text::coverage(&Coverage { flag, ..coverage.clone() })
}

fn method_of(flags: &str) -> String {
    let words: Vec<_> = flags.split(' ').collect();
    match words[..] {
        ["--faults", name, ..] => format!("`faults({name:?})` with more seeds"),
        ["-n", count, "--faults", name] => format!("`servers({count}).faults({name:?})`"),
        ["--replicas", count] => format!("`replicas({count})`"),
        ["--allow-writes", prefix] => format!("`allow_writes({:?})`", prefix.trim_matches('\'')),
        _ => format!("`{}`", words[0].trim_start_matches('-').replace('-', "_")),
    }
}
