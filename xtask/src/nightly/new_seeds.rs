//! Sweeps new seeds, which must send every kind of request into every transient state.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::inputs::{Inputs, SEED_COUNT};
use crate::part::Part;

/// A part of the output of `kvraft sim --seeds --json`.
#[derive(Deserialize)]
struct Summary {
    failures: Vec<Value>,
    differing: Vec<Value>,
    pairs: BTreeMap<String, u64>,
}

pub(super) fn simulate_new_seeds(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    let seeds = format!("{:?}", inputs.seeds(part, SEED_COUNT));
    let mut sweep = Command::new(inputs.kvraft()?);
    sweep.args(["sim", "--json", "--seeds", &seeds]).stderr(Stdio::inherit());
    let output = sweep.output().context("starting the sweep")?;
    let ending = format!("the sweep of {seeds} ended with {}", output.status);
    let summary: Summary =
        serde_json::from_slice(&output.stdout).with_context(|| ending.clone())?;
    for failure in summary.failures.iter().chain(&summary.differing) {
        println!("{failure}");
    }
    ensure!(output.status.success(), ending);
    check_pairs(&summary.pairs)
}

fn check_pairs(pairs: &BTreeMap<String, u64>) -> Result<()> {
    let (rarest, count) =
        pairs.iter().min_by_key(|(_, count)| **count).context("the sweep counts no pairs")?;
    println!("the rarest of {} pairs, {rarest}, occurred {count} times", pairs.len());
    let missing = pairs.iter().filter(|(_, count)| **count == 0);
    let names: Vec<_> = missing.map(|(name, _)| name.as_str()).collect();
    ensure!(
        names.is_empty(),
        "no seed sent {}: extend crates/sim/src/search/drill/subjects.rs",
        names.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_that_never_occurs_is_named() {
        let mut pairs = BTreeMap::from([("get while loading".to_owned(), 1)]);
        check_pairs(&pairs).unwrap();
        pairs.insert("put while loading".to_owned(), 0);
        let error = check_pairs(&pairs).unwrap_err().to_string();
        assert!(error.starts_with("no seed sent put while loading:"), "{error}");
    }
}
