//! `kvraft sim --shrink`: finds the smallest run with the same failure, and writes its plan, events
//! and history to a directory, called a bundle.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use kvraft_sim::{
    Report, Scenario, Shrink as _, record_scenario,
    sweep::{Executor, Minimized, minimize},
};
use kvraft_trace::run::Run;

use super::{
    counted,
    plan_files::{self, Origin},
};

/// The result of shrinking a failing run.
pub(super) struct ShrunkRun {
    /// The report from rerunning the smallest run.
    pub(super) report: Report,
    /// A recording of the smallest run, for the viewer.
    recorded: Option<Run>,
    /// Whether the run cannot be reduced further.
    pub(super) is_minimal: bool,
    pub(super) tried_count: u64,
    pub(super) took: Duration,
}

/// Shrinks a failing run. Returns `None` if it has no violation.
pub(super) fn search(
    report: &Report,
    executor: &dyn Executor,
    is_quiet: bool,
) -> Option<ShrunkRun> {
    let bar = if is_quiet { ProgressBar::hidden() } else { spinner() };
    let minimized = minimize(report, executor, |smallest, tried_count| {
        bar.set_position(tried_count);
        bar.set_message(describe(smallest, report.scenario.item_count()));
    });
    bar.finish_and_clear();
    let Minimized { scenario, is_minimal, tried_count, .. } = minimized?;
    let (report, recorded) = record_scenario(scenario);
    Some(ShrunkRun { report, recorded, is_minimal, tried_count, took: executor.elapsed() })
}

fn describe(smallest: &Scenario, original: usize) -> String {
    let Scenario { plan, config, .. } = smallest;
    let operations = plan.operation_count();
    let faults = plan.faults().len();
    format!(
        "{}, {} and {} (originally {original} in total), {}, {}",
        counted(operations, "operation"),
        counted(faults, "fault"),
        counted(plan.other_line_count(), "other line"),
        counted(plan.clients().len(), "client"),
        counted(config.servers, "server"),
    )
}

fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    let style = "{spinner} {pos} runs tried in {elapsed}: {msg}";
    bar.set_style(ProgressStyle::with_template(style).expect("the spinner's template is valid"));
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Writes the shrunk run to `folder`: its plan, events, history and HTML page, the original plan,
/// and a description of where the run came from.
pub(super) fn write_bundle(
    folder: &Path,
    original: &Report,
    found: &mut ShrunkRun,
    origin: &Origin,
) -> Result<(), String> {
    fs::create_dir_all(folder)
        .map_err(|error| format!("cannot write {}: {error}", folder.display()))?;
    let write = |name: &str, text: String| plan_files::write_text(&folder.join(name), &text);
    plan_files::write(&plan_path(folder), &found.report.scenario, origin)?;
    plan_files::write(&folder.join("whole.plan"), &original.scenario, origin)?;
    write("history.jsonl", found.report.history.to_jsonl())?;
    write("about.txt", about(folder, original, found, origin))?;
    let recorded = plan_files::labelled(found.recorded.take(), &Origin::File(plan_path(folder)))?;
    write("events.txt", kvraft_trace::text::write(&recorded))?;
    plan_files::write_page(&page_path(folder), &recorded)
}

pub(super) fn plan_path(folder: &Path) -> PathBuf {
    folder.join("run.plan")
}

pub(super) fn page_path(folder: &Path) -> PathBuf {
    folder.join("run.html")
}

fn about(folder: &Path, original: &Report, found: &ShrunkRun, origin: &Origin) -> String {
    let violation =
        found.report.violation.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string);
    let shrunk = if found.is_minimal {
        "minimal: no further shrinking step keeps the violation"
    } else {
        "not minimal: the time limit was reached"
    };
    let lines = [
        ("violation", violation),
        ("replay", Origin::File(plan_path(folder)).replay()),
        ("whole run", origin.replay()),
        ("version", format!("kvraft {}", env!("CARGO_PKG_VERSION"))),
        ("trace hash", format!("{:016x}", found.report.trace_hash)),
        (
            "lines of the plan",
            format!("{} of {}", found.report.scenario.item_count(), original.scenario.item_count()),
        ),
        ("shrunk", format!("{} runs in {:.1?}; {shrunk}", found.tried_count, found.took)),
    ];
    lines.map(|(name, value)| format!("{name}: {value}\n")).concat()
}
