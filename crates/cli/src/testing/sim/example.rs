//! `kvraft sim --example`: shows a bundled example failure.
//!
//! The failure only occurs in a build with a deliberately planted bug, so it is embedded as a
//! recording. `cargo xtask example` creates the recording from `example/two-leaders.plan`.

use std::{path::Path, process::ExitCode};

use kvraft_trace::run::Run;

use super::plan_files;

const RUN: &[u8] = include_bytes!("example/two-leaders.run");

const PAGE: &str = "two-leaders.html";

pub(super) fn write(path: Option<&Path>) -> Result<ExitCode, String> {
    let path = path.unwrap_or_else(|| Path::new(PAGE));
    let run = Run::decode(RUN).map_err(|error| format!("the example cannot be read: {error}"))?;
    plan_files::write_page(path, &run)?;
    println!("Two servers lead in one term: each half of the cluster has a leader of its own.");
    println!("The cluster has a planted bug: it counts two of four servers as a majority.");
    println!("wrote {}: open it in a browser", path.display());
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvraft_trace::run::{Change, Role};

    use super::{RUN, Run};

    /// Size limit for the recording, because it is embedded in every binary.
    const SIZE_BYTES_MAX: usize = 64 * 1024;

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
