//! Files of one run: the input of `--plan`, and the outputs of `--write-plan`, `--html` and
//! `--trace-dir`.

use std::path::{Path, PathBuf};

use kvraft_input::Limit;
use kvraft_sim::{Fault, Scenario};
use kvraft_trace::run::Run;

const NOTE_COUNT_MAX: usize = 20;

/// The origin of a run, which determines how to reproduce it.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// Generated from a seed. Holds the command line that generates it again.
    Drawn(String),
    /// Read from this plan file.
    File(PathBuf),
    /// The bundled example with this name.
    Example(&'static str),
}

impl Origin {
    /// The command that reproduces the run.
    pub(super) fn replay(&self) -> String {
        match self {
            Self::Drawn(command) => command.clone(),
            Self::File(path) => format!("kvraft sim --plan {}", path.display()),
            Self::Example(name) => format!("kvraft sim --example {name}"),
        }
    }
}

/// Reads a scenario, and prints a note for each line that a later line overrides.
///
/// # Errors
/// The file cannot be read, is empty, or has a syntax error.
pub(super) fn read(path: &Path) -> Result<Scenario, String> {
    let name = path.display();
    let text =
        Limit::PLAN.read_text(path).map_err(|error| format!("cannot read {name}: {error}"))?;
    if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
        return Err(format!(
            "{name}: the plan is empty; `kvraft sim --write-plan FILE` writes an example"
        ));
    }
    let scenario: Scenario = text.parse().map_err(|error| format!("{name}: {error}"))?;
    for note in Scenario::overridden_lines(&text) {
        eprintln!("note: {note}");
    }
    if scenario.plan.is_empty() && scenario.plan.other_line_count() == 0 {
        eprintln!("note: the plan has no operations and no faults");
    }
    Ok(scenario)
}

/// Prints a run's notes, such as faults that had no effect. A generated plan can cause hundreds, so
/// only the first `NOTE_COUNT_MAX` are printed unless `is_complete` is set.
pub(super) fn print_notes(notes: &[String], is_complete: bool) {
    let count = if is_complete { notes.len() } else { notes.len().min(NOTE_COUNT_MAX) };
    for note in &notes[..count] {
        eprintln!("note: {note}");
    }
    if notes.len() > count {
        eprintln!("note: {} more notes; --trace shows all", notes.len() - count);
    }
}

/// Returns a message if `fault` targets a nonexistent server. Skips plans that add servers, whose
/// ids are not known in advance.
pub(super) fn absent_server(scenario: &Scenario, fault: &Fault) -> Option<String> {
    let adds = |fault: &Fault| matches!(fault, Fault::Change(_) | Fault::Replace(_));
    let servers = scenario.config.servers;
    if scenario.plan.faults().iter().any(|timed| adds(&timed.fault)) {
        return None;
    }
    let named = servers_of(&fault.to_string());
    let absent = named.into_iter().find(|id| !(1..=servers).contains(id))?;
    let those =
        if servers == 1 { "server 1".to_owned() } else { format!("servers 1 to {servers}") };
    Some(format!("there is no server {absent}, only {those}"))
}

/// The ids of the servers that a fault refers to.
fn servers_of(fault: &str) -> Vec<u64> {
    let words: Vec<&str> = fault.split_whitespace().collect();
    let named: Vec<&str> = match words[..] {
        ["partition", _, list] => list.split(',').collect(),
        // The ends of a link are servers (s1) or clients (c1).
        ["block" | "unblock" | "clog" | "lag" | "throttle" | "unthrottle", from, to, ..] => {
            [from, to].into_iter().filter_map(|end| end.strip_prefix('s')).collect()
        }
        ["client-crash" | "client-pause" | "transfer", ..] => Vec::new(),
        [_, target, ..] => vec![target],
        _ => Vec::new(),
    };
    named.into_iter().filter_map(|id| id.parse().ok()).collect()
}

/// Writes a scenario, with a header that gives its origin and how to run it.
pub(super) fn write(path: &Path, scenario: &Scenario, origin: &Origin) -> Result<(), String> {
    let (name, replay) = (path.display(), origin.replay());
    let text = format!("# A simulated run: kvraft sim --plan {name}\n# From: {replay}\n{scenario}");
    write_text(path, &text)
}

/// Labels a recording with the command and version that reproduce it.
///
/// A run from a plan is titled after its file, since two plans may have the same seed.
///
/// # Errors
/// Returns a message if nothing was recorded.
pub(super) fn labelled(recorded: Option<Run>, origin: &Origin) -> Result<Run, String> {
    let mut recorded =
        recorded.ok_or("the simulated cluster could not be set up, so no run was recorded")?;
    match origin {
        Origin::File(path) => recorded.title = path.display().to_string(),
        Origin::Example(name) => recorded.title = format!("example {name}"),
        Origin::Drawn(_) => {}
    }
    recorded.command = origin.replay();
    recorded.version = format!("kvraft {}", env!("CARGO_PKG_VERSION"));
    Ok(recorded)
}

pub(super) fn write_page(path: &Path, recorded: &Run) -> Result<(), String> {
    write_text(path, &kvraft_trace::run::page(&[recorded]))
}

/// Writes a recorded run in the formats of `kvraft tracing-server`.
pub(super) fn write_traces(folder: &Path, recorded: &Run) -> Result<(), String> {
    std::fs::create_dir_all(folder)
        .map_err(|error| format!("cannot create {}: {error}", folder.display()))?;
    let log = kvraft_trace::convert::log_of_run(recorded);
    write_text(&folder.join("trace_output.log"), &log.to_json_lines())?;
    write_text(&folder.join("shiviz_output.log"), &kvraft_trace::shiviz::write_log(&log))
}

/// Writes a file.
///
/// # Errors
/// Returns a message with the path and the cause.
pub(super) fn write_text(path: &Path, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use kvraft_sim::Scenario;

    use super::absent_server;

    #[test]
    fn fault_on_a_nonexistent_server_is_reported() {
        let message_for = |text: &str| {
            let plan = format!("set servers 3\nat 1.000s {text}\n");
            let scenario: Scenario = plan.parse().expect("the plan is valid");
            absent_server(&scenario, &scenario.plan.faults()[0].fault)
        };
        let absent = Some("there is no server 9, only servers 1 to 3".to_owned());
        for fault in ["crash 9", "partition split 1,9", "block s1 s9", "rot 9 table 1"] {
            assert_eq!(message_for(fault), absent, "{fault}");
        }
        for fault in ["crash 3", "crash leader", "block c9 s1", "client-pause 9 1.000s", "heal"] {
            assert_eq!(message_for(fault), None, "{fault}");
        }
    }
}
