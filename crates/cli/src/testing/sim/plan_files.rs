//! Files of one run: the input of `--plan`, and the outputs of `--write-plan`, `--html` and
//! `--trace-dir`.

use std::path::{Path, PathBuf};

use kvraft_input::Limit;
use kvraft_sim::Scenario;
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

/// Writes a scenario, with a header that gives its origin and how to run it.
pub(super) fn write(path: &Path, scenario: &Scenario, origin: &Origin) -> Result<(), String> {
    let name = path.display();
    let replay = origin.replay();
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
