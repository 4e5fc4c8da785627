//! `kvraft sim --example`: shows a bundled example failure.
//!
//! `two-leaders` only occurs in a build with a deliberately planted bug, so it is embedded as a
//! recording. `cargo xtask example` creates the recording from `example/two-leaders.plan`.
//! `stale-read` needs no planted bug, because it exceeds the clock drift that lease reads tolerate.
//! Every build can therefore run and shrink it.

use std::{path::Path, process::ExitCode};

use kvraft_sim::Scenario;
use kvraft_trace::run::Run;

use super::plan_files;

const RUN: &[u8] = include_bytes!("example/two-leaders.run");

const PAGE: &str = "two-leaders.html";

const TWO_LEADERS_EXPLANATION: &str = "\
    Two servers lead in one term: each half of the cluster has a leader of its own.\n\
    The cluster has a planted bug: it counts two of four servers as a majority.";

const STALE_READ: &str = include_str!("example/stale-read.plan");

/// A bundled example failure.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Example {
    /// Write the page of a recorded run, in which a planted bug elects two leaders in one term
    TwoLeaders,
    /// Run a plan in which a slow clock causes a stale read; it works with --html and --shrink
    StaleRead,
}

/// The comment at the top of the plan of the `stale-read` example.
pub(super) fn stale_read_explanation() -> String {
    let lines: Vec<_> = STALE_READ.lines().map_while(|line| line.strip_prefix("# ")).collect();
    lines.join("\n")
}

/// Parses the plan of the `stale-read` example. Unless `is_quiet` is set, also prints its
/// explanation.
pub(super) fn stale_read(is_quiet: bool) -> Result<Scenario, String> {
    if !is_quiet {
        println!("{}\n", stale_read_explanation());
    }
    STALE_READ.parse().map_err(|error| format!("the example cannot be read: {error}"))
}

/// Writes the HTML page of the `two-leaders` example.
pub(super) fn write(path: Option<&Path>) -> Result<ExitCode, String> {
    let path = path.unwrap_or_else(|| Path::new(PAGE));
    let run = Run::decode(RUN).map_err(|error| format!("the example cannot be read: {error}"))?;
    let explanation = Some(TWO_LEADERS_EXPLANATION.to_owned());
    plan_files::write_page(path, &Run { explanation, ..run })?;
    println!("{TWO_LEADERS_EXPLANATION}");
    println!("wrote {}: open it in a browser", path.display());
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvraft_trace::run::{Change, Role};

    use super::{RUN, Run, Scenario, stale_read};

    /// Size limit for the recording, because it is embedded in every binary.
    const SIZE_BYTES_MAX: usize = 64 * 1024;

    /// The plan transfers leadership explicitly, so the stale read must occur with every seed. The
    /// example then keeps working when the simulator's use of randomness changes.
    #[test]
    fn stale_read_occurs_with_any_seed() {
        for seed in 0..4 {
            let scenario = Scenario { seed, ..stale_read(true).unwrap() };
            let report = kvraft_sim::run_scenario(scenario, &|| true);
            let check = report.violation.map(|violation| violation.check.name());
            assert_eq!(check, Some("linearizable"), "seed {seed}");
        }
    }

    #[test]
    fn two_servers_lead_in_one_term() {
        assert!(RUN.len() <= SIZE_BYTES_MAX, "{} bytes", RUN.len());
        let run = Run::decode(RUN).expect("the example uses the current format");
        assert_eq!(run.violations[0].check.as_ref(), "one-leader-per-term");
        let leads = |change: &Change| *change == Change::Role(Role::Leader);
        let elected = run.events.iter().filter(|event| event.changes.iter().any(leads));
        let leaders: BTreeSet<_> = elected.map(|event| event.node).collect();
        assert!(leaders.len() >= 2, "{leaders:?}");
    }
}
