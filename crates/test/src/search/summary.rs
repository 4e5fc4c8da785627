//! Describes the faults and judgements of a pass, and the options that had no effect on it.

use kvraft_chaos::{FaultSelection, text};

use crate::{
    run::effects::{Allowance, Effects, SeedCounts},
    settings::{Settings, Workload},
};

/// The number of distinct notes that a summary lists.
const NOTE_COUNT_MAX: usize = 10;

pub(super) fn describe(effects: &Effects) -> String {
    let mut lines = vec![format!("injected: {}", list(&effects.injected, "nothing"))];
    lines.push(format!("judged: {}", list(&effects.judged, "only the program's own assertions")));
    for (mistake, (_, reason)) in &effects.coverage {
        if !effects.judged.contains_key(mistake) {
            lines.push(format!("  {mistake:<22}{reason}"));
        }
    }
    for (note, count) in effects.notes.iter().take(NOTE_COUNT_MAX) {
        lines.push(format!("note in {}: {note}", text::count(*count, "seed")));
    }
    lines.join("\n")
}

fn list(counts: &SeedCounts, if_empty: &str) -> String {
    let describe =
        |(name, count): (&String, &u64)| format!("{name} in {}", text::count(*count, "seed"));
    let items: Vec<_> = counts.iter().map(describe).collect();
    if items.is_empty() { if_empty.to_owned() } else { items.join(", ") }
}

/// A warning for each option that had no effect on any seed.
pub(super) fn ineffective_options(settings: &Settings, effects: &Effects) -> Vec<String> {
    let mut warnings = unused_allowances(settings, effects);
    for method in &settings.called {
        if let Some(reason) = reason_to_ignore(method, settings, effects) {
            warnings.push(format!("`{method}` had no effect: {reason}"));
        }
    }
    if let Some(plan) = &settings.plan {
        let lines = plan.requests.iter().map(ToString::to_string);
        let unfired = lines.filter(|line| !effects.fired.contains(line));
        warnings.extend(unfired.map(|line| format!("`{line}` had no effect: it never fired")));
        if !plan.faults.is_empty() && !effects.has_cluster_fault {
            warnings.push("the plan's `at` lines had no effect: none was injected".to_owned());
        }
        return warnings;
    }
    for name in &settings.fault_names {
        let Ok(kinds) = FaultSelection::parse_with_program_faults(name) else { continue };
        if !kinds.is_empty() && !effects.injected.keys().any(|kind| kinds.contains(kind)) {
            warnings.push(format!("`faults({name:?})` had no effect: no seed injected it"));
        }
    }
    warnings
}

fn reason_to_ignore(method: &str, settings: &Settings, effects: &Effects) -> Option<&'static str> {
    match (method, &settings.workload) {
        ("servers" | "faults" | "duration", _) if settings.plan.is_some() => {
            Some("the plan replaces it")
        }
        ("servers" | "duration" | "strict", Workload::Embedding(_)) => Some("there is no cluster"),
        ("strict" | "timeout" | "worker_threads", Workload::BuiltIn) => Some("there is no program"),
        ("duration", _) if !effects.has_cluster_fault => Some("no seed injected a cluster fault"),
        ("stop_after" | "until_judged", _) if !effects.was_stopped => {
            Some("the program ended first")
        }
        _ => None,
    }
}

fn unused_allowances(settings: &Settings, effects: &Effects) -> Vec<String> {
    let requests = &settings.options.requests;
    let findings = requests.waivers.iter().map(ToString::to_string).map(Allowance::Finding);
    let writes = requests.writable_prefixes.iter().cloned().map(Allowance::Writes);
    let panics = settings.allowed_panics.iter().cloned().map(Allowance::Panic);
    let unused = findings.chain(writes).chain(panics).filter(|it| !effects.used.contains(it));
    let describe = |allowance| match allowance {
        Allowance::Finding(it) => format!("`allow({it:?})` had no effect: no finding matched"),
        Allowance::Writes(it) => {
            format!("`allow_writes({it:?})` had no effect: no fault wrote there")
        }
        Allowance::Panic(it) => format!("`allow_panic({it:?})` had no effect: no panic matched"),
    };
    unused.map(describe).collect()
}
