//! Records the run for `kvraft sim --example`. The shipped binary cannot produce this failure,
//! because it needs a planted bug. The plan next to the recording describes the scenario.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_trace::run::runs_of;

use crate::planted::{Scratch, planted};
use crate::run::json_output;

const PLAN: &str = "crates/cli/src/testing/sim/example/two-leaders.plan";
const RUN: &str = "crates/cli/src/testing/sim/example/two-leaders.run";

/// The planted bug and the check that detects it.
const BUG: &str = "majority-of-an-even-number";
const CHECK: &str = "one-leader-per-term";

/// Plants the bug in a copy of the tree and records the run there.
///
/// # Errors
/// Fails if the run no longer violates the rule.
pub(crate) fn example(root: &Path) -> Result<()> {
    let bug = planted(root, &[BUG.to_owned()])?.remove(0);
    let scratch = Scratch::new(root)?;
    scratch.plant(&bug)?;
    let hunt = scratch.build("kvraft-hunt", "hunt")?;
    let folder = tempfile::tempdir()?;
    let report = json_output(
        Command::new(hunt).arg("--plan").arg(root.join(PLAN)).arg("--out").arg(folder.path()),
    )?;
    ensure!(report["check"] == CHECK, "the run must violate {CHECK}: {report}");
    let page = std::fs::read_to_string(folder.path().join("run.html"))?;
    let mut run = runs_of(&page)?.pop().context("the page has no run")?;
    "Two leaders in one term".clone_into(&mut run.title);
    "kvraft sim --example".clone_into(&mut run.command);
    let bytes = run.encode();
    std::fs::write(root.join(RUN), &bytes)?;
    println!("{RUN}: {} events in {} bytes", run.events.len(), bytes.len());
    Ok(())
}
